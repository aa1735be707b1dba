//! The problems of rule groups.
//!
//! *Not here:* when a problem fires (`builtin`).

use std::time::Duration;

use crate::replicated::definition::GroupKey;
use crate::replicated::state::RuleGroup;
use metrolith_env::problems::Problem;
use metrolith_env::problems::kinds::{Kind, RULE_FAILING, RULE_GROUP_BEHIND};

/// How long an evaluation may wait for the senders.
const SENDER_WAIT_MS: i64 = 60_000;
/// A rule must fail twice in a row, unless that takes longer than this.
const MAX_FAILURE_HOLD_MS: i64 = 10 * 60_000;
/// An outage skips slots once or twice. A slow group does so again and again.
const MIN_SKIPS: u32 = 3;
/// Skips belong together if they are at most this many evaluations apart.
const MAX_EVALUATIONS_BETWEEN_SKIPS: i64 = 5;

fn group_problem(kind: &'static Kind, start: &str, key: &GroupKey) -> Problem {
    let (group, tenant) = (key.label(), &key.tenant);
    let problem = Problem::new(kind, format!("{start} {group} (tenant {tenant})."));
    problem.of(tenant).labelled(&[("tenant", tenant.as_str()), ("rule_group", &group)])
}

/// `hold` is `builtin_alerts_for`.
pub(super) fn failing_rules(hold: Duration, key: &GroupKey, group: &RuleGroup) -> Option<Problem> {
    let rules = group.definition.group.rules.iter().zip(&group.rules);
    let mut failed = rules.filter_map(|(rule, state)| Some((rule.name(), state.error.as_ref()?)));
    let (name, error) = failed.next()?;
    let detail = format!("{} of {} rules fail. {name}: {error}", 1 + failed.count(), group.rules.len());
    let two_failures_ms = (group.definition.interval_ms * 3 / 2).min(MAX_FAILURE_HOLD_MS);
    let problem = group_problem(&RULE_FAILING, "Rules fail in", key).because(detail);
    Some(problem.fires_after(hold.max(Duration::from_millis(two_failures_ms.unsigned_abs()))))
}

/// What this node has seen of a group's progress.
pub(super) struct GroupProgress {
    first_seen: i64,
    missed: u64,
    /// The length, start and end of the latest series of skips.
    skips: u32,
    first_skip: i64,
    last_skip: i64,
}

impl GroupProgress {
    /// Earlier skips count as one at `now`, so that an open alert survives a restart.
    pub(super) fn new(now: i64) -> Self {
        Self { first_seen: now, missed: 0, skips: 0, first_skip: now, last_skip: now }
    }

    /// Returns a problem if the group is not evaluated, or keeps skipping slots.
    pub(super) fn observe(&mut self, hold: Duration, key: &GroupKey, group: &RuleGroup, now: i64) -> Option<Problem> {
        let (interval_ms, hold_ms) = (group.definition.interval_ms, hold.as_millis() as i64);
        let duration_ms = || (group.rules.iter().map(|rule| rule.duration_us).sum::<u64>() / 1000) as i64;
        let max_pause_ms = || hold_ms.max(MAX_EVALUATIONS_BETWEEN_SKIPS * interval_ms.max(duration_ms()));
        if self.skips > 0 && now - self.last_skip > max_pause_ms() {
            self.skips = 0;
        }
        // The slots of an outage say nothing of the group's speed.
        let is_in_outage = group.gap.zip(group.position).is_some_and(|(gap, last)| gap.to == last.slot);
        if group.missed > std::mem::replace(&mut self.missed, group.missed) && !is_in_outage {
            self.first_skip = if self.skips == 0 { now } else { self.first_skip };
            (self.skips, self.last_skip) = (self.skips.saturating_add(1), now);
        }
        let behind = || group_problem(&RULE_GROUP_BEHIND, "Evaluations are late or skipped in", key);
        let skipping = || behind().because("The group skips evaluations. Split it or raise its interval.");
        if self.skips >= MIN_SKIPS && self.last_skip - self.first_skip >= hold_ms {
            return Some(skipping().after(Duration::ZERO).fires_after(Duration::ZERO));
        }
        // A group may also be ahead, of a clock that was set back.
        let age_ms = (now - group.position.map_or(self.first_seen, |position| position.slot)).abs();
        if age_ms > 2 * interval_ms + SENDER_WAIT_MS {
            return Some(behind().because(format!("The group has not been evaluated for {} s.", age_ms / 1000)));
        }
        // A few skips keep an alert firing, but fire none.
        (self.skips > 0).then(|| skipping().about("a few").after(Duration::MAX).fires_after(Duration::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::super::test_group;
    use super::*;

    /// The hold time of a group's problem after a history of (time in seconds, last slot in seconds, missed slots).
    fn hold_after(history: &[(i64, i64, u64)]) -> Option<Duration> {
        let (minute, mut progress, mut hold) = (Duration::from_secs(60), GroupProgress::new(0), None);
        for (now, slot, missed) in history {
            let (key, mut group) = test_group::at_slot(slot * 1000);
            group.missed = *missed;
            hold =
                progress.observe(minute, &key, &group, now * 1000).map(|problem| problem.alert_hold.unwrap_or(minute));
        }
        hold
    }

    #[test]
    fn a_group_is_behind_if_it_is_stuck_or_keeps_skipping_slots() {
        assert_eq!(hold_after(&[(75, 0, 0)]), None, "it waits for the senders");
        assert_eq!(hold_after(&[(90, 0, 0)]), Some(Duration::from_secs(60)));
        assert_eq!(hold_after(&[(0, 0, 1), (30, 30, 2), (60, 60, 3)]), Some(Duration::ZERO));
        assert_eq!(hold_after(&[(0, 0, 1), (30, 30, 2), (60, 60, 3), (130, 130, 3)]), None);
        assert_eq!(hold_after(&[(0, 0, 50), (10, 10, 51), (65, 60, 51)]), Some(Duration::MAX), "one outage");
    }
}
