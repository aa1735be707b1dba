//! Raft ticks and heartbeats. All groups led by a node send heartbeats at the same moment, so that those for one peer
//! share a network write.
//!
//! *Invariants:* a group whose queue is full skips that heartbeat and never delays other groups. Only a replica that
//! misses its leader ticks.
//!
//! *Not here:* quiesced groups (`node::quiesce`), the shared stream to each node (`peers::exchange`).

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{Instant, MissedTickBehavior};

use super::group::Group;
use super::transport::Raft;

/// Switches ticks, and triggers the heartbeats of leaders, until `groups` returns `None` (the host was dropped).
pub(super) async fn run(interval: Duration, delay: Duration, groups: impl Fn() -> Option<Vec<Group>>) {
    let mut ticks = tokio::time::interval_at(Instant::now() + delay, interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        let Some(groups) = groups() else { return };
        groups.iter().for_each(|group| group.set_ticks(needs_ticks(group)));
        let needs_heartbeat = |group: &&Group| {
            group.inner.timers_enabled.load(Ordering::Relaxed) && group.is_leader() && !group.is_sole_replica()
        };
        for group in groups.iter().filter(needs_heartbeat) {
            // Do not wait if the group's queue is full or its task has ended. `unconstrained` is needed because tokio
            // allows a task only 128 channel sends per poll, which would starve the remaining groups.
            let _ = tokio::task::unconstrained(group.inner.raft.trigger().heartbeat()).now_or_never();
        }
    }
}

/// Whether a replica is its group's only voter, and the group has no learners.
pub(super) fn is_sole_voter(raft: &Raft, replica: u64) -> bool {
    let metrics = raft.server_metrics();
    let metrics = metrics.borrow_watched();
    metrics.membership_config.nodes().all(|(id, _)| *id == replica)
        && metrics.membership_config.voter_ids().any(|id| id == replica)
}

/// Ticks only start elections, and cost more than heartbeats. A follower that has heard from its leader since the last
/// call can do without them until the next: it campaigns only after the leader's lease and an election timeout, each
/// of which is longer than the heartbeat interval.
pub(super) fn needs_ticks(group: &Group) -> bool {
    let interval = Duration::from_millis(group.inner.raft.config().heartbeat_interval);
    let is_due = group.inner.log.election.beat(interval, || group.timing().commit_time());
    let is_awake = || group.inner.timers_enabled.load(Ordering::Relaxed) || group.is_sole_replica();
    // A full or hung disk takes no vote, and the ticks would pile up behind it.
    is_due && !group.is_leader() && is_awake() && !group.is_stalled()
}
