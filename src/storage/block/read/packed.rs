//! Fetched samples, which stay encoded until they are consumed and are then decoded a page or two at a time.
//!
//! *Terms:*
//! - *batch*: adjacent series that are decoded together (unrelated to the batch of a write request).
//! - *hit*: a row of a selected series that overlaps the time range.
//! - *plan*: the hits in one row group, and the columns to read for them.
//!
//! *Invariants:* a batch is decoded when one of its series is consumed, and dropped once all its non-empty series are.
//! A reader that consumes every series in block order therefore holds the samples of one batch at a time. Batches start
//! at page boundaries where possible.
//!
//! *Not here:* fetching (`select`), Parquet (`fetch`).

use std::cell::LazyCell;
use std::ops::Range;
use std::sync::Arc;

use hashbrown::HashMap;
use parking_lot::Mutex;

use super::row_group::{DecodeTarget, DecodedSamples, RowGroupPlan};
use super::rows_file::RowsFile;
use super::timeline_view::PackedTimelines;
use crate::block::parquet::sparse::SparseFile;
use crate::block::schema::FileKind;
use crate::block::{CountsPage, Result};
use metrolith_model::histogram::runs::HistogramRuns;
use metrolith_model::work_limit;
use metrolith_model::{Columns, Labels, TimeRange, TimeRanges};

/// Minimum number of series per batch: setting up a decoder takes longer than decoding a small page.
const MIN_BATCH_SERIES: usize = 8;

/// Maximum number of series per batch; a batch of this size ends even within a page.
const MAX_BATCH_SERIES: usize = 64;

/// Striped rows have no page boundaries in common, so their batches take about this many samples, to stay in the cache.
const STRIPED_BATCH_SAMPLES: usize = 32 << 10;

/// Roughly the memory of a decoded float with its cached timestamps.
const FLOAT_BYTES: usize = 32;

/// A batch with histograms ends at this size, even within a page. A week of one series can take as much.
const MAX_HISTOGRAM_BATCH_BYTES: usize = 16 << 20;

/// The pages and timelines that a selection needs from one file.
pub(crate) struct PackedFile {
    pub(crate) kind: FileKind,
    pub(crate) rows: Arc<RowsFile>,
    pub(crate) plans: Vec<RowGroupPlan>,
    pub(super) plan_index: PlanIndex,
    pub(crate) bytes: SparseFile,
    pub(super) timelines: PackedTimelines,
}

/// Finds the plans of a batch. A month of a million series has thousands, of which a batch needs a few.
///
/// For each plan: the first series of it and all later plans, and the last series of it and all earlier ones.
pub(in crate::block) struct PlanIndex(Vec<(usize, usize)>);

impl PlanIndex {
    /// Takes the first and the last series of each plan.
    pub(in crate::block) fn new(mut bounds: Vec<(usize, usize)>) -> Self {
        (1..bounds.len()).rev().for_each(|at| bounds[at - 1].0 = bounds[at - 1].0.min(bounds[at].0));
        (1..bounds.len()).for_each(|at| bounds[at].1 = bounds[at].1.max(bounds[at - 1].1));
        Self(bounds)
    }

    /// A range of plans that includes all with a series at `positions`.
    fn around(&self, positions: &Range<usize>) -> Range<usize> {
        let start = self.0.partition_point(|(_, last)| *last < positions.start);
        start..start + self.0[start..].partition_point(|(first, _)| *first < positions.end)
    }
}

impl PackedFile {
    fn decode(&self, target: &mut DecodeTarget) -> Result<()> {
        let timelines = self.timelines.views(self.timeline_ids(target.positions.clone()))?;
        let plans = &self.plans[self.plan_index.around(&target.positions)];
        plans.iter().try_for_each(|plan| plan.decode(&self.rows.file, &self.bytes, &timelines, target))
    }

    /// The timeline of each row of the series at `positions`.
    fn timeline_ids(&self, positions: Range<usize>) -> impl Iterator<Item = u32> + '_ {
        let Range { start, end } = positions;
        let hits = self.plans[self.plan_index.around(&positions)].iter().map(RowGroupPlan::hits);
        hits.flat_map(move |hits| {
            let from_start = hits[hits.partition_point(|hit| hit.series_index < start)..].iter();
            from_start.take_while(move |hit| hit.series_index < end).map(|hit| hit.timeline)
        })
    }

    fn has_histograms(&self) -> bool {
        self.kind == FileKind::Histograms && !self.plans.is_empty()
    }

    fn heap_bytes(&self) -> usize {
        let timelines = self.timelines.heap_bytes();
        self.bytes.heap_bytes() + timelines + self.plans.iter().map(RowGroupPlan::heap_bytes).sum::<usize>()
    }
}

