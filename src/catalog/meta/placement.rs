//! Computes replica placements from the nodes of the cluster.
//!
//! *Terms:*
//! - usable node: a stateful node that is live and not *draining* (being emptied at the request of an operator).
//! - load: the number of shard replicas on a node.
//! - share: the maximum load that a node should have: the average, rounded up, plus one.
//! - lost node: a node that lost its disk and never returns.
//! - `replicas` and `preferred` of a placement: its voters, and the voter that should lead.
//!
//! *Flow:* place meta, alerting and the shards, then balance the load, then balance the leaders.
//!
//! *Invariants:*
//! - Planning is pure and stable. Replicas move only if their node is draining, down or has two more than another,
//!   or if their number or zone spread is wrong.
//! - Zone spread takes priority over even load.
//! - A plan that changes a group's voters leaves an odd number of them.
//! - A group that has no live majority, or is still bootstrapping, is not moved.
//!
//! *Not here:* reconciling membership with the placement (`membership`), liveness (supplied by the caller).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::xxh3_64;

use super::cluster::{META, Node, NodeStatus, Placement, shard_group};
use super::state::State;
use metrolith_model::cold::{ColdSort, CollectTree};
use metrolith_model::{Epoch, NodeId, ShardId};
use metrolith_raft::{GroupId, ReplicaId};

pub mod copies;
mod leaders;

/// Maximum number of groups changed per plan, because moving a shard's replica copies its head to another node.
pub const MAX_MOVES: usize = 4;
/// Maximum number of voters in the meta and alerting groups.
pub const META_VOTERS: usize = 5;

/// Returns up to [`MAX_MOVES`] placement changes. The caller plans again once the groups have converged. `live` reports
/// node liveness, with a grace period; `new_replica_id` generates unused replica ids.
pub fn plan(
    state: &State,
    live: &dyn Fn(NodeId) -> bool,
    new_replica_id: &mut dyn FnMut() -> ReplicaId,
) -> Vec<(GroupId, Placement)> {
    let mut plan = PlacementPlan::new(state, live, new_replica_id);
    plan.plan_meta();
    plan.plan_alerting();
    plan.plan_shards();
    plan.balance_load();
    plan.balance_leaders(MAX_MOVES);
    plan.changes.into_iter().collect()
}

/// Places the shards of a new epoch, for [`Command::Reshard`](super::Command::Reshard); empty if no node is usable.
pub fn place_epoch(
    state: &State,
    epoch: Epoch,
    shards: u32,
    live: &dyn Fn(NodeId) -> bool,
    new_replica_id: &mut dyn FnMut() -> ReplicaId,
) -> Vec<Placement> {
    let mut plan = PlacementPlan::new(state, live, new_replica_id);
    if plan.usable.is_empty() {
        return Vec::new();
    }
    plan.shards += shards as usize;
    for group in (0..shards).map(|shard| shard_group(epoch, ShardId(shard))) {
        let chosen = plan.choose(group, &BTreeSet::new(), plan.replication, true);
        plan.set_voters(group, &chosen);
    }
    plan.balance_leaders(usize::MAX);
    let new_shards = plan.changes.into_iter().filter(|(group, _)| !state.groups.contains_key(group));
    new_shards.map(|(_, placement)| placement).collect()
}

/// Returns the initial placement of the alerting group; `None` if no node is usable.
pub fn place_alerting(
    state: &State,
    live: &dyn Fn(NodeId) -> bool,
    new_replica_id: &mut dyn FnMut() -> ReplicaId,
) -> Option<Placement> {
    let mut plan = PlacementPlan::new(state, live, new_replica_id);
    let chosen = plan.choose_among_all(GroupId::ALERTING, &BTreeSet::new());
    plan.set_voters(GroupId::ALERTING, &chosen);
    plan.changes.remove(&GroupId::ALERTING).filter(|placement| !placement.replicas.is_empty())
}

struct PlacementPlan<'a> {
    state: &'a State,
    new_replica_id: &'a mut dyn FnMut() -> ReplicaId,
    /// The live nodes that accept replicas.
    usable: BTreeMap<NodeId, &'a Node>,
    live: BTreeSet<NodeId>,
    /// Shard replicas per node, changes included.
    load: BTreeMap<NodeId, usize>,
    shards: usize,
    replication: usize,
    changes: BTreeMap<GroupId, Placement>,
}

/// The odd number at or below `n`: an even number of voters survives no more failures than one voter less.
fn round_down_to_odd(n: usize) -> usize {
    n.saturating_sub(1 - n % 2)
}

