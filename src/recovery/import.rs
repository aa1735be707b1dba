//! Rebuilds a shard from its chain, and imports its samples into the tenants' tables.
//!
//! *Flow:* apply the chain to an empty shard, register an import for each tenant, apply the deletes that the shard has
//! missed, and upload each window as a block.
//!
//! *Invariants:* deleted samples stay deleted: the table's log has the deletes up to the registration, and later ones
//! cover any import. The first value of a timestamp stays: shards of this bucket keep the rank of their epoch, and any
//! other ranks after what the table has.
//!
//! *Not here:* committing an import (`ingest::import`).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use parking_lot::RwLock;
use roaring::RoaringBitmap;
use xxhash_rust::xxh3::xxh3_128;

use crate::Recovery;
use crate::loss::BRIDGED;
use crate::messages::{Entries, Settings};
use crate::objects::{Object, Source, chain, compute, next_index};
use crate::undo::undo_period_ms;
use metrolith_catalog::meta::META;
use metrolith_catalog::meta::editor::to_error;
use metrolith_catalog::store::catalog::history::{self, UNDONE_DELETE};
use metrolith_catalog::store::catalog::{Delete, FileStats, TableSnapshot};
use metrolith_catalog::store::layout::{self, RAW, delete_app_id, stored_kind_name};
use metrolith_env::{LongLock, long_work};
use metrolith_ingest::delete::MAX_AHEAD_MS;
use metrolith_ingest::flush::blocks::encode_window;
use metrolith_ingest::import::{ImportedBlock, ImportedFile, Importer};
use metrolith_ingest::shard::machine::{ShardMachine, ShardState, SharedShard};
use metrolith_model::cold::Tree;
use metrolith_model::error::{Error, Kind};
use metrolith_model::time::HOUR_MS;
use metrolith_model::{BlockName, Epoch, TenantId};
use metrolith_raft::{GroupId, StateMachine};
use metrolith_storage::head::{Head, HeadOptions, HeadReader, TenantWindow};

const TENANTS_IN_FLIGHT: usize = 16;
const READS_IN_FLIGHT: usize = 4;

/// What to do if a table's log no longer tells what was deleted since a shard was saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnknownDeletes {
    Fail,
    /// Fails only if the sweep may have trimmed the log. A restore that cuts it gives up the deletes that the table
    /// does not list.
    FailIfTrimmed,
    Ignore,
}

/// The commit that follows the last gap in a table's log.
#[derive(Clone, Copy)]
struct LogStart {
    version: u64,
    time_ms: i64,
}

/// A tenant's windows, each with its start.
type Windows = Vec<(i64, TenantWindow)>;

impl Recovery {
    /// Returns the number of imported samples. After damage, it imports what precedes it, and then fails.
    pub(crate) async fn import_shard(
        &self,
        source: &Source,
        group: GroupId,
        objects: &[Object],
        unknown: UnknownDeletes,
    ) -> Result<u64, Error> {
        let Some((epoch, _)) = group.shard().filter(|_| !objects.is_empty()) else { return Ok(0) };
        let shard: &SharedShard = &Arc::new(RwLock::new(ShardState::new(Head::new(HeadOptions::default(), group.0))));
        let mut next = 0;
        let mut outcome = match rebuild(source, group, objects, shard, &mut next).await {
            Err(e) if e.kind != Kind::Corrupt => return Err(e),
            outcome => outcome,
        };
        let unsent = shard.lock_read().head.outbox.samples();
        if unsent > 0 && !source.objects(META).await?.contains(&Object::QueuesKept) {
            self.count_loss(group, unsent).await?;
        }
        let id = &format!("{:032x}", xxh3_128(format!("{} {group} {next}", source.name).as_bytes()));
        let importer = |tenant| Importer { ingest: &self.ingest, editor: &self.editor, tenant, id };
        let (tenants, metadata) = {
            let state = shard.lock_read();
            let tenants = state.head.tenants().map(|(_, tenant)| tenant.clone());
            (Vec::from_iter(tenants.filter(|tenant| state.series_of(tenant) > 0)), Settings::metadata_of(&state.head))
        };
        let registrations = Vec::from_iter(
            tenants.iter().map(|tenant| self.register(importer(tenant), source, (shard, epoch), unknown).boxed()),
        );
        let sequences: Vec<_> = stream::iter(registrations).buffered(TENANTS_IN_FLIGHT).boxed().collect().await;
        match self.save_trash(shard, group).await {
            // Once the imports are committed, a retry would not fill the trash again.
            Err(e) if e.kind != Kind::Corrupt => return Err(e),
            saved => outcome = outcome.and(saved),
        }
        let (mut windows, mut uploads) = (long_work::run(|| take_windows(&mut shard.lock_write())), Vec::new());
        let heads = source.shares_epochs().then_some(epoch);
        for (tenant, sequence) in tenants.iter().zip(sequences) {
            let (importer, windows) = (importer(tenant), windows.remove(tenant).unwrap_or_default());
            uploads.push(async move { self.upload(importer, sequence?, heads, windows).await }.boxed());
        }
        let (mut results, mut samples) = (stream::iter(uploads).buffered(TENANTS_IN_FLIGHT).boxed(), 0);
        while let Some(result) = results.next().await {
            outcome = outcome.and(result.map(|count| samples += count));
        }
        self.restore_settings(self.without_deleted_metadata(metadata).await?).await?;
        outcome.map(|()| samples)
    }