/// The encoded samples of the series selected from one block.
pub(crate) struct PackedSelection {
    files: Vec<PackedFile>,
    range: TimeRange,
    /// Number of selected series.
    series_count: usize,
    /// Index of the first series of each batch, ascending from 0.
    batch_starts: Vec<usize>,
    /// Bytes of the largest batch once it is decoded.
    largest_batch_bytes: usize,
    /// Decoded batches by index. Each has its own lock, so only readers of the same batch wait for its decoding.
    open: Mutex<HashMap<usize, Arc<Mutex<Option<DecodedSeriesBatch>>>>>,
    /// Empty buffers for reuse, so that a query over many series allocates only for its first batch.
    spare: Mutex<Vec<DecodedSamples>>,
}

struct DecodedSeriesBatch {
    /// An entry becomes `None` once it is consumed.
    series: Vec<Option<DecodedSamples>>,
    /// Number of non-empty series not yet consumed.
    left: usize,
}

impl PackedSelection {
    pub(crate) fn new(
        files: Vec<PackedFile>,
        series_count: usize,
        range: TimeRange,
        max_batch_bytes: Option<usize>,
    ) -> Self {
        let series_bytes = LazyCell::new(|| decoded_bytes(&files, series_count));
        let is_striped = files.iter().flat_map(|file| &file.plans).any(RowGroupPlan::is_striped);
        let min_series = if is_striped { striped_batch_series(&series_bytes) } else { MIN_BATCH_SERIES };
        let mut batch_starts = split_large_batches(&batch_starts(&files, min_series), series_count);
        let histogram_limit = files.iter().any(PackedFile::has_histograms).then_some(MAX_HISTOGRAM_BATCH_BYTES);
        if let Some(max_bytes) = max_batch_bytes.into_iter().chain(histogram_limit).min() {
            batch_starts = split_heavy_batches(&batch_starts, &series_bytes, max_bytes);
        }
        drop(series_bytes);
        let mut packed = Self {
            files,
            range,
            series_count,
            batch_starts,
            largest_batch_bytes: 0,
            open: Mutex::default(),
            spare: Mutex::default(),
        };
        packed.largest_batch_bytes = packed.batch_bytes().into_iter().max().unwrap_or(0);
        packed
    }

    /// Returns the index of the batch that holds series `at`.
    fn batch_of(&self, at: usize) -> usize {
        self.batch_starts.partition_point(|start| *start <= at) - 1
    }

    /// The indexes of the series of a batch.
    fn positions(&self, batch: usize) -> Range<usize> {
        self.batch_starts[batch]..self.batch_starts.get(batch + 1).copied().unwrap_or(self.series_count)
    }

    /// Decoded size of each batch, with its timelines.
    fn batch_bytes(&self) -> Vec<usize> {
        let mut bytes = vec![0; self.batch_starts.len()];
        for file in &self.files {
            for plan in &file.plans {
                let sample_bytes = size_of::<(i64, f64)>() + plan.histogram_bytes();
                let mut batch = 0;
                for hit in plan.hits() {
                    if hit.series_index >= self.positions(batch).end {
                        batch = self.batch_of(hit.series_index);
                    }
                    bytes[batch] += sample_bytes * file.timelines.selected_len(hit.timeline);
                }
            }
            for (batch, bytes) in bytes.iter_mut().enumerate() {
                *bytes += file.timelines.cache_bytes(file.timeline_ids(self.positions(batch)));
            }
        }
        bytes
    }

    /// Returns the time bounds of each selected series; `None` if it has no row in the range.
    fn spans(&self) -> Vec<Option<TimeRange>> {
        let mut spans: Vec<Option<TimeRange>> = vec![None; self.series_count];
        for hit in self.files.iter().flat_map(|f| &f.plans).flat_map(RowGroupPlan::hits) {
            let span = spans[hit.series_index].get_or_insert(hit.span);
            *span = TimeRange::new(span.start.min(hit.span.start), span.end.max(hit.span.end));
        }
        let clip = |s: TimeRange| TimeRange::new(s.start.max(self.range.start), s.end.min(self.range.end));
        spans.into_iter().map(|s| s.map(clip)).collect()
    }

