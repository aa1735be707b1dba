//! `metrolith table verify`: reads every block and compares it with its catalog entry and the hash in its name.
//!
//! *Invariants:* memory does not grow with the size of a block.
//!
//! *Not here:* checksums (`block`), reverting other tools' commits (`repair`).

use std::sync::Arc;

use anyhow::{bail, ensure};
use object_store::{ObjectStore, ObjectStoreExt};
use serde_json::json;

use super::{BucketTables, TableFormat, VerifyArgs, open_as_stored};
use crate::cli::columns::printable;
use crate::cli::progress::Progress;
use crate::cli::units;
use metrolith_catalog::store::catalog::Block;
use metrolith_model::TimeRange;
use metrolith_storage::block::{self, ExemplarScan, OpenBlock, Version};

/// The number of series decoded at a time.
const SERIES_BATCH_SIZE: u32 = 256;

pub(super) async fn run(args: &VerifyArgs) -> anyhow::Result<String> {
    let tables = BucketTables::new(&args.bucket_args.bucket)?;
    // A block is read for its hash and then decoded. The cache saves the second download of most.
    let store = tables.cached_store().await?;
    let (mut progress, mut problems, mut blocks, mut bytes) = (Progress::new(), Vec::new(), 0, 0);
    for dir in tables.selected(args.tenant.as_deref()).await? {
        let mut report =
            |block: Option<String>, problem: String| problems.push((dir.tenant().to_string(), block, problem));
        let table = match tables.latest(&dir).await {
            Ok(table) => table,
            Err(e) => {
                report(None, e.to_string());
                continue;
            }
        };
        // A foreign commit is one that another Delta tool wrote.
        if let Some(commit) = table.foreign() {
            report(None, format!("{commit}; see metrolith table repair"));
        }
        for (done, block) in table.blocks().iter().enumerate() {
            progress.update(Some(done as f64 / table.blocks().len() as f64), || {
                format!("verifying tenant {}", dir.tenant())
            });
            if let Err(e) = verify(&store, block).await {
                report(Some(block.name.to_string()), crate::cli::chain(&e));
            }
            (blocks, bytes) = (blocks + 1, bytes + block.bytes());
        }
    }
    progress.clear();
    let output = match args.bucket_args.format {
        TableFormat::Json => {
            let list = problems
                .iter()
                .map(|(tenant, block, problem)| json!({ "tenant": tenant, "block": block, "problem": problem }));
            format!("{:#}\n", json!({ "blocks": blocks, "bytes": bytes, "problems": list.collect::<Vec<_>>() }))
        }
        TableFormat::Table if problems.is_empty() => format!("{blocks} blocks ({}) are intact\n", units::bytes(bytes)),
        TableFormat::Table => {
            let line = |(tenant, block, problem): &(String, Option<String>, String)| {
                format!("{tenant} {}: {}\n", block.as_deref().unwrap_or("catalog"), printable(problem))
            };
            problems.iter().map(line).collect()
        }
    };
    if problems.is_empty() {
        return Ok(output);
    }
    super::print(&output)?;
    bail!("{} problems in {blocks} blocks: restore the damaged files from a backup (docs/backup.md)", problems.len())
}

pub(super) async fn verify(store: &Arc<dyn ObjectStore>, block: &Block) -> anyhow::Result<()> {
    for file in &block.files {
        let size = store.head(&file.key).await?.size;
        ensure!(size == file.size, "{} has {size} bytes, the catalog says {}", file.key, file.size);
    }
    let hashed = block.verify_hash(&**store).await;
    if matches!(hashed, Err(block::Error::Corrupt { .. })) && block.version() >= Version::V2 {
        // Unlike the hash, the checksums tell which file it is.
        let mut damaged = Vec::new();
        for file in block.stored_files()? {
            damaged.extend(file.verify(Arc::clone(store)).await.err().map(|e| e.to_string()));
        }
        ensure!(damaged.is_empty(), "its files have changed: {}", damaged.join("; "));
    }
    hashed?;
    let (samples, span) = read_everything(&open_as_stored(store, block).await?).await?;
    ensure!(samples == block.tags.samples, "it has {samples} samples, the catalog says {}", block.tags.samples);
    let is_inside = span.is_empty() || block.tags.range.intersection(span) == Some(span);
    ensure!(
        is_inside,
        "it has samples from {} to {}, outside the catalog's range",
        units::time(span.start),
        units::time(span.end)
    );
    Ok(())
}

/// Decodes a block. Returns the number of its samples plus hourly summaries, and the time range of its samples.
async fn read_everything(reader: &OpenBlock) -> anyhow::Result<(u64, TimeRange)> {
    let (mut values, mut span, count) = (0, TimeRange::new(i64::MAX, i64::MIN), reader.series_count() as u32);
    let mut exemplars = ExemplarScan::default();
    for first in (0..count).step_by(SERIES_BATCH_SIZE as usize) {
        let ids = first..count.min(first + SERIES_BATCH_SIZE);
        for row in reader.rows_at(&Vec::from_iter(ids.clone())).await? {
            exemplars.take(reader, &row, TimeRange::all()).await?;
        }
        // `read_rollup` also reads a raw block: all its samples are then in `tails`, and `hours` is empty.
        for series in reader.read_rollup(ids).await? {
            values += (series.tails.len() + series.hours.len()) as u64;
            if let Some((first, last)) = series.tails.timestamps.first().zip(series.tails.timestamps.last()) {
                span = TimeRange::new(span.start.min(*first), span.end.max(*last));
            }
        }
    }
    Ok((values, span))
}
