//! Distributes a request to its shards and merges their outcomes.
//!
//! *Terms:* a *part* is a request's rows for one shard ([`ShardRows`]).
//!
//! *Flow:*
//! 1. Split the batch by series hash, using the oldest live epoch.
//! 2. Deliver the parts to their leaders in parallel, retrying until the deadline.
//! 3. Split the parts of sealed shards again, using the next epoch.
//!
//! *Invariants:*
//! - Every row goes to exactly one shard: the owner of its hash in the first epoch in which that owner is not sealed. A
//!   reader of an unsealed shard therefore misses no sample of its series, even if it has not seen a later epoch.
//! - A request is acknowledged only after all its shards have acknowledged it.
//! - A part is resent in full until an attempt returns an outcome. Only that attempt is counted, and rows stored by
//!   earlier attempts are not duplicated.
//!
//! *Not here:* decoding and limits (`ingest::decode`, `ingest::admit`), appending to a shard (`ingest::ingester`),
//! choosing a node (`ingest::route`).

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use parking_lot::{Mutex, RwLock};

use super::IngestError;
use super::answer::Answer;
use super::ingester::{Request, Shard};
use super::metrics::{Metrics, Setback};
use super::outcome::WriteOutcome;
use super::reply::read_append_reply;
use super::route::{Attempts, Hints, Known, Step};
use super::rows::{Packed, pack};
use super::shards::Shards;
use crate::env::{Clock, Rng};
use crate::meta::{ShardMap, Views, shard_group};
use crate::model::labels::series_hash;
use crate::model::{NodeId, ShardId};
use crate::peers::{PeerError, Peers, Pulses};
use crate::proto::v1::{AppendReply, AppendRequest};
use crate::raft::GroupId;

/// Part lists kept for reuse.
const SPARE: usize = 32;
/// One attempt may take the request's timeout divided by this.
const ANSWER_SHARE: u32 = 3;
/// An attempt is abandoned if its node has not responded to probes for this long: a hung machine returns no error.
const SILENT: Duration = Duration::from_millis(750);
/// How often a pending attempt checks that its node is still reachable and still the leader.
const LOOK: Duration = Duration::from_millis(50);
/// How long to wait before checking again for the next epoch's shard map.
const MAP_PAUSE: Duration = Duration::from_millis(20);

/// Sends rows to a node.
pub type SendRows =
    Arc<dyn Fn(NodeId, AppendRequest) -> BoxFuture<'static, Result<AppendReply, PeerError>> + Send + Sync>;

/// Sends rows over the peer connections. `timeout` is the timeout of the entire request.
pub fn over(peers: Peers, timeout: Duration) -> SendRows {
    Arc::new(move |node, request| {
        let peers = peers.clone();
        Box::pin(async move { peers.append(node, request, timeout / ANSWER_SHARE).await })
    })
}

/// The distributor's dependencies.
pub struct Ways {
    pub me: NodeId,
    /// Provides the shard map and placements.
    pub views: Views,
    /// The replicas of this node.
    pub shards: Shards,
    pub send: SendRows,
    /// Probe results of the other nodes.
    pub pulses: Pulses,
    /// Time limit for delivering a request to its shard leaders, including retries.
    pub timeout: Duration,
    pub clock: Arc<dyn Clock>,
    /// Provides jitter for the backoff.
    pub rng: Arc<dyn Rng>,
    pub metrics: Metrics,
}

impl Ways {
    /// This node's share of a cluster-wide series limit, in proportion to the shards it has replicas of.
    pub fn share_of(&self, limit: u64) -> u64 {
        let map = self.views.current().shard_map;
        let here = self.shards.all().iter().filter(|shard| shard.epoch == map.epoch).count() as u64;
        let shards = u64::from(map.shards);
        if (1..shards).contains(&here) { limit.saturating_mul(here).div_ceil(shards) } else { limit }
    }
}

/// Indexes of the batch rows that belong to one shard.
#[derive(Default)]
struct Part {
    rows: Vec<u32>,
    metadata: Vec<u32>,
}

impl Part {
    fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.metadata.is_empty()
    }
}

/// Progress of forwarding a part to a remote leader.
#[derive(Default)]
struct Parcel {
    /// Whether sending the known series by id was attempted.
    tried_known: bool,
    /// The outcome of the rows sent by id, if the leader accepted them.
    stored: WriteOutcome,
    /// The rows that still have to be sent with labels.
    rest: Option<Part>,
    /// The encoding of those rows, cached for retries.
    packed: Option<Packed>,
}

