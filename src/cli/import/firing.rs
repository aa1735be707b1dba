//! Finds the alerts that were firing when a Prometheus stopped, in its series `ALERTS` and `ALERTS_FOR_STATE`.
//!
//! *Invariants:* only these series are held and nothing is stored, so the alerts are known long before the history.
//!
//! *Not here:* which rule goes on with an alert (`alerting::ruler::carried_alerts`).

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use super::source::ImportSource;
use metrolith_alerting::ruler::carried_alerts::FiringAlert;
use metrolith_env::memory::Memory;
use metrolith_model::{Labels, METRIC_NAME, TimeRange, is_stale};
use metrolith_rules::alert::{ALERT_STATE, ALERTS, ALERTS_FOR_STATE, AlertState};
use metrolith_transfer::Series;
use metrolith_transfer::tsdb::Subset;

/// Returns the alerts whose last sample in `range` says that they fire.
pub(super) fn find(
    sources: &[Box<dyn ImportSource + '_>],
    range: TimeRange,
    memory: Memory,
) -> anyhow::Result<Vec<FiringAlert>> {
    let takes = |labels: &Labels| [ALERTS, ALERTS_FOR_STATE].contains(&labels.metric());
    let subset = Subset { takes: Some(&takes), memory, ..Subset::default() };
    let mut newest: BTreeMap<Labels, (i64, f64)> = BTreeMap::new();
    for source in sources.iter().filter(|source| !range.is_empty() && source.newest_ms() >= range.start) {
        source.peek(&subset, range, &mut |Series { labels, samples }| {
            if let Some((&t, &value)) = samples.timestamps.last().zip(samples.values.last())
                && newest.get(&labels).is_none_or(|(known, _)| *known < t)
            {
                newest.insert(labels, (t, value));
            }
            ControlFlow::Continue(())
        })?;
    }
    Ok(firing(&newest))
}

fn firing(newest: &BTreeMap<Labels, (i64, f64)>) -> Vec<FiringAlert> {
    let mut alerts = Vec::new();
    for (series, &(seen_at, value)) in newest {
        let labels = series.to_builder().remove(METRIC_NAME).remove(ALERT_STATE).build();
        let for_state = newest.get(&labels.with(METRIC_NAME, ALERTS_FOR_STATE));
        // A restart of Prometheus writes no stale marker. An alert that is pending again has a newer age.
        let is_current = !is_stale(value) && for_state.is_none_or(|(t, _)| *t <= seen_at);
        if is_current && series.metric() == ALERTS && series.get(ALERT_STATE) == AlertState::Firing.as_str() {
            let since = for_state.filter(|(_, seconds)| *seconds > 0.0).map(|(_, seconds)| (seconds * 1e3) as i64);
            alerts.push(FiringAlert { labels, active_at: since.unwrap_or(seen_at), seen_at });
        }
    }
    alerts
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::stale_nan;

    #[test]
    fn an_alert_fires_unless_it_is_pending_resolved_or_restarted() {
        let labels = Labels::from_pairs([("alertname", "A")]);
        let found = |state: &str, sample: (i64, f64)| {
            firing(&BTreeMap::from([
                (labels.with(METRIC_NAME, ALERTS).with(ALERT_STATE, state), sample),
                (labels.with(METRIC_NAME, ALERTS_FOR_STATE), (9000, 2.0)),
            ]))
        };
        assert_eq!(
            found("firing", (9000, 1.0)),
            [FiringAlert { labels: labels.clone(), active_at: 2000, seen_at: 9000 }]
        );
        for (state, sample) in [("pending", (9000, 1.0)), ("firing", (9000, stale_nan())), ("firing", (5000, 1.0))] {
            assert!(found(state, sample).is_empty(), "{state} {sample:?}");
        }
    }
}