    /// Returns the sequence number of the import's blocks, unless it is done.
    async fn register(
        &self,
        importer: Importer<'_>,
        source: &Source,
        (shard, epoch): (&SharedShard, Epoch),
        unknown: UnknownDeletes,
    ) -> Result<Option<u64>, Error> {
        if importer.status().await?.is_done {
            return Ok(None);
        }
        let (tenant, sequence) = (importer.tenant, importer.register(true).await?.sequence);
        let oldest_ms = shard.lock_read().head.windows().iter().map(|window| window.start).min().unwrap_or(i64::MAX);
        let applied = shard.lock_read().ledger.last_delete(tenant).version;
        let (table, divergence) = (self.editor.read_or_create(tenant).await?.table, source.divergence.as_ref());
        let is_current = table.transactions().get(&delete_app_id(tenant)) == Some(&applied)
            && divergence.is_none_or(|divergence| divergence.is_shared(table.dir(), applied));
        // No gap in the log matters to a shard that has applied the newest delete.
        let unknown = if is_current { UnknownDeletes::Ignore } else { unknown };
        let mut deletes = self.deletes_since(tenant, oldest_ms.saturating_sub(MAX_AHEAD_MS), unknown).await?;
        // A restored copy uses the versions and epochs of its original again, so deletes since the backup always apply.
        let is_foreign = |delete: &Delete| {
            divergence.is_some_and(|divergence| divergence.is_after_backup(table.dir(), delete.version))
        };
        deletes.retain(|delete| is_foreign(delete) || (delete.epoch, delete.version) > (epoch, applied));
        // During a reshard, a shard applies the deletes of a later epoch and then takes further writes.
        if deletes.iter().any(|delete| delete.version <= applied) && self.may_be_delete(tenant, applied).await? {
            deletes.retain(|delete| is_foreign(delete) || delete.version > applied);
        }
        // Oldest first, as the shard would have filled its trash.
        for delete in deletes.iter().rev() {
            let (mut state, mut ids) = (shard.lock_write(), RoaringBitmap::new());
            for matchers in &delete.matchers {
                ids |= HeadReader::new(&mut &state.head, tenant).series_ids(matchers);
            }
            long_work::run(|| state.head.delete_to_trash(tenant, &ids, delete.range, Some(delete.version)));
        }
        Ok(Some(sequence))
    }

    /// Whether a version of the table may be a delete. If not, a shard that has applied it has followed another
    /// generation of the table, whose versions say nothing about this one's.
    async fn may_be_delete(&self, tenant: &TenantId, version: u64) -> Result<bool, Error> {
        let view = self.editor.read_or_create(tenant).await?;
        let state = self.meta().views.current();
        let pending = |version| state.tables.get(tenant)?.pending_at(version);
        let mut commits = history::backwards(&self.editor.bucket, view.table.dir(), version, pending);
        match commits.try_next().await.map_err(to_error)?.flatten() {
            Some(commit) => Ok(commit.delete().map_err(|reason| Error::new(Kind::Corrupt, reason))?.is_some()),
            None => Ok(version <= view.version()),
        }
    }

