//! Checks each rule decision when a replica of the alerting group applies it: replicas have equal states at equal
//! indexes, a rule group skips no slot without counting it, series go stale exactly once, and alert states follow
//! from the results. A decision is one entry, so it cannot mix results of two evaluations; this is not checked.
//!
//! *Invariants:* the checks read only replica state, and derive stale markers and alert states from it again.
//!
//! *Not here:* whether groups make progress (`rules_make_progress`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use xxhash_rust::xxh3::Xxh3;

use super::super::faults::maybe_crash;
use super::super::world::World;
use metrolith_alerting::GroupKey;
use metrolith_alerting::replicated::owners::Owners;
use metrolith_alerting::replicated::snapshot::encode;
use metrolith_alerting::replicated::state::{Alert, RuleGroup, RuleState, State, StepPosition};
use metrolith_ingest::lag::MAX_LAG_MS;
use metrolith_model::{Labels, stale_nan};
use metrolith_promql::exec::column::Sample;
use metrolith_rules::alert::{AlertState, AlertTiming, Alerts, advance};
use metrolith_rules::file::RuleKind;

/// How early a slot may be decided, in milliseconds: network latency limits the accuracy of clock comparison.
const MAX_EARLY_MS: i64 = 1_000;

/// The value bits of rule samples, by series and timestamp.
pub(in super::super) type RuleSamples = BTreeMap<(Labels, i64), u64>;

/// All decisions so far.
#[derive(Default)]
pub(in super::super) struct Decisions {
    /// For each log index, the first node seen at it and the digest of its state.
    states: BTreeMap<u64, (u64, u64)>,
    /// The state of each rule group after each of its steps.
    groups: BTreeMap<GroupKey, BTreeMap<StepPosition, Arc<RuleGroup>>>,
    /// Decided samples that must be stored by now.
    written: RuleSamples,
    /// The samples of each group's last decision of each step, which may not be stored yet.
    last: BTreeMap<(GroupKey, u32), RuleSamples>,
    /// Samples that may be lost, because the next decision of their step reported that they still waited.
    reported: RuleSamples,
}

impl Decisions {
    /// Checks the state of a replica after it has applied an entry.
    pub(in super::super) fn observe(&mut self, world: &Arc<World>, node: u64, state: &State) {
        if state.applied == 0 {
            return;
        }
        let mut hash = Xxh3::new();
        encode(state).for_each(|piece| hash.update(&piece));
        let digest = hash.digest();
        let (first, expected) = *self.states.entry(state.applied).or_insert((node, digest));
        if expected != digest {
            let details = format!("entry {}: the states of nodes {node} and {first} differ", state.applied);
            world.record_violation("equal_alerting_states", details);
        }
        for (key, group) in &state.groups {
            let steps = self.groups.entry(key.clone()).or_default();
            let Some(at) = group.position.filter(|at| !steps.contains_key(at)) else { continue };
            world.trace.record(&[at.slot as u64, u64::from(at.step)]);
            world.count("step decided");
            let previous =
                steps.insert(at, Arc::clone(group)).or_else(|| steps.range(..at).next_back().map(|d| d.1.clone()));
            if at.slot > world.now_ms() + MAX_EARLY_MS {
                let details = format!("{}: slot {} is decided at {}", key.name, at.slot, world.now_ms());
                world.record_violation("slots_are_not_early", details);
            }
            if let Some(previous) = previous {
                if previous.missed != group.missed {
                    world.count("slots skipped");
                    check_skip(world, key, &previous, group, at);
                    continue;
                }
                check(world, key, &previous, group, at);
            }
            if let Some(last) = self.last.insert((key.clone(), at.step), results(group, at)) {
                let mut errors = group.states_in(at.step).flat_map(|rule| &rule.error);
                match errors.any(|error| error.contains("wait to be stored")) {
                    true => self.reported.extend(last),
                    false => self.written.extend(last),
                }
            }
            if let Some(owner) = Owners::of(state).owner_of(key, &group.definition) {
                let world = Arc::clone(world);
                // Sometimes crash the owner before it receives the reply and writes the results.
                tokio::spawn(async move { maybe_crash(&world, owner.0, 10, "after a decision") });
            }
        }
    }

    /// Returns the samples that every later read must return.
    pub(in super::super) fn written(&self) -> RuleSamples {
        self.written.clone()
    }

    /// Whether a sample was decided with the value `bits`.
    pub(in super::super) fn has(&self, sample: &(Labels, i64), bits: u64) -> bool {
        let all = self.last.values().chain([&self.written, &self.reported]);
        all.into_iter().any(|results| results.get(sample) == Some(&bits))
    }
}

/// Checks that skipping to `at` counted each slot, and abandoned none that had begun.
fn check_skip(world: &World, key: &GroupKey, previous: &RuleGroup, group: &RuleGroup, at: StepPosition) {
    let counted = group.missed as i64 - previous.missed as i64;
    let (next, slot) = (previous.next(key), at.slot - (counted - 1) * group.definition.interval_ms);
    if next != Some(StepPosition { slot, step: 0 }) {
        world.record_violation("no_gap", format!("{}: {counted} slots counted from {next:?} to {at:?}", key.name));
    }
}

