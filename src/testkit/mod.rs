//! Shared test support: golden files, query sources, the PromQL script runner, a reference evaluator and a simulator.
//!
//! *Terms:*
//! - *script*: a `.test` file in the format of Prometheus' `promqltest`.
//! - *reference evaluator*: a slow, simple PromQL implementation used as an oracle.
//! - *seed*: the number that determines every random choice of a simulation.
//!
//! *Flow:*
//! - `script` runs scripts against the engine or `reference`, over memory or a `stored_source`.
//! - `pieces` divides a query at random.
//! - `sim` runs a cluster under faults and checks invariants.
//! - `programs` runs whole nodes and commands on simulated machines.
//! - `golden` compares encodings with those of released versions.

pub mod alertmanager_config;
#[cfg(test)]
pub(crate) mod golden;
pub(crate) mod grpc;
pub mod notification_template;
pub mod pieces;
pub mod programs;
pub mod reference;
pub mod scrape_job;
pub mod script;
pub mod sim;
pub mod stored_source;

use std::io::Write;
use std::path::{Path, PathBuf};

pub use crate::alerting::alertmanager::state::arbitrary::apply_arbitrary as apply_arbitrary_alertmanager_entries;
pub use crate::exposition::arbitrary::parse_arbitrary as parse_arbitrary_exposition;
pub use crate::ingest::shard::metadata::apply_arbitrary as apply_arbitrary_metadata;
pub use crate::meta::amendment::decode_arbitrary as decode_arbitrary_amendment;
pub use crate::recovery::arbitrary::{
    decode_arbitrary_saved, fill_trash, read_arbitrary as read_arbitrary_archive, read_arbitrary_trash,
};

/// Returns the directory of external corpora and recorded data: `METROLITH_SHARED`, by default `../shared`. If it is
/// missing, calls [`skip`]. The value `none` leaves the test out in CI too, for a fork that has no such directory.
pub fn shared() -> Option<PathBuf> {
    let dir = PathBuf::from(std::env::var_os("METROLITH_SHARED").unwrap_or_else(|| "../shared".into()));
    if dir == Path::new("none") {
        report_skipped("METROLITH_SHARED is none (docs/testing.md#tools-and-data)");
        return None;
    }
    if !dir.is_dir() {
        skip(&format!(
            "no conformance data in {}: set METROLITH_SHARED (docs/testing.md#tools-and-data)",
            dir.display()
        ));
        return None;
    }
    Some(dir)
}

/// Returns a program that `make tools` has put into `METROLITH_TOOLS`, by default `target/tools`. If it is missing,
/// calls [`skip`]. The `PATH` does not count, because tests expect the answers of certain versions.
pub fn tool(name: &str) -> Option<PathBuf> {
    // CI runs the tests of this list again, without the tools.
    if let Some(list) = std::env::var_os("METROLITH_TOOL_USERS") {
        let line = format!("{}\n", std::thread::current().name().unwrap_or_default());
        let file = std::fs::File::options().create(true).append(true).open(&list);
        let written = file.and_then(|mut file| file.write_all(line.as_bytes()));
        assert!(written.is_ok(), "append to {list:?}: {written:?}");
    }
    let tools = std::env::var_os("METROLITH_TOOLS").unwrap_or_else(|| "target/tools".into());
    let tools = Path::new(env!("CARGO_MANIFEST_DIR")).join(tools);
    let prefixes = ["root/usr", "venv", "helm", "kubernetes", "etcd", "consul"];
    let found = prefixes.iter().map(|prefix| tools.join(prefix).join("bin").join(name)).find(|file| file.is_file());
    if found.is_none() {
        skip(&format!("{name} is not in {}: run `make tools`", tools.display()));
    }
    found
}

/// Like [`tool`], for a Python that can import `modules`.
pub fn python_with(modules: &str) -> Option<PathBuf> {
    let python = tool("python")?;
    let import = std::process::Command::new(&python).args(["-c", &format!("import {modules}")]).output();
    if !import.is_ok_and(|output| output.status.success()) {
        skip(&format!("{} lacks {modules}: run `make tools`", python.display()));
        return None;
    }
    Some(python)
}

/// Says that the current test is left out, and why. With `CI=true`, fails it instead.
pub fn skip(reason: &str) {
    assert!(std::env::var("CI").as_deref() != Ok("true"), "{reason}");
    report_skipped(reason);
}

fn report_skipped(reason: &str) {
    let line = format!("SKIPPED {}: {reason}\n", std::thread::current().name().unwrap_or("a test"));
    // The harness hides what a passing test prints with `eprintln!`.
    assert!(std::io::stderr().write_all(line.as_bytes()).is_ok(), "{line}");
}
