//! Knows the last timestamp of each series in a block, so that a later sample needs no read.
//!
//! A sender that catches up writes times that are flushed for others, but nearly none of its samples is stored.
//!
//! *Invariants:* a series that may have one of the samples in a block is never ruled out. Unless a local replica
//! remembers the ends, they are read once, and cached.
//!
//! *Not here:* comparing the samples (`services::stored`).

use std::collections::HashSet;
use std::sync::Arc;

use crate::error::storage_error;
use crate::jobs::budget::QueryBudget;
use crate::querier::Querier;
use crate::remote::wire::HeadQuery;
use crate::storage::blocks::BlockReaders;
use crate::storage::heads::LocalShards;
use crate::storage::partitions::sole_shard_map;
use metrolith_catalog::meta::shard_group;
use metrolith_catalog::store::catalog::Block;
use metrolith_catalog::store::layout::RAW;
use metrolith_env::{LongLock, long_work};
use metrolith_model::error::Error;
use metrolith_model::{Batch, TenantId, TimeRange};
use metrolith_storage::block::{OpenBlock, Piece, PieceKey};
use metrolith_storage::head::{HeadPartKind, SeriesEnds};

/// A stray late sample is looked up faster than the ends of a block with more series than this are read.
const MAX_SERIES_PER_ROW: u64 = 50_000;

/// A type of `head` in the cache of `block`.
struct CachedEnds(Arc<SeriesEnds>);

impl Piece for CachedEnds {
    fn heap_bytes(&self) -> usize {
        size_of::<SeriesEnds>() + self.0.bytes()
    }
}

impl BlockReaders {
    async fn series_ends(&self, block: &Block) -> Result<Arc<SeriesEnds>, Error> {
        let key = PieceKey::of_files(block.files.iter().take(1).map(|file| &file.key));
        let cached = || self.cache.get::<CachedEnds>(key.clone()).map(|ends| Arc::clone(&ends.0));
        if let Some(ends) = cached() {
            return Ok(ends);
        }
        // All requests of a sender miss the same blocks.
        let _reading = self.reading_ends.lock().await;
        if let Some(ends) = cached() {
            return Ok(ends);
        }
        let ends = Arc::new(long_work::poll(Box::pin(self.read_ends(block))).await?);
        self.cache.insert(key, CachedEnds(Arc::clone(&ends)));
        Ok(ends)
    }

    async fn read_ends(&self, block: &Block) -> Result<SeriesEnds, Error> {
        let open = OpenBlock::new(&*self.footers(block).await?, &self.cache);
        let mut series = Vec::new();
        open.for_each_end(&mut |hash, end| series.push((hash, end))).await.map_err(storage_error)?;
        Ok(SeriesEnds::new(block.tags.range, series))
    }

    /// Whether the ends of `blocks` pay for a request of so many rows, and can stay in half of the cache.
    fn are_ends_worthwhile(&self, blocks: &[Arc<Block>], rows: usize) -> bool {
        let series =
            |block: &Arc<Block>| block.files.iter().find(|file| &*file.kind == "series").map_or(0, |file| file.rows);
        let max_series = (self.cache.max_piece_bytes() / (size_of::<u64>() + 2)) as u64;
        let total = blocks.iter().map(series).fold(0, u64::saturating_add);
        blocks.iter().all(|block| series(block) <= max_series)
            && total <= (2 * max_series).min(rows as u64 * MAX_SERIES_PER_ROW)
    }
}

impl Querier {
    /// See `StoredSamples::overlapped_series`.
    pub(crate) async fn overlapped_series(
        &self,
        tenant: &TenantId,
        samples: &Batch,
        budget: &QueryBudget,
    ) -> Result<Option<HashSet<u64>>, Error> {
        let (Some(first), Some(last)) = (samples.times().min(), samples.times().max()) else { return Ok(None) };
        let query = HeadQuery { range: TimeRange::new(first, last), ..HeadQuery::all(tenant, HeadPartKind::Tenant) };
        let local = self.barrier().await;
        let heads = self.read_heads(&local, query, budget, |_, _| ()).await?;
        let table = self.table_for(tenant, &heads, query.range).await?;
        // Unlike a query, this includes the blocks whose windows a head still has: it may drop them before the append.
        let blocks = Vec::from_iter(table.iter().flat_map(|table| table.blocks_in(RAW, query.range)).cloned());
        // During a reshard, the head that gets a sample does not know what the former one holds.
        let Some(map) = sole_shard_map(&self.meta.current(), tenant) else { return Ok(None) };
        let remembered = Vec::from_iter(blocks.iter().map(|block| remembered_ends(&local, block)));
        let to_read = blocks.iter().zip(&remembered).filter(|(_, ends)| ends.is_none()).map(|(block, _)| block);
        if !self.blocks.are_ends_worthwhile(&Vec::from_iter(to_read.cloned()), samples.series.len()) {
            return Ok(None);
        }
        let (mut by_shard, mut overlapped) = (vec![Vec::new(); map.map.shards as usize], HashSet::new());
        for row in &samples.series {
            let shard = map.shard_of_labels(row.hash, samples.labels_of(row));
            by_shard[shard.0 as usize].extend(samples.times_of(row).min().map(|t| (row.hash, t)));
        }
        for (block, ends) in blocks.iter().zip(remembered) {
            let ends = match ends {
                Some(ends) => ends,
                None => self.blocks.series_ends(block).await?,
            };
            let shard = block.tags.shard.filter(|_| block.tags.epoch == Some(map.map.epoch));
            let shard = shard.filter(|shard| map.splits.of_shard(*shard).all(|it| it.flushed < block.tags.sequence));
            let rows =
                shard.and_then(|shard| by_shard.get(shard.0 as usize)).map_or(&by_shard[..], std::slice::from_ref);
            let reached =
                rows.iter().flatten().filter(|(hash, t)| *t <= block.tags.range.end && ends.reaches(*hash, *t));
            overlapped.extend(reached.map(|(hash, _)| *hash));
        }
        Ok(Some(overlapped))
    }
}

fn remembered_ends(local: &LocalShards, block: &Block) -> Option<Arc<SeriesEnds>> {
    let shard = local.get(shard_group(block.tags.epoch?, block.tags.shard?))?;
    shard.state.lock_read().head.ends_of(block.tags.sequence, block.tags.window_start)
}
