//! One replica of one group: proposals, read barriers and snapshots.
//!
//! *Terms:*
//! - read barrier: a wait until this replica has applied every entry acknowledged before the wait began.
//! - round: one read index request, shared by all barriers that were waiting when it began.
//!
//! *Flow:*
//! - A proposal reserves in-flight bytes, is replicated, and returns the state machine's reply.
//! - A read barrier obtains a read index from the leader, then waits until it is applied locally.
//!
//! *Invariants:* a proposal returns `Ok` only once its entry is durable on a majority and applied locally. Any later
//! read barrier covers that entry. If openraft's leader lease has expired, the proposal is retried internally.
//!
//! *Not here:* batching small writes into entries (the caller), when to snapshot (`host`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, ForwardReason, ForwardToLeader, LinearizableReadError};
use openraft::metrics::{RaftDataMetrics, RaftServerMetrics};
use openraft::raft::TransferLeaderRequest;
use openraft::{LinearizerOption, ReadPolicy};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};

use crate::context::LogContext;
use crate::error::RaftError;
use crate::frame::MAX_PAYLOAD;
use crate::index::GroupLog;
use crate::machine;
use crate::peers::{Peers, Timing};
use crate::transport::{Raft, Router};
use crate::types::{Command, GroupId, LogId, ReplicaId, TypeConfig, Vote};
use crate::watch;
use metrolith_env::work::spawn;
use metrolith_formats::proto::v1::ReadIndexRequest;
use metrolith_model::NodeId;

/// Retry interval and attempt limit of a proposal that waits for the leader lease to be renewed.
const LEASE_RETRY_INTERVAL: Duration = Duration::from_millis(20);
const LEASE_RETRIES: usize = 100;

/// For read barriers: the longest wait for a leader (and again for this replica to catch up), the retry interval, and
/// the timeout of one request.
const READ_MAX_WAIT: Duration = Duration::from_secs(5);
const READ_RETRY_INTERVAL: Duration = Duration::from_millis(25);
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for a snapshot or purge after triggering it.
const TRIGGER_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of entries that a purge keeps although the snapshot covers them, for slightly lagging followers.
const KEEP_FOR_FOLLOWERS: u64 = 128;

/// A proposal that took effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedEntry {
    pub index: u64,
    /// The state machine's reply.
    pub reply: Bytes,
}

/// A replica of a group; clones share it.
#[derive(Clone, metrolith_macros::SendSync)]
pub struct Group {
    pub(crate) inner: Arc<GroupInner>,
}

pub(crate) struct GroupInner {
    pub(crate) raft: Raft,
    /// Kept here because `raft` makes a new receiver for each look, and several checks look at every beat.
    pub(crate) server_metrics: watch::Receiver<RaftServerMetrics<TypeConfig>>,
    pub(crate) data_metrics: watch::Receiver<RaftDataMetrics<TypeConfig>>,
    pub(crate) log: Arc<GroupLog>,
    /// The state that all groups of the node share: clock, metrics and the health of the log.
    pub(crate) shared: Arc<LogContext>,
    pub(crate) applied: Arc<machine::AppliedIndex>,
    pub(crate) router: Arc<Router>,
    /// Node-wide budget for in-flight proposals, in bytes.
    pub(crate) inflight: Arc<Semaphore>,
    pub(crate) inflight_limit: usize,
    pub(crate) barrier: Mutex<Barrier>,
    /// Number of vote, pre-vote and leadership transfer requests received.
    pub(crate) vote_requests: AtomicU64,
    /// Whether this replica sends heartbeats while it leads.
    pub(crate) timers_enabled: AtomicBool,
    /// A leader, and the entry up to which this process has told it that its log is durable here.
    pub(crate) acknowledged: Mutex<Option<(Vote, Option<LogId>)>>,
    /// Whether a task is retrying a leadership transfer.
    pub(crate) is_transferring: AtomicBool,
}

pub(crate) type ReadIndexResult = Result<u64, RaftError>;

/// Read barriers waiting for the next round, and whether a round is running.
#[derive(Default)]
pub(crate) struct Barrier {
    waiting: Vec<oneshot::Sender<ReadIndexResult>>,
    running: bool,
    /// The vote under which [`Group::catch_up`] last waited.
    caught_up_under: Option<Vote>,
}

impl Group {
    pub fn id(&self) -> GroupId {
        self.inner.log.id
    }

    pub fn replica(&self) -> ReplicaId {
        ReplicaId(self.inner.log.replica)
    }

    /// The current time in milliseconds. Unlike `Host::machine_ms`, it may be corrected by other nodes' clocks.
    pub fn now_ms(&self) -> i64 {
        self.inner.shared.clock.now_ms()
    }

