//! Flushes windows from the heads to the tenants' tables.
//!
//! *Terms:*
//! - *sequence*: the number a shard assigns to a window generation when it closes it, or to all windows of history.
//! - *due*: a window is due by age once `FlushOptions::out_of_order_ms` has passed since its end.
//! - *late window*: an open window that has been due for `FlushOptions::late_interval` or longer, usually because it
//!   received its samples late.
//! - *pass*: one run of the flow below over all shards that this node leads.
//! - *ledger*: a shard's replicated record of its closed and flushed windows, its applied deletes, and whether it is
//!   sealed. The flusher seals a shard when resharding has ended its epoch, and then closes all its windows.
//!
//! *Flow:*
//! 1. Propose `Close` for windows that are due, by age or because of memory pressure.
//! 2. Build one block per tenant and upload it.
//! 3. Commit the blocks through meta. A commit for thousands of tenants is split into *pieces*, one entry each.
//! 4. Propose `Flushed`, which makes every replica drop the window. A large shard does that in steps.
//!
//! *Invariants:*
//! - Every step can be repeated. Blocks are named by (epoch, shard, window, sequence) and their contents, and the
//!   commit is idempotent by (shard, sequence).
//! - A window is dropped from the head only after meta has committed its flush.
//! - A shard's windows are flushed in sequence order. Different shards flush at the same time (`lanes`).
//! - Only a shard's leader flushes, and only data that is durable on its own disk.
//!
//! *Not here:* the block format (`block`), copying versions to the bucket (`meta::copier`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use tokio::sync::{Mutex, Notify};

use super::blocks::{Flush, FlushBlock};
use super::history::period_ms;
use super::lanes::{Lanes, flush_bytes, reserve_further};
use super::pressure::{HeadMemory, largest_windows};
use super::trash;
use crate::IngestError;
use crate::metrics::Metrics;
use crate::shard::entry::{flushed_step_entry, seal_entry};
use crate::shard::ingester::Shard;
use crate::shard::machine::{ClosedWindow, LockedShard, complete_capture, is_capturing};
use crate::shard::registry::Shards;
use metrolith_catalog::meta::upgrade::{directory_for, schema_for};
use metrolith_catalog::meta::{self, Command, Commit, MetaReply, Refusal, Views, protocol, shard_of_group};
use metrolith_catalog::store::Bucket;
use metrolith_catalog::store::catalog::actions::TableSchema;
use metrolith_catalog::store::layout::flush_app_id;
use metrolith_config::LiveConfig;
use metrolith_env::{Clock, LongLock, crash, rng, work};
use metrolith_model::cold::CollectTree;
use metrolith_model::time::WINDOW_MS;
use metrolith_model::{BlockName, TenantId};
use metrolith_raft::{GroupId, RaftError};
use metrolith_storage::head::{Head, TenantWindow, WindowState};

/// Minimum time between two closes caused by memory pressure.
const PRESSURE_CLOSE_INTERVAL: Duration = Duration::from_secs(30);

/// Timeout for committing a `Seal`, `Close` or `Flushed` entry, so that a shard without a majority does not block the
/// others. A later pass proposes the entry again.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Above this many windows in a head, every pass closes late windows, to stay clear of the head's window limit.
const MANY_WINDOWS: usize = 256;

/// How often to check whether the log has been synced.
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Files uploaded at a time. Most are small, so the bucket's latency limits the upload rate.
const UPLOAD_CONCURRENCY: usize = 16;

/// A commit is split into pieces of this size. A flush of about 1,800 tenants fills one piece.
pub const COMMIT_PIECE_BYTES: usize = 4 << 20;

/// Meta refuses a piece while too many table versions wait to be copied to the bucket. The piece is retried after this
/// pause, up to `MAX_BACKLOG_PAUSES` times; then the whole flush is repeated.
const BACKLOG_PAUSE: Duration = Duration::from_secs(1);
const MAX_BACKLOG_PAUSES: u32 = 60;

