//! `metrolith table inspect`: the files, columns and series of one block.
//!
//! *Invariants:* only the series file and the footers of the other files are fetched, unless the block is of version 1
//! and has to be read for its hash.
//!
//! *Not here:* reading sizes from a footer (`block::read::sizes`), finding the bucket (`cli::table`).

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;

use anyhow::{Context, bail};
use futures::future::try_join_all;
use serde::Serialize;

use super::{BucketTables, InspectArgs, TableFormat, open_as_stored};
use crate::cli::bucket::similar_names;
use crate::cli::columns::{aligned, printable};
use crate::cli::units;
use metrolith_catalog::store::catalog::Block;
use metrolith_model::cold::ColdSort;
use metrolith_model::{TenantId, TimeRange};
use metrolith_storage::block::{self, FileKind, FileRef, FileSizes, SeriesRow, StoredFile};

/// Number of metrics listed in table output.
const METRICS_SHOWN: usize = 10;
/// Number of similar names suggested when a block is not found.
const NAMES_SHOWN: usize = 3;

#[derive(Debug, Serialize)]
struct BlockReport {
    block: String,
    tenant: String,
    resolution: String,
    /// Of the block format.
    version: &'static str,
    window_start_ms: i64,
    shard: Option<u32>,
    epoch: Option<u64>,
    generation: u32,
    sequence: u64,
    first_ms: i64,
    last_ms: i64,
    series: usize,
    samples: u64,
    bytes: u64,
    /// Series per metric, the largest first.
    metrics: Vec<MetricReport>,
    files: Vec<FileReport>,
}

#[derive(Debug, Serialize)]
struct MetricReport {
    name: String,
    series: u64,
}

#[derive(Debug, Serialize)]
struct FileReport {
    kind: &'static str,
    key: String,
    bytes: u64,
    rows: u64,
    row_groups: usize,
    columns: Vec<ColumnReport>,
    footer_bytes: u64,
}

#[derive(Debug, Serialize)]
struct ColumnReport {
    name: String,
    bytes: u64,
    encoded_bytes: u64,
}

pub(super) async fn run(args: &InspectArgs) -> anyhow::Result<String> {
    let bucket_tables = BucketTables::new(&args.bucket_args.bucket)?;
    let (tenant, block) = find(&bucket_tables, args).await?;
    let report = BlockReport::of(&bucket_tables, &tenant, &block)
        .await
        .with_context(|| format!("reading block {}", block.name))?;
    match args.bucket_args.format {
        TableFormat::Json => Ok(serde_json::to_string_pretty(&report)? + "\n"),
        TableFormat::Table => Ok(report.table()),
    }
}

/// Finds a block by name. Several tenants may use the same name, because a shard flushes all tenants together.
async fn find(bucket_tables: &BucketTables, args: &InspectArgs) -> anyhow::Result<(TenantId, Arc<Block>)> {
    let tables = match &args.tenant {
        Some(name) => vec![bucket_tables.table_of(name).await?],
        None => bucket_tables.all().await?,
    };
    let (mut found, mut names) = (Vec::new(), Vec::new());
    for dir in tables {
        for block in bucket_tables.tables.latest(&dir).await?.blocks() {
            if *block.name.0 == *args.block {
                found.push((dir.tenant().clone(), Arc::clone(block)));
            }
            names.push(block.name.to_string());
        }
    }
    match found.len() {
        1 => Ok(found.swap_remove(0)),
        0 if names.is_empty() => bail!("no block {:?}: the table has none", args.block),
        0 => {
            names.cold_sort();
            names.dedup();
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            bail!("no block {:?}; similar names: {}", args.block, similar_names(&args.block, &names, NAMES_SHOWN))
        }
        _ => {
            let tenants: Vec<&str> = found.iter().map(|(tenant, _)| tenant.as_str()).collect();
            bail!("block {:?} exists for tenants {}: choose one with --tenant", args.block, tenants.join(", "))
        }
    }
}

