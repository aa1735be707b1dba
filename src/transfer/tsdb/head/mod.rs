//! The head of a Prometheus: the samples in its data directory that are not in a block yet.
//!
//! *Terms:*
//! - *log*: the write-ahead log (`wal`, with its checkpoint) or the log of out-of-order samples (`wbl`).
//! - *head chunk*: a full chunk in `chunks_head`. It repeats samples of the logs.
//! - *reference*: the number by which logs and head chunks name a series. A series may have several.
//! - *floor*: the end of the newest in-order block. Prometheus ignores older samples in the write-ahead log, and so
//!   does this reader, because they may have been deleted from their block.
//!
//! *Flow:*
//! 1. [`HeadFiles::open`] opens all files. The caller lists the blocks afterwards: a running Prometheus writes a block
//!    before it truncates its logs, so every sample is in one of the two.
//! 2. [`TsdbHead::replay`] indexes the head chunks, and keeps the other samples of the logs in memory.
//! 3. [`TsdbHead::read`] returns the series of a time range.
//!
//! *Invariants:* the result is what Prometheus serves after a restart. Nothing is written or locked.
//!
//! *Not here:* exemplars and metadata, which blocks do not keep either.

mod chunk_files;
mod files;
mod logged;
mod records;
mod replay;
mod segment;
#[cfg(test)]
mod tests;

pub use files::HeadFiles;
pub use replay::TsdbHead;
#[cfg(any(test, feature = "testkit"))]
pub(super) use replay::replay_arbitrary;
