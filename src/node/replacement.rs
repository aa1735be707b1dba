//! Readiness of a replacement node: a node that restarted without its disk is ready once no group relies on that disk.
//!
//! Meta renames the old node to `NAME-lost-ID`. Its replicas stay voters until they are replaced, so its groups
//! tolerate one failure fewer than they appear to. A rolling operation, such as replacing disks, relies on readiness
//! before it moves to the next node. The check uses each group's actual membership, because a placement changes before
//! the replicas move. Groups whose majority was on lost disks cannot recover and are not waited for.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use metrolith_api::http::Readiness;
use metrolith_catalog::meta::{self, Node, Placement, State};
use metrolith_model::NodeId;
use metrolith_model::cold::CollectTree;
use metrolith_raft::{GroupId, Host};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const CHECKS_PER_LOG_LINE: u32 = 60;

/// The node stops waiting for a group after this many consecutive checks without a response, because the group's nodes
/// may be down for a long time. The limit does not apply while a group's placement still has a replica on a lost disk.
const MAX_MISSED_CHECKS: u32 = 2 * CHECKS_PER_LOG_LINE;

/// Determines when a replacement node is ready.
pub(super) struct ReplacementNode {
    pub me: NodeId,
    pub host: Host,
    pub meta: meta::Client,
}

impl ReplacementNode {
    /// Whether this node replaces one that lost its disk.
    pub(super) fn is_replacement(&self) -> bool {
        let state = self.meta.views.current();
        let Some(me) = state.nodes.get(&self.me) else { return false };
        state.nodes.values().any(|node| node.is_lost() && node.name == Node::lost_name(&me.name, node.id))
    }

    /// Reports the node as ready once no group relies on a lost disk, then idles until dropped.
    pub(super) async fn run(self, ready: Arc<Readiness>) {
        let mut waiting_for: BTreeMap<GroupId, u32> =
            self.meta.views.current().groups.keys().map(|group| (*group, 0)).collect_tree();
        let (mut checks, mut previously_leaderless, mut unrecoverable) = (0, BTreeSet::new(), BTreeSet::new());
        loop {
            waiting_for = self.still_waiting(&waiting_for).await;
            waiting_for.retain(|group, checks| *checks < MAX_MISSED_CHECKS || unrecoverable.contains(group));
            if waiting_for.keys().all(|group| unrecoverable.contains(group)) {
                break;
            }
            if checks % CHECKS_PER_LOG_LINE == 0 {
                let groups = waiting_for.len();
                tracing::info!(groups, "not ready: groups still rely on the disk that this node lost");
                let leaderless_groups = self.leaderless(waiting_for.keys()).await;
                // One sighting may be an election, so give up only on groups that were leaderless last time too.
                unrecoverable = previously_leaderless.intersection(&leaderless_groups).copied().collect_tree();
                previously_leaderless = leaderless_groups;
            }
            checks += 1;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        ready.set_ready();
        tracing::info!("ready");
        let state = self.meta.views.current();
        let shards = state
            .groups
            .iter()
            .filter(|(group, placement)| has_lost_majority(&state, placement) || waiting_for.contains_key(group))
            .count();
        if shards > 0 {
            tracing::error!(
                shards,
                "too many replicas were on lost disks: run `cluster remove --force --lose-data NAME-lost-ID` \
                 to continue without the data of these shards"
            );
        }
        std::future::pending().await
    }

    /// Returns the groups still to wait for, each with its number of consecutive checks without a response.
    async fn still_waiting(&self, groups: &BTreeMap<GroupId, u32>) -> BTreeMap<GroupId, u32> {
        let state = self.meta.views.current();
        let requests = groups.iter().map(|(group, missed_checks)| async {
            match self.relies_on_lost_disk(&state, *group).await {
                Some(false) => None,
                Some(true) => Some((*group, 0)),
                None => Some((*group, *missed_checks + 1)),
            }
        });
        join_all(requests).await.into_iter().flatten().collect_tree()
    }

    /// Whether a group has a voter on a lost disk, or has yet to make this node a voter. `None` if it does not respond.
    async fn relies_on_lost_disk(&self, state: &State, group: GroupId) -> Option<bool> {
        let Some(placement) = state.groups.get(&group).filter(|placement| !has_lost_majority(state, placement)) else {
            return Some(false);
        };
        // Check the local state first: it needs no request to the group's leader.
        let awaits_this_node = placement.voting_nodes().contains(&self.me) && !self.is_voter_in(group);
        if awaits_this_node || lost_replicas(state, placement) > 0 {
            return Some(true);
        }
        // A voter whose node is missing from meta counts as lost: an operator removed the node by force.
        let is_lost = |node: &NodeId| state.nodes.get(node).is_none_or(Node::is_lost);
        let members = self.meta.members_of(group, self.host.group(group), placement.voting_nodes()).await?;
        Some(members.voters.values().any(is_lost))
    }

    fn is_voter_in(&self, group: GroupId) -> bool {
        let members = self.host.group(group).map(|group| group.members());
        members.is_some_and(|members| members.voters.values().any(|node| *node == self.me))
    }

    /// Returns the groups that have no leader although all remaining nodes are up. Such a group had more voters on lost
    /// disks than its placement shows. Returns no group while a node is down.
    async fn leaderless(&self, groups: impl Iterator<Item = &GroupId>) -> BTreeSet<GroupId> {
        let reachable = self.meta.reachable_nodes().await;
        let state = self.meta.views.current();
        if state.stateful_nodes().any(|node| !node.is_lost() && !reachable.contains(&node.id)) {
            return BTreeSet::new();
        }
        self.meta.leaderless(groups.map(|group| (*group, self.host.group(*group))).collect(), &reachable).await
    }
}

/// How many of a group's replicas were on disks that are lost.
fn lost_replicas(state: &State, placement: &Placement) -> usize {
    placement.replicas.values().filter(|node| state.nodes.get(node).is_some_and(Node::is_lost)).count()
}

/// Whether a group has lost its majority for good.
fn has_lost_majority(state: &State, placement: &Placement) -> bool {
    lost_replicas(state, placement) * 2 >= placement.replicas.len().max(1)
}