    /// Passes the samples of a series to `empty`, which must leave none. Decodes their batch first if necessary.
    fn take(&self, place: Place, empty: impl FnOnce(&mut DecodedSamples)) -> Result<()> {
        let (at, batch_index) = (place.series as usize, place.batch as usize);
        let first = self.batch_starts[batch_index];
        let shared_batch = Arc::clone(self.open.lock().entry(batch_index).or_default());
        let mut batch = shared_batch.lock();
        let batch = match &mut *batch {
            Some(batch) => batch,
            none => {
                let series = self.decode(self.positions(batch_index))?;
                let left = series.iter().filter(|s| !s.is_empty()).count();
                none.insert(DecodedSeriesBatch { series: series.into_iter().map(Some).collect(), left })
            }
        };
        // A batch without samples is never dropped: it is small, and would otherwise be decoded once per series.
        if batch.series[at - first].as_ref().is_some_and(DecodedSamples::is_empty) {
            return Ok(());
        }
        let Some(mut samples) = batch.series[at - first].take() else {
            // Another reader already consumed this series from the batch, so decode it separately.
            empty(&mut self.decode(at..at + 1)?[0]);
            return Ok(());
        };
        batch.left -= 1;
        if batch.left == 0 {
            self.open.lock().remove(&batch_index);
        }
        work_limit::spend(samples.len());
        empty(&mut samples);
        let mut spare = self.spare.lock();
        if spare.len() < MAX_BATCH_SERIES {
            spare.push(samples);
        }
        Ok(())
    }

    fn decode(&self, positions: Range<usize>) -> Result<Vec<DecodedSamples>> {
        let mut found = self.take_buffers(positions.len());
        for file in &self.files {
            file.decode(&mut DecodeTarget { positions: positions.clone(), series: &mut found })?;
        }
        Ok(found)
    }

    /// Returns `n` empty buffers, reusing spare ones where available.
    fn take_buffers(&self, n: usize) -> Vec<DecodedSamples> {
        let mut spare = self.spare.lock();
        let kept = spare.len().saturating_sub(n);
        let mut series = spare.split_off(kept);
        series.resize_with(n, DecodedSamples::default);
        series
    }

    /// Heap bytes held, with one batch decoded.
    fn heap_bytes(&self) -> usize {
        let files: usize = self.files.iter().map(PackedFile::heap_bytes).sum();
        files + 8 * self.batch_starts.capacity() + self.largest_batch_bytes
    }
}

fn striped_batch_series(series_bytes: &[usize]) -> usize {
    let longest = series_bytes.iter().max().map_or(0, |bytes| bytes / FLOAT_BYTES);
    (STRIPED_BATCH_SAMPLES / longest.max(1)).clamp(MIN_BATCH_SERIES, MAX_BATCH_SERIES)
}

/// Returns the index of the first series of each batch. A batch ends after [`MAX_BATCH_SERIES`] series, or at a page
/// boundary after `min_series`. Only the pages of each plan's first column are examined. A series without data
/// in that column never starts a batch, so a batch can exceed the maximum; `split_large_batches` corrects that.
fn batch_starts(files: &[PackedFile], min_series: usize) -> Vec<usize> {
    let mut starts = vec![0];
    let (mut start, mut last_page) = (0, None);
    for (plan_index, (file, plan)) in files.iter().flat_map(|f| f.plans.iter().map(move |p| (f, p))).enumerate() {
        for (hit, page) in plan.pages(&file.rows.file) {
            let new_page = last_page.replace((plan_index, page)) != Some((plan_index, page));
            // A later row group can hold another slice of an earlier series, so `series_index` can be below `start`.
            if hit.series_index > start
                && (new_page && hit.series_index - start >= min_series || hit.series_index - start >= MAX_BATCH_SERIES)
            {
                start = hit.series_index;
                starts.push(start);
            }
        }
    }
    starts
}

/// Splits batches of more than [`MAX_BATCH_SERIES`] series. `batch_starts` can return such batches.
fn split_large_batches(starts: &[usize], series_count: usize) -> Vec<usize> {
    let ends = starts.iter().skip(1).copied().chain([series_count.max(1)]);
    starts.iter().zip(ends).flat_map(|(start, end)| (*start..end).step_by(MAX_BATCH_SERIES)).collect()
}

/// Estimates the decoded size of each series.
fn decoded_bytes(files: &[PackedFile], series_count: usize) -> Vec<usize> {
    let mut bytes = vec![0; series_count];
    for (file, plan) in files.iter().flat_map(|file| file.plans.iter().map(move |plan| (file, plan))) {
        let sample_bytes = FLOAT_BYTES + plan.histogram_bytes();
        for hit in plan.hits() {
            bytes[hit.series_index] += sample_bytes * file.timelines.selected_len(hit.timeline);
        }
    }
    bytes
}

/// Splits batches of several series that take more than `max_bytes`.
fn split_heavy_batches(starts: &[usize], series_bytes: &[usize], max_bytes: usize) -> Vec<usize> {
    let (mut split, mut total) = (vec![0], 0);
    for (at, bytes) in series_bytes.iter().enumerate() {
        if at > 0 && (total + *bytes > max_bytes || starts.binary_search(&at).is_ok()) {
            split.push(at);
            total = 0;
        }
        total += *bytes;
    }
    split
}