impl BlockReport {
    async fn of(bucket_tables: &BucketTables, tenant: &TenantId, block: &Block) -> anyhow::Result<Self> {
        let (store, files) = (bucket_tables.bucket.store(), block.stored_files()?);
        let read_sizes = |file: &StoredFile| {
            // Sizes are read alike for all kinds, and the report takes the kind from `files`.
            let kind = file.kind.data().unwrap_or(FileKind::Series);
            FileSizes::read(Arc::clone(store), FileRef { kind, path: file.path.clone(), size: file.size })
        };
        let sizes = try_join_all(files.iter().map(read_sizes)).await?;
        let reader = open_as_stored(store, block).await?;
        let mut by_metric: BTreeMap<String, u64> = BTreeMap::new();
        let mut count = |series: SeriesRow| -> block::Result<()> {
            *by_metric.entry(series.labels.metric().to_owned()).or_default() += 1;
            Ok(())
        };
        reader.for_each_series(&[], TimeRange::all(), &mut count).await?;
        let mut metrics: Vec<MetricReport> =
            by_metric.into_iter().map(|(name, series)| MetricReport { name, series }).collect();
        metrics.cold_sort_by_key(|metric| std::cmp::Reverse(metric.series));
        Ok(Self {
            block: block.name.to_string(),
            tenant: tenant.to_string(),
            resolution: block.resolution.clone(),
            version: block.version().as_str(),
            window_start_ms: block.tags.window_start,
            shard: block.tags.shard.map(|shard| shard.0),
            epoch: block.tags.epoch.map(|epoch| epoch.0),
            generation: block.tags.generation,
            sequence: block.tags.sequence,
            first_ms: block.tags.range.start,
            last_ms: block.tags.range.end,
            series: reader.series_count(),
            samples: block.tags.samples,
            bytes: block.bytes(),
            metrics,
            files: files.iter().zip(sizes).map(|(file, sizes)| FileReport::of(file, sizes)).collect(),
        })
    }

    fn table(&self) -> String {
        let mut rows = vec![vec!["BLOCK".to_owned(), self.block.clone()]];
        let mut add_row = |name: &str, value: String| rows.push(vec![name.to_owned(), value]);
        let or_several = |n: Option<u64>| n.map_or_else(|| "several".to_owned(), |n| n.to_string());
        add_row("tenant", self.tenant.clone());
        add_row("version", self.version.to_owned());
        add_row("window", format!("{}, generation {}", units::time(self.window_start_ms), self.generation));
        add_row("shard", format!("{} of epoch {}", or_several(self.shard.map(u64::from)), or_several(self.epoch)));
        add_row("times", format!("{} to {}", units::time(self.first_ms), units::time(self.last_ms)));
        add_row("series", format!("{} in {} metrics", self.series, self.metrics.len()));
        add_row("samples", self.samples.to_string());
        add_row(
            "size",
            format!("{}, {} bytes/sample", units::bytes(self.bytes), units::bytes_per(self.bytes, self.samples)),
        );
        // The values mix numbers and text, so left-align them here instead of calling `aligned`.
        let mut out = String::new();
        for row in &rows {
            let _ = writeln!(out, "{:<8} {}", row[0], printable(&row[1]));
        }
        out.push('\n');
        out.push_str(&aligned(&self.file_rows()));
        out.push('\n');
        out.push_str(&aligned(&self.metric_rows()));
        if self.metrics.len() > METRICS_SHOWN {
            let _ = writeln!(out, "… and {} more", self.metrics.len() - METRICS_SHOWN);
        }
        out
    }

    /// Returns a row per file, each followed by its columns and footer in descending order of size.
    fn file_rows(&self) -> Vec<Vec<String>> {
        let mut rows =
            vec![["FILE", "ROWS", "ROW GROUPS", "SIZE", "OF BLOCK", "BYTES/SAMPLE"].map(str::to_owned).to_vec()];
        for file in &self.files {
            let size_cells =
                |bytes| [units::bytes(bytes), units::percent(bytes, self.bytes), units::bytes_per(bytes, self.samples)];
            let mut row = vec![file.kind.to_owned(), file.rows.to_string(), file.row_groups.to_string()];
            row.extend(size_cells(file.bytes));
            rows.push(row);
            let mut parts: Vec<(&str, u64)> = file.columns.iter().map(|c| (c.name.as_str(), c.bytes)).collect();
            parts.push(("(footer and page index)", file.footer_bytes));
            parts.cold_sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
            for (name, bytes) in parts.into_iter().filter(|(_, bytes)| *bytes > 0) {
                let mut row = vec![format!("  {name}"), "–".to_owned(), "–".to_owned()];
                row.extend(size_cells(bytes));
                rows.push(row);
            }
        }
        rows
    }

    fn metric_rows(&self) -> Vec<Vec<String>> {
        let mut rows = vec![vec!["METRIC".to_owned(), "SERIES".to_owned()]];
        let shown = self.metrics.iter().take(METRICS_SHOWN);
        rows.extend(shown.map(|metric| vec![metric.name.clone(), metric.series.to_string()]));
        rows
    }
}

impl FileReport {
    fn of(file: &StoredFile, sizes: FileSizes) -> Self {
        let footer_bytes = sizes.footer_bytes();
        let column = |c: metrolith_storage::block::ColumnSize| ColumnReport {
            name: c.name,
            bytes: c.bytes,
            encoded_bytes: c.encoded_bytes,
        };
        Self {
            kind: file.kind.as_str(),
            key: file.path.to_string(),
            bytes: sizes.bytes,
            rows: sizes.rows,
            row_groups: sizes.row_groups,
            columns: sizes.columns.into_iter().map(column).collect(),
            footer_bytes,
        }
    }
}
