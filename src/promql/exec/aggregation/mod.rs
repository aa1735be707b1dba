//! Aggregations: streaming ones (`aggregate`), and those that need a whole group (`select_k`).

pub mod aggregate;
pub(super) mod best;
pub(super) mod floats;
pub mod grouping;
mod histograms;
pub mod select_k;
pub(super) mod sums;
