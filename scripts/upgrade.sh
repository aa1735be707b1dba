#!/usr/bin/env bash
# Tests a rolling upgrade under load from revision $1 to the current sources, then joins nodes of both releases. Runs
# the `upgrade` and `mixed` profiles of chaos/README.md with seed $2. Set METROLITH_OLD_BIN and METROLITH_BIN to use
# prebuilt binaries.
set -euo pipefail
cd "$(dirname "$0")/.."
from=${1:-} seed=${2:-1}
if [ -z "${METROLITH_OLD_BIN:-}" ]; then
  if [ -z "$from" ]; then
    echo "upgrade: say what to upgrade from: make upgrade FROM=REVISION, or METROLITH_OLD_BIN=PROGRAM" >&2
    exit 2
  fi
  if ! revision=$(git rev-parse --verify --quiet "$from^{commit}"); then
    echo "upgrade: this repository has no revision $from" >&2
    exit 2
  fi
  # Keep the binaries and build artefacts of earlier revisions to speed up later runs.
  home=$PWD/target/upgrade
  METROLITH_OLD_BIN=$home/metrolith-$revision
  if [ ! -x "$METROLITH_OLD_BIN" ]; then
    mkdir -p "$home"
    trap 'git worktree remove --force "$home/tree" 2>/dev/null || true' EXIT
    # A killed run may have left its worktree behind.
    git worktree remove --force "$home/tree" 2>/dev/null || rm -rf "$home/tree"
    git worktree prune
    git worktree add --quiet --detach "$home/tree" "$revision"
    (cd "$home/tree" && CARGO_TARGET_DIR=$home/build cargo build --locked --release --bin metrolith)
    cp "$home/build/release/metrolith" "$METROLITH_OLD_BIN.new"
    mv "$METROLITH_OLD_BIN.new" "$METROLITH_OLD_BIN"
    git worktree remove --force "$home/tree"
    trap - EXIT
  fi
  export METROLITH_OLD_BIN
fi
./scripts/chaos.sh upgrade "$seed"
./scripts/chaos.sh mixed "$seed"
