//! Shared test support: golden files, query sources, the PromQL script runner, a reference evaluator and a simulator.
//!
//! *Terms:*
//! - *script*: a `.test` file in the format of Prometheus' `promqltest`.
//! - *reference evaluator*: a slow, simple PromQL implementation used as an oracle.
//! - *seed*: the number that determines every random choice of a simulation.
//!
//! *Flow:*
//! - `script` runs scripts against the engine or `reference`, over memory or a `stored_source`.
//! - `sim` runs a cluster under faults and checks invariants.
//! - `golden` compares encodings with those of released versions.

pub mod alertmanager_config;
#[cfg(test)]
pub(crate) mod golden;
pub(crate) mod grpc;
pub mod notification_template;
pub mod reference;
pub mod scrape_job;
pub mod script;
pub mod sim;
pub mod stored_source;

use std::io::Write;
use std::path::PathBuf;

pub use crate::alerting::alertmanager::state::arbitrary::apply_arbitrary as apply_arbitrary_alertmanager_entries;
pub use crate::exposition::arbitrary::parse_arbitrary as parse_arbitrary_exposition;
pub use crate::recovery::arbitrary::read_arbitrary as read_arbitrary_archive;

/// Returns the directory of external corpora and recorded data: `METROLITH_SHARED`, by default `../shared`. If it is
/// missing, calls [`skip`].
pub fn shared() -> Option<PathBuf> {
    let dir = PathBuf::from(std::env::var_os("METROLITH_SHARED").unwrap_or_else(|| "../shared".into()));
    if !dir.is_dir() {
        skip(&format!(
            "no conformance data in {}: set METROLITH_SHARED (docs/testing.md#tools-and-data)",
            dir.display()
        ));
        return None;
    }
    Some(dir)
}

/// Says that the current test is left out, and why. With `CI=true`, fails it instead.
pub fn skip(reason: &str) {
    assert!(std::env::var("CI").as_deref() != Ok("true"), "{reason}");
    let line = format!("SKIPPED {}: {reason}\n", std::thread::current().name().unwrap_or("a test"));
    // The harness hides what a passing test prints with `eprintln!`.
    assert!(std::io::stderr().write_all(line.as_bytes()).is_ok(), "{line}");
}
