//! Gives alerts the age that they had elsewhere: in another system, from `ALERTS_FOR_STATE`, or on a lone node.
//!
//! *Invariants:* the ages of a new rule's alerts are those of a restarted Prometheus with its default flags. An alert
//! whose age cannot be read starts anew.
//!
//! *Not here:* ages across restarts and edits, which the replicated state keeps (`state`).
//!
//! Source: Prometheus `rules/group.go`, `RestoreForState`.

use std::collections::{BTreeMap, BTreeSet};

use super::queries::GroupQuerier;
use crate::replicated::state::{RuleState, State};
use metrolith_model::error::Error;
use metrolith_model::labels::Quoted;
use metrolith_model::{Labels, METRIC_NAME, TenantId};
use metrolith_promql::exec::Times;
use metrolith_promql::exec::column::Sample;
use metrolith_query::QueryRequest;
use metrolith_rules::alert::{ALERT_NAME, ALERTS_FOR_STATE, AlertState, AlertTimes, Alerts};
use metrolith_rules::result::{RuleSample, rule_samples};

/// Prometheus' `--rules.alert.for-grace-period`: the shortest `for` that is restored, and the least that remains of it.
pub(super) const GRACE_MS: i64 = 10 * 60_000;
/// Prometheus' `--rules.alert.for-outage-tolerance`.
pub(super) const TOLERANCE_MS: i64 = 60 * 60_000;
/// A range that usually needs no bucket.
const RECENT_MS: i64 = 5 * 60_000;
/// The metric in which a node that was alone leaves the starts of its alerts, until their owners have them.
pub(super) const ALERTS_HANDOVER: &str = "ALERTS_HANDOVER";
/// How long after an outage that may take.
pub(super) const HANDOVER_MS: i64 = 10 * 60_000;

/// Whether a rule has neither succeeded here nor inherited alerts.
pub(crate) fn may_restore(rule: &RuleState) -> bool {
    rule.written_t.is_none() && rule.alerts.is_empty()
}

/// The alerts that a tenant's rules of this name have here. Their series look like those of a new namesake with external
/// labels, but say nothing about its age.
pub(crate) fn known_alerts(state: &State, tenant: &TenantId, name: &str) -> BTreeSet<Labels> {
    let groups = state.groups.iter().filter(|(key, _)| key.tenant == *tenant);
    let rules = groups.flat_map(|(_, group)| group.definition.group.rules.iter().zip(&group.rules));
    rules.filter(|(rule, _)| rule.name() == name).flat_map(|(_, state)| state.alerts.keys().cloned()).collect()
}

/// Returns those of the `present` alerts of one rule that were active before `slot`. `known` gives the
/// [`known_alerts`] of a name. The time that the rule has `waited_ms` for an import is no outage. An error is transient.
pub(super) async fn restore(
    querier: GroupQuerier<'_>,
    present: &BTreeSet<Labels>,
    known: impl FnOnce(&str) -> BTreeSet<Labels>,
    hold_ms: i64,
    slot: i64,
    waited_ms: i64,
) -> Result<Alerts, Error> {
    let Some(name) = present.first().filter(|_| hold_ms >= GRACE_MS).map(|labels| labels.get(ALERT_NAME)) else {
        return Ok(Alerts::new());
    };
    let selector = format!("{ALERTS_FOR_STATE}{{{ALERT_NAME}={}}}", Quoted(name));
    for lookback_ms in [TOLERANCE_MS + waited_ms, RECENT_MS] {
        let values = read(querier, selector.clone(), slot, lookback_ms).await?;
        let timestamps = read(querier, format!("timestamp({selector})"), slot, lookback_ms).await?;
        match (values, timestamps) {
            (Ok(values), Ok(timestamps)) => {
                let series = values.into_iter().filter_map(|(labels, since)| {
                    let seen_at = *timestamps.get(&labels)?;
                    (0..=slot).contains(&since).then(|| (labels, active_at(since, seen_at, hold_ms, slot)))
                });
                return Ok(assign(present, &known(name), series));
            }
            (Err(error), _) | (_, Err(error)) => {
                let tenant = querier.tenant.as_str();
                tracing::warn!(tenant, rule = name, lookback_ms, error, "cannot read the earlier age of alerts");
            }
        }
    }
    Ok(Alerts::new())
}

