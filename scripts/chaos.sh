#!/usr/bin/env bash
# Runs a chaos profile (chaos/README.md) against METROLITH_BIN using the runner CHAOS_BIN. Either is built if unset,
# Metrolith by `make quick`. Results go to target/chaos/PROFILE-SEED-TIME. ROUND_TRIP_MS separates the nodes.
set -euo pipefail
cd "$(dirname "$0")/.."
profile=${1:-short} seed=${2:-1}
if [ -z "${CHAOS_BIN:-}" ]; then
  cargo build --locked --quiet --features chaos --example chaos
  CHAOS_BIN=target/debug/examples/chaos
fi
if [ -z "${METROLITH_BIN:-}" ]; then
  make --no-print-directory quick
  export METROLITH_BIN=target/release/metrolith
fi
mkdir -p target/chaos
exec "$CHAOS_BIN" --profile "$profile" --seed "$seed" --dir "target/chaos/$profile-$seed-$(date +%s)" \
  --round-trip-ms "${ROUND_TRIP_MS:-0}"
