//! A block with all its series in memory, for tools that read most of it.
//!
//! *Invariants:* label queries fetch nothing once the block is open.
//!
//! *Not here:* reading only what a selector needs, as queries do (`open`).

use std::collections::{BTreeSet, HashSet};
use std::ops::Range;
use std::sync::Arc;

use object_store::ObjectStore;

use super::fetch::FileRef;
use super::id_runs::IdRuns;
use super::index::SeriesGroup;
use super::open::{BlockFooters, OpenBlock};
use super::packed::PackedSeries;
use super::pieces::{Piece, PieceCache};
use super::select::AllocationCheck;
use super::selector::SeriesRow;
use crate::block::integrity::stored::StoredFile;
use crate::block::{HourSelection, PackedHours, Result, RollupSeries, SeriesUsage};
use metrolith_model::{Columns, Exemplar, Labels, Matcher, SampleSelection, TimeRange, TimeRanges};

/// A series with its samples.
#[derive(Debug, Clone, PartialEq)]
pub struct BlockSeries {
    pub labels: Labels,
    /// [`series_hash`](metrolith_model::labels::series_hash) of tenant and labels.
    pub hash: u64,
    /// The samples in time order.
    pub samples: Columns,
}

/// A block, open for reading. Clones share the index and the open files.
#[derive(Clone)]
pub struct BlockReader {
    block: OpenBlock,
    groups: Arc<[Arc<SeriesGroup>]>,
    ids: IdRuns,
    /// Keeps all that this reader decodes.
    cache: PieceCache,
    footer_bytes: usize,
}

impl BlockReader {
    /// Reads the series file and the other files' footers.
    pub async fn open(store: Arc<dyn ObjectStore>, files: Vec<FileRef>) -> Result<Self> {
        let files: Vec<StoredFile> = files.into_iter().map(StoredFile::from).collect();
        Self::open_stored(store, files).await
    }

    pub async fn open_stored(store: Arc<dyn ObjectStore>, files: Vec<StoredFile>) -> Result<Self> {
        Self::load(&BlockFooters::open(store, files).await?).await
    }

    pub async fn load(footers: &BlockFooters) -> Result<Self> {
        let (cache, mut groups) = (PieceCache::unlimited(), Vec::new());
        let block = OpenBlock::new(footers, &cache);
        let ids = IdRuns::all(block.series_count() as u32);
        let mut keep = |group: &Arc<SeriesGroup>| -> Result<()> {
            groups.push(Arc::clone(group));
            Ok(())
        };
        block.visit(&ids, &mut keep).await?;
        Ok(Self { block, groups: groups.into(), ids, cache, footer_bytes: footers.heap_bytes() })
    }

    pub fn block(&self) -> &OpenBlock {
        &self.block
    }

