//! Opens blocks for queries, and holds the cache of what they decode.
//!
//! *Invariants:* the cache stays within the configured size. Deletes are applied on top of it, so it is never stale.
//! Concurrent callers share one open of a block, and the number of concurrent opens is limited. Rules share and limit
//! their opens separately.
//!
//! *Not here:* cached file ranges (`store::cache`).

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use futures::future::{BoxFuture, Shared, WeakShared};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use object_store::ObjectStore;
use parking_lot::Mutex;

use super::bucket_probe::BucketProbe;
use crate::error::storage_error;
use crate::jobs::accounts::JobAccount;
use crate::jobs::slots::Slots;
use crate::rule::RuleQuery;
use metrolith_catalog::store::catalog::Block;
use metrolith_model::error::{self, Error};
use metrolith_model::{METRIC_NAME, MatchOp, Matcher, work_limit};
use metrolith_promql::exec::helpers::Helpers;
use metrolith_storage::block::{
    self, BlockFooters, BlockReader, FileKind, OpenBlock, PieceCache, PieceKey, StoredKind,
};

/// Blocks that one select or look-up reads at once. A cold read waits for the bucket up to six times in a row.
pub(crate) const BLOCKS_IN_FLIGHT: usize = 32;

/// Limits concurrent opens, whose memory is not accounted for until they finish.
const MAX_CONCURRENT_OPENS: usize = 2 * BLOCKS_IN_FLIGHT;

type OpenFuture = BoxFuture<'static, Result<Arc<BlockFooters>, Error>>;

/// The files of a block that a read opens. The others look as if the block lacked them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Files {
    /// The series and the postings.
    Labels,
    All,
}

pub struct BlockReaders {
    store: Arc<dyn ObjectStore>,
    pub(crate) cache: PieceCache,
    client_opens: Opens,
    rule_opens: Opens,
    open_slots: Slots,
    /// The threads that the queries of a node share.
    pub(crate) helpers: OnceLock<Arc<Helpers>>,
    pub(crate) probe: BucketProbe,
    pub(crate) reading_ends: tokio::sync::Mutex<()>,
}

/// The opens in progress.
type Opens = Mutex<HashMap<PieceKey, WeakShared<OpenFuture>>>;

impl BlockReaders {
    /// Creates a cache of about `capacity_bytes` over `store`.
    pub fn new(store: Arc<dyn ObjectStore>, capacity_bytes: usize) -> Self {
        Self {
            store,
            cache: PieceCache::new(capacity_bytes),
            client_opens: Opens::default(),
            rule_opens: Opens::default(),
            open_slots: Slots::new(MAX_CONCURRENT_OPENS, usize::MAX),
            helpers: OnceLock::new(),
            probe: BucketProbe::default(),
            reading_ends: tokio::sync::Mutex::default(),
        }
    }

    /// Returns a reader that holds all series of a block, outside the cache.
    pub async fn open(&self, block: &Block) -> Result<Arc<BlockReader>, Error> {
        let footers = self.footers(block).await?;
        Ok(Arc::new(BlockReader::load(&footers).await.map_err(storage_error)?.hiding(block.deleted())))
    }

    /// Opens a block with its pending deletes applied.
    pub(crate) async fn open_lazily(&self, block: &Block) -> Result<OpenBlock, Error> {
        self.open_files(block, Files::All).await
    }

    async fn open_files(&self, block: &Block, files: Files) -> Result<OpenBlock, Error> {
        let footers = self.footers_of(block, files).await?;
        Ok(OpenBlock::new(&footers, &self.cache).hiding(block.deleted()))
    }

    /// Opens and reads `blocks` side by side, in any order.
    pub(crate) async fn read_each<F>(
        &self,
        blocks: &[Arc<Block>],
        files: Files,
        read: impl Fn(OpenBlock) -> F,
    ) -> Result<(), Error>
    where
        F: Future<Output = block::Result<()>>,
    {
        let read = &read;
        let read_at =
            |at: usize| async move { read(self.open_files(&blocks[at], files).await?).await.map_err(read_error) };
        stream::iter(0..blocks.len()).map(read_at).buffer_unordered(BLOCKS_IN_FLIGHT).try_collect().await
    }

    pub(crate) async fn footers(&self, block: &Block) -> Result<Arc<BlockFooters>, Error> {
        self.footers_of(block, Files::All).await
    }

    async fn footers_of(&self, block: &Block, files: Files) -> Result<Arc<BlockFooters>, Error> {
        let corrupt = |reason: String| Error::new(error::Kind::Corrupt, format!("open block {}: {reason}", block.name));
        let path = &block.files.first().ok_or_else(|| corrupt("it has no files".into()))?.key;
        // The block's name would not do as a key, because names repeat across tenants.
        let key_of_all = PieceKey::of_file(path);
        if let Some(footers) = self.cache.get(key_of_all.clone()) {
            return Ok(footers);
        }
        let key = &if files == Files::All { key_of_all } else { key_of_all.with_text("labels") };
        if let Some(footers) = self.cache.get(key.clone()) {
            return Ok(footers);
        }
        work_limit::give_up();
        // Only the query that runs an open sees its cache misses, which tell a rule to give up at once.
        if RuleQuery::current().is_some_and(|rule| self.probe.is_silent_for(rule.bucket_timeout)) {
            return self.open_and_cache(key.clone(), block.clone(), files).await;
        }
        self.opening(key, block, files).await
    }

