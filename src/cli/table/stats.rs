//! `metrolith table stats`: samples and bytes by tenant, metric or label.

use std::collections::HashMap;
use std::sync::Arc;

use anyhow::Context;
use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;

use super::ls::render;
use super::{BucketTables, StatsArgs, UnreadableTables, open_as_stored};
use crate::cli::progress::Progress;
use crate::cli::units;
use metrolith_catalog::store::TableSnapshot;
use metrolith_catalog::store::catalog::Block;
use metrolith_model::cold::ColdSort;
use metrolith_model::{METRIC_NAME, TimeRange};
use metrolith_storage::block::{self, SeriesRow, SeriesUsage};

const BLOCKS_IN_FLIGHT: usize = 8;

#[derive(Debug, Clone, Copy, Default)]
struct Totals {
    samples: u64,
    raw_bytes: f64,
    rollup_bytes: f64,
}

impl Totals {
    fn add(&mut self, block: &Block, samples: u64, bytes: f64) {
        if block.is_rollup() {
            self.rollup_bytes += bytes;
        } else {
            self.samples += samples;
            self.raw_bytes += bytes;
        }
    }
}

#[derive(Debug, Serialize)]
struct Line {
    tenant: String,
    /// The value of the label; empty for series without it.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    samples: u64,
    bytes: u64,
    /// The part of `bytes` that rollups take.
    rollup_bytes: u64,
    /// The part of all listed tables' bytes, from 0 to 1.
    share: f64,
}

pub(super) async fn run(args: &StatsArgs) -> anyhow::Result<String> {
    let tables = BucketTables::new(&args.bucket_args.bucket)?;
    let label = args.by.as_deref().map(|label| if label == "metric" { METRIC_NAME } else { label });
    let (mut lines, mut unreadable) = (Vec::new(), UnreadableTables::default());
    for dir in tables.selected(args.tenant.as_deref()).await? {
        let Some(table) = unreadable.skip(&dir, tables.latest(&dir).await) else { continue };
        for (value, totals) in unreadable.skip(&dir, group(&tables, &table, label).await).unwrap_or_default() {
            let (tenant, value, samples) = (dir.tenant().to_string(), label.map(|_| value), totals.samples);
            let [bytes, rollup_bytes] =
                [totals.raw_bytes + totals.rollup_bytes, totals.rollup_bytes].map(|n| n.round() as u64);
            lines.push(Line { tenant, value, samples, bytes, rollup_bytes, share: 0.0 });
        }
    }
    let total = lines.iter().map(|line| line.bytes).sum::<u64>().max(1);
    lines.iter_mut().for_each(|line| line.share = line.bytes as f64 / total as f64);
    lines.cold_sort_by(|a, b| b.bytes.cmp(&a.bytes).then_with(|| (&a.tenant, &a.value).cmp(&(&b.tenant, &b.value))));
    if args.top > 0 && lines.len() > args.top {
        eprintln!("showing the largest {} of {} groups; --top 0 shows all", args.top, lines.len());
        lines.truncate(args.top);
    }
    let by = args.by.as_deref().unwrap_or_default().to_uppercase();
    let heading = ["TENANT", &by, "SAMPLES", "SIZE", "OF IT ROLLUPS", "BYTES/SAMPLE", "SHARE"];
    let output = render(args.bucket_args.format, &lines, heading, |line| {
        [
            line.tenant.clone(),
            line.value.clone().unwrap_or_default(),
            line.samples.to_string(),
            units::bytes(line.bytes),
            units::bytes(line.rollup_bytes),
            units::bytes_per(line.bytes, line.samples),
            format!("{:.1} %", line.share * 100.0),
        ]
    })?;
    unreadable.finish(output)
}

/// Sums a table's samples and bytes by the values of `label`. Without a label, only the catalog is read.
async fn group(
    tables: &BucketTables,
    table: &TableSnapshot,
    label: Option<&str>,
) -> anyhow::Result<HashMap<String, Totals>> {
    let (mut groups, mut progress) = (HashMap::<String, Totals>::new(), Progress::new());
    let Some(label) = label else {
        let totals = groups.entry(String::new()).or_default();
        table.blocks().iter().for_each(|block| totals.add(block, block.tags.samples, block.bytes() as f64));
        return Ok(groups);
    };
    let read = |block: Arc<Block>| async move {
        let reader = open_as_stored(tables.bucket.store(), &block).await;
        let reader = reader.with_context(|| format!("open block {}", block.name))?;
        anyhow::Ok((reader.usage().await?, reader, block))
    };
    let (mut blocks, mut done) = (stream::iter(table.blocks().to_vec()).map(read).buffered(BLOCKS_IN_FLIGHT), 0);
    while let Some((usage, reader, block)) = blocks.try_next().await? {
        let shared_bytes = SeriesUsage::shared_bytes(&usage, block.bytes());
        let mut add = |row: SeriesRow| -> block::Result<()> {
            let (totals, series) =
                (groups.entry(row.labels.get(label).to_owned()).or_default(), usage[row.id as usize]);
            totals.add(&block, series.samples, series.value_bytes + shared_bytes);
            Ok(())
        };
        reader.for_each_series(&[], TimeRange::all(), &mut add).await?;
        done += 1;
        progress
            .update(Some(done as f64 / table.blocks().len() as f64), || format!("reading tenant {}", table.tenant()));
    }
    Ok(groups)
}
