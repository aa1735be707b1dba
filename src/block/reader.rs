//! Reads a block: the series index is held in memory and everything else is fetched on demand.
//!
//! *Terms:*
//! - *directory*: the scalar columns of a row group, which map series to rows.
//! - *packed*: fetched but not yet decoded.
//!
//! *Flow:*
//! 1. [`BlockReader::open`] loads the series file and the footers of the other files.
//! 2. A selection matches series in the index, then fetches their directories, timelines and pages.
//!
//! *Invariants:* label queries fetch nothing once the block is open. Footers and directories stay cached until the
//! reader is dropped; [`BlockReader::heap_bytes`] reports their size.
//!
//! *Not here:* fetching (`fetch`), decoding samples (`packed`), listing blocks (`store`).

use std::sync::Arc;

use arrow_array::cast::AsArray;
use arrow_array::types::{Float64Type, Int32Type, TimestampMillisecondType};
use object_store::ObjectStore;

use super::Result;
use super::fetch::{FileRef, OpenFile, RowSet};
use super::index::SeriesIndex;
use super::packed::{PackedSelection, PackedSeries};
use super::rows_file::RowsFile;
use super::schema::{FileKind, TENANT_KEY};
use super::select::{AllocationCheck, fetch_rows};
use super::series::{SeriesBatch, read_map};
use super::tombstones::Tombstones;
use crate::model::{Columns, Exemplar, Labels, LabelsBuilder, Matcher, SampleSelection, TimeRange, TimeRanges};

/// A series with its samples.
#[derive(Debug, Clone, PartialEq)]
pub struct BlockSeries {
    pub labels: Labels,
    /// [`series_hash`](crate::model::labels::series_hash) of tenant and labels.
    pub hash: u64,
    /// The samples in time order.
    pub samples: Columns,
}

/// A block, open for reading. Clones share the index and the open files.
#[derive(Clone)]
pub struct BlockReader {
    pub(crate) index: Arc<SeriesIndex>,
    pub(crate) timelines: Option<Arc<OpenFile>>,
    pub(crate) samples: Option<Arc<RowsFile>>,
    pub(crate) histograms: Option<Arc<RowsFile>>,
    exemplars: Option<Arc<OpenFile>>,
    pub(super) hours: Option<Arc<RowsFile>>,
    pub(super) hour_timelines: Option<Arc<OpenFile>>,
    /// The time ranges that this reader hides, by row of the series index. They exist only in memory.
    pub(super) tombstones: Arc<Tombstones>,
}

impl BlockReader {
    /// Reads the series file and the other files' footers.
    pub async fn open(store: Arc<dyn ObjectStore>, files: Vec<FileRef>) -> Result<Self> {
        let file_of_kind = |kind| files.iter().find(|f| f.kind == kind).cloned();
        let open_file = async |kind| match file_of_kind(kind) {
            Some(file) => OpenFile::open(Arc::clone(&store), file).await.map(|f| Some(Arc::new(f))),
            None => Ok(None),
        };
        let open_rows_file = async |kind| match file_of_kind(kind) {
            Some(file) => RowsFile::open(Arc::clone(&store), file).await.map(|f| Some(Arc::new(f))),
            None => Ok(None),
        };
        let index = async {
            match file_of_kind(FileKind::Series) {
                Some(file) => read_index(Arc::clone(&store), file).await,
                None => Ok(SeriesIndex::default()),
            }
        };
        let (index, timelines, samples, histograms, exemplars, hours, hour_timelines) = futures::try_join!(
            index,
            open_file(FileKind::Timelines),
            open_rows_file(FileKind::Samples),
            open_rows_file(FileKind::Histograms),
            open_file(FileKind::Exemplars),
            open_rows_file(FileKind::Hours),
            open_file(FileKind::HourTimelines)
        )?;
        Ok(Self {
            index: Arc::new(index),
            timelines,
            samples,
            histograms,
            exemplars,
            hours,
            hour_timelines,
            tombstones: Arc::default(),
        })
    }