    /// Starts opening the block, or joins an open in progress. The open is cancelled when its last waiter is dropped.
    fn opening(&self, key: &PieceKey, block: &Block, files: Files) -> Shared<OpenFuture> {
        let opens = if RuleQuery::current().is_some() { &self.rule_opens } else { &self.client_opens };
        let mut in_flight = opens.lock();
        if let Some(opening) = in_flight.get(key).and_then(WeakShared::upgrade) {
            return opening;
        }
        let opening = self.open_and_cache(key.clone(), block.clone(), files).shared();
        // Remove finished opens.
        in_flight.retain(|_, opening| opening.upgrade().is_some());
        in_flight.extend(opening.downgrade().map(|weak| (key.clone(), weak)));
        opening
    }

    fn open_and_cache(&self, key: PieceKey, block: Block, files: Files) -> OpenFuture {
        let (store, cache) = (Arc::clone(&self.store), self.cache.clone());
        let slots = self.open_slots.clone();
        let job = JobAccount::running().unwrap_or_default();
        async move {
            let _slot = slots.acquire(&job).await?;
            // Another open may have finished since the cache miss.
            if let Some(footers) = cache.get::<BlockFooters>(key.clone()) {
                return Ok(footers);
            }
            let mut stored = block.stored_files().map_err(storage_error)?;
            let has_labels = |kind| matches!(kind, StoredKind::Postings | StoredKind::Data(FileKind::Series));
            stored.retain(|file| files == Files::All || has_labels(file.kind));
            let footers = BlockFooters::open(store, stored).await.map_err(storage_error)?;
            Ok(cache.insert(key, footers))
        }
        .boxed()
    }
}

/// Whether the catalog shows that `block` has no series of the metric that `matchers` name. Only the rollups of a large
/// table are cut into ranges of metrics, so the statistics of other blocks are not worth parsing.
pub(crate) fn lacks_metric(block: &Block, matchers: &[Matcher]) -> bool {
    let Some(name) = matchers.iter().find(|m| m.op == MatchOp::Equal && *m.name == *METRIC_NAME) else { return false };
    block.is_rollup() && block.metrics().is_some_and(|metrics| !metrics.contains(&name.value.to_string()))
}

/// Like [`storage_error`], but returns the error of the query's own callback as it is.
pub(crate) fn read_error(error: block::Error) -> Error {
    match error {
        block::Error::Refused(error) => error,
        error => storage_error(error),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use object_store::memory::InMemory;
    use object_store::path::Path;

    use super::*;
    use metrolith_catalog::store::catalog::BlockFile;
    use metrolith_catalog::store::catalog::actions::BlockTags;
    use metrolith_catalog::store::faulty::{Fault, FaultyStore};
    use metrolith_model::{BlockName, Epoch, ShardId, TimeRange};

    #[tokio::test]
    async fn concurrent_opens_are_shared_and_failures_are_not_cached() {
        let reads = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&reads);
        let reject = move |_, _: &Path| {
            count.fetch_add(1, Ordering::Relaxed);
            Fault::Reject
        };
        let bucket = FaultyStore::with_latency(Arc::new(InMemory::new()), reject, || Duration::from_millis(1));
        let blocks = BlockReaders::new(Arc::clone(bucket.store()), 1 << 20);
        let tags = BlockTags {
            range: TimeRange::all(),
            shard: None,
            epoch: None,
            window_start: 0,
            generation: 0,
            sequence: 1,
            samples: 1,
            ..BlockTags::new(TimeRange::all(), 0, 0)
        };
        let block = Block {
            deletes: Arc::default(),
            name: BlockName::of_flush(Epoch(1), ShardId(0), 0, 1),
            resolution: "raw".into(),
            tags,
            files: vec![BlockFile {
                kind: "series".into(),
                key: Path::from("series"),
                size: 100,
                rows: 1,
                modified_ms: 0,
                stats: None,
            }],
        };
        // Dropping the caller that started the open must not cancel it for the others.
        let mut first = Box::pin(blocks.open(&block));
        assert!(futures::poll!(&mut first).is_pending());
        let others = futures::future::join_all([0; 3].map(|_| blocks.open(&block)));
        let (others, ()) = futures::join!(others, async { drop(first) });
        assert!(others.iter().all(Result::is_err));
        assert_eq!(reads.load(Ordering::Relaxed), 1);
        assert!(blocks.open(&block).await.is_err());
        assert_eq!(reads.load(Ordering::Relaxed), 2);
    }
}
