//! The transport between replicas: direct calls within a process, gRPC otherwise.
//!
//! *Invariants:* a message to a partitioned, stopped or unknown replica always fails with `Unreachable`.
//!
//! *Not here:* message encoding (`wire`), connections (`peers`), handling incoming requests (`delivery`).

use std::collections::{HashMap, HashSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{Backoff, RPCOption, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory};
use parking_lot::Mutex;

use super::commits::Lingering;
use super::delivery::answer;
use super::error::RaftError;
use super::index::GroupLog;
use super::machine::{Machine, Snapshot};
use super::pace::Pace;
use super::sending::send_snapshot;
use super::snapshot::SnapshotFile;
use super::types::{GroupId, Peer, ReplicaId, TypeConfig, Vote};
use super::wire::{Question, Reply};
use crate::model::NodeId;
use crate::peers::Peers;
use crate::proto::v1::RaftMessage;

pub(crate) type Raft = openraft::Raft<TypeConfig, Machine>;

/// The result of one append request.
type Appended = Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// Assumed throughput of a slow link between nodes: about 1 MiB/s.
const SLOW_LINE: usize = 1 << 10;

/// Delay before retrying an unreachable replica.
const BACKOFF: Duration = Duration::from_millis(200);

/// A replacement for gRPC in simulations. Implementations deliver to the target node's [`Host`](super::Host), as the
/// server does. The future of a lost message never resolves.
pub trait Ways: Send + Sync + 'static {
    /// Sends a message to a replica and returns its response.
    fn message(&self, to: NodeId, message: RaftMessage) -> BoxFuture<'static, Result<RaftMessage, String>>;
    /// Sends a snapshot to a replica.
    fn snapshot(&self, to: NodeId, head: RaftMessage, body: Bytes) -> BoxFuture<'static, Result<RaftMessage, String>>;
    /// Requests replica statuses, served by [`Host::replica_statuses`](super::Host::replica_statuses).
    fn standings(&self, to: NodeId, groups: Vec<GroupId>) -> BoxFuture<'static, Result<Bytes, String>>;
    /// Requests a read index from a leader.
    fn read_index(&self, to: NodeId, group: GroupId) -> BoxFuture<'static, Result<u64, RaftError>>;
}

/// How other nodes are reached.
#[derive(Clone)]
pub(crate) enum Others {
    Peers(Peers),
    Ways(Arc<dyn Ways>),
}

/// Routes messages between replicas. Tests can use it to partition replicas in this process.
#[derive(Default)]
pub struct Router {
    others: Option<Others>,
    /// Throttles outgoing snapshots.
    pub(crate) pace: Pace,
    state: Mutex<Routes>,
}

#[derive(Default)]
struct Routes {
    replicas: HashMap<(GroupId, u64), Raft>,
    cut: HashSet<(u64, u64)>,
}

enum Place {
    Here(Raft),
    There(NodeId, Others),
}

impl Router {
    /// A router that reaches the replicas of other nodes through `peers`.
    pub fn over(peers: Peers) -> Self {
        Self { others: Some(Others::Peers(peers)), ..Self::default() }
    }

    /// Limits the bandwidth of outgoing snapshots; 0 means unlimited.
    pub fn paced(self, snapshot_bytes_per_second: u64) -> Self {
        Self { pace: Pace::new(snapshot_bytes_per_second), ..self }
    }

    /// A router that reaches the replicas of other nodes through `transport`.
    pub fn through(ways: Arc<dyn Ways>) -> Self {
        Self { others: Some(Others::Ways(ways)), ..Self::default() }
    }

    /// The transport to other nodes, if there is one.
    pub(crate) fn others(&self) -> Option<&Others> {
        self.others.as_ref()
    }

    pub(crate) fn register(&self, group: GroupId, replica: u64, raft: Raft) {
        self.state.lock().replicas.insert((group, replica), raft);
    }

    pub(crate) fn unregister(&self, group: GroupId, replica: u64) {
        self.state.lock().replicas.remove(&(group, replica));
    }

    /// Looks up a replica in this process.
    pub(crate) fn replica(&self, group: GroupId, replica: u64) -> Option<Raft> {
        self.state.lock().replicas.get(&(group, replica)).cloned()
    }

    /// Drops every message between `a` and `b` until [`Router::heal`].
    pub fn cut(&self, a: ReplicaId, b: ReplicaId) {
        let mut state = self.state.lock();
        state.cut.insert((a.0, b.0));
        state.cut.insert((b.0, a.0));
    }

    /// Removes all partitions.
    pub fn heal(&self) {
        self.state.lock().cut.clear();
    }

    fn is_cut(&self, from: u64, to: u64) -> bool {
        self.state.lock().cut.contains(&(from, to))
    }

    fn place(&self, link: &Link) -> Result<Place, Unreachable<TypeConfig>> {
        let state = self.state.lock();
        if state.cut.contains(&(link.from, link.to)) {
            return Err(link.unreachable("the link is cut"));
        }
        if let Some(raft) = state.replicas.get(&(link.group, link.to)) {
            return Ok(Place::Here(raft.clone()));
        }
        match &self.others {
            Some(others) if others.may_have(link.node) => Ok(Place::There(link.node, others.clone())),
            _ => Err(link.unreachable("it is not started")),
        }
    }
}

