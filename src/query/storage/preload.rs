//! Opens recent blocks before a query asks for them, and gives back the memory of what nobody reads.
//!
//! *Flow:* at the start, after a table has changed, and before each release of memory:
//! 1. List the blocks of the last day, and drop from the caches those that were replaced.
//! 2. Load the footers, labels and postings of those that will stay, then their rest, newest first and within the budget.
//!
//! *Invariants:* no answer depends on this. It skips tenants that live in one shard: there may be thousands, and each
//! of their blocks takes one round trip.
//!
//! *Not here:* merging flushes (`compact::flushes`), the caches (`query::cache`, `store::cache`).

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt, stream};
use object_store::ObjectStore;
use tokio::time::{Instant, sleep, timeout_at};

use crate::Queries;
use crate::error::storage_error;
use metrolith_catalog::store::CachedStore;
use metrolith_catalog::store::catalog::{Block, BlockFile};
use metrolith_catalog::store::layout::RAW;
use metrolith_config::Role;
use metrolith_env::long_work;
use metrolith_model::cold::ColdSort;
use metrolith_model::error::{Error, Kind};
use metrolith_model::time::{DAY_MS, WINDOW_MS};
use metrolith_model::{BlockName, TenantId, TimeRange};
use metrolith_storage::block::{self, PART_BYTES, Version};

/// An entry of a cache goes after one to two of these without use.
const RELEASE_INTERVAL: Duration = Duration::from_secs(15 * 60);
/// The commits of one flush or merge follow each other closely.
const SETTLE_TIME: Duration = Duration::from_millis(250);
/// Preloaded blocks take at most `store.cache_memory_bytes` divided by this.
const BUDGET_DIVISOR: u64 = 4;
/// Few, so that queries find free connections and slots.
const BLOCKS_IN_FLIGHT: usize = 4;

/// How much of a block is loaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Depth {
    Footers,
    /// The bytes of the series file. A sender that catches up needs them too, even while the bucket is away.
    Labels,
    Postings,
    Whole,
}

impl Depth {
    /// An estimate of the memory that this depth adds to the previous one.
    fn bytes(self, block: &Block) -> u64 {
        let rows = |kind: &str| block.file(kind).map_or(0, |file| file.rows);
        match self {
            Self::Footers => block.files.len() as u64 * PART_BYTES + rows("series") / 4,
            Self::Labels => block.file("series").map_or(0, |file| file.size),
            Self::Postings => 64 * rows("postings") + 16 * rows("series"),
            Self::Whole => block.bytes() + 64 * rows("series") + 32 * (rows("samples") + rows("histograms")),
        }
    }
}

/// Shares `budget` bytes among blocks: first by depth, then newest first.
fn plan(mut blocks: Vec<Arc<Block>>, mut budget: u64) -> Vec<(Arc<Block>, Depth)> {
    blocks.cold_sort_by_key(|block| Reverse(block.tags.range.end));
    let mut loads = Vec::new();
    for depth in [Depth::Footers, Depth::Labels, Depth::Postings, Depth::Whole] {
        blocks.retain(|block| budget.checked_sub(depth.bytes(block)).inspect(|rest| budget = *rest).is_some());
        loads.extend(blocks.iter().map(|block| (Arc::clone(block), depth)));
    }
    loads
}

pub struct Preloader {
    queries: Arc<Queries>,
    store: CachedStore,
    /// How long after its end the flushes of a window are merged.
    merge_delay_ms: i64,
    /// The version of each table that was last tried, and its recent blocks.
    tables: BTreeMap<TenantId, (u64, Vec<Arc<Block>>)>,
}

impl Preloader {
    pub fn new(queries: Arc<Queries>, store: CachedStore, merge_delay_ms: i64) -> Self {
        Self { queries, store, merge_delay_ms, tables: BTreeMap::new() }
    }

