//! Metrics of the log and the groups.
//!
//! *Invariants:* handles are cheap to clone and to update: no lookup by label on a hot path.

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use metrolith_config::telemetry::add::{add, add_in};

/// Label set of per-group metrics.
pub(crate) type GroupLabels = [(&'static str, u64); 1];

#[derive(Clone)]
pub struct Metrics {
    pub(crate) log_written: Counter,
    pub log_entries: Counter,
    pub(crate) log_fsync: Histogram,
    pub log_slow_fsyncs: Counter,
    pub(crate) log_batch_bytes: Histogram,
    pub(crate) log_batch_entries: Histogram,
    pub(crate) log_segments: Gauge,
    pub(crate) log_live: Gauge,
    pub(crate) log_cached: Gauge,
    pub(crate) log_stalled: Gauge,
    pub(crate) log_reads: Counter,
    pub(crate) log_truncated_bytes: Counter,
    pub(crate) proposals: Counter,
    pub(crate) proposals_failed: Counter,
    pub read_indexes: Counter,
    pub(crate) applied: Counter,
    pub(crate) apply_lag: Family<GroupLabels, Gauge>,
    /// Number of quiesced groups.
    pub quiesced_groups: Gauge,
    pub(crate) snapshots: Counter,
    pub snapshots_failed: Counter,
    pub(crate) snapshot_bytes: Counter,
    pub(crate) snapshot_seconds: Histogram,
}

impl Metrics {
    pub const SLOW_FSYNC: Duration = Duration::from_millis(500);

    pub(crate) fn record_fsync(&self, took: Duration) {
        self.log_fsync.observe(took.as_secs_f64());
        self.log_slow_fsyncs.inc_by(u64::from(took > Self::SLOW_FSYNC));
    }

    /// Registers everything under `raft_`.
    pub fn register(registry: &mut Registry) -> Self {
        let r = registry.sub_registry_with_prefix("raft");
        let seconds = || Histogram::new(exponential_buckets(0.000_1, 2.0, 16));
        let log_batch_bytes = Histogram::new(exponential_buckets(256.0, 4.0, 9));
        let m = Self {
            log_written: add_in(r, "log_written", "Bytes written to the log", Unit::Bytes, Counter::default()),
            log_entries: add(r, "log_entries", "Entries written to the log"),
            log_fsync: add_in(r, "log_fsync", "Duration of a log fsync", Unit::Seconds, seconds()),
            log_slow_fsyncs: add(r, "log_slow_fsyncs", "Log fsyncs that took over half a second"),
            log_batch_bytes: add_in(r, "log_batch", "Size of one group commit", Unit::Bytes, log_batch_bytes),
            log_batch_entries: Histogram::new(exponential_buckets(1.0, 2.0, 11)),
            log_segments: add(r, "log_segments", "Segment files of the log"),
            log_live: add_in(r, "log_live", "Bytes in all segments of the log", Unit::Bytes, Gauge::default()),
            log_cached: add_in(r, "log_cached", "Recent entries kept in memory", Unit::Bytes, Gauge::default()),
            log_stalled: add(r, "log_stalled", "1 while the log waits for disk space"),
            log_reads: add(r, "log_reads", "Entries read back from segments"),
            log_truncated_bytes: add_in(
                r,
                "log_cut",
                "Torn bytes truncated at start-up",
                Unit::Bytes,
                Counter::default(),
            ),
            proposals: add(r, "proposals", "Entries proposed"),
            proposals_failed: add(r, "proposals_failed", "Proposals that returned an error"),
            read_indexes: add(r, "read_indexes", "Linearizable read barriers"),
            applied: add(r, "applied_entries", "Entries applied to state machines"),
            quiesced_groups: add(r, "quiet_groups", "Quiesced (idle) groups on this node"),
            apply_lag: add(r, "apply_lag_entries", "Entries durable on this node but not yet applied"),
            snapshots: add(r, "snapshots", "Snapshots written"),
            snapshots_failed: add(r, "snapshots_failed", "Snapshots that could not be written"),
            snapshot_bytes: add_in(r, "snapshot_written", "Bytes of snapshots", Unit::Bytes, Counter::default()),
            snapshot_seconds: add_in(r, "snapshot", "Time to write a snapshot", Unit::Seconds, seconds()),
        };
        r.register("log_batch_entries", "Entries in one group commit", m.log_batch_entries.clone());
        m
    }
}
