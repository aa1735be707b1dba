//! Compiles the objects of the archive.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=schemas");
    let descriptors = protox::compile(["metrolith/v1/archive.proto"], ["schemas"])?;
    // Ordered maps, because equal content must give equal bytes.
    prost_build::Config::new()
        .btree_map(["."])
        .bytes([".metrolith.v1.archive"])
        .extern_path(".metrolith.v1.alerting", "::metrolith_alerting::messages")
        .extern_path(".metrolith.v1.alertmanager", "::metrolith_alerting::alertmanager::messages")
        .compile_fds(descriptors)?;
    Ok(())
}
