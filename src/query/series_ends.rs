//! Knows the last timestamp of each series in a block, so that a later sample needs no read.
//!
//! A sender that catches up writes times that are flushed for others, but nearly none of its samples is stored.
//!
//! *Invariants:* a series that may have one of the samples in a block is never ruled out. A collision of hashes, or a
//! time that is rounded up, costs only a read. The ends are read once, and cached in eight bytes a series.
//!
//! *Not here:* comparing the samples (`query::stored`).

use std::collections::HashSet;
use std::sync::Arc;

use super::blocks::BlockReaders;
use super::error::storage_error;
use super::jobs::budget::QueryBudget;
use super::partitions::sole_shard_map;
use super::querier::Querier;
use super::remote::wire::HeadQuery;
use crate::block::{OpenBlock, Piece, PieceKey};
use crate::env::long_work;
use crate::error::Error;
use crate::head::HeadPartKind;
use crate::model::{Batch, TenantId, TimeRange};
use crate::store::catalog::Block;
use crate::store::layout::RAW;

/// Enough for the milliseconds of a window. The other bits of a key are the low bits of the series' hash.
const TIME_BITS: u32 = 24;
const MAX_TIME: u64 = (1 << TIME_BITS) - 1;
/// A stray late sample is looked up faster than the ends of a block with more series than this are read.
const MAX_SERIES_PER_ROW: u64 = 50_000;

struct SeriesEnds {
    range: TimeRange,
    /// Sorted.
    keys: Vec<u64>,
}

impl SeriesEnds {
    fn key(&self, hash: u64, t: i64) -> u64 {
        let TimeRange { start, end } = self.range;
        let shift = (u64::BITS - end.abs_diff(start).leading_zeros()).saturating_sub(TIME_BITS);
        hash << TIME_BITS | t.min(end).max(start).abs_diff(start) >> shift
    }

    /// Whether the series may have a sample at or after `t`.
    fn reaches(&self, hash: u64, t: i64) -> bool {
        let (key, len) = (self.key(hash, t), self.keys.len());
        // Hashes are spread evenly, so two guesses come within a few cache lines.
        let share = |key: u64| ((u128::from(key) * len as u128) >> 64) as usize;
        let Some(guessed) = self.keys.get(share(key)) else { return false };
        let guess = (2 * share(key)).saturating_sub(share(*guessed)).min(len - 1);
        let near = &self.keys[guess.saturating_sub(48)..len.min(guess + 48)];
        let keys = if near[0] < key && key <= near[near.len() - 1] { near } else { &self.keys };
        keys.get(keys.partition_point(|other| *other < key)).is_some_and(|next| *next <= key | MAX_TIME)
    }
}

impl Piece for SeriesEnds {
    fn heap_bytes(&self) -> usize {
        self.keys.capacity() * size_of::<u64>()
    }
}

impl BlockReaders {
    async fn series_ends(&self, block: &Block) -> Result<Arc<SeriesEnds>, Error> {
        let key = PieceKey::of_files(block.files.iter().take(1).map(|file| &file.key));
        if let Some(ends) = self.cache.get(key.clone()) {
            return Ok(ends);
        }
        // All requests of a sender miss the same blocks.
        let _reading = self.reading_ends.lock().await;
        match self.cache.get(key.clone()) {
            Some(ends) => Ok(ends),
            None => Ok(self.cache.insert(key, long_work::poll(Box::pin(self.read_ends(block))).await?)),
        }
    }

    async fn read_ends(&self, block: &Block) -> Result<SeriesEnds, Error> {
        let open = OpenBlock::new(&*self.footers(block).await?, &self.cache);
        let mut ends = SeriesEnds { range: block.tags.range, keys: Vec::new() };
        open.for_each_end(&mut |hash, end| ends.keys.push(ends.key(hash, end))).await.map_err(storage_error)?;
        ends.keys.sort_unstable();
        ends.keys.shrink_to_fit();
        Ok(ends)
    }

