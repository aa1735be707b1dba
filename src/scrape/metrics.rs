//! Metrics of the division of targets and of the writing of scrapes.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

#[derive(Clone, Default)]
pub struct Metrics {
    pub(crate) targets: Gauge,
    pub(crate) problems: Gauge,
    pub buffer_bytes: Gauge,
    pub dropped: Counter,
    pub dropped_results: Counter,
    pub conflicts: Counter,
    pub(crate) too_old: Counter,
    pub(crate) over_target_limit: Counter,
    pub(crate) invalid_targets: Counter,
}

impl Metrics {
    /// `registry` has no prefix.
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register("metrolith_scrape_targets", "Targets that this node scrapes", metrics.targets.clone());
        registry.register(
            "metrolith_scrape_problems",
            "Lasting problems of this node's scrape jobs",
            metrics.problems.clone(),
        );
        registry.register(
            "metrolith_scrape_buffer_bytes",
            "Scrapes that wait to be stored",
            metrics.buffer_bytes.clone(),
        );
        registry.register("metrolith_scrapes_dropped", "Scrapes that could not be stored", metrics.dropped.clone());
        let help = "Results of one rule at one time that were lost or refused after they had left memory for the disk";
        registry.register("metrolith_rule_results_dropped", help, metrics.dropped_results.clone());
        let help = "Scrapes with samples whose timestamp already had another value";
        registry.register("metrolith_scrape_conflicts", help, metrics.conflicts.clone());
        for (name, help, counter) in [
            ("scrapes_sample_out_of_order", "Scraped samples that were too late", &metrics.too_old),
            (
                "scrape_pool_exceeded_target_limit",
                "Checks that found a job above target_limit",
                &metrics.over_target_limit,
            ),
            ("sync_failed", "Invalid targets, counted at each check", &metrics.invalid_targets),
        ] {
            registry.register(format!("prometheus_target_{name}"), help, counter.clone());
        }
        metrics
    }
}

/// A part of a gauge's value, until it is dropped.
pub(crate) struct Share(Gauge, i64);

impl Share {
    pub(crate) fn new(gauge: &Gauge, amount: usize) -> Self {
        gauge.inc_by(amount as i64);
        Self(gauge.clone(), amount as i64)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.0.dec_by(self.1);
    }
}
