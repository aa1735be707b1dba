//! Runs the rule groups that this node owns, and sends its pulses.
//!
//! *Terms:* a *pulse* is the entry that each node proposes once a second to show that it is alive.
//!
//! *Flow:* on every tick the ruler
//! 1. proposes a pulse if one is due;
//! 2. evicts nodes whose pulses have stopped, if this node leads the alerting group;
//! 3. starts and stops group tasks to match the assignment.
//!
//! *Invariants:* the ruler is idle while there are no rules and no alerts left to send. The leader times pulses on its
//! own monotonic clock, and an eviction takes effect only if no pulse arrived in the meantime.
//!
//! *Not here:* evaluating a group (`work`), computing owners (`owners`).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};

use super::command::{Beat, StrikeOff};
use super::definition::GroupKey;
use super::owners::Assignment;
use super::work::{Tools, Work};
use crate::ingest::Shards;
use crate::model::NodeId;

const CHECK: Duration = Duration::from_millis(250);
const PULSE: Duration = Duration::from_secs(1);
/// A node that sends no pulse for this long loses its groups.
const SILENT: Duration = Duration::from_secs(3);
/// A shard that has no leader for this long counts as an outage: it accepts no samples and senders are backing off.
const ELECTION: Duration = Duration::from_secs(10);
const PATIENCE: Duration = Duration::from_secs(5);

pub struct Ruler {
    pub me: NodeId,
    pub tools: Arc<Tools>,
    pub shards: Shards,
    pub work: Work,
}

#[derive(Default)]
struct Round {
    /// The log index of each node's last pulse, and when this node first saw it.
    heard: BTreeMap<NodeId, (u64, Duration)>,
    /// The groups that this node should evaluate.
    assignment: Assignment,
    /// The groups that have a running task.
    owned: HashMap<GroupKey, AbortHandle>,
    tasks: JoinSet<()>,
    /// When the last pulse was proposed.
    pulsed: Option<Duration>,
    /// The time since which all shards have been available, ignoring brief elections.
    whole_since_ms: Option<i64>,
    /// The time since which some shard has had no leader.
    lacking: Option<Duration>,
}

impl Ruler {
    /// Runs until dropped, which is safe at any point.
    pub async fn run(self) {
        let mut round = Round::default();
        loop {
            tokio::time::sleep(self.until_check()).await;
            self.look(&mut round);
            while let Some(ended) = round.tasks.try_join_next() {
                if let Err(e) = ended
                    && e.is_panic()
                {
                    tracing::error!(error = %e, "rule evaluation panicked, restarting it");
                }
            }
        }
    }

    /// Time until the next multiple of [`TICK_INTERVAL`] in cluster time, so ticks coincide with group evaluations.
    fn until_check(&self) -> Duration {
        let every = CHECK.as_millis() as i64;
        Duration::from_millis((every - self.tools.clock.now_ms().rem_euclid(every)).unsigned_abs())
    }

    fn look(&self, round: &mut Round) {
        let tools = &self.tools;
        let now = tools.clock.monotonic();
        // Leader information can be stale on a leader that lost its majority, or after a process pause. In both cases
        // no recent pulse has committed.
        let is_heard = tools.notifier.last_pulse().is_some_and(|at| now.saturating_sub(at) < ELECTION);
        let has_leaders = self.shards.all().iter().all(|shard| shard.group.leader().is_some());
        let now_ms = tools.clock.is_compared().then(|| tools.clock.now_ms());
        let since = now_ms.map(|now| tools.client.state.read().whole_from_ms(now));
        round.note_shards((is_heard, has_leaders), now, since);
        let Some(group) = tools.client.group() else { return round.stop(tools) };
        let (pulses, reassigned) = {
            let state = tools.client.state.read();
            // Keep running until the alerts of the last removed rules are resolved.
            if state.groups.is_empty() && round.owned.is_empty() && tools.notifier.is_drained() {
                drop(state);
                return round.stop(tools);
            }
            (state.nodes.clone(), round.assignment.follow(&state, self.me))
        };
        if reassigned.groups {
            tools.redefined.send_replace(());
        }
        if round.pulsed.is_none_or(|last| now.saturating_sub(last) + CHECK / 2 >= PULSE) {
            round.pulsed = Some(now);
            self.pulse(round);
        }
        round.heard.retain(|node, _| pulses.contains_key(node));
        for (node, pulse) in &pulses {
            let heard = round.heard.entry(*node).or_insert((pulse.entry, now));
            if heard.0 != pulse.entry {
                *heard = (pulse.entry, now);
            }
            if group.is_leader() && *node != self.me && now.saturating_sub(heard.1) >= SILENT {
                self.strike_off(StrikeOff { node: *node, last: pulse.entry }, round);
            }
        }
        let lacks_some = round.owned.len() < round.assignment.mine.len();
        if reassigned.owners || lacks_some || round.owned.values().any(AbortHandle::is_finished) {
            self.assign(round);
        }
    }

