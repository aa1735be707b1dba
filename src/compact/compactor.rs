//! The compactor: finds eligible periods, merges their blocks and commits the result.
//!
//! *Terms:*
//! - *pass*: one round of retention and compaction over all tenants.
//! - *quarantined*: an unreadable block that is excluded from planning.
//!
//! *Flow:* for each table with pending work:
//! 1. Acquire the table's lease and remove expired blocks.
//! 2. Read the next sequence number and plan the oldest job. Merge, upload and commit. Repeat until no job remains.
//! 3. Likewise, write and merge rollups (`rollup`).
//! 4. Remove deleted and expired series from the other blocks (`cleanup`).
//!
//! *Invariants:*
//! - All nodes compact, but only the lease holder works on a given table.
//! - If two nodes do compact the same table, only one commits: the sequence number is read before planning, and meta
//!   accepts each number once.
//! - Files are committed only after all are uploaded.
//! - A new block is tagged with the newest delete in the table at planning time. Readers apply later deletes to it.
//!
//! *Not here:* choosing periods (`plan`), merging series (`merge`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::merge::MergeInput;
use super::output::{Output, OutputSpec, removes};
use super::plan::{CompactionJob, Eligibility, jobs};
use super::precedence::{IsHeld, UnflushedTimes};
use super::{CompactError, Metrics};
use crate::block::Scratch;
use crate::config::LiveConfig;
use crate::env::{Clock, crash, work};
use crate::error::{HasKind, Kind};
use crate::ingest::delete::Deleter;
use crate::meta::upgrade::schema_for;
use crate::meta::{self, Command, Commit, LeaseGuard, Leases, MetaReply, TableEditor, Views};
use crate::model::{BlockName, NodeId, TenantId, TimeRange};
use crate::store::catalog::{Block, BlockTags, TableChange, TableSnapshot};
use crate::store::layout;

/// How often the compactor tries to record the time in meta, until meta holds one.
const RECORD_TIME_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Up to this many tenants, every node checks every table in every pass.
const FEW_TENANTS: usize = 100;
/// With more tenants, each table is checked about this often.
const FULL_CHECK_INTERVAL: Duration = Duration::from_secs(2 * 3600);
/// The number of blocks opened concurrently.
const OPEN_CONCURRENCY: usize = 8;

#[derive(Debug, Clone, Copy)]
pub struct CompactOptions {
    /// The time between passes.
    pub interval: Duration,
    /// A period is compacted only after it has received no new block for this long.
    pub quiet: Duration,
    /// The out-of-order window: how late samples may arrive.
    pub out_of_order_ms: i64,
}

/// Statistics of one compaction pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize)]
pub struct CompactionSummary {
    /// Periods compacted, summed over all tenants.
    pub periods: u64,
    /// Blocks that were merged.
    pub blocks: u64,
    /// Blocks that were removed because they were older than the retention.
    pub expired: u64,
    /// Periods whose rollups were written or merged.
    pub rollups: u64,
    /// Compactions that failed; the log has the reasons.
    pub failed: u64,
    /// Tables skipped because another node holds their lease.
    pub elsewhere: u64,
}

/// A table as the lease holder sees it before it plans a commit.
pub(super) struct PlanningView {
    pub table: Arc<TableSnapshot>,
    /// The sequence number of that commit.
    pub sequence: u64,
}

impl PlanningView {
    /// The tags of a block that is built from this version of the table.
    pub(super) fn tags(&self, window_start: i64) -> BlockTags {
        let deletes_applied = self.table.deletes().last().map_or(0, |delete| delete.version);
        BlockTags { deletes_applied, ..BlockTags::new(TimeRange::all(), window_start, self.sequence) }
    }
}

