//! Uploads a tenant's table from a backup, in steps of up to four weeks, and has the cluster add what it lacks of them.
//!
//! *Invariants:* blocks are encoded anew, without what the backup's deletes hide. A repeated run skips the finished
//! steps, unless the tenant has lost or deleted samples since.
//!
//! *Not here:* the plan and the settings (`cli::backup::tenant`), the comparison (`recovery::refill`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::Context;
use reqwest::Method;
use tokio::runtime::Runtime;

use super::blocks::{BlockUploader, ImportCounts};
use super::source::id_of;
use crate::cli::progress::Progress;
use crate::cli::server::RetryingClient;
use crate::cli::table::{change::follow, print};
use crate::cli::units;
use metrolith_catalog::store::catalog::Block;
use metrolith_catalog::store::{Bucket, TableSnapshot};
use metrolith_env::work::WaitFor;
use metrolith_ingest::compact::times_of;
use metrolith_ingest::import::{Registration, RegistrationReply};
use metrolith_model::cold::{ColdSort, Tree};
use metrolith_model::error::{HasKind, Kind};
use metrolith_model::time::DAY_MS;
use metrolith_model::{Columns, TenantId, TimeRange};
use metrolith_query::storage::rollups::TableBlocks;
use metrolith_storage::block::{ExemplarScan, OpenBlock, PieceCache};

const PERIOD_MS: i64 = 28 * DAY_MS;
/// These bound the work that an interruption wastes, and the list of blocks in a request.
const STEP_BYTES: u64 = 4 << 30;
const STEP_BLOCKS: usize = 1024;
const SERIES_PER_READ: u32 = 256;
const PIECE_CACHE_BYTES: usize = 32 << 20;
const NOTHING_CAME_BACK: &str = "nothing came back: the tenant has it all, perhaps from an earlier run. What was \
    deleted before this backup needs an earlier one: choose it with --at\n";

pub(in crate::cli) struct TableImport<'a> {
    pub runtime: &'a Runtime,
    pub client: &'a RetryingClient<'a>,
    /// The backup.
    pub bucket: &'a Bucket,
    /// Gets the samples.
    pub tenant: &'a TenantId,
}

impl TableImport<'_> {
    /// Skips the blocks named in `present`. Returns what was left out.
    pub(in crate::cli) fn run(&self, table: &TableSnapshot, present: &BTreeSet<String>) -> anyhow::Result<Vec<String>> {
        let &Self { runtime, client, bucket, tenant } = self;
        let steps = steps_of(table, present);
        let removals: String = client.data(Method::GET, &format!("admin/tables/{tenant}/removals"))?;
        // Uploading and comparing count as half of the work each.
        let total_bytes = 2 * steps.iter().map(|blocks| bytes_of(blocks)).sum::<u64>();
        let share = |bytes: u64| Some(bytes as f64 / total_bytes as f64);
        let (mut progress, mut done_bytes, mut counts) = (Progress::new(), 0, ImportCounts::default());
        let (mut losses, mut added) = (Vec::new(), 0);
        let mut is_unchanged = true;
        let id_for = |blocks: &[Arc<Block>]| step_id(table, blocks, &removals);
        for mut blocks in steps {
            if !client.data::<Registration>(Method::GET, &format!("admin/imports/{}", id_for(&blocks)))?.is_done {
                for block in std::mem::take(&mut blocks) {
                    progress.update(share(done_bytes), || format!("verifying {}", block.name));
                    match self.damage_of(&block)? {
                        Some(loss) => losses.push(loss),
                        None => blocks.push(block),
                    }
                }
            }
            let id = id_for(&blocks);
            let reply: RegistrationReply = client.data(Method::POST, &format!("admin/imports/{id}"))?;
            if reply.registration.is_done {
                done_bytes += 2 * bytes_of(&blocks);
                continue;
            }
            let (longest_ms, path) =
                (reply.registration.longest_block_ms, format!("admin/tables/{tenant}/missing/{id}"));
            let mut uploader = BlockUploader::new(client, id, reply)?;
            uploader.finds_doubtful = false;
            for block in &blocks {
                progress.update(share(done_bytes), || units::time(block.tags.range.start));
                push_block(runtime, bucket, block, longest_ms, &mut uploader)
                    .with_context(|| format!("block {}", block.name))?;
                done_bytes += block.bytes();
            }
            uploader.end_rollups()?;
            if uploader.is_overtaken {
                progress.clear();
                print("an earlier run has finished this step meanwhile; its samples are not counted here\n")?;
                is_unchanged = false;
            }
            let (uploaded, uploaded_counts) = uploader.into_uploaded()?;
            let effect = follow(client, &path, &serde_json::to_vec(&uploaded)?.into(), |done| {
                let compared = (done * bytes_of(&blocks) as f64) as u64;
                progress.update(share(done_bytes + compared), || "comparing with the table".to_owned());
            })?;
            done_bytes += bytes_of(&blocks);
            counts.add(&uploaded_counts);
            added += effect.samples;
            is_unchanged &= effect.blocks == 0;
            losses.extend(effect.notes);
        }
        progress.clear();
        print(&format!("{counts}; {added} samples were added\n"))?;
        losses.extend(counts.counted_losses());
        if is_unchanged && losses.is_empty() {
            print(NOTHING_CAME_BACK)?;
        }
        Ok(losses)
    }

    /// Describes a block that is damaged or missing in the backup.
    fn damage_of(&self, block: &Block) -> anyhow::Result<Option<String>> {
        match self.runtime.wait_for(block.verify_hash(&**self.bucket.store())) {
            Ok(()) => Ok(None),
            Err(e) if matches!(e.kind(), Kind::Corrupt | Kind::NotFound) => {
                Ok(Some(format!("left out block {}: {e}", block.name)))
            }
            Err(e) => Err(e.into()),
        }
    }
}

