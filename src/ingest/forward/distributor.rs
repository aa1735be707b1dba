//! Distributes a request to its shards and merges their outcomes.
//!
//! *Terms:* a *part* is a request's rows for one shard ([`ShardRows`]). An epoch is *live* until all its shards are
//! empty; meta then *retires* (removes) it. A *tenant's map* assigns the tenant's series to the shards of one epoch.
//!
//! *Flow:*
//! 1. Divide the batch by the tenant's map in the oldest live epoch.
//! 2. Deliver the parts to their leaders in parallel, retrying until the deadline.
//! 3. Divide the parts of sealed or split shards again, by the next map.
//!
//! *Invariants:*
//! - A row goes to the oldest unsealed shard that a map assigns it to. A reader of an unsealed shard therefore
//!   misses no sample of that shard's series, even if the reader does not know of a later epoch.
//! - A request is acknowledged only after all its shards have acknowledged it.
//! - Rows are resent until an attempt returns an outcome for them. Only that attempt is counted, and rows stored by
//!   earlier attempts are not duplicated.
//!
//! *Not here:* decoding and limits (`ingest::decode`, `ingest::limits::admit`), appending to a shard
//! (`ingest::shard::ingester`), choosing a node (`ingest::forward::route`).

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use parking_lot::RwLock;

use super::attempt::AttemptResult;
use super::by_id::PartById;
use super::gather::{Gatherer, gathering_time};
use super::parts::PartLists;
use super::route::{DeliveryAttempts, LeaderCandidates, LeaderHints, RouteStep};
use super::rows::{PackedRows, ShardRows};
use crate::IngestError;
use crate::limits::reserve::SeriesReserves;
use crate::metrics::{Metrics, RetryReason};
use crate::origin::RowClass;
use crate::outcome::WriteOutcome;
use crate::shard::entry::RowKind;
use crate::shard::ingester::{IngestRequest, Shard};
use crate::shard::registry::Shards;
use metrolith_catalog::meta::{ShardMap, TenantMap, Views, shard_group};
use metrolith_env::durations::ATTEMPT_ABANDONED_AFTER;
use metrolith_env::{Clock, Rng};
use metrolith_formats::proto::v1::{AppendReply, AppendRequest};
use metrolith_model::{Epoch, NodeId, ShardId, TenantId};
use metrolith_raft::GroupId;
use metrolith_raft::peers::{PeerError, PeerProbes, Peers, Timing};

/// One attempt may take the request's timeout divided by this, plus the time for the bytes queued for its node.
const ATTEMPT_TIMEOUT_DIVISOR: u32 = 3;
/// How often a pending attempt checks that its node is still reachable and still the leader.
const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait before checking again for a newer shard map.
const SHARD_MAP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Sends rows to a node.
pub type SendRows =
    Arc<dyn Fn(NodeId, AppendRequest) -> BoxFuture<'static, Result<AppendReply, PeerError>> + Send + Sync>;

/// Sends rows over the peer connections. `timeout` is the timeout of the entire request.
pub fn peer_row_sender(peers: Peers, timeout: Duration) -> SendRows {
    Arc::new(move |node, request| {
        let (peers, timeout) = (peers.clone(), peers.timing().deadline(timeout / ATTEMPT_TIMEOUT_DIVISOR));
        Box::pin(async move { peers.append(node, request, timeout).await })
    })
}

/// The distributor's dependencies.
pub struct DistributorContext {
    pub me: NodeId,
    /// Provides the shard map and placements.
    pub views: Views,
    /// The replicas of this node.
    pub shards: Shards,
    pub send: SendRows,
    /// Probe results of the other nodes.
    pub probes: PeerProbes,
    /// Time limit for delivering a request to its shard leaders, including retries.
    pub timeout: Duration,
    pub clock: Arc<dyn Clock>,
    /// Provides jitter for the backoff.
    pub rng: Arc<dyn Rng>,
    pub metrics: Metrics,
}

impl DistributorContext {}

