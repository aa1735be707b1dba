//! Compiles the messages of the outbox.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=schemas");
    let descriptors = protox::compile(["metrolith/v1/outbox.proto"], ["schemas"])?;
    // Ordered maps, because all replicas must encode the same bytes.
    prost_build::Config::new().btree_map(["."]).bytes(["."]).compile_fds(descriptors)?;
    Ok(())
}
