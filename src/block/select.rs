//! Locates, fetches and decodes the samples of selected series.
//!
//! *Terms:*
//! - *hit*: a row of a selected series that overlaps the time range.
//! - *plan*: the hits in one row group and the columns to read for them.
//!
//! *Flow:*
//! 1. Prune row groups by their statistics and find the hits in their directories.
//! 2. Fetch all required pages at once; they take a few bits per sample.
//! 3. Decode one batch of series at a time (`packed`).
//!
//! *Invariants:* the samples of a series are returned in time order, and only within the requested range.
//!
//! *Not here:* matching series (`index`).

use std::ops::Range;
use std::sync::Arc;

use parquet::file::statistics::Statistics;

use super::decimal::Decimal;
use super::directory::RowHit;
use super::fetch::{OpenFile, RowSet};
use super::packed::{DecodedSamples, PackedFile, PackedSelection, PackedSeries};
use super::pages::{ListColumn, ListKind, RowValues};
use super::reader::{BlockReader, BlockSeries, RowsFile};
use super::schema::Kind;
use super::sparse::SparseFile;
use super::timeline_view::{TimelineView, TimelineViews};
use super::{Result, histograms};
use crate::model::{Columns, Histogram, STALE_NAN_BITS, Sight, TimeRange};

/// A callback that receives the number of bytes about to be allocated and may reject them.
pub type Admit<'a> = dyn Fn(usize) -> Result<()> + Send + Sync + 'a;

impl BlockReader {
    /// Reads the samples in `range` of the given series (ascending row numbers), omitting empty series.
    pub(crate) async fn read_series(&self, wanted: &[u32], range: TimeRange) -> Result<Vec<BlockSeries>> {
        let mut found = Vec::with_capacity(wanted.len());
        for series in self.pack_series(wanted, range.into(), &|_| Ok(())).await? {
            let (labels, hash) = (series.labels.clone(), series.hash);
            let samples = series.samples()?;
            if !samples.is_empty() {
                found.push(BlockSeries { labels, hash, samples });
            }
        }
        Ok(found)
    }

    /// Fetches the samples that `sight` selects from the given series (ascending row numbers). Calls `admit` before
    /// allocating memory.
    pub(crate) async fn pack_series(
        &self,
        wanted: &[u32],
        sight: Sight,
        admit: &Admit<'_>,
    ) -> Result<Vec<PackedSeries>> {
        admit(wanted.iter().map(|row| size_of::<PackedSeries>() + self.index.label_bytes(*row)).sum())?;
        let pack = async |file: &Option<Arc<RowsFile>>, kind| match file {
            Some(file) => self.pack_file(file, kind, wanted, sight, admit).await.map(Some),
            None => Ok(None),
        };
        let files = [pack(&self.samples, Kind::Samples).await?, pack(&self.histograms, Kind::Histograms).await?];
        let packed = PackedSelection::new(files.into_iter().flatten().collect(), wanted.len(), sight.range);
        Ok(PackedSeries::all(packed, |at| (self.index.labels(wanted[at]), self.index.hash(wanted[at]))))
    }

    async fn pack_file(
        &self,
        rows: &Arc<RowsFile>,
        kind: Kind,
        wanted: &[u32],
        mut sight: Sight,
        admit: &Admit<'_>,
    ) -> Result<PackedFile> {
        if kind == Kind::Histograms {
            // A counter reset hint refers to the preceding histogram, so none may be skipped.
            sight.windows = None;
        }
        let range = sight.range;
        let bounds = wanted.first().zip(wanted.last());
        let may_hold = |group: &usize| {
            bounds.is_some_and(|(first, last)| group_overlaps(&rows.file, *group, (*first, *last), range))
        };
        let groups: Vec<usize> = (0..rows.groups()).filter(may_hold).collect();
        rows.load(&groups).await?;
        let mut plans = Vec::new();
        let mut byte_ranges = Vec::new();
        for group in groups {
            let hits = rows.directory(group).map(|d| d.hits(wanted, range)).unwrap_or_default();
            if !hits.is_empty() {
                let plan = RowGroupPlan::new(&rows.file, group, kind, hits);
                plan.ranges(&rows.file, &mut byte_ranges)?;
                plans.push(plan);
            }
        }
        let ids = plans.iter().flat_map(|p| p.hits.iter().map(|h| h.timeline)).collect();
        let timelines = self.read_timelines(&rows.file, ids, &sight).await?;
        admit(byte_ranges.iter().map(|r| r.end.saturating_sub(r.start) as usize).sum())?;
        let bytes = rows.file.fetch(byte_ranges).await?;
        Ok(PackedFile { rows: Arc::clone(rows), plans, bytes, timelines })
    }
}