/// Checks the position, stale markers and alerts of step `at`, given the group's state before and after it.
fn check(world: &World, key: &GroupKey, previous: &RuleGroup, group: &RuleGroup, at: StepPosition) {
    let next = previous.next(key);
    if next != Some(at) {
        world.record_violation("no_gap", format!("{}: {at:?} was decided, expected {next:?}", key.name));
    }
    let step = group.definition.step(at.step);
    let series_of = |group: &RuleGroup| -> BTreeSet<Labels> {
        step.iter().flat_map(|rule| group.samples_of(*rule)).map(|(labels, _)| labels).collect()
    };
    let expected: Vec<Labels> = series_of(previous).difference(&series_of(group)).cloned().collect();
    // `ended` lists the series that got a stale marker at this step.
    let mut ended: Vec<Labels> = group.states_in(at.step).flat_map(|rule| rule.ended.clone()).collect();
    ended.sort();
    if ended != expected {
        world.record_violation(
            "stale_once",
            format!("{} at {at:?}: {ended:?} went stale, expected {expected:?}", key.name),
        );
    }
    for number in step {
        let RuleKind::Alert(rule) = &group.definition.group.rules[number].kind else { continue };
        let state = &group.rules[number];
        if state.error.is_some() {
            continue;
        }
        let mut times = times_before(previous, number, at.slot, state);
        let is_present = |alert: &&metrolith_alerting::replicated::state::Alert| {
            alert.times.is_active() && alert.times.keep_firing_since.is_none()
        };
        let present = state.alerts.iter().filter(|(_, alert)| is_present(alert)).map(|(labels, _)| labels.clone());
        let timing = AlertTiming {
            hold_ms: rule.hold_ms,
            keep_firing_ms: rule.keep_firing_ms,
            limit: group.definition.group.limit,
        };
        let held = held_alerts(previous, &times, at.slot, state);
        let outcome = advance(&mut times, &present.collect(), at.slot, timing);
        times.extend(held);
        if outcome.is_err() || times != state.alert_times() {
            let (name, actual) = (&rule.name, state.alert_times());
            world.record_violation(
                "alerts_match_results",
                format!("{name} at {at:?}: alerts are {actual:?}, expected {times:?}"),
            );
        }
    }
}

/// After a long outage, the owner may keep absent alerts. Only the start of their absence is recorded then, and once.
/// At a slot that may still lie in the outage, not even that is.
fn held_alerts(before: &RuleGroup, times: &Alerts, slot: i64, current: &RuleState) -> Alerts {
    let mut held = times.clone();
    held.retain(|labels, times| {
        let Some(gap) = before.gap.filter(|gap| gap.to - gap.from > MAX_LAG_MS) else { return false };
        let Some(alert) = current.alerts.get(labels).filter(|_| times.is_active()) else { return false };
        let is_in_outage = slot < gap.to + MAX_LAG_MS + before.definition.interval_ms;
        if !(is_in_outage && alert.times == *times) {
            times.keep_firing_since.get_or_insert(slot);
        }
        alert.times == *times
    });
    held
}

/// Returns a rule's alert times before an evaluation.
///
/// After a long outage, queries may miss samples until senders catch up. The owner may then postpone a pending alert by
/// adding the time since the previous slot to its `active_at`. If `current` shows that shift, the result has it too.
fn times_before(before: &RuleGroup, rule: usize, slot: i64, current: &RuleState) -> Alerts {
    let last_slot = before.rules[rule].evaluated_at.max(before.gap.map(|gap| gap.to));
    let unobserved_ms = last_slot
        .filter(|_| before.gap.is_some_and(|gap| gap.to - gap.from > MAX_LAG_MS))
        .map(|last_slot| slot - last_slot);
    let times_of = |(labels, alert): (&Labels, &Alert)| {
        let mut times = alert.times;
        let shifted_active_at = unobserved_ms
            .map(|unobserved_ms| times.active_at + unobserved_ms)
            .filter(|_| times.state() == AlertState::Pending);
        if shifted_active_at.is_some()
            && current.alerts.get(labels).map(|current| current.times.active_at) == shifted_active_at
        {
            times.active_at = shifted_active_at.unwrap_or_default();
        }
        (labels.clone(), times)
    };
    before.alerts_before(rule).iter().map(times_of).collect()
}

/// Returns the samples of a step. If two rules produce the same series, the first wins.
fn results(group: &RuleGroup, at: StepPosition) -> RuleSamples {
    let (mut results, t) = (RuleSamples::new(), at.slot - group.definition.query_offset_ms);
    for number in group.definition.step(at.step) {
        let rule = &group.rules[number];
        if rule.written_t != Some(t) {
            continue;
        }
        let ended = rule.ended.iter().map(|labels| (labels.clone(), Sample::Float(stale_nan())));
        for (labels, sample) in group.samples_of(number).into_iter().chain(ended) {
            if let Sample::Float(v) = sample {
                results.entry((labels, t)).or_insert(v.to_bits());
            }
        }
    }
    results
}
