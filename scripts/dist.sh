#!/usr/bin/env bash
# Writes this machine's release archive and SHA256SUMS to DIST_DIR (default target/archives).
# METROLITH_BIN packages that binary instead of building one. Equal binaries of one commit give equal archives.
set -euo pipefail
cd "$(dirname "$0")/.."

# Without it, a binary keeps the revision at which its sources were last compiled.
export METROLITH_REVISION=${METROLITH_REVISION:-$(git describe --always --dirty --abbrev=12 --exclude='*' 2>/dev/null || echo unknown)}
[ -n "${METROLITH_BIN:-}" ] || cargo build --profile dist --locked --bin metrolith
binary=${METROLITH_BIN:-${CARGO_TARGET_DIR:-target}/dist/metrolith}
out=${DIST_DIR:-target/archives}
version=$("$binary" --version | awk 'NR == 1 {print $2}')
name=metrolith-$version-$(uname -s | tr '[:upper:]' '[:lower:]')-$(uname -m)
time=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}

stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
mkdir -p "$out" "$stage/$name/"{completions,man}
install --strip "$binary" "$stage/$name/metrolith"
cp -r README.md CHANGELOG.md CONTRIBUTING.md SECURITY.md LICENSE docs examples deploy "$stage/$name"
(
  cd "$stage/$name"
  ./metrolith man man >/dev/null
  for shell in bash fish zsh; do ./metrolith completions "$shell" >"completions/metrolith.$shell"; done
)
tar -C "$stage" --sort=name --mtime="@$time" --owner=0 --group=0 --numeric-owner --mode=u=rwX,go=rX -c "$name" |
  gzip -n >"$out/$name.tar.gz"
(cd "$out" && sha256sum "metrolith-$version"-*.tar.gz >SHA256SUMS)
echo "dist: wrote $out/$name.tar.gz and $out/SHA256SUMS"
