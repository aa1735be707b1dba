//! The compactor: finds eligible periods, merges their blocks and commits the result.
//!
//! *Terms:*
//! - *pass*: one round of retention and compaction over all tenants.
//! - *quarantined*: an unreadable block that is excluded from planning.
//!
//! *Flow:* for each table with pending work, run the jobs of these stages:
//! 1. Remove expired blocks.
//! 2. Merge blocks, oldest period first.
//! 3. Write and merge rollups.
//! 4. Remove expired series, deleted samples and repeated samples from the other blocks.
//! 5. When all tables are done, spend a while on work that can wait: rewrite blocks of an older version, newest first,
//!    and merge large rollups.
//!
//! *Invariants:*
//! - Files are committed only after all are uploaded.
//! - A new block is tagged with the newest delete in the table at planning time. Readers apply later deletes to it.
//!
//! *Not here:* the jobs (`job`), sharing them (`scheduler`), committing them (`commit`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::cleanup::Reason;
use super::expiry::Retention;
use super::input::InputBlock;
use super::job::{Ready, Stage};
use super::output::{Output, OutputSpec};
use super::plan::Eligibility;
use super::precedence::UnflushedTimes;
use super::rollup_plan::MergeSize;
use super::scheduler::{Pass, Turn};
use super::series_expiry::SeriesExpiry;
use super::{CompactError, Metrics};
use crate::delete::Deleter;
use metrolith_catalog::meta::editor::TableView;
use metrolith_catalog::meta::{self, Leases, TableEditor, Views, protocol};
use metrolith_catalog::store::CachedStore;
use metrolith_catalog::store::InArchiveTier;
use metrolith_catalog::store::catalog::{Block, BlockTags, TableSnapshot};
use metrolith_catalog::store::layout;
use metrolith_config::LiveConfig;
use metrolith_env::{Clock, work};
use metrolith_model::error::{HasKind, Kind};
use metrolith_model::{BlockName, NodeId, TenantId, TimeRange};
use metrolith_storage::block::{PieceCache, Scratch};

/// For how long a pass starts jobs that can wait. The next pass waits for them.
const CATCH_UP_TIME: Duration = Duration::from_secs(60);
/// How often the compactor tries to record the time in meta, until meta holds one.
const RECORD_TIME_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The same, while a new node delays its readiness for it.
const FIRST_TIME_POLL_INTERVAL: Duration = Duration::from_millis(20);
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
    /// Tables with work that was left to another node.
    pub elsewhere: u64,
}

/// A table as a node sees it before it plans a job.
pub(super) struct PlanningView {
    pub table: Arc<TableSnapshot>,
    /// The next sequence number of the table, which names and ranks the job's blocks.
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
#[derive(metrolith_macros::SendSync)]
pub struct Compactor {
    pub me: NodeId,
    /// Provides each tenant's retention.
    pub config: LiveConfig,
    /// Proposes commits to meta.
    pub meta: meta::Client,
    /// Provides the local view of meta's state.
    pub views: Views,
    /// Grants exclusive access to a table, or to the scope of a job.
    pub leases: Arc<Leases>,
    pub editor: TableEditor,
    /// Holds the files of new blocks until they are uploaded.
    pub scratch: Scratch,
    /// Gets the recent blocks that this node writes, if it serves queries.
    pub cache: Option<CachedStore>,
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
    /// Fingerprints of the overlapping pairs of blocks that were found to share no sample.
    pub without_repeats: Mutex<BTreeMap<TenantId, BTreeSet<u64>>>,
    /// For each tenant whose retention differs on another node: when the mismatch was first seen or last logged.
    pub retention_mismatches: Mutex<BTreeMap<TenantId, Duration>>,
    /// Whether the last pass found retention paused, so that each pause is logged once.
    pub is_retention_paused: AtomicBool,
}

impl Compactor {
    /// Runs a pass every interval, until the future is dropped.
    #[metrolith_macros::boxed]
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

