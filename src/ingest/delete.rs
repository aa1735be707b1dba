//! Deletes samples by selector and time range.
//!
//! *Terms:* a delete is *registered* as a version of the tenant's table, which hides its samples in blocks. A shard
//! *applies* it by removing them from its head. A delete is *live* until the compactor has rewritten the affected
//! blocks and removed it from the table.
//!
//! *Flow:*
//! 1. Commit the delete, provided that the table and the epoch are still as they were read.
//! 2. Wait until that version is in the bucket.
//! 3. Ask the leader of every shard to apply it. The leader resolves the selectors to series ids and proposes a
//!    `DropSamples` entry. Before that it removes the totals of delta points whose last sample is deleted, and the
//!    metadata of metrics that are deleted whole.
//! 4. The entry moves the samples to the head's trash, which the leader saves for an undo (`flush::trash`).
//!
//! *Invariants:*
//! - After [`Deleter::delete`] returns, no read on any node returns a matching sample that was acknowledged before the
//!   call: a query learns the delete's version from each shard, and reads the table at that version or a later one.
//! - A write that begins after the call has returned is never affected.
//! - Every call registers a new delete. Reusing an identical earlier delete would miss the samples written since.
//!
//! *Not here:* completing interrupted deletes and removing the bytes (`compact::cleanup`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use roaring::RoaringBitmap;
use xxhash_rust::xxh3::xxh3_64;

use crate::Shards;
use crate::flush::trash;
use crate::shard::drop::{DropSamples, drop_to_trash_entry};
use crate::shard::entry::drop_entry;
use crate::shard::ingester::Shard;
use crate::shard::machine::LockedShard;
use crate::shard::metadata::{MetadataCommand, selects_metric};
use crate::shard::totals;
use metrolith_catalog::meta::editor::{MAX_ATTEMPTS, overtaken, to_error};
use metrolith_catalog::meta::{TableEditor, TableView, shard_group};
use metrolith_catalog::store::TableSnapshot;
use metrolith_catalog::store::catalog::{Delete, TableChange, delete};
use metrolith_catalog::store::layout::{DataFile, RAW, delete_app_id};
use metrolith_env::{LongLock, crash, work};
use metrolith_formats::proto::v1::{ApplyDeletesReply, ApplyDeletesRequest, LiveDelete};
use metrolith_model::error::{Error, Kind};
use metrolith_model::matcher::all_match;
use metrolith_model::promql::parse_selector;
use metrolith_model::{BlockName, Matcher, NodeId, TenantId, TimeRange};
use metrolith_raft::GroupId;
use metrolith_storage::block;
use metrolith_storage::head::HeadReader;

/// A range ends at most this long after now, so that a delete without an end time does not match future samples.
pub const MAX_AHEAD_MS: i64 = 600_000;
/// Limits on a tenant's live deletes, which every node keeps in memory and matches against each block it opens.
const MAX_LIVE_DELETES: usize = 1000;
const MAX_LIVE_SELECTOR_BYTES: usize = 1 << 20;
/// How long a delete waits for its version to reach the bucket, and then for each shard to apply it.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout of one request to a possible leader.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long such a request saves the trash. The flusher saves the rest.
const SAVE_TIME: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Totals that one entry removes.
const TOTALS_PER_ENTRY: usize = 1 << 17;
/// Metrics whose metadata one entry removes.
const METRICS_PER_ENTRY: usize = 4096;

/// The samples to delete.
#[derive(Debug, Clone)]
pub struct DeleteRequest {
    pub selectors: Vec<String>,
    pub range: TimeRange,
}

/// Registers deletes and applies them to shards.
pub struct Deleter {
    pub me: NodeId,
    pub shards: Shards,
    pub editor: TableEditor,
}

impl Deleter {
    /// Returns `range` with its end capped at `MAX_AHEAD_MS` after now.
    pub fn effective_range(&self, range: TimeRange) -> TimeRange {
        TimeRange::new(range.start, range.end.min(self.editor.meta.clock.now_ms().saturating_add(MAX_AHEAD_MS)))
    }

