//! Metrics of the bucket and its cache.
//!
//! *Invariants:* handles are cheap clones of atomics: no lock, no label lookup on a hot path.
//!
//! *Not here:* the backlog of commits (`meta::metrics`).

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::{Registry, Unit};

#[derive(Debug, Clone, Default)]
pub struct Metrics {
    /// Range requests that the cache sent to the bucket.
    pub fetch_requests: Counter,
    /// Bytes returned by range requests.
    pub fetch_bytes: Counter,
    /// Requests that failed after their retries.
    pub fetch_errors: Counter,
    /// Bytes read from the caches of other nodes.
    pub peer_bytes: Counter,
    /// File parts found in memory or on disk.
    pub cache_hits: Counter,
    /// File parts that had to be fetched.
    pub cache_misses: Counter,
    /// File parts served by another reader's in-flight fetch.
    pub cache_shared: Counter,
    /// Table versions written to the bucket.
    pub versions_written: Counter,
    /// Table versions that already existed with identical content.
    pub versions_repeated: Counter,
    pub checkpoints_written: Counter,
    pub checkpoints_repaired: Counter,
    /// Table versions read from the bucket to bring a table up to date.
    pub versions_read: Counter,
    /// Orphans and superseded checkpoints that the sweep deleted.
    pub orphans_removed: Counter,
    pub log_entries_removed: Counter,
}

impl Metrics {
    pub fn register(registry: &mut Registry) -> Self {
        let m = Self::default();
        let mut add = |name: &str, help: &str, counter: &Counter| registry.register(name, help, counter.clone());
        add("bucket_fetch_requests", "Range requests to the bucket", &m.fetch_requests);
        add("bucket_fetch_errors", "Range requests to the bucket that failed after retries", &m.fetch_errors);
        add("cache_hits", "Parts of data files found in the cache", &m.cache_hits);
        add("cache_misses", "Parts of data files fetched from the bucket or from another node", &m.cache_misses);
        add("cache_shared_fetches", "Parts of data files served by another reader's fetch", &m.cache_shared);
        add("catalog_versions_written", "Table versions written to the bucket", &m.versions_written);
        add(
            "catalog_versions_repeated",
            "Table versions found in the bucket with the same bytes",
            &m.versions_repeated,
        );
        add("catalog_versions_read", "Table versions read from the bucket", &m.versions_read);
        add("catalog_checkpoints_written", "Table checkpoints written", &m.checkpoints_written);
        add("catalog_checkpoints_repaired", "Checkpoints written in place of damaged ones", &m.checkpoints_repaired);
        add("gc_orphans_removed", "Files without a catalog entry that were removed", &m.orphans_removed);
        add("gc_log_entries_removed", "Old entries removed from the logs of tables", &m.log_entries_removed);
        registry.register_with_unit(
            "bucket_fetched",
            "Bytes fetched from the bucket by range requests",
            Unit::Bytes,
            m.fetch_bytes.clone(),
        );
        let help = "Bytes of data files read from the caches of other nodes";
        registry.register_with_unit("cache_peer_fetched", help, Unit::Bytes, m.peer_bytes.clone());
        m
    }
}