/// Another backup may have the same blocks, and hide less of them.
fn step_id(table: &TableSnapshot, blocks: &[Arc<Block>], removals: &str) -> String {
    let deletes =
        Vec::from_iter(table.deletes().iter().map(|delete| format!("{}@{}", delete.version, delete.created_ms)));
    let names = blocks.iter().map(|block| &*block.name.0);
    id_of(&Vec::from_iter(names.chain([removals]).chain(deletes.iter().map(String::as_str))))
}

fn bytes_of(blocks: &[Arc<Block>]) -> u64 {
    blocks.iter().map(|block| block.bytes()).sum()
}

/// The blocks of each import. Rollups that outlive raw samples come first, because they cannot join stored samples. The
/// others come last, and add only hours whose raw samples have expired without a trace in the catalog. Blocks that may
/// hold a second value of a timestamp come after those that outrank them. The node keeps that order within an import.
fn steps_of(table: &TableSnapshot, present: &BTreeSet<String>) -> Vec<Vec<Arc<Block>>> {
    let outliving = TableBlocks::of(table, TimeRange::all(), true).outliving;
    let outliving = BTreeSet::of(outliving.iter().map(|block| block.name.clone()));
    let mut blocks = table.blocks().to_vec();
    blocks.retain(|block| !present.contains(&*block.name.0));
    blocks.cold_sort_by_key(|block| block.rank());
    let mut periods = BTreeMap::<_, Vec<Vec<Arc<Block>>>>::new();
    for block in blocks {
        let kind = (block.is_rollup() && !outliving.contains(&block.name), !block.is_rollup());
        let key = (block.tags.window_start.div_euclid(PERIOD_MS), kind);
        let steps = periods.entry(key).or_default();
        match steps.last_mut() {
            Some(step) if step.len() < STEP_BLOCKS && bytes_of(step) < STEP_BYTES => step.push(block),
            _ => steps.push(vec![block]),
        }
    }
    periods.into_values().flatten().collect()
}

fn push_block(
    runtime: &Runtime,
    bucket: &Bucket,
    block: &Block,
    longest_ms: i64,
    uploader: &mut BlockUploader<'_>,
) -> anyhow::Result<()> {
    let reader =
        runtime.wait_for(block.open_lazily(Arc::clone(bucket.store()), &PieceCache::new(PIECE_CACHE_BYTES)))?;
    let times = times_of(block);
    if block.is_rollup() || times.end - times.start < longest_ms {
        return push_series(runtime, (&reader, block.is_rollup()), TimeRange::all(), uploader);
    }
    let mut period = uploader.period_of(block.tags.range.start);
    while period.start <= block.tags.range.end {
        push_series(runtime, (&reader, false), period, uploader)?;
        period = uploader.period_of(period.end + 1);
    }
    Ok(())
}

fn push_series(
    runtime: &Runtime,
    (reader, is_rollup): (&OpenBlock, bool),
    range: TimeRange,
    uploader: &mut BlockUploader<'_>,
) -> anyhow::Result<()> {
    let (count, mut scan) = (reader.series_count() as u32, ExemplarScan::default());
    for first in (0..count).step_by(SERIES_PER_READ as usize) {
        let ids = first..count.min(first + SERIES_PER_READ);
        let rows = runtime.wait_for(reader.rows_at(&Vec::from_iter(ids.clone())))?;
        for (row, series) in rows.iter().zip(runtime.wait_for(reader.read_rollup(ids))?) {
            if is_rollup {
                uploader.push_rollup(&series)?;
                continue;
            }
            let mut samples = Columns::default();
            samples.append_where(&series.tails, |t| range.contains(t));
            uploader.push_with_exemplars(&series.labels, samples, &runtime.wait_for(scan.take(reader, row, range))?)?;
        }
    }
    uploader.end_block()
}
