//! The rule groups that this node owns, and which of their alerts are due.
//!
//! *Invariants:* a group's state never goes back. A firing alert is due well before it expires, even if its group is
//! not evaluated. Alerts that have only ever been pending are never due.
//!
//! *Not here:* sending (`queue`).

use std::collections::HashMap;
use std::sync::Arc;

use super::notification::{AlertKey, Notification, RESEND_MS, Templates, generator_url, with_checked_tenant};
use crate::replicated::alert::Alert;
use crate::replicated::definition::GroupKey;
use crate::replicated::state::{RuleGroup, RuleState};
use metrolith_model::Labels;
use metrolith_rules::alert::AlertState;
use metrolith_rules::compiled::CompiledRule;

/// Leaves a resend to an evaluation that is only a little late.
const OVERDUE_MARGIN_MS: i64 = 5_000;

/// When an alert was last queued.
#[derive(Clone, Copy)]
struct QueuedAt {
    slot: i64,
    time: i64,
}

/// The latest decided state of an owned group.
pub(super) struct TrackedGroup {
    key: Arc<GroupKey>,
    group: Arc<RuleGroup>,
    rules: Arc<Vec<CompiledRule>>,
    /// By rule.
    queued: Vec<HashMap<Labels, QueuedAt>>,
    /// Alerts that were resolved up to this slot are inherited.
    inherited_until: i64,
    /// On a lone node, the last slot that the cluster has decided, if that is recent.
    decided_until: Option<i64>,
}

impl TrackedGroup {
    /// Also returns the alerts that are due. That is all of them, because their last sending may be long ago.
    pub(super) fn new(
        key: &GroupKey,
        group: &Arc<RuleGroup>,
        rules: &Arc<Vec<CompiledRule>>,
        now: i64,
    ) -> (Self, Vec<AlertKey>) {
        let mut tracked = Self {
            key: Arc::new(key.clone()),
            group: Arc::clone(group),
            rules: Arc::clone(rules),
            queued: vec![HashMap::new(); group.rules.len()],
            inherited_until: group.position.map_or(now, |position| position.slot),
            decided_until: None,
        };
        let due = (0..group.rules.len()).flat_map(|rule| tracked.take_due(rule, now)).collect();
        (tracked, due)
    }

    /// For a lone node, which goes on from the state `decided`. No alert is due before [`Self::advance`].
    pub(super) fn lone(key: &GroupKey, decided: &RuleGroup, rules: &Arc<Vec<CompiledRule>>, is_recent: bool) -> Self {
        let decided_until = decided.position.map(|last| last.slot).filter(|_| is_recent);
        let empty = RuleGroup { rules: vec![RuleState::default(); decided.rules.len()], ..decided.clone() };
        Self { decided_until, ..Self::new(key, &Arc::new(empty), rules, 0).0 }
    }

    /// Stops sending the alerts that are not `wanted`. It gets the index of their rule.
    pub(super) fn retain(&mut self, wanted: impl Fn(usize, &Labels) -> bool) {
        for (rule, state) in Arc::make_mut(&mut self.group).rules.iter_mut().enumerate() {
            state.alerts.retain(|labels, _| wanted(rule, labels));
        }
    }

    pub(super) fn is_older_than(&self, group: &RuleGroup) -> bool {
        (self.group.version, self.group.position) < (group.version, group.position)
    }

    /// The compiled rules, if they are those of `group`.
    pub(super) fn rules_of(&self, group: &RuleGroup) -> Option<Arc<Vec<CompiledRule>>> {
        (self.group.version == group.version).then(|| Arc::clone(&self.rules))
    }

    /// Moves on to a later state, and returns the alerts that are due.
    pub(super) fn advance(
        &mut self,
        group: &Arc<RuleGroup>,
        rules: &Arc<Vec<CompiledRule>>,
        now: i64,
    ) -> Vec<AlertKey> {
        if !self.is_older_than(group) {
            return Vec::new();
        }
        if self.group.version != group.version {
            let (redefined, due) = Self::new(&self.key, group, rules, now);
            *self = redefined;
            return due;
        }
        let before = std::mem::replace(&mut self.group, Arc::clone(group));
        // A rule that waits for an import gets alerts without an evaluation.
        let has_changed = |rule: &usize| {
            let (old, new) = (&before.rules[*rule], &group.rules[*rule]);
            let [old_times, new_times] = [old, new].map(|state| state.alerts.values().map(|alert| alert.times));
            old.evaluated_at != new.evaluated_at || !old_times.eq(new_times)
        };
        (0..group.rules.len()).filter(has_changed).flat_map(|rule| self.take_due(rule, now)).collect()
    }

