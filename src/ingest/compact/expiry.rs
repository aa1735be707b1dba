//! Retention: removes blocks whose newest sample is older than their tenant's retention, or beyond its size.
//!
//! *Invariants:*
//! - A single wrong clock cannot expire data. Expiry uses the earlier of the cluster's and the bucket's time, and
//!   pauses if that time has jumped recently (`meta::RecordedTime`).
//! - A single wrong configuration file cannot expire data. At least half of the nodes must answer, and all that
//!   answer must have the same retention.
//! - All samples of a series in one block expire together, once the block's newest sample is older than the series'
//!   retention. A raw block also waits for its rollups, unless those are kept longer (`series_expiry`).
//!
//! *Not here:* removing series that expire early under `retention_rules` (`series_expiry`), block lengths (`plan`),
//! deleting files (`store::gc`), rejecting old samples (`ingest::limits::admit`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;

use super::commit::Claim;
use super::job::{Job, Stage, Work};
use super::output::removes;
use super::rollup_plan::lacks_key_samples;
use super::scheduler::Turn;
use super::scope::Scope;
use super::series_expiry::SeriesExpiry;
use super::{CompactError, Compactor};
use metrolith_catalog::meta::Command;
use metrolith_catalog::store::TableSnapshot;
use metrolith_catalog::store::catalog::history;
use metrolith_catalog::store::catalog::{Block, BlockTags, TableChange};
use metrolith_catalog::store::layout::{HOURLY, RAW};
use metrolith_config::Limits;
use metrolith_model::hours::whole_hours;
use metrolith_model::time::DAY_MS;
use metrolith_model::{NodeId, TenantId, TimeRanges};

/// Timeout for requesting a tenant's retention from a peer.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a retention mismatch may last before it is logged. Nodes reload their configuration one at a time.
const MISMATCH_GRACE_PERIOD: Duration = Duration::from_secs(3600);

/// How long raw samples stay that had expired when they were written. The rest of their hours may still be on its way,
/// and a summary cannot take samples in its middle.
const IMPORT_GRACE_MS: i64 = DAY_MS;

/// A block that is this far beyond its retention has not just aged out.
const OVERDUE_MS: i64 = DAY_MS / 4;

/// Identifies the retention settings in a table's log, whose numbers are signed.
pub fn retention_id(limits: &Limits) -> u64 {
    (limits.retention_fingerprint() >> 1) ^ limits.retention_ms().unwrap_or(0).unsigned_abs()
}

/// A tenant's retention as one pass applies it.
#[derive(Clone)]
pub(super) struct Retention {
    pub limits: Arc<Limits>,
    pub now: i64,
    /// Skips `IMPORT_GRACE_MS`.
    pub is_forced: bool,
}

/// The time since a block's newest sample.
pub(super) fn age_ms(block: &Block, now: i64) -> i64 {
    now.saturating_sub(block.tags.range.end)
}

impl Retention {
    /// Whether samples of a block may expire. If rollups are kept longer than raw samples, a raw block expires only
    /// after all raw blocks of its hours are rolled up, with the key samples of their native histograms.
    pub(super) fn may_expire(&self, table: &TableSnapshot, block: &Block) -> bool {
        let hours = whole_hours(block.tags.range);
        let is_rolled_up = || {
            table.blocks_in(RAW, hours).all(|b| b.tags.is_rolled_up)
                && !table.blocks_in(HOURLY, hours).any(|rollup| lacks_key_samples(table, rollup))
        };
        block.is_rollup() || !self.limits.rollups_outlive_raw() || (!self.is_in_grace(block) && is_rolled_up())
    }

    fn is_in_grace(&self, block: &Block) -> bool {
        !self.is_forced
            && self.now.saturating_sub(block.written_ms()) < IMPORT_GRACE_MS
            && self.limits.keeps(false).iter().any(|keep| age_ms(block, block.written_ms()) > *keep)
    }

    /// The blocks whose series have all expired.
    pub(super) fn expired(&self, table: &TableSnapshot) -> Vec<Arc<Block>> {
        let keep_of = |block: &Block| self.limits.longest_keep_ms(block.is_rollup());
        let ages = SeriesExpiry::new(self.clone()).planned_on(table);
        let is_over = |block: &Block| keep_of(block).is_some_and(|keep| ages.age_ms(block) > keep);
        let kept_from = self.kept_from(table);
        let is_due =
            |block: &Block| (is_over(block) && self.may_expire(table, block)) || block.tags.range.end < kept_from;
        // Queries trust the tag of a raw block that says that its rollup exists.
        let is_needed =
            |block: &Block| block.is_rollup() && table.blocks_in(RAW, block.tags.range).any(|raw| !is_due(raw));
        let is_expired = |block: &&Arc<Block>| is_due(block) && !is_needed(block);
        table.blocks().iter().filter(is_expired).cloned().collect()
    }

