//! The query path: parse, plan, read heads and blocks, and evaluate, within limits.
//!
//! *Terms:*
//! - *look-up*: a request that needs no samples: for series, label names or values, metadata or exemplars.
//! - *job*: a query or look-up, run under a concurrency *permit* and a memory *budget*.
//! - *querier*: presents heads and blocks to the engine as one source.
//! - *part*: the subset of a remote head that one selector needs.
//! - *fragment*: an aggregation that another node evaluates over its shards.
//! - *hours*: the hourly summaries in rollups (`model::hours`).
//! - *settled* steps read only time ranges that ordinary writes can no longer change; they are cached in *extents*.
//!
//! *Flow:*
//! 1. `frontend` parses the query, and `jobs` queues it for a permit.
//! 2. `results_cache` supplies the settled steps it holds.
//! 3. `remote::fragments_client` sends fragments to other nodes, while `source` reads heads and blocks.
//! 4. `promql` evaluates the plan, and pulls large selections from `scan` in batches.
//! 5. If the query still exceeds its budget, `slices` repeats steps 3 and 4 for shorter ranges.
//! 6. If raw samples have expired, `estimated` repeats steps 2 to 5 with what rollups know of them.
//!
//! *Invariants:* a result is complete or an error, unless the client allows a partial response. A query sees every
//! write acknowledged before it began.
//!
//! *Not here:* the language (`promql`), HTTP (`api`).

mod answer;
pub mod blocks;
pub(crate) mod bucket_probe;
mod cache;
mod compat;
mod error;
pub(crate) mod estimated;
mod expired;
pub(crate) mod export;
mod federated;
#[doc(hidden)]
pub mod frontend;
pub mod gather;
mod heads;
mod hourly_steps;
pub(crate) mod jobs;
#[doc(hidden)]
pub mod lookup;
mod lookup_results;
#[doc(hidden)]
pub mod merge;
#[doc(hidden)]
pub mod metrics;
#[doc(hidden)]
pub mod newest;
pub(crate) mod observers;
pub(crate) mod offline;
mod partitions;
pub(crate) mod pieces;
pub(crate) mod preload;
pub(crate) mod querier;
#[doc(hidden)]
pub mod read;
pub(crate) mod read_trace;
pub(crate) mod reader;
pub mod remote;
pub(crate) mod resolution;
#[doc(hidden)]
pub mod results_cache;
pub(crate) mod rollups;
pub(crate) mod rule;
mod sample_filter;
mod scan;
#[doc(hidden)]
pub mod search;
mod select;
mod series_ends;
#[doc(hidden)]
pub mod settled;
pub mod source;
mod stage_timer;
pub(crate) mod stats;
pub(crate) mod stored;
#[cfg(test)]
mod tests;
mod uncounted;
mod unflushed;

pub use error::QueryError;
pub use frontend::{Queries, QueryOptions, QueryOutput, QueryRequest, parse_options};
#[doc(hidden)]
pub use jobs::active;
pub use jobs::active::{ActiveQueries, ActiveQuery, JobOutput, QueryId, QueryJob, QueryKind, with_caller};
pub use jobs::batch::QueryBatch;
pub use jobs::budget;
#[doc(hidden)]
pub use jobs::job;
pub use metrics::Metrics;
pub use newest::NewestSample;
pub use querier::Querier;
pub use read::ReadQuery;
pub use remote::heads_client::RemoteHeads;
pub use remote::heads_server::HeadServer;
pub use resolution::Resolution;
pub use stats::slow;
#[doc(hidden)]
pub use stats::statistics;

#[doc(hidden)]
pub use compat::in_query::*;
