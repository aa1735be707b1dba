//! `metrolith table ls`: tables of a bucket, blocks of a table.
//!
//! *Invariants:* all statistics come from the catalog; no data file is opened.
//!
//! *Not here:* the contents of a block (`cli::table::inspect`).

use futures::{StreamExt, stream};
use serde::Serialize;

use super::{BucketTables, LsArgs, TableFormat, UnreadableTables};
use crate::cli::columns::aligned;
use crate::cli::units;
use metrolith_catalog::store::TableSnapshot;
use metrolith_catalog::store::catalog::Block;
use metrolith_catalog::store::layout::{HOURLY, TableDir, kind_name};
use metrolith_storage::block::FileKind;

/// Number of tables read concurrently.
const TABLES_IN_FLIGHT: usize = 8;

#[derive(Debug, Serialize)]
struct TableLine {
    tenant: String,
    version: Option<u64>,
    blocks: usize,
    files: usize,
    /// Sum of the blocks' series counts: a series in three blocks counts three times.
    block_series: u64,
    samples: u64,
    bytes: u64,
    first_ms: Option<i64>,
    last_ms: Option<i64>,
}

#[derive(Debug, Serialize)]
struct BlockLine {
    block: String,
    /// Tells a block of raw samples from an hourly rollup.
    resolution: String,
    window_start_ms: i64,
    shard: Option<u32>,
    epoch: Option<u64>,
    /// 0 for the first flush of a window, and one more for each late generation.
    generation: u32,
    files: usize,
    series: u64,
    samples: u64,
    bytes: u64,
    first_ms: i64,
    last_ms: i64,
}

pub(super) async fn run(args: &LsArgs) -> anyhow::Result<String> {
    let bucket_tables = BucketTables::new(&args.bucket_args.bucket)?;
    match &args.tenant {
        None => tables(&bucket_tables, args.bucket_args.format).await,
        Some(name) => {
            let snapshot = bucket_tables.latest(&bucket_tables.table_of(name).await?).await?;
            let lines: Vec<BlockLine> = snapshot.blocks().iter().map(|block| BlockLine::of(block)).collect();
            render(args.bucket_args.format, &lines, BlockLine::HEADING, BlockLine::cells)
        }
    }
}

async fn tables(bucket_tables: &BucketTables, format: TableFormat) -> anyhow::Result<String> {
    let read = |dir: TableDir| async move { (bucket_tables.latest(&dir).await, dir) };
    let mut snapshots = stream::iter(bucket_tables.all().await?).map(read).buffered(TABLES_IN_FLIGHT);
    let (mut lines, mut unreadable) = (Vec::new(), UnreadableTables::default());
    while let Some((snapshot, dir)) = snapshots.next().await {
        lines.extend(unreadable.skip(&dir, snapshot).map(|snapshot| TableLine::of(&snapshot)));
    }
    unreadable.finish(render(format, &lines, TableLine::HEADING, TableLine::cells)?)
}

pub(super) fn render<T: Serialize, const N: usize>(
    format: TableFormat,
    lines: &[T],
    heading: [&str; N],
    cells: fn(&T) -> [String; N],
) -> anyhow::Result<String> {
    if format == TableFormat::Json {
        return Ok(serde_json::to_string_pretty(lines)? + "\n");
    }
    let mut rows = vec![heading.map(str::to_owned).to_vec()];
    rows.extend(lines.iter().map(|line| cells(line).to_vec()));
    Ok(aligned(&rows))
}

/// Number of series of a block: rows of its series file.
fn series_count(block: &Block) -> u64 {
    block.file(&kind_name(&block.resolution, FileKind::Series)).map_or(0, |file| file.rows)
}

impl TableLine {
    const HEADING: [&str; 10] =
        ["TENANT", "VERSION", "BLOCKS", "FILES", "BLOCK SERIES", "SAMPLES", "SIZE", "BYTES/SAMPLE", "FROM", "TO"];

    fn of(snapshot: &TableSnapshot) -> Self {
        let blocks = snapshot.blocks();
        Self {
            tenant: snapshot.tenant().to_string(),
            version: snapshot.version(),
            blocks: blocks.len(),
            files: blocks.iter().map(|b| b.files.len()).sum(),
            block_series: blocks.iter().filter(|b| !b.is_rollup()).map(|b| series_count(b)).sum(),
            samples: blocks.iter().filter(|b| !b.is_rollup()).map(|b| b.tags.samples).sum(),
            bytes: blocks.iter().map(|b| b.bytes()).sum(),
            first_ms: blocks.iter().map(|b| b.tags.range.start).min(),
            last_ms: blocks.iter().map(|b| b.tags.range.end).max(),
        }
    }

    fn cells(&self) -> [String; 10] {
        let or_none = |text: Option<String>| text.unwrap_or_else(|| "–".to_owned());
        [
            self.tenant.clone(),
            or_none(self.version.map(|v| v.to_string())),
            self.blocks.to_string(),
            self.files.to_string(),
            self.block_series.to_string(),
            self.samples.to_string(),
            units::bytes(self.bytes),
            units::bytes_per(self.bytes, self.samples),
            or_none(self.first_ms.map(units::time)),
            or_none(self.last_ms.map(units::time)),
        ]
    }
}

impl BlockLine {
    const HEADING: [&str; 10] =
        ["BLOCK", "WINDOW", "FROM", "TO", "SHARD", "GENERATION", "SERIES", "SAMPLES", "SIZE", "BYTES/SAMPLE"];

    fn of(block: &Block) -> Self {
        Self {
            block: block.name.to_string(),
            resolution: block.resolution.clone(),
            window_start_ms: block.tags.window_start,
            shard: block.tags.shard.map(|shard| shard.0),
            epoch: block.tags.epoch.map(|epoch| epoch.0),
            generation: block.tags.generation,
            files: block.files.len(),
            series: series_count(block),
            samples: block.tags.samples,
            bytes: block.bytes(),
            first_ms: block.tags.range.start,
            last_ms: block.tags.range.end,
        }
    }

    fn cells(&self) -> [String; 10] {
        [
            self.block.clone(),
            units::time(self.window_start_ms),
            units::time(self.first_ms),
            units::time(self.last_ms),
            self.shard
                .map_or_else(|| if self.resolution == HOURLY { "rollup" } else { "–" }.to_owned(), |n| n.to_string()),
            self.generation.to_string(),
            self.series.to_string(),
            self.samples.to_string(),
            units::bytes(self.bytes),
            units::bytes_per(self.bytes, self.samples),
        ]
    }
}
