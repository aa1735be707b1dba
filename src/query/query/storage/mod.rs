//! Reads the series of a selector from heads, blocks and rollups, and presents them as one source.
//!
//! *Not here:* the heads of other nodes (`remote`), what is cached between queries (`cache`).

pub mod blocks;
pub mod bucket_probe;
pub(super) mod expired;
pub(super) mod federated;
pub mod gather;
pub(super) mod heads;
pub mod merge;
pub(super) mod partitions;
pub mod preload;
pub mod read_trace;
pub mod rollups;
pub(super) mod sample_filter;
pub(super) mod scan;
pub(super) mod select;
pub mod source;
