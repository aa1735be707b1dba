//! Serves this node's heads to other nodes. A *part* is a copy of the data in one head that matches a request.
//!
//! *Invariants:*
//! - The replica waits for a read index first, so a part includes every write acknowledged before the request.
//! - The flush floor (the sequence number of the shard's last flush) and the table version are read after the part is
//!   copied. A window flushed meanwhile is therefore never missed, but may be in both the part and the table.
//! - Extraction yields the lock to writers at short intervals, and is cancelled if the caller disconnects.
//! - A part is charged to the node's query budget until it is sent.
//!
//! *Not here:* the client (`query::remote::heads_client`), the connection (`api::grpc`).

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};

use super::heads_client::ReadHeadRpc;
use super::wire::{DecodedHeadQuery, pack};
use crate::jobs::accounts::JobAccount;
use crate::jobs::budget::{QueryBudget, cancellable};
use crate::jobs::origin::{Origin, call_with_origin, with_origin};
use crate::jobs::scheduler::Scheduler;
use crate::jobs::slots::Slots;
use crate::rule::{RuleQuery, marked_request, with_rule};
use metrolith_env::{LongLock, rng};
use metrolith_formats::proto::v1::{Failure, HeadFloors, ReadHeadReply, ReadHeadRequest};
use metrolith_ingest::Shards;
use metrolith_ingest::shard::ingester::Shard;
use metrolith_ingest::shard::machine::LockedShard;
use metrolith_model::error::{Error, HasKind, Kind};
use metrolith_promql::exec::control::CancelToken;
use metrolith_raft::GroupId;
use metrolith_raft::peers::{Peers, failed};
use metrolith_storage::head::{HeadPart, HeadReader};

/// Timeout for the read index. The caller then tries another replica, and may retry this one later.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(2);

/// Serves `ReadHead` requests. Clones share the slots.
#[derive(Clone)]
pub struct HeadServer {
    shards: Shards,
    scheduler: Arc<Scheduler>,
    /// Limits concurrent extractions.
    slots: Slots,
}

/// An extracted part and the budget it is charged to.
struct ExtractedPart {
    part: HeadPart,
    /// The shard's progress of flushes and deletes, which tells the caller which data to read from the table instead.
    floors: HeadFloors,
    budget: QueryBudget,
}

/// Cancels the extraction when its request is dropped.
struct ExtractionGuard(CancelToken);

impl Drop for ExtractionGuard {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl HeadServer {
    /// Serves up to `concurrency` requests at a time. The queue is unbounded: the callers limit their own concurrency.
    pub fn new(shards: Shards, scheduler: Arc<Scheduler>, concurrency: usize) -> Self {
        Self { shards, scheduler, slots: Slots::new(concurrency, usize::MAX) }
    }

    /// The node's scheduler, shared with its queries.
    pub fn scheduler(&self) -> &Arc<Scheduler> {
        &self.scheduler
    }

    /// Streams the requested part. The last reply may carry a failure.
    pub fn serve(&self, request: ReadHeadRequest) -> BoxStream<'static, ReadHeadReply> {
        let this = self.clone();
        let replies = async move {
            match this.extract(request).await {
                Ok(part) => part.into_replies().left_stream(),
                Err(e) => stream::iter([failure(&e)]).right_stream(),
            }
        };
        with_rule(RuleQuery::current(), with_origin(Origin::current(), replies)).into_stream().flatten().boxed()
    }

