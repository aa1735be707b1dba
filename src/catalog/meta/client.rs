//! Access to meta from any node: forwards proposals to the leader and reads the locally applied state.
//!
//! *Terms:* a *view* is an immutable copy of the state that this node has applied.
//!
//! *Flow:* a proposal goes to the local replica, then to the leader it names, and is retried while there is no leader.
//!
//! *Invariants:* a proposal that returns a reply has been applied on the leader. This node's [`Views`] may lag behind;
//! [`Client::barrier`] waits for them.
//!
//! *Not here:* the effects of commands (`state`), leader election (`raft`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;

use super::command::Command;
use super::machine::Views;
use super::reply::{MetaReply, Refusal};
use metrolith_env::Clock;
use metrolith_formats::proto::v1::{ProposeRequest, ReadIndexRequest};
use metrolith_model::NodeId;
use metrolith_model::cold::CollectTree;
use metrolith_model::error::{Error, HasKind, Kind};
use metrolith_raft::peers::Peers;
use metrolith_raft::{Group, GroupId, Members, RaftError, ReplicaId};

/// For proposals: total wait for a leader, retry interval, and timeout of one request.
const LEADER_WAIT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for fetching a group's members from its leader.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(2);

/// A cloneable handle to meta.
#[derive(Clone, metrolith_macros::SendSync)]
pub struct Client {
    /// This node's replica of meta.
    pub group: Group,
    /// The state that the local replica has applied.
    pub views: Views,
    pub peers: Peers,
    /// Measures the retry deadlines.
    pub clock: Arc<dyn Clock>,
}

impl Client {
    /// The time for work that takes at most `floor` with a fast network and fast disks.
    pub fn deadline(&self, floor: Duration) -> Duration {
        self.peers.timing().deadline(floor)
    }

    /// Proposes a command and returns meta's reply.
    #[metrolith_macros::boxed]
    pub async fn propose(&self, command: Command) -> Result<MetaReply, Error> {
        self.propose_encoded(command.encode()).await
    }

    pub async fn propose_encoded(&self, entry: Bytes) -> Result<MetaReply, Error> {
        tracing::debug!(bytes = entry.len(), "proposing a command to meta");
        let reply = self.propose_entry(entry).await.map_err(|e| Error::new(e.kind(), e.to_string()))?;
        MetaReply::decode(&reply).map_err(|e| Error::new(Kind::Internal, format!("decode meta's reply: {e}")))
    }

