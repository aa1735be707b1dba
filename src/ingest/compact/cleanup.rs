//! Rewrites blocks without deleted, expired or repeated samples, or in the current version, and finishes deletes.
//!
//! *Terms:*
//! - *delete*: a request to delete series. The table records it, and readers hide its samples until they are removed.
//! - A delete is *live* while it is in the table, and *pending* for each block in which readers must still apply it.
//!   It is *finished* when it is removed from the table, because nothing is left for it to hide.
//! - *rank*: a block's place in commit order. For duplicate timestamps, the sample of the lowest rank wins.
//! - *expiry mark*: a tag of a block that identifies the retention rules already applied to it.
//! - To *retag* a block is to change its tags in the catalog without rewriting its files.
//! - A *quarantined* block could not be read earlier, so the compactor skips it.
//!
//! *Flow:*
//! 1. Make every shard apply the live deletes, in case a request was interrupted.
//! 2. Rewrite each block that has a pending delete. If no series matches, only its tags change.
//! 3. Finish the deletes that no block needs.
//!
//! *Invariants:*
//! - A rewritten block keeps its rank, so the same sample wins a duplicate timestamp before and after.
//! - A delete is finished only after every shard has flushed the windows that closed before the delete. The finishing
//!   commit fails if the table has changed meanwhile. Deleted samples therefore never reappear.
//!
//! *Not here:* registering deletes (`ingest::delete`), deleting replaced files (`store::gc`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::commit::Claim;
use super::compactor::{PlanningView, next_sequence, write_raw};
use super::expiry::rollups_to_mark;
use super::input::{InputBlock, hides_anything};
use super::job::{Accepts, Job, Stage, Work};
use super::output::{OutputSpec, removes};
use super::parts::{ALL_KEYS, may_hold};
use super::plan::{period_length, period_start};
use super::rollup_plan::{RollupUnit, lacks_key_samples, needs_raw};
use super::scheduler::Turn;
use super::scope::{Scope, hull, times_of};
use super::series_expiry::SeriesExpiry;
use super::{CompactError, Compactor};
use crate::import::oldest_open_import;
use metrolith_catalog::meta::editor::MAX_ATTEMPTS;
use metrolith_catalog::store::catalog::delete::FINISHED_APP_ID;
use metrolith_catalog::store::catalog::{Block, BlockTags, Delete, RemoveFile, TableChange, TableSnapshot};
use metrolith_catalog::store::layout;
use metrolith_env::crash;
use metrolith_model::error::{Error, Kind};
use metrolith_model::time::DAY_MS;
use metrolith_model::{BlockName, Labels, TenantId};
use metrolith_storage::block::Version;

/// Blocks are rewritten this long after the oldest live delete, so that a burst of deletes rewrites each block once.
const REWRITE_DELAY_MS: i64 = 15 * 60_000;
/// With this many live deletes, blocks are rewritten without the delay.
const MAX_WAITING_DELETES: usize = 100;
/// How long a request waits for other nodes, and how often it looks.
const MAX_WAIT: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long a delete stays live for an import that began before it. After that the import counts as abandoned.
const IMPORT_WAIT_MS: i64 = 7 * DAY_MS;

/// A job takes no further block once it has this many blocks or samples.
const MAX_BLOCKS_PER_JOB: usize = 256;
const MAX_SAMPLES_PER_JOB: u64 = 1 << 27;

/// The reason for rewriting blocks. Every rewrite also applies the pending deletes.
#[derive(Clone)]
pub(super) enum Reason {
    /// The deletes up to this version.
    Deletes { newest: u64 },
    /// The series that retention rules have made expire.
    Expired(SeriesExpiry),
    /// These raw blocks have samples that lose against those of other blocks (`repeats`).
    Repeats(BTreeSet<BlockName>),
    /// The block is of version 1, or is a rollup that can gain the key samples of native histograms. Days that
    /// end after `ended_by_ms` are left to their merge.
    Outdated { ended_by_ms: i64 },
}

impl Reason {
    /// Whether a block needs the rewrite. It no longer does once it is rewritten or retagged.
    fn is_due(&self, table: &TableSnapshot, block: &Block) -> bool {
        match self {
            Self::Deletes { newest } => block.pending_deletes().any(|delete| delete.version <= *newest),
            Self::Expired(expiry) => expiry.is_due(table, block),
            Self::Repeats(names) => !block.is_rollup() && names.contains(&block.name),
            Self::Outdated { ended_by_ms } => {
                (block.is_outdated(Version::V2) || lacks_key_samples(table, block))
                    && period_start(block.tags.range.end, DAY_MS).saturating_add(DAY_MS) <= *ended_by_ms
            }
        }
    }