/// Progress of forwarding a part to a remote leader.
#[derive(Default)]
struct ForwardProgress {
    /// Whether this node has tried to send series ids in place of labels, for the series that its replica knows.
    has_tried_by_id: bool,
    /// The outcome of the rows that the leader accepted in that attempt.
    stored: WriteOutcome,
    /// The rows that still have to be sent with labels.
    rest: Option<ShardRows>,
    /// The encoding of those rows, cached for retries.
    packed: Option<PackedRows>,
}

/// The result of delivering a part, after all retries.
#[allow(clippy::large_enum_variant, reason = "nearly every result is the large one")]
enum DeliveryResult {
    Stored(WriteOutcome),
    /// The shard is sealed or has split. The rows belong to a newer map, of this epoch at the earliest.
    Moved(Epoch),
}

/// Sends rows to their shards.
#[derive(metrolith_macros::SendSync)]
pub struct Distributor {
    pub context: DistributorContext,
    /// The last known leader of each shard that another node leads.
    hints: LeaderHints,
    /// Shards known to be sealed, in epochs that are not retired yet. Each kind of row has to find out by itself,
    /// because a sealed shard holds delta rows back until its totals are in the next epoch.
    sealed: RwLock<HashSet<(GroupId, RowKind)>>,
    part_lists: PartLists,
    gatherer: Gatherer,
    timing: Timing,
    pub(crate) reserves: SeriesReserves,
}

impl Distributor {
    pub fn new(context: DistributorContext) -> Self {
        let (hints, sealed, part_lists, gatherer, timing, reserves) = Default::default();
        Self { context, hints, sealed, part_lists, gatherer, timing, reserves }
    }

    /// Extends the timeouts of requests and attempts on a slow network or slow disks.
    pub fn with_timing(self, timing: Timing) -> Self {
        Self { timing, ..self }
    }

    /// Stores a request's rows. Returns when they are durable, or with the first error from a shard.
    pub async fn append(&self, request: IngestRequest<'_>) -> Result<WriteOutcome, IngestError> {
        self.append_as(request, RowClass::pushed(RowKind::Samples)).await
    }

    async fn append_as(&self, request: IngestRequest<'_>, class: RowClass) -> Result<WriteOutcome, IngestError> {
        let mut outcome = WriteOutcome::default();
        self.append_counting(request, class, &mut outcome).await.map(|()| outcome)
    }

    /// Like [`Self::append_counting`], together with other requests where that pays.
    pub(crate) async fn append_gathered(
        &self,
        request: IngestRequest<'_>,
        class: RowClass,
        outcome: &mut WriteOutcome,
    ) -> Result<(), IngestError> {
        let IngestRequest { tenant, batch, .. } = request;
        let append = |batch| async move { self.append_as(IngestRequest { batch: &batch, ..request }, class).await };
        if let (false, Some(map)) = (class.kind.has_deltas(), self.map_from(Epoch(0), tenant))
            && let Some(time) = gathering_time(batch, map.width())
            && let Some(stored) = Box::pin(self.gatherer.append((tenant, class, batch), time, append)).await?
        {
            outcome.merge(&stored);
            return Ok(());
        }
        self.append_counting(request, class, outcome).await
    }

