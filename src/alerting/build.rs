//! Compiles the commands and snapshots of the alerting group.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=schemas");
    let descriptors = protox::compile(["metrolith/v1/alerting.proto", "metrolith/v1/alertmanager.proto"], ["schemas"])?;
    // Ordered maps, because all replicas must encode the same bytes.
    prost_build::Config::new()
        .btree_map(["."])
        .extern_path(".metrolith.v1.ingest", "::metrolith_formats::proto::ingest")
        .compile_fds(descriptors)?;
    Ok(())
}