/// A series whose samples are still packed; its clones yield the same samples.
#[derive(Clone)]
pub struct PackedSeries {
    pub labels: Labels,
    /// [`series_hash`](metrolith_model::labels::series_hash) of tenant and labels.
    pub hash: u64,
    /// A time range that contains all of the series' samples.
    pub span: TimeRange,
    /// Deleted time ranges.
    hidden: Option<Arc<TimeRanges>>,
    packed: Arc<PackedSelection>,
    at: Place,
}

/// The indexes of a series and of its batch in a selection.
#[derive(Clone, Copy)]
struct Place {
    series: u32,
    batch: u32,
}

impl PackedSeries {
    /// Returns the selected series that may have samples; `describe` maps a series index to its labels, its hash
    /// and its hidden ranges.
    pub(crate) fn all(
        packed: PackedSelection,
        describe: impl Fn(usize) -> (Labels, u64, Option<Arc<TimeRanges>>),
    ) -> Vec<Self> {
        let spans = packed.spans();
        let packed = Arc::new(packed);
        let mut all = Vec::with_capacity(spans.iter().flatten().count());
        for batch in 0..packed.batch_starts.len() {
            for series in packed.positions(batch) {
                let Some(span) = spans[series] else { continue };
                let (labels, hash, hidden) = describe(series);
                let at = Place { series: series as u32, batch: batch as u32 };
                all.push(Self { labels, hash, span, hidden, packed: Arc::clone(&packed), at });
            }
        }
        all
    }

    /// Decodes the samples. The rest of the batch is decoded too, and cached until it is consumed.
    pub fn samples(self) -> Result<Columns> {
        let mut out = Columns::default();
        self.append_to(&mut out)?;
        Ok(out)
    }

    /// Like [`PackedSeries::samples`], but appends to `out`. The samples in `out` must be older than the appended ones.
    pub fn append_to(self, out: &mut Columns) -> Result<()> {
        let Some(hidden) = &self.hidden else { return self.packed.take(self.at, |samples| samples.move_to(out)) };
        let mut all = Columns::default();
        self.packed.take(self.at, |samples| samples.move_to(&mut all))?;
        out.append_where(&all, |t| !hidden.contains(t));
        Ok(())
    }

    /// Whether [`PackedSeries::append_runs`] can decode the series: it has only histograms, and none is deleted.
    pub fn has_runs(&self) -> bool {
        let mut of_floats = self.packed.files.iter().filter(|file| file.kind != FileKind::Histograms);
        let at = self.at.series as usize;
        self.selection_has_histograms()
            && self.hidden.is_none()
            && of_floats.all(|file| file.timeline_ids(at..at + 1).next().is_none())
    }

    /// Like [`PackedSeries::append_to`], for a series that [has runs](PackedSeries::has_runs). Also appends the pages
    /// that a writer can copy.
    pub fn append_runs(self, runs: &mut HistogramRuns, pages: &mut Vec<CountsPage>) -> Result<()> {
        assert!(self.has_runs(), "BUG: floats or deleted samples are read as runs of histograms");
        self.packed.take(self.at, |samples| {
            if let Some(histograms) = &mut samples.histograms {
                runs.append(&mut histograms.runs);
                pages.append(&mut histograms.pages);
            }
        })
    }

    /// Whether the block has native histograms of any selected series in the range.
    pub fn selection_has_histograms(&self) -> bool {
        self.packed.files.iter().any(PackedFile::has_histograms)
    }

    /// Returns the index of this series' batch; the series of a batch are decoded together.
    pub fn batch(&self) -> usize {
        self.at.batch as usize
    }

    /// Number of batches that are decoded but not fully consumed.
    #[cfg(test)]
    pub(crate) fn open_batches(&self) -> usize {
        self.packed.open.lock().len()
    }

    /// Heap bytes shared by all series of the selection when they are consumed in block order.
    pub fn shared_bytes(&self) -> usize {
        self.packed.heap_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_visits_only_the_slices_of_its_range_of_series() {
        let index = PlanIndex::new(vec![(2, 9), (0, 5), (10, 12), (15, 19), (11, 14), (30, 39)]);
        let found = [0..1, 6..8, 9..11, 13..14, 20..30, 39..50].map(|positions| index.around(&positions));
        assert_eq!(found, [0..2, 0..2, 0..3, 3..5, 5..5, 5..6]);
    }

    #[test]
    fn no_batch_exceeds_the_maximum() {
        const MAX: usize = MAX_BATCH_SERIES;
        assert_eq!(split_large_batches(&[0], 0), [0]);
        assert_eq!(split_large_batches(&[0, 9], 9 + MAX), [0, 9]);
        assert_eq!(split_large_batches(&[0, MAX + 1], 2 * MAX + 2), [0, MAX, MAX + 1, 2 * MAX + 1]);
        assert_eq!(split_heavy_batches(&[0, 4], &[9, 2, 3, 1, 1, 1], 5), [0, 1, 3, 4]);
    }
}
