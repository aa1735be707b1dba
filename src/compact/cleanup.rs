//! Removes deleted samples from blocks, and finishes deletes.
//!
//! *Terms:* a delete is *finished* when it is removed from the table, because nothing is left for it to hide.
//!
//! *Flow:*
//! 1. Make every shard apply the live deletes, in case a request was interrupted.
//! 2. Rewrite each block that has a pending delete. If no series matches, only its tags change.
//! 3. Finish the deletes that no block needs.
//!
//! *Invariants:*
//! - A rewritten block keeps its rank, so the same sample wins a duplicate timestamp before and after.
//! - A delete is finished only if no flush from before it can still be committed, and only by a commit that fails if
//!   the table has changed. Its samples therefore never reappear.
//!
//! *Not here:* registering deletes (`ingest::delete`), deleting replaced files (`store::gc`).

use std::sync::Arc;

use super::compactor::{PlanningView, next_sequence, write_raw};
use super::output::{OutputSpec, removes};
use super::plan::period_length;
use super::{CompactError, Compactor};
use crate::meta::LeaseGuard;
use crate::meta::editor::MAX_ATTEMPTS;
use crate::model::TenantId;
use crate::store::catalog::delete::FINISHED_APP_ID;
use crate::store::catalog::{Block, BlockTags, Delete, RemoveFile, TableChange, TableSnapshot};
use crate::store::layout;

/// Blocks are rewritten this long after a delete, or once this many deletes are live, so that a series of deletes
/// rewrites each block once.
const REWRITE_DELAY_MS: i64 = 15 * 60_000;
const MAX_WAITING_DELETES: usize = 100;

/// A commit takes no further block once it has this many blocks, or has rewritten this many samples.
const MAX_BLOCKS_PER_COMMIT: usize = 256;
const MAX_SAMPLES_PER_COMMIT: u64 = 1 << 27;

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

    pub(super) async fn clean_up(
        &self,
        tenant: &TenantId,
        is_forced: bool,
        lease: &LeaseGuard,
    ) -> Result<(), CompactError> {
        let Some(view) = self.editor.read(tenant).await.map_err(CompactError::Meta)? else { return Ok(()) };
        let deletes = view.table.deletes();
        let (Some(oldest), Some(newest)) = (deletes.first(), deletes.last()) else { return Ok(()) };
        // An unavailable shard only delays finishing, so its error waits until the blocks are rewritten.
        let is_flushed = self.deleter.apply_everywhere(&view).await.map_err(CompactError::Meta);
        let is_due =
            self.clock.now_ms() - oldest.created_ms >= REWRITE_DELAY_MS || deletes.len() >= MAX_WAITING_DELETES;
        if !is_forced && !is_due {
            return is_flushed.map(drop);
        }
        // Later deletes wait for the next pass, or a steady stream of them would never let this one end.
        let needs_rewrite = |block: &Block| block.pending_deletes().any(|delete| delete.version <= newest.version);
        self.rewrite_all(tenant, &needs_rewrite, lease).await?;
        if is_flushed? { self.finish(tenant, newest.version).await } else { Ok(()) }
    }

    /// Rewrites the readable blocks for which `is_needed` holds. A rewrite must end that condition.
    async fn rewrite_all(
        &self,
        tenant: &TenantId,
        is_needed: &(dyn Fn(&Block) -> bool + Sync),
        lease: &LeaseGuard,
    ) -> Result<(), CompactError> {
        while let Some(view) = self.view(tenant).await? {
            let blocks = view.table.blocks().iter().filter(|block| is_needed(block) && !self.is_quarantined(block));
            let blocks: Vec<Arc<Block>> = blocks.take(MAX_BLOCKS_PER_COMMIT).cloned().collect();
            if blocks.is_empty() {
                break;
            }
            self.unless_unreadable(tenant, self.rewrite(&view, &blocks, lease).await)?;
        }
        Ok(())
    }

    /// Rewrites the first of `blocks` in one commit.
    async fn rewrite(
        &self,
        view: &PlanningView,
        blocks: &[Arc<Block>],
        lease: &LeaseGuard,
    ) -> Result<(), CompactError> {
        let (mut output, mut change, mut replaced, mut samples) =
            (self.output(view), TableChange::default(), Vec::new(), 0);
        for block in blocks {
            let inputs = self.open(std::slice::from_ref(block)).await?;
            let deletes_applied = view.tags(0).deletes_applied.max(block.tags.deletes_applied);
            let tags = BlockTags { deletes_applied, ..block.tags.clone() };
            if !inputs.iter().any(|input| input.reader.hides_anything()) {
                change.actions.extend(view.table.retag(block, &tags));
                continue;
            }
            // Without a shard the block is no longer a flush, whose samples a head may still hold.
            let spec = OutputSpec { tags: BlockTags { shard: None, ..tags }, length: period_length(block) };
            output = write_raw(output, inputs, spec).await?;
            replaced.push(Arc::clone(block));
            samples += block.tags.samples;
            if samples >= MAX_SAMPLES_PER_COMMIT {
                break;
            }
        }
        (change.adds, change.removes) = (output.adds, removes(&view.table, &replaced, true));
        self.commit(view, lease, output.started_ms, &change).await?;
        self.metrics.rewritten.inc_by(replaced.len() as u64);
        if !replaced.is_empty() {
            tracing::info!(tenant = %view.table.tenant(), blocks = replaced.len(), "rewrote blocks without removed samples");
        }
        Ok(())
    }

    /// Finishes those deletes up to `newest` that no block needs. All shards must have applied and flushed them.
    async fn finish(&self, tenant: &TenantId, newest: u64) -> Result<(), CompactError> {
        for _ in 0..MAX_ATTEMPTS {
            let Some(view) = self.editor.read(tenant).await.map_err(CompactError::Meta)? else { break };
            let finished = finishable(&view.table, newest);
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

/// The oldest deletes, up to `newest`, that hide nothing. Deletes finish in order, so one version marks them all.
fn finishable(table: &TableSnapshot, newest: u64) -> Vec<&Delete> {
    let oldest_needed = table.blocks().iter().filter_map(|block| Some(block.pending_deletes().next()?.version)).min();
    let is_finishable = |delete: &&Delete| delete.version <= newest && oldest_needed.is_none_or(|v| delete.version < v);
    table.deletes().iter().map(|delete| &**delete).take_while(is_finishable).collect()
}
