//! Merges the blocks of late samples with each other, while their period is not worth a merge or keeps getting more.
//!
//! *Invariants:*
//! - The output is an ingested block with the lowest rank of its inputs, so it still loses against all compacted blocks.
//! - A block is rewritten only with as many other samples, so a sample is rewritten a logarithmic number of times.
//!
//! *Not here:* merging a whole period (`plan`), duplicates with the period's other blocks (`repeats`).

use std::cmp::Reverse;
use std::sync::Arc;

use super::plan::{DAY_MS, is_ingested, period_length};
use metrolith_catalog::store::catalog::Block;
use metrolith_model::cold::ColdSort;

/// Fewer blocks than this cost a query less than their merge would.
const MIN_INPUTS: usize = 8;

/// The late blocks to merge among those of one period of `length`; none if they are few.
pub(super) fn inputs(mut blocks: Vec<Arc<Block>>, length: i64) -> Vec<Arc<Block>> {
    // The large blocks of a day are its ordinary flushes, or a backfill that is merged when it has ended.
    let is_late = |block: &Block| match length > DAY_MS {
        true => period_length(block) == length,
        false => length == DAY_MS && block.tags.samples < Block::MIN_EAGER_SAMPLES,
    };
    blocks.retain(|block| is_ingested(block) && is_late(block));
    blocks.cold_sort_by_key(|block| Reverse(block.tags.samples));
    let mut smaller: u64 = blocks.iter().map(|block| block.tags.samples).sum();
    let too_large = blocks.iter().take_while(|block| {
        smaller -= block.tags.samples;
        block.tags.samples > smaller
    });
    let inputs = blocks.split_off(too_large.count());
    if inputs.len() >= MIN_INPUTS { inputs } else { Vec::new() }
}
