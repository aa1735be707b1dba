#!/usr/bin/env bash
# Builds the source packages, one for each crate, into target/package. Then installs the program from them, in a directory
# outside the checkout. Arguments go to `cargo install`, as in `package.sh --root /opt/metrolith`.
set -euo pipefail
cd "$(dirname "$0")/.."
packages=(metrolith $(for manifest in src/*/Cargo.toml; do echo "metrolith-$(basename "$(dirname "$manifest")")"; done))
version=$(cargo pkgid -p metrolith | sed 's/.*[#@]//')
built=$(realpath -m "${CARGO_TARGET_DIR:-target}/package")

cargo fetch --locked
# The installation is the verification: cargo's own would compile each package's dependencies again.
cargo package --locked --offline --no-verify --allow-dirty "${packages[@]/#/--package=}"

stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
mkdir "$stage/.cargo"
# The packages name each other by version, as if they came from a registry.
echo '[patch.crates-io]' >"$stage/.cargo/config.toml"
for package in "${packages[@]}"; do
  tar -C "$stage" -xzf "$built/$package-$version.crate"
  [ "$package" = metrolith ] || echo "$package.path = \"$package-$version\"" >>"$stage/.cargo/config.toml"
done
cd "$stage"
cargo install --locked --path "metrolith-$version" "$@"