    /// Saves the bags of those deletes that can still be undone.
    async fn save_trash(&self, shard: &SharedShard, group: GroupId) -> Result<(), Error> {
        let trash = Vec::from_iter(std::mem::take(&mut shard.lock_write().head.trash));
        let since_ms = self.meta().clock.now_ms() - undo_period_ms(&self.config);
        let tenants = BTreeSet::of(trash.iter().map(|(id, _)| id.tenant.clone()));
        for tenant in tenants {
            let Some(view) = self.editor.read(&tenant).await? else { continue };
            let deletes = self.deletes_since(&tenant, since_ms, UnknownDeletes::Ignore).await?;
            for (id, bag) in &trash {
                if id.tenant == tenant && deletes.iter().any(|delete| delete.version == id.delete) {
                    let key = layout::bag(view.table.dir(), id.delete, group.0, bag);
                    self.editor.bucket.put(&key, bag.clone()).await.map_err(to_error)?;
                }
            }
        }
        Ok(())
    }

    /// The deletes that were requested since `since_ms`, and not undone.
    async fn deletes_since(
        &self,
        tenant: &TenantId,
        since_ms: i64,
        unknown: UnknownDeletes,
    ) -> Result<Vec<Delete>, Error> {
        let view = self.editor.read_or_create(tenant).await?;
        let (mut deletes, mut undone) = (Vec::new(), Vec::new());
        if !view.table.transactions().contains_key(&delete_app_id(tenant)) {
            return Ok(deletes);
        }
        let state = self.meta().views.current();
        let pending = |version| state.tables.get(tenant)?.pending_at(version);
        let mut commits = history::backwards(&self.editor.bucket, view.table.dir(), view.version(), pending);
        let mut start = LogStart { version: u64::MAX, time_ms: i64::MAX };
        while let Some(commit) = commits.try_next().await.map_err(to_error)? {
            match commit {
                Some(commit) if commit.time_ms().is_none_or(|ms| ms >= since_ms) => {
                    start = LogStart { version: commit.version, time_ms: commit.time_ms().unwrap_or(start.time_ms) };
                    undone.extend(commit.transaction(UNDONE_DELETE));
                    let delete = commit.delete().map_err(|reason| Error::new(Kind::Corrupt, reason))?;
                    deletes.extend(delete.filter(|delete| !undone.contains(&delete.version)));
                }
                None if unknown != UnknownDeletes::Ignore => {
                    if unknown == UnknownDeletes::Fail || !self.is_cut_by_restore(&view.table, start).await? {
                        let problem = "may have deleted some of these samples, and its log no longer tells";
                        let remedy = "`metrolith import --with-deleted` imports them all the same";
                        return Err(Error::new(Kind::Invalid, format!("tenant {tenant} {problem}: {remedy}")));
                    }
                    let live = view.table.deletes().iter().rev().map(|delete| Delete::clone(delete));
                    deletes.extend(
                        live.filter(|delete| delete.version < start.version && !undone.contains(&delete.version)),
                    );
                    break;
                }
                _ => break,
            }
        }
        Ok(deletes)
    }

    /// Whether a log is shorter than the sweep leaves it, or begins at an accepted loss or at the restored backup.
    async fn is_cut_by_restore(&self, table: &TableSnapshot, start: LogStart) -> Result<bool, Error> {
        let is_short = start.time_ms >= self.meta().clock.now_ms() - undo_period_ms(&self.config);
        if is_short || table.transactions().get(BRIDGED).is_some_and(|bridge| start.version <= bridge + 1) {
            return Ok(true);
        }
        let generation = self.editor.bucket.generation().await.map_err(to_error)?;
        // A backup takes its time before its flush, and from another machine's clock.
        Ok(generation.is_some_and(|copy| start.time_ms <= copy.backup_ms.saturating_add(HOUR_MS)))
    }