    pub(super) fn is_any_overdue(&self, table: &TableSnapshot, blocks: &[Arc<Block>]) -> bool {
        let ages = SeriesExpiry::new(self.clone()).planned_on(table);
        blocks.iter().any(|block| {
            let excesses =
                self.limits.keeps(block.is_rollup()).into_iter().map(|keep| ages.age_ms(block).saturating_sub(keep));
            excesses.filter(|excess| *excess > 0).min() > Some(OVERDUE_MS)
        })
    }

    fn kept_from(&self, table: &TableSnapshot) -> i64 {
        match self.limits.retention_size.0 {
            0 => i64::MIN,
            limit => first_kept_ms(limit, self.now, &counted_sizes(table.blocks())),
        }
    }
}

/// The last timestamp and the size of the blocks that count towards `retention_size`. What was written over deleted
/// samples counts only once those are removed: it may be the same samples, restored.
pub fn counted_sizes(blocks: &[Arc<Block>]) -> Vec<(i64, u64)> {
    let mut counted = Vec::from_iter(blocks);
    for delete in blocks.iter().take(1).flat_map(|block| block.deletes.iter()) {
        let hiding = blocks.iter().filter(|block| delete.hides_in(&block.tags));
        let hidden: TimeRanges = hiding.filter_map(|block| block.tags.range.intersection(delete.range)).collect();
        counted.retain(|block| delete.hides_in(&block.tags) || !hidden.overlaps(block.tags.range));
    }
    counted.iter().map(|block| (block.tags.range.end, block.bytes())).collect()
}

/// The start of the oldest day of [`counted_sizes`] that fits `limit`, or of yesterday.
pub fn first_kept_ms(limit: u64, now: i64, sizes: &[(i64, u64)]) -> i64 {
    let (mut days, mut total) = (BTreeMap::<i64, u64>::new(), 0);
    for (max_ts, bytes) in sizes {
        *days.entry(max_ts.div_euclid(DAY_MS)).or_default() += bytes;
    }
    let excess = days.into_iter().rev().find(|(_, bytes)| {
        total += bytes;
        total > limit
    });
    excess.map_or(i64::MIN, |(day, _)| (day + 1).min(now.div_euclid(DAY_MS) - 1) * DAY_MS)
}

/// The rollups that outlive raw samples once `expired` are removed, and have no expiry mark. Without one, a later import
/// into their time would make the raw samples look complete.
pub(super) fn rollups_to_mark<'a>(
    table: &'a TableSnapshot,
    expired: &'a [Arc<Block>],
) -> impl Iterator<Item = &'a Arc<Block>> {
    let raw_end = expired.iter().filter(|block| !block.is_rollup()).map(|block| block.tags.range.end).max();
    table.blocks().iter().filter(move |block| {
        block.is_rollup()
            && block.tags.expiry_mark.is_none()
            && Some(block.tags.range.start) <= raw_end
            && !expired.iter().any(|other| Arc::ptr_eq(other, block))
    })
}

/// The work of removing a table's expired blocks.
pub(super) struct Expiry {
    pub blocks: Vec<Arc<Block>>,
    rollups_to_mark: Vec<Arc<Block>>,
    retention: Retention,
}

impl Expiry {
    pub(super) fn plan(table: &TableSnapshot, retention: &Retention) -> Option<Job> {
        let blocks = retention.expired(table);
        let rollups_to_mark: Vec<_> = rollups_to_mark(table, &blocks).cloned().collect();
        let scope = Scope::around(blocks.iter().chain(&rollups_to_mark))?;
        Some(Job { scope, work: Work::Expire(Self { blocks, rollups_to_mark, retention: retention.clone() }) })
    }
}

impl Compactor {
    /// Returns the current time for expiry, and records it in meta when due. Returns `None` if the time cannot be
    /// trusted or is not needed.
    pub(super) async fn expiry_time(&self) -> Result<Option<i64>, CompactError> {
        let state = self.views.current();
        if !self.clock.is_synchronised() {
            return Ok(None);
        }
        let is_due = |now| state.time.is_none_or(|time| time.is_due(now));
        // Clusters without a retention also record the time, because one may be configured later.
        if !is_due(self.clock.now_ms()) && !self.config.has_retention() {
            return Ok(None);
        }
        let now = self.editor.bucket.conservative_now_ms(&*self.clock).await?;
        if is_due(now) {
            self.record_time(now).await;
        }
        let Some(time) = self.views.current().time else { return Ok(None) };
        let is_paused = self.config.has_retention() && !time.is_trusted(now);
        if !self.is_retention_paused.swap(is_paused, Ordering::Relaxed) && is_paused {
            let reason = "the clock has jumped, or the cluster had data before it first recorded the time";
            tracing::warn!(since_ms = time.jumped_ms, reason, "retention is paused for 24 hours: check the clock");
        }
        Ok(time.is_trusted(now).then_some(now))
    }

