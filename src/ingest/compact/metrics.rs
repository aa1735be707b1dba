//! Compaction metrics.
//!
//! *Invariants:* a compaction is counted only after its commit succeeds.
//!
//! *Not here:* scheduling (`compactor`).

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use metrolith_config::telemetry::add::{add, add_in};

#[derive(Debug, Clone)]
pub struct Metrics {
    pub compactions: Counter,
    blocks: Counter,
    samples: Counter,
    bytes_in: Counter,
    bytes_out: Counter,
    seconds: Histogram,
    /// Blocks that were older than their tenant's retention.
    pub(super) expired: Counter,
    /// Blocks that were rewritten to remove samples.
    pub(super) rewritten: Counter,
    /// Blocks that were rewritten in the current version.
    pub(super) upgraded: Counter,
    pub(super) rollups: Counter,
    /// Failed compactions, which the next pass retries.
    pub failures: Counter,
    pub failed_tables: Gauge,
    /// Blocks excluded from compaction because they cannot be read.
    pub quarantined: Gauge,
}

impl Metrics {
    /// Registers the metrics of this module.
    pub fn register(registry: &mut Registry) -> Self {
        let r = registry.sub_registry_with_prefix("compaction");
        let seconds = Histogram::new(exponential_buckets(0.1, 2.0, 14));
        Self {
            compactions: add(r, "compactions", "Compactions committed, each for one period of a tenant"),
            blocks: add(r, "blocks", "Input blocks merged"),
            samples: add(r, "samples", "Samples rewritten"),
            bytes_in: add_in(r, "read", "Size of the input blocks", Unit::Bytes, Counter::default()),
            bytes_out: add_in(r, "written", "Size of the output blocks", Unit::Bytes, Counter::default()),
            seconds: add_in(r, "duration", "Time to compact one period of a tenant", Unit::Seconds, seconds),
            expired: add(r, "expired_blocks", "Blocks removed because their samples are older than the retention"),
            rewritten: add(r, "rewritten_blocks", "Blocks rewritten to remove deleted or expired series"),
            upgraded: add(r, "upgraded_blocks", "Blocks rewritten in the current version of the format"),
            rollups: add(r, "rollups", "Periods of a tenant whose rollups were written or merged"),
            failures: add(r, "failures", "Compactions that failed and will be retried"),
            failed_tables: add(r, "failed_tables", "Tables whose compaction failed in the last pass"),
            quarantined: add(r, "quarantined_blocks", "Unreadable blocks excluded from compaction"),
        }
    }

    /// Records a committed compaction.
    pub(super) fn record_compaction(
        &self,
        blocks: usize,
        samples: u64,
        bytes_in: u64,
        bytes_out: u64,
        elapsed: Duration,
    ) {
        self.compactions.inc();
        self.blocks.inc_by(blocks as u64);
        self.samples.inc_by(samples);
        self.bytes_in.inc_by(bytes_in);
        self.bytes_out.inc_by(bytes_out);
        self.seconds.observe(elapsed.as_secs_f64());
    }
}
