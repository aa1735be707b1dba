//! Keeps new rules from starting until the node has imported the part of Prometheus' history that they read.
//!
//! *Invariants:* a rule that waits stays unevaluated, so its alerts can still get their age. A rule
//! that has started never waits. No rule waits for history longer than its own range, whatever becomes of the import.
//!
//! *Not here:* the import (`cli::import::automatic`), the ages (`for_state`).

use std::collections::BTreeSet;

use super::for_state;
use crate::alerting::notify::of_tenant;
use crate::alerting::replicated::client::Client;
use crate::alerting::replicated::definition::GroupKey;
use crate::alerting::replicated::liveness::Liveness;
use crate::alerting::replicated::state::{RuleGroup, RuleState, StepPosition};
use crate::config::live::{ImportProgress, LiveConfig};
use crate::model::time::LOOKBACK_MS;
use crate::rules::compiled::CompiledRule;
use crate::rules::file::RuleKind;
use crate::rules::inputs;

/// For this long after the import, rules still start in the order of their dependencies.
const SETTLING_MS: i64 = 5 * 60_000;
/// A rule that has waited this long counts as failing, so that the operator hears of it.
const PATIENCE_MS: i64 = 60 * 60_000;

/// What the rules of a group lack at one step.
pub(super) struct AwaitedHistory {
    progress: ImportProgress,
    at: StepPosition,
    offset_ms: i64,
    /// Since the start of this process, because an import that has failed is tried again at every start.
    waited_ms: i64,
    /// Targets may not have been scraped yet. Prometheus too restores ages only at the second evaluation.
    is_first_slot: bool,
    /// The metrics of the recording rules that have not started.
    unrecorded: BTreeSet<String>,
}

impl AwaitedHistory {
    /// `None` if no import concerns the group. Call it before the queries, which miss what is stored while they run.
    pub(super) fn of(
        config: &LiveConfig,
        liveness: &Liveness,
        client: &Client,
        (key, group): (&GroupKey, &RuleGroup),
        at: StepPosition,
    ) -> Option<Self> {
        let (progress, definition) = (config.import_progress()?, &group.definition);
        let is_over = progress.ended_ms.is_some_and(|ended_ms| at.slot > ended_ms + SETTLING_MS);
        if is_over || !definition.tenants_read(key).contains(&progress.tenant) {
            return None;
        }
        let waited_ms = (at.slot - liveness.started_ms()).max(0);
        let is_first_slot = waited_ms < definition.interval_ms;
        let mut unrecorded: BTreeSet<String> = unrecorded_by(group).collect();
        let state = client.state.read();
        for (_, other) in of_tenant(&state.groups, &progress.tenant).filter(|(other, _)| *other != key) {
            // The readers of a slower group expect old results, and those are in the history.
            if other.definition.interval_ms <= LOOKBACK_MS {
                unrecorded.extend(unrecorded_by(other));
            }
        }
        Some(Self { progress, at, offset_ms: definition.query_offset_ms, waited_ms, is_first_slot, unrecorded })
    }

    pub(super) fn waited_ms(&self) -> i64 {
        self.waited_ms
    }

    /// Discards the results of the rules that must wait.
    pub(super) fn hold(&self, group: &RuleGroup, rules: &[CompiledRule], results: &mut [RuleState]) {
        for (rule, result) in group.definition.step(self.at.step).into_iter().zip(results) {
            let before = &group.rules[rule];
            if is_unstarted(before) && self.lacks_input(&rules[rule]) {
                let is_overdue = self.waited_ms() > PATIENCE_MS;
                let error = is_overdue.then(|| "it waits for the import of Prometheus' data: see the log".to_owned());
                *result = RuleState { error, ..before.clone() };
            }
        }
    }

    fn lacks_input(&self, rule: &CompiledRule) -> bool {
        // Waiting for an age any longer than `for` would only delay the alert.
        let hold_ms = rule.alert.as_ref().map(|alert| alert.timing.hold_ms).filter(|ms| *ms >= for_state::GRACE_MS);
        let age_ms = hold_ms.map(|ms| ms.min(for_state::TOLERANCE_MS));
        let range_ms = inputs::lookback_ms(&rule.query).saturating_add(self.offset_ms + LOOKBACK_MS);
        let reach_ms = age_ms.max((!rule.selector_hashes.is_empty()).then_some(range_ms));
        let selectors = rule.query.post_order(rule.query.root).into_iter().filter_map(|id| rule.query.selector(id));
        let mut metrics = selectors.filter_map(|selector| selector.name.as_deref());
        reach_ms.is_some_and(|ms| self.at.slot.saturating_sub(ms) < self.progress.missing_until_ms)
            || (age_ms.is_some() && self.is_first_slot)
            || metrics.any(|name| name != &*rule.name && self.unrecorded.contains(name))
    }
}

fn is_unstarted(rule: &RuleState) -> bool {
    rule.evaluated_at.is_none() && for_state::may_restore(rule)
}

fn unrecorded_by(group: &RuleGroup) -> impl Iterator<Item = String> {
    let rules = group.definition.group.rules.iter().zip(&group.rules);
    rules
        .filter(|(rule, state)| matches!(rule.kind, RuleKind::Record(_)) && is_unstarted(state))
        .map(|(rule, _)| rule.name().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::TenantId;
    use crate::promql::ParseOptions;
    use crate::rules::file::{FileOptions, read_group};

    #[test]
    fn a_rule_waits_only_for_what_it_reads() {
        for (rule, stored_minutes, waits) in [
            ("alert: Watchdog, expr: vector(1)", 0, false),
            ("alert: A, expr: up", 4, true),
            ("alert: A, expr: up", 5, false),
            ("alert: A, expr: up, for: 1d", 59, true),
            ("alert: A, expr: up, for: 1d", 60, false),
            ("record: r, expr: 'rate(x[1h] offset 1h)'", 119, true),
            ("record: r, expr: 'rate(x[1h] offset 1h)'", 125, false),
            ("alert: A, expr: absent(daily)", 125, true),
            ("record: daily, expr: daily or x", 125, false),
        ] {
            let group = read_group(&format!("{{name: g, rules: [{{{rule}}}]}}"), FileOptions::default()).unwrap();
            let rules = CompiledRule::compile_group(&group, ParseOptions::default()).unwrap();
            let awaited = AwaitedHistory {
                progress: ImportProgress {
                    tenant: TenantId::anonymous(),
                    started_ms: 0,
                    missing_until_ms: 0,
                    ended_ms: None,
                },
                at: StepPosition { slot: stored_minutes * 60_000, step: 0 },
                offset_ms: 0,
                waited_ms: 0,
                is_first_slot: false,
                unrecorded: BTreeSet::from(["daily".to_owned()]),
            };
            assert_eq!(awaited.lacks_input(&rules[0]), waits, "{rule} with {stored_minutes} minutes");
        }
    }
}