    /// Records the time in meta if it holds none. Data that arrives before that would pause retention.
    #[metrolith_macros::boxed]
    pub async fn record_first_time(&self) {
        while self.views.current().time.is_none() {
            if let Err(e) = self.expiry_time().await {
                tracing::debug!(error = %e, "cannot record the time in meta yet");
                return;
            }
            tokio::time::sleep(FIRST_TIME_POLL_INTERVAL).await;
        }
    }

    /// Compacts every eligible period of every tenant. Failures are logged, and retried in the next pass.
    #[metrolith_macros::boxed]
    pub async fn compact(&self, eligibility: Eligibility) -> CompactionSummary {
        let _guard = self.pass_lock.lock().await;
        // Retry missing blocks: the bucket may be a directory that was temporarily unmounted.
        self.quarantined.lock().retain(|_, kind| *kind == Kind::Corrupt);
        let now = self.expiry_time().await.unwrap_or_else(|e| {
            tracing::warn!(error = %e, "cannot read the bucket's time, skipping retention in this pass");
            None
        });
        let (pass, behind) = (&self.begin_pass(), &Mutex::new(Vec::new()));
        let compact = |tenant: TenantId| async move {
            match self.compact_tenant(pass, &tenant, eligibility, now).await {
                Ok(is_behind) => behind.lock().extend(is_behind.then_some(tenant)),
                Err(e) => self.record_failure(pass, &tenant, &e),
            }
        };
        let tenants = self.tenants_to_check(eligibility == Eligibility::ALWAYS).await;
        stream::iter(tenants).for_each_concurrent(pass.concurrency, compact).await;
        let tenants: Vec<TenantId> = std::mem::take(&mut *behind.lock());
        let deadline = self.clock.monotonic() + CATCH_UP_TIME;
        for tenant in tenants {
            if let Err(e) = self.catch_up(pass, &tenant, eligibility, deadline).await {
                self.record_failure(pass, &tenant, &e);
            }
        }
        self.count_quarantined();
        self.metrics.failed_tables.set(pass.summary.lock().failed as i64);
        *pass.summary.lock()
    }

    fn record_failure(&self, pass: &Pass, tenant: &TenantId, error: &CompactError) {
        pass.summary.lock().failed += 1;
        self.metrics.failures.inc();
        tracing::warn!(%tenant, %error, "compaction failed, retrying in the next pass");
    }

    /// The tenants to check in this pass. With many tenants, the tables do not all fit in memory. Each table is then
    /// assigned to one node by rendezvous hashing, and a pass checks the node's cached tables plus a rotating subset of
    /// its other tables. It also helps with the tables that have running jobs.
    async fn tenants_to_check(&self, wants_all: bool) -> Vec<TenantId> {
        let state = self.views.current();
        if wants_all || state.tables.len() <= FEW_TENANTS {
            return state.tables.keys().cloned().collect();
        }
        let (mut nodes, pass) = (self.meta.reachable_nodes().await, self.passes.fetch_add(1, Ordering::Relaxed));
        nodes.retain(|id| state.nodes.get(id).is_some_and(|node| node.plays(metrolith_config::Role::Compact)));
        let shares = (FULL_CHECK_INTERVAL.as_secs() / self.options.interval.as_secs().max(1)).max(1);
        // Reassign the tables every `FULL_CHECK_INTERVAL`, in case compaction is disabled on some node.
        let round = (self.clock.now_ms().unsigned_abs() / FULL_CHECK_INTERVAL.as_millis() as u64) << 32;
        let is_checked = |(tenant, table): &(&TenantId, &Arc<meta::Table>)| {
            let hash = |seed| xxh3_64_with_seed(tenant.as_str().as_bytes(), seed);
            let is_mine = nodes.iter().all(|node| hash(node.0 ^ round) <= hash(self.me.0 ^ round));
            (is_mine && (hash(0) % shares == pass % shares || self.editor.tables.is_cached(&table.dir(tenant))))
                || !self.running_jobs(tenant).is_empty()
        };
        state.tables.iter().filter(is_checked).map(|(tenant, _)| tenant.clone()).collect()
    }

