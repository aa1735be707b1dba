#!/usr/bin/env bash
# Measures a node's resident memory: idle, with 200,000 series, after replacing all series ten times, and after a flush.
# A control run writes as many samples without churn, so the difference is the cost of churn. The block cache is kept
# small because it only serves queries. METROLITH_BIN is the binary (default: a release build).
set -euo pipefail
cd "$(dirname "$0")/../.."
if [ -z "${METROLITH_BIN:-}" ]; then
  cargo build --locked --release --bin metrolith
  METROLITH_BIN=target/release/metrolith
fi
port=${PORT:-19750}
resident() { printf '%-52s %5d MiB\n' "$1" "$(($(awk '/VmRSS/{print $2}' "/proc/$node/status") / 1024))"; }
load() { "$METROLITH_BIN" load --url "http://127.0.0.1:$port" --series 200000 --scrapes 2 --max-speed --seed "$1" >/dev/null; }
flush() { curl -sf -X POST "127.0.0.1:$port/api/v1/admin/flush"; }

# Starts a node, writes the series of each seed in turn, and a minute later those of the last seed again.
measure() {
  dir=$(mktemp -d)
  "$METROLITH_BIN" serve --data-dir "$dir" --http "127.0.0.1:$port" --grpc "127.0.0.1:$((port + 1))" \
    --enable-admin-api true --self-monitoring-enabled false --limits-max-global-series-per-user 0 \
    --store-cache-memory-bytes 4MiB 2>"$dir.log" &
  node=$!
  trap 'kill $node; wait $node || true; rm -rf "$dir" "$dir.log"' EXIT
  until curl -sf "127.0.0.1:$port/-/ready" >/dev/null; do sleep 0.2; done
  sleep 5
  resident "idle"
  load 1
  resident "200,000 series"
  for seed in "$@"; do load "$seed"; done
  resident "after ten times $what"
  flush
  load "$seed"
  flush
  sleep 60
  load "$seed"
  resident "flushed, with 200,000 series, a minute later"
  flush
  sleep 15
  resident "without series"
  kill "$node"
  wait "$node" || true
  rm -rf "$dir" "$dir.log"
  trap - EXIT
}

what="200,000 others" measure $(seq 2 11)
echo
what="the same series" measure 1 1 1 1 1 1 1 1 1 1
