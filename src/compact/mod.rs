//! Compaction and retention: merges the many small blocks of a finished period into a few large ones, and removes
//! expired blocks.
//!
//! *Terms:*
//! - *period*: an aligned span of 2 h, 8 h, a day, a week or four weeks.
//! - *job*: the blocks of one period that are merged together.
//!
//! *Flow:*
//! 1. `compactor` acquires a table's lease, and `expiry` removes its expired blocks.
//! 2. `plan` selects a job, and `merge` streams its series.
//! 3. `output` uploads the new blocks, and `compactor` commits them through meta.
//! 4. `rollup_plan` and `rollup` summarise finished days.
//! 5. `cleanup` rewrites the blocks that still hold deleted or expired series.
//!
//! *Invariants:*
//! - One commit replaces the inputs with the outputs, so a reader always sees every sample exactly once.
//! - Scheduled passes compact a period only after ordinary writes can no longer change it.
//! - The same sample wins a duplicate timestamp before and after a merge (`precedence`).
//! - An unreadable block is skipped and reported, and the rest of its period is still compacted.
//!
//! *Not here:* the catalog (`store`), deciding commits (`meta`), deleting replaced files (`store::gc`).

mod cleanup;
#[doc(hidden)]
pub mod compactor;
mod compat;
#[doc(hidden)]
pub mod error;
pub(crate) mod expiry;
#[doc(hidden)]
pub mod merge;
#[doc(hidden)]
pub mod metrics;
mod output;
#[doc(hidden)]
pub mod plan;
pub(crate) mod precedence;
mod rollup;
mod rollup_plan;
#[cfg(test)]
mod tests;

pub use compactor::CompactOptions;
pub use compactor::Compactor;
pub use error::CompactError;
pub use metrics::Metrics;

#[doc(hidden)]
pub use compat::in_compact::*;
