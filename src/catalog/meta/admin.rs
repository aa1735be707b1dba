//! Operators' changes to the cluster: drain, activate, remove and reshard, with their safety checks.
//!
//! *Terms:* to *abandon* a shard is to give up its unflushed samples. A node is marked as *lost* once a node with an
//! empty disk has taken over its name.
//!
//! *Invariants:* a change returns once meta has committed it. No change reduces a shard's replicas or loses data unless
//! the operator allows it. A shard that responds is never abandoned, and a node that responds is never forced out.
//!
//! *Not here:* HTTP (`api::http::status::cluster`), applying commands (`state`), choosing replicas (`placement`).

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;

use super::amendment::{Amendment, epoch_entry};
use super::client::Client;
use super::cluster::{Node, NodeStatus, Placement, shard_of_group};
use super::command::Command;
use super::placement::{self, copies};
use super::reply::{MetaReply, Refusal};
use super::shard_map::Widths;
use super::state::State;
use metrolith_env::Rng;
use metrolith_formats::proto::v1::RecoveryRequest;
use metrolith_model::cold::CollectTree;
use metrolith_model::error::{Error, HasKind, Kind};
use metrolith_model::{Epoch, NodeId};
use metrolith_raft::{Group, GroupId, Members, ReplicaId};

/// How long groups may take to elect a leader after losing a node, and how often they are polled.
const ELECTION_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a request waits for the shards of an old epoch to flush to the bucket.
const RETIREMENT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to keep probing before a node counts as unreachable: it may be busy or starting.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

const SAVE_TIMEOUT: Duration = Duration::from_secs(3600);

/// The conditions under which nodes may be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Removal {
    /// The nodes must hold no voters.
    Drained,
    /// The nodes must not respond, and every group must be able to continue without them.
    Forced,
    /// Like `Forced`, after abandoning the shards that do not respond.
    LosingData,
}

/// Checks changes against the live state of the cluster, and proposes them to meta.
pub struct ClusterAdmin<'a> {
    pub meta: &'a Client,
    pub local_replica: Box<dyn Fn(GroupId) -> Option<Group> + Send + Sync + 'a>,
    /// Generates the ids of new replicas.
    pub rng: &'a dyn Rng,
}

