#!/usr/bin/env bash
# Tests a rolling upgrade under load from revision $1 to the current sources, then joins nodes of both releases. Runs
# the `upgrade` and `mixed` profiles of chaos/README.md with seed $2. Set METROLITH_OLD_BIN and METROLITH_BIN to use
# prebuilt binaries.
set -euo pipefail
cd "$(dirname "$0")/.."
from=${1:-} seed=${2:-1}
METROLITH_OLD_BIN=$(./scripts/old-binary.sh "$from")
export METROLITH_OLD_BIN
./scripts/chaos.sh upgrade "$seed"
./scripts/chaos.sh mixed "$seed"