    fn take_due(&mut self, rule: usize, now: i64) -> Vec<AlertKey> {
        let (state, queued) = (&self.group.rules[rule], &mut self.queued[rule]);
        let (slot, mut due) = (state.evaluated_at.unwrap_or(self.inherited_until), Vec::new());
        for (labels, alert) in &state.alerts {
            let last = queued.get(labels).map(|at| at.slot);
            // The majority may have resolved an alert that a lone node does not see.
            let is_unseen = alert.times.keep_firing_since.is_some() && is_prolonged(alert, self.decided_until);
            if is_due(alert, last, slot) && !(is_unseen && last.is_some()) {
                queued.insert(labels.clone(), QueuedAt { slot, time: now });
                due.push(AlertKey::Rule { group: Arc::clone(&self.key), rule, labels: labels.clone() });
            }
        }
        if queued.len() > state.alerts.len() {
            queued.retain(|labels, _| state.alerts.contains_key(labels));
        }
        due
    }

    /// Returns the firing alerts that no evaluation has resent in time.
    pub(super) fn take_overdue(&mut self, now: i64) -> Vec<AlertKey> {
        let (limit_ms, mut due) = (RESEND_MS + self.group.definition.interval_ms + OVERDUE_MARGIN_MS, Vec::new());
        for (rule, (state, queued)) in self.group.rules.iter().zip(&mut self.queued).enumerate() {
            let expires = |alert: &Alert| is_firing(alert) && !is_prolonged(alert, self.decided_until);
            for (labels, _) in state.alerts.iter().filter(|(_, alert)| expires(alert)) {
                if let Some(at) = queued.get_mut(labels).filter(|at| now - at.time > limit_ms) {
                    at.time = now;
                    due.push(AlertKey::Rule { group: Arc::clone(&self.key), rule, labels: labels.clone() });
                }
            }
        }
        due
    }

    pub(super) fn fired_alerts(&self) -> Vec<FiredAlert> {
        fired_alerts(&self.key, &self.group)
    }

    /// Returns `None` if the alert is gone or has not fired.
    pub(super) fn notification(&self, rule: usize, labels: &Labels, external_url: &str) -> Option<Notification> {
        let (state, definition, tenant) = (self.group.rules.get(rule)?, &self.group.definition, &self.key.tenant);
        let alert = state.alerts.get(labels)?;
        let key = AlertKey::Rule { group: Arc::clone(&self.key), rule, labels: labels.clone() };
        let fired_at = alert.times.fired_at?;
        let link = generator_url(external_url, &definition.group.rules[rule].expr, tenant, labels, fired_at);
        let templates = Templates {
            tenant: tenant.clone(),
            definition: Arc::clone(definition),
            rules: Arc::clone(&self.rules),
            rule,
            alert: alert.clone(),
            slot: state.evaluated_at.unwrap_or(self.inherited_until),
        };
        Some(Notification {
            resolved_at: alert.times.resolved_at,
            is_inherited: alert.times.resolved_at.is_some_and(|at| at <= self.inherited_until),
            is_prolonged: is_prolonged(alert, self.decided_until),
            templates: Some(templates),
            ..Notification::new(key, with_checked_tenant(labels, tenant, definition), fired_at, link)
        })
    }
}

/// An alert that fires or was resolved recently.
pub(super) struct FiredAlert {
    pub key: AlertKey,
    /// Before relabelling.
    pub labels: Labels,
    pub is_firing: bool,
}

pub(super) fn fired_alerts(key: &Arc<GroupKey>, group: &RuleGroup) -> Vec<FiredAlert> {
    let mut fired = Vec::new();
    for (rule, state) in group.rules.iter().enumerate() {
        fired.extend(state.alerts.iter().filter(|(_, alert)| has_fired(alert)).map(|(labels, alert)| FiredAlert {
            key: AlertKey::Rule { group: Arc::clone(key), rule, labels: labels.clone() },
            labels: with_checked_tenant(labels, &key.tenant, &group.definition),
            is_firing: is_firing(alert),
        }));
    }
    fired
}

fn is_firing(alert: &Alert) -> bool {
    alert.times.state() == AlertState::Firing
}

/// Whether a lone node has the alert from the cluster.
fn is_prolonged(alert: &Alert, decided_until: Option<i64>) -> bool {
    alert.times.fired_at.zip(decided_until).is_some_and(|(at, until)| at <= until)
}

fn has_fired(alert: &Alert) -> bool {
    alert.times.fired_at.is_some()
}

/// Whether an alert, last queued at slot `last`, must be queued again now that `slot` is decided.
fn is_due(alert: &Alert, last: Option<i64>, slot: i64) -> bool {
    let is_new = |at: Option<i64>| at.is_some_and(|at| last.is_none_or(|last| at > last));
    // Firing again also counts as a change.
    let has_changed = is_new(alert.times.resolved_at) || is_new(alert.times.fired_at);
    has_fired(alert) && (has_changed || last.is_none_or(|last| last + RESEND_MS < slot))
}

