//! Tells which blocks of history may hold given samples, without reading the blocks again.
//!
//! Each write of history adds a block, after it has looked for its samples in the blocks before. Until those are
//! compacted, n writes for one time would read n²/2 blocks.
//!
//! *Terms:* the *keys* of a small block are hashes of its samples' series and timestamps. Those of a larger block are
//! the hashes of its series. They are computed once, and cached.
//!
//! *Invariants:* a block that holds one of the samples is never left out. A collision of keys costs only a read.
//!
//! *Not here:* reading the samples (`services::stored`).

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use hashbrown::HashSet;

use super::blocks::{BLOCKS_IN_FLIGHT, BlockReaders};
use crate::error::storage_error;
use metrolith_catalog::store::catalog::Block;
use metrolith_model::error::Error;
use metrolith_model::{Batch, Columns, TimeRange};
use metrolith_storage::block::{self, OpenBlock, Piece, PieceKey};

/// The most keys of a block. A request of vmagent has 10,000 samples.
const MAX_KEYS: usize = 16 << 10;
/// So few blocks are read without a look at their keys.
const FEW_BLOCKS: usize = 4;

/// The keys of wanted samples and of their series.
pub(crate) struct SampleFilter(HashSet<u64>);

/// `None` if the block has too many series.
struct BlockKeys(Option<Box<[u64]>>);

impl SampleFilter {
    pub(crate) fn of(samples: &Batch) -> Self {
        let mut keys = HashSet::new();
        for row in &samples.series {
            keys.extend(samples.times_of(row).map(|t| sample_key(row.hash, t)).chain([row.hash]));
        }
        Self(keys)
    }

    /// Removes blocks of history that have none of the samples.
    pub(crate) async fn retain(&self, readers: &BlockReaders, blocks: &mut Vec<Arc<Block>>) -> Result<(), Error> {
        if blocks.iter().filter(|block| block.ranks_after_heads()).count() > FEW_BLOCKS {
            let checks = stream::iter(0..blocks.len()).map(|at| self.may_be_in(readers, &blocks[at]));
            let mut is_needed = checks.buffered(BLOCKS_IN_FLIGHT).try_collect::<Vec<bool>>().await?.into_iter();
            blocks.retain(|_| is_needed.next() != Some(false));
        }
        Ok(())
    }

    async fn may_be_in(&self, readers: &BlockReaders, block: &Block) -> Result<bool, Error> {
        let Some(file) = block.files.first().filter(|_| block.ranks_after_heads()) else { return Ok(true) };
        let key = PieceKey::of_file(&file.key);
        let keys = match readers.cache.get::<BlockKeys>(key.clone()) {
            Some(keys) => keys,
            None => {
                let open = OpenBlock::new(&*Box::pin(readers.footers(block)).await?, &readers.cache);
                let keys = Box::pin(BlockKeys::read(&open, block.tags.samples)).await.map_err(storage_error)?;
                readers.cache.insert(key, keys)
            }
        };
        Ok(keys.0.as_ref().is_none_or(|keys| keys.iter().any(|key| self.0.contains(key))))
    }
}

impl BlockKeys {
    async fn read(block: &OpenBlock, samples: u64) -> block::Result<Self> {
        if block.series_count() > MAX_KEYS {
            return Ok(Self(None));
        }
        let rows = block.rows_at(&Vec::from_iter(0..block.series_count() as u32)).await?;
        if samples > MAX_KEYS as u64 {
            return Ok(Self(Some(rows.iter().map(|row| row.hash).collect())));
        }
        let (mut keys, mut columns) = (Vec::new(), Columns::default());
        for series in block.fetch_series(&rows, TimeRange::all().into(), &|_| Ok(())).await? {
            let hash = series.hash;
            columns.clear();
            series.append_to(&mut columns)?;
            keys.extend(columns.timestamps.iter().map(|t| sample_key(hash, *t)));
        }
        Ok(Self(Some(keys.into())))
    }
}

impl Piece for BlockKeys {
    fn heap_bytes(&self) -> usize {
        self.0.as_deref().map_or(0, size_of_val)
    }
}

fn sample_key(series_hash: u64, t: i64) -> u64 {
    series_hash.wrapping_add_signed(t)
}

#[cfg(test)]
mod tests {
    use object_store::ObjectStoreExt;
    use object_store::memory::InMemory;
    use object_store::path::Path;

    use super::*;
    use metrolith_catalog::store::catalog::{BlockFile, BlockTags};
    use metrolith_catalog::store::layout::RAW;
    use metrolith_ingest::decode::exposition::push;
    use metrolith_ingest::flush::blocks::files_of;
    use metrolith_model::labels::series_hash;
    use metrolith_model::{BlockName, Labels, NodeId, SampleRow, TenantId};
    use metrolith_storage::block::{BlockWriter, SeriesInput, WriterOptions};

    /// Block `n`, which has every tenth millisecond from `n` on.
    async fn history(store: &InMemory, n: u64, metric: &str, samples: u64) -> Arc<Block> {
        let (labels, mut columns) = (Labels::from_pairs([("__name__", metric)]), Columns::default());
        (0..samples).for_each(|i| columns.push_float((n + 10 * i) as i64, 1.0));
        let mut writer = BlockWriter::new(WriterOptions::flush(BlockName::of_history(NodeId(1), n, 0))).unwrap();
        let hash = series_hash("anonymous", labels.canonical());
        writer.push(SeriesInput { labels: &labels, hash, samples: &columns, exemplars: &[] }).unwrap();
        let tags = BlockTags { samples, ..BlockTags::new(TimeRange::all(), 0, Block::HEAD_SEQUENCE + n) };
        let written = files_of(writer.close().unwrap(), &tags, 0).unwrap();
        let (name, mut files) = (written[0].0.file.block.clone(), Vec::new());
        for (add, bytes) in written {
            let key = Path::from(add.file.relative());
            store.put(&key, bytes.into()).await.unwrap();
            files.push(BlockFile { kind: add.file.kind, key, size: add.size, rows: 1, modified_ms: 0, stats: None });
        }
        Arc::new(Block { name, resolution: RAW.into(), tags, files, deletes: Arc::default() })
    }

    #[tokio::test]
    async fn only_blocks_that_may_have_a_sample_are_left_to_read() {
        let store = Arc::new(InMemory::new());
        let mut all = vec![history(&store, 9, "large", MAX_KEYS as u64 + 1).await];
        for n in 1..=5 {
            all.push(history(&store, n, "small", 3).await);
        }
        let readers = BlockReaders::new(store, 1 << 24);
        for (metric, t, left) in
            [("small", 13, &all[3..4]), ("small", 16, &[]), ("other", 13, &[]), ("large", 19, &all[..1])]
        {
            let (mut batch, mut blocks) = (Batch::default(), all.clone());
            let labels = Labels::from_pairs([("__name__", metric)]);
            push(&mut batch, &TenantId::anonymous(), &labels, SampleRow { t, v: 2.0, start: 0 });
            SampleFilter::of(&batch).retain(&readers, &mut blocks).await.unwrap();
            assert_eq!(blocks, left, "{metric} {t}");
        }
    }
}