#[derive(Debug, Clone)]
pub struct FlushOptions {
    /// How often late windows are closed.
    pub late_interval: Duration,
    /// How long after its end a window accepts late samples into its first generation, milliseconds.
    pub out_of_order_ms: i64,
    /// Head memory above which windows are closed early.
    pub pressure_bytes: u64,
    /// The size of the pieces into which a commit is split.
    pub commit_piece_bytes: usize,
    /// The number of series that drop a flushed window with one entry.
    pub step_series: usize,
}

impl FlushOptions {
    /// Whether to close the window that begins at `start_ms` because of its age. A late window is closed only if
    /// `closes_late` is set.
    fn is_due(&self, start_ms: i64, now_ms: i64, closes_late: bool) -> bool {
        let overdue_ms = now_ms - start_ms - WINDOW_MS - self.out_of_order_ms;
        overdue_ms >= 0 && (closes_late || overdue_ms < self.late_interval.as_millis() as i64)
    }
}

/// When windows were last closed for each recurring reason, to limit how often that happens.
#[derive(Debug, Default)]
pub struct LastCloseTimes {
    /// The last close caused by memory pressure.
    under_pressure: Option<Duration>,
    /// The last close of late windows.
    late: Option<Duration>,
}

/// Flushes the windows of the shards that this node leads.
#[derive(metrolith_macros::SendSync)]
pub struct Flusher {
    /// The shards of this node.
    pub shards: Shards,
    pub meta: meta::Client,
    pub views: Views,
    pub bucket: Bucket,
    /// Columns of the tables.
    pub schema: TableSchema,
    pub clock: Arc<dyn Clock>,
    pub options: FlushOptions,
    pub metrics: Metrics,
    /// Held during a pass, so that only one runs at a time.
    pub pass: Mutex<LastCloseTimes>,
    /// Triggers a pass before the next scheduled one.
    pub trigger: Notify,
    pub config: LiveConfig,
}

impl Flusher {
    /// Runs a pass every `interval` and when triggered, until dropped.
    #[metrolith_macros::boxed]
    pub async fn run(self: Arc<Self>, interval: Duration) {
        loop {
            tokio::select! {
                () = tokio::time::sleep(interval) => {}
                () = self.trigger.notified() => {}
            }
            if let Err(e) = self.flush_due().await {
                tracing::debug!(error = %e, "flush will be retried");
            }
        }
    }

    /// Closes and flushes the windows that are due, by age or because of memory pressure.
    pub async fn flush_due(&self) -> Result<(), IngestError> {
        self.shards.announce_totals();
        let mut last = self.pass.lock().await;
        let now = self.clock.now_ms();
        let monotonic = self.clock.monotonic();
        let has_elapsed =
            |last: Option<Duration>, interval| last.is_none_or(|last| monotonic.saturating_sub(last) >= interval);
        // Memory is freed only after the flush, so closing again immediately would just produce small blocks.
        let pressure_windows = if has_elapsed(last.under_pressure, PRESSURE_CLOSE_INTERVAL) {
            self.under_pressure()
        } else {
            BTreeSet::new()
        };
        if !pressure_windows.is_empty() {
            last.under_pressure = Some(monotonic);
        }
        let has_many_windows = |shard: &Arc<Shard>| shard.state.lock_read().head.windows().len() > MANY_WINDOWS;
        let closes_late = has_elapsed(last.late, self.options.late_interval)
            || self.is_history_due()
            || self.shards.all().iter().any(has_many_windows);
        if closes_late {
            last.late = Some(monotonic);
        }
        for shard in self.shards.all().iter().filter(|s| s.group.is_leader()) {
            let epoch_ended = self.has_epoch_ended(shard);
            let close_windows = async {
                if epoch_ended && !shard.state.lock_read().ledger.sealed {
                    shard.propose_flush_step(seal_entry()).await?;
                    self.shards.announce_totals();
                }
                let group = shard.group.id();
                let is_due = |start| {
                    epoch_ended
                        || self.options.is_due(start, now, closes_late)
                        || pressure_windows.contains(&(group, start))
                };
                self.close(shard, &shard.windows_to_close(is_due)).await
            };
            if let Err(e) = close_windows.await {
                // Carry on, so that this shard does not block the others.
                tracing::warn!(shard = %shard.id, error = %e, "closing windows failed, trying again");
            }
        }
        let flush_result = self.flush_closed().await;
        // Report empty shards even if a flush failed, so that meta can still remove ended epochs.
        self.report_empty_shards().await?;
        flush_result
    }