/// Merges the blocks of finished periods.
pub struct Compactor {
    pub me: NodeId,
    /// Provides each tenant's retention.
    pub config: LiveConfig,
    /// Proposes commits to meta.
    pub meta: meta::Client,
    /// Provides the local view of meta's state.
    pub views: Views,
    /// Grants exclusive access to a table.
    pub leases: Arc<Leases>,
    pub editor: TableEditor,
    /// Holds the files of new blocks until they are uploaded.
    pub(crate) scratch: Scratch,
    /// Completes deletes that some shard has not applied.
    pub deleter: Arc<Deleter>,
    pub unflushed: Box<dyn UnflushedTimes>,
    pub clock: Arc<dyn Clock>,
    pub options: CompactOptions,
    pub metrics: Metrics,
    /// Held during a pass, so that passes do not overlap.
    pub pass_lock: tokio::sync::Mutex<()>,
    /// Counts passes. With many tenants, the count selects the subset of tables that a pass checks.
    pub passes: AtomicU64,
    /// Unreadable blocks. Missing blocks are skipped until the next pass, and corrupt blocks until the node restarts.
    pub quarantined: Mutex<BTreeMap<BlockName, Kind>>,
    /// For each tenant whose retention differs on another node: when the mismatch was first seen or last logged.
    pub retention_mismatches: Mutex<BTreeMap<TenantId, Duration>>,
    /// Whether the last pass found retention paused, so that each pause is logged once.
    pub is_retention_paused: AtomicBool,
}

