#!/usr/bin/env bash
# Benchmarks Metrolith builds against each other, VictoriaMetrics and Prometheus. The argument selects the script:
# dashboard_peers (the default), rule_peers, scrape_peers, alertmanager_peers, cluster_cost, idle_cost, history_cost,
# churn_cost, storage_cost, tenant_cost, catalog_cost, archive_cost, pipeline_cost, first_requests, shape_peers,
# rule_spread, overload or capacity. Each documents its settings.
set -euo pipefail
cd "$(dirname "$0")/.."
./scripts/tools.sh benchmarks
[ -n "${METROLITH:-}${METROLITH_BIN:-}${METROLITH_BINS:-}" ] || cargo build --release --locked --bin metrolith
exec target/tools/venv/bin/python "scripts/${1:-dashboard_peers}.py"
