//! Metrics of this node's scrapes. Those that Prometheus has too keep its names, so that its alerts work.
//!
//! *Not here:* the series about each target (`report`), samples that the shards reject (`ingest::outcome`).

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

#[derive(Debug, Clone, Default)]
pub struct Metrics {
    pub(super) scrapes: Counter,
    pub(super) failed: Counter,
    pub(super) late: Counter,
    pub(super) invalid_exemplars: Counter,
    pub(super) inconsistent_histograms: Counter,
    pub(super) over_body_size_limit: Counter,
    pub(crate) over_memory_limit: Counter,
    pub(super) over_sample_limit: Counter,
    pub(super) over_label_limits: Counter,
    pub(super) duplicates: Counter,
}

impl Metrics {
    pub fn register(registry: &mut Registry) -> Self {
        let mut counter = |name: &str, help: &str| {
            let counter = Counter::default();
            registry.register(name, help, Counter::clone(&counter));
            counter
        };
        Self {
            scrapes: counter("metrolith_scrapes", "Scrapes, failed ones included"),
            failed: counter("metrolith_scrapes_failed", "Scrapes that reported their target as down"),
            late: counter("metrolith_scrapes_late", "Scrapes dropped because this node was paused or overloaded"),
            invalid_exemplars: counter("metrolith_scrape_invalid_exemplars", "Exemplars dropped for too long labels"),
            inconsistent_histograms: counter(
                "metrolith_scrape_inconsistent_histograms",
                "Classic histograms that were not converted, because their buckets do not add up",
            ),
            over_body_size_limit: counter(
                "prometheus_target_scrapes_exceeded_body_size_limit",
                "Scrapes that failed at body_size_limit",
            ),
            over_memory_limit: counter(
                "metrolith_scrapes_exceeded_memory_limit",
                "Scrapes that failed at memory_limit_bytes",
            ),
            over_sample_limit: counter(
                "prometheus_target_scrapes_exceeded_sample_limit",
                "Scrapes that failed at sample_limit",
            ),
            over_label_limits: counter(
                "prometheus_target_scrape_pool_exceeded_label_limits",
                "Scrapes that failed at a limit on labels",
            ),
            duplicates: counter(
                "prometheus_target_scrapes_sample_duplicate_timestamp",
                "Samples dropped because their scrape had an earlier one of the same series and time",
            ),
        }
    }
}
