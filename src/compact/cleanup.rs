//! Rewrites blocks without their deleted samples and expired series, and finishes deletes.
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

use std::sync::Arc;

use super::compactor::{PlanningView, next_sequence, write_raw};
use super::expiry::{age_ms, may_expire};
use super::merge::MergeInput;
use super::output::{OutputSpec, removes};
use super::plan::period_length;
use super::rollup_plan::RollupUnit;
use super::{CompactError, Compactor};
use crate::config::Limits;
use crate::ingest::import::oldest_open_import;
use crate::meta::LeaseGuard;
use crate::meta::editor::MAX_ATTEMPTS;
use crate::model::TenantId;
use crate::model::time::DAY_MS;
use crate::store::catalog::delete::FINISHED_APP_ID;
use crate::store::catalog::{Block, BlockTags, Delete, RemoveFile, TableChange, TableSnapshot};
use crate::store::layout;

/// Blocks are rewritten this long after the oldest live delete, so that a burst of deletes rewrites each block once.
const REWRITE_DELAY_MS: i64 = 15 * 60_000;
/// With this many live deletes, blocks are rewritten without the delay.
const MAX_WAITING_DELETES: usize = 100;

/// How long a delete stays live for an import that began before it. After that the import counts as abandoned.
const IMPORT_WAIT_MS: i64 = 7 * DAY_MS;

/// A commit takes no further block once it has this many blocks, or has rewritten this many samples.
const MAX_BLOCKS_PER_COMMIT: usize = 256;
const MAX_SAMPLES_PER_COMMIT: u64 = 1 << 27;

/// The reason for rewriting blocks. Every rewrite also applies the pending deletes.
enum Removal {
    /// The deletes up to this version.
    Deletes { newest: u64 },
    /// The series that retention rules have made expire at `now`.
    Expired { limits: Arc<Limits>, now: i64 },
}

impl Removal {
    /// Whether a block needs the removal. It no longer does once it is rewritten or retagged.
    fn is_due(&self, table: &TableSnapshot, block: &Block) -> bool {
        match self {
            Self::Deletes { newest } => block.pending_deletes().any(|delete| delete.version <= *newest),
            Self::Expired { limits, .. } => {
                self.expiry_mark(block) != block.tags.expiry_mark && may_expire(table, block, limits)
            }
        }
    }

    /// The expiry mark of a block after the removal.
    fn expiry_mark(&self, block: &Block) -> Option<u64> {
        let mark = match self {
            Self::Deletes { .. } => None,
            Self::Expired { limits, now } => limits.expiry_mark(block.is_rollup(), age_ms(block, *now)),
        };
        mark.or(block.tags.expiry_mark)
    }
}

impl Compactor {
    /// Removes a tenant's deleted samples from its blocks without waiting for the next pass.
    pub(crate) async fn clean_tombstones(&self, tenant: &TenantId) -> Result<(), CompactError> {
        let _guard = self.pass_lock.lock().await;
        if self.view(tenant).await?.is_none_or(|view| view.table.deletes().is_empty()) {
            return Ok(());
        }
        let lease = self.lease(tenant).await?.ok_or(CompactError::Superseded)?;
        self.clean_up(tenant, true, &lease).await
    }

    /// Runs the three steps of the module's flow for one tenant. `is_forced` skips `REWRITE_DELAY_MS`.
    pub(super) async fn clean_up(
        &self,
        tenant: &TenantId,
        is_forced: bool,
        lease: &LeaseGuard,
    ) -> Result<(), CompactError> {
        let Some(view) = self.editor.read(tenant).await.map_err(CompactError::Meta)? else { return Ok(()) };
        let deletes = view.table.deletes();
        let (Some(oldest), Some(newest)) = (deletes.first(), deletes.last()) else { return Ok(()) };
        // An unavailable shard prevents finishing the deletes but not rewriting blocks, so return its error only later.
        let is_flushed = self.deleter.apply_everywhere(&view).await.map_err(CompactError::Meta);
        let is_due =
            self.clock.now_ms() - oldest.created_ms >= REWRITE_DELAY_MS || deletes.len() >= MAX_WAITING_DELETES;
        if !is_forced && !is_due {
            return is_flushed.map(drop);
        }
        // Later deletes wait for the next pass; otherwise a steady stream of them would never let this pass end.
        self.rewrite_all(tenant, &Removal::Deletes { newest: newest.version }, lease).await?;
        if is_flushed? { self.finish(tenant, newest.version).await } else { Ok(()) }
    }

    /// Whether retention rules have made series expire in any block at `now`, which is `None` if this pass skips
    /// retention.
    pub(super) fn has_expired_series(&self, table: &TableSnapshot, now: Option<i64>) -> bool {
        let removal = now.map(|now| Removal::Expired { limits: self.config.limits_of(table.tenant()), now });
        removal.is_some_and(|removal| !self.blocks_to_rewrite(table, &removal).is_empty())
    }

    /// Removes the series that retention rules have made expire at `now`.
    pub(super) async fn expire_series(
        &self,
        tenant: &TenantId,
        now: Option<i64>,
        lease: &LeaseGuard,
    ) -> Result<(), CompactError> {
        let (Some(now), Some(view)) = (now, self.view(tenant).await?) else { return Ok(()) };
        let limits = self.config.limits_of(tenant);
        let removal = Removal::Expired { limits: Arc::clone(&limits), now };
        if self.blocks_to_rewrite(&view.table, &removal).is_empty()
            || !self.peers_agree_on_retention(tenant, &limits).await
        {
            return Ok(());
        }
        self.rewrite_all(tenant, &removal, lease).await
    }

