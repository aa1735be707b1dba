//! One shard's recent samples of all tenants, in memory.
//!
//! *Terms:*
//! - *generation*: the samples a window receives between opening and closing. Later samples open the next generation.
//! - *verdict*: the result of appending one sample.
//! - *sealed chunk*: an immutable chunk that readers can share. A series also has at most one *open* chunk.
//! - *retire*: remove a series that has nothing left to flush, after a flush or a delete.
//! - *part*: an extract of a head, sent to another node for a query.
//!
//! *Flow:*
//! 1. `append` and `late` store the samples of committed entries. `repack` joins sealed chunks into smaller ones.
//!    `totals` turns delta points into such samples.
//! 2. `matching`, `select`, `selected` and `part` serve queries.
//! 3. `flush` closes a window, copies it (`window_copy`) and drops it. `delete` removes samples on request, to the `trash`.
//! 4. `snapshot` and `restore` save and load the head.
//!
//! *Invariants:*
//! - Series, samples and verdicts depend only on the sequence of calls (no clock, no randomness), so they are the same
//!   on replicas that apply the same log. Only activity counts, the memory layout, and the boundaries and sizes of
//!   sealed chunks may differ.
//! - Series ids ascend and are never reused.
//! - A chunk belongs to one generation of one window. The chunks of a closed generation take no samples.
//!
//! *Not here:* the log and the order of calls (`ingest::shard::machine`), writing blocks (`block`,
//! `ingest::flush::flusher`), locking. The shard wraps the head in a `RwLock`; `reader` yields to writers between short
//! slices of work, and results are decoded outside the lock.
#![doc = ""]
#![doc = include_str!("format.md")]

mod activity;
mod append;
mod arena;
mod by_labels;
mod capture;
mod cardinality;
mod carriers;
mod core;
mod delete;
mod ends;
mod exemplars;
mod fields;
mod flush;
mod history;
mod index;
mod keys;
mod label_lookup;
mod label_test;
mod label_values;
mod late;
mod matching;
pub mod messages;
mod metadata;
mod ooo;
mod outbox;
mod part;
mod postings;
mod preserved;
mod reader;
mod reduced;
mod reduction;
mod repack;
mod restore;
mod retired;
mod select;
mod selected;
mod senders;
mod series;
mod series_lookup;
mod shrink;
mod snapshot;
mod symbols;
mod totals;
mod trash;
mod watermark;
mod window;
mod window_copy;

pub use append::Verdict;
pub use by_labels::SeriesKey;
pub use capture::Capture;
pub use core::{Head, HeadOptions, HeadUsage, TenantIdx, TenantStats};
pub use ends::SeriesEnds;
pub use exemplars::SeriesExemplars;
pub use label_test::LabelTest;
pub use late::LateSamples;
pub use matching::HeadMatches;
pub use metadata::StoredRow;
pub use part::{HeadPart, HeadPartKind, PartReader};
pub use reader::HeadToken;
pub use reader::{HeadReader, SharedHead};
pub use reduced::LabelPairs;
pub use reduced::Outline;
pub use reduction::Reduction;
pub use repack::{RepackBatch, RepackedChunks};
pub use restore::RestoreError;
pub use select::Extract;
pub use selected::HeadSeries;
pub use snapshot::HeadSnapshot;
pub use totals::{DecodedTotals, DeltaSection, EncodedTotal, MAX_DELTA_AGE_MS};
pub use trash::{BagId, BagReader};
pub use window::{WindowInfo, WindowState};
pub use window_copy::{CopiedSeries, TenantWindow, WindowSeries, WindowSnapshot};

#[cfg(test)]
mod tests;