    /// The measurements of this node, which give deadlines.
    pub fn timing(&self) -> &Timing {
        &self.inner.router.timing
    }

    /// Whether this replica considers itself the leader. May be stale; only a read barrier confirms it.
    pub fn is_leader(&self) -> bool {
        self.inner.raft.is_leader()
    }

    /// The last applied index, or 0 if there is none. Index 0 never holds a proposal.
    pub fn applied_index(&self) -> u64 {
        self.inner.applied.index().unwrap_or(0)
    }

    /// The last index durable on this node. A follower may apply committed entries before its own disk has them. A
    /// block that this node flushes must not include entries above this index.
    pub fn durable_index(&self) -> u64 {
        self.inner.log.flushed().unwrap_or(0)
    }

    /// Replicates an entry and applies it. The caller gathers small writes into one entry; the payload is shared, never
    /// copied except into the log.
    #[metrolith_macros::boxed]
    pub async fn propose(&self, entry: Bytes) -> Result<AppliedEntry, RaftError> {
        let metrics = &self.inner.shared.metrics;
        metrics.proposals.inc();
        let result = self.try_propose(entry).await;
        if result.is_err() {
            metrics.proposals_failed.inc();
        }
        result
    }

    /// Names the entries that a crash may lose while the group has one replica. They take effect at once, and reach the
    /// disk with the node's next write. Only the first call has an effect.
    pub fn set_expendable(&self, is_expendable: fn(&[u8]) -> bool) {
        self.inner.log.expendable.get_or_init(|| is_expendable);
    }

