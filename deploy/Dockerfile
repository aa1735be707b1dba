# A single binary on an image without a shell. Build from the repository root:
#   docker build -f deploy/Dockerfile -t metrolith:0.4.0 .
# Releases also pin both images by digest: --build-arg BUILD=rust:…@sha256:… --build-arg BASE=…@sha256:…
ARG BUILD=docker.io/library/rust:1.100.1-bookworm
# Provides glibc from the same Debian release, libgcc and public CA certificates, but no executables.
ARG BASE=gcr.io/distroless/cc-debian12:nonroot

FROM ${BUILD} AS build
WORKDIR /src
COPY Cargo.toml Cargo.lock ./
COPY proto proto
COPY benches benches
COPY chaos chaos
COPY tests/simulate tests/simulate
COPY tests/tidy tests/tidy
COPY docs/runbook.md docs/runbook.md
COPY src src
COPY ui ui
ARG METROLITH_REVISION=unknown
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    cargo build --profile dist --locked --bin metrolith \
    && install -D -m 0755 --strip target/dist/metrolith /out/metrolith \
    && install -d -m 0750 /out/data

FROM ${BASE}
COPY --from=build /out/metrolith /usr/local/bin/metrolith
# A volume mounted here inherits this directory's owner.
COPY --from=build --chown=65532:65532 /out/data /var/lib/metrolith
# Where Prometheus' image has its volume.
COPY --from=build --chown=65532:65532 /out/data /prometheus
USER 65532:65532
WORKDIR /var/lib/metrolith
VOLUME /var/lib/metrolith
EXPOSE 9009 9095
# Arguments replace CMD, but not these. A configuration file overrides them.
ENV METROLITH_DEFAULT_DATA_DIR=/var/lib/metrolith METROLITH_DEFAULT_HTTP=0.0.0.0:9009 METROLITH_DEFAULT_GRPC=0.0.0.0:9095
STOPSIGNAL SIGTERM
# The start period is long because a node is not ready while it waits for its cluster.
HEALTHCHECK --interval=5s --timeout=5s --start-period=10m --retries=6 \
    CMD ["/usr/local/bin/metrolith", "ready"]
ENTRYPOINT ["/usr/local/bin/metrolith"]
CMD ["serve", "--data-dir", "/var/lib/metrolith", "--http", "0.0.0.0:9009", "--grpc", "0.0.0.0:9095"]
