//! Reads the series of a selector from heads, blocks and rollups, and presents them as one source.
//!
//! *Not here:* the heads of other nodes (`remote`), what is cached between queries (`cache`).

pub mod blocks;
pub mod bucket_probe;
pub(crate) mod expired;
pub(crate) mod federated;
pub mod gather;
pub(crate) mod heads;
mod interleave;
pub mod merge;
pub(crate) mod partitions;
pub mod preload;
pub mod read_trace;
pub mod rollups;
pub(crate) mod sample_filter;
pub(crate) mod scan;
pub(crate) mod select;
pub mod source;