impl Others {
    fn may_have(&self, node: NodeId) -> bool {
        match self {
            Self::Peers(peers) => peers.me().is_none_or(|me| me.node != node),
            Self::Ways(_) => true,
        }
    }
}

/// Creates the links from one replica to the others.
pub(crate) struct Links {
    pub(crate) router: Arc<Router>,
    pub(crate) log: Arc<GroupLog>,
}

/// A one-way link between two replicas.
pub(crate) struct Link {
    pub(crate) router: Arc<Router>,
    pub(crate) group: GroupId,
    log: Arc<GroupLog>,
    from: u64,
    pub(crate) to: u64,
    node: NodeId,
}

impl Link {
    pub(crate) fn unreachable(&self, why: &str) -> Unreachable<TypeConfig> {
        Unreachable::from_string(format!("replica {} of group {}: {why}", ReplicaId(self.to), self.group))
    }

    /// Triggers a new snapshot on the sending replica.
    pub(crate) fn renew_snapshot(&self) {
        if let Some(raft) = self.router.replica(self.group, self.from) {
            // Errors are ignored: a stopped replica sends no snapshots.
            tokio::spawn(async move { drop(raft.trigger().snapshot().await) });
        }
    }

    /// Sends a request. The response is discarded if the link was cut meanwhile.
    async fn ask(&self, question: Question, option: &RPCOption) -> Result<Reply, Unreachable<TypeConfig>> {
        let answered = match self.router.place(self)? {
            Place::Here(raft) => tokio::time::timeout(option.hard_ttl(), answer(&raft, question))
                .await
                .map(|reply| reply.map_err(|e| self.unreachable(&e.to_string()))),
            Place::There(node, others) => {
                let body = question.encode();
                let patience = patience(option.hard_ttl(), body.len());
                tokio::time::timeout(patience, self.send(node, &others, body, patience)).await
            }
        };
        // A response that arrives after the timeout is discarded.
        let reply = answered.map_err(|_| self.unreachable("request timed out"))??;
        if self.router.is_cut(self.to, self.from) {
            return Err(self.unreachable("response was lost"));
        }
        Ok(reply)
    }

    async fn send(
        &self,
        node: NodeId,
        others: &Others,
        body: Bytes,
        patience: Duration,
    ) -> Result<Reply, Unreachable<TypeConfig>> {
        let message = RaftMessage { group: self.group.0, to: self.to, body, uncompressed_bytes: 0 };
        let reply = match others {
            Others::Peers(peers) => {
                peers.raft(node, message, patience).await.map_err(|e| self.unreachable(&e.to_string()))?
            }
            Others::Ways(ways) => ways.message(node, message).await.map_err(|why| self.unreachable(&why))?,
        };
        Reply::decode(&reply.body).ok_or_else(|| self.unreachable("cannot decode its response"))
    }

    fn wrong(&self) -> Unreachable<TypeConfig> {
        self.unreachable("unexpected response type")
    }

    async fn ask_vote(
        &self,
        question: Question,
        option: &RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.ask(question, option).await? {
            Reply::Vote(reply) => Ok(reply),
            _ => Err(self.wrong().into()),
        }
    }
}

/// Scales the timeout with the message size. With a fixed timeout, a large entry on a slow link would be resent for
/// ever and never acknowledged.
fn patience(empty: Duration, bytes: usize) -> Duration {
    empty + Duration::from_millis((bytes / SLOW_LINE) as u64)
}

impl RaftNetworkFactory<TypeConfig> for Links {
    type Network = Link;

    async fn new_client(&mut self, target: u64, peer: &Peer) -> Link {
        let (router, log) = (self.router.clone(), self.log.clone());
        Link { router, group: log.id, from: log.replica, log, to: target, node: peer.node }
    }
}

impl RaftNetworkV2<TypeConfig> for Link {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        // While a follower reads entries, however slowly, openraft purges none of those it has yet to read.
        if !rpc.entries.is_empty() && !self.log.is_kept_for(rpc.prev_log_id.as_ref()) {
            return Err(self.unreachable("too far behind, it needs a snapshot").into());
        }
        match self.ask(Question::Append(rpc), &option).await? {
            Reply::Append(reply) => Ok(reply),
            _ => Err(self.wrong().into()),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Appended>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        stream_append_sequential(self, Lingering::new(input), option)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_vote(Question::Vote(rpc), &option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_vote(Question::PreVote(rpc), &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let mut kept = self.log.keep_for(self.to, snapshot.meta.last_log_id.as_ref());
        let sent = async {
            match self.router.place(self)? {
                Place::Here(raft) => {
                    raft.install_full_snapshot(vote, snapshot).await.map_err(|e| self.unreachable(&e.to_string()))
                }
                Place::There(node, others) => send_snapshot(self, node, &others, vote, snapshot).await,
            }
        };
        tokio::select! {
            biased;
            sent = sent => {
                kept.was_sent = sent.is_ok();
                Ok(sent?)
            }
            closed = cancel => Err(closed.into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.ask(Question::Transfer(req), &option).await? {
            Reply::Transfer(Ok(())) => Ok(Ok(())),
            Reply::Transfer(Err(why)) => Err(self.unreachable(&why).into()),
            _ => Err(self.wrong().into()),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(BACKOFF)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_entry_has_the_time_that_a_slow_line_takes() {
        let empty = Duration::from_millis(250);
        assert_eq!(patience(empty, 100), empty);
        assert_eq!(patience(empty, 64 << 20).as_secs(), 65);
    }
}