    /// Removes a tenant's blocks that have expired at `now`, and compacts every eligible period. No block expires if
    /// `now` is `None`. Returns whether the table has work for [`Compactor::catch_up`], and no other.
    async fn compact_tenant(
        &self,
        pass: &Pass,
        tenant: &TenantId,
        eligibility: Eligibility,
        now: Option<i64>,
    ) -> Result<bool, CompactError> {
        let Some(view) = self.view(tenant).await? else { return Ok(false) };
        let limits = self.config.limits_of(tenant);
        let is_forced = eligibility == Eligibility::ALWAYS;
        let retention = now.map(|now| Retention { limits: Arc::clone(&limits), now, is_forced });
        let expire_blocks = retention.clone().map(Stage::Expire);
        let expire_series = retention.map(|retention| Stage::Rewrite(Reason::Expired(SeriesExpiry::new(retention))));
        let none_held = Ready { eligibility, is_held: Arc::new(|_: &Block| false) };
        let can_wait = [Self::upgrade_stage(eligibility), Stage::RollUp(none_held.clone(), MergeSize::Any)];
        let is_behind = |table: &TableSnapshot| can_wait.iter().any(|stage| self.has_job(table, stage));
        let merges = [Stage::Merge(none_held.clone()), Stage::RollUp(none_held, MergeSize::Small)];
        let has_jobs = merges.iter().chain(&expire_blocks).chain(&expire_series).any(|s| self.has_job(&view.table, s))
            || !self.uncompared(&view.table, eligibility).is_empty();
        if !has_jobs && view.table.deletes().is_empty() && !self.has_numbers_to_decide(&view) {
            return Ok(is_behind(&view.table));
        }
        let mut turn = pass.turn(tenant);
        self.run_retention(&mut turn, expire_blocks, &limits).await?;
        let is_held = self.held_blocks(&view.table).await;
        let ready = Ready { eligibility, is_held: Arc::new(is_held) };
        self.run_stage(&mut turn, &Stage::Merge(ready.clone())).await?;
        self.run_stage(&mut turn, &Stage::RollUp(ready, MergeSize::Small)).await?;
        self.run_retention(&mut turn, expire_series, &limits).await?;
        self.clean_up(&mut turn, is_forced).await?;
        self.remove_repeats(&mut turn, eligibility).boxed().await?;
        self.decide_numbers(tenant).await?;
        pass.summary.lock().elsewhere += u64::from(turn.is_elsewhere);
        Ok(!turn.is_elsewhere && self.view(tenant).await?.is_some_and(|view| is_behind(&view.table)))
    }

    async fn remove_repeats(&self, turn: &mut Turn<'_>, eligibility: Eligibility) -> Result<(), CompactError> {
        let Some(view) = self.view(turn.tenant).await? else { return Ok(()) };
        let blocks = self.blocks_with_repeats(&view.table, eligibility).await?;
        if blocks.is_empty() {
            return Ok(());
        }
        self.run_stage(turn, &Stage::Rewrite(Reason::Repeats(blocks))).await
    }

    fn upgrade_stage(eligibility: Eligibility) -> Stage {
        Stage::Rewrite(Reason::Outdated { ended_by_ms: eligibility.ended_by_ms })
    }

    /// Rewrites a tenant's blocks of an older version and merges its large rollups, until `deadline`.
    async fn catch_up(
        &self,
        pass: &Pass,
        tenant: &TenantId,
        eligibility: Eligibility,
        deadline: Duration,
    ) -> Result<(), CompactError> {
        let mut turn = pass.turn(tenant);
        turn.deadline = deadline;
        self.run_stage(&mut turn, &Self::upgrade_stage(eligibility)).await?;
        let Some(view) = self.view(tenant).await? else { return Ok(()) };
        let ready = Ready { eligibility, is_held: Arc::new(self.held_blocks(&view.table).await) };
        self.run_stage(&mut turn, &Stage::RollUp(ready, MergeSize::Any)).await
    }

