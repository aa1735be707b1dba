//! The metrics of remote write, under Prometheus' names.
//!
//! *Invariants:* a node reports the shards that it leads. Histograms count as samples.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use metrolith_config::sending::DestinationConfig;
use metrolith_config::telemetry::add::add;

type LabelSet = [(&'static str, String); 3];

const COUNTERS: [(&str, &str); 6] = [
    ("samples", "Samples that the receiver has taken"),
    ("samples_failed", "Samples that the receiver has refused, or that were given up"),
    ("samples_retried", "Samples in requests that failed and are repeated"),
    ("samples_dropped", "Samples that the settings leave out"),
    ("bytes", "Compressed bytes that the receiver has taken"),
    ("metadata_failed", "Metadata that could not be sent"),
];
const GAUGES: [(&str, &str); 3] = [
    ("samples_pending", "Samples that wait to be sent"),
    ("queue_highest_timestamp_seconds", "The time until which samples are queued"),
    ("queue_highest_sent_timestamp_seconds", "The time until which all queued samples are sent"),
];

pub(super) struct Metrics {
    counters: [Family<LabelSet, Counter>; 6],
    gauges: [Family<LabelSet, Gauge>; 3],
    highest: Family<[(&'static str, String); 1], Gauge>,
}

#[derive(Default)]
pub(super) struct DestinationMetrics {
    pub sent: Counter,
    pub failed: Counter,
    pub retried: Counter,
    pub dropped: Counter,
    pub bytes: Counter,
    pub metadata_failed: Counter,
}

impl Metrics {
    /// `registry` has no prefix.
    pub(super) fn register(registry: &mut Registry) -> Self {
        let r = registry.sub_registry_with_prefix("prometheus_remote_storage");
        Self {
            counters: COUNTERS.map(|(name, help)| add(r, name, help)),
            gauges: GAUGES.map(|(name, help)| add(r, name, help)),
            highest: add(r, "highest_timestamp_in_seconds", "The time until which samples are queued"),
        }
    }

    pub(super) fn of(&self, config: &DestinationConfig) -> DestinationMetrics {
        let [sent, failed, retried, dropped, bytes, metadata_failed] =
            self.counters.each_ref().map(|family| family.get_or_create(&labels(config)).clone());
        DestinationMetrics { sent, failed, retried, dropped, bytes, metadata_failed }
    }

    pub(super) fn record_backlog(&self, config: &DestinationConfig, samples: u64, lag_ms: u64, now_ms: i64) {
        let (labels, values) = (labels(config), [samples as i64, now_ms / 1000, (now_ms - lag_ms as i64) / 1000]);
        for (family, value) in self.gauges.iter().zip(values) {
            family.get_or_create(&labels).set(value);
        }
        self.highest.get_or_create(&[("tenant", config.tenant.clone())]).set(now_ms / 1000);
    }

    /// A gauge that stood still would look like a destination that is behind.
    pub(super) fn clear_gauges(&self) {
        self.gauges.iter().for_each(Family::clear);
        self.highest.clear();
    }
}

fn labels(config: &DestinationConfig) -> LabelSet {
    [("remote_name", config.name.clone()), ("url", config.shown_url()), ("tenant", config.tenant.clone())]
}
