//! The effects of commands on nodes, placements and epochs.
//!
//! *Terms:* an epoch is *live* until all its shards are emptied. Meta then *retires* it: it drops the epoch and its
//! placements.
//!
//! *Invariants:*
//! - Every placement belongs to meta, alerting or a shard of a live epoch, and names only nodes of the cluster.
//! - No command leaves a group without a replica.
//! - `Place` cannot change a group's voters until the group has bootstrapped. Otherwise too few initial members might
//!   remain to bootstrap it, or it might wait for a member that never starts.
//!
//! *Not here:* computing placements (`placement`).

use std::collections::BTreeSet;
use std::sync::Arc;

use super::State;
use crate::meta::cluster::{META, Node, NodeStatus, Placement, shard_group, shard_of_group};
use crate::meta::command::{Init, JoinDetails};
use crate::meta::protocol;
use crate::meta::reply::{MetaReply, Refusal};
use crate::meta::shard_map::ShardMap;
use metrolith_model::cold::CollectTree;
use metrolith_model::error::{Error, Kind};
use metrolith_model::{Epoch, NodeId, TenantId};
use metrolith_raft::{GroupId, GroupKind};

/// Maximum number of shards per epoch.
pub const SHARDS_MAX: u32 = 4096;

impl State {
    /// Looks up a node by name, then by id.
    pub fn find_node(&self, id_or_name: &str) -> Option<&Node> {
        let named = self.nodes.values().find(|node| node.name == id_or_name);
        named.or_else(|| self.nodes.get(&NodeId(id_or_name.parse().ok()?)))
    }