    /// The blocks for the next commit.
    fn blocks_to_rewrite(&self, table: &TableSnapshot, removal: &Removal) -> Vec<Arc<Block>> {
        // A rollup is rebuilt together with the other blocks of its period.
        let is_readable = |block: &Block| match block.is_rollup() {
            true => {
                let period = RollupUnit::at(table, block.tags.range.start).range();
                !table.blocks().iter().any(|other| other.tags.range.overlaps(&period) && self.is_quarantined(other))
            }
            false => !self.is_quarantined(block),
        };
        let blocks = table.blocks().iter().filter(|block| removal.is_due(table, block) && is_readable(block));
        blocks.take(MAX_BLOCKS_PER_COMMIT).cloned().collect()
    }

    async fn rewrite_all(&self, tenant: &TenantId, removal: &Removal, lease: &LeaseGuard) -> Result<(), CompactError> {
        while let Some(view) = self.view(tenant).await? {
            let blocks = self.blocks_to_rewrite(&view.table, removal);
            if blocks.is_empty() {
                break;
            }
            self.unless_unreadable(tenant, self.rewrite(&view, blocks, removal, lease).await)?;
        }
        Ok(())
    }

    /// Rewrites as many of `blocks`, in order, as fit in one commit.
    async fn rewrite(
        &self,
        view: &PlanningView,
        blocks: Vec<Arc<Block>>,
        removal: &Removal,
        lease: &LeaseGuard,
    ) -> Result<(), CompactError> {
        let (mut output, mut replaced, mut retagged) = (self.output(view), Vec::<Arc<Block>>::new(), Vec::new());
        let is_among = |blocks: &[Arc<Block>], block: &Arc<Block>| blocks.iter().any(|other| Arc::ptr_eq(other, block));
        for block in blocks {
            if is_among(&replaced, &block) {
                continue;
            }
            let inputs = self.open_without(view, std::slice::from_ref(&block), removal).await?;
            // Only the version of the table's newest delete is taken from `view.tags`, so its argument is irrelevant.
            let deletes_applied = view.tags(0).deletes_applied.max(block.tags.deletes_applied);
            let tags = BlockTags { deletes_applied, expiry_mark: removal.expiry_mark(&block), ..block.tags.clone() };
            if !inputs.iter().any(|input| input.reader.hides_anything()) {
                retagged.push((block, tags));
            } else if block.is_rollup() {
                let unit = RollupUnit::at(&view.table, block.tags.range.start);
                self.verify(&unit.stored).await?;
                let stored = self.open_without(view, &unit.stored, removal).await?;
                output = self.write_rollup(view, output, &unit, stored).await?;
                replaced.extend(unit.stored);
            } else {
                self.verify(std::slice::from_ref(&block)).await?;
                // Clear the `shard` tag. A query skips a shard's block while that shard's head still holds the same
                // window, and it must not skip the rewritten block.
                let spec = OutputSpec { tags: BlockTags { shard: None, ..tags }, length: period_length(&block) };
                output = write_raw(output, inputs, spec).await?;
                replaced.push(block);
            }
            if replaced.iter().map(|block| block.tags.samples).sum::<u64>() >= MAX_SAMPLES_PER_COMMIT {
                break;
            }
        }
        retagged.retain(|(block, _)| !is_among(&replaced, block));
        let actions = retagged.iter().flat_map(|(block, tags)| view.table.retag(block, tags)).collect();
        let removes = removes(&view.table, &replaced, true);
        let change = TableChange { adds: output.adds, removes, actions, transactions: Vec::new() };
        self.commit(view, lease, output.started_ms, &change).await?;
        self.metrics.rewritten.inc_by(replaced.len() as u64);
        if !replaced.is_empty() {
            tracing::info!(tenant = %view.table.tenant(), blocks = replaced.len(), "rewrote blocks without removed samples");
        }
        Ok(())
    }

    /// Opens blocks with their pending deletes and their expired series hidden.
    async fn open_without(
        &self,
        view: &PlanningView,
        blocks: &[Arc<Block>],
        removal: &Removal,
    ) -> Result<Vec<MergeInput>, CompactError> {
        let mut inputs = self.open_unverified(blocks).await?;
        if let Removal::Expired { limits, now } = removal {
            for (input, block) in
                inputs.iter_mut().zip(blocks).filter(|(_, block)| may_expire(&view.table, block, limits))
            {
                input.reader = input
                    .reader
                    .hiding_series(|labels| limits.is_expired(labels, block.is_rollup(), age_ms(block, *now)));
            }
        }
        Ok(inputs)
    }

    /// Finishes those deletes up to `newest` that no block needs. All shards must have applied and flushed them.
    async fn finish(&self, tenant: &TenantId, newest: u64) -> Result<(), CompactError> {
        for _ in 0..MAX_ATTEMPTS {
            let Some(view) = self.editor.read(tenant).await.map_err(CompactError::Meta)? else { break };
            let finished = finishable(&view.table, newest, self.clock.now_ms());
            let Some(last) = finished.last() else { break };
            let remove =
                |delete: &&Delete| RemoveFile { file: delete.file.clone(), size: delete.size, data_change: false };
            let (removes, transactions) =
                (finished.iter().map(remove).collect(), vec![(FINISHED_APP_ID, last.version)]);
            let change = TableChange { removes, transactions, ..TableChange::default() };
            let id = (layout::compaction_app_id(tenant), next_sequence(&view.state, tenant));
            if self.editor.commit_if_unchanged(&view, id, &change).await.map_err(CompactError::Meta)? {
                tracing::info!(%tenant, deletes = finished.len(), up_to = last.version, "finished deletes");
                break;
            }
        }
        Ok(())
    }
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
