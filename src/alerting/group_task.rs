//! The owner's evaluation loop for one rule group.
//!
//! *Terms:* an *outage* is a period in which no node had all shards available. A *part* is a piece of a step's results
//! that is proposed as an entry of its own (`parts`). *Cluster time* is the time that the nodes agree on.
//!
//! *Flow:*
//! 1. Wait for the next slot. Skip slots that are too old or fall in an outage.
//! 2. Evaluate a step, propose the results, and write them once they are decided.
//! 3. After the last step of the newest slot, queue notifications.
//!
//! *Invariants:* the loop starts by reading the state and rewriting the samples of the last decision, because the
//! previous owner may have died before writing them. It restarts after a rejection or a lost reply. It can be aborted
//! at any point.
//!
//! *Not here:* choosing the owner (`owners`, `ruler`).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;

use super::client::Client;
use super::command::{Decide, DecisionBase, SkipSlots};
use super::definition::GroupKey;
use super::evaluation::RuleEvaluator;
use super::liveness::Liveness;
use super::metrics::Metrics;
use super::notify::Notifier;
use super::state::{CommandRejection, RuleGroup, RuleState, StepPosition};
use super::writer::RuleResultWriter;
use crate::env::{Clock, rng};
use crate::error::Error;
use crate::meta::protocol;
use crate::promql::ParseOptions;
use crate::rules::compiled::CompiledRule;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// While waiting for a slot, wake at multiples of this, because cluster time may be corrected in the meantime.
const MAX_SLEEP_MS: i64 = 10_000;
/// The start of an evaluation is rounded up to a multiple of `interval / START_ALIGNMENT_DIVISOR`. Groups then share
/// wake-ups and log syncs, which dominate the cost of a small group.
const START_ALIGNMENT_DIVISOR: i64 = 30;
/// Limits the delay that this alignment adds to a group with a long interval.
const MAX_START_ALIGNMENT_MS: i64 = 1000;
/// How often to check for a fresh pulse once a slot is due.
const PULSE_POLL_INTERVAL_MS: i64 = 100;
/// A group that is further behind than this skips to its newest slot instead of catching up.
const MAX_CATCH_UP_MS: i64 = 10 * 60_000;
/// The slots of an outage are skipped, except those in its last `OUTAGE_TOLERANCE_MS`. Remote-write senders deliver the
/// samples from an outage late, so queries at the skipped slots would find nothing.
const OUTAGE_TOLERANCE_MS: i64 = 10_000;
/// Time allowed after an outage for senders to deliver their backlog.
const SENDER_GRACE_MS: i64 = 10_000;

/// An evaluation that is this late logs a warning.
const LAG_WARNING_MS: i64 = 60_000;

/// Size limit for the results of a step.
const MAX_RESULT_BYTES: usize = 512 << 20;
/// The limit until all nodes support parts.
const MAX_UNSPLIT_RESULT_BYTES: usize = 32 << 20;

/// Results above this size are split into parts of this size.
pub(crate) const PART_BYTES: usize = 1 << 20;

/// The dependencies shared by all rule group tasks.
pub struct RulerContext {
    pub client: Client,
    pub liveness: Arc<Liveness>,
    pub evaluator: Arc<RuleEvaluator>,
    pub writer: RuleResultWriter,
    pub notifier: Arc<Notifier>,
    /// Provides cluster time.
    pub clock: Arc<dyn Clock>,
    pub parse: ParseOptions,
    /// Signals that groups were added, changed or removed.
    pub redefined: watch::Sender<()>,
    pub metrics: Metrics,
    /// The size above which results are split, normally [`PART_BYTES`].
    pub part_bytes: usize,
}

/// A function that evaluates a group until it is deleted.
pub(crate) type GroupRunner = fn(Arc<RulerContext>, GroupKey) -> BoxFuture<'static, ()>;

/// Evaluates a group until it is deleted. The future can be dropped at any point.
pub(crate) fn run_group(context: Arc<RulerContext>, key: GroupKey) -> BoxFuture<'static, ()> {
    async move {
        while let Some((group, rules)) = context.load_group(&key).await {
            // `position` is the group's last decided step.
            if let Some(last) = group.position {
                context.writer.write(&key, &group, last).await;
            }
            context.evaluate_from(&key, group, &rules).await;
        }
    }
    .boxed()
}

