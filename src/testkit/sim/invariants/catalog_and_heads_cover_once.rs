//! Every acknowledged sample is in a live file of the table or in a head. No window generation is flushed twice, or is
//! still open after its flush. A file is completely uploaded before the catalog lists it.
//!
//! A write retried after its window closed is stored again in the window's next generation; readers use the earlier
//! copy. So the checks require each window generation, not each sample, to exist exactly once.
//!
//! A compaction adds no more samples than it removes: external readers of the table would count both copies.
//!
//! *Invariants:* the checks read the bucket directly, without faults or latency.
//!
//! *Not here:* query results (`reads_see_acks`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use object_store::ObjectStoreExt;

use super::super::workload::dir;
use super::super::world::{CLIENTS, World};
use super::head_samples_of;
use metrolith_catalog::meta::shard_group;
use metrolith_catalog::store::TableSnapshot;
use metrolith_catalog::store::catalog::Block;
use metrolith_catalog::store::layout::RAW;
use metrolith_ingest::shard::ingester::Shard;
use metrolith_model::{BlockName, TimeRange};
use metrolith_raft::GroupId;
use metrolith_storage::block::BlockReader;
use metrolith_storage::head::WindowState;

/// Group, window start and generation.
type WindowGeneration = (GroupId, i64, u32);

/// Samples as pairs of client and timestamp. Each simulated client writes one series.
type ClientSamples = BTreeSet<(u64, i64)>;

/// All blocks that the checks have seen in the catalog.
#[derive(Default)]
pub(in super::super) struct FlushedBlocks {
    seen: BTreeSet<BlockName>,
    generations: BTreeMap<WindowGeneration, BlockName>,
}

impl FlushedBlocks {
    /// Returns the number of blocks seen.
    pub(in super::super) fn count(&self) -> usize {
        self.seen.len()
    }

    /// Records the block of a window generation. Returns the earlier block if another one already holds it.
    fn record_generation(&mut self, generation: WindowGeneration, name: &BlockName) -> Option<BlockName> {
        let first = self.generations.entry(generation).or_insert_with(|| name.clone());
        (first != name).then(|| first.clone())
    }
}

fn generation_of(block: &Block) -> Option<WindowGeneration> {
    let (epoch, shard) = block.tags.epoch.zip(block.tags.shard)?;
    Some((shard_group(epoch, shard), block.tags.window_start, block.tags.generation))
}

/// Checks the blocks added to the catalog since the last call.
pub(in super::super) async fn observe(world: &World) {
    let Some(table) = world.table().await else { return };
    for block in table.blocks_in(RAW, TimeRange::all()) {
        if !world.flushed.lock().seen.insert(block.name.clone()) {
            continue;
        }
        for file in &block.files {
            let size = world.bucket.store.head(&file.key).await.map_or(0, |found| found.size);
            if size != file.size {
                let details = format!("{} has {size} of {} bytes", file.key, file.size);
                world.record_violation("catalog_and_heads_cover_once", details);
            }
        }
        let duplicate =
            generation_of(block).and_then(|generation| world.flushed.lock().record_generation(generation, &block.name));
        if let Some(first) = duplicate {
            let details = format!("{first} and {} hold the same window generation", block.name);
            world.record_violation("catalog_and_heads_cover_once", details);
        }
    }
}

/// Checks that no sample is lost, once the cluster has converged.
pub(super) async fn check(world: &World, replicas: &[(u64, Arc<Shard>)]) {
    // Read heads first, so that a concurrent flush shows up in both places rather than in neither.
    let mut heads: BTreeMap<GroupId, ClientSamples> = BTreeMap::new();
    for (node, shard) in replicas {
        let head_samples = check_head(world, *node, shard);
        // A sample counts only if every replica has it.
        let common_samples = heads.entry(shard.group.id()).or_insert_with(|| head_samples.clone());
        common_samples.retain(|sample| head_samples.contains(sample));
    }
    let Some(table) = world.table_in_bucket().await else { return };
    check_compactions(world, table.version()).await;
    let stored_samples = stored_samples(world, &table).await;
    for client in 0..CLIENTS {
        // `history` is the record of writes. A sample is required once it was acknowledged, or returned by a read.
        let required = world.history.lock().required(client, TimeRange::all());
        let is_present = |t: i64| {
            stored_samples.contains(&(client, t))
                || heads.values().any(|head_samples| head_samples.contains(&(client, t)))
        };
        let lost: Vec<i64> = required.iter().copied().filter(|t| !is_present(*t)).collect();
        if let Some(first) = lost.first() {
            let (n, total) = (lost.len(), required.len());
            world.record_violation(
                "catalog_and_heads_cover_once",
                format!("client {client}: {n} of {total} lost, first {first}"),
            );
        }
    }
}

/// Checks that no compaction up to version `newest` added more samples than it removed.
async fn check_compactions(world: &World, newest: Option<u64>) {
    let Some(newest) = newest else { return };
    let (tables, mut previous_blocks) = (world.bucket.tables(), BTreeMap::new());
    for version in 0..=newest {
        let table = match tables.at(&dir(), Some(version), |_| None).await {
            Ok(table) => table,
            Err(e) => return world.record_violation("catalog_and_heads_cover_once", format!("version {version}: {e}")),
        };
        let live: BTreeMap<BlockName, u64> =
            table.blocks_in(RAW, TimeRange::all()).map(|block| (block.name.clone(), block.tags.samples)).collect();
        // Count only compactions: history written after a clock jump also adds blocks, but replaces none.
        let is_merged =
            |block: &&Arc<Block>| block.name.0.starts_with("compact-") && !previous_blocks.contains_key(&block.name);
        let merged = table.blocks_in(RAW, TimeRange::all()).filter(is_merged);
        let added: u64 = merged.map(|block| block.tags.samples).sum();
        let removed: u64 =
            previous_blocks.iter().filter(|(name, _)| !live.contains_key(*name)).map(|(_, samples)| samples).sum();
        if added > removed {
            let details = format!("version {version} merges {removed} samples into {added}");
            world.record_violation("catalog_and_heads_cover_once", details);
        }
        previous_blocks = live;
    }
}

/// Returns a head's samples, and checks that none of its open windows is already in the table.
fn check_head(world: &World, node: u64, shard: &Shard) -> ClientSamples {
    let group = shard.group.id();
    for window in shard.state.read().head.windows().iter().filter(|window| window.state == WindowState::Open) {
        if let Some(block) = world.flushed.lock().generations.get(&(group, window.start, window.generation)) {
            world.record_violation(
                "catalog_and_heads_cover_once",
                format!("node {node} has an open window flushed to {block}"),
            );
        }
    }
    let samples_of = |client| head_samples_of(shard, client).into_iter().map(move |(t, _)| (client, t));
    (0..CLIENTS).flat_map(samples_of).collect()
}

/// Returns the samples in the live files.
async fn stored_samples(world: &World, table: &TableSnapshot) -> ClientSamples {
    let mut samples = BTreeSet::new();
    for block in table.blocks_in(RAW, TimeRange::all()) {
        let read = async {
            let reader = BlockReader::open(world.bucket.store.clone(), block.file_refs()?).await?;
            reader.select(&[], TimeRange::all()).await
        };
        match read.await {
            Ok(found) => samples.extend(found.iter().flat_map(|series| {
                let client = series.labels.get("client").parse().unwrap_or(u64::MAX);
                series.samples.timestamps.iter().map(move |t| (client, *t))
            })),
            Err(e) => {
                world.record_violation("catalog_and_heads_cover_once", format!("{} cannot be read: {e}", block.name))
            }
        }
    }
    samples
}
