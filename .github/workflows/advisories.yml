# Advisories appear without any change here, so this also runs daily.
name: advisories
on:
  pull_request:
    paths: [Cargo.lock, deny.toml, ui/package-lock.json]
  schedule:
    - cron: "17 5 * * *"
  workflow_call:
permissions: {contents: read}

jobs:
  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - uses: mamba-org/setup-micromamba@v2
        with: {init-shell: none}
      - run: micromamba create -q -y -p "$PWD/target/tools/deny" -c conda-forge cargo-deny=0.19
      - run: make advisories