    /// If a job failed on a corrupt, missing or archived block, quarantines that block and succeeds, so that the caller
    /// plans again without it. Passes any other result through.
    pub(super) fn quarantine_unreadable(
        &self,
        tenant: &TenantId,
        result: Result<(), CompactError>,
    ) -> Result<(), CompactError> {
        match result {
            // If the block is already quarantined, planning again would repeat the failure for ever, so the error is
            // returned instead.
            Err(CompactError::Block { block, source })
                if matches!(source.kind(), Kind::Corrupt | Kind::NotFound)
                    && !self.quarantined.lock().contains_key(&block) =>
            {
                let message = "block cannot be read and is excluded from compaction: compare it with a backup";
                tracing::error!(%tenant, %block, error = %source, "{message}");
                self.quarantined.lock().insert(block, source.kind());
                self.count_quarantined();
                Ok(())
            }
            Err(CompactError::Block { block, source })
                if InArchiveTier::find_in(&source).is_some() && !self.quarantined.lock().contains_key(&block) =>
            {
                let message = "block is in an archive tier, so this pass does not merge, roll up or rewrite it";
                tracing::warn!(%tenant, %block, "{message}");
                self.quarantined.lock().insert(block, Kind::Unavailable);
                Ok(())
            }
            result => result,
        }
    }

    /// The blocks in an archive tier are intact, so they page nobody.
    pub(super) fn count_quarantined(&self) {
        let damaged = self.quarantined.lock().values().filter(|kind| **kind != Kind::Unavailable).count();
        self.metrics.quarantined.set(damaged as i64);
    }

    pub fn is_quarantined(&self, block: &Block) -> bool {
        self.quarantined.lock().contains_key(&block.name)
    }

    /// Returns a tenant's current table, if it has one.
    pub(super) async fn view(&self, tenant: &TenantId) -> Result<Option<PlanningView>, CompactError> {
        let view = self.editor.read(tenant).await.map_err(CompactError::Meta)?;
        Ok(view.map(|view| PlanningView { sequence: next_sequence(&view), table: view.table }))
    }

    pub(super) fn output(&self, view: &PlanningView) -> Output {
        let scratch = self.scratch.with_budget(self.job_bytes());
        let dir = view.table.dir().clone();
        let mut output = Output::new(dir, self.editor.bucket.clone(), view.sequence, self.clock.now_ms(), scratch);
        output.is_schema_5 = self.views.current().protocol_level() >= protocol::TABLE_SCHEMA_5;
        output
    }

    /// The memory budget of one job.
    pub(super) fn job_bytes(&self) -> usize {
        let settings = &self.config.compaction;
        settings.max_memory_bytes.0 as usize / settings.jobs()
    }

    /// Opens blocks to write new ones from them, with their pending deletes applied.
    pub(super) async fn open(&self, blocks: &[Arc<Block>]) -> Result<Vec<InputBlock>, CompactError> {
        let blocks = blocks.to_vec();
        let cache = &PieceCache::new(self.job_bytes() / 8);
        let inputs = blocks.into_iter().map(|block| async move {
            let reader = block.open_lazily(Arc::clone(self.editor.bucket.store()), cache).await;
            let reader = reader.map_err(|source| CompactError::Block { block: block.name.clone(), source })?;
            Ok::<_, CompactError>(InputBlock { name: block.name.clone(), rank: block.rank(), reader, mask: None })
        });
        stream::iter(inputs).buffered(OPEN_CONCURRENCY).try_collect().await
    }
}

/// The sequence number that follows the compactor's last commit in a view. The table may be newer than meta's state.
pub(super) fn next_sequence(view: &TableView) -> u64 {
    let app = layout::compaction_app_id(view.table.tenant());
    view.state.applications.get(&app).max(view.table.transactions().get(&app)).map_or(1, |last| last + 1)
}

/// Runs [`Output::write_raw`] on a thread that may block.
pub(super) async fn write_raw(
    mut output: Output,
    inputs: Vec<InputBlock>,
    spec: OutputSpec,
) -> Result<Output, CompactError> {
    let write = async move { output.write_raw(inputs, &spec).await.map(|()| output) };
    work::offload(write).await.map_err(|_| CompactError::Stopping)?
}
