#!/usr/bin/env bash
# Runs the tests of the data model, chunks, blocks and PromQL for arm64, under qemu-user. Arguments go to the tests.
# See docs/internals/testing.md#platforms for what it needs.
set -euo pipefail
cd "$(dirname "$0")/.."
target=aarch64-unknown-linux-gnu

for program in aarch64-linux-gnu-gcc qemu-aarch64; do
  command -v $program >/dev/null ||
    { echo "arm: $program is missing: install gcc-aarch64-linux-gnu, libc6-dev-arm64-cross and qemu-user" >&2; exit 1; }
done

flags=()
if [ ! -d "$(rustc --print target-libdir --target $target)" ]; then
  [ -d "${RUST_SRC:-}/std" ] ||
    { echo "arm: run 'rustup target add $target', or set RUST_SRC to the directory library of rust-src" >&2; exit 1; }
  # Cargo has no other way to name sources outside the toolchain.
  __CARGO_TESTS_ONLY_SRC_ROOT=$(realpath "$RUST_SRC")
  export __CARGO_TESTS_ONLY_SRC_ROOT RUSTC_BOOTSTRAP=1
  flags=(-Zbuild-std)
fi

export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER="qemu-aarch64 -cpu neoverse-n1 -L /usr/aarch64-linux-gnu"
# Emulation is slow, so there are fewer random cases.
export PROPTEST_CASES=${PROPTEST_CASES:-8} METROLITH_PAIRS=${METROLITH_PAIRS:-30}
test=(cargo test --locked --target $target "${flags[@]}")
"${test[@]}" --lib -p metrolith-model -p metrolith-promql -p metrolith-storage -- "$@"
"${test[@]}" --test promql -- "$@"