impl<'a> PlacementPlan<'a> {
    fn new(state: &'a State, live: &dyn Fn(NodeId) -> bool, new_replica_id: &'a mut dyn FnMut() -> ReplicaId) -> Self {
        let live: BTreeSet<NodeId> = state.nodes.keys().copied().filter(|node| live(*node)).collect_tree();
        let usable = |node: &&Node| node.status == NodeStatus::Active && live.contains(&node.id);
        let usable = state.stateful_nodes().filter(usable).map(|node| (node.id, node)).collect_tree();
        let shards = state.groups.iter().filter(|(group, _)| group.shard().is_some());
        let mut load = BTreeMap::new();
        for node in shards.clone().flat_map(|(_, placement)| placement.replicas.values()) {
            *load.entry(*node).or_default() += 1;
        }
        let (shards, replication) = (shards.count(), state.replication.max(1) as usize);
        Self { state, new_replica_id, usable, live, load, shards, replication, changes: BTreeMap::new() }
    }

    fn has_max_changes(&self) -> bool {
        self.changes.len() >= MAX_MOVES
    }

    /// A group's placement, including planned changes.
    fn placement(&self, group: GroupId) -> &Placement {
        static NONE: Placement = Placement { replicas: BTreeMap::new(), learners: BTreeMap::new(), preferred: None };
        self.changes.get(&group).or_else(|| self.state.groups.get(&group)).unwrap_or(&NONE)
    }