impl RulerContext {
    /// Reads the latest state of a group and compiles its rules. Returns `None` if the group was deleted.
    pub(crate) async fn load_group(&self, key: &GroupKey) -> Option<(Arc<RuleGroup>, Arc<Vec<CompiledRule>>)> {
        loop {
            if let Err(e) = self.client.barrier().await {
                tracing::debug!(group = key.label(), error = %e, "cannot read the rule group's state yet");
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            let group = self.client.state.group(key)?;
            match CompiledRule::compile_group(&group.definition.group, self.parse) {
                Ok(rules) => {
                    let rules = Arc::new(rules);
                    self.notifier.track(key, &group, &rules);
                    return Some((group, rules));
                }
                Err(reason) => {
                    tracing::error!(group = key.label(), reason, "rules cannot be evaluated by this release");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Evaluates from a freshly read state until that state is outdated. Backs off after a failure.
    pub(crate) async fn evaluate_from(&self, key: &GroupKey, group: Arc<RuleGroup>, rules: &Arc<Vec<CompiledRule>>) {
        if !self.run_steps(key, group, rules).await {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Evaluates and proposes consecutive steps. Returns `false` if it stopped because of a failure.
    async fn run_steps(&self, key: &GroupKey, mut group: Arc<RuleGroup>, rules: &Arc<Vec<CompiledRule>>) -> bool {
        let (grid, mut write_errors, mut warned_lag_ms) = (key.grid(&group.definition), BTreeMap::new(), None);
        loop {
            let first = || StepPosition { slot: grid.after(grid.slot_at(self.clock.now_ms())), step: 0 };
            let at = group.next(key).unwrap_or_else(first);
            if !self.wait_for_slot(key, &group, at).await {
                return true;
            }
            let base = DecisionBase { key: key.clone(), version: group.version, position: group.position };
            if let Some(to) = self.last_slot_to_skip(key, &group, at) {
                tracing::warn!(group = key.label(), from = at.slot, to, "skipping rule evaluations");
                return matches!(self.client.propose(&SkipSlots { base, to }).await, Ok(Ok(())));
            }
            let results = match self.evaluator.step(key, &group, rules, at).await {
                Ok(results) => with_write_errors(results, group.definition.step(at.step), &write_errors),
                Err(e) => {
                    tracing::debug!(group = key.label(), slot = at.slot, error = %e, "rules cannot be evaluated yet");
                    return false;
                }
            };
            let mut decision = Decide::new(base.clone(), &group, at, &results);
            let mut results = results;
            let max_bytes = if self.supports_parts() { MAX_RESULT_BYTES } else { MAX_UNSPLIT_RESULT_BYTES };
            if decision.bytes() > max_bytes {
                results =
                    group.failed_results(at, &format!("the results of this step take more than {max_bytes} bytes"));
                decision = Decide::new(base, &group, at, &results);
            }
            match self.propose_decision(&decision).await {
                Ok(Ok(())) => {}
                Ok(Err(rejection)) => {
                    tracing::debug!(group = key.label(), slot = at.slot, refusal = %rejection, "rule results were rejected");
                    return false;
                }
                Err(e) => {
                    tracing::debug!(group = key.label(), slot = at.slot, error = %e, "cannot propose rule results");
                    return false;
                }
            }
            let decided = Arc::new(group.with_decision(at, results));
            let before = std::mem::replace(&mut group, decided);
            log_failures(key, &before, &group, at);
            self.metrics.record_decision(key, &group, at);
            let step = group.definition.step(at.step);
            write_errors.retain(|rule, _| !step.contains(rule));
            write_errors.extend(self.writer.write(key, &group, at).await);
            let is_newest = grid.after(at.slot) > self.clock.now_ms();
            if at.step == group.definition.last_step() && is_newest {
                self.notifier.queue_due_alerts(key, &group, rules);
            }
            warn_if_late(key, self.clock.now_ms(), at, &mut warned_lag_ms);
        }
    }

    /// Whether all nodes support decisions that are split into parts.
    fn supports_parts(&self) -> bool {
        self.client.meta.views.current().protocol_level() >= protocol::DECISIONS_IN_PARTS
    }

    /// Proposes results, in parts if they are large.
    async fn propose_decision(&self, decision: &Decide) -> Result<Result<(), CommandRejection>, Error> {
        if decision.bytes() <= self.part_bytes || !self.supports_parts() {
            return self.client.propose(decision).await;
        }
        let (parts, commit) = decision.split(rng::random_u64(), self.part_bytes);
        for part in parts {
            if let Err(rejection) = self.client.propose(&part).await? {
                return Ok(Err(rejection));
            }
        }
        self.client.propose(&commit).await
    }

    /// Waits until a slot is due, pulses show whether it fell in an outage, and senders have had time to catch up.
    /// Returns `false` if the group was redefined or deleted in the meantime.
    async fn wait_for_slot(&self, key: &GroupKey, group: &RuleGroup, at: StepPosition) -> bool {
        let mut redefined = self.redefined.subscribe();
        let start_time = start_time(at.slot, group.definition.interval_ms);
        loop {
            if self.client.state.read().groups.get(key).is_none_or(|now| now.version != group.version) {
                return false;
            }
            let now = self.clock.now_ms();
            let remaining_ms = start_time - now;
            if remaining_ms <= 0 && self.was_available_at(at.slot, now).is_some() && self.senders_caught_up(group, now)
            {
                return true;
            }
            let delay = remaining_ms.max(PULSE_POLL_INTERVAL_MS).min(MAX_SLEEP_MS - now.rem_euclid(MAX_SLEEP_MS));
            let delay = Duration::from_millis(delay.unsigned_abs());
            // Both a timeout and a redefinition lead to another check.
            let _ = tokio::time::timeout(delay, redefined.changed()).await;
        }
    }

    /// Whether the shards were accepting samples at `slot`. Returns `None` while an outstanding pulse could change the
    /// result.
    fn was_available_at(&self, slot: i64, now: i64) -> Option<bool> {
        let state = self.client.state.read();
        let is_available = slot > state.available_since_ms(now)? - OUTAGE_TOLERANCE_MS;
        (is_available || state.all_pulses_fresh(now)).then_some(is_available)
    }

    /// Whether there was no outage since the group's last slot, or senders have had time to deliver their backlog.
    fn senders_caught_up(&self, group: &RuleGroup, now: i64) -> bool {
        let Some(last) = group.position else { return true };
        let since = self.client.state.read().available_since_ms(now);
        since.is_some_and(|since| last.slot >= since || now >= since + SENDER_GRACE_MS)
    }

    /// The last slot to skip, or `None` if `at` should be evaluated.
    fn last_slot_to_skip(&self, key: &GroupKey, group: &RuleGroup, at: StepPosition) -> Option<i64> {
        if at.step != 0 || group.position.is_none() {
            return None;
        }
        let (grid, now) = (key.grid(&group.definition), self.clock.now_ms());
        let newest = grid.slot_at(now);
        let lag_end = (newest - at.slot > MAX_CATCH_UP_MS).then(|| grid.slot_at(newest - 1));
        let in_outage = self.was_available_at(at.slot, now) == Some(false);
        let available_since = self.client.state.read().available_since_ms(now).filter(|_| in_outage);
        let outage_end = available_since.map(|since| grid.slot_at(since - OUTAGE_TOLERANCE_MS));
        lag_end.max(outage_end).filter(|to| *to >= at.slot)
    }
}

/// The time at which the evaluation of a slot starts, in milliseconds.
fn start_time(slot: i64, interval_ms: i64) -> i64 {
    let alignment_ms = (interval_ms / START_ALIGNMENT_DIVISOR).clamp(1, MAX_START_ALIGNMENT_MS);
    slot.saturating_add(alignment_ms - 1).div_euclid(alignment_ms) * alignment_ms
}

/// Marks rules as failed if the shards rejected their previous results, because queries will not find those samples.
fn with_write_errors(
    mut results: Vec<RuleState>,
    step: Range<usize>,
    write_errors: &BTreeMap<usize, String>,
) -> Vec<RuleState> {
    for (rule, state) in step.zip(&mut results) {
        state.error = state.error.take().or_else(|| write_errors.get(&rule).cloned());
    }
    results
}

/// Warns each time a group falls another [`LAG_WARNING_MS`] behind. The lag shrinks after an outage, but it keeps
/// growing if the group's evaluation takes longer than its interval.
fn warn_if_late(key: &GroupKey, now: i64, at: StepPosition, warned_lag_ms: &mut Option<i64>) {
    let lag_ms = now - at.slot;
    if lag_ms < LAG_WARNING_MS {
        *warned_lag_ms = None;
    } else if warned_lag_ms.is_none_or(|last| lag_ms >= last + LAG_WARNING_MS) {
        *warned_lag_ms = Some(lag_ms);
        let hint = "if this persists, the group takes longer than its interval: split it or raise the interval";
        tracing::warn!(group = key.label(), late_s = lag_ms / 1000, hint, "rules are evaluated late");
    }
}

/// Logs the failed rules of a step, unless the error is the same as last time.
fn log_failures(key: &GroupKey, before: &RuleGroup, group: &RuleGroup, at: StepPosition) {
    for rule_index in group.definition.step(at.step) {
        let (rule, error) = (group.definition.group.rules[rule_index].name(), &group.rules[rule_index].error);
        if let Some(error) = error.as_ref().filter(|_| *error != before.rules[rule_index].error) {
            tracing::warn!(tenant = key.tenant.as_str(), group = key.label(), rule, error, "rule evaluation failed");
        }
    }
}