    /// Like [`Self::append`]. Adds the outcome of each shard to `outcome`, even if another shard fails.
    pub(crate) async fn append_counting(
        &self,
        request: IngestRequest<'_>,
        class: RowClass,
        outcome: &mut WriteOutcome,
    ) -> Result<(), IngestError> {
        let deadline = self.context.clock.monotonic() + self.timing.deadline(self.context.timeout);
        let mut map = self.map_from(Epoch(0), request.tenant).ok_or(IngestError::NoShards)?;
        let (rows, metadata) = (request.batch.series.len() as u32, request.batch.metadata.len() as u32);
        let mut parts = self.part_lists.divide(request, &map, 0..rows, 0..metadata);
        loop {
            parts.iter_mut().for_each(|part| (part.kind, part.priority) = (class.kind, class.priority));
            let non_empty_parts = parts.iter().enumerate().filter(|(_, part)| !part.is_empty());
            let deliver = |(n, part)| self.deliver(request, map.map, ShardId(n as u32), part, deadline);
            let delivered = join_all(non_empty_parts.clone().map(deliver)).await;
            let (mut moved, mut failure, mut epoch) = (ShardRows::default(), None, u64::MAX);
            for ((_, part), delivered) in non_empty_parts.zip(delivered) {
                match delivered {
                    Ok(DeliveryResult::Stored(stored)) => outcome.merge(&stored),
                    Ok(DeliveryResult::Moved(to)) => {
                        moved.rows.extend_from_slice(&part.rows);
                        moved.metadata.extend_from_slice(&part.metadata);
                        epoch = epoch.min(to.0);
                    }
                    Err(e) => failure = failure.or(Some(e)),
                }
            }
            self.part_lists.recycle(parts);
            if let Some(e) = failure {
                return Err(e);
            }
            if moved.is_empty() {
                return Ok(());
            }
            // This node may not have seen the next epoch or the split yet. The deadline limits the wait.
            let newer = async {
                loop {
                    match self.map_from(Epoch(epoch), request.tenant) {
                        Some(next) if next.map != map.map || next.splits.len() > map.splits.len() => return next,
                        _ => tokio::time::sleep(SHARD_MAP_POLL_INTERVAL).await,
                    }
                }
            };
            let remaining = deadline.saturating_sub(self.context.clock.monotonic());
            map = tokio::time::timeout(remaining, newer).await.map_err(|_| IngestError::StaleShardMap)?;
            parts = self.part_lists.divide(request, &map, moved.rows.into_iter(), moved.metadata.into_iter());
        }
    }

    /// A tenant's map in the oldest live epoch from `epoch` on.
    fn map_from(&self, epoch: Epoch, tenant: &TenantId) -> Option<TenantMap> {
        let state = self.context.views.current();
        let map = state.epochs.iter().find(|map| map.epoch >= epoch).filter(|map| map.shards > 0)?;
        Some(state.tenant_map(*map, tenant))
    }

    /// Delivers a part to the shard's current leader, following leader changes.
    async fn deliver(
        &self,
        request: IngestRequest<'_>,
        map: ShardMap,
        shard: ShardId,
        part: &ShardRows,
        deadline: Duration,
    ) -> Result<DeliveryResult, IngestError> {
        let (group, kind, next_epoch) = (shard_group(map.epoch, shard), part.kind, Epoch(map.epoch.0 + 1));
        let (mut attempts, mut progress) = (DeliveryAttempts::default(), ForwardProgress::default());
        loop {
            let part = progress.rest.as_ref().unwrap_or(part);
            let remaining = deadline.saturating_sub(self.context.clock.monotonic());
            if remaining.is_zero() {
                return Err(self.timeout_error(shard, attempts));
            }
            if self.has_moved(map, group, kind) {
                return Ok(DeliveryResult::Moved(next_epoch));
            }
            let local = self.context.shards.get(group);
            let candidates = self.leader_candidates(group, local.as_deref(), attempts.failures > 0);
            let (node, result) = match attempts.next(&candidates, &*self.context.rng) {
                RouteStep::Local => {
                    let Some(local) = local else { continue };
                    (candidates.me, append_local(&local, &self.reserves, request, part, remaining).await)
                }
                RouteStep::Send(node) => {
                    if !std::mem::replace(&mut progress.has_tried_by_id, true)
                        && let Some(local) = &local
                        // Boxed to keep the future of every append small.
                        && let Some((stored, rest)) =
                            Box::pin(self.send_by_id(request, map, node, local, part, remaining)).await
                    {
                        if rest.is_empty() {
                            return Ok(DeliveryResult::Stored(stored));
                        }
                        (progress.stored, progress.rest) = (stored, Some(rest));
                        continue;
                    }
                    let packed = progress.packed.take().map_or_else(|| part.pack(request, group), Ok)?;
                    let packed = &*progress.packed.insert(packed);
                    let envelope = part.envelope(request, group, map.shards);
                    let result = Box::pin(self.send(node, shard, envelope, packed, remaining)).await;
                    self.update_hint(group, node, &result, part.rows.len());
                    (node, result)
                }
                RouteStep::Pause(pause) => {
                    tokio::time::sleep(pause.min(remaining)).await;
                    continue;
                }
            };
            match result {
                AttemptResult::Stored(outcome) => {
                    progress.stored.merge(&outcome);
                    return Ok(DeliveryResult::Stored(progress.stored));
                }
                // The entire part is resent. Rows accepted earlier become duplicates and are counted once.
                AttemptResult::StaleEpoch => {
                    self.mark_sealed(group, kind);
                    return Ok(DeliveryResult::Moved(next_epoch));
                }
                AttemptResult::Split => return Ok(DeliveryResult::Moved(map.epoch)),
                AttemptResult::Failed(e) => return Err(e),
                AttemptResult::Retry { retry_reason: reason, leader, message } => {
                    self.context.metrics.record_retry(reason);
                    attempts.record_failure(node, leader, message);
                }
            }
        }
    }

