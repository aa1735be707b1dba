//! Runs the rule groups that this node owns, and sends its pulses.
//!
//! *Terms:* a *pulse* is the entry that each node proposes once a second to show that it is alive. An *evicted* node
//! owns no rule groups until its next pulse. *Cluster time* is the time that the nodes agree on.
//!
//! *Flow:* on every tick the ruler
//! 1. proposes a pulse if one is due;
//! 2. evicts nodes whose pulses have stopped, if this node leads the alerting group;
//! 3. starts and stops group tasks to match the assignment.
//!
//! *Invariants:* the ruler is idle while there are no rules and no alerts left to send. The leader times pulses on its
//! own monotonic clock, and an eviction takes effect only if no pulse arrived in the meantime.
//!
//! *Not here:* evaluating a group (`group_task`), computing owners (`owners`).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};

use super::command::{EvictNode, RecordPulse};
use super::definition::GroupKey;
use super::group_task::{GroupRunner, RulerContext};
use super::owners::Assignment;
use crate::env::work::SpawnBoxed;
use crate::ingest::Shards;
use crate::model::NodeId;

const TICK_INTERVAL: Duration = Duration::from_millis(250);
const PULSE_INTERVAL: Duration = Duration::from_secs(1);
/// A node that sends no pulse for this long loses its groups.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(3);
/// A shard that has no leader for this long counts as an outage: it accepts no samples and senders are backing off.
const OUTAGE_THRESHOLD: Duration = Duration::from_secs(10);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Ruler {
    pub me: NodeId,
    pub context: Arc<RulerContext>,
    pub shards: Shards,
    pub run_group: GroupRunner,
}

#[derive(Default)]
struct RulerState {
    /// The log index of each node's last pulse, and when this node first saw it.
    last_seen: BTreeMap<NodeId, (u64, Duration)>,
    /// The groups that this node should evaluate.
    assignment: Assignment,
    /// The groups that have a running task.
    owned: HashMap<GroupKey, AbortHandle>,
    tasks: JoinSet<()>,
    /// When the last pulse was proposed.
    last_pulse_at: Option<Duration>,
    /// The time since which all shards have been available, ignoring brief elections. Pulses report it, because earlier
    /// slots may lack samples.
    available_since_ms: Option<i64>,
    /// The time since which some shard has had no leader.
    leaderless_since: Option<Duration>,
}

impl Ruler {
    /// Runs until dropped, which is safe at any point.
    pub(crate) async fn run(self) {
        let mut ruler_state = RulerState::default();
        loop {
            tokio::time::sleep(self.until_next_tick()).await;
            self.tick(&mut ruler_state);
            while let Some(result) = ruler_state.tasks.try_join_next() {
                if let Err(e) = result
                    && e.is_panic()
                {
                    tracing::error!(error = %e, "rule evaluation panicked, restarting it");
                }
            }
        }
    }

    /// Time until the next multiple of [`TICK_INTERVAL`] in cluster time, so ticks coincide with group evaluations.
    fn until_next_tick(&self) -> Duration {
        let interval_ms = TICK_INTERVAL.as_millis() as i64;
        Duration::from_millis((interval_ms - self.context.clock.now_ms().rem_euclid(interval_ms)).unsigned_abs())
    }

    fn tick(&self, ruler_state: &mut RulerState) {
        let context = &self.context;
        let now = context.clock.monotonic();
        // `has_leaders` can be stale on a leader that lost its majority, or after a process pause. In both cases no
        // recent pulse has committed, so availability also requires one.
        let has_recent_pulse =
            context.notifier.last_pulse().is_some_and(|at| now.saturating_sub(at) < OUTAGE_THRESHOLD);
        let has_leaders = self.shards.all().iter().all(|shard| shard.group.leader().is_some());
        let now_ms = context.clock.is_synchronised().then(|| context.clock.now_ms());
        // The live nodes' pulses report since when the shards have been available. Start from that time, so that a
        // restart of this node does not look like an outage.
        let since = now_ms.map(|now| context.client.state.read().inherited_availability_ms(now));
        ruler_state.update_availability((has_recent_pulse, has_leaders), now, since);
        let Some(group) = context.client.group() else { return ruler_state.stop(context) };
        let (pulses, changes) = {
            let state = context.client.state.read();
            // Keep running until the alerts of the last removed rules are resolved.
            if state.groups.is_empty() && ruler_state.owned.is_empty() && context.notifier.is_drained() {
                drop(state);
                return ruler_state.stop(context);
            }
            (state.nodes.clone(), ruler_state.assignment.update(&state, self.me))
        };
        if changes.groups {
            context.redefined.send_replace(());
        }
        if ruler_state.last_pulse_at.is_none_or(|last| now.saturating_sub(last) + TICK_INTERVAL / 2 >= PULSE_INTERVAL) {
            ruler_state.last_pulse_at = Some(now);
            self.pulse(ruler_state);
        }
        ruler_state.last_seen.retain(|node, _| pulses.contains_key(node));
        for (node, pulse) in &pulses {
            let last_seen = ruler_state.last_seen.entry(*node).or_insert((pulse.entry, now));
            if last_seen.0 != pulse.entry {
                *last_seen = (pulse.entry, now);
            }
            if group.is_leader() && *node != self.me && now.saturating_sub(last_seen.1) >= EVICTION_TIMEOUT {
                self.evict(EvictNode { node: *node, last_pulse: pulse.entry }, ruler_state);
            }
        }
        let has_missing_tasks = ruler_state.owned.len() < ruler_state.assignment.owned_groups.len();
        if changes.owners || has_missing_tasks || ruler_state.owned.values().any(AbortHandle::is_finished) {
            self.assign(ruler_state);
        }
    }