    /// Deletes the matching samples. After an error, only some of them may be deleted; if the delete was registered,
    /// the compactor completes it.
    #[metrolith_macros::boxed]
    pub async fn delete(&self, tenant: &TenantId, request: &DeleteRequest) -> Result<(), Error> {
        self.delete_for_undo(tenant, request).await.map(drop)
    }

    /// Like [`Self::delete`]. Returns the version of the delete, unless its range is empty.
    #[metrolith_macros::boxed]
    pub async fn delete_for_undo(&self, tenant: &TenantId, request: &DeleteRequest) -> Result<Option<u64>, Error> {
        let range = self.effective_range(request.range);
        if range.is_empty() {
            return Ok(None);
        }
        let version = self.register(tenant, &request.selectors, range).await?;
        tracing::info!(%tenant, version, selectors = ?request.selectors, range.start, range.end, "delete registered");
        crash::point("delete-registered");
        let copied =
            tokio::time::timeout(self.editor.meta.deadline(TIMEOUT), self.editor.wait_until_copied(tenant, version))
                .await;
        copied
            .map_err(|_| unavailable(format!("delete {version} is registered, but has not reached the bucket")))??;
        let view = self.editor.read_or_create(tenant).await?;
        self.apply_everywhere(&view).await.map(|_| Some(version))
    }

    /// Whether the tenant has so few live deletes that one which nobody has asked for leaves room for people's.
    pub async fn has_spare_room(&self, tenant: &TenantId) -> Result<bool, Error> {
        let view = self.editor.read_or_create(tenant).await?;
        let selectors = view.table.deletes().iter().flat_map(|delete| &delete.selectors);
        let bytes: usize = selectors.map(String::len).sum();
        Ok(view.table.deletes().len() < MAX_LIVE_DELETES / 2 && bytes < MAX_LIVE_SELECTOR_BYTES / 2)
    }

    /// Commits the delete and returns its version.
    pub async fn register(&self, tenant: &TenantId, selectors: &[String], range: TimeRange) -> Result<u64, Error> {
        let matchers = parse_all(selectors)?;
        for _ in 0..MAX_ATTEMPTS {
            let view = self.editor.read_or_create(tenant).await?;
            check_capacity(&view.table, selectors)?;
            let (version, created_ms) = (view.version() + 1, self.editor.meta.clock.now_ms());
            let bytes = block::deletes::encode(version, selectors, range).map_err(to_error)?;
            let name = BlockName::of_delete(version).stored(xxh3_64(&bytes));
            let delete = Delete {
                version,
                epoch: view.state.shard_map.epoch,
                range,
                selectors: selectors.to_vec(),
                matchers: matchers.clone(),
                created_ms,
                file: DataFile::new(RAW, delete::KIND, created_ms, name),
                size: bytes.len() as u64,
            };
            self.editor.bucket.put(&delete.file.key(view.table.dir()), bytes).await.map_err(to_error)?;
            let change = TableChange { actions: vec![delete.action()], ..TableChange::default() };
            if self.editor.commit_if_unchanged(&view, (delete_app_id(tenant), version), &change).await? {
                return Ok(version);
            }
        }
        Err(overtaken(tenant))
    }

    /// Makes every shard apply the table's live deletes. Returns whether all shards have also flushed the windows that
    /// they had closed before applying the deletes, and saved their trash. If so, no flush can still commit deleted
    /// samples.
    pub async fn apply_everywhere(&self, view: &TableView) -> Result<bool, Error> {
        let live_delete = |delete: &Arc<Delete>| LiveDelete {
            version: delete.version,
            epoch: delete.epoch.0,
            start: delete.range.start,
            end: delete.range.end,
            selectors: delete.selectors.clone(),
        };
        let deletes: Vec<LiveDelete> = view.table.deletes().iter().map(live_delete).collect();
        let groups = view.state.epochs.iter().flat_map(|map| map.ids().map(|shard| shard_group(map.epoch, shard)));
        let requests = groups.map(|group| {
            let tenant = view.table.tenant().as_str().to_owned();
            self.apply_on_leader(ApplyDeletesRequest { group: group.0, tenant, deletes: deletes.clone() })
        });
        Ok(try_join_all(requests).await?.iter().all(|reply| reply.is_flushed))
    }

