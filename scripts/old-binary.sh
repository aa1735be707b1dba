#!/usr/bin/env bash
# Builds revision $1, and prints the path of its binary. METROLITH_OLD_BIN names a prebuilt one instead.
set -euo pipefail
cd "$(dirname "$0")/.."
from=${1:-}
if [ -z "${METROLITH_OLD_BIN:-}" ]; then
  if [ -z "$from" ]; then
    echo "name a release: give make FROM=REVISION, or METROLITH_OLD_BIN=PROGRAM" >&2
    exit 2
  fi
  if ! revision=$(git rev-parse --verify --quiet "$from^{commit}"); then
    echo "this repository has no revision $from" >&2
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
fi
echo "$METROLITH_OLD_BIN"