/// Whether a row group's statistics overlap the series id range and time range. Missing statistics count as
/// overlapping.
fn group_overlaps(file: &OpenFile, group: usize, (first, last): (u32, u32), range: TimeRange) -> bool {
    let bounds = |column: &str| {
        let metadata = file.footer().row_group(group);
        let found = metadata.columns().iter().find(|c| c.column_path().parts().first().is_some_and(|p| p == column))?;
        match found.statistics()? {
            Statistics::Int32(s) => Some((i64::from(*s.min_opt()?), i64::from(*s.max_opt()?))),
            Statistics::Int64(s) => Some((*s.min_opt()?, *s.max_opt()?)),
            _ => None,
        }
    };
    let series = bounds("series_id").is_none_or(|(lo, hi)| lo <= i64::from(last) && i64::from(first) <= hi);
    let from = bounds("min_ts").is_none_or(|(lo, _)| lo <= range.end);
    series && from && bounds("max_ts").is_none_or(|(_, hi)| range.start <= hi)
}

/// The rows and columns to read from one row group.
pub(crate) struct RowGroupPlan {
    group: usize,
    /// Sorted by row, and therefore by index among the selected series.
    hits: Vec<RowHit>,
    /// The columns to read, each with the ascending indexes of the hits that have data in it.
    columns: Vec<(&'static str, Vec<usize>)>,
}

/// Output buffers for a contiguous range of the selected series.
pub(crate) struct DecodeTarget<'a> {
    pub(crate) positions: Range<usize>,
    /// The samples decoded so far, one entry per position.
    pub(crate) series: &'a mut [DecodedSamples],
}

impl DecodeTarget<'_> {
    fn samples_mut(&mut self, hit: &RowHit) -> &mut DecodedSamples {
        &mut self.series[hit.series_index - self.positions.start]
    }
}

impl RowGroupPlan {
    fn new(file: &OpenFile, group: usize, kind: Kind, hits: Vec<RowHit>) -> Self {
        let which = |keep: &dyn Fn(&RowHit) -> bool| -> Vec<usize> {
            hits.iter().enumerate().filter(|(_, h)| keep(h)).map(|(i, _)| i).collect()
        };
        let mut columns = match kind {
            Kind::Histograms => vec![("histogram", which(&|_| true))],
            _ => vec![("value_i", which(&|h| h.decimal.is_some())), ("value_f", which(&|h| h.decimal.is_none()))],
        };
        if has_created(file, group) {
            columns.push(("created", which(&|_| true)));
        }
        columns.retain(|(_, hits)| !hits.is_empty());
        Self { group, hits, columns }
    }

    pub(crate) fn hits(&self) -> &[RowHit] {
        &self.hits
    }