    /// Returns a reader that also hides the samples of `deletes`. Each delete is a selector and a time range.
    pub fn hiding<'a>(&self, deletes: impl Iterator<Item = (&'a [Matcher], TimeRange)>) -> Self {
        Self { block: self.block.clone().hiding(deletes), ..self.clone() }
    }

    /// Returns a reader that also hides the series whose labels pass `is_hidden`.
    pub fn hiding_series(&self, is_hidden: impl Fn(&Labels) -> bool) -> Self {
        let all = self.series(&[], TimeRange::all()).map(|(labels, _)| labels);
        let hidden: HashSet<Labels> = all.filter(is_hidden).collect();
        Self {
            block: self.block.hiding_series(Arc::new(move |labels: &Labels| hidden.contains(labels))),
            ..self.clone()
        }
    }

    /// Whether this reader hides any part of the block.
    pub fn hides_anything(&self) -> bool {
        !self.hidden_times(&[], TimeRange::all()).is_empty()
    }

    /// The times in `range` at which this reader hides any of the matching series.
    pub fn hidden_times(&self, matchers: &[Matcher], range: TimeRange) -> TimeRanges {
        let (tombstones, mut times) = (&self.block.tombstones, Vec::<TimeRange>::new());
        for group in self.groups.iter().filter(|_| !tombstones.is_empty()) {
            times.extend(tombstones.hidden_times(group, &self.ids, matchers, range).iter());
        }
        times.into_iter().collect()
    }

    /// The series that match all matchers and may have a visible sample in `range`, in block order.
    fn matching<'a>(&'a self, matchers: &[Matcher], range: TimeRange) -> impl Iterator<Item = SeriesRow> + use<'a> {
        let matchers = matchers.to_vec();
        self.groups.iter().flat_map(move |group| {
            let (rows, hidden) = self.block.tombstones.visible(group, &self.ids, &matchers, range);
            rows.into_iter().map(move |row| SeriesRow::new(group, row, &hidden))
        })
    }

    fn label_texts(&self, label: Option<&str>, matchers: &[Matcher], range: TimeRange) -> BTreeSet<&str> {
        let texts = self.groups.iter().flat_map(|group| {
            group.label_texts(label, &self.block.tombstones.visible(group, &self.ids, matchers, range).0)
        });
        texts.collect()
    }

    pub fn series_count(&self) -> usize {
        self.block.series_count()
    }

    /// Returns the series that match all matchers and have a sample in `range`, in block order.
    pub async fn select(&self, matchers: &[Matcher], range: TimeRange) -> Result<Vec<BlockSeries>> {
        let series: Vec<SeriesRow> = self.matching(matchers, range).collect();
        self.read_series(&series, range).await
    }

    /// Like [`BlockReader::select`], but decodes samples lazily. Yields at least the samples in `selection`, and none
    /// outside `selection.range`. A series may turn out to be empty.
    pub async fn select_packed(
        &self,
        matchers: &[Matcher],
        selection: impl Into<SampleSelection>,
    ) -> Result<Vec<PackedSeries>> {
        self.select_within(matchers, selection, &|_| Ok(())).await
    }

    /// Like [`BlockReader::select_packed`], but first passes the sizes of labels and value pages to `admit`, which can
    /// refuse the memory and so fail the read.
    pub async fn select_within(
        &self,
        matchers: &[Matcher],
        selection: impl Into<SampleSelection>,
        admit: &AllocationCheck<'_>,
    ) -> Result<Vec<PackedSeries>> {
        self.select_hashes(matchers, selection.into(), |_| true, admit).await
    }

    /// Like [`BlockReader::select_within`], but reads only the series whose series hash passes `wanted`.
    pub async fn select_hashes(
        &self,
        matchers: &[Matcher],
        selection: SampleSelection,
        wanted: impl Fn(u64) -> bool,
        admit: &AllocationCheck<'_>,
    ) -> Result<Vec<PackedSeries>> {
        let series: Vec<SeriesRow> = self.matching(matchers, selection.range).filter(|s| wanted(s.hash)).collect();
        self.block.fetch_series(&series, selection, admit).await
    }

    /// Fetches the hours of the matching series whose hash passes `wanted`, in block order. `admit` receives the size
    /// of each allocation in bytes, and may reject it.
    pub async fn select_hours(
        &self,
        matchers: &[Matcher],
        selection: HourSelection,
        wanted: impl Fn(u64) -> bool,
        admit: &AllocationCheck<'_>,
    ) -> Result<Vec<PackedHours>> {
        let series: Vec<SeriesRow> =
            self.matching(matchers, selection.samples.range).filter(|s| wanted(s.hash)).collect();
        self.block.fetch_hours(&series, selection, admit).await
    }

    /// Decodes the series in `rows` of a rollup, in block order.
    pub async fn read_rollup(&self, rows: Range<u32>) -> Result<Vec<RollupSeries>> {
        self.block.read_rollup(rows).await
    }

    /// Returns the usage of every series, in block order.
    pub async fn usage(&self) -> Result<Arc<Vec<SeriesUsage>>> {
        self.block.usage().await
    }

    /// Returns labels and hashes of the matching series that may have a sample in `range`, in block order.
    pub fn series<'a>(
        &'a self,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> impl Iterator<Item = (Labels, u64)> + use<'a> {
        self.matching(matchers, range).map(|series| (series.labels, series.hash))
    }

    /// Returns the label names of the matching series that may have a sample in `range`.
    pub fn label_names<'a>(
        &'a self,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> impl Iterator<Item = &'a str> + use<'a> {
        self.label_texts(None, matchers, range).into_iter()
    }

    /// Returns the values of label `name` in the matching series that may have a sample in `range`.
    pub fn label_values<'a>(
        &'a self,
        name: &str,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> impl Iterator<Item = &'a str> + use<'a> {
        self.label_texts(Some(name), matchers, range).into_iter()
    }

    /// Reads all series in block order, `batch` at a time: `while let Some(series) = scan.next().await? { … }`.
    pub fn read_all(&self, batch: usize) -> BlockScan<'_> {
        BlockScan { reader: self, next: 0, batch: batch.max(1) as u32 }
    }

    /// Returns the exemplars in `range` of the matching series, in time order per series.
    pub async fn exemplars(&self, matchers: &[Matcher], range: TimeRange) -> Result<Vec<(Labels, Vec<Exemplar>)>> {
        self.block.exemplars(matchers, range, &|_| Ok(())).await
    }

    /// Reads the samples in `range` of the given series, omitting empty series.
    async fn read_series(&self, wanted: &[SeriesRow], range: TimeRange) -> Result<Vec<BlockSeries>> {
        let mut found = Vec::with_capacity(wanted.len());
        for series in self.block.fetch_series(wanted, range.into(), &|_| Ok(())).await? {
            let (labels, hash) = (series.labels.clone(), series.hash);
            let samples = series.samples()?;
            if !samples.is_empty() {
                found.push(BlockSeries { labels, hash, samples });
            }
        }
        Ok(found)
    }

    /// Heap bytes of the series index, the footers and the directories loaded so far.
    pub fn heap_bytes(&self) -> usize {
        self.footer_bytes + self.cache.bytes()
    }
}

/// A cursor that reads all series of a block in batches.
pub struct BlockScan<'a> {
    reader: &'a BlockReader,
    next: u32,
    batch: u32,
}

impl BlockScan<'_> {
    /// Returns the next batch, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Vec<BlockSeries>>> {
        let end = self.next.saturating_add(self.batch).min(self.reader.series_count() as u32);
        if self.next >= end {
            return Ok(None);
        }
        let rows = self.reader.block.rows_at(&Vec::from_iter(self.next..end)).await?;
        self.next = end;
        self.reader.read_series(&rows, TimeRange::all()).await.map(Some)
    }
}
