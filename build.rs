//! Compiles the vendored Prometheus wire formats and the peer protocol. `protox` parses them, so protoc is not needed.

use std::path::Path;
use std::process::Command;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = ["remote.proto", "io/prometheus/write/v2/types.proto"];
    let descriptors = protox::compile(files, ["proto/vendor"])?;
    prost_build::Config::new().compile_fds(descriptors)?;
    let descriptors = protox::compile(["metrolith/v1/peer.proto"], ["proto"])?;
    tonic_prost_build::configure().bytes(".").compile_fds(descriptors)?;
    embed_revision();
    Ok(())
}

/// Embeds the Git revision in release builds. Other profiles omit it to avoid a rebuild after every commit.
fn embed_revision() {
    println!("cargo:rerun-if-env-changed=METROLITH_REVISION");
    let reflog = Path::new(".git/logs/HEAD");
    let is_release = std::env::var("PROFILE").is_ok_and(|profile| profile == "release");
    if !is_release || std::env::var_os("METROLITH_REVISION").is_some() || !reflog.exists() {
        return;
    }
    println!("cargo:rerun-if-changed={}", reflog.display());
    let output = Command::new("git").args(["rev-parse", "--short=12", "HEAD"]).output();
    if let Some(revision) = output.ok().filter(|output| output.status.success()) {
        println!("cargo:rustc-env=METROLITH_REVISION={}", String::from_utf8_lossy(&revision.stdout).trim());
    }
}