/// The result of delivering a part, after all retries.
enum Delivered {
    Stored(WriteOutcome),
    /// The shard is sealed; the rows belong to the next epoch.
    Moved,
}

/// Sends rows to their shards.
pub struct Distributor {
    pub ways: Ways,
    hints: Hints,
    /// Shards known to be sealed, in epochs that are not retired yet.
    sealed: RwLock<HashSet<GroupId>>,
    /// Emptied part lists of finished requests, so that splitting does not allocate.
    spare: Mutex<Vec<Vec<Part>>>,
}

impl Distributor {
    pub fn new(ways: Ways) -> Self {
        Self { ways, hints: Hints::default(), sealed: RwLock::default(), spare: Mutex::new(Vec::new()) }
    }

    /// Stores a request's rows. Returns when they are durable, or with the first error from a shard.
    pub async fn append(&self, request: Request<'_>) -> Result<WriteOutcome, IngestError> {
        let deadline = self.ways.clock.monotonic() + self.ways.timeout;
        let mut outcome = WriteOutcome::default();
        let mut map = self.ways.views.current().epochs.first().copied().ok_or(IngestError::NoShards)?;
        let mut parts = self.split(request, map)?;
        loop {
            let busy = parts.iter().enumerate().filter(|(_, part)| !part.is_empty());
            let deliver = |(n, part)| self.deliver(request, map, ShardId(n as u32), part, deadline);
            let delivered = join_all(busy.clone().map(deliver)).await;
            let (mut moved, mut failure) = (Part::default(), None);
            for ((_, part), delivered) in busy.zip(delivered) {
                match delivered {
                    Ok(Delivered::Stored(stored)) => outcome.merge(&stored),
                    Ok(Delivered::Moved) => {
                        moved.rows.extend_from_slice(&part.rows);
                        moved.metadata.extend_from_slice(&part.metadata);
                    }
                    Err(e) => failure = failure.or(Some(e)),
                }
            }
            self.put_back(parts);
            if let Some(e) = failure {
                return Err(e);
            }
            if moved.is_empty() {
                return Ok(outcome);
            }
            let next = self.ways.views.current().epochs.iter().find(|next| next.epoch > map.epoch).copied();
            match next {
                Some(next) => map = next,
                // This node has not seen the next epoch yet. The deadline limits the wait.
                None => tokio::time::sleep(MAP_PAUSE).await,
            }
            parts = self.split_part(request, map, &moved);
        }
    }

    /// Delivers a part to the shard's current leader, following leader changes.
    async fn deliver(
        &self,
        request: Request<'_>,
        map: ShardMap,
        shard: ShardId,
        part: &Part,
        deadline: Duration,
    ) -> Result<Delivered, IngestError> {
        let group = shard_group(map.epoch, shard);
        let (mut attempts, mut parcel) = (Attempts::default(), Parcel::default());
        loop {
            let part = parcel.rest.as_ref().unwrap_or(part);
            let left = deadline.saturating_sub(self.ways.clock.monotonic());
            if left.is_zero() {
                return Err(self.not_taken(shard, attempts));
            }
            if self.has_moved(map, group) {
                return Ok(Delivered::Moved);
            }
            let local = self.ways.shards.get(group);
            let known = self.known(group, local.as_deref(), attempts.refusals > 0);
            let (node, answer) = match attempts.next(&known, &*self.ways.rng) {
                Step::Here => {
                    let Some(local) = local else { continue };
                    (known.me, append_here(&local, request, part, left).await)
                }
                Step::Send(node) => {
                    if !std::mem::replace(&mut parcel.tried_known, true)
                        && let Some(local) = &local
                        // Boxed, as below, to keep the future of every append small.
                        && let Some((taken, rest)) =
                            Box::pin(self.send_known(request, map, node, local, part, left)).await
                    {
                        (parcel.stored, parcel.rest) = (taken, Some(rest));
                        continue;
                    }
                    if part.is_empty() {
                        return Ok(Delivered::Stored(parcel.stored));
                    }
                    let packed = match &parcel.packed {
                        Some(packed) => packed,
                        None => parcel.packed.insert(pack(request, group, &part.rows, &part.metadata)?),
                    };
                    let answer = Box::pin(self.send(node, map, shard, packed, left)).await;
                    self.learn(group, node, &answer, part.rows.len());
                    (node, answer)
                }
                Step::Pause(pause) => {
                    tokio::time::sleep(pause.min(left)).await;
                    continue;
                }
            };
            match answer {
                Answer::Stored(outcome) => {
                    parcel.stored.merge(&outcome);
                    return Ok(Delivered::Stored(parcel.stored));
                }
                // The entire part is resent. Rows accepted earlier become duplicates and are counted once.
                Answer::StaleEpoch => {
                    self.note_sealed(group);
                    return Ok(Delivered::Moved);
                }
                Answer::Failed(e) => return Err(e),
                Answer::NotNow { setback, leader, why } => {
                    self.ways.metrics.setback(setback);
                    attempts.refused(node, leader, why);
                }
            }
        }
    }