    /// Open windows to close because of memory pressure. Returns none if a flush would free little, which means the
    /// memory belongs to series that are still being written.
    fn under_pressure(&self) -> BTreeSet<(GroupId, i64)> {
        let (shards, mut memory, mut windows) = (self.shards.all(), HeadMemory::default(), Vec::new());
        for shard in shards.iter() {
            let open = memory.add(&shard.state.lock_read().head);
            if shard.group.is_leader() {
                windows.extend(open.into_iter().map(|w| (w.bytes, (shard.group.id(), w.start))));
            }
        }
        let is_over_limit = memory.used > self.options.pressure_bytes;
        // `None` means that no flush would relieve the pressure.
        let target_bytes = if is_over_limit { memory.bytes_to_free(self.options.pressure_bytes) } else { Some(0) };
        self.metrics.head_unrelieved.set(i64::from(target_bytes.is_none()));
        target_bytes.map_or_else(BTreeSet::new, |bytes| largest_windows(windows, memory.sample_bytes_for(bytes)))
    }

    /// Whether the shard's epoch has been superseded.
    pub(super) fn has_epoch_ended(&self, shard: &Shard) -> bool {
        let newest = self.views.current().shard_map.epoch;
        shard_of_group(shard.group.id()).is_some_and(|(epoch, _)| epoch < newest)
    }

    /// Reports the empty shards of ended epochs to meta, which removes an epoch once all its shards are empty.
    async fn report_empty_shards(&self) -> Result<(), IngestError> {
        for shard in self.shards.all().iter().filter(|s| s.group.is_leader() && self.has_epoch_ended(s)) {
            let group = shard.group.id();
            // A replica outlives its shard for a moment. It then misses deletes, so it must hand nothing over.
            let is_live = self.views.current().live_shards().any(|live| live == group);
            if !is_live || !shard.state.lock_read().is_drained() {
                continue;
            }
            if let Err(e) = self.hand_over_metadata(shard).await {
                tracing::info!(shard = %shard.id, error = %e, "metadata waits for a shard of the next epoch");
                continue;
            }
            match self.meta.propose(Command::Emptied(group)).await.map_err(IngestError::Meta)? {
                MetaReply::Refused(refusal) => {
                    tracing::warn!(shard = %shard.id, %refusal, "meta refused to retire an empty shard")
                }
                _ => tracing::info!(shard = %shard.id, group = group.0, "shard of an ended epoch is empty"),
            }
        }
        Ok(())
    }

    /// Closes and flushes all windows of the shards led here. Returns the shards that were flushed completely.
    pub async fn flush_all(&self) -> Result<Vec<GroupId>, IngestError> {
        let _pass_guard = self.pass.lock().await;
        let (mut led, mut closed) = (Vec::clone(&self.shards.all()), Vec::new());
        led.retain(|shard| shard.group.is_leader());
        // A new leader may not have applied the last acknowledged writes yet. None follows a seal.
        let barriers = join_all(led.iter().map(|shard| shard.group.read_index())).await;
        for (shard, barrier) in led.into_iter().zip(barriers) {
            // A replica that has just been moved away considers itself the leader until it is stopped.
            let is_removed =
                !shard.group.has_member(shard.group.replica()) || matches!(barrier, Err(RaftError::NoSuchGroup { .. }));
            if shard.group.is_leader() && !is_removed {
                if !shard.state.lock_read().ledger.sealed {
                    barrier?;
                }
                self.close(&shard, &shard.windows_to_close(|_| true)).await?;
                closed.push(shard);
            }
        }
        self.flush_closed().await?;
        // If leadership moved meanwhile, the new leader finishes the flush.
        closed.retain(|shard| shard.state.lock_read().ledger.closed.is_empty());
        Ok(closed.iter().map(|shard| shard.group.id()).collect())
    }

