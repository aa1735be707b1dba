//! The query path: parse, plan, read heads and blocks, and evaluate, within limits.
//!
//! *Terms:*
//! - *look-up*: a request that needs no samples: for series, label names or values, metadata or exemplars.
//! - *job*: a query or look-up, run in a concurrency *slot* and under a memory *budget*.
//! - *querier*: presents heads and blocks to the engine as one source.
//! - *part*: the subset of a remote head that one selector needs.
//! - *piece*: some steps of a query over some of its series.
//! - *hours*: the hourly summaries in rollups (`model::hours`).
//! - *settled* steps read only time ranges that ordinary writes can no longer change; they are cached in *extents*.
//!
//! *Flow:*
//! 1. `frontend` parses the query, and `jobs` queues it for a slot.
//! 2. `results_cache` supplies the settled steps it holds.
//! 3. `pieces` divides a query that is large or needs other nodes, and `storage` reads heads and blocks.
//!    `servers` reads the tenants that are other servers.
//! 4. `promql` evaluates the plan, and pulls large selections from `storage` in batches.
//! 5. If raw samples have expired, `evaluation` repeats steps 2 to 4 with what rollups know of them.
//!
//! *Invariants:* a result is complete or an error, unless the client allows a partial response. A query sees every
//! write acknowledged before it began.
//!
//! *Not here:* the language (`promql`), HTTP (`api`).

mod cache;
pub mod chunked;
mod error;
pub mod evaluation;
pub mod frontend;
pub mod jobs;
pub mod json;
pub mod lookups;
pub mod metrics;
pub mod pieces;
mod probe;
pub(crate) mod querier;
pub mod reader;
pub mod remote;
pub mod results_cache;
pub mod rule;
pub mod servers;
pub mod services;
pub mod settled;
pub mod stats;
pub mod storage;
#[cfg(test)]
mod tests;

pub use error::QueryError;
pub use evaluation::resolution::Resolution;
pub use frontend::{Queries, QueryOptions, QueryOutput, QueryRequest, parse_options};
pub use jobs::active;
pub use jobs::active::{ActiveQueries, ActiveQuery, JobOutput, QueryId, QueryJob, QueryKind, Reach};
pub use jobs::batch::QueryBatch;
pub use jobs::budget;
pub use jobs::job;
pub use jobs::origin::{Origin, with_origin};
pub use jobs::scheduler::{Claim, Scheduler};
pub use lookups::lookup;
pub use lookups::newest;
pub use lookups::newest::NewestSample;
pub use lookups::read;
pub use lookups::read::ReadQuery;
pub use lookups::search;
pub use metrics::Metrics;
pub use querier::Querier;
pub use remote::heads_client::RemoteHeads;
pub use remote::heads_server::HeadServer;
pub use stats::slow;
pub use stats::statistics;
pub use storage::blocks;
pub use storage::gather;
pub use storage::merge;
pub use storage::source;