    /// Returns a reader that also hides the samples of `deletes`. Each delete is a selector and a time range.
    pub fn hiding<'a>(&self, deletes: impl Iterator<Item = (&'a [Matcher], TimeRange)>) -> Self {
        let rows = deletes.flat_map(|(matchers, range)| {
            self.index.matching(matchers, range).into_iter().map(move |row| (row, range))
        });
        Self { tombstones: Arc::new(self.tombstones.with(rows)), ..self.clone() }
    }

    /// Returns a reader that also hides the series whose labels pass `is_hidden`.
    pub fn hiding_series(&self, is_hidden: impl Fn(&Labels) -> bool) -> Self {
        let rows = (0..self.index.len() as u32).filter(|row| is_hidden(&self.index.labels(*row)));
        Self { tombstones: Arc::new(self.tombstones.with(rows.map(|row| (row, TimeRange::all())))), ..self.clone() }
    }

    /// Whether this reader hides any part of the block.
    pub fn hides_anything(&self) -> bool {
        !self.tombstones.is_empty()
    }

    /// The times in `range` at which this reader hides any of the matching series.
    pub fn hidden_times(&self, matchers: &[Matcher], range: TimeRange) -> TimeRanges {
        let rows = if self.hides_anything() { self.index.matching(matchers, range) } else { Vec::new() };
        let hidden = |row| Some(self.tombstones.of(row)?.within(self.index.span(row).intersection(range)?));
        rows.into_iter().filter_map(hidden).flatten().collect()
    }

    /// The rows of the series that match all matchers and may have a visible sample in `range`, ascending.
    pub(super) fn matching(&self, matchers: &[Matcher], range: TimeRange) -> Vec<u32> {
        let mut rows = self.index.matching(matchers, range);
        if self.hides_anything() {
            rows.retain(|row| !self.tombstones.covers(&self.index, *row, range));
        }
        rows
    }

    pub fn series_count(&self) -> usize {
        self.index.len()
    }

    /// Returns the series that match all matchers and have a sample in `range`, in block order.
    pub async fn select(&self, matchers: &[Matcher], range: TimeRange) -> Result<Vec<BlockSeries>> {
        self.read_series(&self.matching(matchers, range), range).await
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
        let mut rows = self.matching(matchers, selection.range);
        rows.retain(|row| wanted(self.index.hash(*row)));
        self.fetch_series(&rows, selection, admit).await
    }

    /// Returns labels and hashes of the matching series that may have a sample in `range`, in block order.
    pub fn series<'a>(
        &'a self,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> impl Iterator<Item = (Labels, u64)> + use<'a> {
        let rows = self.matching(matchers, range);
        rows.into_iter().map(|row| (self.index.labels(row), self.index.hash(row)))
    }

    /// Returns the label names of the matching series that may have a sample in `range`.
    pub fn label_names<'a>(
        &'a self,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> impl Iterator<Item = &'a str> + use<'a> {
        self.index.label_names(&self.matching(matchers, range))
    }

    /// Returns the values of label `name` in the matching series that may have a sample in `range`.
    pub fn label_values<'a>(
        &'a self,
        name: &str,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> impl Iterator<Item = &'a str> + use<'a> {
        self.index.label_values(name, || self.matching(matchers, range))
    }

    /// Reads all series in block order, `batch` at a time: `while let Some(series) = scan.next().await? { … }`.
    pub fn read_all(&self, batch: usize) -> BlockScan<'_> {
        BlockScan { reader: self, next: 0, batch: batch.max(1) as u32 }
    }

    /// Returns the exemplars in `range` of the matching series, in time order per series.
    pub async fn exemplars(&self, matchers: &[Matcher], range: TimeRange) -> Result<Vec<(Labels, Vec<Exemplar>)>> {
        let Some(file) = &self.exemplars else { return Ok(Vec::new()) };
        let wanted = self.matching(matchers, range);
        let columns = ["series_id", "exemplar_ts", "exemplar_value", "labels"];
        let mut byte_ranges = Vec::new();
        for group in 0..file.footer().num_row_groups() {
            file.ranges(group, &columns, &RowSet::All, &mut byte_ranges)?;
        }
        let bytes = file.fetch(byte_ranges).await?;
        let mut found: Vec<Vec<Exemplar>> = vec![Vec::new(); wanted.len()];
        for group in 0..file.footer().num_row_groups() {
            file.decode(&bytes, group, &columns, &RowSet::All, |batch| {
                let column = |name: &str| batch.column_by_name(name).ok_or_else(|| format!("no column {name}"));
                let ids = column("series_id")?.as_primitive_opt::<Int32Type>().ok_or("series_id")?;
                let times =
                    column("exemplar_ts")?.as_primitive_opt::<TimestampMillisecondType>().ok_or("exemplar_ts")?;
                let values = column("exemplar_value")?.as_primitive_opt::<Float64Type>().ok_or("exemplar_value")?;
                let labels = column("labels")?.as_map_opt().ok_or("labels")?;
                for i in 0..ids.len() {
                    let Ok(at) = wanted.binary_search(&(ids.value(i) as u32)) else { continue };
                    let hidden = self.tombstones.of(wanted[at]);
                    if range.contains(times.value(i)) && !hidden.is_some_and(|hidden| hidden.contains(times.value(i))) {
                        let mut builder = LabelsBuilder::new();
                        read_map(labels, i, |name, value| {
                            builder.set(name, value);
                        })?;
                        found[at].push(Exemplar { labels: builder.build(), value: values.value(i), t: times.value(i) });
                    }
                }
                Ok(())
            })?;
        }
        let with_labels = wanted.iter().zip(found).filter(|(_, e)| !e.is_empty());
        Ok(with_labels.map(|(row, e)| (self.index.labels(*row), e)).collect())
    }

    /// Reads the samples in `range` of the given series (ascending row numbers), omitting empty series.
    async fn read_series(&self, wanted: &[u32], range: TimeRange) -> Result<Vec<BlockSeries>> {
        let mut found = Vec::with_capacity(wanted.len());
        for series in self.fetch_series(wanted, range.into(), &|_| Ok(())).await? {
            let (labels, hash) = (series.labels.clone(), series.hash);
            let samples = series.samples()?;
            if !samples.is_empty() {
                found.push(BlockSeries { labels, hash, samples });
            }
        }
        Ok(found)
    }

    /// Fetches the samples that `selection` selects from the given series (ascending row numbers). Calls `admit` before
    /// allocating labels or fetching value pages.
    pub(crate) async fn fetch_series(
        &self,
        wanted: &[u32],
        mut selection: SampleSelection,
        admit: &AllocationCheck<'_>,
    ) -> Result<Vec<PackedSeries>> {
        if let Some(windows) = selection.windows.as_mut().filter(|_| self.hides_anything()) {
            // `newest` asks for only the newest sample of each PromQL window. That sample may be hidden, so the older
            // ones are needed too.
            windows.newest = false;
        }
        admit(wanted.iter().map(|row| size_of::<PackedSeries>() + self.index.label_bytes(*row)).sum())?;
        let pack = async |file: &Option<Arc<RowsFile>>, kind| match file {
            Some(file) => fetch_rows(file, self.timelines.as_ref(), kind, wanted, selection, admit).await.map(Some),
            None => Ok(None),
        };
        let files =
            [pack(&self.samples, FileKind::Samples).await?, pack(&self.histograms, FileKind::Histograms).await?];
        let packed = PackedSelection::new(files.into_iter().flatten().collect(), wanted.len(), selection.range);
        let describe = |row| (self.index.labels(row), self.index.hash(row), self.tombstones.of(row).cloned());
        Ok(PackedSeries::all(packed, |at| describe(wanted[at])))
    }

    /// Heap bytes of the series index, the footers and the directories loaded so far.
    pub fn heap_bytes(&self) -> usize {
        let files = [&self.timelines, &self.exemplars, &self.hour_timelines];
        self.index.heap_bytes()
            + self.tombstones.heap_bytes()
            + files.into_iter().flatten().map(|file| file.heap_bytes()).sum::<usize>()
            + [&self.samples, &self.histograms, &self.hours]
                .into_iter()
                .flatten()
                .map(|f| f.heap_bytes())
                .sum::<usize>()
    }
}

async fn read_index(store: Arc<dyn ObjectStore>, file: FileRef) -> Result<SeriesIndex> {
    let (file, bytes) = OpenFile::open_fully_fetched(store, file).await?;
    let promoted: Vec<Arc<str>> = file.column_names().filter_map(|n| n.strip_prefix("l_")).map(Arc::from).collect();
    let columns: Vec<&str> = file.column_names().filter(|n| *n != "block").collect();
    let tenant = file.metadata_value(TENANT_KEY).map(str::to_owned);
    let mut index = SeriesIndex::default();
    for group in 0..file.footer().num_row_groups() {
        file.decode(&bytes, group, &columns, &RowSet::All, |batch| {
            let rows = SeriesBatch::new(batch, &promoted, index.len())?;
            index.extend(&rows, batch.num_rows(), tenant.as_deref())
        })?;
    }
    Ok(index)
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
        let end = self.next.saturating_add(self.batch).min(self.reader.index.len() as u32);
        if self.next >= end {
            return Ok(None);
        }
        let rows: Vec<u32> = (self.next..end).collect();
        self.next = end;
        self.reader.read_series(&rows, TimeRange::all()).await.map(Some)
    }
}