/// Gives the `present` alerts that do not fire yet the age that they have reached on a lone node. An error is transient.
pub(super) async fn take_over(
    querier: GroupQuerier<'_>,
    present: &BTreeSet<Labels>,
    times: &mut Alerts,
    slot: i64,
) -> Result<(), Error> {
    let fires = |labels: &Labels| times.get(labels).is_some_and(|alert| alert.state() == AlertState::Firing);
    let young = Vec::from_iter(present.iter().filter(|labels| !fires(labels)));
    let Some(name) = young.first().map(|labels| labels.get(ALERT_NAME)) else { return Ok(()) };
    let selector = format!("{ALERTS_HANDOVER}{{{ALERT_NAME}={}}}", Quoted(name));
    let starts = read(querier, selector, slot, HANDOVER_MS).await?.unwrap_or_else(|error| {
        tracing::warn!(tenant = querier.tenant.as_str(), rule = name, error, "cannot read the earlier age of alerts");
        BTreeMap::new()
    });
    for (labels, active_at) in young.into_iter().filter_map(|labels| Some((labels, *starts.get(labels)?))) {
        if !times.get(labels).is_some_and(|own| own.is_active() && own.active_at <= active_at) {
            times.insert(labels.clone(), AlertTimes { active_at: active_at.min(slot), ..AlertTimes::default() });
        }
    }
    Ok(())
}

/// Runs a query whose values are times in seconds. Returns them in milliseconds, by labels without the metric name.
async fn read(
    querier: GroupQuerier<'_>,
    text: String,
    slot: i64,
    lookback_ms: i64,
) -> Result<Result<BTreeMap<Labels, i64>, String>, Error> {
    // The series belong to the group's tenant, whichever tenants it reads.
    let request = QueryRequest::of_rule(querier.tenant.clone(), Vec::new(), text, Times::Instant(slot));
    let value = querier.run(QueryRequest { lookback_ms: Some(lookback_ms), ..request }).await?;
    let entry = |sample: RuleSample| match sample.value {
        Sample::Float(seconds) if seconds.is_finite() => {
            Some((sample.labels.to_builder().remove(METRIC_NAME).build(), (seconds * 1e3).round() as i64))
        }
        _ => None,
    };
    Ok(value.and_then(|found| rule_samples(found.value)).map(|samples| samples.into_iter().filter_map(entry).collect()))
}

/// The start of an alert that was active from `since` until it was last `seen_at`. The time after that does not count.
fn active_at(since: i64, seen_at: i64, hold_ms: i64, slot: i64) -> i64 {
    match hold_ms - (seen_at - since).max(0) {
        ..=0 => since,
        remaining_ms => slot - (hold_ms - remaining_ms.max(GRACE_MS)),
    }
}

/// Finds each alert's series. It may have more labels, because remote write adds the sender's external labels. The
/// closest match wins, and then the oldest.
fn assign(present: &BTreeSet<Labels>, known: &BTreeSet<Labels>, series: impl Iterator<Item = (Labels, i64)>) -> Alerts {
    let name_sets: BTreeSet<Vec<&str>> =
        present.iter().map(|labels| labels.iter().map(|(name, _)| name).collect()).collect();
    let (mut series, mut alerts) =
        (Vec::from_iter(series.filter(|(labels, _)| !known.contains(labels))), Alerts::new());
    series.sort_by_key(|(labels, active_at)| (labels.len(), *active_at));
    for (labels, active_at) in series {
        let reduced = name_sets.iter().map(|names| Labels::from_pairs(names.iter().map(|n| (*n, labels.get(n)))));
        if let Some(alert) = reduced.filter(|alert| present.contains(alert)).max_by_key(Labels::len) {
            alerts.entry(alert).or_insert(AlertTimes { active_at, ..AlertTimes::default() });
        }
    }
    alerts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_series_of_a_known_alert_gives_no_age() {
        let (new, other) = (Labels::from_pairs([("i", "a")]), Labels::from_pairs([("i", "a"), ("severity", "info")]));
        let restored = |known| assign(&BTreeSet::from([new.clone()]), &known, [(other.clone(), 5)].into_iter()).len();
        assert_eq!([BTreeSet::new(), BTreeSet::from([other.clone()])].map(restored), [1, 0]);
    }

    #[test]
    fn a_pending_alert_skips_the_downtime_and_gets_the_grace_period() {
        // `for` is an hour. The alert was last seen at minute 100, and it is minute 120.
        let minute = |since: i64| active_at(since * 60_000, 6_000_000, 3_600_000, 7_200_000) / 60_000;
        assert_eq!([10, 40, 45, 80].map(minute), [10, 40, 70, 100]);
    }
}