    /// Flushes all closed windows and the trash. A failing shard does not block the others. Returns the first error.
    pub(super) async fn flush_closed(&self) -> Result<(), IngestError> {
        // A simulation has one thread, but its flushes should overlap too.
        let cores = if rng::is_seeded() { 2 } else { work::cores() };
        let (shards, lanes, mut flushes) = (Vec::clone(&self.shards.all()), Lanes::new(cores), Vec::new());
        for shard in &shards {
            if shard.group.is_leader() && shard.has_flush_work() {
                flushes.push(self.flush_in_lane(shard, &lanes).boxed());
            }
        }
        join_all(flushes).await.into_iter().collect()
    }

    async fn flush_in_lane(&self, shard: &Arc<Shard>, lanes: &Lanes) -> Result<(), IngestError> {
        let bytes = flush_bytes(&shard.state.lock_read().head);
        let reserve = || reserve_further(&self.shards.memory, bytes);
        lanes.run(reserve, self.flush_shard(shard)).await.inspect_err(|e| {
            self.metrics.flush_failures.inc();
            let message = "flush failed, the windows stay in memory and in the log until it succeeds";
            tracing::warn!(shard = %shard.id, error = %e, "{message}");
        })
    }

    async fn flush_shard(&self, shard: &Arc<Shard>) -> Result<(), IngestError> {
        if !shard.group.is_leader() {
            return Ok(());
        }
        let closed = shard.state.lock_read().ledger.closed.clone();
        for windows in closed.chunk_by(|a, b| a.sequence == b.sequence) {
            self.flush_windows(shard, windows).await?;
        }
        trash::save(shard, &self.bucket, &self.views).await
    }

    /// Flushes the windows of one sequence number.
    async fn flush_windows(&self, shard: &Arc<Shard>, windows: &[ClosedWindow]) -> Result<(), IngestError> {
        let window = windows[0];
        if let Some(tables) = self.committed_versions(shard, window.sequence).await? {
            return self.propose_flushed(shard, window, &tables).await;
        }
        let started_at = self.clock.monotonic();
        // The window's entries must be synced to this node's own log before its block is uploaded.
        let applied_index = shard.group.applied_index();
        while shard.group.durable_index() < applied_index {
            tokio::time::sleep(SYNC_POLL_INTERVAL).await;
        }
        let upload_start_ms = self.clock.now_ms();
        let name = BlockName::of_flush(shard.epoch, shard.id, window.start, window.sequence);
        let (state, is_history) = (Arc::clone(&shard.state), windows.len() > 1);
        let windows = Vec::from_iter(windows.iter().map(|window| (window.start, window.generation)));
        let copied = windows.clone();
        let copy = work::offload(async move {
            let mut locked = LockedShard(state.lock_read());
            // Readers of the block apply the deletes that arrive during the copy.
            let deletes = locked.0.ledger.deletes.clone();
            (Head::copy_windows(&mut locked, &copied), deletes)
        });
        let (snapshot, deletes) = copy.await.map_err(|_| IngestError::Stopping)?;
        self.check_tables(snapshot.tenants.iter().map(|part| part.tenant.clone()).collect()).await?;
        let (config, modified_ms) = (self.config.clone(), upload_start_ms);
        let (epoch, state) = (shard.epoch, self.views.current());
        let flush = Flush { deletes, name, shard: shard.id, epoch, window, windows, modified_ms, state };
        let build = move |part: TenantWindow| match is_history.then(|| period_ms(&config, &part.tenant)) {
            Some(period_ms) => flush.of_history(part, period_ms),
            None => flush.of_window(part),
        };
        let work = async move { snapshot.tenants.into_iter().map(build).collect::<Result<Vec<_>, _>>() };
        let blocks = work::offload(work).await.map_err(|_| IngestError::Stopping)??;
        // Upload and commit must use the same schema, because it determines where the files are located.
        let schema = schema_for(&self.views.current(), &self.schema);
        self.upload(&blocks, &schema).await?;
        crash::point("flush-uploaded");
        let versions = self.commit(shard, window, upload_start_ms, &blocks, schema).await?;
        crash::point("flush-committed");
        self.propose_flushed(shard, window, &versions).await?;
        let samples: u64 = blocks.iter().map(|b| b.samples).sum();
        let bytes: u64 = blocks.iter().flat_map(|b| &b.files).map(|f| f.1.len() as u64).sum();
        self.metrics.record_flush(samples, bytes, self.clock.monotonic().saturating_sub(started_at));
        tracing::info!(shard = %shard.id, window = window.start, sequence = window.sequence, samples, bytes, "window flushed");
        Ok(())
    }