    /// Returns each hit of the first column with the number of the page that holds it.
    pub(crate) fn pages<'a>(&'a self, file: &'a OpenFile) -> impl Iterator<Item = (&'a RowHit, usize)> {
        let first = self.columns.first();
        let pages = first.map(|(name, _)| file.page_starts(self.group, name)).unwrap_or_default();
        let hits = first.into_iter().flat_map(|(_, hits)| hits).map(|i| &self.hits[*i]);
        hits.map(move |hit| (hit, pages.partition_point(|start| *start <= i64::from(hit.row))))
    }

    fn rows(&self, hits: &[usize]) -> RowSet {
        RowSet::Some(hits.iter().map(|i| self.hits[*i].row).collect())
    }

    fn ranges(&self, file: &OpenFile, byte_ranges: &mut Vec<Range<u64>>) -> Result<()> {
        self.columns.iter().try_for_each(|(name, hits)| file.ranges(self.group, &[name], &self.rows(hits), byte_ranges))
    }

    /// Decodes the hits that belong to the series in `target`.
    pub(super) fn decode(
        &self,
        file: &OpenFile,
        bytes: &SparseFile,
        timelines: &TimelineViews,
        target: &mut DecodeTarget,
    ) -> Result<()> {
        let from = self.hits.partition_point(|h| h.series_index < target.positions.start);
        let to = self.hits.partition_point(|h| h.series_index < target.positions.end);
        let timelines: Option<Vec<&TimelineView>> =
            self.hits[from..to].iter().map(|h| timelines.get(&h.timeline)).collect();
        let timelines = timelines.ok_or_else(|| file.corrupt("rows refer to missing timelines"))?;
        // The offset of each hit's first sample in its series, needed for start timestamps, which are decoded last.
        let begins: Vec<usize> = self.hits[from..to].iter().map(|h| target.samples_mut(h).len()).collect();
        for (name, hits) in &self.columns {
            let hits = &hits[hits.partition_point(|i| *i < from)..hits.partition_point(|i| *i < to)];
            if hits.is_empty() {
                continue;
            }
            if let Some(kind) = ListKind::from_name(name) {
                self.decode_values(file, kind, hits, bytes, |hit| timelines[hit - from], target)?;
                continue;
            }
            let mut next = hits.iter();
            file.decode(bytes, self.group, &[name], &self.rows(hits), |batch| {
                let rows: Vec<usize> = next.by_ref().take(batch.num_rows()).copied().collect();
                let rows = rows.iter().map(|i| (&self.hits[*i], timelines[*i - from], begins[*i - from]));
                if *name == "histogram" {
                    for ((hit, timeline, _), row) in rows.zip(histograms::decode(batch)?) {
                        push_histograms(timeline, &row, &mut target.samples_mut(hit).columns)?;
                    }
                } else {
                    for ((hit, timeline, begin), starts) in rows.zip(histograms::decode_created(batch)?) {
                        push_starts(timeline, &starts, begin, &mut target.samples_mut(hit).columns)?;
                    }
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Decodes the rows of `hits` of a column of values.
    fn decode_values<'l>(
        &self,
        file: &OpenFile,
        kind: ListKind,
        hits: &[usize],
        bytes: &SparseFile,
        timeline: impl Fn(usize) -> &'l TimelineView,
        target: &mut DecodeTarget,
    ) -> Result<()> {
        let wanted: Vec<u32> = hits.iter().map(|i| self.hits[*i].row).collect();
        let read = |column: ListColumn| {
            column.read(bytes, &wanted, |i, row| {
                let hit = &self.hits[hits[i]];
                push_values(row, timeline(hits[i]), hit.decimal, target.samples_mut(hit))
            })
        };
        ListColumn::new(file, self.group, kind).and_then(read).map_err(|reason| file.corrupt(reason))
    }
}

/// Appends the selected values of a row.
fn push_values(
    mut row: RowValues<'_, '_>,
    timeline: &TimelineView,
    decimal: Option<Decimal>,
    decoded: &mut DecodedSamples,
) -> std::result::Result<(), String> {
    if row.len != timeline.len {
        return Err(format!("a row has {} values for {} timestamps", row.len, timeline.len));
    }
    if decoded.last().zip(timeline.timestamps.first()).is_some_and(|(last, first)| last >= *first) {
        return Err("rows of a series overlap in time".into());
    }
    decoded.timelines.push(Arc::clone(&timeline.timestamps));
    let out = &mut decoded.columns;
    out.values.reserve(timeline.timestamps.len());
    match decimal {
        Some(Decimal { scale: 0, mul: 1 }) | None => {
            take_runs(&mut row, &timeline.runs, &mut out.values, |n| n as f64)?
        }
        Some(decimal) => take_runs(&mut row, &timeline.runs, &mut out.values, |n| decimal.value(n))?,
    }
    if !out.starts.is_empty() {
        out.starts.resize(out.values.len(), 0);
    }
    Ok(())
}

/// Appends the values of a row at the indexes in `runs`, with nulls as stale markers, and skips the rest.
fn take_runs(
    row: &mut RowValues<'_, '_>,
    runs: &[Range<usize>],
    out: &mut Vec<f64>,
    convert: impl Fn(i64) -> f64,
) -> std::result::Result<(), String> {
    let (mut at, mut nulls) = (0, row.nulls);
    for run in runs {
        while at < run.end {
            // Find the end of the current stretch of only nulls or only non-nulls.
            let (end, null) = match nulls {
                [first, ..] if first.start <= at => (first.end, true),
                [first, ..] => (first.start, false),
                [] => (run.end, false),
            };
            let to = end.min(run.end);
            let from = run.start.clamp(at, to);
            if null {
                out.resize(out.len() + to - from, f64::from_bits(STALE_NAN_BITS));
                nulls = if end <= run.end { &nulls[1..] } else { nulls };
            } else {
                row.skip(from - at)?;
                row.take(to - from, out, &convert)?;
            }
            at = to;
        }
    }
    row.skip_rest()
}

/// Whether the row group may have start timestamps; false if its statistics show only nulls.
fn has_created(file: &OpenFile, group: usize) -> bool {
    let chunks = file.footer().row_group(group).columns();
    let found = chunks.iter().find(|c| c.column_path().parts().first().is_some_and(|p| p == "created"));
    found.is_some_and(|c| {
        c.statistics().and_then(Statistics::null_count_opt).is_none_or(|nulls| nulls != c.num_values().max(0) as u64)
    })
}

fn push_histograms(
    timeline: &TimelineView,
    row: &[Arc<Histogram>],
    out: &mut Columns,
) -> std::result::Result<(), String> {
    if row.len() != timeline.len {
        return Err(format!("a row has {} histograms for {} timestamps", row.len(), timeline.len));
    }
    if out.timestamps.last().zip(timeline.timestamps.first()).is_some_and(|(last, first)| last >= first) {
        return Err("rows of a series overlap in time".into());
    }
    for (t, h) in timeline.timestamps.iter().zip(timeline.runs.iter().flat_map(|run| &row[run.clone()])) {
        out.push_histogram(*t, Arc::clone(h));
    }
    Ok(())
}

fn push_starts(
    timeline: &TimelineView,
    starts: &[i64],
    begin: usize,
    out: &mut Columns,
) -> std::result::Result<(), String> {
    if starts.is_empty() || timeline.timestamps.is_empty() {
        return Ok(());
    }
    if starts.len() != timeline.len || out.values.len() != begin + timeline.timestamps.len() {
        return Err(format!("a row has {} start timestamps for {} timestamps", starts.len(), timeline.len));
    }
    out.starts.resize(begin, 0);
    timeline.runs.iter().for_each(|run| out.starts.extend_from_slice(&starts[run.clone()]));
    Ok(())
}