    /// Whether the ends of `blocks` pay for a request of so many rows, and can stay in half of the cache.
    fn are_ends_worthwhile(&self, blocks: &[Arc<Block>], rows: usize) -> bool {
        let series =
            |block: &Arc<Block>| block.files.iter().find(|file| &*file.kind == "series").map_or(0, |file| file.rows);
        let max_series = (self.cache.max_piece_bytes() / (size_of::<u64>() + 1)) as u64;
        let total = blocks.iter().map(series).fold(0, u64::saturating_add);
        blocks.iter().all(|block| series(block) <= max_series)
            && total <= (2 * max_series).min(rows as u64 * MAX_SERIES_PER_ROW)
    }
}

impl Querier {
    /// See `StoredSamples::overlapped_series`.
    pub(super) async fn overlapped_series(
        &self,
        tenant: &TenantId,
        samples: &Batch,
        budget: &QueryBudget,
    ) -> Result<Option<HashSet<u64>>, Error> {
        let (Some(first), Some(last)) = (samples.times().min(), samples.times().max()) else { return Ok(None) };
        let query = HeadQuery { range: TimeRange::new(first, last), ..HeadQuery::all(tenant, HeadPartKind::Tenant) };
        let heads = self.read_heads(&self.barrier().await, query, budget, |_, _| ()).await?;
        let table = self.table_for(tenant, &heads, query.range).await?;
        // Unlike a query, this includes the blocks whose windows a head still has: it may drop them before the append.
        let blocks = Vec::from_iter(table.iter().flat_map(|table| table.blocks_in(RAW, query.range)).cloned());
        // During a reshard, the head that gets a sample does not know what the former one holds.
        let Some(map) = sole_shard_map(&self.meta.current(), tenant) else { return Ok(None) };
        if !self.blocks.are_ends_worthwhile(&blocks, samples.series.len()) {
            return Ok(None);
        }
        let (mut by_shard, mut overlapped) = (vec![Vec::new(); map.map.shards as usize], HashSet::new());
        for row in &samples.series {
            by_shard[map.shard_of(row.hash).0 as usize].extend(samples.times_of(row).min().map(|t| (row.hash, t)));
        }
        for block in &blocks {
            let ends = self.blocks.series_ends(block).await?;
            let shard = block.tags.shard.filter(|_| block.tags.epoch == Some(map.map.epoch));
            let rows =
                shard.and_then(|shard| by_shard.get(shard.0 as usize)).map_or(&by_shard[..], std::slice::from_ref);
            let reached = rows.iter().flatten().filter(|(hash, t)| *t <= ends.range.end && ends.reaches(*hash, *t));
            overlapped.extend(reached.map(|(hash, _)| *hash));
        }
        Ok(Some(overlapped))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{Rng, SeededRng};
    use crate::model::time::{DAY_MS, WINDOW_MS};

    #[test]
    fn a_series_reaches_its_last_sample_and_hardly_further() {
        let rng = SeededRng::new(1);
        for (count, length, precision) in [(1, WINDOW_MS, 1), (20_000, WINDOW_MS, 1), (500, 28 * DAY_MS, 256)] {
            let mut ends = SeriesEnds { range: TimeRange::new(-7, length + precision), keys: Vec::new() };
            assert!(!ends.reaches(1, 0));
            // Half of the hashes are crowded, so that guesses miss.
            let series =
                (0..count).map(|n| ([n, rng.next_u64()][n as usize % 2], (rng.next_u64() >> 1) as i64 % length));
            let series = Vec::from_iter(series);
            ends.keys = series.iter().map(|(hash, end)| ends.key(*hash, *end)).collect();
            ends.keys.sort_unstable();
            for (hash, end) in series {
                assert_eq!([i64::MIN, end, end + precision].map(|t| ends.reaches(hash, t)), [true, true, false]);
                assert!(!ends.reaches(hash ^ 1, 0));
            }
        }
    }
}