    fn is_upgrade(&self) -> bool {
        matches!(self, Self::Outdated { .. })
    }

    /// Whether the rewrite is for samples that readers no longer see.
    fn is_removal(&self) -> bool {
        matches!(self, Self::Deletes { .. } | Self::Expired(_))
    }

    /// The expiry mark of a block after the rewrite.
    fn expiry_mark(&self, block: &Block) -> Option<u64> {
        match self {
            Self::Deletes { .. } | Self::Repeats(_) | Self::Outdated { .. } => block.tags.expiry_mark,
            Self::Expired(expiry) => expiry.mark(block),
        }
    }
}

impl Compactor {
    /// Removes a tenant's deleted samples from its blocks without waiting for the next pass. Waits for the parts that
    /// other nodes have taken.
    #[metrolith_macros::boxed]
    pub async fn clean_tombstones(&self, tenant: &TenantId) -> Result<(), CompactError> {
        let mut deadline = None;
        loop {
            let (result, now) = (self.clean_own_part(tenant).await, self.clock.monotonic());
            if !matches!(result, Err(CompactError::Superseded)) || now >= *deadline.get_or_insert(now + MAX_WAIT) {
                return result;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn clean_own_part(&self, tenant: &TenantId) -> Result<(), CompactError> {
        let _guard = self.pass_lock.lock().await;
        let Some(view) = self.view(tenant).await?.filter(|view| !view.table.deletes().is_empty()) else {
            return Ok(());
        };
        // The operator may have restored a damaged block.
        self.quarantined.lock().retain(|name, _| view.table.blocks().iter().all(|block| block.name != *name));
        self.count_quarantined();
        let pass = self.begin_pass();
        let mut turn = pass.turn(tenant);
        self.clean_up(&mut turn, true).await?;
        if let Some(PlanningView { table, .. }) = self.view(tenant).await?
            && let Some(block) = table.blocks().iter().find(|b| b.has_pending_deletes() && !self.can_rewrite(&table, b))
        {
            let remedy = "a file is damaged or missing, or in an archive tier: find it with `metrolith table verify`, restore it and retry";
            let message = format!("deleted samples are hidden but remain in block {}, because {remedy}", block.name);
            return Err(CompactError::Meta(Error::new(Kind::Corrupt, message)));
        }
        if turn.is_elsewhere { Err(CompactError::Superseded) } else { Ok(()) }
    }

    /// Runs the three steps of the module's flow for one tenant. `is_forced` skips `REWRITE_DELAY_MS`.
    pub(super) async fn clean_up(&self, turn: &mut Turn<'_>, is_forced: bool) -> Result<(), CompactError> {
        let Some(view) = self.editor.read(turn.tenant).await.map_err(CompactError::Meta)? else { return Ok(()) };
        let deletes = view.table.deletes();
        let (Some(oldest), Some(newest)) = (deletes.first(), deletes.last()) else { return Ok(()) };
        // One node asks the shards and finishes the deletes. The others only help to rewrite.
        let lease = self.lease_table(turn).await?;
        turn.is_elsewhere |= lease.is_none();
        // An unavailable shard prevents finishing the deletes but not rewriting blocks, so return its error only later.
        let is_flushed = match &lease {
            Some(_) => self.deleter.apply_everywhere(&view).await.map_err(CompactError::Meta),
            None => Ok(false),
        };
        let is_due =
            self.clock.now_ms() - oldest.created_ms >= REWRITE_DELAY_MS || deletes.len() >= MAX_WAITING_DELETES;
        if !is_forced && !is_due {
            return is_flushed.map(drop);
        }
        // Later deletes wait for the next pass; otherwise a steady stream of them would never let this pass end.
        self.run_stage(turn, &Stage::Rewrite(Reason::Deletes { newest: newest.version })).await?;
        if is_flushed? { self.finish(turn.tenant, newest.version).await } else { Ok(()) }
    }

    /// The first accepted job of neighbouring blocks that are due.
    pub(super) fn find_rewrite(&self, table: &TableSnapshot, reason: &Reason, accepts: &Accepts<'_>) -> Option<Job> {
        let reason = match reason {
            Reason::Expired(expiry) => Reason::Expired(expiry.planned_on(table)),
            other => other.clone(),
        };
        let mut due: Vec<&Arc<Block>> = table.blocks().iter().filter(|block| reason.is_due(table, block)).collect();
        if reason.is_upgrade() {
            // The newest blocks are read most.
            due.reverse();
        }
        let mut due = due.into_iter().filter(|block| self.can_rewrite(table, block));
        loop {
            let (mut batch, mut samples) = (Vec::new(), 0);
            while batch.len() < MAX_BLOCKS_PER_JOB
                && samples < MAX_SAMPLES_PER_JOB
                && let Some(block) = due.next()
            {
                samples += block.tags.samples;
                batch.push(Arc::clone(block));
            }
            let rollups = batch.iter().filter(|block| block.is_rollup());
            let units = rollups.map(|rollup| RollupUnit::at(table, rollup.tags.range.start).range());
            let times = batch.iter().map(|block| times_of(block)).chain(units).reduce(hull)?;
            let whole = Scope { times, keys: ALL_KEYS };
            for part in self.division().divide(whole.blocks(table)) {
                let blocks: Vec<_> = batch.iter().filter(|block| may_hold(block, &part.keys)).cloned().collect();
                let scope = Scope { times, keys: part.keys };
                if !blocks.is_empty() && accepts(&scope) {
                    return Some(Job { scope, work: Work::Rewrite(blocks, reason.clone()) });
                }
            }
        }
    }

    /// Whether a rewrite needs no quarantined block. A rollup is rebuilt with the other rollups of its unit, and
    /// sometimes also from the raw blocks.
    fn can_rewrite(&self, table: &TableSnapshot, block: &Block) -> bool {
        if !block.is_rollup() {
            return !self.is_quarantined(block);
        }
        let unit = RollupUnit::at(table, block.tags.range.start);
        let reads_raw = unit.stored.iter().any(|rollup| needs_raw(table, rollup));
        let raw = table.blocks_in(layout::RAW, unit.range()).filter(|_| reads_raw);
        !unit.stored.iter().chain(raw).any(|input| self.is_quarantined(input))
    }

    pub(super) async fn rewrite(
        &self,
        claim: &Claim,
        blocks: Vec<Arc<Block>>,
        reason: &Reason,
    ) -> Result<(), CompactError> {
        let view = &claim.view;
        let (mut output, mut replaced, mut retagged) = (self.output_of(claim), Vec::<Arc<Block>>::new(), Vec::new());
        let is_among = |blocks: &[Arc<Block>], block: &Arc<Block>| blocks.iter().any(|other| Arc::ptr_eq(other, block));
        for block in blocks {
            if is_among(&replaced, &block) {
                continue;
            }
            let mut inputs = self.open_without(view, std::slice::from_ref(&block), reason).await?;
            let tags = BlockTags { expiry_mark: reason.expiry_mark(&block), ..rewritten_tags(view, &block) };
            if reason.is_removal() && !hides_anything(&inputs).await? {
                let shard = block.tags.shard;
                retagged.push((block, BlockTags { shard, ..tags }));
            } else if block.is_rollup() {
                let unit = RollupUnit::at(&view.table, block.tags.range.start);
                let stored = self.open_without(view, &unit.stored, reason).await?;
                output = self.write_rollup(view, output, &unit, stored).await?;
                replaced.extend(unit.stored);
            } else {
                if matches!(reason, Reason::Repeats(_)) {
                    inputs.extend(self.open_rivals(&view.table, &block).await?);
                }
                let spec = OutputSpec { tags, length: period_length(&block) };
                output = write_raw(output, inputs, spec).await?;
                replaced.push(block);
            }
        }
        retagged.retain(|(block, _)| !is_among(&replaced, block));
        if matches!(reason, Reason::Expired(_)) {
            // Where no series is left, no raw block can carry the mark.
            for rollup in rollups_to_mark(&view.table, &replaced) {
                let overlaps = |tags: &BlockTags| tags.range.overlaps(&rollup.tags.range);
                let is_marked = output.adds.iter().any(|add| overlaps(&add.tags))
                    || retagged.iter().any(|(block, _)| Arc::ptr_eq(block, rollup));
                if !is_marked && replaced.iter().any(|block| overlaps(&block.tags)) {
                    retagged.push((Arc::clone(rollup), BlockTags { expiry_mark: Some(0), ..rollup.tags.clone() }));
                }
            }
        }
        let actions = retagged.iter().flat_map(|(block, tags)| view.table.retag(block, tags)).collect();
        let deletes_samples = reason.is_removal() || replaced.iter().any(|block| block.has_pending_deletes());
        let removes = removes(&view.table, &replaced, deletes_samples);
        let transactions = match reason {
            Reason::Expired(expiry) if !replaced.is_empty() => {
                self.record_of(&expiry.retention, claim, &replaced).await?
            }
            _ => Vec::new(),
        };
        let change = TableChange { adds: output.adds, removes, actions, transactions };
        self.commit(claim, output.started_ms, change).await?;
        let (tenant, blocks) = (view.table.tenant(), replaced.len() as u64);
        if reason.is_upgrade() {
            self.metrics.upgraded.inc_by(blocks);
            tracing::info!(%tenant, blocks, "rewrote blocks in the current version");
        } else if blocks > 0 {
            self.metrics.rewritten.inc_by(blocks);
            tracing::info!(%tenant, blocks, "rewrote blocks without removed samples");
        }
        Ok(())
    }

    /// Opens blocks with their pending deletes and their expired series hidden.
    async fn open_without(
        &self,
        view: &PlanningView,
        blocks: &[Arc<Block>],
        reason: &Reason,
    ) -> Result<Vec<InputBlock>, CompactError> {
        let mut inputs = self.open(blocks).await?;
        if let Reason::Expired(expiry) = reason {
            for (input, block) in
                inputs.iter_mut().zip(blocks).filter(|(_, block)| expiry.may_expire(&view.table, block))
            {
                let (limits, is_rollup, age_ms) =
                    (Arc::clone(&expiry.retention.limits), block.is_rollup(), expiry.age_ms(block));
                let is_expired = move |labels: &Labels| limits.is_expired(labels, is_rollup, age_ms);
                input.reader = input.reader.hiding_series(Arc::new(is_expired));
            }
        }
        Ok(inputs)
    }

    /// Finishes those deletes up to `newest` that no block needs. All shards must have applied and flushed them.
    async fn finish(&self, tenant: &TenantId, newest: u64) -> Result<(), CompactError> {
        for _ in 0..MAX_ATTEMPTS {
            let Some(view) = self.editor.read(tenant).await.map_err(CompactError::Meta)? else { break };
            // A running undo adds blocks that newer deletes must still cover. If this node misses its lease, the undo
            // notices the finished delete and fails (`recovery::refill`).
            let restore = layout::restore_app_id(tenant);
            if self.leases.held(&restore).contains(&restore) {
                break;
            }
            let finished = finishable(&view.table, newest, self.clock.now_ms());
            let Some(last) = finished.last() else { break };
            let remove =
                |delete: &&Delete| RemoveFile { file: delete.file.clone(), size: delete.size, data_change: false };
            let (removes, sequence) = (finished.iter().map(remove).collect(), next_sequence(&view));
            // An undo may have revived a delete that was finished.
            let finished_before = view.table.transactions().get(FINISHED_APP_ID).copied().unwrap_or(0);
            let mut transactions = vec![(FINISHED_APP_ID, last.version.max(finished_before))];
            transactions.push(self.decision(&view.table, sequence, None));
            let change = TableChange { removes, transactions, ..TableChange::default() };
            let id = (layout::compaction_app_id(tenant), sequence);
            crash::point_on(self.me, "finish-deletes");
            if self.editor.commit_if_unchanged(&view, id, &change).await.map_err(CompactError::Meta)? {
                tracing::info!(%tenant, deletes = finished.len(), up_to = last.version, "finished deletes");
                break;
            }
        }
        Ok(())
    }
}

/// The tags of a block that replaces `block` with its pending deletes applied, and keeps its rank.
pub(super) fn rewritten_tags(view: &PlanningView, block: &Block) -> BlockTags {
    let deletes_applied = view.tags(block.tags.window_start).deletes_applied.max(block.tags.deletes_applied);
    // A query skips a shard's block while that shard's head still holds the same window. It must not skip the new block.
    BlockTags { deletes_applied, shard: None, ..block.tags.clone() }
}

/// The oldest deletes, up to `newest`, that no block or open import needs. Deletes finish in version order, so the
/// catalog has to record only the version of the last finished one.
fn finishable(table: &TableSnapshot, newest: u64, now: i64) -> Vec<&Delete> {
    let oldest_needed = table.blocks().iter().filter_map(|block| Some(block.pending_deletes().next()?.version)).min();
    let oldest_import = oldest_open_import(table);
    let awaits_import =
        |delete: &Delete| oldest_import.is_some_and(|v| v < delete.version) && now - delete.created_ms < IMPORT_WAIT_MS;
    let is_finishable = |delete: &&Delete| delete.version <= newest && oldest_needed.is_none_or(|v| delete.version < v);
    table
        .deletes()
        .iter()
        .map(|delete| &**delete)
        .take_while(is_finishable)
        .take_while(|delete| !awaits_import(delete))
        .collect()
}