#[cfg(test)]
mod tests {
    use super::super::test_group;
    use super::*;
    use metrolith_promql::ParseOptions;
    use metrolith_promql::exec::column::Sample;
    use metrolith_rules::alert::AlertTimes;

    #[test]
    fn a_firing_alert_is_resent_at_a_takeover_and_while_its_group_is_stuck() {
        let (key, mut group) = test_group::at_slot(0);
        let times = AlertTimes { fired_at: Some(0), ..AlertTimes::default() };
        let alert = Alert::new(times, Labels::empty(), Sample::Float(1.0));
        group.rules[0].alerts.insert(Labels::empty(), alert);
        let rules = Arc::new(CompiledRule::compile_group(&group.definition.group, ParseOptions::default()).unwrap());
        let (mut tracked, due) = TrackedGroup::new(&key, &Arc::new(group), &rules, 0);
        assert_eq!(due.len(), 1);
        tracked.advance(&Arc::new(test_group::at_slot(-10_000).1), &rules, 0);
        let resent: Vec<i64> = (0..240).filter(|second| !tracked.take_overdue(second * 1000).is_empty()).collect();
        assert_eq!(resent, [76, 152, 228], "the older state without the alert is ignored");
    }

    #[test]
    fn a_lone_node_prolongs_only_recent_alerts_of_the_cluster_and_sends_an_unseen_one_once() {
        for (is_recent, expected) in [(true, [1, 0]), (false, [1, 1])] {
            let (key, mut group) = test_group::at_slot(0);
            let rules = CompiledRule::compile_group(&group.definition.group, ParseOptions::default());
            let rules = Arc::new(rules.unwrap());
            let mut tracked = TrackedGroup::lone(&key, &group, &rules, is_recent);
            let times = AlertTimes { fired_at: Some(0), keep_firing_since: Some(1), ..AlertTimes::default() };
            group.rules[0].alerts.insert(Labels::empty(), Alert::new(times, Labels::empty(), Sample::Float(1.0)));
            let due = [10_000, 200_000].map(|slot| {
                group.position.as_mut().unwrap().slot = slot;
                group.rules[0].evaluated_at = Some(slot);
                tracked.advance(&Arc::new(group.clone()), &rules, slot).len()
            });
            assert_eq!(due, expected);
            assert_eq!(tracked.notification(0, &Labels::empty(), "").unwrap().is_prolonged, is_recent);
        }
    }

    #[test]
    fn an_alert_of_a_rule_that_is_not_evaluated_yet_is_sent_once_and_then_resent() {
        let (key, mut group) = test_group::at_slot(0);
        group.rules[0].evaluated_at = None;
        let rules = Arc::new(CompiledRule::compile_group(&group.definition.group, ParseOptions::default()).unwrap());
        let (mut tracked, _) = TrackedGroup::new(&key, &Arc::new(group.clone()), &rules, 0);
        let times = AlertTimes { fired_at: Some(0), ..AlertTimes::default() };
        group.rules[0].alerts.insert(Labels::empty(), Alert::new(times, Labels::empty(), Sample::Float(1.0)));
        for (slot, due) in [(10_000, 1), (20_000, 0)] {
            group.position.as_mut().unwrap().slot = slot;
            assert_eq!(tracked.advance(&Arc::new(group.clone()), &rules, slot).len(), due);
        }
        assert_eq!(tracked.take_overdue(90_000).len(), 1);
    }

    #[test]
    fn changes_are_sent_at_once_and_resent_every_minute() {
        let due = |fired: Option<i64>, resolved: Option<i64>, last: Option<i64>, slot: i64| {
            let times = AlertTimes { active_at: 0, fired_at: fired, keep_firing_since: None, resolved_at: resolved };
            is_due(&Alert::new(times, Labels::empty(), Sample::Float(1.0)), last, slot)
        };
        assert!(!due(None, None, None, 5_000), "it is pending");
        assert!(due(Some(5_000), None, None, 5_000) && !due(Some(5_000), None, Some(5_000), 65_000));
        assert!(due(Some(5_000), None, Some(5_000), 65_001), "it is still firing");
        assert!(
            due(Some(5_000), Some(10_000), Some(5_000), 10_000)
                && !due(Some(5_000), Some(10_000), Some(10_000), 15_000)
        );
        assert!(due(Some(20_000), None, Some(10_000), 20_000), "it fires again");
        let pending_again =
            AlertTimes { active_at: 15_000, fired_at: Some(5_000), keep_firing_since: None, resolved_at: Some(10_000) };
        let pending_again = Alert::new(pending_again, Labels::empty(), Sample::Float(1.0));
        assert_eq!(pending_again.times.state(), AlertState::Pending);
        assert!(
            is_due(&pending_again, Some(5_000), 15_000) && !is_due(&pending_again, Some(10_000), 15_000),
            "it was resolved before"
        );
    }
}
