//! Divides the blocks of a period with very many series into parts, which are compacted independently.
//!
//! *Terms:* a *part* is a range of shard keys, named by their positions. It consists of adjacent shards, so that a
//! flush lies in one part unless its shard has split.
//!
//! *Invariants:* division is pure. Parts come from halving the shards repeatedly, so of two parts of any periods, either
//! one contains the other or they do not overlap.
//!
//! *Not here:* choosing periods (`plan`), splitting blocks (`job`).

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use serde_json::Value;

use metrolith_catalog::store::catalog::Block;
use metrolith_model::ShardKey;
use metrolith_model::cold::ColdSort;

/// A range of the positions of shard keys.
pub(super) type Keys = RangeInclusive<u64>;

pub(super) const ALL_KEYS: Keys = 0..=u64::MAX;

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
    pub keys: Keys,
    pub blocks: Vec<Arc<Block>>,
    /// The first position of the upper half, if the part is too large but has blocks that lie in both halves.
    pub wanted_cut: Option<u64>,
}

impl Division {
    /// Never divides.
    pub(super) const NONE: Self = Self { max_series: u64::MAX, shards: 1, max_inputs: usize::MAX };

    /// Puts each block into one part.
    pub(super) fn divide(self, blocks: Vec<Arc<Block>>) -> Vec<Part> {
        let first_position = |shard: u32| (u128::from(shard) << 64).div_ceil(u128::from(self.shards)) as u64;
        // The first cut is in the middle also with an odd number of shards, so that parts of other numbers nest.
        let mut cuts: Vec<u64> = (1..self.shards).map(first_position).chain([1 << 63]).collect();
        cuts.cold_sort();
        cuts.dedup();
        let mut parts = Vec::new();
        self.halve(ALL_KEYS, blocks, &cuts, &mut parts);
        parts
    }

    fn halve(self, keys: Keys, blocks: Vec<Arc<Block>>, cuts: &[u64], parts: &mut Vec<Part>) {
        let middle = cuts.len() / 2;
        match cuts.get(middle).copied().filter(|_| active_series(&blocks) > self.max_series) {
            Some(cut) if !blocks.iter().any(|block| crosses(block, cut)) => {
                let (lower, upper) = blocks.into_iter().partition(|block| *keys_of(block).end() < cut);
                self.halve(*keys.start()..=cut - 1, lower, &cuts[..middle], parts);
                self.halve(cut..=*keys.end(), upper, &cuts[middle + 1..], parts);
            }
            wanted_cut => parts.push(Part { keys, blocks, wanted_cut }),
        }
    }
}

/// Estimates the series of a period by its fullest window, since most series recur in every window. They also recur in
/// every flush of a window, so only a shard's largest counts.
fn active_series(blocks: &[Arc<Block>]) -> u64 {
    let mut flushes: BTreeMap<_, u64> = BTreeMap::new();
    for block in blocks {
        let window = (block.is_rollup(), block.tags.window_start);
        let shard = block.tags.epoch.zip(block.tags.shard);
        // Other blocks, such as those of imports, may all have different series.
        let flush = shard.map(|_| block.tags.sequence);
        *flushes.entry((window, shard, flush)).or_default() += block.series_count();
    }
    let flushes = Vec::from_iter(flushes);
    let of_window = |flushes: &[((_, _, _), u64)]| -> u64 {
        let shards = flushes.chunk_by(|(a, _), (b, _)| a.1 == b.1);
        shards.filter_map(|flushes| flushes.iter().map(|(_, series)| series).max()).sum()
    };
    flushes.chunk_by(|(a, _), (b, _)| a.0 == b.0).map(of_window).max().unwrap_or(0)
}

fn stats_of(block: &Block) -> Option<Value> {
    serde_json::from_str(block.series_file()?.stats.as_deref()?).ok()
}

/// A range with the keys of all series of a block. One from before shard keys may have any.
pub(super) fn keys_of(block: &Block) -> Keys {
    let from_stats = || {
        let (min, max): (u32, u32) = serde_json::from_value(stats_of(block)?["shardKeys"].take()).ok()?;
        Some(ShardKey(min).position()..=ShardKey(max).position())
    };
    from_stats().unwrap_or(ALL_KEYS)
}

/// What the catalog tells of the series of a block.
pub(super) struct SeriesBounds {
    keys: Keys,
    hashes: RangeInclusive<u64>,
}

impl SeriesBounds {
    pub(super) fn of(block: &Block) -> Self {
        // The statistics are signed, so they bound only a block that lies in one half of all hashes.
        let hashes = stats_of(block).and_then(|stats| {
            let [min, max] = ["minValues", "maxValues"].map(|bound| stats[bound]["series_hash"].as_i64());
            ((min? < 0) == (max? < 0)).then_some(min? as u64..=max? as u64)
        });
        Self { keys: keys_of(block), hashes: hashes.unwrap_or(0..=u64::MAX) }
    }

    pub(super) fn overlap(&self, other: &Self) -> bool {
        overlap(&self.keys, &other.keys) && overlap(&self.hashes, &other.hashes)
    }
}

pub(super) fn overlap<T: Ord>(a: &RangeInclusive<T>, b: &RangeInclusive<T>) -> bool {
    a.start() <= b.end() && b.start() <= a.end()
}

/// Whether a block may hold a series of `keys`.
pub(super) fn may_hold(block: &Block, keys: &Keys) -> bool {
    *keys == ALL_KEYS || overlap(&keys_of(block), keys)
}

/// Whether a block may hold series on both sides of `cut`.
pub(super) fn crosses(block: &Block, cut: u64) -> bool {
    let keys = keys_of(block);
    *keys.start() < cut && cut <= *keys.end()
}
