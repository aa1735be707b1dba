#!/usr/bin/env bash
# Runs the benchmark that the argument names, or lists them all: `make peers NAME=dashboard_peers`, `make peers`.
set -euo pipefail
cd "$(dirname "$0")/../.."

benchmarks() {
  cat <<'END'
dashboard_peers     queries, writes and memory on real scrapes, beside VictoriaMetrics and Prometheus: PARTS, QUERIES, SCALE, ROUNDS
first_requests      the same queries after a restart, and from a distant bucket: STAGES, QUERIES, SCALE, ROUNDS, NODE_FLAGS
query_cost          native histograms beside Prometheus, and the round trips of a cold year: PARTS, SERIES
shape_peers         twelve shapes of queries over a million series, beside VictoriaMetrics: SERIES, QUERIES, HOLD, KEEP
reads_beside_dashboards  label queries, large answers and rarer functions, beside VictoriaMetrics: SERIES, QUERIES, ROUNDS, NODES
a_week_of_rollouts  dashboards over a week in which pods are replaced twice a day, beside VictoriaMetrics: SERIES, QUERIES, ROUNDS
fair_share          small queries of 50 tenants while one floods the nodes, and the CPU time charged to tenants: FLOODS, NODES, SERIES
history_cost        queries over a generated year, with and without rollups: SERIES, DAYS, QUERY
remote_cost         bytes and round trips of a sum over a distant Prometheus: SERIES, ROUND_TRIP_MS
remote_sites        a query for one site among 50 remote tenants, of which five fail: SITES, FAILING
churn_cost          queries and compaction over a million series of churning pods, beside VictoriaMetrics: ROWS, SERIES, KEEP
rule_peers          CPU time of rules, compared with Prometheus: RULES, SAMPLES, INTERVAL, WINDOW
rule_spread         the Kubernetes mixin over a million series, on one node and on six: SERIES, NODES, PARTS, HOLD
sender_cost         CPU time of rules over ten senders and over 10,000: SENDERS, RULES, INTERVALS
alertmanager_peers  CPU time and memory of 100,000 alerts and 10,000 silences, beside upstream's Alertmanager: PARTS, ALERTS, SILENCES
scrape_peers        CPU time and memory of scraping, beside both servers; OTLP compared with remote write: PARTS, SERIES
other_ways_in       CPU time of text, InfluxDB and JSON lines, Remote Write 2.0, OTLP and new series, beside both servers: SERIES, QUERIES
other_ways_out      CPU time of remote read, export and the web UI's requests, beside both servers: SERIES, QUERIES
pipeline_cost       CPU time of relabelling and of sending, beside vmagent: SCALE, INTERVALS
archive_cost        CPU time and bucket requests of the archive, beside those of the writes: MINUTES
storage_cost        bytes per sample of real scrapes over four weeks, compared with VictoriaMetrics: DAYS
tenant_cost         the flush and the memory of 2,000 small tenants: TENANTS
catalog_cost        the takeover of a bucket with 100,000 blocks, and the memory of their catalog: BLOCKS
cluster_cost        CPU time of three nodes compared with one, for the same writes and queries: NODES, SERIES, SHARDS, PAIRS
zone_traffic        bytes between three zones for each sample written, scraped and queried: NODES, SERIES, PARTS
request_cost        CPU time of small requests, idleness, old samples and a restart, beside VictoriaMetrics: PARTS, SERIES
idle_cost           CPU time of a cluster with a thousand quiesced shards, and the latency of the first write: NODES, SHARDS
capacity            a node with three million series and a cluster with one, through a flush and a compaction: PARTS, SERIES
memory              resident memory of a node: idle, loaded, after its series were replaced, flushed: METROLITH_BIN, PORT
overload            nodes of 256 and 512 MiB with ten times too much of each input: LIMITS, INPUTS
END
}

name=${1:-}
if [ -z "$name" ]; then
  printf 'make peers NAME=BENCHMARK [SETTING=VALUE ...]\n\n%s\n\n' "$(benchmarks)"
  echo "METROLITH_BIN or METROLITH selects the build, and PEERS the other servers."
  echo "The head of each file in benches/peers/ has all its settings and their defaults."
  exit
fi
if ! grep -qxF -- "$name" <(benchmarks | cut -d' ' -f1); then
  echo "peers: there is no benchmark $name; \`make peers\` lists them" >&2
  exit 2
fi

case $name in
  memory) exec benches/peers/memory.sh ;;
  history_cost) export PEERS=${PEERS-} ;;
  churn_cost) export PEERS=${PEERS-victoria-metrics} ;;
esac
./scripts/tools.sh
[ -n "${METROLITH:-}${METROLITH_BIN:-}${METROLITH_BINS:-}" ] || cargo build --release --locked --bin metrolith
exec target/tools/venv/bin/python "benches/peers/$name.py"
