//! The cluster's shared storage: the bucket, its key layout, table catalogs, a range cache and garbage collection.
//!
//! *Invariants:*
//! - Every table can be rebuilt from the bucket alone; see `format.md` (in [`catalog`]'s documentation).
//! - Meta's Raft group commits the content of each table version. This module only writes and reads committed versions.
//!
//! *Terms:*
//! - *bucket*: the object store, or a directory used as one.
//! - *table*: all blocks of one tenant.
//! - *catalog*: a table's Delta Lake transaction log; a *version* is one of its commits.
//! - *orphan*: a data file that the catalog does not list.
//!
//! *Flow:*
//! 1. A flush or compaction uploads data files to the [`bucket`], under keys from [`layout`].
//! 2. Meta commits the next version, which is then written to the [`catalog`].
//! 3. Queries find files in the catalog and read ranges of them through the [`cache`].
//! 4. [`gc`] deletes orphans after a grace period.
//!
//! *Not here:* ordering commits (`meta`), the contents of data files (`block`).

pub mod bucket;
pub mod cache;
pub mod catalog;
mod clock;
mod cloud;
mod credentials;
mod drill;
pub mod error;
pub mod fail_fast;
pub mod faulty;
mod fence;
pub mod fetch_stats;
pub mod gc;
pub mod generation;
mod hedging;
pub mod layout;
pub mod metrics;
mod mounted;
mod outage;
mod owner;
mod policies;
mod register;
pub mod relocation;
pub mod staged;
mod transport;
mod versioning;

pub use bucket::{Bucket, ConditionalPut, directory_of};
pub use cache::{CacheConfig, CachedStore};
pub use catalog::{AddFile, RemoveFile, TableSnapshot, Tables};
pub use error::Error;
pub use fence::DEPOSED;
pub use fetch_stats::FetchStats;
pub use metrics::Metrics;
pub use policies::InArchiveTier;
