//! Metrics of the write path.
//!
//! *Invariants:* head gauges are set from the heads' own statistics, so they cannot drift.
//!
//! *Not here:* counts of stored and rejected samples (`ingest::outcome`), the log (`raft::metrics`).

use std::time::Duration;

use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use metrolith_config::telemetry::add::{add, add_in};

/// Why an attempt to deliver a shard's rows has to be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RetryReason {
    /// The replica is not the leader.
    NotLeader,
    /// The replica cannot accept rows now.
    Unavailable,
    /// The leader changed, so the rows may or may not be stored.
    Unknown,
    /// The connection to the node failed.
    Unreachable,
    /// The node did not respond in time.
    NoResponse,
    /// The shard map had changed.
    StaleEpoch,
}

impl RetryReason {
    const ALL: [Self; 6] =
        [Self::NotLeader, Self::Unavailable, Self::Unknown, Self::Unreachable, Self::NoResponse, Self::StaleEpoch];
}

impl EncodeLabelValue for RetryReason {
    fn encode(&self, encoder: &mut LabelValueEncoder) -> Result<(), std::fmt::Error> {
        let name = match self {
            Self::NotLeader => "not_leader",
            Self::Unavailable => "unavailable",
            Self::Unknown => "unknown",
            Self::Unreachable => "unreachable",
            Self::NoResponse => "no_answer",
            Self::StaleEpoch => "stale_epoch",
        };
        EncodeLabelValue::encode(&name, encoder)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RetryLabel {
    reason: RetryReason,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RefusedLabel {
    code: u16,
}

/// Handles of the write path's metrics.
#[derive(Debug, Clone)]
pub struct Metrics {
    /// Time from the start of decoding to the outcome.
    pub write_seconds: Histogram,
    /// Bytes reserved by in-flight requests, for their bodies and their decoded form.
    pub inflight_bytes: Gauge,
    refused: Family<RefusedLabel, Counter>,
    untranslated: Family<[(&'static str, &'static str); 1], Counter>,
    /// Requests rejected because the node was overloaded.
    pub overloaded: Counter,
    pub influx_text_fields: Counter,
    pub(crate) series_cache_bytes: Gauge,
    /// Series in all heads.
    pub head_series: Gauge,
    /// Samples in all heads.
    pub head_samples: Gauge,
    /// Bytes of all heads.
    pub head_bytes: Gauge,
    /// 1 while the heads are close to their memory limit and a flush would free little.
    pub head_unrelieved: Gauge,
    /// Bytes of closed windows that wait for the bucket.
    pub backlog_bytes: Gauge,
    pub flushes: Counter,
    /// Flushes that failed and will be repeated.
    pub flush_failures: Counter,
    /// Series rows that leaders on other nodes stored.
    pub forwarded_rows: Counter,
    /// Bytes sent to leaders on other nodes, including retries.
    pub forwarded_bytes: Counter,
    /// Samples dropped because their HA replica is not elected.
    pub ha_dropped: Counter,
    /// Samples that could not be compared with flushed ones.
    pub(crate) unchecked: Counter,
    retries: Family<RetryLabel, Counter>,
    flush_seconds: Histogram,
    flushed_samples: Counter,
    flushed_bytes: Counter,
}

impl Metrics {
    /// Registers the metrics of this module.
    pub fn register(r: &mut Registry) -> Self {
        let write_seconds = Histogram::new(exponential_buckets(0.0005, 2.0, 16));
        let flush_seconds = Histogram::new(exponential_buckets(0.01, 2.0, 14));
        let m = Self {
            write_seconds: add_in(r, "write", "Time to store a write request durably", Unit::Seconds, write_seconds),
            inflight_bytes: add_in(r, "write_inflight", "In-flight request bytes", Unit::Bytes, Gauge::default()),
            refused: add(r, "write_requests_refused", "Write requests rejected in full or in part, by HTTP status"),
            untranslated: add(
                r,
                "otlp_untranslated_points",
                "OTLP data points that could not be turned into samples, by reason",
            ),
            overloaded: add(r, "write_overloaded", "Write requests rejected with 503 due to overload"),
            influx_text_fields: add(
                r,
                "influx_skipped_fields",
                "Fields of Influx lines that were skipped because they hold text",
            ),
            series_cache_bytes: add_in(
                r,
                "write_series_cache",
                "Memory that remembers the series of pushed and imported text",
                Unit::Bytes,
                Gauge::default(),
            ),
            ha_dropped: add(r, "ha_samples_dropped", "Samples dropped because their HA replica is not elected"),
            unchecked: add(r, "write_unchecked_samples", "Samples that could not be compared with flushed ones"),
            head_series: add(r, "head_series", "Series in memory"),
            head_samples: add(r, "head_samples", "Samples in memory"),
            head_bytes: add_in(r, "head", "Memory of all heads", Unit::Bytes, Gauge::default()),
            head_unrelieved: add(
                r,
                "head_memory_unrelieved",
                "1 while heads hold three quarters of head.max_memory_bytes and a flush would free little",
            ),
            backlog_bytes: add_in(
                r,
                "flush_backlog",
                "Bytes of closed windows that are not in the bucket",
                Unit::Bytes,
                Gauge::default(),
            ),
            forwarded_rows: add(r, "distributor_forwarded_rows", "Series rows stored by leaders on other nodes"),
            forwarded_bytes: add(r, "distributor_forwarded_bytes", "Bytes of rows sent to leaders on other nodes"),
            retries: add(r, "distributor_retries", "Retried attempts to deliver rows to a shard leader, by reason"),
            flushes: add(r, "flushes", "Windows written to the bucket"),
            flush_failures: add(r, "flush_failures", "Flushes that failed and will be retried"),
            flush_seconds: add_in(r, "flush", "Time to flush a window", Unit::Seconds, flush_seconds),
            flushed_samples: add(r, "flushed_samples", "Samples written to the bucket"),
            flushed_bytes: add(r, "flushed_bytes", "Bytes written to the bucket"),
        };
        [400, 503].into_iter().for_each(|code| drop(m.refused.get_or_create(&RefusedLabel { code })));
        // Create all series at zero, or `rate` would miss their first increments.
        RetryReason::ALL.into_iter().for_each(|reason| drop(m.retries.get_or_create(&RetryLabel { reason })));
        m
    }

    pub fn record_untranslated(&self, reason: &'static str, points: u64) {
        self.untranslated.get_or_create(&[("reason", reason)]).inc_by(points);
    }

    /// Counts a request that was rejected in full or in part.
    pub fn record_refused(&self, code: u16) {
        self.refused.get_or_create(&RefusedLabel { code }).inc();
    }

    /// Counts a delivery attempt that has to be retried.
    pub fn record_retry(&self, reason: RetryReason) {
        self.retries.get_or_create(&RetryLabel { reason }).inc();
    }

    /// Counts a flushed window.
    pub fn record_flush(&self, samples: u64, bytes: u64, duration: Duration) {
        self.flushes.inc();
        self.flushed_samples.inc_by(samples);
        self.flushed_bytes.inc_by(bytes);
        self.flush_seconds.observe(duration.as_secs_f64());
    }
}
