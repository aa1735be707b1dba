//! Embeds the web UI and the revision. The UI's files are served as written, so Node.js is not needed.
//! `ui` and `runbook.md` are links, because a package holds only its own directory.

#[path = "http/ui/listing.rs"]
mod listing;

use std::fmt::Write;
use std::path::Path;
use std::process::Command;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    embed_revision();
    embed_ui()
}

/// Writes the table of the web UI's files.
fn embed_ui() -> Result<(), Box<dyn std::error::Error>> {
    let files = listing::served_files(Path::new("ui")).map_err(|e| format!("list the web UI in ui/: {e}"))?;
    if !files.iter().any(|path| path == "index.html") {
        return Err("ui/index.html is missing: the binary would have no web UI".into());
    }
    let mut table = String::new();
    for path in files {
        // Cargo watches directories recursively, so watching `ui` itself would rebuild the crate after a change to its
        // tests. A new file or directory there is noticed once a watched file refers to it.
        let watched = path.split_once('/').map_or(path.as_str(), |(directory, _)| directory);
        println!("cargo:rerun-if-changed=ui/{watched}");
        writeln!(table, r#"({path:?}, include_bytes!(concat!(env!("CARGO_MANIFEST_DIR"), "/ui/", {path:?}))),"#)?;
    }
    Ok(std::fs::write(Path::new(&std::env::var("OUT_DIR")?).join("ui_files.rs"), format!("&[\n{table}]\n"))?)
}

/// Embeds in release builds the Git revision at which they were compiled. It watches the sources instead of the
/// repository, so that a commit rebuilds nothing. Packages set `METROLITH_REVISION` instead.
fn embed_revision() {
    const ROOT: &str = "../..";
    const SOURCES: [&str; 4] = ["src", "proto", "Cargo.toml", "Cargo.lock"];
    println!("cargo:rerun-if-env-changed=METROLITH_REVISION");
    let is_release = std::env::var("PROFILE").is_ok_and(|profile| profile == "release");
    if !is_release || std::env::var_os("METROLITH_REVISION").is_some() || !Path::new(ROOT).join(".git").exists() {
        return;
    }
    SOURCES.iter().for_each(|path| println!("cargo:rerun-if-changed={ROOT}/{path}"));
    let git = |args: &[&str]| {
        let output = Command::new("git").args(["-C", ROOT, "--no-optional-locks"]).args(args).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let changes = git(&[&["status", "--porcelain", "--", "ui"], &SOURCES[..]].concat());
    if let Some((revision, changes)) = git(&["rev-parse", "--short=12", "HEAD"]).zip(changes) {
        println!("cargo:rustc-env=METROLITH_REVISION={revision}{}", if changes.is_empty() { "" } else { "-dirty" });
    }
}