    /// Runs until dropped.
    #[metrolith_macros::boxed]
    pub async fn run(mut self) {
        let (mut views, mut release_at) = (self.queries.querier.meta.clone(), Instant::now() + RELEASE_INTERVAL);
        loop {
            let is_due = Instant::now() >= release_at;
            if self.queries.querier.config.role_set.has(Role::Query) && (self.list(is_due).await || is_due) {
                long_work::poll(self.load_all().boxed()).await;
            }
            if is_due {
                self.store.release_unused().await;
                self.queries.querier.blocks.cache.release_unused().await;
                self.queries.label_cache.release_unused();
                release_at = Instant::now() + RELEASE_INTERVAL;
            }
            if let Ok(None) = timeout_at(release_at, views.changed()).await {
                return std::future::pending().await;
            }
            sleep(SETTLE_TIME).await;
        }
    }

    /// Reads the tables that have changed, or `all`. Returns whether any has a new block to load.
    async fn list(&mut self, all: bool) -> bool {
        let (querier, mut has_new) = (&self.queries.querier, false);
        let (state, recent) = (querier.meta.current(), TimeRange::new(self.queries.now_ms() - DAY_MS, i64::MAX));
        let (mut before, mut replaced) = (std::mem::take(&mut self.tables), Vec::new());
        for (tenant, version) in state.followed_tables(&querier.tables) {
            let known = before.remove(tenant);
            let is_current = known.as_ref().is_some_and(|(tried, _)| *tried == version && !all);
            let mut blocks = known.unwrap_or_default().1;
            if !is_current {
                match querier.table_for::<()>(tenant, &[], recent).await {
                    Ok(table) => {
                        let listed = table.iter().flat_map(|table| table.blocks_in(RAW, recent));
                        let earlier = std::mem::replace(&mut blocks, listed.cloned().collect());
                        has_new |=
                            absent(&blocks, &earlier).any(|block| is_preloaded(block, self.merged_until(tenant)));
                        // The others have only grown old.
                        replaced.extend(
                            absent(&earlier, &blocks).filter(|block| block.tags.range.overlaps(&recent)).cloned(),
                        );
                    }
                    Err(error) => tracing::debug!(%tenant, %error, "cannot list the blocks to preload"),
                }
            }
            self.tables.insert(tenant.clone(), (version, blocks));
        }
        if !replaced.is_empty() {
            self.forget(&replaced).await;
        }
        has_new
    }

    /// The flushes of a tenant in one shard have nothing to be merged with.
    fn merged_until(&self, tenant: &TenantId) -> i64 {
        let state = self.queries.querier.meta.current();
        let has_one_shard = state.tenant_map(state.shard_map, tenant).width() == 1;
        if has_one_shard { i64::MIN } else { self.queries.now_ms() - self.merge_delay_ms }
    }

    async fn forget(&self, blocks: &[Arc<Block>]) {
        let files = Vec::from_iter(blocks.iter().flat_map(|block| &block.files));
        files.iter().for_each(|file| self.store.forget(&file.key, file.size));
        self.queries.querier.blocks.cache.forget(&Vec::from_iter(files.iter().map(|file| &file.key))).await;
    }

    /// Loading a block again costs little, and marks it as used.
    async fn load_all(&self) {
        let mut blocks = Vec::new();
        for (tenant, (_, listed)) in &self.tables {
            let merged_until = self.merged_until(tenant);
            blocks.extend(listed.iter().filter(|block| is_preloaded(block, merged_until)).cloned());
        }
        let loads = plan(blocks, self.queries.querier.config.store.cache_memory_bytes.0 / BUDGET_DIVISOR);
        let load = |at: usize| self.load(&loads[at].0, loads[at].1);
        let mut results = stream::iter(0..loads.len()).map(load).buffer_unordered(BLOCKS_IN_FLIGHT);
        while let Some(result) = results.next().await {
            let Err(error) = result else { continue };
            // A query that needs the block reports the error.
            tracing::debug!(%error, "cannot preload a block");
            if error.kind == Kind::Unavailable {
                break;
            }
        }
    }