    /// Starts and stops group tasks to match the assignment.
    fn assign(&self, ruler_state: &mut RulerState) {
        let (context, RulerState { owned, tasks, assignment, .. }) = (&self.context, ruler_state);
        owned.retain(|key, task| {
            let keep = assignment.owned_groups.contains(key) && !task.is_finished();
            if !keep {
                task.abort();
                context.notifier.untrack(key);
            }
            keep
        });
        for key in &assignment.owned_groups {
            let spawn_task = || tasks.spawn_boxed((self.run_group)(Arc::clone(context), key.clone()));
            owned.entry(key.clone()).or_insert_with(spawn_task);
        }
        context.metrics.owned.set(owned.len() as i64);
    }

    fn pulse(&self, ruler_state: &mut RulerState) {
        let context = Arc::clone(&self.context);
        let now = context.clock.now_ms();
        let available_since_ms = ruler_state.available_since_ms.unwrap_or(now);
        let command =
            RecordPulse { node: self.me, wall_ms: context.clock.machine_ms(), now_ms: now, available_since_ms };
        ruler_state.tasks.spawn_boxed(async move {
            let proposed_at = context.clock.monotonic();
            match tokio::time::timeout(PROPOSAL_TIMEOUT, context.client.propose(&command)).await {
                Ok(Ok(_)) => context.notifier.record_pulse(proposed_at),
                Ok(Err(e)) => tracing::debug!(error = %e, "cannot propose a pulse to the alerting group"),
                Err(_) => tracing::debug!("cannot propose a pulse to the alerting group: timed out"),
            }
        });
    }

    fn evict(&self, command: EvictNode, ruler_state: &mut RulerState) {
        let context = Arc::clone(&self.context);
        ruler_state.tasks.spawn_boxed(async move {
            if let Ok(Ok(Ok(()))) = tokio::time::timeout(PROPOSAL_TIMEOUT, context.client.propose(&command)).await {
                tracing::info!(node = command.node.0, "node is unreachable, reassigning its rule groups");
            }
        });
    }
}

impl RulerState {
    /// Updates `available_since_ms`. Shards are available if a pulse committed recently and all of them have a leader.
    /// `since` is the start time to record if they have just become available; it is `None` until cluster time is
    /// known.
    fn update_availability(
        &mut self,
        (has_recent_pulse, has_leaders): (bool, bool),
        now: Duration,
        since: Option<i64>,
    ) {
        if !has_recent_pulse {
            self.available_since_ms = None;
        } else if has_leaders {
            self.leaderless_since = None;
            self.available_since_ms = self.available_since_ms.or(since);
        } else if now.saturating_sub(*self.leaderless_since.get_or_insert(now)) >= OUTAGE_THRESHOLD {
            self.available_since_ms = None;
        }
    }

    fn stop(&mut self, context: &RulerContext) {
        self.owned.drain().for_each(|(_, task)| task.abort());
        context.metrics.owned.set(0);
        // If any rule groups remain, their new owners send their alerts.
        context.notifier.untrack_all();
        self.last_pulse_at = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_are_available_while_they_have_leaders_and_pulses_commit() {
        let (mut ruler_state, seconds) = (RulerState::default(), Duration::from_secs);
        let mut update = |has_recent_pulse, has_leaders, s: u64| {
            ruler_state.update_availability((has_recent_pulse, has_leaders), seconds(s), Some(s as i64 * 1000));
            ruler_state.available_since_ms
        };
        assert_eq!(
            [update(false, true, 1), update(true, true, 2), update(true, true, 3)],
            [None, Some(2000), Some(2000)]
        );
        assert_eq!(
            [update(true, false, 4), update(true, false, 13)],
            [Some(2000); 2],
            "a brief election is not an outage"
        );
        assert_eq!([update(true, false, 14), update(true, true, 15)], [None, Some(15_000)]);
        assert_eq!(
            [update(false, true, 40), update(true, true, 41)],
            [None, Some(41_000)],
            "the majority was unreachable"
        );
    }
}
