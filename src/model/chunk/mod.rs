//! Compressed samples of one series over a short span: floats and native histograms, with optional start timestamps.
//!
//! *Terms:*
//! - *open chunk*: an encoder that still accepts samples.
//! - *finished chunk*: an immutable [`Chunk`].
//! - *start timestamp*: the time at which a counter was created; 0 means none.
//!
//! *Flow:*
//! 1. [`FloatEncoder`] or [`HistogramEncoder`] appends samples, and [`StartRuns`] records their start timestamps.
//! 2. The encoder's `finish` or `snapshot` produces a [`Chunk`].
//! 3. Finished float chunks may be joined, mostly in the smaller columnar encoding.
//! 4. [`ChunkCursor`] decodes the chunks of a series and merges overlaps.
//!
//! *Invariants:* a chunk is a self-describing byte string (`format.md`) with strictly increasing timestamps. Decoding
//! arbitrary bytes returns samples or an [`Error`]. The decoded size of a chunk is proportional to its length, or
//! has a fixed limit.
//!
//! *Not here:* assigning samples to chunks, windows, duplicates (`head`); long-term storage (`block`).
#![doc = ""]
#![doc = include_str!("format.md")]

pub mod bits;
mod columnar;
pub mod error;
pub mod float;
mod float_decoder;
pub mod histogram;
pub mod iter;
mod join;
pub mod packed;
pub mod prometheus;
mod quotient;
mod split;
pub mod starts;
pub mod tsdb;

pub use error::Error;
pub use float::FloatEncoder;
pub use histogram::HistogramEncoder;
pub use iter::{ChunkCursor, merge};
pub use join::join;
pub use packed::{Chunk, ChunkKind};
pub use split::split;
pub use starts::StartRuns;

#[cfg(test)]
mod tests;