    async fn load(&self, block: &Block, depth: Depth) -> Result<(), Error> {
        let open = self.queries.querier.blocks.open_lazily(block).await?;
        match depth {
            Depth::Footers => Ok(()),
            Depth::Postings => open.load_postings().await.map_err(storage_error),
            Depth::Labels => self.fetch(block.file("series").map_or(&[], std::slice::from_ref)).await,
            Depth::Whole => {
                self.fetch(&block.files).await?;
                open.load_series().await.map_err(storage_error)
            }
        }
    }

    async fn fetch(&self, files: &[BlockFile]) -> Result<(), Error> {
        for file in files {
            // The cache fetches whole parts, and has to copy nothing for one byte of each.
            let parts = Vec::from_iter((0..file.size).step_by(PART_BYTES as usize).map(|start| start..start + 1));
            let read = self.store.get_ranges(&file.key, &parts).await;
            read.map_err(|source| storage_error(block::Error::Store { path: file.key.to_string(), source }))?;
        }
        Ok(())
    }
}

/// The flushes of a window that has ended by `merged_until` are not, because they are about to be merged.
fn is_preloaded(block: &Block, merged_until: i64) -> bool {
    let will_stay = block.tags.epoch.is_none() || block.tags.window_start + WINDOW_MS > merged_until;
    will_stay && block.tags.samples >= Block::MIN_EAGER_SAMPLES && !block.is_outdated(Version::V2)
}

/// Those of `blocks` that are not among `others`.
fn absent<'a>(blocks: &'a [Arc<Block>], others: &'a [Arc<Block>]) -> impl Iterator<Item = &'a Arc<Block>> + Send {
    let names = HashSet::<&BlockName>::from_iter(others.iter().map(|other| &other.name));
    blocks.iter().filter(move |block| !names.contains(&block.name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_catalog::store::catalog::BlockTags;

    fn block(end: i64) -> Arc<Block> {
        let file = |(kind, size): (&str, u64)| BlockFile {
            kind: kind.into(),
            key: kind.into(),
            size,
            rows: 100,
            modified_ms: 0,
            stats: None,
        };
        let files = [("series", 1 << 20), ("postings", 1 << 20), ("samples", 8 << 20)].map(file).into();
        let (name, tags) = (BlockName(end.to_string().into()), BlockTags::new(TimeRange::new(0, end), 1, 1));
        Arc::new(Block { name, resolution: RAW.into(), tags, files, deletes: Arc::default() })
    }

    #[test]
    fn a_flush_is_preloaded_only_before_its_merge_is_due() {
        let mut flush = Arc::into_inner(block(1)).unwrap();
        (flush.name, flush.tags.window_start) = (Version::V2.stored_name(&flush.name, 1), 0);
        (flush.tags.epoch, flush.tags.samples) = (Some(metrolith_model::Epoch(1)), Block::MIN_EAGER_SAMPLES);
        assert_eq!([WINDOW_MS - 1, WINDOW_MS].map(|merged_until| is_preloaded(&flush, merged_until)), [true, false]);
    }

    #[test]
    fn the_budget_goes_to_all_indexes_before_the_samples_of_the_newest_blocks() {
        let deepest = |budget: u64| {
            let loads = plan(vec![block(1), block(3), block(2)], budget);
            assert!(loads.iter().map(|(block, depth)| depth.bytes(block)).sum::<u64>() <= budget);
            [3, 2, 1].map(|end| loads.iter().rfind(|(block, _)| block.tags.range.end == end).map(|(_, depth)| *depth))
        };
        assert_eq!(deepest(400 << 10), [Some(Depth::Footers), Some(Depth::Footers), None]);
        assert_eq!(deepest(2 << 20), [Depth::Postings, Depth::Footers, Depth::Footers].map(Some));
        assert_eq!(deepest(16 << 20), [Depth::Whole, Depth::Postings, Depth::Postings].map(Some));
        assert_eq!(deepest(64 << 20), [Some(Depth::Whole); 3]);
    }
}
