//! The query path: parse, plan, read heads and blocks, and evaluate, within limits.
//!
//! *Terms:*
//! - *look-up*: a request that needs no samples: for series, label names or values, metadata or exemplars.
//! - *job*: a query or look-up, run under a concurrency *permit* and a memory *budget*.
//! - *querier*: presents heads and blocks to the engine as one source.
//! - *part*: the subset of a remote head that one selector needs.
//! - *piece*: some steps of a query over some of its series.
//! - *hours*: the hourly summaries in rollups (`model::hours`).
//! - *settled* steps read only time ranges that ordinary writes can no longer change; they are cached in *extents*.
//!
//! *Flow:*
//! 1. `frontend` parses the query, and `jobs` queues it for a permit.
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
#[doc(hidden)]
pub mod chunked;
mod compat;
mod error;
#[doc(hidden)]
pub mod evaluation;
#[doc(hidden)]
pub mod frontend;
#[doc(hidden)]
pub mod jobs;
#[doc(hidden)]
pub mod json;
#[doc(hidden)]
pub mod lookups;
#[doc(hidden)]
pub mod metrics;
#[doc(hidden)]
pub mod pieces;
mod probe;
pub(crate) mod querier;
#[doc(hidden)]
pub mod reader;
pub mod remote;
#[doc(hidden)]
pub mod results_cache;
#[doc(hidden)]
pub mod rule;
#[doc(hidden)]
pub mod servers;
#[doc(hidden)]
pub mod services;
#[doc(hidden)]
pub mod settled;
#[doc(hidden)]
pub mod stats;
#[doc(hidden)]
pub mod storage;
#[cfg(test)]
mod tests;

pub use error::QueryError;
pub use evaluation::resolution::Resolution;
pub use frontend::{Queries, QueryOptions, QueryOutput, QueryRequest, parse_options};
#[doc(hidden)]
pub use jobs::active;
pub use jobs::active::{ActiveQueries, ActiveQuery, JobOutput, QueryId, QueryJob, QueryKind, with_caller};
pub use jobs::batch::QueryBatch;
pub use jobs::budget;
#[doc(hidden)]
pub use jobs::job;
#[doc(hidden)]
pub use lookups::lookup;
#[doc(hidden)]
pub use lookups::newest;
pub use lookups::newest::NewestSample;
#[doc(hidden)]
pub use lookups::read;
pub use lookups::read::ReadQuery;
#[doc(hidden)]
pub use lookups::search;
pub use metrics::Metrics;
pub use querier::Querier;
pub use remote::heads_client::RemoteHeads;
pub use remote::heads_server::HeadServer;
pub use stats::slow;
#[doc(hidden)]
pub use stats::statistics;
pub use storage::blocks;
pub use storage::gather;
#[doc(hidden)]
pub use storage::merge;
pub use storage::source;

#[doc(hidden)]
pub use compat::in_query::*;
