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
    pub(crate) influx_text_fields: Counter,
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
    pub fn register(registry: &mut Registry) -> Self {
        let m = Self {
            write_seconds: Histogram::new(exponential_buckets(0.0005, 2.0, 16)),
            inflight_bytes: Gauge::default(),
            refused: Family::default(),
            untranslated: Family::default(),
            overloaded: Counter::default(),
            influx_text_fields: Counter::default(),
            head_series: Gauge::default(),
            head_samples: Gauge::default(),
            head_bytes: Gauge::default(),
            head_unrelieved: Gauge::default(),
            backlog_bytes: Gauge::default(),
            flushes: Counter::default(),
            flush_failures: Counter::default(),
            forwarded_rows: Counter::default(),
            forwarded_bytes: Counter::default(),
            ha_dropped: Counter::default(),
            unchecked: Counter::default(),
            retries: Family::default(),
            flush_seconds: Histogram::new(exponential_buckets(0.01, 2.0, 14)),
            flushed_samples: Counter::default(),
            flushed_bytes: Counter::default(),
        };
        let s = Unit::Seconds;
        let help = "Time to store a write request durably";
        registry.register_with_unit("write", help, s.clone(), m.write_seconds.clone());
        let bytes = Unit::Bytes;
        registry.register_with_unit(
            "write_inflight",
            "In-flight request bytes",
            bytes.clone(),
            m.inflight_bytes.clone(),
        );
        [400, 503].into_iter().for_each(|code| drop(m.refused.get_or_create(&RefusedLabel { code })));
        let help = "Write requests rejected in full or in part, by HTTP status";
        registry.register("write_requests_refused", help, m.refused.clone());
        let help = "OTLP data points that could not be turned into samples, by reason";
        registry.register("otlp_untranslated_points", help, m.untranslated.clone());
        registry.register("write_overloaded", "Write requests rejected with 503 due to overload", m.overloaded.clone());
        let help = "Fields of Influx lines that were skipped because they hold text";
        registry.register("influx_skipped_fields", help, m.influx_text_fields.clone());
        let help = "Samples dropped because their HA replica is not elected";
        registry.register("ha_samples_dropped", help, m.ha_dropped.clone());
        let help = "Samples that could not be compared with flushed ones";
        registry.register("write_unchecked_samples", help, m.unchecked.clone());
        registry.register("head_series", "Series in memory", m.head_series.clone());
        registry.register("head_samples", "Samples in memory", m.head_samples.clone());
        registry.register_with_unit("head", "Memory of all heads", bytes.clone(), m.head_bytes.clone());
        let help = "1 while heads hold three quarters of head.max_memory_bytes and a flush would free little";
        registry.register("head_memory_unrelieved", help, m.head_unrelieved.clone());
        let help = "Bytes of closed windows that are not in the bucket";
        registry.register_with_unit("flush_backlog", help, bytes, m.backlog_bytes.clone());
        let help = "Series rows stored by leaders on other nodes";
        registry.register("distributor_forwarded_rows", help, m.forwarded_rows.clone());
        let help = "Bytes of rows sent to leaders on other nodes";
        registry.register("distributor_forwarded_bytes", help, m.forwarded_bytes.clone());
        // Create all series at zero, or `rate` would miss their first increments.
        RetryReason::ALL.into_iter().for_each(|reason| drop(m.retries.get_or_create(&RetryLabel { reason })));
        let help = "Retried attempts to deliver rows to a shard leader, by reason";
        registry.register("distributor_retries", help, m.retries.clone());
        registry.register("flushes", "Windows written to the bucket", m.flushes.clone());
        registry.register("flush_failures", "Flushes that failed and will be retried", m.flush_failures.clone());
        registry.register_with_unit("flush", "Time to flush a window", s, m.flush_seconds.clone());
        registry.register("flushed_samples", "Samples written to the bucket", m.flushed_samples.clone());
        registry.register("flushed_bytes", "Bytes written to the bucket", m.flushed_bytes.clone());
        m
    }

    pub(crate) fn record_untranslated(&self, reason: &'static str, points: u64) {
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

#[doc(hidden)]
pub use crate::ingest::compat::in_metrics::*;
