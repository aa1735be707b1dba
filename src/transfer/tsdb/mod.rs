//! Reads the TSDB blocks of Prometheus, Thanos, Mimir and Cortex: index versions 1 to 3, chunk encodings 1 to 6.
//!
//! *Terms:*
//! - *external labels*: labels that Thanos keeps in `meta.json` instead of the index. They belong to every series.
//! - *replica labels*: the external labels that tell the servers of a high-availability pair apart.
//! - *entry*: the record of one series in the index, with its labels and the time range and place of each chunk.
//! - *tombstone*: a time range of one series that was deleted, but is still in the chunks.
//!
//! *Flow:*
//! 1. [`BlockMeta::parse`] reads the `meta.json` of each block.
//! 2. [`select`] decides which blocks to import, and which times of each.
//! 3. [`TsdbBlock::open`] reads the index, and [`TsdbBlock::read`] the samples of one time range.
//! 4. `head` reads what Prometheus has outside of blocks, and `downsampled` what Thanos has only as aggregates.
//!
//! *Not here:* listing and downloading blocks. All reads are local and blocking.
//!
//! Source: Prometheus `tsdb/docs/format`.

mod block;
mod chunks;
mod downsampled;
mod file;
#[cfg(any(test, feature = "testkit"))]
mod fuzz;
mod head;
mod index;
mod merge;
mod meta;
mod ranges;
mod replicas;
mod selection;
mod subset;
mod tombstones;

pub use block::{Damage, TsdbBlock};
pub use downsampled::{DownsampledBlock, read_rollups};
#[cfg(any(test, feature = "testkit"))]
pub use fuzz::decode_arbitrary;
pub use head::{HeadFiles, TsdbHead};
pub use merge::merge as merge_samples;
pub use meta::is_in_order;
pub use meta::{BlockMeta, is_block_name};
pub use replicas::Coverage;
pub use selection::Selection;
pub use selection::{Candidate, Selected, Skipped, select};
pub use subset::Subset;

#[cfg(test)]
mod tests;
