//! The downsampled blocks of Thanos as sources of an import.
//!
//! A source is a run of days that the same blocks overlap. It reads all of them together, so that replicas and
//! resolutions fill each other's gaps.
//!
//! *Not here:* the conversion to rollups (`transfer::tsdb::downsampled`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use anyhow::{Context, ensure};

use super::{BlockSource, MAX_PERIODS};
use crate::cli::import::blocks::BlockUploader;
use crate::cli::import::source::{ImportSource, SourceSummary, id_of};
use metrolith_catalog::store::layout::date_of;
use metrolith_model::cold::CollectTree;
use metrolith_model::time::{DAY_MS, HOUR_MS};
use metrolith_model::{Labels, TimeRange};
use metrolith_transfer::tsdb::{DownsampledBlock, read_rollups};

pub(super) struct DownsampledSource<'a> {
    days: TimeRange,
    /// They have the same labels. The finest comes first.
    blocks: Vec<BlockSource<'a>>,
}

/// `blocks` must be sorted from the finest to the coarsest.
pub(super) fn sources(blocks: Vec<BlockSource<'_>>) -> anyhow::Result<Vec<DownsampledSource<'_>>> {
    let mut groups = BTreeMap::<Labels, Vec<BlockSource<'_>>>::new();
    for block in blocks {
        let (ulid, resolution_ms, range) = (&block.meta.ulid, block.meta.resolution_ms, block.meta.range);
        let is_supported = resolution_ms > 0 && HOUR_MS % resolution_ms == 0;
        ensure!(is_supported, "block {ulid} has a resolution of {resolution_ms} ms, which does not divide an hour");
        let is_plausible = [range.start, range.end].iter().all(|t| (t / DAY_MS).abs() < MAX_PERIODS);
        ensure!(is_plausible, "block {ulid} claims to reach from {} to {} ms", range.start, range.end);
        groups.entry(block.labels.clone()).or_default().push(block);
    }
    let mut sources = Vec::new();
    for group in groups.into_values() {
        let borders = group.iter().flat_map(wanted).flat_map(|range| [range.start, range.end + DAY_MS]);
        let borders: BTreeSet<i64> = borders.map(|t| t - t.rem_euclid(DAY_MS)).collect_tree();
        for days in borders.iter().zip(borders.iter().skip(1)).map(|(start, next)| TimeRange::new(*start, next - 1)) {
            let blocks: Vec<_> =
                group.iter().filter(|b| wanted(b).any(|range| range.overlaps(&days))).cloned().collect();
            sources.extend((!blocks.is_empty()).then_some(DownsampledSource { days, blocks }));
        }
    }
    Ok(sources)
}

/// The times of a block that no raw block covers.
fn wanted(block: &BlockSource<'_>) -> impl Iterator<Item = TimeRange> {
    block.ranges.iter().filter_map(|range| range.intersection(block.meta.range))
}

impl ImportSource for DownsampledSource<'_> {
    fn name(&self) -> String {
        let others = if self.blocks.len() > 1 { format!(" and {} more", self.blocks.len() - 1) } else { String::new() };
        format!("{}{others} (downsampled, from {})", self.blocks[0].name(), date_of(self.days.start))
    }

    fn id(&self) -> String {
        let id = |block: &BlockSource<'_>| {
            let ranges = wanted(block).filter_map(|range| range.intersection(self.days)).collect();
            BlockSource { ranges, ..block.clone() }.id()
        };
        id_of(&["downsampled", &self.blocks.iter().map(id).collect::<String>()])
    }

    fn weight(&self) -> u64 {
        self.blocks.iter().map(BlockSource::weight).sum()
    }

    fn summary(&self) -> anyhow::Result<SourceSummary> {
        let mut all = SourceSummary { range: self.days, ..self.blocks[0].summary()? };
        for block in &self.blocks[1..] {
            all.bytes += block.summary()?.bytes;
        }
        let end = self.blocks.iter().flat_map(wanted).map(|range| range.end).max();
        all.range.end = end.map_or(all.range.end, |end| end.min(all.range.end));
        Ok(all)
    }

    fn is_gone(&self) -> bool {
        self.blocks.iter().any(BlockSource::is_gone)
    }

    fn read(&self, uploader: &mut BlockUploader<'_>, report: &mut dyn FnMut(f64)) -> anyhow::Result<()> {
        let (mut blocks, mut downloads) = (Vec::new(), Vec::new());
        for source in &self.blocks {
            let (block, download) = source.open(report).with_context(|| source.name())?;
            uploader.counts.add_merged(&source.name(), block.merged_series());
            let wanted = source.ranges.iter().copied().collect();
            blocks.push(DownsampledBlock { block, resolution_ms: source.meta.resolution_ms, wanted });
            downloads.push(download);
        }
        for start in (self.days.start..self.days.end).step_by(DAY_MS as usize) {
            let mut failure = None;
            let damage = read_rollups(&blocks, TimeRange::new(start, start + DAY_MS - 1), &mut |series| {
                report((start - self.days.start) as f64 / (self.days.end - self.days.start) as f64);
                failure = uploader.push_rollup(&series).err();
                if failure.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
            failure.map_or_else(|| uploader.end_rollups(), Err)?;
            uploader.counts.add_damage(&self.name(), &damage);
        }
        // The blocks were read from these.
        drop(downloads);
        Ok(())
    }
}
