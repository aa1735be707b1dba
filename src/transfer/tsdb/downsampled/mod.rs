//! Converts the downsampled blocks of Thanos to rollups.
//!
//! *Terms:*
//! - *slot*: an aligned five minutes or hour.
//! - *window*: what one chunk has of a series in a slot: count, sum, minimum, maximum, and the *counter*, a running
//!   total without resets.
//!
//! *Flow:*
//! 1. `window` decodes the chunks, and estimates the times of the samples.
//! 2. `blocks` takes each slot from the replica and resolution that have the most samples in it.
//! 3. `floats` and `histograms` estimate the values that a rollup keeps.
//!
//! *Invariants:* count, sum, minimum and maximum of floats are those of the source, and so is a counter's increase.
//!
//! *Not here:* which blocks to read (`selection`).
//!
//! Source: Thanos `pkg/compact/downsample`.

mod blocks;
mod floats;
mod histograms;
mod window;

#[cfg(any(test, feature = "testkit"))]
pub(super) use blocks::convert_arbitrary;
pub use blocks::{DownsampledBlock, read_rollups};