    async fn extract(&self, request: ReadHeadRequest) -> Result<ExtractedPart, Error> {
        let group = GroupId(request.group);
        let no_replica = || Error::new(Kind::NotFound, format!("no replica of {} is here", group.name()));
        let shard = self.shards.get(group).ok_or_else(no_replica)?;
        let max_bytes = request.max_bytes;
        let query = DecodedHeadQuery::of(request).map_err(|e| Error::new(Kind::Invalid, e))?;
        let index =
            tokio::time::timeout(shard.group.timing().deadline(READ_INDEX_TIMEOUT), shard.group.read_index()).await;
        let no_leader = |_| Error::new(Kind::Unavailable, format!("{} has no reachable leader", group.name()));
        index.map_err(no_leader)?.map_err(|e| Error::new(e.kind(), e.to_string()))?;
        let claim =
            self.scheduler.claim(&query.tenant, || shard.state.lock_read().head.tenant_stats(&query.tenant).is_some());
        let slot = self.slots.acquire(&claim.account).await?;
        let cancel = CancelToken::default();
        let budget = QueryBudget::new(Arc::clone(&self.scheduler.memory), max_bytes, cancel.clone());
        let budget = budget.held_by(Arc::clone(&claim.account));
        let _guard = ExtractionGuard(cancel);
        let extraction = move || {
            let _slot = slot;
            extract(&shard, &query, budget)
        };
        // With a thread, equal seeds of a simulation would not give the same order of events.
        if rng::is_seeded() {
            return extraction();
        }
        claim.on_thread(extraction).await.map_err(|e| Error::new(Kind::Internal, format!("extract head part: {e}")))?
    }
}

fn extract(shard: &Shard, query: &DecodedHeadQuery, budget: QueryBudget) -> Result<ExtractedPart, Error> {
    let matchers = cancellable(&query.matchers, &budget);
    let (part, floors) = {
        let mut locked = LockedShard(shard.state.lock_read());
        let admit = |bytes: usize| budget.charge(bytes as u64);
        let mut head = HeadReader::new(&mut locked, &query.tenant);
        let part = head.reduced_part((query.kind(), query.reduction()), &matchers, query.range, admit)?;
        let part = part.with_watermark(locked.0.head.watermark(&query.tenant).filter(|_| query.wants_watermark()));
        // The ledger is the shard's replicated record of its flushes and deletes.
        let ledger = &locked.0.ledger;
        let table_version = ledger.tables.get(query.tenant.as_str()).copied();
        let last_delete = ledger.last_delete(&query.tenant).version;
        let (sealed, splits) = (ledger.sealed, ledger.split_count(&query.tenant));
        (part, HeadFloors { flushed: ledger.flushed, table_version, last_delete, sealed, splits })
    };
    // A cancelled regex matcher returns unreliable matches.
    budget.check()?;
    Ok(ExtractedPart { part, floors, budget })
}

impl ExtractedPart {
    fn into_replies(self) -> impl futures::Stream<Item = ReadHeadReply> + Send {
        let Self { part, floors, budget } = self;
        let mut floors = Some(floors);
        stream::iter(part.into_frames()).map(move |frame| {
            let _charged_until_sent = &budget;
            match frame {
                Ok(data) => ReadHeadReply { floors: floors.take(), ..pack(data) },
                Err(e) => failure(&Error::new(Kind::Internal, format!("encode head part: {e}"))),
            }
        })
    }
}

fn failure(e: &Error) -> ReadHeadReply {
    ReadHeadReply { failure: Some(Failure::from(e)), ..ReadHeadReply::default() }
}

/// Returns a [`ReadHeadRpc`] that uses the peer connections, and calls the local server directly.
pub fn read_head_rpc(peers: Peers, local: HeadServer) -> ReadHeadRpc {
    Arc::new(move |node, request| {
        if peers.me().is_some_and(|me| me.node == node) {
            let origin = JobAccount::running().map(|job| Arc::clone(&job.origin)).unwrap_or_default();
            return call_with_origin(origin, || local.serve(request)).map(Ok).boxed();
        }
        let (client, request) = (peers.client(node), marked_request(request));
        let replies = async move {
            let reply = client?.read_head(request).await.map_err(failed(node))?;
            Ok(reply.into_inner().map(move |reply| reply.map_err(failed(node))))
        };
        futures::TryStreamExt::try_flatten(replies.into_stream()).boxed()
    })
}
