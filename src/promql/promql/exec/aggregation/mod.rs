//! Aggregations: streaming ones (`aggregate`), those that need a whole group (`select_k`), and partial results.

pub mod aggregate;
pub(super) mod best;
pub mod cells;
mod floats;
pub mod grouping;
pub mod histogram_cell;
mod histograms;
pub mod partial;
pub mod select_k;
mod sums;
