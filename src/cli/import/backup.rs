//! Imports a tenant's table from a backup into a running cluster, four weeks per commit.
//!
//! *Invariants:* blocks are encoded anew, without what the backup's deletes hide. A repeated run skips the finished
//! periods, unless the tenant has lost or deleted samples since.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Context;
use reqwest::Method;
use tokio::runtime::Runtime;

use super::blocks::{BlockUploader, ImportCounts};
use super::source::id_of;
use crate::block::{ExemplarScan, OpenBlock, PieceCache};
use crate::cli::progress::Progress;
use crate::cli::server::RetryingClient;
use crate::cli::table::print;
use crate::cli::units;
use crate::compact::times_of;
use crate::env::work::WaitFor;
use crate::error::{HasKind, Kind};
use crate::ingest::import::{Registration, RegistrationReply};
use crate::model::time::DAY_MS;
use crate::model::{Columns, TimeRange};
use crate::query::storage::rollups::TableBlocks;
use crate::recovery::undo::Effect;
use crate::store::catalog::Block;
use crate::store::{Bucket, TableSnapshot};

const PERIOD_MS: i64 = 28 * DAY_MS;
const SERIES_PER_READ: u32 = 256;
const PIECE_CACHE_BYTES: usize = 32 << 20;

/// Returns what was left out.
pub(in crate::cli) fn import_table(
    runtime: &Runtime,
    client: &RetryingClient<'_>,
    bucket: &Bucket,
    table: &TableSnapshot,
) -> anyhow::Result<Vec<String>> {
    // Rollups come first, because they cannot join stored samples. Those of complete raw samples are computed again.
    // Blocks that may hold a second value of a timestamp come after those that outrank them.
    let rollups = TableBlocks::of(table, TimeRange::all(), true).outliving;
    let mut steps = BTreeMap::<_, Vec<&Arc<Block>>>::new();
    for block in table.blocks().iter().filter(|block| !block.is_rollup()).chain(&rollups) {
        let rank = (!block.is_rollup(), block.rank().0, block.ranks_after_heads().then_some(block.rank().1));
        steps.entry((block.tags.window_start.div_euclid(PERIOD_MS), rank)).or_default().push(block);
    }
    let removals: String = client.data(Method::GET, &format!("admin/tables/{}/removals", table.tenant()))?;
    let total_bytes: u64 = steps.values().flatten().map(|block| block.bytes()).sum();
    let (mut progress, mut done_bytes, mut counts) = (Progress::new(), 0, ImportCounts::default());
    let (mut losses, id_for) = (Vec::new(), |blocks: &[&Arc<Block>]| {
        id_of(&Vec::from_iter(blocks.iter().map(|block| &*block.name.0).chain([&*removals])))
    });
    let mut has_skipped = false;
    for mut blocks in steps.into_values() {
        if !client.data::<Registration>(Method::GET, &format!("admin/imports/{}", id_for(&blocks)))?.is_done {
            for block in std::mem::take(&mut blocks) {
                progress.update(Some(done_bytes as f64 / total_bytes as f64), || format!("verifying {}", block.name));
                match runtime.wait_for(block.verify_hash(&**bucket.store())) {
                    Err(e) if matches!(e.kind(), Kind::Corrupt | Kind::NotFound) => {
                        losses.push(format!("left out block {}: {e}", block.name))
                    }
                    result => result.map(|()| blocks.push(block))?,
                }
            }
        }
        let id = id_for(&blocks);
        let reply: RegistrationReply = client.data(Method::POST, &format!("admin/imports/{id}"))?;
        if reply.registration.is_done {
            has_skipped = true;
            done_bytes += blocks.iter().map(|block| block.bytes()).sum::<u64>();
            continue;
        }
        let (longest_ms, mut uploader) = (reply.registration.longest_block_ms, BlockUploader::new(client, id, reply)?);
        for block in blocks {
            progress.update(Some(done_bytes as f64 / total_bytes as f64), || units::time(block.tags.range.start));
            push_block(runtime, bucket, block, longest_ms, &mut uploader)
                .with_context(|| format!("block {}", block.name))?;
            done_bytes += block.bytes();
        }
        uploader.end_rollups()?;
        counts.add(&uploader.commit()?);
    }
    progress.clear();
    if has_skipped {
        losses.extend(missing_files(client, table)?);
    }
    print(&format!("{counts}\n"))?;
    Ok([losses, counts.losses()].concat())
}

/// The files of a period that counts as finished may have been lost since.
fn missing_files(client: &RetryingClient<'_>, table: &TableSnapshot) -> anyhow::Result<Option<String>> {
    let lost: Effect = client.data(Method::POST, &format!("admin/tables/{}/accept_loss?yes=false", table.tenant()))?;
    Ok(lost
        .is_needed
        .then(|| "the tenant's table lacks files: run `metrolith table accept-loss`, then this again".to_owned()))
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