    async fn upload(
        &self,
        importer: Importer<'_>,
        sequence: Option<u64>,
        heads: Option<Epoch>,
        windows: Windows,
    ) -> Result<u64, Error> {
        let mut imported = Vec::new();
        for window in windows {
            let Some(sequence) = sequence else { break };
            let (id, mut parts) = (importer.id.to_owned(), imported.len()..);
            let next_name = move || BlockName::of_import(&id, sequence, parts.next().unwrap_or_default());
            let encode = move || encode_window(window, next_name).map_err(io::Error::other);
            for block in compute("encode a window".into(), encode).await? {
                let (name, mut files) = (block.stored_name.to_string(), Vec::new());
                for file in block.files {
                    let (kind, size, stats) =
                        (stored_kind_name(RAW, file.kind), file.content.len(), FileStats::of_finished(&file));
                    let bytes = file.content.into_bytes().map_err(|e| Error::new(Kind::Internal, e.to_string()))?;
                    importer.upload((&name, &kind, block.min_ts), bytes).await?;
                    files.push(ImportedFile { kind, size, stats });
                }
                imported.push(ImportedBlock {
                    name,
                    min_ts: block.min_ts,
                    max_ts: block.max_ts,
                    samples: block.samples,
                    files,
                });
            }
        }
        importer.commit_from(heads, &imported).await?;
        Ok(imported.iter().map(|block| block.samples).sum())
    }
}

/// Rebuilds a shard whose chain has the entry `index`. Also returns the first index that the shard lacks.
#[metrolith_macros::boxed]
pub async fn shard_ahead_of(
    index: u64,
    source: &Source,
    group: GroupId,
    objects: &[Object],
) -> Result<Option<(SharedShard, u64)>, Error> {
    if next_index(&chain(objects)) <= index {
        return Ok(None);
    }
    let (shard, mut next) = (Arc::new(RwLock::new(ShardState::new(Head::new(HeadOptions::default(), group.0)))), 0);
    let outcome = rebuild(source, group, objects, &shard, &mut next).await;
    match outcome {
        Err(e) if e.kind != Kind::Corrupt => Err(e),
        // The replay reports damage.
        _ => Ok((next > index).then_some((shard, next))),
    }
}

/// Applies the chain among `objects` to `shard`. `next` is the first index that it lacks, also after an error.
async fn rebuild(
    source: &Source,
    group: GroupId,
    objects: &[Object],
    shard: &SharedShard,
    next: &mut u64,
) -> Result<(), Error> {
    let (parts, logs): (Vec<_>, Vec<_>) =
        chain(objects).into_iter().partition(|object| matches!(object, Object::Snapshot { .. }));
    let (mut machine, mut snapshot) = (ShardMachine::new(Arc::clone(shard), Default::default()), Vec::new());
    let damaged = |object: Object| format!("{} is damaged", source.key(group, object));
    for part in &parts {
        snapshot.extend_from_slice(&source.get(group, *part).await?);
    }
    if let Some(first) = parts.first() {
        let restore = move || {
            // The checksums follow the content, so they are verified in a pass of their own.
            zstd::stream::copy_decode(&*snapshot, io::sink())?;
            machine.restore(&mut io::BufReader::new(zstd::Decoder::new(&*snapshot)?)).map(|()| machine)
        };
        machine = compute(damaged(*first), restore).await?;
        *next = next_index(&parts);
    }
    let read = |object: Object| async move { source.read::<Entries>(group, object).await.map(|run| (object, run)) };
    let mut runs = stream::iter(logs).map(read).buffered(READS_IN_FLIGHT).boxed();
    while let Some((object, Entries { entries })) = runs.try_next().await? {
        let first = *next;
        let apply = move || {
            entries.range(first..).for_each(|(index, entry)| drop(machine.apply(*index, entry)));
            Ok(machine)
        };
        machine = compute(damaged(object), apply).await?;
        *next = next_index(&[object]);
    }
    match objects.iter().find(|object| matches!(object, Object::Log { first, .. } if first > next)) {
        Some(later) => {
            Err(Error::new(Kind::Corrupt, format!("the entries before {} are missing", source.key(group, *later))))
        }
        None => Ok(()),
    }
}

fn take_windows(ShardState { head, ledger, .. }: &mut ShardState) -> BTreeMap<TenantId, Windows> {
    let mut closed = Vec::from_iter(ledger.closed.iter().map(|window| (window.start, window.generation)));
    closed.extend(head.windows().iter().filter_map(|window| Some((window.start, head.close(window.start)?))));
    let mut windows = BTreeMap::<TenantId, Windows>::new();
    for (start, generation) in closed {
        for part in Head::copy_window(&mut &*head, start, generation).tenants {
            windows.entry(part.tenant.clone()).or_default().push((start, part));
        }
    }
    windows
}
