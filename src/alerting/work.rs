//! The owner's evaluation loop for one rule group.
//!
//! *Terms:* an *outage* is a period in which no node had all shards available.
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
use super::command::{Base, Decide, Skip};
use super::definition::GroupKey;
use super::evaluation::Evaluator;
use super::metrics::Metrics;
use super::notify::Notifier;
use super::state::{Position, Refusal, RuleGroup, RuleState};
use super::writing::Writer;
use crate::env::{Clock, rng};
use crate::error::Error;
use crate::meta::protocol;
use crate::promql::ParseOptions;
use crate::rules::compiled::CompiledRule;

const RETRY: Duration = Duration::from_millis(500);
/// While waiting for a slot, wake at multiples of this, because cluster time may be corrected in the meantime.
const SLEEP_MS: i64 = 10_000;
/// Evaluation starts are rounded up to a multiple of the interval divided by the first value, capped at the second in
/// milliseconds. Groups then share wake-ups and log syncs, which dominate the cost of a small group.
const SLACK: (i64, i64) = (30, 1000);
/// How often to check for a fresh pulse once a slot is due.
const PULSE_LOOK_MS: i64 = 100;
/// Missed slots up to this age are still evaluated.
const CATCH_UP_MS: i64 = 10 * 60_000;
/// Slots that precede the end of an outage by more than this are skipped. Senders deliver those samples later, so
/// queries would find nothing.
const OUTAGE_MS: i64 = 10_000;
/// Time allowed after an outage for senders to deliver their backlog.
const CATCHING_UP_MS: i64 = 10_000;

/// An evaluation that is this late logs a warning.
const LATE_MS: i64 = 60_000;

/// Size limits for the results of a step: as a single log entry, and split into parts.
const MOST_BYTES: [usize; 2] = [32 << 20, 512 << 20];

/// Larger results are split into parts of this size.
pub const PART_BYTES: usize = 1 << 20;

/// The dependencies shared by all rule group tasks.
pub struct Tools {
    pub client: Client,
    pub evaluator: Arc<Evaluator>,
    pub writer: Writer,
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
pub type Work = fn(Arc<Tools>, GroupKey) -> BoxFuture<'static, ()>;

/// Evaluates a group until it is deleted. The future can be dropped at any point.
pub fn work(tools: Arc<Tools>, key: GroupKey) -> BoxFuture<'static, ()> {
    async move {
        while let Some((group, rules)) = tools.begin(&key).await {
            if let Some(last) = group.position {
                tools.writer.write(&key, &group, last).await;
            }
            tools.go_on(&key, group, &rules).await;
        }
    }
    .boxed()
}