    /// Returns the table versions if meta has already committed this flush, perhaps for a leader that has since died.
    async fn committed_versions(
        &self,
        shard: &Shard,
        sequence: u64,
    ) -> Result<Option<BTreeMap<TenantId, u64>>, IngestError> {
        self.meta.barrier().await?;
        let state = self.views.current();
        let app_id = flush_app_id(shard.epoch, shard.id);
        if state.applications.get(&app_id).is_none_or(|last| *last < sequence) {
            return Ok(None);
        }
        let version = |(tenant, table): (&TenantId, &Arc<meta::Table>)| {
            table.transactions.get(&app_id).map(|transaction| (tenant.clone(), transaction.version))
        };
        Ok(Some(state.tables.iter().filter_map(version).collect_tree()))
    }

    /// Proposes `Flushed`, so that every replica drops the window.
    async fn propose_flushed(
        &self,
        shard: &Shard,
        window: ClosedWindow,
        versions: &BTreeMap<TenantId, u64>,
    ) -> Result<(), IngestError> {
        let tables: Vec<(String, u64)> = versions.iter().map(|(t, v)| (t.as_str().to_owned(), *v)).collect();
        // Only a head that carries exemplars may list a window without samples, as it does before the last step.
        let has_steps =
            self.views.current().protocol_level() >= protocol::FLUSH_STEPS && shard.upgrade_entry().is_none();
        let step_series = if has_steps { self.options.step_series } else { usize::MAX };
        let mut first = Head::ALL_IDS.start;
        while first < Head::ALL_IDS.end {
            let ids = shard.state.lock_read().head.id_range(first, step_series);
            first = ids.end;
            shard.propose_flush_step(flushed_step_entry(window.sequence, &tables, ids)).await?;
        }
        crash::point("flush-noted");
        Ok(())
    }

    pub(crate) async fn upload(&self, blocks: &[FlushBlock], schema: &TableSchema) -> Result<(), IngestError> {
        let mut files: Vec<(object_store::path::Path, Bytes)> = Vec::new();
        for FlushBlock { tenant, files: block, .. } in blocks {
            let dir = directory_for(&self.meta, schema, tenant).await.map_err(IngestError::Meta)?;
            files.extend(block.iter().map(|(add, bytes)| (add.file.key(&dir), bytes.clone())));
        }
        let puts = files.into_iter().map(|(key, bytes)| async move {
            self.bucket.put(&key, bytes).await?;
            crash::point("flush-upload");
            Ok::<(), IngestError>(())
        });
        stream::iter(puts).buffer_unordered(UPLOAD_CONCURRENCY).try_collect().await
    }

