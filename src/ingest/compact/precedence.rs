//! Keeps a merge from changing which sample wins a duplicate timestamp.
//!
//! A compacted block or a rollup ranks before all heads and ingested blocks. So it must not get an imported sample that
//! loses against one of theirs.
//!
//! *Terms:*
//! - *held*: an imported block, or one of history, that may overlap unflushed samples. It is neither merged nor rolled
//!   up until they are flushed.
//! - *mask*: an ingested block outside a job that ranks before an input and overlaps it. The merge leaves out the
//!   samples that lose against it.
//!
//! *Invariants:* the heads are read after a block was committed and before its job is planned. A sample that was
//! acknowledged before the block is therefore in those heads, or in the table of the plan.
//!
//! *Not here:* ranks (`store::catalog::Block::rank`), reading heads (`query::services::unflushed`), applying masks (`merge`).

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::BoxFuture;

use super::Compactor;
use super::plan::{CompactionJob, is_ingested};
use metrolith_catalog::store::catalog::{Block, TableSnapshot};
use metrolith_catalog::store::layout::RAW;
use metrolith_model::error::Error;
use metrolith_model::{BlockName, TenantId, TimeRanges};

/// Gives the compactor access to all heads of the cluster.
pub trait UnflushedTimes: Send + Sync {
    /// Times that include all of a tenant's acknowledged samples that are not in its table yet.
    fn of<'a>(&'a self, tenant: &'a TenantId) -> BoxFuture<'a, Result<TimeRanges, Error>>;
}

/// Tells whether a block is held.
pub(super) type IsHeld = dyn Fn(&Block) -> bool + Send + Sync;

impl Compactor {
    /// Finds the held blocks for one pass. Those imported after this version of the table are held too.
    pub(super) async fn held_blocks(&self, table: &TableSnapshot) -> impl Fn(&Block) -> bool + Send + Sync + use<> {
        let mut released: BTreeSet<BlockName> = BTreeSet::new();
        if table.blocks().iter().any(|block| block.ranks_after_heads()) {
            match self.unflushed.of(table.tenant()).await {
                Ok(unflushed) => {
                    let blocks = table.blocks().iter().filter(|block| !unflushed.overlaps(block.tags.range));
                    released.extend(blocks.map(|block| block.name.clone()));
                }
                Err(e) => {
                    let message = "cannot read the heads, compacting imports and history in a later pass";
                    tracing::warn!(tenant = %table.tenant(), error = %e, "{message}");
                }
            }
        }
        move |block: &Block| block.ranks_after_heads() && !released.contains(&block.name)
    }

    /// The masks of a job. They are outside it because they are held, or span more than its period.
    pub(super) fn masks(&self, table: &TableSnapshot, job: &CompactionJob) -> Vec<Arc<Block>> {
        let is_mask = |block: &&Arc<Block>| {
            let loses =
                |input: &Arc<Block>| block.rank() < input.rank() && block.tags.range.overlaps(&input.tags.range);
            is_ingested(block)
                && job.blocks.iter().any(loses)
                && !job.blocks.iter().any(|input| input.name == block.name)
                && !self.is_quarantined(block)
        };
        table.blocks_in(RAW, job.range()).filter(is_mask).cloned().collect()
    }
}
