//! Compaction and retention: merges the many small blocks of a finished period into a few large ones, and removes
//! expired blocks.
//!
//! *Terms:*
//! - *period*: an aligned span of 2 h, 8 h, a day, a week or four weeks.
//! - *job*: the work of one commit, such as merging the blocks of a period. All nodes share the jobs of a table.
//!
//! *Flow:*
//! 1. `compactor` goes through the tables. For each, `job` finds work with `expiry`, `plan`, `late`, `rollup_plan` and `cleanup`.
//!    Between passes, `flushes` finds the windows that have just been flushed.
//! 2. `scheduler` leases the job's `scope`.
//! 3. `merge` streams the series, `rollup` summarises them, and `output` uploads the new blocks.
//! 4. `commit` checks the scope and commits through meta.
//!
//! *Invariants:*
//! - One commit replaces the inputs with the outputs, so a reader always sees every sample exactly once.
//! - Scheduled passes compact a period only after ordinary writes can no longer change it.
//! - The same sample wins a duplicate timestamp before and after a merge (`precedence`).
//! - An unreadable block is skipped and reported, and the rest of its period is still compacted.
//!
//! *Not here:* the catalog (`store`), deciding commits (`meta`), deleting replaced files (`store::gc`).

mod cleanup;
mod commit;
pub mod compactor;
pub mod count;
pub mod disputes;
pub mod error;
pub mod expiry;
mod flushes;
mod input;
mod job;
#[cfg(test)]
mod job_tests;
mod late;
pub mod merge;
pub mod metrics;
pub mod missing;
mod output;
mod parts;
pub mod plan;
pub mod precedence;
pub mod repeats;
mod rollup;
mod rollup_plan;
mod scheduler;
mod scope;
mod series_expiry;
#[cfg(test)]
mod tests;

pub use compactor::CompactOptions;
pub use compactor::Compactor;
pub use error::CompactError;
pub use metrics::Metrics;
pub use output::removes;
pub use scope::times_of;