    /// Starts and stops group tasks to match the assignment.
    fn assign(&self, round: &mut Round) {
        let (tools, Round { owned, tasks, assignment, .. }) = (&self.tools, round);
        owned.retain(|key, task| {
            let stays = assignment.mine.contains(key) && !task.is_finished();
            if !stays {
                task.abort();
                tools.notifier.forget(key);
            }
            stays
        });
        for key in &assignment.mine {
            let begin = || tasks.spawn((self.work)(Arc::clone(tools), key.clone()));
            owned.entry(key.clone()).or_insert_with(begin);
        }
        tools.metrics.owned.set(owned.len() as i64);
    }

    fn pulse(&self, round: &mut Round) {
        let tools = Arc::clone(&self.tools);
        let now = tools.clock.now_ms();
        let whole_since_ms = round.whole_since_ms.unwrap_or(now);
        let beat = Beat { node: self.me, wall_ms: tools.clock.machine_ms(), now_ms: now, whole_since_ms };
        round.tasks.spawn(async move {
            let began = tools.clock.monotonic();
            match tokio::time::timeout(PATIENCE, tools.client.propose(&beat)).await {
                Ok(Ok(_)) => tools.notifier.lives(began),
                Ok(Err(e)) => tracing::debug!(error = %e, "cannot propose a pulse to the alerting group"),
                Err(_) => tracing::debug!("cannot propose a pulse to the alerting group: timed out"),
            }
        });
    }

    fn strike_off(&self, command: StrikeOff, round: &mut Round) {
        let tools = Arc::clone(&self.tools);
        round.tasks.spawn(async move {
            if let Ok(Ok(Ok(()))) = tokio::time::timeout(PATIENCE, tools.client.propose(&command)).await {
                tracing::info!(node = command.node.0, "node is unreachable, reassigning its rule groups");
            }
        });
    }
}

impl Round {
    /// Updates `available_since_ms`. Shards are available if a pulse committed recently and all of them have a leader.
    /// `since` is the start time to record if they have just become available; it is `None` until cluster time is
    /// known.
    fn note_shards(&mut self, (is_heard, has_leaders): (bool, bool), now: Duration, since: Option<i64>) {
        if !is_heard {
            self.whole_since_ms = None;
        } else if has_leaders {
            self.lacking = None;
            self.whole_since_ms = self.whole_since_ms.or(since);
        } else if now.saturating_sub(*self.lacking.get_or_insert(now)) >= ELECTION {
            self.whole_since_ms = None;
        }
    }

    fn stop(&mut self, tools: &Tools) {
        self.owned.drain().for_each(|(_, task)| task.abort());
        // Other nodes send these alerts and their updates from now on.
        tools.notifier.hand_over();
        self.pulsed = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_are_whole_while_they_have_leaders_and_pulses_are_decided() {
        let (mut round, at) = (Round::default(), Duration::from_secs);
        let mut note = |is_heard, has_leaders, s: u64| {
            round.note_shards((is_heard, has_leaders), at(s), Some(s as i64 * 1000));
            round.whole_since_ms
        };
        assert_eq!([note(false, true, 1), note(true, true, 2), note(true, true, 3)], [None, Some(2000), Some(2000)]);
        assert_eq!([note(true, false, 4), note(true, false, 13)], [Some(2000); 2], "an election");
        assert_eq!([note(true, false, 14), note(true, true, 15)], [None, Some(15_000)]);
        assert_eq!([note(false, true, 40), note(true, true, 41)], [None, Some(41_000)], "the majority was unreachable");
    }
}
