//! Divides the blocks of a period with very many series into parts, which are compacted independently.
//!
//! *Terms:* a *part* is a range of series hashes. It consists of adjacent shards, so that a flush lies in one part.
//!
//! *Invariants:* division is pure. Parts come from halving the shards repeatedly, so of two parts of any periods, either
//! one contains the other or they do not overlap.
//!
//! *Not here:* choosing periods (`plan`), splitting blocks (`job`).

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use serde_json::Value;

use crate::model::cold::ColdSort;
use crate::store::catalog::Block;

/// A range of series hashes.
pub(super) type Hashes = RangeInclusive<u64>;

pub(super) const ALL_HASHES: Hashes = 0..=u64::MAX;

/// The rule by which the work on a period is divided.
#[derive(Debug, Clone, Copy)]
pub(super) struct Division {
    /// A part with more series is halved, unless it is one shard.
    pub max_series: u64,
    pub shards: u32,
    /// The number of blocks that a job has the memory to merge.
    pub max_inputs: usize,
}

#[derive(Debug)]
pub(super) struct Part {
    pub hashes: Hashes,
    pub blocks: Vec<Arc<Block>>,
    /// The first hash of the upper half, if the part is too large but has blocks that lie in both halves.
    pub wanted_cut: Option<u64>,
}

impl Division {
    /// Never divides.
    pub(super) const NONE: Self = Self { max_series: u64::MAX, shards: 1, max_inputs: usize::MAX };

    /// Puts each block into one part.
    pub(super) fn divide(self, blocks: Vec<Arc<Block>>) -> Vec<Part> {
        let first_hash = |shard: u32| (u128::from(shard) << 64).div_ceil(u128::from(self.shards)) as u64;
        // The first cut is in the middle also with an odd number of shards, because of `hashes_of`.
        let mut cuts: Vec<u64> = (1..self.shards).map(first_hash).chain([1 << 63]).collect();
        cuts.cold_sort();
        cuts.dedup();
        let mut parts = Vec::new();
        self.halve(ALL_HASHES, blocks, &cuts, &mut parts);
        parts
    }

    fn halve(self, hashes: Hashes, blocks: Vec<Arc<Block>>, cuts: &[u64], parts: &mut Vec<Part>) {
        let middle = cuts.len() / 2;
        match cuts.get(middle).copied().filter(|_| active_series(&blocks) > self.max_series) {
            Some(cut) if !blocks.iter().any(|block| crosses(block, cut)) => {
                let (lower, upper) = blocks.into_iter().partition(|block| *hashes_of(block).end() < cut);
                self.halve(*hashes.start()..=cut - 1, lower, &cuts[..middle], parts);
                self.halve(cut..=*hashes.end(), upper, &cuts[middle + 1..], parts);
            }
            wanted_cut => parts.push(Part { hashes, blocks, wanted_cut }),
        }
    }
}

/// Estimates the series of a period by its fullest window, since most series recur in every window.
fn active_series(blocks: &[Arc<Block>]) -> u64 {
    let mut windows: BTreeMap<(bool, i64), u64> = BTreeMap::new();
    for block in blocks {
        *windows.entry((block.is_rollup(), block.tags.window_start)).or_default() += block.series_count();
    }
    windows.into_values().max().unwrap_or(0)
}

/// A range with the hashes of all series of a block. The catalog's statistics are signed, so they bound only a block
/// that lies in one half of all hashes.
pub(super) fn hashes_of(block: &Block) -> Hashes {
    let from_stats = || {
        let stats: Value = serde_json::from_str(block.series_file()?.stats.as_deref()?).ok()?;
        let (min, max) = (stats["minValues"]["series_hash"].as_i64()?, stats["maxValues"]["series_hash"].as_i64()?);
        ((min < 0) == (max < 0)).then_some(min as u64..=max as u64)
    };
    from_stats().unwrap_or(ALL_HASHES)
}

/// Whether a block may hold a series of `hashes`.
pub(super) fn may_hold(block: &Block, hashes: &Hashes) -> bool {
    let overlaps = |own: Hashes| own.start() <= hashes.end() && hashes.start() <= own.end();
    *hashes == ALL_HASHES || overlaps(hashes_of(block))
}

/// Whether a block may hold series on both sides of `cut`.
pub(super) fn crosses(block: &Block, cut: u64) -> bool {
    let hashes = hashes_of(block);
    *hashes.start() < cut && cut <= *hashes.end()
}

/// Whether no series can be in two of the blocks.
pub(super) fn are_disjoint(blocks: &[Arc<Block>]) -> bool {
    let mut ranges: Vec<Hashes> = blocks.iter().map(|block| hashes_of(block)).collect();
    ranges.cold_sort_by_key(|hashes| *hashes.start());
    ranges.is_sorted_by(|a, b| a.end() < b.start())
}
