# Checks each pull request and each push to main. It needs no secret, so it works in a fork.
name: check
on:
  pull_request:
  push:
    branches: [main]
  workflow_call:
permissions: {contents: read}
concurrency:
  group: check-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
defaults:
  run: {shell: bash}

jobs:
  # `.ci/run` checks the compiler's memory in a build of the tests.
  release-build:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container: docker.io/library/rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - name: Install from the source packages, with no compiler above 3 GiB
        run: |
          git config --global --add safe.directory "$PWD"
          METROLITH_RUSTC=limit RUSTC_WRAPPER=$PWD/scripts/rustc.py make package ROOT=/opt/metrolith
          /opt/metrolith/bin/metrolith --version

  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: docker.io/library/rust:1.100.1-bookworm
      # The chaos tests create network namespaces, and mount small disks.
      options: --privileged --init
    env:
      DATA_URL: ${{ vars.METROLITH_SHARED_URL }}
      METROLITH_SHARED: ${{ vars.METROLITH_SHARED_URL && '/opt/shared' || 'none' }}
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - uses: mamba-org/setup-micromamba@v2
        with: {micromamba-binary-path: /usr/local/bin/micromamba, init-shell: none}
      - name: Install Python and the linters
        run: |
          git config --global --add safe.directory "$PWD"
          apt-get -qq update && apt-get -qq install -y python3-venv
          rustup component add clippy rustfmt
      - name: Fetch the conformance data
        if: env.DATA_URL != ''
        run: mkdir /opt/shared && curl -fsSL "$DATA_URL" | tar -xz -C /opt/shared
      - run: .ci/run
      - name: Run Prometheus' PromQL scripts
        if: env.DATA_URL == ''
        run: |
          echo "::notice::The tests that need recorded data were skipped: see docs/internals/testing.md"
          git clone --quiet --depth 1 --branch v3.14.0 https://github.com/prometheus/prometheus /opt/prometheus
          mkdir /opt/shared && ln -s /opt/prometheus/promql/promqltest /opt/shared/promql
          METROLITH_SHARED=/opt/shared CARGO_INCREMENTAL=0 RUSTC_WORKSPACE_WRAPPER=$PWD/scripts/rustc.py cargo test --locked --test promql
