#!/usr/bin/env bash
# Downloads the tools for the end-to-end tests into target/tools: Prometheus 3, the node exporter, Alertmanager,
# VictoriaMetrics, Chromium, Helm, the Kubernetes API server, etcd, Consul, cargo-deny, Node.js, jq, DuckDB, mdBook, and
# a Python environment with DuckDB, deltalake, Polars, a Prometheus API client and the Kubernetes schemas. The web UI's
# packages go into ui/node_modules. It installs nothing system-wide and starts no services.
# Safe to rerun: existing tools are kept. Tests use no other copy of these programs.
set -euo pipefail
cd "$(dirname "$0")/.."
tools=$PWD/target/tools
mkdir -p "$tools/root/usr/bin"

link_system() { # program
  local found
  found=$(command -v "$1") && { [ -x "$tools/root/usr/bin/$1" ] || ln -sf "$found" "$tools/root/usr/bin/$1"; }
}
for program in curl openssl script systemd-analyze; do
  link_system "$program" || echo "tools: install $program, or its tests are skipped"
done

fetch_deb() { # package, program
  [ -x "$tools/root/usr/bin/$2" ] && return
  echo "tools: fetching $1"
  (cd "$tools" && { apt-get -qq download "$1" 2>/dev/null || { apt-get -qq update && apt-get -qq download "$1"; }; } &&
    dpkg -x "$1"_*.deb root && rm -f "$1"_*.deb)
}
fetch_deb prometheus-node-exporter prometheus-node-exporter
fetch_deb victoria-metrics victoria-metrics
fetch_deb prometheus-alertmanager prometheus-alertmanager

# Reads Debian testing with an apt state of its own, which leaves the system's alone.
fetch_from_testing() { # directory, packages
  echo "tools: fetching $2 from Debian testing"
  local state=$tools/apt keyring=/usr/share/keyrings/debian-archive-keyring.gpg
  rm -rf "$state" && mkdir -p "$state/lists/partial" && touch "$state/status"
  echo "deb [signed-by=$keyring target=Packages] ${DEBIAN_MIRROR:-http://deb.debian.org/debian} testing main" >"$state/sources.list"
  local apt=(apt-get -qq -o Dir::Etc::SourceList="$state/sources.list" -o Dir::Etc::SourceParts=-
    -o Dir::State::Lists="$state/lists" -o Dir::State::status="$state/status" -o Dir::Cache="$state")
  (cd "$state" && "${apt[@]}" update && "${apt[@]}" download "${@:2}")
  for package in "$state"/*.deb; do dpkg -x "$package" "$1"; done
  rm -rf "$state"
  # Fails if the package has come to need a newer glibc than this system's.
  "$1/usr/bin/$2" --version >/dev/null
}

# Debian 12 has Prometheus 2.
fetch_prometheus() {
  is_current() { [[ $("$1" --version 2>&1) == *"version 3."* ]]; }
  is_current "$tools/root/usr/bin/prometheus" && is_current "$tools/root/usr/bin/promtool" && return
  fetch_from_testing "$tools/root" prometheus promtool
}
fetch_prometheus

# Debian 12's Alertmanager lacks several receivers.
[ -x "$tools/root/usr/bin/newest-alertmanager" ] || {
  fetch_from_testing "$tools/alertmanager" prometheus-alertmanager
  ln -s ../../../alertmanager/usr/bin/prometheus-alertmanager "$tools/root/usr/bin/newest-alertmanager"
}

# Debian 12's VictoriaMetrics and vmagent lack zstd.
[ -x "$tools/root/usr/bin/newest-vmagent" ] || {
  fetch_from_testing "$tools/victoria-metrics" victoria-metrics
  for program in victoria-metrics vmagent; do
    ln -sf "../../../victoria-metrics/usr/bin/$program" "$tools/root/usr/bin/newest-$program"
  done
}

# Unpacks Chromium and any missing libraries into their own directory. The launcher is written last, marking success.
fetch_chromium() {
  link_system chromium && return
  [ -x "$tools/root/usr/bin/chromium" ] && return
  echo "tools: fetching chromium"
  missing() { apt-get install --simulate --no-install-recommends chromium 2>/dev/null | awk '/^Inst /{print $2}'; }
  rm -rf "$tools/chromium" && mkdir -p "$tools/chromium"
  (
    cd "$tools/chromium"
    # The package lists may be stale or missing.
    { [ -n "$(missing)" ] && apt-get -qq download $(missing) 2>/dev/null; } || { apt-get -qq update && apt-get -qq download $(missing); }
    for package in *.deb; do dpkg -x "$package" . && rm "$package"; done
  )
  cat >"$tools/root/usr/bin/chromium.new" <<'END'
#!/bin/sh
root=$(cd "$(dirname "$0")/../../../chromium" && pwd)
libraries=$root/usr/lib/$(uname -m)-linux-gnu
LD_LIBRARY_PATH=$libraries:$libraries/pulseaudio exec "$root/usr/lib/chromium/chromium" "$@"
END
  chmod +x "$tools/root/usr/bin/chromium.new" && mv "$tools/root/usr/bin/chromium.new" "$tools/root/usr/bin/chromium"
}
fetch_chromium

# For programs that Debian lacks.
fetch_conda() { # package, program, directory
  [ -x "$tools/$3/bin/$2" ] && return
  if command -v micromamba >/dev/null; then
    echo "tools: fetching $2"
    micromamba create -q -y -p "$tools/$3" -c conda-forge "$1" >/dev/null
  elif ! link_system "$2"; then
    echo "tools: there is no micromamba to fetch $2 with: install either of them"
  fi
}
fetch_conda kubernetes-helm helm helm
fetch_conda cargo-deny=0.19 cargo-deny deny
fetch_conda kubernetes-server=1.34 kube-apiserver kubernetes
fetch_conda etcd etcd etcd
link_system jq || fetch_conda jq jq jq
link_system kubectl || fetch_conda kubernetes-client=1.34 kubectl kubectl
fetch_conda consul=1.7 consul consul
fetch_conda duckdb-cli duckdb duckdb
fetch_conda oauth2-proxy=7 oauth2-proxy oauth2-proxy
fetch_conda mdbook=0.5 mdbook mdbook

# The Node.js of Debian 12 is too old for the web UI's tests.
if ! ./scripts/ui.sh has-node && command -v micromamba >/dev/null; then
  echo "tools: fetching node"
  micromamba create -q -y -p "$tools/node" -c conda-forge nodejs=26 >/dev/null
fi
./scripts/ui.sh install

if ! "$tools/venv/bin/python" -c 'import aiosmtpd, duckdb, deltalake, pyarrow, polars, prometheus_api_client, influxdb_client, opentelemetry.sdk, kubernetes_validate, moto.server, mypy, numpy, oidc_provider_mock, ruff' 2>/dev/null; then
  echo "tools: making a Python environment with duckdb, deltalake, polars, prometheus-api-client and kubernetes-validate"
  python3 -m venv "$tools/venv"
  "$tools/venv/bin/pip" install -q --disable-pip-version-check -r tests/sql/requirements.txt \
    -r tests/clients/requirements.txt -r tests/project/deploy/requirements.txt -r scripts/requirements.txt
fi
echo "tools: ready in $tools"
