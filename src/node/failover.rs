//! Fast failover: starts elections as soon as a leader's node dies or hangs, without waiting for missed heartbeats.
//!
//! *Invariants:*
//! - Safety depends only on Raft. This module only triggers elections early.
//! - A node is dead if its port refuses connections, and hung if it misses several probes in a row. A cooldown limits
//!   the disruption to a node that is merely slow.
//! - The remaining voters campaign at staggered times, each only if it still follows the failed leader.
//!
//! *Not here:* elections (`raft`), leadership transfer at shutdown (`node::reconciler`).

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::future::join_all;
use futures::{FutureExt, StreamExt};

use super::cooldowns::Cooldowns;
use metrolith_env::Clock;
use metrolith_env::clock::until_next;
use metrolith_env::durations::{FAILOVER_COOLDOWN, HUNG_AFTER};
use metrolith_model::NodeId;
use metrolith_model::cold::CollectTree;
use metrolith_raft::peers::Peers;
use metrolith_raft::peers::probes::PROBE_INTERVAL;
use metrolith_raft::{Group, Host, ReplicaId};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
/// Delays between connection attempts, because a dying process does not close all its sockets at once.
const RECONNECT_DELAYS: [Duration; 3] =
    [Duration::from_millis(5), Duration::from_millis(20), Duration::from_millis(80)];

/// A node counts as hung while the age of its last probe response is in this range. Beyond it, normal elections have
/// already happened.
const HANG_RANGE: [Duration; 2] = [HUNG_AFTER, Duration::from_secs(3)];
/// The time to read an answer that has arrived during a short pause of this process.
const MIN_GRACE: Duration = Duration::from_millis(50);
const MAX_OVERSLEEP: Duration = Duration::from_millis(150);
/// A node without replicated groups has nobody to take over from, and waking up is most of its idle cost.
const UNREPLICATED_INTERVAL: Duration = Duration::from_secs(1);

/// Delay between the campaigns of successive replicas, besides the time to store and send a vote.
const CAMPAIGN_STAGGER: Duration = Duration::from_millis(150);

/// Detects failed nodes and takes over the leadership of their groups.
pub(super) struct Failover {
    pub me: NodeId,
    pub host: Host,
    pub peers: Peers,
    pub clock: Arc<dyn Clock>,
}

impl Failover {
    /// Runs until dropped.
    pub(super) async fn run(self) {
        // Another node may fall silent while a replica waits for its turn, as when a region is lost.
        let (hung, to_take_over) = unbounded();
        let take_overs = to_take_over.for_each_concurrent(None, |node: NodeId| self.take_over(node)).boxed();
        tokio::join!(self.watch_connections(), self.watch_hung_nodes(hung), take_overs);
    }

    /// The other nodes that lead a group in which this node votes. It can take over from no others.
    fn leaders(&self) -> BTreeSet<NodeId> {
        let leaders = self.host.groups().into_iter().filter(Group::is_voter).filter_map(|group| group.leader());
        leaders.map(|(_, node)| node).filter(|node| *node != self.me).collect_tree()
    }

    /// Reports hung nodes, which accept connections but do not respond.
    async fn watch_hung_nodes(&self, hung: UnboundedSender<NodeId>) {
        let (probes, cooldowns) = (self.peers.probes(), Cooldowns::new(FAILOVER_COOLDOWN));
        let mut answering = BTreeSet::<NodeId>::new();
        loop {
            while answering.is_empty() && self.host.groups().iter().all(Group::is_sole_replica) {
                tokio::time::sleep(until_next(UNREPLICATED_INTERVAL, &*self.clock)).await;
            }
            if !self.wait_for_next_check(&answering).await {
                // This process did not run for a while, so every peer looks hung. Wait for fresh probe results.
                tokio::time::sleep(HANG_RANGE[0] * 2).await;
                continue;
            }
            let now = self.clock.monotonic();
            let is_hung = |node: &NodeId| {
                probes.follow(*node, now).is_some_and(|silence| (HANG_RANGE[0]..HANG_RANGE[1]).contains(&silence))
            };
            // Only a leader that falls silent counts. A node that has just returned may lead before its next probe.
            let hung_nodes: Vec<NodeId> =
                answering.iter().copied().filter(|node| is_hung(node) && cooldowns.try_acquire(*node, now)).collect();
            answering = self.leaders();
            answering.retain(|node| probes.follow(*node, now).is_some_and(|silence| silence < HANG_RANGE[0]));
            // The leader of quiesced groups is watched as soon as a write or a read waits for it.
            let awake = self.host.groups().into_iter().filter(|group| group.is_voter() && !group.is_quiesced());
            awake.filter_map(|group| group.leader()).for_each(|(_, node)| probes.watch(node));
            if hung_nodes.into_iter().any(|node| hung.unbounded_send(node).is_err()) {
                return;
            }
        }
    }