impl Compactor {
    /// Runs a pass every interval, until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        loop {
            let mut remaining = self.options.interval;
            // Retention guards against clock jumps by comparing the time with the one last recorded in meta, and pauses
            // if it finds data but no record. So record the time before the first flush.
            while self.views.current().time.is_none() && remaining > RECORD_TIME_RETRY_INTERVAL {
                tokio::time::sleep(RECORD_TIME_RETRY_INTERVAL).await;
                remaining -= RECORD_TIME_RETRY_INTERVAL;
                if let Err(e) = self.expiry_time().await {
                    tracing::debug!(error = %e, "cannot record the time in meta yet");
                }
            }
            tokio::time::sleep(remaining).await;
            let (now, quiet) = (self.clock.now_ms(), self.options.quiet.as_millis() as i64);
            let eligibility = Eligibility {
                // A period still receives samples during the out-of-order window. Wait for that, and then for `quiet`.
                ended_by_ms: now - self.options.out_of_order_ms - quiet,
                quiet_since_ms: now - quiet,
            };
            self.compact(eligibility).await;
        }
    }

    /// Compacts every eligible period of every tenant. Failures are logged, and retried in the next pass.
    pub async fn compact(&self, eligibility: Eligibility) -> CompactionSummary {
        let _guard = self.pass_lock.lock().await;
        // Retry missing blocks: the bucket may be a directory that was temporarily unmounted.
        self.quarantined.lock().retain(|_, kind| *kind == Kind::Corrupt);
        let mut summary = CompactionSummary::default();
        let now = self.expiry_time().await.unwrap_or_else(|e| {
            tracing::warn!(error = %e, "cannot read the bucket's time, skipping retention in this pass");
            None
        });
        for tenant in self.tenants_to_check(eligibility == Eligibility::ALWAYS).await {
            if let Err(e) = self.compact_tenant(&tenant, eligibility, now, &mut summary).await {
                summary.failed += 1;
                self.metrics.failures.inc();
                tracing::warn!(%tenant, error = %e, "compaction failed, retrying in the next pass");
            }
        }
        self.metrics.quarantined.set(self.quarantined.lock().len() as i64);
        summary
    }

    /// The tenants to check in this pass. With many tenants, the tables do not all fit in memory. Each table is then
    /// assigned to one node by rendezvous hashing, and a pass checks the node's cached tables plus a rotating subset of
    /// its other tables.
    async fn tenants_to_check(&self, wants_all: bool) -> Vec<TenantId> {
        let state = self.views.current();
        if wants_all || state.tables.len() <= FEW_TENANTS {
            return state.tables.keys().cloned().collect();
        }
        let (nodes, pass) = (self.meta.reachable_nodes().await, self.passes.fetch_add(1, Ordering::Relaxed));
        let shares = (FULL_CHECK_INTERVAL.as_secs() / self.options.interval.as_secs().max(1)).max(1);
        // Reassign the tables every `FULL_CHECK_INTERVAL`, in case compaction is disabled on some node.
        let round = (self.clock.now_ms().unsigned_abs() / FULL_CHECK_INTERVAL.as_millis() as u64) << 32;
        let is_checked = |(tenant, table): &(&TenantId, &Arc<meta::Table>)| {
            let hash = |seed| xxh3_64_with_seed(tenant.as_str().as_bytes(), seed);
            let is_mine = nodes.iter().all(|node| hash(node.0 ^ round) <= hash(self.me.0 ^ round));
            is_mine && (hash(0) % shares == pass % shares || self.editor.tables.is_cached(&table.dir(tenant)))
        };
        state.tables.iter().filter(is_checked).map(|(tenant, _)| tenant.clone()).collect()
    }

    /// Removes a tenant's blocks that have expired at `now`, and compacts every eligible period. No block expires if
    /// `now` is `None`. Skips the table if another node holds its lease.
    async fn compact_tenant(
        &self,
        tenant: &TenantId,
        eligibility: Eligibility,
        now: Option<i64>,
        summary: &mut CompactionSummary,
    ) -> Result<(), CompactError> {
        let Some(view) = self.view(tenant).await? else { return Ok(()) };
        let has_work = self.next_job(&view.table, eligibility, &|_| false).is_some()
            || !self.expired_blocks(&view.table, now).is_empty()
            || self.next_rollup_job(&view.table, eligibility, &|_| false).is_some()
            || self.has_expired_series(&view.table, now)
            || !view.table.deletes().is_empty();
        if !has_work {
            return Ok(());
        }
        let Some(lease) = self.lease(tenant).await? else {
            summary.elsewhere += 1;
            return Ok(());
        };
        summary.expired += self.expire(tenant, now, &lease).await?;
        let is_held = self.held_blocks(&view.table).await;
        loop {
            let result = self.compact_period(tenant, eligibility, &is_held, &lease).await;
            match self.unless_unreadable(tenant, result)? {
                Some(0) => break,
                Some(blocks) => (summary.periods, summary.blocks) = (summary.periods + 1, summary.blocks + blocks),
                None => {}
            }
        }
        loop {
            match self.unless_unreadable(tenant, self.roll_up(tenant, eligibility, &is_held, &lease).await)? {
                Some(0) => break,
                periods => summary.rollups += periods.unwrap_or(0),
            }
        }
        self.expire_series(tenant, now, &lease).await?;
        self.clean_up(tenant, eligibility == Eligibility::ALWAYS, &lease).await
    }

    /// Acquires a table's lease; `None` if another node holds it.
    pub(super) async fn lease(&self, tenant: &TenantId) -> Result<Option<LeaseGuard>, CompactError> {
        self.leases.acquire(&layout::compaction_app_id(tenant)).await.map_err(CompactError::Meta)
    }

    /// If `result` failed on a corrupt or missing block, quarantines that block and returns `None`, so that the caller
    /// plans again without it. Passes any other result through.
    pub(super) fn unless_unreadable<T>(
        &self,
        tenant: &TenantId,
        result: Result<T, CompactError>,
    ) -> Result<Option<T>, CompactError> {
        match result {
            // If the block is already quarantined, planning again would repeat the failure for ever, so the error is
            // returned instead.
            Err(CompactError::Block { block, source })
                if matches!(source.kind(), Kind::Corrupt | Kind::NotFound)
                    && !self.quarantined.lock().contains_key(&block) =>
            {
                let message = "block cannot be read and is excluded from compaction: compare it with a backup";
                tracing::error!(%tenant, %block, error = %source, "{message}");
                let mut quarantined = self.quarantined.lock();
                quarantined.insert(block, source.kind());
                self.metrics.quarantined.set(quarantined.len() as i64);
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    pub(crate) fn is_quarantined(&self, block: &Block) -> bool {
        self.quarantined.lock().contains_key(&block.name)
    }

    /// Returns a tenant's current table, if it has one. The sequence number is read no later than the table. If
    /// another compaction commits in between, the number is already used and meta rejects the outdated plan.
    pub(super) async fn view(&self, tenant: &TenantId) -> Result<Option<PlanningView>, CompactError> {
        let view = self.editor.read(tenant).await.map_err(CompactError::Meta)?;
        Ok(view.map(|view| PlanningView { sequence: next_sequence(&view.state, tenant), table: view.table }))
    }

    fn next_job(&self, table: &TableSnapshot, eligibility: Eligibility, is_held: &IsHeld<'_>) -> Option<CompactionJob> {
        let held = table.blocks().iter().filter(|block| is_held(block)).map(|block| &block.name);
        let excluded = self.quarantined.lock().keys().chain(held).cloned().collect();
        let (limits, now) = (self.config.limits_of(table.tenant()), self.clock.now_ms());
        // A tenant in one shard has only twelve flushes a day, too few to be worth merging before the day is over.
        // It therefore skips interim jobs, whose output would be merged again with the rest of the day.
        let state = self.views.current();
        let is_small = state.tenant_map(state.shard_map, table.tenant()).home.is_some();
        // A raw block may span only a fraction of the shortest retention of its series. Once the series with a short
        // retention have expired, the next longer retention applies, so older blocks may span more time.
        limits.block_lengths(false).into_iter().find_map(|(min_age_ms, longest_ms)| {
            let ended_by_ms = if min_age_ms == 0 { i64::MAX } else { now.saturating_sub(min_age_ms) };
            let eligibility = Eligibility { ended_by_ms: ended_by_ms.min(eligibility.ended_by_ms), ..eligibility };
            let mut jobs = jobs(table, eligibility, &excluded, longest_ms).into_iter();
            jobs.find(|job| !(is_small && job.is_interim(longest_ms)))
        })
    }

    /// Compacts a tenant's oldest eligible period. Returns the number of input blocks, or 0 if no period is eligible.
    async fn compact_period(
        &self,
        tenant: &TenantId,
        eligibility: Eligibility,
        is_held: &IsHeld<'_>,
        lease: &LeaseGuard,
    ) -> Result<u64, CompactError> {
        let Some(view) = self.view(tenant).await? else { return Ok(0) };
        let Some(job) = self.next_job(&view.table, eligibility, is_held) else { return Ok(0) };
        let started = self.clock.monotonic();
        let (output, mut inputs) = (self.output(&view), self.open(&job.blocks).await?);
        let masks = self.open_unverified(&self.masks(&view.table, &job)).await?;
        inputs.extend(masks.into_iter().map(|input| MergeInput { mask: Some(job.range()), ..input }));
        // Queries must still see that series have expired. No rule has the mark 0, so the rules are applied again.
        let expiry_mark = job.blocks.iter().any(|b| b.tags.expiry_mark.is_some()).then_some(0);
        let is_rolled_up = job.blocks.iter().all(|b| b.tags.is_rolled_up);
        let tags = BlockTags { is_rolled_up, expiry_mark, ..view.tags(job.start) };
        let output = write_raw(output, inputs, OutputSpec { tags, length: job.length }).await?;
        let bytes_out: u64 = output.adds.iter().map(|add| add.size).sum();
        let deletes_samples = job.blocks.iter().any(|block| block.has_pending_deletes());
        let removes = removes(&view.table, &job.blocks, deletes_samples);
        let change = TableChange { adds: output.adds, removes, ..TableChange::default() };
        self.commit(&view, lease, output.started_ms, &change).await?;
        let elapsed = self.clock.monotonic().saturating_sub(started);
        let samples = job.blocks.iter().map(|b| b.tags.samples).sum();
        let bytes_in = job.blocks.iter().map(|b| b.bytes()).sum();
        self.metrics.record_compaction(job.blocks.len(), samples, bytes_in, bytes_out, elapsed);
        let (start, hours, blocks) = (job.start, job.length / 3_600_000, job.blocks.len());
        tracing::info!(%tenant, start, hours, blocks, samples, bytes_in, bytes_out, "compacted");
        Ok(blocks as u64)
    }

    pub(super) fn output(&self, view: &PlanningView) -> Output {
        let version = meta::protocol::block_version(self.views.current().protocol_level());
        let (dir, bucket) = (view.table.dir().clone(), self.editor.bucket.clone());
        Output::new(dir, bucket, view.sequence, self.clock.now_ms(), version, self.scratch.clone())
    }

    /// Opens blocks to write new ones from them, with their pending deletes applied.
    pub(super) async fn open(&self, blocks: &[Arc<Block>]) -> Result<Vec<MergeInput>, CompactError> {
        self.verify(blocks).await?;
        self.open_unverified(blocks).await
    }

    /// Checks the hashes of blocks. A rewrite would give damaged samples a valid hash, and remove the evidence.
    pub(super) async fn verify(&self, blocks: &[Arc<Block>]) -> Result<(), CompactError> {
        let blocks = blocks.to_vec();
        let checks = blocks.into_iter().map(|block| async move {
            let checked = block.verify_hash(&**self.editor.bucket.store()).await;
            checked.map_err(|source| CompactError::Block { block: block.name.clone(), source })
        });
        stream::iter(checks).buffered(OPEN_CONCURRENCY).try_collect().await
    }

    /// Like [`Compactor::open`], but reads only the indexes and footers.
    pub(super) async fn open_unverified(&self, blocks: &[Arc<Block>]) -> Result<Vec<MergeInput>, CompactError> {
        let blocks = blocks.to_vec();
        let inputs = blocks.into_iter().map(|block| async move {
            let reader = block.open(Arc::clone(self.editor.bucket.store())).await;
            let reader = reader.map_err(|source| CompactError::Block { block: block.name.clone(), source })?;
            Ok::<_, CompactError>(MergeInput { name: block.name.clone(), rank: block.rank(), reader, mask: None })
        });
        stream::iter(inputs).buffered(OPEN_CONCURRENCY).try_collect().await
    }

    /// Commits a change that was planned on `view`, and whose first upload began at `uploaded_ms`.
    pub(super) async fn commit(
        &self,
        view: &PlanningView,
        lease: &LeaseGuard,
        uploaded_ms: i64,
        change: &TableChange,
    ) -> Result<(), CompactError> {
        if !lease.is_valid() {
            return Err(CompactError::Superseded);
        }
        crash::point("compact-uploaded");
        let (tenant, schema) = (view.table.tenant(), schema_for(&self.views.current(), &self.editor.schema));
        let commit =
            Commit::new(layout::compaction_app_id(tenant), view.sequence, self.clock.now_ms(), uploaded_ms, schema);
        let reply =
            self.meta.propose_entry(Command::Commit(commit.with_change(tenant.clone(), change)).encode()).await?;
        match MetaReply::decode(&reply) {
            Ok(MetaReply::Committed(committed)) if committed.repeat => return Err(CompactError::Superseded),
            Ok(MetaReply::Committed(_)) => {}
            Ok(MetaReply::Refused(refusal)) => return Err(refusal.into()),
            Ok(MetaReply::Done | MetaReply::Joined { .. } | MetaReply::Leased(_)) => {
                return Err(CompactError::Refused("meta's reply contains no table versions".into()));
            }
            Err(e) => return Err(CompactError::Refused(e.to_string())),
        }
        crash::point("compact-committed");
        Ok(())
    }
}

/// The sequence number of the next commit that the compactor makes to a tenant's table.
pub(super) fn next_sequence(state: &meta::State, tenant: &TenantId) -> u64 {
    state.applications.get(&layout::compaction_app_id(tenant)).map_or(1, |last| last + 1)
}

/// Runs [`Output::write_raw`] on a thread that may block.
pub(super) async fn write_raw(
    mut output: Output,
    inputs: Vec<MergeInput>,
    spec: OutputSpec,
) -> Result<Output, CompactError> {
    let write = async move { output.write_raw(inputs, &spec).await.map(|()| output) };
    work::offload(write).await.map_err(|_| CompactError::Stopping)?
}

#[doc(hidden)]
pub use crate::compact::compat::in_compactor::*;