    /// Whether a shard is known to be sealed, emptied or abandoned, or its epoch retired.
    fn has_moved(&self, map: ShardMap, group: GroupId, kind: RowKind) -> bool {
        let state = self.context.views.current();
        self.sealed.read().contains(&(group, kind)) || !state.epochs.contains(&map) || state.emptied.contains(&group)
    }

    fn mark_sealed(&self, group: GroupId, kind: RowKind) {
        self.context.metrics.record_retry(RetryReason::StaleEpoch);
        let state = self.context.views.current();
        let exists = |group: &GroupId| state.groups.contains_key(group);
        self.hints.retain(exists);
        let mut sealed = self.sealed.write();
        sealed.retain(|(group, _)| exists(group));
        sealed.insert((group, kind));
    }

    /// Collects the nodes that may lead a shard. If the local replica leads, it is the only candidate until an attempt
    /// fails. The others are then added, because a replaced leader with an unwritable log may still claim to lead.
    pub(crate) fn leader_candidates(
        &self,
        group: GroupId,
        local: Option<&Shard>,
        has_failed: bool,
    ) -> LeaderCandidates {
        let me = self.context.me;
        let is_local_leader = local.is_some_and(|shard| shard.group.is_leader());
        if is_local_leader && !has_failed {
            return LeaderCandidates { me, is_local_leader, ..LeaderCandidates::default() };
        }
        let followed_leader = local.and_then(|shard| shard.group.leader()).map(|(_, node)| node);
        let state = self.context.views.current();
        let placement_nodes =
            state.groups.get(&group).map(|placement| placement.replicas.values().copied().collect::<Vec<_>>());
        let mut placement_nodes = placement_nodes.unwrap_or_default();
        if let [only] = placement_nodes[..] {
            // The only replica may still be moving to that node, so any other node may be the leader.
            placement_nodes.extend(state.stateful_nodes().map(|node| node.id).filter(|node| *node != only));
        }
        LeaderCandidates { me, is_local_leader, followed_leader, hint: self.hints.get(group), placement_nodes }
    }

    /// Sends a part with series ids in place of the labels that the local replica knows. Returns the outcome and the
    /// rows to resend with labels, or `None` if the entire part must be sent with labels.
    async fn send_by_id(
        &self,
        request: IngestRequest<'_>,
        map: ShardMap,
        node: NodeId,
        local: &Shard,
        part: &ShardRows,
        remaining: Duration,
    ) -> Option<(WriteOutcome, ShardRows)> {
        let (group, by_id) = (local.group.id(), PartById::split(request, local, part)?);
        let message = by_id.message(request, local, map.shards);
        let attached_bytes = message.attached.as_ref().map_or(0, |attached| attached.rows.len());
        self.context.metrics.forwarded_bytes.inc_by((message.section.len() + attached_bytes) as u64);
        let reply = self.await_response(node, group, remaining, (self.context.send)(node, message)).await?.ok()?;
        let (outcome, rest) = by_id.read_reply(request, &reply)?;
        self.hints.set(group, node);
        self.context.metrics.forwarded_rows.inc_by((part.rows.len() - rest.rows.len()) as u64);
        Some((outcome, rest))
    }

