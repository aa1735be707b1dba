//! Reads and writes blocks: the Parquet files of one flush or compaction.
//!
//! *Terms:*
//! - *timeline*: a list of timestamps, stored once and shared by the series of a scrape target.
//! - *slice*: an aligned span of time; a row holds one series' samples in one slice.
//! - *block order*: the sort order of series, defined in [`order`].
//! - *rollup*: a block with hourly summaries, whose samples are only the last five minutes of each hour.
//! - *promoted label*: a label stored in its own column.
//!
//! *Flow:*
//! 1. [`BlockWriter`] encodes series, pushed in block order, into one file per [`FileKind`].
//! 2. `OpenBlock` fetches only the postings, series and pages that a selector needs. [`BlockReader`] holds all series.
//! 3. [`PackedSeries`] decodes those pages when the query consumes the series.
//!
//! The files beside this one define the rows of each kind of file. `write` and `read` use them, above `parquet` and
//! `integrity`.
//!
//! *Invariants:* equal input gives equal bytes; samples round-trip bit for bit; malformed bytes give
//! [`Error::Corrupt`], never a panic. The layout is in [`format`](mod@format).
//!
//! *Not here:* names and paths of files, the catalog, caching, retries (`store`); merging blocks (`compact`).

pub mod deletes;
pub mod order;
pub mod ranks;
pub mod schema;

mod error;
mod exemplars;
mod histograms;
mod hours;
pub mod integrity;
mod lifespan;
mod parquet;
mod read;
pub mod rollup_line;
mod samples;
mod series;
mod slices;
mod stripes;
mod timelines;
mod write;

#[cfg(test)]
mod tests;

#[doc = include_str!("format.md")]
pub mod format {}

pub use error::{Error, Result};
pub use exemplars::ExemplarScan;
pub use histograms::{CountsPage, SeriesHistograms};
pub use parquet::sparse::PART_BYTES;
pub use read::fetch::FileRef;
pub use read::packed::PackedSeries;
pub use read::packed_hours::{HourSelection, PackedHours, RollupSeries};
pub use read::reader::{BlockReader, BlockSeries};
pub use read::select::AllocationCheck;
pub use read::sizes::{ColumnSize, FileSizes};
pub use read::usage::{SeriesOutline, SeriesUsage};
pub use schema::FileKind;
pub use write::finished::FileBounds;
pub use write::finished::{FinishedBlock, FinishedFile};
pub use write::options::WriterOptions;
pub use write::spool::Scratch;
#[cfg(any(test, feature = "testkit"))]
pub use write::version_1::{EncodedBlock, EncodedFile};
pub use write::writer::{BlockWriter, SeriesInput};

pub use integrity::copies::{Damage, FileCache};
pub use integrity::hashed::HashedBlock;
pub use integrity::stored::{StoredFile, StoredKind, StoredName, Version};
pub use read::label_lookup::TextLookup;
pub use read::open::{BlockFooters, OpenBlock};
pub use read::pieces::{Piece, PieceCache, PieceKey};
pub use read::selector::{SeriesCursor, SeriesRow};
