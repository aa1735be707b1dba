//! The nodes of a cluster and the placement of replicas on them.
//!
//! *Invariants:* node and replica ids are never reused. A placement is the *desired* state; a group's actual membership
//! converges to it (`membership`) and may lag behind.
//!
//! *Not here:* computing placements (`placement`), validating changes (`state`).

use std::collections::{BTreeMap, BTreeSet};

use super::codec::{FieldReader, FieldWriter, MetaDecodeError};
use metrolith_model::cold::{CollectTree, Tree};
use metrolith_model::{Epoch, NodeId, ShardId};
use metrolith_raft::{GroupId, ReplicaId};

/// Group of the meta state machine.
pub const META: GroupId = GroupId(0);
/// Default number of replicas per shard.
pub const DEFAULT_REPLICATION: u32 = 3;

/// The Raft group of a shard.
pub fn shard_group(epoch: Epoch, shard: ShardId) -> GroupId {
    GroupId::of_shard(epoch, shard)
}

/// The shard that a group replicates; `None` for meta and alerting.
pub fn shard_of_group(group: GroupId) -> Option<(Epoch, ShardId)> {
    group.shard()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum NodeStatus {
    /// The node accepts new replicas.
    #[default]
    Active,
    /// The node accepts no new replicas, and its existing ones are moved away.
    Draining,
}

/// A machine of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Node {
    pub id: NodeId,
    /// A unique, human-readable name.
    pub name: String,
    /// The failure domain, used to spread replicas; may be empty.
    pub zone: String,
    /// Address for other nodes, as `host:port`; empty if never announced.
    pub grpc: String,
    /// Address for clients, as `host:port`; empty if never announced.
    pub http: String,
    pub status: NodeStatus,
    /// The last announced binary version, including the [protocol level](super::protocol); may be empty.
    pub version: String,
    /// The node's meta replica; `None` for a node of the first release until it joins again.
    pub meta_replica: Option<ReplicaId>,
}

impl Node {
    /// The name given to a node that lost its disk, once its replacement has taken over `name`.
    pub fn lost_name(name: &str, id: NodeId) -> String {
        format!("{name}-lost-{id}")
    }

    /// Whether the node lost its disk, in which case it never returns.
    pub fn is_lost(&self) -> bool {
        self.grpc.is_empty() && self.name.ends_with(&Self::lost_name("", self.id))
    }
}

/// The replicas a group should have.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Placement {
    /// The voters, and the node of each.
    pub replicas: BTreeMap<ReplicaId, NodeId>,
    /// The non-voting replicas; shards have none.
    pub learners: BTreeMap<ReplicaId, NodeId>,
    /// The voter that should lead.
    pub preferred: Option<ReplicaId>,
}

impl Placement {
    /// A group of one replica.
    pub fn single(replica: ReplicaId, node: NodeId) -> Self {
        Self { replicas: BTreeMap::of([(replica, node)]), learners: BTreeMap::new(), preferred: Some(replica) }
    }

    /// The replica on a node, voting or not.
    pub fn replica_on(&self, node: NodeId) -> Option<ReplicaId> {
        self.replicas
            .iter()
            .chain(&self.learners)
            .find(|(_, replica_node)| **replica_node == node)
            .map(|(replica, _)| *replica)
    }

    /// The nodes of the voters.
    pub fn voting_nodes(&self) -> BTreeSet<NodeId> {
        self.replicas.values().copied().collect_tree()
    }

    /// Removes a node's replicas.
    pub(super) fn remove_node(&mut self, node: NodeId) {
        self.replicas.retain(|_, replica_node| *replica_node != node);
        self.learners.retain(|_, replica_node| *replica_node != node);
        self.preferred = self.preferred.filter(|replica| self.replicas.contains_key(replica));
    }