    async fn send(
        &self,
        node: NodeId,
        shard: ShardId,
        envelope: AppendRequest,
        packed: &PackedRows,
        remaining: Duration,
    ) -> AttemptResult {
        let request = AppendRequest { rows: packed.bytes.clone(), uncompressed_bytes: packed.uncompressed, ..envelope };
        self.context.metrics.forwarded_bytes.inc_by(packed.bytes.len() as u64);
        let (group, sent_at) = (GroupId(request.group), self.context.clock.monotonic());
        match self.await_response(node, group, remaining, (self.context.send)(node, request)).await {
            Some(response) => AttemptResult::from_remote(shard, node, response),
            None => timed_out(self.context.clock.monotonic().saturating_sub(sent_at)),
        }
    }

    /// Waits for a node's response. Returns `None` on timeout, if the node becomes unreachable, or if the local replica
    /// starts following another leader.
    async fn await_response<T>(
        &self,
        node: NodeId,
        group: GroupId,
        remaining: Duration,
        result: impl Future<Output = T>,
    ) -> Option<T> {
        let current_leader = || self.context.shards.get(group).and_then(|local| Some(local.group.leader()?.1));
        let (initial_leader, started_at) = (current_leader(), self.context.clock.monotonic());
        let abandon = async {
            loop {
                tokio::time::sleep(LIVENESS_CHECK_INTERVAL).await;
                let now = self.context.clock.monotonic();
                let is_replaced =
                    current_leader().is_some_and(|leader| leader != node && Some(leader) != initial_leader);
                let was_probed = self.context.probes.of(node).is_some();
                let is_unreachable = was_probed && !self.context.probes.is_alive(node, now, ATTEMPT_ABANDONED_AFTER);
                let timeout = self.timing.transfer_deadline(node, self.context.timeout / ATTEMPT_TIMEOUT_DIVISOR, 0);
                if is_replaced || is_unreachable || now.saturating_sub(started_at) >= timeout.min(remaining) {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            result = result => Some(result),
            () = abandon => None,
        }
    }

    /// Updates the leader hint and the metrics after a remote attempt.
    fn update_hint(&self, group: GroupId, node: NodeId, result: &AttemptResult, rows: usize) {
        match result {
            AttemptResult::Stored(_) => {
                self.context.metrics.forwarded_rows.inc_by(rows as u64);
                self.hints.set(group, node);
            }
            AttemptResult::Retry { leader: Some(leader), .. } => self.hints.set(group, *leader),
            AttemptResult::Retry { leader: None, .. } => self.hints.forget(group, node),
            AttemptResult::StaleEpoch | AttemptResult::Split | AttemptResult::Failed(_) => {}
        }
    }

    fn timeout_error(&self, shard: ShardId, attempts: DeliveryAttempts) -> IngestError {
        let (state, waited) = (self.context.views.current(), self.timing.deadline(self.context.timeout));
        let describe = |(node, message)| format!("{}: {message}", state.name_of(node));
        let last = attempts.last.map_or_else(|| "no known leader".into(), describe);
        IngestError::AppendTimeout { shard, waited, attempts: attempts.failures, last }
    }
}

/// Appends a part to the local replica within the remaining time.
async fn append_local(
    local: &Shard,
    reserves: &SeriesReserves,
    request: IngestRequest<'_>,
    part: &ShardRows,
    remaining: Duration,
) -> AttemptResult {
    let append = reserves.append(local, (request, part.priority), part.keyed(), &part.metadata);
    tokio::time::timeout(remaining, append).await.map_or_else(|_| timed_out(remaining), AttemptResult::from_local)
}

fn timed_out(after: Duration) -> AttemptResult {
    let message = format!("no response within {:.1} s", after.as_secs_f64());
    AttemptResult::Retry { retry_reason: RetryReason::NoResponse, leader: None, message }
}

#[cfg(test)]
mod tests;
