//! The state of the alerts of a rule: pending, firing, resolved.
//!
//! *Terms:* an alert is *present* while its rule's query returns a result with its labels.
//!
//! *Flow:* a present alert is pending until `for` has elapsed, then fires. Once it has been absent for
//! `keep_firing_for` it is resolved, and later dropped.
//!
//! *Invariants:* the new state depends only on the previous state, the evaluation time and the alerts present; no clock
//! is read. Values and annotations are not part of the state: they are recomputed from the results.
//!
//! *Not here:* notifications (`alerting`).

use std::collections::{BTreeMap, BTreeSet};

use crate::result::RuleSample;
use metrolith_model::{Labels, METRIC_NAME};
use metrolith_promql::exec::column::Sample;

/// Label that names an alert.
pub const ALERT_NAME: &str = "alertname";
/// Metric that lists the active alerts.
pub const ALERTS: &str = "ALERTS";
/// Label of [`ALERTS`] that says whether an alert is pending or firing.
pub const ALERT_STATE: &str = "alertstate";
/// Metric whose value is the time an alert became active.
pub const ALERTS_FOR_STATE: &str = "ALERTS_FOR_STATE";
/// How long a resolved alert is retained, in case an Alertmanager missed the resolution.
const RESOLVED_RETENTION_MS: i64 = 15 * 60_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AlertState {
    /// The alert has been resolved.
    Inactive,
    /// Present for less than the `for` duration.
    Pending,
    Firing,
}

impl AlertState {
    /// The name used by the API and the `alertstate` label.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Inactive => "inactive",
            Self::Pending => "pending",
            Self::Firing => "firing",
        }
    }
}

/// The times of an alert's state changes. All are evaluation times, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AlertTimes {
    /// When the alert became present.
    pub active_at: i64,
    /// When it began to fire.
    pub fired_at: Option<i64>,
    /// When the alert became absent while it was kept active, by `keep_firing_for` or after an outage.
    pub keep_firing_since: Option<i64>,
    /// When it was resolved. An alert that is pending again keeps its previous `fired_at` and `resolved_at`, in case an
    /// Alertmanager missed the resolution.
    pub resolved_at: Option<i64>,
}

impl AlertTimes {
    pub fn state(&self) -> AlertState {
        match (self.resolved_at, self.fired_at) {
            (Some(at), _) if at >= self.active_at => AlertState::Inactive,
            (None, Some(_)) => AlertState::Firing,
            _ => AlertState::Pending,
        }
    }

    /// Whether the alert is pending or firing.
    pub fn is_active(&self) -> bool {
        self.state() != AlertState::Inactive
    }

    /// Updates a present alert: it fires if `hold_ms` has elapsed, and is pending otherwise.
    fn update_present(&mut self, now: i64, hold_ms: i64) {
        self.keep_firing_since = None;
        let is_firing = self.state() == AlertState::Firing;
        if now - self.active_at >= hold_ms {
            self.fired_at = if is_firing { self.fired_at } else { Some(now) };
            self.resolved_at = None;
        } else if is_firing || self.resolved_at.is_some_and(|at| now - at > RESOLVED_RETENTION_MS) {
            (self.fired_at, self.resolved_at) = (None, None);
        }
    }
}

/// The alerts of a rule, by their labels.
pub type Alerts = BTreeMap<Labels, AlertTimes>;

/// The rule settings that control state changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AlertTiming {
    /// The `for` duration.
    pub hold_ms: i64,
    /// The `keep_firing_for` duration.
    pub keep_firing_ms: i64,
    /// Maximum number of active alerts; 0 means no limit.
    pub limit: i64,
}

/// Updates `alerts` for an evaluation at `now` that found `present`. If the limit is exceeded, all alerts are dropped
/// without being resolved, as in Prometheus.
pub fn advance(alerts: &mut Alerts, present: &BTreeSet<Labels>, now: i64, timing: AlertTiming) -> Result<(), String> {
    for labels in present {
        let new_alert = AlertTimes { active_at: now, ..AlertTimes::default() };
        let alert = alerts.entry(labels.clone()).or_insert(new_alert);
        if !alert.is_active() {
            alert.active_at = now;
        }
        alert.update_present(now, timing.hold_ms);
    }
    alerts.retain(|labels, alert| present.contains(labels) || update_absent(alert, now, timing.keep_firing_ms));
    let active = alerts.values().filter(|alert| alert.is_active()).count() as i64;
    if timing.limit > 0 && active > timing.limit {
        alerts.clear();
        return Err(format!("exceeded limit of {} with {active} alerts", timing.limit));
    }
    Ok(())
}

/// Updates an absent alert, and returns whether to retain it.
fn update_absent(alert: &mut AlertTimes, now: i64, keep_firing_ms: i64) -> bool {
    match alert.state() {
        AlertState::Pending | AlertState::Inactive => {
            // A pending alert that fired earlier reverts to resolved. Moving `active_at` back achieves that, because
            // `state` tests `resolved_at >= active_at`.
            alert.active_at = alert.fired_at.unwrap_or(alert.active_at);
            alert.resolved_at.is_some_and(|at| now - at <= RESOLVED_RETENTION_MS)
        }
        AlertState::Firing => {
            let since = *alert.keep_firing_since.get_or_insert(now);
            if now - since >= keep_firing_ms {
                alert.resolved_at = Some(now);
            }
            true
        }
    }
}