    async fn record_time(&self, now: i64) {
        if let Err(e) = self.meta.propose(Command::RecordTime(now)).await {
            tracing::debug!(error = %e, "cannot record the time in meta");
        }
    }

    /// Runs a stage that applies the retention of `limits`, if the other nodes have the same. There is no stage if this
    /// pass skips retention.
    pub(super) async fn run_retention(
        &self,
        turn: &mut Turn<'_>,
        stage: Option<Stage>,
        limits: &Limits,
    ) -> Result<(), CompactError> {
        let Some(stage) = stage else { return Ok(()) };
        let is_due = self.view(turn.tenant).await?.is_some_and(|view| self.has_job(&view.table, &stage));
        let retention_of = |limits: &Limits| (limits.retention_ms(), limits.retention_fingerprint());
        // A pass can take long, and a retention that was raised meanwhile must not be applied any more.
        let is_current = retention_of(&self.config.limits_of(turn.tenant)) == retention_of(limits);
        if is_due && is_current && self.peers_agree_on_retention(turn.tenant, limits).await {
            self.run_stage(turn, &stage).await?;
        }
        Ok(())
    }

    pub(super) async fn expire(&self, claim: &Claim, expiry: &Expiry) -> Result<(), CompactError> {
        let (table, blocks) = (&claim.view.table, &expiry.blocks);
        let mark =
            |rollup: &Arc<Block>| table.retag(rollup, &BlockTags { expiry_mark: Some(0), ..rollup.tags.clone() });
        let actions = expiry.rollups_to_mark.iter().flat_map(mark).collect();
        let transactions = self.record_of(&expiry.retention, claim, blocks).await?;
        let change = TableChange { removes: removes(table, blocks, true), actions, transactions, adds: Vec::new() };
        self.commit(claim, self.clock.now_ms(), change).await?;
        let bytes: u64 = blocks.iter().map(|block| block.bytes()).sum();
        self.metrics.expired.inc_by(blocks.len() as u64);
        tracing::info!(tenant = %table.tenant(), blocks = blocks.len(), bytes, "removed expired blocks");
        Ok(())
    }

    /// The transactions with which a commit records that `retention` has removed samples from `blocks`.
    pub(super) async fn record_of(
        &self,
        retention: &Retention,
        claim: &Claim,
        blocks: &[Arc<Block>],
    ) -> Result<Vec<(&'static str, u64)>, CompactError> {
        let Retention { limits, now, .. } = retention;
        let (tenant, id) = (claim.view.table.tenant(), retention_id(limits));
        let table = self.view(tenant).await?.ok_or(CompactError::Superseded)?.table;
        let is_oversized = (1..blocks.iter().map(|block| 2 * block.bytes()).sum()).contains(&limits.retention_size.0);
        let mut record = vec![(history::RETENTION, id)];
        if table.transactions().get(history::RETENTION) != Some(&id)
            && (is_oversized || retention.is_any_overdue(&table, blocks))
        {
            tracing::warn!(%tenant, "a new retention removes history: if that is a mistake, see `metrolith table restore`");
            record.push((history::RETENTION_CHANGED, now.unsigned_abs()));
        }
        Ok(record)
    }

    /// Whether at least half of the nodes answer, all with this node's retention for a tenant.
    async fn peers_agree_on_retention(&self, tenant: &TenantId, limits: &Limits) -> bool {
        let mine = (limits.retention_ms(), limits.retention_fingerprint());
        let mut others: Vec<NodeId> = self.views.current().stateful_nodes().map(|node| node.id).collect();
        // A stateless node has no vote, or it could confirm its own retention.
        let (nodes, own_vote) = (others.len(), usize::from(others.contains(&self.me)));
        others.retain(|node| *node != self.me);
        let requests = others.into_iter().map(|node| async move {
            self.meta.peers.retention_of(node, tenant, PEER_TIMEOUT).await.ok().map(|retention| (node, retention))
        });
        let answers: Vec<_> = join_all(requests).await.into_iter().flatten().collect();
        if 2 * (answers.len() + own_vote) < nodes {
            tracing::debug!(%tenant, answers = answers.len(), "too few nodes confirm the retention, so nothing expires");
            return false;
        }
        let mismatch = answers.into_iter().find(|(_, retention)| *retention != mine);
        let (now, mut mismatches) = (self.clock.monotonic(), self.retention_mismatches.lock());
        let Some((node, theirs)) = mismatch else {
            mismatches.remove(tenant);
            return true;
        };
        let since = mismatches.entry(tenant.clone()).or_insert(now);
        if now.saturating_sub(*since) >= MISMATCH_GRACE_PERIOD {
            *since = now;
            let (mine, theirs) = (Limits::format_retention(mine.0), Limits::format_retention(theirs.0));
            let hint = "the tenant's blocks do not expire: set the same retention settings on all nodes";
            tracing::warn!(%tenant, node = node.0, mine, theirs, hint, "retention differs between nodes");
        }
        false
    }
}