    /// Whether a shard is known to be sealed or its epoch retired.
    fn has_moved(&self, map: ShardMap, group: GroupId) -> bool {
        self.sealed.read().contains(&group) || !self.ways.views.current().epochs.contains(&map)
    }

    fn note_sealed(&self, group: GroupId) {
        self.ways.metrics.setback(Setback::StaleEpoch);
        let state = self.ways.views.current();
        let lives = |group: &GroupId| state.groups.contains_key(group);
        self.hints.retain(lives);
        let mut sealed = self.sealed.write();
        sealed.retain(lives);
        sealed.insert(group);
    }

    /// Collects the nodes that may lead a shard. A local leader skips the lookups unless an attempt has failed: a
    /// leader that cannot write may have been replaced without being able to record it.
    pub(super) fn known(&self, group: GroupId, local: Option<&Shard>, is_refused: bool) -> Known {
        let me = self.ways.me;
        let leads_here = local.is_some_and(|shard| shard.group.is_leader());
        if leads_here && !is_refused {
            return Known { me, leads_here, ..Known::default() };
        }
        let followed = local.and_then(|shard| shard.group.leader()).map(|(_, node)| node);
        let state = self.ways.views.current();
        let placed = state.groups.get(&group).map(|placement| placement.replicas.values().copied().collect::<Vec<_>>());
        let mut placed = placed.unwrap_or_default();
        if let [only] = placed[..] {
            // The only replica may still be moving to that node.
            placed.extend(state.nodes.keys().filter(|node| **node != only));
        }
        Known { me, leads_here, followed, hint: self.hints.get(group), placed }
    }

    /// Sends the rows of series in the local replica by id, which saves the leader parsing and looking up labels.
    /// Returns their outcome and the rows that must be sent with labels, or `None` if the leader did not accept them.
    async fn send_known(
        &self,
        request: Request<'_>,
        map: ShardMap,
        node: NodeId,
        local: &Shard,
        part: &Part,
        left: Duration,
    ) -> Option<(WriteOutcome, Part)> {
        // With `in_order_ms`, the leader checks the order within each series, which needs the labels.
        let known = request.in_order_ms.is_none().then(|| local.known_rows(request, &part.rows))??;
        let append = AppendRequest {
            group: local.group.id().0,
            shards: map.shards,
            section: known.section.clone(),
            ..AppendRequest::default()
        };
        self.ways.metrics.forwarded_bytes.inc_by(append.section.len() as u64);
        let patience = left.min(self.ways.timeout / ANSWER_SHARE);
        let replied = self.unless_gone(node, local.group.id(), patience, (self.ways.send)(node, append)).await?.ok()?;
        if replied.failure.is_some() {
            return None;
        }
        let reply = read_append_reply(&replied.section_reply, 1).ok()?.pop()?;
        let mut outcome = WriteOutcome::default();
        self.hints.set(local.group.id(), node);
        let rows = known.settle(request, &reply, &mut outcome);
        self.ways.metrics.forwarded_rows.inc_by((part.rows.len() - rows.len()) as u64);
        Some((outcome, Part { rows, metadata: part.metadata.clone() }))
    }

    async fn send(&self, node: NodeId, map: ShardMap, shard: ShardId, packed: &Packed, left: Duration) -> Answer {
        let request = AppendRequest {
            group: shard_group(map.epoch, shard).0,
            shards: map.shards,
            rows: packed.bytes.clone(),
            uncompressed_bytes: packed.uncompressed,
            ..AppendRequest::default()
        };
        self.ways.metrics.forwarded_bytes.inc_by(packed.bytes.len() as u64);
        let patience = left.min(self.ways.timeout / ANSWER_SHARE);
        let asked = self.ways.clock.monotonic();
        let group = shard_group(map.epoch, shard);
        match self.unless_gone(node, group, patience, (self.ways.send)(node, request)).await {
            Some(replied) => Answer::of(shard, node, replied),
            None => no_answer(self.ways.clock.monotonic().saturating_sub(asked)),
        }
    }

