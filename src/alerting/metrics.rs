//! Ruler metrics: Metrolith's own, and those that Prometheus dashboards and mixins expect.
//!
//! *Invariants:* a group's metrics come from the node that evaluates it. Metrics named `prometheus_*` follow those of
//! Prometheus, but `prometheus_rule_group_iterations_total` does not count skipped evaluations.
//!
//! *Not here:* exposing metrics (`telemetry`).

use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use crate::delivery::DeliveryError;
use crate::replicated::definition::GroupKey;
use crate::replicated::state::{RuleGroup, StepPosition};

/// Labels of the elected-replica metric.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct HaReplicaLabels {
    pub tenant: String,
    pub cluster: String,
    pub replica: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RuleGroupLabels {
    rule_group: String,
    tenant: String,
}

impl From<&GroupKey> for RuleGroupLabels {
    fn from(key: &GroupKey) -> Self {
        Self { rule_group: key.label(), tenant: key.tenant.as_str().to_owned() }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct AlertmanagerLabels {
    alertmanager: String,
}

type FloatGauge = Gauge<f64, AtomicU64>;

/// A histogram of durations in seconds.
#[derive(Debug, Clone)]
struct DurationHistogram(Histogram);

impl Default for DurationHistogram {
    fn default() -> Self {
        Self(Histogram::new(exponential_buckets(0.001, 4.0, 8)))
    }
}

impl DurationHistogram {
    fn observe_us(&self, us: u64) {
        self.0.observe(us as f64 / 1e6);
    }
}

#[derive(Debug, Clone, Default)]
pub struct Metrics {
    pub(crate) owned: Gauge,
    pub(crate) written: Counter,
    pub(crate) refused: Counter,
    pub(crate) dropped_samples: Counter,
    evaluations: Family<RuleGroupLabels, Counter>,
    failures: Family<RuleGroupLabels, Counter>,
    iterations: Family<RuleGroupLabels, Counter>,
    missed: Family<RuleGroupLabels, Counter>,
    interval: Family<RuleGroupLabels, FloatGauge>,
    duration: Family<RuleGroupLabels, FloatGauge>,
    last_evaluation: Family<RuleGroupLabels, FloatGauge>,
    evaluation_seconds: DurationHistogram,
    group_seconds: DurationHistogram,
    samples: Family<RuleGroupLabels, Gauge>,
    rules: Family<RuleGroupLabels, Gauge>,
    sent: Family<AlertmanagerLabels, Counter>,
    errors: Family<AlertmanagerLabels, Counter>,
    dropped: Family<AlertmanagerLabels, Counter>,
    queued: Family<AlertmanagerLabels, Gauge>,
    pub(crate) discovered: Gauge,
    pub(crate) elected: Family<HaReplicaLabels, FloatGauge>,
    reload_successful: Gauge,
    reload_success_timestamp: FloatGauge,
}

impl Metrics {
    /// Registers Metrolith's own metrics.
    pub fn register(registry: &mut Registry) -> Self {
        let m = Self::default();
        registry.register("rule_groups_owned", "Rule groups evaluated by this node", m.owned.clone());
        let help = "Time at which the replica of an HA pair was elected";
        registry.register_with_unit("ha_elected_replica_timestamp", help, Unit::Seconds, m.elected.clone());
        registry.register("rule_samples_written", "Rule samples written to the shards", m.written.clone());
        registry.register("rule_samples_refused", "Rule samples that were rejected", m.refused.clone());
        let help = "Rule samples that were given up while they waited to be written";
        registry.register("rule_samples_dropped", help, m.dropped_samples.clone());
        m
    }

    /// Registers the metrics that have Prometheus names.
    pub fn register_prometheus_names(&self, registry: &mut Registry) {
        let m = self;
        let rules = registry.sub_registry_with_prefix("prometheus_rule");
        rules.register("evaluations", "Rule evaluations", m.evaluations.clone());
        rules.register("evaluation_failures", "Failed rule evaluations", m.failures.clone());
        rules.register("group_iterations", "Completed rule group evaluations", m.iterations.clone());
        rules.register("group_iterations_missed", "Skipped rule group evaluations", m.missed.clone());
        let unit = || Unit::Seconds;
        rules.register_with_unit("group_interval", "Evaluation interval of the group", unit(), m.interval.clone());
        rules.register_with_unit(
            "group_last_duration",
            "Duration of the group's last evaluation",
            unit(),
            m.duration.clone(),
        );
        let (rule_durations, group_durations) = (m.evaluation_seconds.0.clone(), m.group_seconds.0.clone());
        rules.register_with_unit("evaluation_duration", "Duration of rule evaluations", unit(), rule_durations);
        rules.register_with_unit("group_duration", "Duration of rule group evaluations", unit(), group_durations);
        rules.register_with_unit(
            "group_last_evaluation_timestamp",
            "Time of the last evaluation",
            unit(),
            m.last_evaluation.clone(),
        );
        rules.register("group_last_evaluation_samples", "Samples produced by the last evaluation", m.samples.clone());
        rules.register("group_rules", "Number of rules in the group", m.rules.clone());
        let notifications = registry.sub_registry_with_prefix("prometheus_notifications");
        notifications.register("sent", "Alerts sent", m.sent.clone());
        notifications.register("errors", "Alerts that failed to send; retried unless dropped", m.errors.clone());
        notifications.register("dropped", "Alerts that an Alertmanager refused", m.dropped.clone());
        notifications.register("queue_length", "Alerts waiting to be sent", m.queued.clone());
        notifications.register(
            "alertmanagers_discovered",
            "Alertmanagers that alerts are sent to",
            m.discovered.clone(),
        );
        let config = registry.sub_registry_with_prefix("prometheus_config_last_reload");
        // A first load that is still under way has not failed.
        m.reload_successful.set(1);
        config.register("successful", "Whether the last reload succeeded", m.reload_successful.clone());
        let help = "Time of the last successful reload";
        config.register_with_unit("success_timestamp", help, Unit::Seconds, m.reload_success_timestamp.clone());
    }

    /// Counts the rule samples that the shards stored and rejected.
    pub(crate) fn written(&self, samples: u64, refused: u64) {
        self.written.inc_by(samples);
        self.refused.inc_by(refused);
    }

    /// Records the results of a step.
    pub(crate) fn record_decision(&self, key: &GroupKey, group: &RuleGroup, at: StepPosition) {
        let labels = RuleGroupLabels::from(key);
        let (states, definition) = (|| group.states_in(at.step), &group.definition);
        self.evaluations.get_or_create(&labels).inc_by(states().len() as u64);
        states().for_each(|rule| self.evaluation_seconds.observe_us(rule.duration_us));
        let failed = states().filter(|rule| rule.error.is_some()).count();
        self.failures.get_or_create(&labels).inc_by(failed as u64);
        if at.step < definition.last_step() {
            return;
        }
        self.iterations.get_or_create(&labels).inc();
        self.missed.get_or_create(&labels).inner().store(group.missed, Ordering::Relaxed);
        self.interval.get_or_create(&labels).set(definition.interval_ms as f64 / 1e3);
        self.last_evaluation.get_or_create(&labels).set(at.slot as f64 / 1e3);
        self.rules.get_or_create(&labels).set(group.rules.len() as i64);
        let duration_us = group.rules.iter().map(|rule| rule.duration_us).sum();
        self.group_seconds.observe_us(duration_us);
        self.duration.get_or_create(&labels).set(duration_us as f64 / 1e6);
        let samples = (0..group.rules.len()).map(|rule| group.samples_of(rule).len()).sum::<usize>();
        self.samples.get_or_create(&labels).set(samples as i64);
    }

    /// Removes the metrics of a group that this node no longer evaluates.
    pub(crate) fn remove_group(&self, key: &GroupKey) {
        let labels = RuleGroupLabels::from(key);
        for family in [&self.samples, &self.rules] {
            family.remove(&labels);
        }
        for family in [&self.interval, &self.duration, &self.last_evaluation] {
            family.remove(&labels);
        }
        for family in [&self.evaluations, &self.failures, &self.iterations, &self.missed] {
            family.remove(&labels);
        }
    }

    /// Whether the last reload succeeded, and the time of the last success in seconds.
    pub fn last_reload(&self) -> (bool, f64) {
        (self.reload_successful.get() == 1, self.reload_success_timestamp.get())
    }

    /// Records a reload: its time on success, `None` on failure.
    pub fn record_reload(&self, at_ms: Option<i64>) {
        self.reload_successful.set(i64::from(at_ms.is_some()));
        if let Some(ms) = at_ms {
            self.reload_success_timestamp.set(ms as f64 / 1e3);
        }
    }

    /// Records the outcome of a request to an Alertmanager.
    pub(crate) fn sent(&self, alertmanager: &str, alerts: usize, sent: &Result<(), DeliveryError>) {
        let labels = AlertmanagerLabels { alertmanager: alertmanager.to_owned() };
        let [sent, failed, refused] = match sent {
            Ok(()) => [alerts, 0, 0],
            Err(DeliveryError::Failed(_)) => [0, alerts, 0],
            Err(DeliveryError::Refused(_)) => [0, alerts, alerts],
        };
        // Create all three series with the first alert: `rate` needs a sample from before the first failure.
        for (family, count) in [(&self.sent, sent), (&self.errors, failed), (&self.dropped, refused)] {
            family.get_or_create(&labels).inc_by(count as u64);
        }
    }

    /// Records the length of an Alertmanager's queue.
    pub(crate) fn queued(&self, alertmanager: &str, alerts: usize) {
        self.queued.get_or_create(&AlertmanagerLabels { alertmanager: alertmanager.to_owned() }).set(alerts as i64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reload_counts_as_failed_only_once_it_has() {
        let metrics = Metrics::default();
        metrics.register_prometheus_names(&mut Registry::default());
        assert_eq!(metrics.last_reload(), (true, 0.0));
        metrics.record_reload(None);
        assert_eq!(metrics.last_reload(), (false, 0.0));
        metrics.record_reload(Some(2000));
        assert_eq!(metrics.last_reload(), (true, 2.0));
    }
}