    async fn try_propose(&self, entry: Bytes) -> Result<AppliedEntry, RaftError> {
        let (inner, group) = (&*self.inner, self.id());
        let bytes = entry.len();
        if bytes > MAX_PAYLOAD {
            return Err(RaftError::TooLarge { group, bytes, limit: MAX_PAYLOAD });
        }
        if inner.shared.is_hung() {
            return Err(self.unavailable("the disk of the log hangs"));
        }
        if inner.shared.is_stalled() {
            return Err(self.unavailable("the log waits for disk space"));
        }
        let permits = bytes.clamp(1, inner.inflight_limit) as u32;
        let _inflight = inner.inflight.acquire_many(permits).await.map_err(|_| self.unavailable("node is stopping"))?;
        for _ in 0..LEASE_RETRIES {
            let forward = match inner.raft.client_write(Command(entry.clone())).await {
                Ok(response) => return Ok(AppliedEntry { index: response.log_id.index(), reply: response.data }),
                Err(openraft::errors::RaftError::Fatal(e)) => return Err(self.fatal(&e)),
                Err(openraft::errors::RaftError::APIError(ClientWriteError::ForwardToLeader(f))) => f,
                Err(openraft::errors::RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => {
                    return Err(RaftError::Unknown { group });
                }
                Err(other) => return Err(self.unavailable(&other.to_string())),
            };
            if forward.reason != ForwardReason::LeaseExpired {
                return Err(self.not_leader(forward));
            }
            // A read index request contacts the followers, which renews the lease.
            if self.leader_read_index().await.is_err() {
                tokio::time::sleep(LEASE_RETRY_INTERVAL).await;
            }
        }
        Err(self.unavailable("the leader's lease could not be renewed"))
    }

    /// Whether this node's log is waiting for disk space, in which case proposals are rejected.
    pub fn is_stalled(&self) -> bool {
        self.inner.shared.is_stalled()
    }

    /// A linearizable read barrier: waits until every entry acknowledged before the call, on any node, is applied
    /// locally. Returns the index it waited for. Concurrent callers share one round.
    #[metrolith_macros::boxed]
    pub async fn read_index(&self) -> Result<u64, RaftError> {
        self.inner.shared.metrics.read_indexes.inc();
        let (sender, receiver) = oneshot::channel();
        let is_first_reader = {
            let mut barrier = self.inner.barrier.lock();
            barrier.waiting.push(sender);
            !std::mem::replace(&mut barrier.running, true)
        };
        if is_first_reader {
            let group = self.clone();
            spawn(async move { group.run_rounds().await });
        }
        receiver.await.unwrap_or_else(|_| Err(self.unavailable("group is stopping")))
    }

    /// Gives this replica some time to apply what earlier leaders committed, once for each leader.
    pub async fn catch_up(&self, patience: Duration) {
        let vote = Some(self.inner.server_metrics.borrow_watched().vote);
        if self.inner.barrier.lock().caught_up_under != vote {
            // Callers prefer a stale state to none.
            drop(tokio::time::timeout(patience, self.read_index()).await);
            self.inner.barrier.lock().caught_up_under = vote;
        }
    }

    /// Runs rounds until no reader is waiting. A reader may only use a round that began after it arrived.
    async fn run_rounds(&self) {
        loop {
            let waiting = {
                let mut barrier = self.inner.barrier.lock();
                if barrier.waiting.is_empty() {
                    barrier.running = false;
                    return;
                }
                std::mem::take(&mut barrier.waiting)
            };
            let result = self.round().await;
            for reader in waiting {
                // The reader may have been cancelled.
                drop(reader.send(result.clone()));
            }
        }
    }

    /// Obtains a read index, retrying during a leader change.
    async fn round(&self) -> ReadIndexResult {
        let deadline = self.inner.shared.clock.monotonic() + self.timing().deadline(READ_MAX_WAIT);
        loop {
            let last_error = match self.try_read_index().await {
                Err(e @ (RaftError::NotLeader { .. } | RaftError::Unavailable { .. })) => e,
                result => return result,
            };
            let has_no_peers = self.inner.router.peers().is_none();
            // Retrying on a stopped replica is futile; the caller may try another node.
            let is_stopped = self.check_running().is_err();
            if has_no_peers || is_stopped || self.inner.shared.clock.monotonic() >= deadline {
                return Err(last_error);
            }
            tokio::time::sleep(READ_RETRY_INTERVAL).await;
        }
    }

    /// Obtains a read index from the leader, local or remote, and waits until it is applied locally.
    async fn try_read_index(&self) -> ReadIndexResult {
        let (group, leader_hint) = match self.leader_read_index().await {
            Err(RaftError::NotLeader { group, leader }) => (group, leader),
            result => return result,
        };
        let remote_leader =
            leader_hint.filter(|(replica, _)| *replica != self.replica()).zip(self.inner.router.peers());
        let Some(((_, peer), peers)) = remote_leader else {
            return Err(RaftError::NotLeader { group, leader: leader_hint });
        };
        let unreachable = |e: &dyn std::fmt::Display| self.unavailable(&format!("request to its leader failed: {e}"));
        let response = self.remote_read_index(peer.node, peers);
        let response = tokio::time::timeout(self.timing().deadline(READ_TIMEOUT), response).await;
        let index = response.map_err(|_| unreachable(&"timed out"))??;
        self.wait_until_applied(index).await?;
        Ok(index)
    }

    /// Waits until this replica has applied the committed entry at `index`.
    pub(crate) async fn wait_until_applied(&self, index: u64) -> Result<(), RaftError> {
        let wait = self.inner.raft.wait(Some(self.timing().deadline(READ_MAX_WAIT)));
        let applied = wait.applied_index_at_least(Some(index), "read index").await;
        applied.map(drop).map_err(|_| self.unavailable("the local replica did not catch up with its leader in time"))
    }

    async fn remote_read_index(&self, node: NodeId, peers: &Peers) -> ReadIndexResult {
        let group = self.id();
        let unreachable = |e: &dyn std::fmt::Display| self.unavailable(&format!("request to its leader failed: {e}"));
        let mut client = peers.client(node).map_err(|e| unreachable(&e))?;
        let response = client
            .read_index(ReadIndexRequest { group: group.0, with_members: false, replica: self.replica().0 })
            .await;
        let reply = response.map_err(|status| unreachable(&status.message()))?.into_inner();
        match reply.failure {
            Some(failure) => Err(RaftError::from_failure(group, failure)),
            None => Ok(reply.index),
        }
    }

    /// Obtains a read index from this replica, which must be the leader; the request is never forwarded.
    #[metrolith_macros::boxed]
    pub async fn leader_read_index(&self) -> ReadIndexResult {
        // Only heartbeats that are sent after this call count, however long it waits for their responses.
        let wait = self.timing().deadline(Duration::from_millis(self.inner.raft.config().election_timeout_max));
        let option = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(wait);
        match self.inner.raft.ensure_linearizable(option).await {
            Ok(read) => Ok(read.index()),
            Err(openraft::errors::RaftError::Fatal(e)) => Err(self.fatal(&e)),
            Err(openraft::errors::RaftError::APIError(LinearizableReadError::ForwardToLeader(f))) => {
                Err(self.not_leader(f))
            }
            Err(openraft::errors::RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                Err(self.unavailable("no majority of its replicas is reachable"))
            }
        }
    }

    /// Writes a snapshot of at least the current state and purges the entries that it covers, except the last
    /// [`KEEP_FOR_FOLLOWERS`] if there are other voters. Returns the last covered index.
    #[metrolith_macros::boxed]
    pub async fn snapshot_now(&self) -> Result<u64, RaftError> {
        let index = self.snapshot().await?;
        let voters = self.inner.raft.voter_ids().count();
        let keep = if voters > 1 { KEEP_FOR_FOLLOWERS } else { 0 };
        self.purge(index.saturating_sub(keep)).await?;
        Ok(index)
    }

    /// Like [`Group::snapshot_now`], but retains no entries for slow followers, which will receive the snapshot.
    pub(crate) async fn release_log(&self) -> Result<u64, RaftError> {
        let index = self.snapshot().await?;
        if !self.purge(index).await? {
            // A slow follower blocks the purge. Stop sending it the entries that are to be purged, so that the purge
            // proceeds and the follower receives a snapshot. Entries after `purge_limit` must still be sent, because
            // openraft replaces only purged entries with a snapshot.
            self.inner.log.record_blocked_purge(self.purge_limit(index));
            self.purge(index).await?;
        }
        Ok(index)
    }

    /// Like [`Group::snapshot_now`], but purges nothing.
    pub(crate) async fn snapshot(&self) -> Result<u64, RaftError> {
        let raft = &self.inner.raft;
        let Some(target) = self.inner.applied.index() else { return Ok(0) };
        loop {
            raft.trigger().snapshot().await.map_err(|e| self.fatal(&e))?;
            let covered = |m: &openraft::RaftMetrics<TypeConfig>| m.snapshot.filter(|s| s.index() >= target);
            let result = raft.wait(Some(TRIGGER_TIMEOUT)).metrics(|m| covered(m).is_some(), "snapshot").await;
            if let Some(snapshot_id) = result.ok().and_then(|m| covered(&m)) {
                return Ok(snapshot_id.index());
            }
            self.check_running()?;
        }
    }

    /// Lowers `upto` to retain the entries needed by replicas that are receiving a snapshot.
    fn purge_limit(&self, upto: u64) -> u64 {
        self.inner.log.retained_after().map_or(upto, |covered| upto.min(covered))
    }

    /// Purges the log up to `upto`. Returns `false` if that takes longer than [`TRIGGER_TIMEOUT`]: openraft delays a
    /// purge while followers read those entries.
    async fn purge(&self, upto: u64) -> Result<bool, RaftError> {
        let raft = &self.inner.raft;
        let upto = self.purge_limit(upto);
        if upto == 0 {
            // There is nothing to purge yet.
            return Ok(true);
        }
        raft.trigger().purge_log(upto).await.map_err(|e| self.fatal(&e))?;
        let purged = |m: &openraft::RaftMetrics<TypeConfig>| m.purged.is_some_and(|p| p.index() >= upto);
        let is_complete = raft.wait(Some(TRIGGER_TIMEOUT)).metrics(purged, "purge").await.is_ok();
        self.check_running()?;
        Ok(is_complete)
    }

    fn check_running(&self) -> Result<(), RaftError> {
        if let Err(e) = &self.inner.raft.metrics().borrow_watched().running_state {
            return Err(self.fatal(e));
        }
        Ok(())
    }

    /// Starts an election immediately, as if leadership had been transferred. The leader must be known to be down.
    pub async fn force_election(&self) -> Result<(), RaftError> {
        let Some(vote) = self.inner.log.state.lock().vote else { return Ok(()) };
        let request = TransferLeaderRequest::new(vote, self.replica().0, None);
        let accepted = self.inner.raft.handle_transfer_leader(request).await.map_err(|e| self.fatal(&e))?;
        accepted.map_err(|e| self.unavailable(&e.to_string()))
    }

    /// Stops this replica and keeps its log.
    pub async fn shutdown(&self) {
        self.inner.router.unregister(self.id(), self.inner.log.replica);
        let raft = self.inner.raft.clone();
        // Spawned because cancelling a shutdown halfway makes openraft panic on the next call.
        let result = spawn(async move { raft.shutdown().await }).await;
        if !matches!(result, Ok(Ok(()))) {
            self.inner.shared.fail(format!("BUG: group {} panicked", self.id()));
        }
    }

    pub fn unavailable(&self, reason: &str) -> RaftError {
        RaftError::Unavailable { group: self.id(), reason: reason.to_owned() }
    }

    pub(crate) fn not_leader(&self, forward: ForwardToLeader<TypeConfig>) -> RaftError {
        let leader = forward.leader_id.map(ReplicaId).zip(forward.leader_node);
        RaftError::NotLeader { group: self.id(), leader }
    }

    pub(crate) fn fatal(&self, e: &Fatal<TypeConfig>) -> RaftError {
        if matches!(e, Fatal::Stopped) {
            return self.unavailable("group is stopped");
        }
        let reason = self.inner.shared.fatal().unwrap_or_else(|| format!("group {}: {e}", self.id()));
        self.inner.shared.fail(reason.clone());
        RaftError::fatal(reason)
    }
}
