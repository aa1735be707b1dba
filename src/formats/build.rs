//! Compiles the vendored Prometheus wire formats and the peer protocol. `protox` parses them, so protoc is not needed.
//! `schemas` links to `proto/`, because a package holds only its own directory.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=schemas");
    let files = ["remote.proto", "io/prometheus/write/v2/types.proto"];
    prost_build::Config::new().compile_fds(protox::compile(files, ["schemas/vendor"])?)?;
    let descriptors = protox::compile(["metrolith/v1/peer.proto"], ["schemas"])?;
    tonic_prost_build::configure().bytes(".").compile_fds(descriptors)?;
    let descriptors = protox::compile(["metrolith/v1/ingest.proto", "metrolith/v1/scrape.proto"], ["schemas"])?;
    prost_build::Config::new().btree_map(["."]).compile_fds(descriptors)?;
    Ok(())
}