    /// Waits for a node's response. Returns `None` on timeout, if the node becomes unreachable, or if the local replica
    /// starts following another leader.
    async fn unless_gone<T>(
        &self,
        node: NodeId,
        group: GroupId,
        patience: Duration,
        answer: impl Future<Output = T>,
    ) -> Option<T> {
        let followed = || self.ways.shards.get(group).and_then(|local| Some(local.group.leader()?.1));
        let (before, began) = (followed(), self.ways.clock.monotonic());
        let gone = async {
            loop {
                tokio::time::sleep(LOOK).await;
                let now = self.ways.clock.monotonic();
                let is_replaced = followed().is_some_and(|leader| leader != node && Some(leader) != before);
                let was_heard = self.ways.pulses.of(node).is_some();
                let is_silent = was_heard && !self.ways.pulses.is_alive(node, now, SILENT);
                if is_replaced || is_silent || now.saturating_sub(began) >= patience {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            answer = answer => Some(answer),
            () = gone => None,
        }
    }

    /// Updates the leader hint and the metrics from a remote attempt.
    fn learn(&self, group: GroupId, node: NodeId, answer: &Answer, rows: usize) {
        match answer {
            Answer::Stored(_) => {
                self.ways.metrics.forwarded_rows.inc_by(rows as u64);
                self.hints.set(group, node);
            }
            Answer::NotNow { leader: Some(leader), .. } => self.hints.set(group, *leader),
            Answer::NotNow { leader: None, .. } => self.hints.forget(group, node),
            Answer::StaleEpoch | Answer::Failed(_) => {}
        }
    }

    fn not_taken(&self, shard: ShardId, attempts: Attempts) -> IngestError {
        let state = self.ways.views.current();
        let said = |(node, why)| format!("{}: {why}", state.name_of(node));
        let last = attempts.last.map_or_else(|| "no known leader".into(), said);
        IngestError::NotTaken { shard, waited: self.ways.timeout, attempts: attempts.refusals, last }
    }

    fn parts(&self, map: ShardMap) -> Vec<Part> {
        let mut parts = self.spare.lock().pop().unwrap_or_default();
        parts.resize_with(map.shards as usize, Part::default);
        parts
    }

    fn split(&self, request: Request<'_>, map: ShardMap) -> Result<Vec<Part>, IngestError> {
        if map.shards == 0 {
            return Err(IngestError::NoShards);
        }
        let mut parts = self.parts(map);
        for (i, row) in request.batch.series.iter().enumerate() {
            parts[map.shard_of(row.hash).0 as usize].rows.push(i as u32);
        }
        for (i, row) in request.batch.metadata.iter().enumerate() {
            let shard = map.shard_of(series_hash(request.tenant.as_str(), &row.metric));
            parts[shard.0 as usize].metadata.push(i as u32);
        }
        Ok(parts)
    }

    /// Like [`Self::split`], for a subset of the rows.
    fn split_part(&self, request: Request<'_>, map: ShardMap, some: &Part) -> Vec<Part> {
        let mut parts = self.parts(map);
        for i in &some.rows {
            parts[map.shard_of(request.batch.series[*i as usize].hash).0 as usize].rows.push(*i);
        }
        for i in &some.metadata {
            let metric = &request.batch.metadata[*i as usize].metric;
            let shard = map.shard_of(series_hash(request.tenant.as_str(), metric));
            parts[shard.0 as usize].metadata.push(*i);
        }
        parts
    }

    fn put_back(&self, mut parts: Vec<Part>) {
        parts.iter_mut().for_each(|part| {
            part.rows.clear();
            part.metadata.clear();
        });
        let mut spare = self.spare.lock();
        if spare.len() < SPARE {
            spare.push(parts);
        }
    }
}

/// Appends a part to the local replica within the remaining time.
async fn append_here(local: &Shard, request: Request<'_>, part: &Part, left: Duration) -> Answer {
    let append = local.append(request, &part.rows, &part.metadata);
    tokio::time::timeout(left, append).await.map_or_else(|_| no_answer(left), Answer::here)
}

fn no_answer(after: Duration) -> Answer {
    let why = format!("no response within {:.1} s", after.as_secs_f64());
    Answer::NotNow { setback: Setback::NoAnswer, leader: None, why }
}

#[cfg(test)]
mod tests;