    /// Describes why the placement is invalid, if it is.
    pub(super) fn validation_error(&self, group: GroupId) -> Option<&'static str> {
        let replica_count = self.replicas.len() + self.learners.len();
        let nodes: BTreeSet<NodeId> = self.replicas.values().chain(self.learners.values()).copied().collect_tree();
        if self.replicas.is_empty() {
            return Some("has no replica");
        }
        if nodes.len() < replica_count || self.learners.keys().any(|replica| self.replicas.contains_key(replica)) {
            return Some("has two replicas on one node or one replica on two");
        }
        if self.preferred.is_some_and(|replica| !self.replicas.contains_key(&replica)) {
            return Some("prefers a replica it does not have");
        }
        (group.shard().is_some() && !self.learners.is_empty()).then_some("has learners, which shards forbid")
    }
}

impl FieldWriter {
    pub(super) fn node(&mut self, node: &Node) -> &mut Self {
        self.number(node.id.0).text(&node.name).text(&node.zone).text(&node.grpc).text(&node.http);
        self.status(node.status).text(&node.version).replica(node.meta_replica)
    }

    pub(super) fn status(&mut self, status: NodeStatus) -> &mut Self {
        self.number(match status {
            NodeStatus::Active => 0,
            NodeStatus::Draining => 1,
        })
    }

    pub(super) fn placement(&mut self, placement: &Placement) -> &mut Self {
        self.replicas(&placement.replicas).replicas(&placement.learners).replica(placement.preferred)
    }

    pub(super) fn replicas(&mut self, replicas: &BTreeMap<ReplicaId, NodeId>) -> &mut Self {
        self.number(replicas.len() as u64);
        for (replica, node) in replicas {
            self.replica(Some(*replica)).number(node.0);
        }
        self
    }

    /// Writes an optional replica id as 8 or 0 length-prefixed bytes. Ids are random and use all 64 bits.
    pub(super) fn replica(&mut self, replica: Option<ReplicaId>) -> &mut Self {
        match replica {
            Some(replica) => self.bytes(&replica.0.to_le_bytes()),
            None => self.bytes(&[]),
        }
    }
}

impl FieldReader {
    pub(super) fn node(&mut self) -> Result<Node, MetaDecodeError> {
        Ok(Node {
            id: NodeId(self.number()?),
            name: self.text()?,
            zone: self.text()?,
            grpc: self.text()?,
            http: self.text()?,
            status: self.status()?,
            version: self.text()?,
            meta_replica: self.optional_replica()?,
        })
    }

    /// Reads a node in the format of the first release.
    pub(super) fn node_v1(&mut self) -> Result<Node, MetaDecodeError> {
        Ok(Node { id: NodeId(self.number()?), name: self.text()?, zone: self.text()?, ..Node::default() })
    }

    pub(super) fn status(&mut self) -> Result<NodeStatus, MetaDecodeError> {
        match self.number()? {
            0 => Ok(NodeStatus::Active),
            1 => Ok(NodeStatus::Draining),
            status => Err(MetaDecodeError::Unknown(status)),
        }
    }

    pub(super) fn placement(&mut self) -> Result<Placement, MetaDecodeError> {
        Ok(Placement { replicas: self.replicas()?, learners: self.replicas()?, preferred: self.optional_replica()? })
    }

    pub(super) fn replicas(&mut self) -> Result<BTreeMap<ReplicaId, NodeId>, MetaDecodeError> {
        (0..self.count()?).map(|_| Ok((self.replica()?, NodeId(self.number()?)))).collect_tree()
    }

    pub(super) fn replica(&mut self) -> Result<ReplicaId, MetaDecodeError> {
        self.optional_replica()?.ok_or(MetaDecodeError::Number)
    }

    pub(super) fn optional_replica(&mut self) -> Result<Option<ReplicaId>, MetaDecodeError> {
        let bytes = self.bytes()?;
        if bytes.is_empty() {
            return Ok(None);
        }
        let id: [u8; 8] = bytes[..].try_into().map_err(|_| MetaDecodeError::Number)?;
        Ok(Some(ReplicaId(u64::from_le_bytes(id))))
    }
}
