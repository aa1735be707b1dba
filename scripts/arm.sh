#!/usr/bin/env bash
# Runs the tests of the data model, chunks, blocks and PromQL for arm64, under qemu-user. Arguments go to the tests.
# These layers import nothing above them, so a crate of links to their sources saves most of a cross build.
# See docs/testing.md#platforms for what it needs.
set -euo pipefail
cd "$(dirname "$0")/.."
root=$PWD crate=$PWD/target/arm target=aarch64-unknown-linux-gnu
layers=(error codec model promql env chunk block)
suites=(conformance equivalence pieces random reference scripts)
helpers=(golden pieces reference script)
crates='arrow-.*|async-trait|bytes|crc32fast|foldhash|futures|hashbrown|jiff.*|memchr|num-bigint|parking_lot|parquet'
crates+='|proptest|prost|rand|regex.*|rustix|serde|serde_json|smallvec|tempfile|thiserror|tokio|tracing|xxhash-rust|zstd'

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

# An unchanged file keeps its time, so that cargo does not compile again.
write() { # file
  cat >"$crate/new"
  cmp -s "$crate/new" "$crate/$1" || mv "$crate/new" "$crate/$1"
}

modules() { # from, to, names
  for name in "${@:3}"; do
    for path in "$root/$1/$name"{,.rs}; do
      if [ -e "$path" ]; then ln -sf "$path" "$crate/$2/"; fi
    done
    echo "pub mod $name;"
  done
}

mkdir -p "$crate/src/testkit"
ln -sf "$root"/{tests,proptest-regressions} "$crate/"
ln -sf "$root"/tests/promql/*.test "$crate/src/"
cp Cargo.lock "$crate/"
{
  echo '#![allow(unused)] extern crate self as metrolith; pub mod testkit;'
  # `env` only names these types, whose crates take long to build.
  echo 'extern crate self as axum; extern crate self as reqwest; pub struct Router; pub struct Request; pub struct Response;'
  modules src src "${layers[@]}"
  modules tests/promql src "${suites[@]}"
} | write src/lib.rs
{
  modules src/testkit src/testkit "${helpers[@]}"
  grep '^use std' src/testkit/mod.rs
  sed -n '/^pub fn shared/,$p' src/testkit/mod.rs
} | write src/testkit/mod.rs
write Cargo.toml <<END
package = { name = "metrolith", edition = "2024", autotests = false, $(grep -m1 '^version' Cargo.toml) }
workspace = {}
features = { testkit = [] }
profile.dev = { opt-level = ${OPT_LEVEL:-0}, debug = false, debug-assertions = false, overflow-checks = true, incremental = false }
dependencies.foyer = { package = "foyer-memory", version = "*" }
dependencies.object_store = "*"
$(sed -n '/^\[dependencies/,/^\[/p' Cargo.toml | grep -E "^($crates) = " | sed 's/^/dependencies./')
[dev-dependencies]
$(sed -n '/^\[dev-dependencies/,/^\[/p' Cargo.toml | grep -E "^($crates) = ")
END

export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER="qemu-aarch64 -cpu neoverse-n1 -L /usr/aarch64-linux-gnu"
export METROLITH_SHARED=${METROLITH_SHARED:-$root/../shared}
# Emulation is slow, so there are fewer random cases.
export PROPTEST_CASES=${PROPTEST_CASES:-8} METROLITH_PAIRS=${METROLITH_PAIRS:-30}
cargo test --manifest-path "$crate/Cargo.toml" --target-dir "$crate/target" --target $target "${flags[@]}" --lib -- "$@"
