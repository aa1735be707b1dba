//! Gives a new rule the alerts that it had firing in the Prometheus that the node replaces.
//!
//! *Invariants:* only an alert that an Alertmanager still holds is carried, so carrying pages nobody. Its value is NaN
//! until the rule is evaluated, because Prometheus does not store it.
//!
//! *Not here:* reading them (`cli::import::firing`), the ages of pending alerts (`for_state`).

use std::collections::BTreeMap;

use crate::notify::validity_ms;
use crate::replicated::definition::{Definition, labels_of};
use crate::replicated::state::Alert;
use metrolith_model::Labels;
use metrolith_promql::exec::column::Sample;
use metrolith_rules::alert::{ALERT_NAME, AlertTimes};
use metrolith_rules::file::{Rule, RuleKind};

#[derive(Debug, PartialEq, Eq)]
pub struct FiringAlert {
    /// Those of its series `ALERTS_FOR_STATE`, without the metric name.
    pub labels: Labels,
    pub active_at: i64,
    /// The time of its last sample.
    pub seen_at: i64,
}

/// The alerts with which a rule goes on in a process that began at `started_ms`.
pub(super) fn of_rule(
    firing: &[FiringAlert],
    definition: &Definition,
    rule: &Rule,
    started_ms: i64,
) -> BTreeMap<Labels, Alert> {
    let RuleKind::Alert(spec) = &rule.kind else { return BTreeMap::new() };
    let oldest_ms = started_ms - definition.query_offset_ms - validity_ms(definition.interval_ms);
    let own = labels_of(&definition.group, rule);
    let carry = |alert: &FiringAlert| {
        // The series shows the source of a template whose result was empty.
        let is_source =
            |name: &str| own.get(name).is_some_and(|text| is_template(text) && text == alert.labels.get(name));
        let labels = alert.labels.to_builder().retain(|name| !is_source(name)).build();
        let active_at = alert.active_at.min(alert.seen_at - spec.hold_ms);
        let times = AlertTimes { active_at, fired_at: Some(active_at + spec.hold_ms), ..AlertTimes::default() };
        (labels.clone(), Alert::new(times, labels, Sample::Float(f64::NAN)))
    };
    firing
        .iter()
        .filter(|alert| alert.seen_at >= oldest_ms && may_raise(definition, rule, &alert.labels))
        .map(carry)
        .collect()
}

/// Whether an alert has the name and the fixed labels of a rule.
pub(super) fn may_raise(definition: &Definition, rule: &Rule, alert: &Labels) -> bool {
    let fits = |(name, text): (String, String)| name == ALERT_NAME || is_template(&text) || text == alert.get(&name);
    rule.name() == alert.get(ALERT_NAME) && labels_of(&definition.group, rule).into_iter().all(fits)
}

fn is_template(text: &str) -> bool {
    text.contains("{{")
}