    /// Commits the blocks through meta and returns the new table versions.
    async fn commit(
        &self,
        shard: &Shard,
        window: ClosedWindow,
        upload_start_ms: i64,
        blocks: &[FlushBlock],
        schema: TableSchema,
    ) -> Result<BTreeMap<TenantId, u64>, IngestError> {
        // A window that deletes have emptied is committed too. That uses up its sequence number, so a former leader
        // cannot commit the deleted samples later.
        let app_id = flush_app_id(shard.epoch, shard.id);
        let mut commit = Commit::new(app_id, window.sequence, self.clock.now_ms(), upload_start_ms, schema);
        for block in blocks {
            let adds: Vec<_> = block.files.iter().map(|(add, _)| add.clone()).collect();
            commit.table(block.tenant.clone(), &adds, &[]);
        }
        let mut versions = BTreeMap::new();
        for piece in commit.into_pieces(self.options.commit_piece_bytes) {
            versions.extend(self.commit_piece(shard, piece).await?);
        }
        Ok(versions)
    }

    async fn commit_piece(&self, shard: &Shard, piece: Command) -> Result<Vec<(TenantId, u64)>, IngestError> {
        // The last piece, usually the only one, is a plain `Commit` and is not retried here. Failing lets the other
        // shards flush first, and a later pass repeats this flush.
        let mut pauses = if matches!(piece, Command::CommitPiece(_)) { MAX_BACKLOG_PAUSES } else { 0 };
        loop {
            let reason = match self.meta.propose(piece.clone()).await.map_err(IngestError::Meta)? {
                MetaReply::Committed(reply) => return Ok(reply.versions),
                MetaReply::Refused(Refusal::Backlog(_)) if pauses > 0 => {
                    pauses -= 1;
                    tokio::time::sleep(BACKLOG_PAUSE).await;
                    continue;
                }
                MetaReply::Refused(refusal) => refusal.to_string(),
                MetaReply::Done | MetaReply::Joined { .. } | MetaReply::Leased(_) => {
                    "meta returned no table versions".into()
                }
            };
            return Err(IngestError::Commit { shard: shard.id, reason });
        }
    }
}

impl Shard {
    pub(super) async fn propose_flush_step(&self, entry: Bytes) -> Result<(), IngestError> {
        self.complete_capture().await?;
        let result = tokio::time::timeout(PROPOSAL_TIMEOUT, self.group.propose(entry)).await;
        result.map_err(|_| self.group.unavailable("timed out committing a flush step"))??;
        Ok(())
    }

    /// Call it before proposing an entry that changes many series. Applying that would otherwise have to encode the
    /// rest of a running snapshot, while the shard's writes wait.
    pub(crate) async fn complete_capture(&self) -> Result<(), IngestError> {
        if is_capturing(&self.state) {
            let state = Arc::clone(&self.state);
            work::offload(async move { complete_capture(&state) }).await.map_err(|_| IngestError::Stopping)?;
        }
        Ok(())
    }

    fn has_flush_work(&self) -> bool {
        let state = self.state.lock_read();
        !state.ledger.closed.is_empty() || !state.head.trash.is_empty()
    }

    /// Start timestamps of the open windows that are due.
    pub(super) fn windows_to_close(&self, is_due: impl Fn(i64) -> bool) -> Vec<i64> {
        let windows = self.state.lock_read().head.windows();
        let open = windows.iter().filter(|w| w.state == WindowState::Open);
        open.map(|w| w.start).filter(|start| is_due(*start)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_is_due_after_its_end_and_the_wait_for_late_samples() {
        const MINUTE: i64 = 60_000;
        // Minutes of waiting, minutes since the window began, due in a normal pass and in a pass for late windows.
        for (wait, age, due) in [
            (60, -10, [false, false]),
            (60, 179, [false, false]),
            (60, 180, [true, true]),
            (60, 184, [true, true]),
            (60, 185, [false, true]),
            (0, 119, [false, false]),
            (0, 120, [true, true]),
        ] {
            let options = FlushOptions {
                commit_piece_bytes: COMMIT_PIECE_BYTES,
                late_interval: Duration::from_secs(300),
                out_of_order_ms: wait * MINUTE,
                pressure_bytes: 0,
                step_series: 1,
            };
            assert_eq!([false, true].map(|late| options.is_due(0, age * MINUTE, late)), due, "{wait} {age}");
        }
    }
}