    /// Sends the request to each node that may lead the shard, until one accepts it.
    async fn apply_on_leader(&self, request: ApplyDeletesRequest) -> Result<ApplyDeletesReply, Error> {
        let (group, meta) = (GroupId(request.group), &self.editor.meta);
        let (deadline, mut last_error) =
            (meta.clock.monotonic() + meta.deadline(TIMEOUT), "it has no replica".to_owned());
        while meta.clock.monotonic() < deadline {
            let state = meta.views.current();
            // A shard of an old epoch that was removed, or has flushed all its samples, has nothing to delete.
            if !state.has_group(group) || state.emptied.contains(&group) {
                return Ok(ApplyDeletesReply { is_flushed: true });
            }
            // While replicas move, the leader may be on a node that the placement no longer lists.
            let voters = state.groups.get(&group).map(|placement| placement.voting_nodes()).unwrap_or_default();
            let (mut tried, limit) = (BTreeSet::new(), meta.deadline(ATTEMPT_TIMEOUT));
            for node in voters.into_iter().chain(state.nodes.keys().copied()).filter(|node| tried.insert(*node)) {
                let reply = match node == self.me {
                    true => {
                        let reply = tokio::time::timeout(limit, self.apply(request.clone())).await;
                        reply.map_or(Err("timed out".to_owned()), |reply| reply.map_err(|e| e.message.to_string()))
                    }
                    false => meta.peers.apply_deletes(node, request.clone(), limit).await.map_err(|e| e.reason()),
                };
                match reply {
                    Ok(reply) => return Ok(reply),
                    Err(reason) => last_error = format!("node {node}: {reason}"),
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Err(unavailable(format!("the delete is registered, but {} has not applied it ({last_error})", group.name())))
    }

    /// Applies deletes to a shard that this node leads.
    #[metrolith_macros::boxed]
    pub async fn apply(&self, request: ApplyDeletesRequest) -> Result<ApplyDeletesReply, Error> {
        let tenant = TenantId::new(&request.tenant).map_err(|reason| Error::new(Kind::Invalid, reason))?;
        let shard = self.shards.get(GroupId(request.group)).filter(|shard| shard.group.is_leader());
        let shard = shard.ok_or_else(|| unavailable("this node does not lead the shard".to_owned()))?;
        let (newest, deletes) = (request.deletes.last().map_or(0, |delete| delete.version), Arc::new(request.deletes));
        loop {
            // The head must hold every series whose samples were acknowledged before the delete.
            shard.group.read_index().await.map_err(to_error)?;
            // `applied` is the last delete that the shard applied. Flushes up to `applied.last_sequence` may have read
            // the head before that delete. `flushed` is the sequence number of the last completed flush.
            let (applied, flushed) = {
                let ledger = &shard.state.lock_read().ledger;
                (ledger.last_delete(&tenant), ledger.flushed)
            };
            if applied.version >= newest {
                self.save_trash(&shard).await;
                let is_saved =
                    shard.state.lock_read().head.trash.keys().all(|id| id.tenant != tenant || id.delete > newest);
                return Ok(ApplyDeletesReply { is_flushed: is_saved && flushed >= applied.last_sequence });
            }
            if let Some(entry) = shard.upgrade_entry() {
                shard.group.propose(entry).await.map_err(to_error)?;
            }
            let (replica, name, deletes) = (Arc::clone(&shard), tenant.clone(), Arc::clone(&deletes));
            let entries = work::offload(async move { resolve(&replica, name, &deletes, (applied.version, newest)) });
            for entry in entries.await.map_err(|_| unavailable("the node is stopping".to_owned()))?? {
                shard.complete_capture().await.map_err(to_error)?;
                shard.group.propose(entry).await.map_err(to_error)?;
            }
        }
    }

    /// The trash is replicated, so a delete does not fail for it.
    async fn save_trash(&self, shard: &Shard) {
        let save = trash::save(shard, &self.editor.bucket, &self.editor.meta.views);
        if let Ok(Err(e)) = tokio::time::timeout(SAVE_TIME, Box::pin(save)).await {
            tracing::warn!(shard = %shard.id, error = %e, "cannot save deleted samples for an undo, retrying later");
        }
    }
}

/// Returns the entries that apply the next delete whose version is above `from`. Deletes are undone one by one, so each
/// fills bags of its own. If none is left, the shard goes on to version `to`.
fn resolve(
    shard: &Shard,
    tenant: TenantId,
    deletes: &[LiveDelete],
    (from, to): (u64, u64),
) -> Result<Vec<Bytes>, Error> {
    // A shard of a later epoch holds only samples that are newer than the delete.
    let Some(delete) = deletes.iter().find(|delete| delete.version > from && delete.epoch >= shard.epoch.0) else {
        return Ok(vec![drop_entry(&DropSamples { tenant, from, to, cuts: Vec::new() })]);
    };
    let range = TimeRange::new(delete.start, delete.end);
    let selectors = parse_all(&delete.selectors)?;
    let mut ids = RoaringBitmap::new();
    for matchers in &selectors {
        ids |= HeadReader::new(&mut LockedShard(shard.state.lock_read()), &tenant).series_ids(matchers);
    }
    let mut entries = Vec::new();
    if range.start <= 0 {
        let mut rows = shard.state.lock_read().head.metadata_until(&tenant, range.end);
        rows.retain(|row| selectors.iter().any(|matchers| selects_metric(matchers, row)));
        for part in rows.chunks(METRICS_PER_ENTRY) {
            let metrics = part.iter().map(|row| &*row.metric).collect();
            entries.push(MetadataCommand::Delete { tenant: tenant.clone(), from, metrics }.encode());
        }
    }
    // The series of a total may be retired, and then has no id.
    let mut deleted = shard.state.lock_read().head.totals_ending_in(&tenant, range);
    deleted.retain(|(_, labels)| selectors.iter().any(|matchers| all_match(matchers, labels.canonical())));
    let hashes: Vec<u64> = deleted.iter().map(|(hash, _)| *hash).collect();
    entries.extend(hashes.chunks(TOTALS_PER_ENTRY).map(|part| totals::delete_entry(&tenant, from, range, part)));
    entries.push(drop_to_trash_entry(&DropSamples { tenant, from, to: delete.version, cuts: vec![(range, ids)] }));
    Ok(entries)
}

fn parse_all(selectors: &[String]) -> Result<Vec<Vec<Matcher>>, Error> {
    let parse = |text: &String| parse_selector(text).map_err(|e| Error::new(Kind::Invalid, format!("{text}: {e}")));
    selectors.iter().map(parse).collect()
}

fn check_capacity(table: &TableSnapshot, selectors: &[String]) -> Result<(), Error> {
    let bytes = |selectors: &[String]| selectors.iter().map(String::len).sum::<usize>();
    if bytes(selectors) > MAX_LIVE_SELECTOR_BYTES {
        let message = format!("the selectors take more than {MAX_LIVE_SELECTOR_BYTES} bytes: send fewer at once");
        return Err(Error::new(Kind::Invalid, message));
    }
    let live_bytes: usize = table.deletes().iter().map(|delete| bytes(&delete.selectors)).sum();
    if table.deletes().len() >= MAX_LIVE_DELETES || live_bytes + bytes(selectors) > MAX_LIVE_SELECTOR_BYTES {
        let (live, hint) = (table.deletes().len(), "wait for the compactor, or call clean_tombstones");
        return Err(Error::new(Kind::Limited, format!("too many unfinished deletes ({live}): {hint}")));
    }
    Ok(())
}

fn unavailable(message: String) -> Error {
    Error::new(Kind::Unavailable, message)
}
