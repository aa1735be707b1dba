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

use std::path::PathBuf;

pub use crate::alerting::alertmanager::state::arbitrary::apply_arbitrary as apply_arbitrary_alertmanager_entries;
pub use crate::exposition::arbitrary::parse_arbitrary as parse_arbitrary_exposition;

/// Returns the directory of external corpora and recorded data: `METROLITH_SHARED`, by default `../shared`. If it is
/// missing, prints one line and returns `None` so that the caller can skip its test; on CI (`CI=true`), panics instead.
pub fn shared() -> Option<PathBuf> {
    let dir = PathBuf::from(std::env::var_os("METROLITH_SHARED").unwrap_or_else(|| "../shared".into()));
    if dir.is_dir() {
        return Some(dir);
    }
    assert!(std::env::var("CI").as_deref() != Ok("true"), "shared test data is missing: {}", dir.display());
    println!("skipped: no shared test data at {} (set METROLITH_SHARED)", dir.display());
    None
}