impl Tools {
    /// Reads the latest state of a group and compiles its rules. Returns `None` if the group was deleted.
    pub(crate) async fn begin(&self, key: &GroupKey) -> Option<(Arc<RuleGroup>, Arc<Vec<CompiledRule>>)> {
        loop {
            if let Err(e) = self.client.barrier().await {
                tracing::debug!(group = key.label(), error = %e, "cannot read the rule group's state yet");
                tokio::time::sleep(RETRY).await;
                continue;
            }
            let group = self.client.state.group(key)?;
            match CompiledRule::of(&group.definition.group, self.parse) {
                Ok(rules) => {
                    let rules = Arc::new(rules);
                    self.notifier.take_over(key, &group, &rules);
                    return Some((group, rules));
                }
                Err(why) => {
                    tracing::error!(group = key.label(), why, "rules cannot be evaluated by this release");
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    }

    /// Evaluates from a freshly read state until that state is outdated. Backs off after a failure.
    pub(crate) async fn go_on(&self, key: &GroupKey, group: Arc<RuleGroup>, rules: &Arc<Vec<CompiledRule>>) {
        if !self.decide_on(key, group, rules).await {
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Evaluates and proposes consecutive steps. Returns `false` if it stopped because of a failure.
    async fn decide_on(&self, key: &GroupKey, mut group: Arc<RuleGroup>, rules: &Arc<Vec<CompiledRule>>) -> bool {
        let (grid, mut refused, mut late_at) = (key.grid(&group.definition), BTreeMap::new(), None);
        loop {
            let first = || Position { slot: grid.after(grid.slot_at(self.clock.now_ms())), step: 0 };
            let at = group.next(key).unwrap_or_else(first);
            if !self.wait(key, &group, at).await {
                return true;
            }
            let base = Base { key: key.clone(), version: group.version, position: group.position };
            if let Some(to) = self.skip_to(key, &group, at) {
                tracing::warn!(group = key.label(), from = at.slot, to, "skipping rule evaluations");
                return matches!(self.client.propose(&Skip { base, to }).await, Ok(Ok(())));
            }
            let results = match self.evaluator.step(key, &group, rules, at).await {
                Ok(results) => with_refusals(results, group.definition.step(at.step), &refused),
                Err(e) => {
                    tracing::debug!(group = key.label(), slot = at.slot, error = %e, "rules cannot be evaluated yet");
                    return false;
                }
            };
            let mut decision = Decide::new(base.clone(), &group, at, &results);
            let mut results = results;
            let most = MOST_BYTES[usize::from(self.decides_in_parts())];
            if decision.bytes() > most {
                results = group.failed(at, &format!("the results of this step take more than {most} bytes"));
                decision = Decide::new(base, &group, at, &results);
            }
            match self.decide(&decision).await {
                Ok(Ok(())) => {}
                Ok(Err(refusal)) => {
                    tracing::debug!(group = key.label(), slot = at.slot, %refusal, "rule results were rejected");
                    return false;
                }
                Err(e) => {
                    tracing::debug!(group = key.label(), slot = at.slot, error = %e, "cannot propose rule results");
                    return false;
                }
            }
            let decided = Arc::new(group.decided(at, results));
            let before = std::mem::replace(&mut group, decided);
            log_failures(key, &before, &group, at);
            self.metrics.decided(key, &group, at);
            let step = group.definition.step(at.step);
            refused.retain(|rule, _| !step.contains(rule));
            refused.extend(self.writer.write(key, &group, at).await);
            let is_newest = grid.after(at.slot) > self.clock.now_ms();
            if at.step == group.definition.last_step() && is_newest {
                self.notifier.note(key, &group, rules);
            }
            warn_if_late(key, self.clock.now_ms(), at, &mut late_at);
        }
    }

    /// Whether all nodes support decisions that are split into parts.
    fn decides_in_parts(&self) -> bool {
        self.client.meta.views.current().protocol_level() >= protocol::DECISIONS_IN_PARTS
    }

    /// Proposes results, in parts if they are large.
    async fn decide(&self, decision: &Decide) -> Result<Result<(), Refusal>, Error> {
        if decision.bytes() <= self.part_bytes || !self.decides_in_parts() {
            return self.client.propose(decision).await;
        }
        let (parts, end) = decision.in_parts(rng::drawn(), self.part_bytes);
        for part in parts {
            if let Err(refusal) = self.client.propose(&part).await? {
                return Ok(Err(refusal));
            }
        }
        self.client.propose(&end).await
    }

    /// Waits until a slot is due. Returns `false` if the group's definition changed in the meantime.
    async fn wait(&self, key: &GroupKey, group: &RuleGroup, at: Position) -> bool {
        let mut redefined = self.redefined.subscribe();
        let due = due(at.slot, group.definition.interval_ms);
        loop {
            if self.client.state.read().groups.get(key).is_none_or(|now| now.version != group.version) {
                return false;
            }
            let now = self.clock.now_ms();
            let left = due - now;
            if left <= 0 && self.has_samples(at.slot, now).is_some() && self.have_caught_up(group, now) {
                return true;
            }
            let nap = left.max(PULSE_LOOK_MS).min(SLEEP_MS - now.rem_euclid(SLEEP_MS));
            let nap = Duration::from_millis(nap.unsigned_abs());
            // Both a timeout and a redefinition lead to another check.
            let _ = tokio::time::timeout(nap, redefined.changed()).await;
        }
    }

    /// Whether the shards were accepting samples at `slot`. Returns `None` while an outstanding pulse could change the
    /// result.
    fn has_samples(&self, slot: i64, now: i64) -> Option<bool> {
        let state = self.client.state.read();
        let has = slot > state.whole_since_ms(now)? - OUTAGE_MS;
        (has || state.has_heard_all(now)).then_some(has)
    }

    /// Whether there was no outage since the group's last slot, or senders have had time to deliver their backlog.
    fn have_caught_up(&self, group: &RuleGroup, now: i64) -> bool {
        let Some(last) = group.position else { return true };
        let since = self.client.state.read().whole_since_ms(now);
        since.is_some_and(|since| last.slot >= since || now >= since + CATCHING_UP_MS)
    }

    /// The last slot to skip, or `None` if `at` should be evaluated.
    fn skip_to(&self, key: &GroupKey, group: &RuleGroup, at: Position) -> Option<i64> {
        if at.step != 0 || group.position.is_none() {
            return None;
        }
        let (grid, now) = (key.grid(&group.definition), self.clock.now_ms());
        let newest = grid.slot_at(now);
        let late = (newest - at.slot > CATCH_UP_MS).then(|| grid.slot_at(newest - 1));
        let is_blind = self.has_samples(at.slot, now) == Some(false);
        let whole = self.client.state.read().whole_since_ms(now).filter(|_| is_blind);
        let blind = whole.map(|since| grid.slot_at(since - OUTAGE_MS));
        late.max(blind).filter(|to| *to >= at.slot)
    }
}

/// The time at which the evaluation of a slot starts, in milliseconds.
fn due(slot: i64, interval_ms: i64) -> i64 {
    let slack = (interval_ms / SLACK.0).clamp(1, SLACK.1);
    slot.saturating_add(slack - 1).div_euclid(slack) * slack
}

/// Marks rules as failed if the shards rejected their previous results, because queries will not find those samples.
fn with_refusals(mut results: Vec<RuleState>, step: Range<usize>, refused: &BTreeMap<usize, String>) -> Vec<RuleState> {
    for (rule, state) in step.zip(&mut results) {
        state.error = state.error.take().or_else(|| refused.get(&rule).cloned());
    }
    results
}

/// Warns each time a group falls another [`LAG_WARNING_MS`] behind. A group catches up after an outage, but never if
/// its evaluation takes longer than its interval.
fn warn_if_late(key: &GroupKey, now: i64, at: Position, late_at: &mut Option<i64>) {
    let late_ms = now - at.slot;
    if late_ms < LATE_MS {
        *late_at = None;
    } else if late_at.is_none_or(|last| late_ms >= last + LATE_MS) {
        *late_at = Some(late_ms);
        let hint = "if this persists, the group takes longer than its interval: split it or raise the interval";
        tracing::warn!(group = key.label(), late_s = late_ms / 1000, hint, "rules are evaluated late");
    }
}

/// Logs the failed rules of a step, unless the error is the same as last time.
fn log_failures(key: &GroupKey, before: &RuleGroup, group: &RuleGroup, at: Position) {
    for number in group.definition.step(at.step) {
        let (rule, error) = (group.definition.group.rules[number].name(), &group.rules[number].error);
        if let Some(error) = error.as_ref().filter(|_| *error != before.rules[number].error) {
            tracing::warn!(tenant = key.tenant.as_str(), group = key.label(), rule, error, "rule evaluation failed");
        }
    }
}