    /// Sleeps until the next probes, and on until one of `nodes` would count as hung if that is before the ones after.
    /// Returns whether this process woke in time.
    async fn wait_for_next_check(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let (started_at, mut planned) = (self.clock.monotonic(), until_next(PROBE_INTERVAL, &*self.clock));
        tokio::time::sleep(planned).await;
        let (probes, now) = (self.peers.probes(), self.clock.monotonic());
        let silence = nodes.iter().filter_map(|node| probes.follow(*node, now)).max().unwrap_or_default();
        let remaining = HANG_RANGE[0].saturating_sub(silence).max(MIN_GRACE);
        if remaining < PROBE_INTERVAL {
            planned += remaining;
            tokio::time::sleep(remaining).await;
        }
        self.clock.monotonic() <= started_at + planned + MAX_OVERSLEEP
    }

    async fn watch_connections(&self) {
        loop {
            self.peers.wait_for_disconnect().await;
            let unresponsive = self.leaders().into_iter().filter(|node| !self.peers.is_connected_to(*node));
            join_all(unresponsive.map(|node| self.take_over_if_dead(node))).await;
        }
    }

    /// Takes over the groups that a node led, if it is dead.
    async fn take_over_if_dead(&self, node: NodeId) {
        if self.is_dead(node).await {
            self.take_over(node).await;
        }
    }

    async fn take_over(&self, node: NodeId) {
        let leader_on_node =
            |group: &Group| group.leader().filter(|(_, leader_node)| *leader_node == node).map(|(replica, _)| replica);
        let leaderless: Vec<(Group, ReplicaId)> = self
            .host
            .groups()
            .into_iter()
            .filter_map(|group| leader_on_node(&group).map(|leader| (group, leader)))
            .collect();
        if leaderless.is_empty() {
            return;
        }
        tracing::info!(%node, groups = leaderless.len(), "node is unreachable, taking over leadership of its groups");
        join_all(leaderless.into_iter().map(|(group, leader)| campaign(group, leader))).await;
    }

    async fn is_dead(&self, node: NodeId) -> bool {
        let Some(address) = self.peers.address(node) else { return false };
        let timeout = self.peers.timing().reply_deadline(node, CONNECT_TIMEOUT);
        for delay in RECONNECT_DELAYS {
            match metrolith_raft::peers::check_listening(&address, timeout).await {
                Err(e) if e.kind() == ErrorKind::ConnectionRefused => return true,
                Ok(()) => tokio::time::sleep(delay).await,
                Err(_) => return false,
            }
        }
        false
    }
}

/// Stands for election in a group whose leader is dead or hung, when it is this replica's turn.
async fn campaign(group: Group, failed_leader: ReplicaId) {
    let voters = group.members().voters;
    let Some(turn) = voters.into_keys().filter(|id| *id != failed_leader).position(|id| id == group.replica()) else {
        return;
    };
    tokio::time::sleep((CAMPAIGN_STAGGER + group.vote_time()) * turn as u32).await;
    if group.leader().is_some_and(|(leader, _)| leader == failed_leader)
        && let Err(e) = group.force_election().await
    {
        tracing::debug!(group = group.id().0, error = %e, "cannot start an election");
    }
}
