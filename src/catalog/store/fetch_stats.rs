//! Per-query statistics of bucket reads, stored in a task-local.
//!
//! *Invariants:* every byte transferred for a query is counted once, even if the query discards it. Queries share open
//! readers, so the statistics belong to the reading task and not to the store.
//!
//! *Not here:* node-wide totals (`metrics`), fetching (`cache`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Statistics of one query, shared by all tasks that fetch data for it.
#[derive(Debug, Default)]
pub struct FetchStats {
    /// Requests sent to the bucket.
    pub requests: AtomicU64,
    /// Bytes fetched from the bucket.
    pub bytes: AtomicU64,
    /// File parts found in the cache.
    pub cache_hits: AtomicU64,
    /// File parts that had to be fetched.
    pub cache_misses: AtomicU64,
    /// Hourly summaries selected from rollups.
    pub hours: AtomicU64,
    /// Reads of rollup blocks. A block counts once per selector for its hourly summaries, and again for its tails.
    pub rollups: AtomicU64,
}

/// A point-in-time copy of [`FetchStats`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FetchTotals {
    /// Requests sent to the bucket.
    pub requests: u64,
    /// Bytes fetched from the bucket.
    pub bytes: u64,
    /// File parts found in the cache.
    pub cache_hits: u64,
    /// File parts that had to be fetched.
    pub cache_misses: u64,
}

impl FetchStats {
    pub fn totals(&self) -> FetchTotals {
        let read = |n: &AtomicU64| n.load(Ordering::Relaxed);
        FetchTotals {
            requests: read(&self.requests),
            bytes: read(&self.bytes),
            cache_hits: read(&self.cache_hits),
            cache_misses: read(&self.cache_misses),
        }
    }

    /// Adds reads that were counted separately.
    pub fn add(&self, totals: FetchTotals) {
        self.requests.fetch_add(totals.requests, Ordering::Relaxed);
        self.bytes.fetch_add(totals.bytes, Ordering::Relaxed);
        self.cache_hits.fetch_add(totals.cache_hits, Ordering::Relaxed);
        self.cache_misses.fetch_add(totals.cache_misses, Ordering::Relaxed);
    }

    pub(crate) fn record_fetch(&self, bytes: u64) {
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

tokio::task_local! {
    static CURRENT_STATS: Arc<FetchStats>;
}

/// Runs `future` and records its reads in `stats`.
pub async fn with_fetch_stats<F: Future>(stats: Arc<FetchStats>, future: F) -> F::Output {
    CURRENT_STATS.scope(stats, future).await
}

/// Returns the statistics of the current task's query, if any.
pub fn current() -> Option<Arc<FetchStats>> {
    CURRENT_STATS.try_with(Arc::clone).ok()
}