    /// Whether a node belongs to the cluster and has not been replaced.
    pub fn has_node(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| !node.is_lost())
    }

    /// Unlike `!has_node`, this is false in a replica that has yet to learn of the node.
    pub fn has_removed(&self, node: NodeId) -> bool {
        node.0 < self.next_node && !self.has_node(node)
    }

    /// The lowest [`protocol`] level of any node; 0 if a node announces none. Nodes that lost their disk are ignored,
    /// because they never return. The result is at least the level that any node has seen the cluster reach, because
    /// stored data keeps that level's formats when a member is downgraded.
    pub fn protocol_level(&self) -> u32 {
        let nodes = self.nodes.values().filter(|node| !node.is_lost());
        let lowest = nodes.map(|node| protocol::level_of(&node.version)).min().unwrap_or(0);
        self.nodes.values().map(|node| protocol::reached_level_of(&node.version)).fold(lowest, u32::max)
    }

    /// Fails with the names of the outdated nodes unless the cluster has reached `level`.
    pub fn require_level(&self, level: u32) -> Result<(), Error> {
        if self.protocol_level() >= level {
            return Ok(());
        }
        let outdated = self.nodes.values().filter(|node| !node.is_lost() && protocol::level_of(&node.version) < level);
        let names: Vec<&str> = outdated.map(|node| node.name.as_str()).collect();
        Err(Error::new(Kind::Unavailable, format!("not all nodes support this request: upgrade {}", names.join(", "))))
    }

    /// The shards that may hold samples, ascending. An emptied one may be abandoned, and stays listed for as long as
    /// another of its epoch has samples to send.
    pub fn live_shards(&self) -> impl Iterator<Item = GroupId> + '_ {
        let all = self.epochs.iter().flat_map(|map| map.ids().map(|shard| shard_group(map.epoch, shard)));
        all.filter(|group| !self.emptied.contains(group))
    }

    /// Whether a shard may hold series of a tenant. True for a shard of an unknown epoch.
    pub fn may_hold(&self, group: GroupId, tenant: &TenantId) -> bool {
        let Some((epoch, shard)) = shard_of_group(group) else { return true };
        self.epochs.iter().find(|map| map.epoch == epoch).is_none_or(|map| self.tenant_map(*map, tenant).uses(shard))
    }

    /// Whether the group currently exists.
    pub fn has_group(&self, group: GroupId) -> bool {
        match group.kind() {
            GroupKind::Meta => group == META,
            GroupKind::Alerting => self.groups.contains_key(&group),
            GroupKind::Shard(epoch, shard) => {
                self.epochs.iter().any(|map: &ShardMap| map.epoch == epoch && shard.0 < map.shards)
            }
        }
    }

    /// Registers the first node and its replicas.
    pub(super) fn register_first_node(&mut self, init: &Init) -> Result<(), Refusal> {
        check_shards(init.shards as usize)?;
        let map = ShardMap { epoch: init.epoch, shards: init.shards };
        let node = init.node.id;
        if !init.shard_replicas.is_empty() && init.shard_replicas.len() != init.shards as usize {
            let given = init.shard_replicas.len();
            return Err(Refusal::Invalid(format!("{given} replicas are given for {} shards", init.shards)));
        }
        let next_node = node.0.checked_add(1).ok_or_else(|| Refusal::Invalid("no node id is left".into()))?;
        self.bucket.clone_from(&init.bucket);
        self.replication = init.replication.max(1);
        self.next_node = next_node;
        self.shard_map = map;
        self.epochs = vec![map];
        if let Some(replica) = init.node.meta_replica {
            self.set_placement(META, Placement::single(replica, node));
        }
        for (shard, replica) in map.ids().zip(&init.shard_replicas) {
            self.set_placement(shard_group(map.epoch, shard), Placement::single(*replica, node));
        }
        self.nodes.insert(node, init.node.clone());
        self.choose_keys_for(map.epoch);
        Ok(())
    }

    /// Adds a node, or updates the details of a known one. `join.node` is 0 if the node has no id yet.
    pub(super) fn join(&mut self, join: JoinDetails) -> Result<MetaReply, Refusal> {
        if let (Some(own_cluster), Some(node_cluster)) = (self.cluster, join.cluster)
            && own_cluster != node_cluster
        {
            return Err(Refusal::OtherCluster(own_cluster.to_string()));
        }
        if !join.bucket.is_empty() && !self.bucket.is_empty() && join.bucket != self.bucket {
            let text = format!(
                "node {:?} is configured with bucket {}, the cluster uses {}",
                join.name, join.bucket, self.bucket
            );
            return Err(Refusal::Conflict(text));
        }
        let same_name =
            self.nodes.values().find(|node| node.name == join.name && (join.node.0 == 0 || node.id != join.node));
        let id = match same_name {
            // A retry: the reply to the first attempt was lost.
            Some(node) if join.node.0 == 0 && node.meta_replica.is_some() && node.meta_replica == join.meta_replica => {
                node.id
            }
            // A node without an id has a member's name and address, so that member has lost its disk.
            Some(node) if join.node.0 == 0 && node.grpc == join.grpc => {
                let lost = node.id;
                let reply = self.add_node(join)?;
                self.mark_lost(lost);
                return Ok(reply);
            }
            Some(node) => {
                let text = format!(
                    "the cluster has a node named {:?} already, node {} at {}: choose another node_name, or remove that node",
                    node.name, node.id, node.grpc
                );
                return Err(Refusal::Conflict(text));
            }
            None if join.node.0 == 0 => return self.add_node(join),
            None => join.node,
        };
        self.update_node(id, join)
    }

    /// Marks a node's disk as lost, because a node without an id has joined with its name and address. The replacement
    /// takes over both. Like any unreachable node, the old one stays in its groups until its replicas are moved.
    fn mark_lost(&mut self, id: NodeId) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.name = Node::lost_name(&node.name, id);
            node.grpc.clear();
            node.http.clear();
        }
    }

    fn add_node(&mut self, join: JoinDetails) -> Result<MetaReply, Refusal> {
        let missing = |what| Err(Refusal::Invalid(format!("join request lacks {what}")));
        let Some(replica) = join.meta_replica else { return missing("a replica of meta") };
        if join.name.is_empty() || join.grpc.is_empty() {
            return missing("a name and an address");
        }
        if self.nodes.values().any(|node| node.meta_replica == Some(replica)) {
            return Err(Refusal::Invalid(format!("replica {replica} of meta is already in use")));
        }
        let id = NodeId(self.next_node);
        self.next_node = id.0.checked_add(1).ok_or_else(|| Refusal::Invalid("no node id is left".into()))?;
        if self.bucket.is_empty() {
            self.bucket = join.bucket;
        }
        let JoinDetails { name, zone, grpc, http, version, .. } = join;
        let status = NodeStatus::Active;
        let node = Node { id, name, zone, grpc, http, status, version, meta_replica: Some(replica) };
        self.nodes.insert(id, node);
        // Add the node as a learner immediately: it can do nothing without meta's state.
        if let Some(mut meta) = self.groups.get(&META).cloned() {
            meta.learners.insert(replica, id);
            self.set_placement(META, meta);
        }
        Ok(MetaReply::Joined { node: id, meta_replica: replica })
    }

    fn update_node(&mut self, id: NodeId, join: JoinDetails) -> Result<MetaReply, Refusal> {
        let Some(node) = self.nodes.get_mut(&id) else { return Err(Refusal::UnknownNode(id)) };
        let Some(replica) = node.meta_replica.or(join.meta_replica) else {
            return Err(Refusal::Invalid(format!("node {id} joins without a replica of meta")));
        };
        node.meta_replica = Some(replica);
        (node.name, node.zone, node.version) = (join.name, join.zone, join.version);
        (node.grpc, node.http) = (join.grpc, join.http);
        if self.bucket.is_empty() {
            self.bucket = join.bucket;
        }
        Ok(MetaReply::Joined { node: id, meta_replica: replica })
    }

    pub(super) fn set_status(&mut self, id: NodeId, status: NodeStatus) -> Result<MetaReply, Refusal> {
        self.nodes.get_mut(&id).ok_or(Refusal::UnknownNode(id))?.status = status;
        Ok(MetaReply::Done)
    }

    pub(super) fn remove_node(&mut self, id: NodeId, force: bool) -> Result<MetaReply, Refusal> {
        if !self.nodes.contains_key(&id) {
            // Ids are never reused, so a missing id below `next_node` was already removed.
            return if id.0 != 0 && id.0 < self.next_node {
                Ok(MetaReply::Done)
            } else {
                Err(Refusal::UnknownNode(id))
            };
        }
        let has_voter = |placement: &&Placement| placement.replicas.values().any(|node| *node == id);
        let voter_groups = self.groups.values().filter(has_voter).count();
        let sole_voter_groups =
            self.groups.values().filter(has_voter).filter(|placement| placement.replicas.len() == 1).count();
        if voter_groups > 0 && !force {
            return Err(Refusal::Conflict(format!(
                "node {id} still holds replicas of {voter_groups} groups: drain it first"
            )));
        }
        if sole_voter_groups > 0 {
            let text = format!(
                "node {id} holds the only replica of {sole_voter_groups} groups: removing it would lose their data"
            );
            return Err(Refusal::Conflict(text));
        }
        let changed: Vec<(GroupId, Placement)> = (self.groups.iter())
            .filter(|(_, placement)| placement.replica_on(id).is_some())
            .map(|(group, placement)| (*group, placement.clone()))
            .collect();
        for (group, mut placement) in changed {
            placement.remove_node(id);
            self.set_placement(group, placement);
        }
        self.nodes.remove(&id);
        self.end_leases_of(id);
        Ok(MetaReply::Done)
    }

    /// Replaces placements. They were computed from the state at log index `based_on`, so all are rejected if one of
    /// their groups has changed since.
    pub(super) fn place(&mut self, changes: Vec<(GroupId, Placement)>, based_on: u64) -> Result<MetaReply, Refusal> {
        for (group, placement) in &changes {
            if !self.has_group(*group) || self.changed_at.get(group).is_some_and(|at| *at > based_on) {
                return Err(Refusal::Stale(*group));
            }
            let current = self.groups.get(group).map(|current| &current.replicas);
            if self.initial_members.contains_key(group) && current != Some(&placement.replicas) {
                return Err(Refusal::Conflict(format!("{} is still bootstrapping", group.name())));
            }
            self.check_placement(*group, placement)?;
        }
        for (group, placement) in changes {
            self.set_placement(group, placement);
        }
        Ok(MetaReply::Done)
    }

    /// Starts the next epoch, with one shard for each placement. `spread` lists the tenants whose series go to all
    /// shards.
    pub(super) fn reshard(
        &mut self,
        epoch: Epoch,
        shards: Vec<Placement>,
        spread: Option<BTreeSet<TenantId>>,
    ) -> Result<MetaReply, Refusal> {
        check_shards(shards.len())?;
        let newest = self.shard_map.epoch;
        if Some(epoch.0) != newest.0.checked_add(1) || epoch.0 > u64::from(u32::MAX) {
            return Err(Refusal::Conflict(format!("epoch {epoch} cannot follow epoch {newest}, the newest")));
        }
        let map = ShardMap { epoch, shards: shards.len() as u32 };
        let groups = || map.ids().map(|shard| shard_group(epoch, shard));
        for (group, placement) in groups().zip(&shards) {
            self.check_placement(group, placement)?;
        }
        for (group, placement) in groups().zip(shards) {
            self.set_placement(group, placement);
        }
        self.epochs.push(map);
        self.spread.extend(spread.map(|tenants| (epoch, Arc::new(tenants))));
        self.shard_map = map;
        self.choose_keys_for(epoch);
        Ok(MetaReply::Done)
    }

    /// Creates the alerting group unless it exists.
    pub(super) fn create_alerting(&mut self, placement: Placement) -> Result<MetaReply, Refusal> {
        if !self.groups.contains_key(&GroupId::ALERTING) {
            self.check_placement(GroupId::ALERTING, &placement)?;
            self.set_placement(GroupId::ALERTING, placement);
        }
        Ok(MetaReply::Done)
    }

    /// Marks a shard as empty, and retires its epoch once all shards are. For the alerting group, drops its placement.
    pub(super) fn mark_emptied(&mut self, group: GroupId) -> Result<MetaReply, Refusal> {
        if group == GroupId::ALERTING {
            // The group lost its replicas and is abandoned; it will be bootstrapped again.
            self.groups.remove(&group);
            self.changed_at.remove(&group);
            self.initial_members.remove(&group);
            return Ok(MetaReply::Done);
        }
        let Some((epoch, _)) = shard_of_group(group) else {
            return Err(Refusal::Invalid(format!("group {group} is not a shard")));
        };
        if epoch >= self.shard_map.epoch {
            return Err(Refusal::Conflict(format!("epoch {epoch} is the newest and still accepts writes")));
        }
        if !self.has_group(group) {
            return Ok(MetaReply::Done); // already retired
        }
        self.emptied.insert(group);
        let shard_map = self.epochs.iter().find(|map| map.epoch == epoch).copied().unwrap_or_default();
        if shard_map.ids().all(|shard| self.emptied.contains(&shard_group(epoch, shard))) {
            self.retire(epoch);
        }
        Ok(MetaReply::Done)
    }

    fn retire(&mut self, epoch: Epoch) {
        self.epochs.retain(|map| map.epoch != epoch);
        self.spread.remove(&epoch);
        self.widths.remove(&epoch);
        Arc::make_mut(&mut self.splits).remove(&epoch);
        let is_kept = |group: &GroupId| shard_of_group(*group).is_none_or(|(group_epoch, _)| group_epoch != epoch);
        self.groups.retain(|group, _| is_kept(group));
        self.changed_at.retain(|group, _| is_kept(group));
        self.initial_members.retain(|group, _| is_kept(group));
        self.emptied.retain(is_kept);
    }

    fn check_placement(&self, group: GroupId, placement: &Placement) -> Result<(), Refusal> {
        let invalid = |what: String| Err(Refusal::Invalid(format!("the placement of {} {what}", group.name())));
        if let Some(problem) = placement.validation_error(group) {
            return invalid(problem.to_owned());
        }
        for (replica, node) in placement.replicas.iter().chain(&placement.learners) {
            match self.nodes.get(node) {
                None => return Err(Refusal::UnknownNode(*node)),
                Some(known) if group == META && known.meta_replica != Some(*replica) => {
                    return invalid(format!("has replica {replica} on node {node}, which has another meta replica"));
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    fn set_placement(&mut self, group: GroupId, placement: Placement) {
        if group != META && !self.groups.contains_key(&group) {
            self.initial_members.insert(group, placement.replicas.clone());
        }
        self.changed_at.insert(group, self.applied);
        self.groups.insert(group, placement);
    }

    /// Panics if nodes, epochs and placements are inconsistent.
    pub(super) fn check_cluster(&self) {
        let placed: BTreeSet<&GroupId> = self.groups.keys().collect_tree();
        assert_eq!(
            placed,
            self.changed_at.keys().collect_tree(),
            "BUG: `groups` and `changed_at` list different groups"
        );
        assert!(self.emptied.iter().all(|group| placed.contains(group)), "BUG: unknown emptied group");
        assert!(self.initial_members.keys().all(|group| placed.contains(group)), "BUG: bootstrap of an unknown group");
        assert_eq!(
            self.epochs.last().copied().unwrap_or_default(),
            self.shard_map,
            "BUG: the shard map is not the newest epoch"
        );
        assert!(
            (self.spread.keys().chain(self.widths.keys()).chain(self.splits.keys()))
                .all(|epoch| self.epochs.iter().any(|map| map.epoch == *epoch)),
            "BUG: a retired epoch's tenants"
        );
        assert!(self.nodes.keys().all(|node| node.0 < self.next_node), "BUG: a node id is not below `next_node`");
        let names: BTreeSet<&str> = self.nodes.values().map(|node| node.name.as_str()).collect_tree();
        assert_eq!(names.len(), self.nodes.len(), "BUG: two nodes have one name");
        for (group, placement) in &self.groups {
            assert!(self.has_group(*group), "BUG: group {group} belongs to no live epoch");
            assert_eq!(self.check_placement(*group, placement), Ok(()), "BUG: placement of group {group}");
        }
    }
}

fn check_shards(shards: usize) -> Result<(), Refusal> {
    if shards == 0 || shards > SHARDS_MAX as usize {
        return Err(Refusal::Invalid(format!("a cluster has 1 to {SHARDS_MAX} shards, not {shards}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