    /// The shards that have finished bootstrapping.
    fn shard_groups(&self) -> impl Iterator<Item = GroupId> + use<'a> {
        let state = self.state;
        state
            .groups
            .keys()
            .copied()
            .filter(|group| group.shard().is_some() && !state.initial_members.contains_key(group))
    }

    fn load(&self, node: NodeId) -> usize {
        self.load.get(&node).copied().unwrap_or_default()
    }

    /// Maximum number of shard replicas that a node should hold.
    fn share(&self) -> usize {
        let replicas = self.shards * round_down_to_odd(self.replication.min(self.usable.len()));
        replicas.div_ceil(self.usable.len().max(1)) + 1
    }

    fn plan_meta(&mut self) {
        if !self.state.groups.contains_key(&META) {
            return;
        }
        let before = self.placement(META).clone();
        if !self.has_majority(&before.voting_nodes()) {
            return;
        }
        // Nodes that never announced their meta replica cannot be placed.
        let meta_replica_of =
            |node: &NodeId| self.state.nodes.get(node).and_then(|n| n.meta_replica).map(|r| (r, *node));
        let chosen = self.choose_among_all(META, &before.voting_nodes());
        let replicas: BTreeMap<ReplicaId, NodeId> = chosen.iter().filter_map(meta_replica_of).collect_tree();
        let others = self.state.nodes.keys().filter(|node| !chosen.contains(node));
        let learners = others.filter_map(meta_replica_of).collect_tree();
        let preferred = before.preferred.filter(|replica| replicas.contains_key(replica));
        let after = Placement { replicas, learners, preferred };
        if after != before && !after.replicas.is_empty() {
            self.changes.insert(META, after);
        }
    }

    /// Like meta, the alerting group has a replica on every node, because every node serves the API of rules.
    fn plan_alerting(&mut self) {
        let group = GroupId::ALERTING;
        // Meta keeps the initial members of a group only while the group is bootstrapping.
        if !self.state.groups.contains_key(&group) || self.state.initial_members.contains_key(&group) {
            return;
        }
        let before = self.placement(group).clone();
        if !self.has_majority(&before.voting_nodes()) {
            return;
        }
        let chosen = self.choose_among_all(group, &before.voting_nodes());
        let mut replica = |node: &NodeId| (before.replica_on(*node).unwrap_or_else(|| (self.new_replica_id)()), *node);
        let replicas: BTreeMap<ReplicaId, NodeId> = chosen.iter().map(&mut replica).collect_tree();
        let others = self.state.nodes.values().filter(|node| !node.is_lost() && !chosen.contains(&node.id));
        let learners = others.map(|node| replica(&node.id)).collect_tree();
        let preferred = before.preferred.filter(|replica| replicas.contains_key(replica));
        let after = Placement { replicas, learners, preferred };
        if after != before && !after.replicas.is_empty() {
            self.changes.insert(group, after);
        }
    }

    fn plan_shards(&mut self) {
        for group in self.shard_groups() {
            if self.has_max_changes() {
                return;
            }
            let before = self.placement(group).voting_nodes();
            let chosen = self.choose(group, &before, self.replication, true);
            if chosen != before {
                self.set_voters(group, &chosen);
            }
        }
    }

    /// Moves replicas from the fullest nodes to the emptiest, without worsening any group's zone spread.
    fn balance_load(&mut self) {
        while !self.has_max_changes() {
            let share = self.share();
            let least = self.usable.keys().map(|node| self.load(*node)).min().unwrap_or_default();
            let mut overloaded: Vec<NodeId> =
                self.usable.keys().copied().filter(|node| self.load(*node) > least + 1).collect();
            overloaded.cold_sort_by_key(|node| Reverse(self.load(*node)));
            let Some((group, from, to)) = overloaded.into_iter().find_map(|node| self.find_replica_move(node, share))
            else {
                return;
            };
            let mut chosen = self.placement(group).voting_nodes();
            chosen.remove(&from);
            chosen.insert(to);
            self.set_voters(group, &chosen);
        }
    }

    /// Picks a replica to move off `from`; returns its group, source and target.
    fn find_replica_move(&self, from: NodeId, share: usize) -> Option<(GroupId, NodeId, NodeId)> {
        let groups = self.shard_groups().filter(|group| !self.changes.contains_key(group));
        let compare = |a: &(GroupId, NodeId), b: &(GroupId, NodeId)| {
            let by_distance = || self.distance(a.0, a.1, true).total_cmp(&self.distance(b.0, b.1, true));
            self.load(a.1).cmp(&self.load(b.1)).then_with(by_distance)
        };
        let moves = groups.filter_map(|group| {
            let nodes = self.placement(group).voting_nodes();
            if !nodes.contains(&from) || !self.has_majority(&nodes) {
                return None;
            }
            let zones = self.zones(&nodes);
            let zone_count = |node: NodeId| zones.get(self.zone(node)).copied().unwrap_or_default();
            let has_capacity = |node: &NodeId| self.load(*node) < share && self.load(*node) + 1 < self.load(from);
            let keeps_zone_spread =
                |node: &NodeId| self.zone(*node) == self.zone(from) || zone_count(*node) < zone_count(from);
            let to = self
                .usable
                .keys()
                .copied()
                .filter(|node| !nodes.contains(node) && has_capacity(node) && keeps_zone_spread(node));
            to.map(|to| (group, to)).min_by(compare)
        });
        moves.min_by(compare).map(|(group, to)| (group, from, to))
    }

    /// Chooses the voters of a group that has a replica on every node. With zones of three, one and one nodes, five
    /// voters would fall with a zone that the shards outlive, so the group then has only as many as a shard.
    fn choose_among_all(&self, group: GroupId, current: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let outlives_any_zone = |nodes: &BTreeSet<NodeId>| self.zones(nodes).values().all(|n| 2 * n < nodes.len());
        let most = self.choose(group, current, META_VOTERS, false);
        if outlives_any_zone(&most) {
            return most;
        }
        let fewer = self.choose(group, current, self.replication.min(META_VOTERS), false);
        if outlives_any_zone(&fewer) && fewer.iter().all(|node| self.usable.contains_key(node)) { fewer } else { most }
    }

    /// Chooses the nodes for a group's voters, starting from the current ones.
    fn choose(
        &self,
        group: GroupId,
        current: &BTreeSet<NodeId>,
        max_voters: usize,
        weigh_by_load: bool,
    ) -> BTreeSet<NodeId> {
        if !current.is_empty() && !self.has_majority(current) {
            return current.clone();
        }
        let (mut chosen, others): (BTreeSet<_>, BTreeSet<_>) =
            current.iter().partition(|n| self.usable.contains_key(n));
        // An unreachable node may return, so it keeps its replica unless another node can take it.
        let is_active = |n: &Node| n.status == NodeStatus::Active && !n.is_lost();
        let is_active = |node: &NodeId| self.state.nodes.get(node).is_some_and(is_active);
        let mut unavailable: Vec<NodeId> = others.into_iter().filter(is_active).collect();
        let voter_count = round_down_to_odd(max_voters.min(self.usable.len() + unavailable.len()));
        // If a voter lost its disk and no node can replace it, keep the placement: rounding down to an odd number would
        // also remove a healthy replica.
        let has_lost = current.iter().any(|node| self.state.nodes.get(node).is_some_and(Node::is_lost));
        if voter_count == 0 || (has_lost && voter_count < chosen.len()) {
            return current.clone();
        }
        while chosen.len() < voter_count {
            match self.best_node(group, &chosen, weigh_by_load).or_else(|| unavailable.pop()) {
                Some(node) => chosen.insert(node),
                None => break,
            };
        }
        while chosen.len() > voter_count {
            let Some(worst_node) = self.worst_node(group, &chosen, weigh_by_load) else { break };
            chosen.remove(&worst_node);
        }
        while let Some((from, to)) = self.find_zone_move(group, &chosen, weigh_by_load) {
            chosen.remove(&from);
            chosen.insert(to);
        }
        chosen
    }

    /// The best usable node to add to `chosen`: one in the zone with the fewest replicas, then by [`Self::distance`].
    fn best_node(&self, group: GroupId, chosen: &BTreeSet<NodeId>, weigh_by_load: bool) -> Option<NodeId> {
        let zones = self.zones(chosen);
        let rank = |node: NodeId| {
            (zones.get(self.zone(node)).copied().unwrap_or_default(), self.distance(group, node, weigh_by_load))
        };
        let candidates = self.usable.keys().copied().filter(|node| !chosen.contains(node));
        candidates.min_by(|a, b| {
            let (a, b) = (rank(*a), rank(*b));
            a.0.cmp(&b.0).then(a.1.total_cmp(&b.1))
        })
    }

    /// The node to remove from `chosen`: an unusable one first, then one in the zone with the most replicas.
    fn worst_node(&self, group: GroupId, chosen: &BTreeSet<NodeId>, weigh_by_load: bool) -> Option<NodeId> {
        let zones = self.zones(chosen);
        let rank = |node: NodeId| {
            let unavailable = !self.usable.contains_key(&node);
            (
                unavailable,
                zones.get(self.zone(node)).copied().unwrap_or_default(),
                if weigh_by_load { self.load(node) } else { 0 },
            )
        };
        chosen.iter().copied().max_by(|a, b| {
            let by_distance = || self.distance(group, *a, false).total_cmp(&self.distance(group, *b, false));
            rank(*a).cmp(&rank(*b)).then_with(by_distance)
        })
    }

    /// Finds a move (from, to) that improves the zone spread.
    fn find_zone_move(
        &self,
        group: GroupId,
        chosen: &BTreeSet<NodeId>,
        weigh_by_load: bool,
    ) -> Option<(NodeId, NodeId)> {
        let zones = self.zones(chosen);
        let zone_count = |node: NodeId| zones.get(self.zone(node)).copied().unwrap_or_default();
        let to = self.best_node(group, chosen, weigh_by_load)?;
        let max_per_zone = zones.values().copied().max()?;
        let from: BTreeSet<NodeId> =
            chosen.iter().copied().filter(|node| zone_count(*node) == max_per_zone).collect_tree();
        let from = self.worst_node(group, &from, weigh_by_load)?;
        (zone_count(to) + 2 <= max_per_zone).then_some((from, to))
    }

    fn has_majority(&self, nodes: &BTreeSet<NodeId>) -> bool {
        nodes.intersection(&self.live).count() * 2 > nodes.len()
    }

    fn zone(&self, node: NodeId) -> &'a str {
        self.state.nodes.get(&node).map_or("", |node| &node.zone)
    }

    /// Replicas per zone.
    fn zones(&self, nodes: &BTreeSet<NodeId>) -> BTreeMap<&'a str, usize> {
        let mut zones = BTreeMap::new();
        for node in nodes {
            *zones.entry(self.zone(*node)).or_default() += 1;
        }
        zones
    }

    /// Scores a node for a group, lower being better: rendezvous hashing, optionally weighted by spare capacity.
    fn distance(&self, group: GroupId, node: NodeId, weigh_by_load: bool) -> f64 {
        let mut key = [0; 16];
        key[..8].copy_from_slice(&group.0.to_le_bytes());
        key[8..].copy_from_slice(&node.0.to_le_bytes());
        // A uniform value in the open interval (0, 1), from the top 53 bits of the hash.
        let uniform = ((xxh3_64(&key) >> 11) as f64 + 0.5) / (1u64 << 53) as f64;
        let capacity = if weigh_by_load { self.share().saturating_sub(self.load(node)) as f64 } else { 1.0 };
        -uniform.ln() / capacity.max(0.001)
    }

    /// Plans a group's voters on `nodes`; existing replicas keep their ids.
    fn set_voters(&mut self, group: GroupId, nodes: &BTreeSet<NodeId>) {
        let before = self.placement(group).clone();
        let mut after = before.clone();
        after.replicas.retain(|_, node| nodes.contains(node));
        for node in nodes.iter().filter(|node| before.replica_on(**node).is_none()) {
            after.replicas.insert((self.new_replica_id)(), *node);
        }
        after.preferred = before.preferred.filter(|replica| after.replicas.contains_key(replica));
        if group.shard().is_some() {
            for node in before.replicas.values() {
                self.load.entry(*node).and_modify(|n| *n = n.saturating_sub(1));
            }
            for node in after.replicas.values() {
                *self.load.entry(*node).or_default() += 1;
            }
        }
        self.changes.insert(group, after);
    }
}

#[cfg(test)]
mod tests;