    /// Proposes an encoded command and returns the encoded reply. Retries while meta has no leader.
    #[metrolith_macros::boxed]
    pub async fn propose_entry(&self, entry: Bytes) -> Result<Bytes, RaftError> {
        let deadline = self.clock.monotonic() + self.deadline(LEADER_WAIT);
        loop {
            let last_error = match self.propose_once(&entry).await {
                Err(e @ (RaftError::NotLeader { .. } | RaftError::Unavailable { .. })) => e,
                outcome => return outcome,
            };
            if self.clock.monotonic() >= deadline {
                return Err(last_error);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn propose_once(&self, entry: &Bytes) -> Result<Bytes, RaftError> {
        let (group, leader) = match self.group.propose(entry.clone()).await {
            Err(RaftError::NotLeader { group, leader }) => (group, leader),
            outcome => return outcome.map(|applied| applied.reply),
        };
        let Some((replica, peer)) = leader.filter(|(replica, _)| *replica != self.group.replica()) else {
            return Err(RaftError::NotLeader { group, leader });
        };
        let unreachable = |e: &dyn std::fmt::Display| RaftError::Unavailable {
            group,
            reason: format!("request to its leader, replica {replica}, failed: {e}"),
        };
        let mut client = self.peers.client(peer.node).map_err(|e| unreachable(&e))?;
        let request = client.propose(ProposeRequest { group: group.0, entry: entry.clone() });
        // A request that timed out may still take effect.
        let response = tokio::time::timeout(self.deadline(REQUEST_TIMEOUT), request)
            .await
            .map_err(|_| RaftError::Unknown { group })?;
        let reply = response.map_err(|status| unreachable(&status.message()))?.into_inner();
        match reply.failure {
            Some(failure) => Err(RaftError::from_failure(group, failure)),
            None => Ok(reply.reply),
        }
    }

    /// Fetches a group's members from its leader; `None` if no leader responds. Tries the `local` replica first,
    /// because a node may be unable to reach its own advertised address.
    pub async fn members_of(&self, group: GroupId, local: Option<Group>, nodes: BTreeSet<NodeId>) -> Option<Members> {
        if let Some(local) = local
            && let Some(members) = local.members_if_leader().await
        {
            return Some(members);
        }
        self.fetch_members(group, nodes).await
    }

    /// Fetches a group's members from `nodes`, following leader hints, since the group may not match its placement yet.
    #[metrolith_macros::boxed]
    pub async fn fetch_members(&self, group: GroupId, nodes: BTreeSet<NodeId>) -> Option<Members> {
        let mut candidates: Vec<NodeId> = nodes.into_iter().collect();
        let mut visited = BTreeSet::new();
        while let Some(node) = candidates.pop() {
            let Some(mut client) = self.peers.client(node).ok().filter(|_| visited.insert(node)) else { continue };
            let response = client.read_index(ReadIndexRequest { group: group.0, with_members: true, replica: 0 });
            let Ok(Ok(reply)) = tokio::time::timeout(self.deadline(MEMBERS_TIMEOUT), response).await else { continue };
            let reply = reply.into_inner();
            match reply.failure {
                // The leader may be a replica that is being removed.
                Some(failure) if failure.leader_node != 0 => candidates.push(NodeId(failure.leader_node)),
                Some(_) => {}
                None => {
                    let mut members = Members::default();
                    for m in reply.members {
                        let replicas = if m.is_voter { &mut members.voters } else { &mut members.learners };
                        replicas.insert(ReplicaId(m.replica), NodeId(m.node));
                    }
                    return Some(members);
                }
            }
        }
        None
    }

    /// Returns the groups for which neither the given local replica nor the `reachable` nodes yield a leader.
    #[metrolith_macros::boxed]
    pub async fn leaderless(
        &self,
        groups: Vec<(GroupId, Option<Group>)>,
        reachable: &BTreeSet<NodeId>,
    ) -> BTreeSet<GroupId> {
        let lookups = groups.into_iter().map(|(group, local)| async move {
            self.members_of(group, local, reachable.clone()).await.is_none().then_some(group)
        });
        join_all(lookups).await.into_iter().flatten().collect_tree()
    }

    /// Probes all nodes and returns those that respond, including this node.
    #[metrolith_macros::boxed]
    pub async fn reachable_nodes(&self) -> BTreeSet<NodeId> {
        let me = self.peers.me().map(|me| me.node);
        let nodes: Vec<NodeId> = self.views.current().nodes.keys().copied().collect();
        let probes = nodes.into_iter().map(|node| async move {
            (Some(node) == me || self.peers.is_reachable(node, PROBE_TIMEOUT).await).then_some(node)
        });
        join_all(probes).await.into_iter().flatten().collect_tree()
    }

    /// Describes the shards without a majority and their unreachable nodes; `None` if all shards have a majority.
    pub async fn quorum_loss(&self) -> Option<String> {
        let reachable_nodes = self.reachable_nodes().await;
        let state = self.views.current();
        state.describe_quorum_loss(&state.shards_without_majority(&reachable_nodes), &reachable_nodes)
    }

    /// Whether `node` should stop retrying a refused [`Command::Join`]. A conflict, such as a name that is taken, is
    /// permanent only if the node is not a member of the cluster.
    pub async fn is_permanent_refusal(&self, refusal: &Refusal, node: NodeId) -> bool {
        match refusal {
            // The local view may be stale.
            Refusal::Conflict(_) => self.barrier().await.is_ok() && !self.views.current().has_node(node),
            refusal => matches!(refusal.kind(), Kind::Invalid | Kind::NotFound),
        }
    }

    /// Waits until this node's views include every command that meta acknowledged before the call.
    pub async fn barrier(&self) -> Result<u64, RaftError> {
        let deadline = self.clock.monotonic() + self.deadline(LEADER_WAIT);
        loop {
            match self.group.read_index().await {
                // A voter that is being demoted to learner is briefly not a member.
                Err(RaftError::NoSuchGroup { .. }) if self.clock.monotonic() < deadline => {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                response => return response,
            }
        }
    }
}