/// The `ALERTS` and `ALERTS_FOR_STATE` series of a rule. `rule_labels` are unexpanded: as in Prometheus, a label whose
/// template expands to an empty string shows the template's source here.
pub fn alert_series(name: &str, rule_labels: &BTreeMap<String, String>, alerts: &Alerts) -> Vec<RuleSample> {
    let mut series = Vec::new();
    for (labels, alert) in alerts.iter().filter(|(_, alert)| alert.is_active()) {
        let mut builder = Labels::from_pairs(rule_labels).to_builder();
        for (name, value) in labels.iter() {
            builder.set(name, value);
        }
        builder.set(ALERT_NAME, name);
        let mut for_state_builder = builder.clone();
        let state = alert.state().as_str();
        let labels = builder.set(METRIC_NAME, ALERTS).set(ALERT_STATE, state).build();
        series.push(RuleSample { labels, value: Sample::Float(1.0) });
        let labels = for_state_builder.set(METRIC_NAME, ALERTS_FOR_STATE).build();
        series.push(RuleSample { labels, value: Sample::Float(alert.active_at.div_euclid(1000) as f64) });
    }
    series
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: i64 = 60_000;

    /// The state of an alert after each minute. In `presence`, `+` means present.
    fn states(presence: &str, timing: AlertTiming) -> String {
        let (mut alerts, labels) = (Alerts::new(), Labels::from_pairs([("i", "a")]));
        let step = |(minute, mark): (usize, char)| {
            let present: BTreeSet<Labels> = (mark == '+').then(|| labels.clone()).into_iter().collect();
            advance(&mut alerts, &present, minute as i64 * MINUTE, timing).unwrap();
            match alerts.get(&labels).map(AlertTimes::state) {
                None => '.',
                Some(AlertState::Inactive) => 'i',
                Some(AlertState::Pending) => 'p',
                Some(AlertState::Firing) => 'F',
            }
        };
        presence.chars().enumerate().map(step).collect()
    }

    #[test]
    fn alerts_are_pending_then_fire_and_are_resolved() {
        let timing = AlertTiming { hold_ms: 2 * MINUTE, ..AlertTiming::default() };
        assert_eq!(states("++-++++-+-", timing), "pp.ppFFipi");
        assert_eq!(states("+-", AlertTiming::default()), "Fi");
        let resolved = states("+-----------------+", AlertTiming::default());
        assert_eq!(resolved, "Fiiiiiiiiiiiiiiii.F", "a resolved alert is retained for 15 minutes");
    }

    #[test]
    fn keep_firing_for_delays_resolution() {
        let timing = AlertTiming { keep_firing_ms: 3 * MINUTE, ..AlertTiming::default() };
        assert_eq!(states("++--+---- ", timing), "FFFFFFFFii");
    }

    #[test]
    fn a_resolution_is_retained_while_the_alert_is_pending_again() {
        let (mut alerts, present) = (Alerts::new(), BTreeSet::from([Labels::empty()]));
        let timing = AlertTiming { hold_ms: MINUTE, ..AlertTiming::default() };
        let mut after = |minute: i64, is_present: bool| {
            let present_now = if is_present { present.clone() } else { BTreeSet::new() };
            advance(&mut alerts, &present_now, minute * MINUTE, timing).unwrap();
            let times = alerts.get(&Labels::empty())?;
            Some((times.state(), times.fired_at? / MINUTE, times.resolved_at.map(|at| at / MINUTE)))
        };
        assert_eq!([after(0, true), after(1, true)], [None, Some((AlertState::Firing, 1, None))]);
        assert_eq!(after(2, false), Some((AlertState::Inactive, 1, Some(2))));
        assert_eq!(after(3, true), Some((AlertState::Pending, 1, Some(2))));
        assert_eq!(after(4, false), Some((AlertState::Inactive, 1, Some(2))));
        assert_eq!([after(5, true), after(6, true)].last(), Some(&Some((AlertState::Firing, 6, None))));
        assert_eq!([after(7, false), after(8, true)].last(), Some(&Some((AlertState::Pending, 6, Some(7)))));
        let resolved = Some((AlertState::Inactive, 6, Some(7)));
        assert_eq!([after(9, false), after(22, false), after(23, false)], [resolved, resolved, None]);
    }

    #[test]
    fn raising_the_for_duration_makes_a_firing_alert_pending() {
        let (mut alerts, present) = (Alerts::new(), BTreeSet::from([Labels::empty()]));
        advance(&mut alerts, &present, 0, AlertTiming::default()).unwrap();
        let raised = AlertTiming { hold_ms: 5 * MINUTE, ..AlertTiming::default() };
        advance(&mut alerts, &present, MINUTE, raised).unwrap();
        assert_eq!(alerts[&Labels::empty()].state(), AlertState::Pending);
        advance(&mut alerts, &present, 5 * MINUTE, raised).unwrap();
        assert_eq!(alerts[&Labels::empty()].fired_at, Some(5 * MINUTE));
    }

    #[test]
    fn exceeding_the_limit_drops_all_alerts() {
        let present: BTreeSet<Labels> = ["a", "b"].map(|i| Labels::from_pairs([("i", i)])).into();
        let (mut alerts, limited) = (Alerts::new(), AlertTiming { limit: 1, ..AlertTiming::default() });
        let error = advance(&mut alerts, &present, 0, limited).unwrap_err();
        assert_eq!((error.as_str(), alerts.len()), ("exceeded limit of 1 with 2 alerts", 0));
    }
}
