# A tag such as v0.4.0 runs all checks, then publishes the archives, the Debian packages, the Helm chart, their checksums and the image.
name: release
on:
  push:
    tags: ["v[0-9]*"]
permissions: {}
defaults:
  run: {shell: bash}

jobs:
  check:
    uses: ./.github/workflows/check.yml
    permissions: {contents: read}

  advisories:
    uses: ./.github/workflows/advisories.yml
    permissions: {contents: read}

  linux:
    needs: [check, advisories]
    strategy:
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-24.04}
          - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    permissions: {contents: read, packages: write}
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - name: Check that the tag is the version in Cargo.toml
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Build the image
        run: docker build -f deploy/Dockerfile --build-arg "METROLITH_REVISION=${GITHUB_SHA::12}" -t metrolith .
      # The image's binary needs only the glibc of Debian 12, which is older than the runner's.
      - name: Package the binary of the image
        run: |
          docker cp "$(docker create metrolith):/usr/local/bin/metrolith" "$RUNNER_TEMP/metrolith"
          METROLITH_BIN=$RUNNER_TEMP/metrolith make dist
      # On Debian 12, so that the package depends on that release's libraries.
      - name: Build the Debian package from the same binary
        run: |
          install -D "$RUNNER_TEMP/metrolith" target/release/metrolith
          docker run --rm -v "$PWD:/src" -w /src docker.io/library/rust:1.100.1-bookworm sh -ec '
            cargo install --locked cargo-deb@^3
            cargo deb --no-build --no-strip --no-dbgsym --no-separate-debug-symbols --output target/archives/'
      - uses: actions/upload-artifact@v4
        with: {name: "${{ matrix.arch }}", path: target/archives/metrolith*, if-no-files-found: error}
      - name: Push the image
        env: {GH_TOKEN: "${{ github.token }}", ARCH: "${{ matrix.arch }}"}
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}-$ARCH
          docker login ghcr.io -u "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker tag metrolith "$image"
          docker push "$image"

  macos:
    needs: [check, advisories]
    runs-on: macos-15
    permissions: {contents: read}
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - run: rustup default 1.100.1
      - name: Build the archive, with GNU's tar and install
        run: |
          brew install coreutils gnu-tar
          PATH=$(brew --prefix coreutils)/libexec/gnubin:$(brew --prefix gnu-tar)/libexec/gnubin:$PATH make dist
      - name: Start a node, and query it
        timeout-minutes: 3
        run: |
          target/dist/metrolith serve --data-dir "$RUNNER_TEMP/data" &
          until target/dist/metrolith query process_resident_memory_bytes | grep metrolith; do sleep 2; done
          kill $! && wait $!
      - uses: actions/upload-artifact@v4
        with: {name: macos, path: target/archives/metrolith*, if-no-files-found: error}

  publish:
    needs: [linux, macos]
    runs-on: ubuntu-24.04
    permissions: {contents: write, packages: write}
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - uses: actions/download-artifact@v4
        with: {path: release, merge-multiple: true}
      - name: Package the chart with the published image as its default
        run: |
          sed -i "s|registry.example.org/metrolith|ghcr.io/${GITHUB_REPOSITORY,,}|" deploy/helm/metrolith/values.yaml
          helm package deploy/helm/metrolith --version "${GITHUB_REF_NAME#v}" --destination release
          cd release && sha256sum metrolith* >SHA256SUMS
      - name: Publish the image for both architectures, then the release
        env: {GH_TOKEN: "${{ github.token }}"}
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}
          docker login ghcr.io -u "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
          gh release create "$GITHUB_REF_NAME" release/* --verify-tag --notes "Image: $image. Read CHANGELOG.md before upgrading."