impl ClusterAdmin<'_> {
    /// Moves all replicas off a node, and places no new ones on it.
    #[metrolith_macros::boxed]
    pub async fn drain(&self, node: NodeId, allow_fewer_copies: bool) -> Result<(), Error> {
        // Replicas may move to any active node, so all must be reachable. A group stalls if it has already lost a
        // replica and moves another to an unreachable node.
        let accepts_replicas = |other: &Node| other.id != node && other.status == NodeStatus::Active;
        self.check_reachable(&accepts_replicas, "the other nodes must take over its replicas").await?;
        let drain = Command::SetNodeStatus(node, NodeStatus::Draining);
        if !allow_fewer_copies {
            self.check_copies(std::slice::from_ref(&drain)).await?;
        }
        self.propose(drain).await
    }

    /// Lets a drained node receive replicas again.
    pub async fn activate(&self, node: NodeId) -> Result<(), Error> {
        self.propose(Command::SetNodeStatus(node, NodeStatus::Active)).await
    }

    #[metrolith_macros::boxed]
    pub async fn remove(
        &self,
        nodes: &BTreeSet<NodeId>,
        removal: Removal,
        allow_fewer_copies: bool,
    ) -> Result<(), Error> {
        let (force, lose_data) = (removal != Removal::Drained, removal == Removal::LosingData);
        if force {
            self.check_silent(nodes).await?;
        }
        if lose_data {
            self.abandon_unreachable_shards(nodes).await?;
        }
        self.check_removal(nodes, force).await?;
        let commands: Vec<Command> = nodes.iter().map(|node| Command::RemoveNode { node: *node, force }).collect();
        // Accepting data loss implies accepting fewer copies.
        if !allow_fewer_copies && !lose_data {
            self.check_copies(&commands).await?;
        }
        if force {
            // The checks above can take long enough for a node to return.
            self.check_silent(nodes).await?;
        }
        for command in commands {
            self.propose(command).await?;
        }
        Ok(())
    }

    /// Changes the number of replicas per shard.
    #[metrolith_macros::boxed]
    pub async fn set_replication(&self, wanted: u32, allow_fewer_copies: bool) -> Result<(), Error> {
        self.sync_meta().await?;
        let current = copies::desired(self.meta.views.current().replication);
        if copies::desired(wanted) < current && !allow_fewer_copies {
            let remedy = "confirm with --yes, or the parameter fewer_copies=true";
            return Err(conflict(format!("replication would fall from {current} to {wanted}: {remedy}")));
        }
        self.check_reachable(&|node| node.status == NodeStatus::Active, "replicas may move to any node").await?;
        Amendment::SetReplication(wanted).propose(self.meta).await?;
        self.sync_meta().await
    }

    /// Starts an epoch with the given number of shards.
    #[metrolith_macros::boxed]
    pub async fn reshard(&self, shards: u32) -> Result<(), Error> {
        self.sync_meta().await?;
        self.check_reachable(&|node| node.status == NodeStatus::Active, "new shards need all nodes").await?;
        let state = self.meta.views.current();
        self.begin_epoch(&state, (shards, state.newest_widths()), &|_| true).await
    }

    /// Starts an epoch with new widths of tenants; `None` spreads all tenants. Fails if another epoch has started
    /// since `state`.
    #[metrolith_macros::boxed]
    pub async fn set_widths(&self, state: &State, widths: Widths) -> Result<(), Error> {
        self.check_reachable(&|node| node.status == NodeStatus::Active, "new shards need all nodes").await?;
        self.begin_epoch(state, (state.shard_map.shards, widths), &|_| true).await
    }

    /// Fails if one of the nodes responds. The operator may have decided from a status that is no longer true.
    async fn check_silent(&self, nodes: &BTreeSet<NodeId>) -> Result<(), Error> {
        let reachable = self.meta.reachable_nodes().await;
        let Some(node) = nodes.intersection(&reachable).next() else { return Ok(()) };
        let name = self.meta.views.current().name_of(*node);
        Err(conflict(format!(
            "node {name} answers, and force is only for dead nodes: drain it and remove it without force, or stop it \
             first"
        )))
    }

    /// Fails if groups depend on the nodes. Retries while groups that lost their leader elect another, as they also do
    /// at the end of a drain.
    async fn check_removal(&self, nodes: &BTreeSet<NodeId>, force: bool) -> Result<(), Error> {
        let deadline = self.meta.clock.monotonic() + self.meta.deadline(ELECTION_WAIT);
        loop {
            let state = self.meta.views.current();
            let requests = state.groups.iter().map(|(group, placement)| {
                self.meta.members_of(*group, (self.local_replica)(*group), placement.voting_nodes())
            });
            let (members, reachable) = tokio::join!(join_all(requests), self.meta.reachable_nodes());
            let dependence = NodeDependence::on(nodes, &members, &reachable);
            let Some(objection) = dependence.objection(&format_nodes(nodes), force) else { return Ok(()) };
            let is_placed = || state.groups.values().any(|placement| !placement.voting_nodes().is_disjoint(nodes));
            let is_final = if force { dependence.sole_copy > 0 } else { is_placed() };
            if is_final || self.meta.clock.monotonic() >= deadline {
                return Err(conflict(objection));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Rejects changes that leave shards with fewer copies, after a short wait for unreachable nodes to return.
    async fn check_copies(&self, changes: &[Command]) -> Result<(), Error> {
        let deadline = self.meta.clock.monotonic() + self.meta.deadline(PROBE_TIMEOUT);
        loop {
            let (state, reachable) = (self.meta.views.current(), self.meta.reachable_nodes().await);
            let Some(shortage) = copies::shortage(&state, changes, &|node| reachable.contains(&node)) else {
                return Ok(());
            };
            if reachable.len() == state.nodes.len() || self.meta.clock.monotonic() >= deadline {
                let text = format!(
                    "{shortage}. Start more nodes first, or confirm with the parameter fewer_copies=true or \
                 `metrolith cluster` with --fewer-copies"
                );
                return Err(conflict(text));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Abandons the shards that do not respond, losing their unflushed data. New shards on reachable nodes take over
    /// their series. Nodes in `removed_nodes` get none of them, even if reachable.
    async fn abandon_unreachable_shards(&self, removed_nodes: &BTreeSet<NodeId>) -> Result<(), Error> {
        let clock = &self.meta.clock;
        let accepts_replicas =
            |node: &Node| !removed_nodes.contains(&node.id) && !node.is_lost() && node.status == NodeStatus::Active;
        if !self.meta.views.current().stateful_nodes().any(accepts_replicas) {
            return Err(conflict(format!(
                "no node accepts replicas except {}: start or activate one first",
                format_nodes(removed_nodes)
            )));
        }
        let (is_other_node, reason) =
            (|node: &Node| !removed_nodes.contains(&node.id), "cannot abandon shards that another node may hold");
        self.check_reachable(&is_other_node, reason).await?;
        // Drain the nodes, so that they also get no replicas of shards that other nodes create meanwhile.
        for node in removed_nodes {
            self.propose(Command::SetNodeStatus(*node, NodeStatus::Draining)).await?;
        }
        let deadline = clock.monotonic() + self.meta.deadline(ELECTION_WAIT);
        // A shard that responds once is alive, even if it is changing leader at the next poll.
        let mut unresponsive = self.unreachable_shards().await;
        while !unresponsive.is_empty() && clock.monotonic() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            let still_unreachable = self.unreachable_shards().await;
            unresponsive.retain(|group| still_unreachable.contains(group));
        }
        // Another node may have failed meanwhile.
        self.check_reachable(&is_other_node, reason).await?;
        self.save_remains(&unresponsive).await?;
        let state = self.meta.views.current();
        let newest = state.shard_map;
        // A shard that responds also needs a new epoch if all its voters are placed on the removed nodes.
        let is_lost_shard = |(group, placement): (&GroupId, &Placement)| {
            unresponsive.contains(group) || placement.voting_nodes().is_subset(removed_nodes)
        };
        let is_in_newest_epoch =
            |group: &GroupId| shard_of_group(*group).is_some_and(|(epoch, _)| epoch == newest.epoch);
        if state.groups.iter().filter(|(group, _)| is_in_newest_epoch(group)).any(is_lost_shard) {
            let available = self.meta.reachable_nodes().await;
            let state = self.meta.views.current();
            self.begin_epoch(&state, (newest.shards, state.newest_widths()), &|node| {
                available.contains(&node) && !removed_nodes.contains(&node)
            })
            .await?;
        }
        for group in &unresponsive {
            tracing::warn!(group = group.0, "abandoning an unreachable shard, with the samples that were not saved");
            self.propose(Command::Emptied(*group)).await?;
        }
        // Wait for the other shards of the old epoch to flush to the bucket.
        self.sync_meta().await?;
        let deadline = clock.monotonic() + self.meta.deadline(RETIREMENT_TIMEOUT);
        while self.meta.views.current().epochs.len() > 1 {
            if clock.monotonic() >= deadline {
                let text = "unreachable shards were abandoned; the other shards of their epoch are still flushing to \
                        the bucket, or sending by remote write. Repeat this in a minute";
                return Err(conflict(text.to_owned()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Has the nodes save what they and the archive hold of `groups`. The cluster replays it afterwards.
    async fn save_remains(&self, groups: &BTreeSet<GroupId>) -> Result<(), Error> {
        let peers = &self.meta.peers;
        if groups.is_empty() || !peers.serves_recovery() {
            return Ok(());
        }
        for (at, node) in self.meta.reachable_nodes().await.into_iter().enumerate() {
            let abandoned = groups.iter().map(|group| group.0).collect();
            let request = RecoveryRequest { abandoned, saves_archive: at == 0, ..RecoveryRequest::default() };
            let saved = peers.ask_recovery(node, request, SAVE_TIMEOUT).await;
            saved.map_err(|e| Error::new(e.kind, format!("save what is left of the lost shards: {e}")))?;
        }
        Ok(())
    }

    /// Shards without a reachable leader, except those marked as emptied (fully flushed, or already abandoned). The
    /// alerting group counts as a shard here; once abandoned, it is created again.
    async fn unreachable_shards(&self) -> BTreeSet<GroupId> {
        let state = self.meta.views.current();
        let shards = state.groups.keys().filter(|group| **group != super::META && !state.emptied.contains(group));
        let shards = shards.map(|group| (*group, (self.local_replica)(*group))).collect();
        self.meta.leaderless(shards, &self.meta.reachable_nodes().await).await
    }

    /// Starts the epoch after that of `state`, with `shards` shards on the `available` nodes.
    async fn begin_epoch(
        &self,
        state: &State,
        (shards, widths): (u32, Widths),
        available: &(dyn Fn(NodeId) -> bool + Sync),
    ) -> Result<(), Error> {
        let epoch = Epoch(state.shard_map.epoch.0 + 1);
        let mut new_replica_id = || ReplicaId(self.rng.next_u64());
        let available = |node| available(node) && !state.nodes.get(&node).is_some_and(Node::is_lost);
        let shards = placement::place_epoch(state, epoch, shards, &available, &mut new_replica_id);
        if shards.is_empty() {
            return Err(conflict("all nodes are draining: run `cluster activate` on one first".to_owned()));
        }
        let replicas: BTreeSet<ReplicaId> =
            shards.iter().flat_map(|shard| shard.replicas.keys().copied()).collect_tree();
        let outcome = self.propose_encoded(epoch_entry(epoch, shards, widths)).await;
        if outcome.is_ok() {
            return outcome;
        }
        // A proposal that is retried after a lost reply conflicts with itself. Its random replica ids identify it.
        self.sync_meta().await?;
        let is_proposed = |placement: &Placement| placement.replicas.keys().any(|replica| replicas.contains(replica));
        if self.meta.views.current().groups.values().any(is_proposed) { Ok(()) } else { outcome }
    }

    /// Fails unless all `is_needed` nodes respond, except lost and stateless ones. A new shard, for example, never
    /// accepts writes if a majority of its initial members never starts.
    async fn check_reachable(&self, is_needed: &(dyn Fn(&Node) -> bool + Sync), reason: &str) -> Result<(), Error> {
        let state = self.meta.views.current();
        let deadline = self.meta.clock.monotonic() + self.meta.deadline(PROBE_TIMEOUT);
        loop {
            let reachable = self.meta.reachable_nodes().await;
            let is_missing = |node: &&Node| is_needed(node) && !node.is_lost() && !reachable.contains(&node.id);
            let missing: Vec<&str> = state.stateful_nodes().filter(is_missing).map(|node| node.name.as_str()).collect();
            if missing.is_empty() {
                return Ok(());
            }
            if self.meta.clock.monotonic() >= deadline {
                let names = missing.join(", ");
                return Err(conflict(format!(
                    "{reason}, and these nodes do not answer: {names}. Wait for them, or remove them"
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until this node's view includes every command that meta has acknowledged.
    async fn sync_meta(&self) -> Result<(), Error> {
        self.meta.barrier().await.map(drop).map_err(|e| Error::new(e.kind(), e.to_string()))
    }

    async fn propose(&self, command: Command) -> Result<(), Error> {
        self.propose_encoded(command.encode()).await
    }

    async fn propose_encoded(&self, entry: bytes::Bytes) -> Result<(), Error> {
        match self.meta.propose_encoded(entry).await? {
            MetaReply::Done => Ok(()),
            MetaReply::Refused(refusal) => Err(refusal_error(&refusal)),
            MetaReply::Committed(_) | MetaReply::Joined { .. } | MetaReply::Leased(_) => {
                Err(Error::new(Kind::Internal, "unexpected reply from meta"))
            }
        }
    }
}

/// How the groups depend on a set of nodes. Based on actual membership, which lags behind the placement.
struct NodeDependence {
    /// Groups with a voter on one of the nodes.
    groups: usize,
    /// Groups with no voter elsewhere.
    sole_copy: usize,
    /// Groups that have no reachable majority without the nodes.
    without_majority: usize,
    /// Groups that do not respond.
    unresponsive: usize,
}

impl NodeDependence {
    /// `members` has one element per group: `None` if the group does not respond.
    fn on(nodes: &BTreeSet<NodeId>, members: &[Option<Members>], reachable: &BTreeSet<NodeId>) -> Self {
        let count = |predicate: &dyn Fn(&Members) -> bool| {
            members.iter().flatten().filter(|members| predicate(members)).count()
        };
        let is_remaining = |node: &&NodeId| !nodes.contains(node) && reachable.contains(node);
        Self {
            // Count voters only: a node's meta learner is removed along with the node.
            groups: count(&|group| group.voters.values().any(|node| nodes.contains(node))),
            sole_copy: count(&|group| group.voters.values().all(|node| nodes.contains(node))),
            without_majority: count(&|group| {
                group.voters.values().filter(is_remaining).count() * 2 <= group.voters.len()
            }),
            unresponsive: members.iter().filter(|members| members.is_none()).count(),
        }
    }

    /// The reason why the nodes cannot be removed, if any.
    fn objection(&self, names: &str, force: bool) -> Option<String> {
        let Self { groups, sole_copy, without_majority, unresponsive } = *self;
        if !force {
            return match (groups, unresponsive) {
                (0, 0) => None,
                (0, _) => Some(format!(
                    "{unresponsive} groups do not answer, and may have replicas on {names}: start the nodes that are \
                     down, or try again in a moment"
                )),
                _ => Some(format!(
                    "{groups} groups still have replicas on {names}: drain it first, which needs another node that \
                     takes them over, or wait until they have moved"
                )),
            };
        }
        Some(match (sole_copy, unresponsive, without_majority) {
            (0, 0, 0) => return None,
            (0, 0, _) => format!(
                "{without_majority} groups have no majority without {names}, because others are down: start those \
                 first, or drain"
            ),
            (0, ..) => format!(
                "{unresponsive} groups do not answer, and {names} may have the only copy of their data: start all \
                 nodes that are down, or give up that data with lose_data"
            ),
            _ => format!("removing {names} would lose the only replica of {sole_copy} groups, and their data"),
        })
    }
}

/// Formats nodes for an error message.
fn format_nodes(nodes: &BTreeSet<NodeId>) -> String {
    let ids: Vec<String> = nodes.iter().map(|node| format!("node {node}")).collect();
    ids.join(" and ")
}

fn conflict(text: String) -> Error {
    refusal_error(&Refusal::Conflict(text))
}

fn refusal_error(refusal: &Refusal) -> Error {
    Error::new(refusal.kind(), refusal.to_string())
}

#[cfg(test)]
mod tests;
