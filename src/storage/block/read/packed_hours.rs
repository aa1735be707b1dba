//! Reads hourly summaries, which stay encoded until they are consumed.
//!
//! *Terms:* a *hit* is a selected row of the hours file, and a *batch* is up to two pages' worth of hits, decoded
//! together. An *hour timeline* holds the first timestamp, last timestamp and sample count of each hour; series can
//! share one. A row stores each field in one of three *forms*: as decimals, as doubles, or not at all, because it is
//! *implied* by the first value, last value and count. The field `lost` sums the values before counter resets.
//!
//! *Invariants:* only the pages of the requested aggregates are fetched. A reader that consumes the series in block
//! order holds one decoded batch at a time. An hour that a tombstone touches is left out as a whole.
//!
//! *Not here:* the layout (`hours`), samples (`packed`).

use std::ops::Range;
use std::sync::Arc;

use hashbrown::HashMap;
use parking_lot::Mutex;

use super::directory::RowHit;
use super::fetch::OpenFile;
use super::open::OpenBlock;
use super::open_pages::SelectedRows;
use super::rows_file::RowsFile;
use super::select::AllocationCheck;
use super::selector::SeriesRow;
use super::timeline_pages::{TimelinePages, required};
use crate::block::Result;
use crate::block::hours::{Field, Form, List, PAGE_ROWS};
use crate::block::parquet::pages::{ListColumn, ListKind, RowValues};
use crate::block::parquet::sparse::SparseFile;
use crate::block::schema::HOUR_TIMELINE_COLUMNS;
use metrolith_model::decimal::Decimal;
use metrolith_model::hours::{Aggregates, Summary};
use metrolith_model::spread::{STEPS, Spread};
use metrolith_model::{Columns, Labels, SampleSelection, TimeRange, TimeRanges};

/// A batch of striped rows takes a few from each page, which spreads the cost of finding it.
const MAX_BATCH_ROWS: usize = 2 * PAGE_ROWS;

/// The hours and summary fields to read. An hour is selected if `samples` selects the timestamp of its last sample.
#[derive(Debug, Clone, Copy)]
pub struct HourSelection {
    pub samples: SampleSelection,
    pub aggregates: Aggregates,
}

/// The selected part of an hour timeline.
struct HourTimeline {
    /// The number of hours in the full timeline.
    len: usize,
    /// The positions of the selected hours, ascending.
    positions: Vec<u32>,
    /// First and last timestamp and sample count of each selected hour. A count of 0 marks native histograms.
    hours: Vec<(i64, i64, u32)>,
    has_histograms: bool,
}

struct Batch {
    /// The Parquet row group.
    group: usize,
    /// The selected rows of the whole row group, for each of `FetchedHours::lists`.
    lists: Arc<[SelectedRows]>,
    /// A range of `FetchedHours::hits`.
    hits: Range<usize>,
    /// The decoded rows that are not yet consumed, each with its stored lists back to back.
    decoded: Mutex<Vec<Option<Vec<f64>>>>,
}

/// The encoded hours of the series selected from one block.
struct FetchedHours {
    rows: Arc<RowsFile>,
    bytes: SparseFile,
    /// The fields to decode. `First` and `Last` come first, because others may be implied by them.
    fields: Vec<Field>,
    /// The columns that may hold them, and last that of the spreads if they are wanted.
    lists: Vec<List>,
    timelines: HashMap<u32, HourTimeline>,
    hits: Vec<RowHit>,
    batches: Vec<Batch>,
}

/// A series whose hours are still packed; its clones yield the same hours.
#[derive(Clone)]
pub struct PackedHours {
    pub labels: Labels,
    /// Hash of tenant and labels.
    pub hash: u64,
    /// Whether any selected hour has native histograms.
    pub has_histograms: bool,
    /// The number of selected hours.
    pub len: usize,
    /// Series with the same number are decoded together.
    pub batch: usize,
    /// The time ranges that tombstones have deleted from this series.
    hidden: Option<Arc<TimeRanges>>,
    fetched: Arc<FetchedHours>,
    /// Index into `FetchedHours::hits`.
    at: usize,
}

/// A series of a rollup, fully decoded.
#[derive(Debug, Clone)]
pub struct RollupSeries {
    pub labels: Labels,
    /// The samples of the last five minutes of each hour.
    pub tails: Columns,
    pub hours: Vec<Summary>,
}

impl OpenBlock {
    /// Decodes the series `ids` of a rollup, in block order.
    pub async fn read_rollup(&self, ids: Range<u32>) -> Result<Vec<RollupSeries>> {
        let (rows, samples) = (self.rows_at(&Vec::from_iter(ids)).await?, SampleSelection::from(TimeRange::all()));
        let selection = HourSelection { samples, aggregates: Aggregates::ALL };
        let mut hours = self.fetch_hours(&rows, selection, &|_| Ok(())).await?.into_iter().peekable();
        let mut tails = self.fetch_series(&rows, samples, &|_| Ok(())).await?.into_iter().peekable();
        let mut found = Vec::with_capacity(rows.len());
        for SeriesRow { labels, .. } in rows {
            let mut series = RollupSeries { labels, tails: Columns::default(), hours: Vec::new() };
            if let Some(packed) = tails.next_if(|packed| packed.labels == series.labels) {
                packed.append_to(&mut series.tails)?;
            }
            if let Some(packed) = hours.next_if(|packed| packed.labels == series.labels) {
                packed.append_to(&mut series.hours)?;
            }
            found.push(series);
        }
        Ok(found)
    }

    /// Fetches the hours of the `wanted` series, which are in block order.
    #[metrolith_macros::boxed]
    pub async fn fetch_hours(
        &self,
        wanted: &[SeriesRow],
        selection: HourSelection,
        admit: &AllocationCheck<'_>,
    ) -> Result<Vec<PackedHours>> {
        let Some(rows) = self.hours.as_ref().filter(|_| !wanted.is_empty()) else { return Ok(Vec::new()) };
        admit(wanted.iter().map(|row| size_of::<(PackedHours, RowHit)>() + row.labels.heap_bytes()).sum())?;
        let (rows, groups) = rows.hits(&SeriesRow::ids(wanted), selection.samples.range).await?;
        admit(rows.file.page_index_bytes())?;
        let Aggregates { min, max, sum, lost, spread } = selection.aggregates;
        let fields = Field::ALL.into_iter().zip([true, true, min, max, sum, lost]);
        let fields: Vec<Field> = fields.filter_map(|(field, is_wanted)| is_wanted.then_some(field)).collect();
        let values = fields.iter().flat_map(|it| [Form::Decimals, Form::Doubles].map(|form| List::Values(*it, form)));
        let lists = Vec::from_iter(values.chain(spread.then_some(List::Spreads)));
        let (mut hits, mut batches, mut byte_ranges) = (Vec::new(), Vec::new(), Vec::new());
        for (group, in_group) in groups {
            let select = |list: &List| {
                let with_list = in_group.iter().filter(|hit| list.width_in(hit.forms) > 0);
                SelectedRows::new(with_list.map(|hit| hit.row).collect())
            };
            let selected: Arc<[SelectedRows]> = lists.iter().map(select).collect();
            for (list, wanted) in lists.iter().zip(selected.iter()).filter(|(_, wanted)| !wanted.is_empty()) {
                rows.file.ranges(group, &[list.name()], &wanted.row_set(), &mut byte_ranges)?;
                admit(wanted.heap_bytes(|| list_column(&rows.file, group, *list).map_or(0, |c| c.page_bytes())))?;
            }
            for page in split_into_batches(&in_group) {
                let (range, lists) = (hits.len()..hits.len() + page.len(), Arc::clone(&selected));
                batches.push(Batch { group, lists, hits: range, decoded: Mutex::default() });
                hits.extend_from_slice(page);
            }
        }
        admit(byte_ranges.iter().map(|range| range.end.saturating_sub(range.start) as usize).sum())?;
        let timelines = self.read_hour_timelines(&rows.file, &hits, &selection.samples, admit);
        let (timelines, bytes) = futures::try_join!(timelines, rows.file.fetch(byte_ranges))?;
        let longest = timelines.values().map(|timeline| timeline.hours.len()).max().unwrap_or(0);
        admit(MAX_BATCH_ROWS * longest * (fields.len() + STEPS * usize::from(spread)) * size_of::<f64>())?;
        let fetched = Arc::new(FetchedHours { rows, bytes, fields, lists, timelines, hits, batches });
        let positions =
            fetched.batches.iter().enumerate().flat_map(|(batch, b)| b.hits.clone().map(move |at| (batch, at)));
        let series = positions.filter_map(|(batch, at)| {
            let (row, timeline) =
                (&wanted[fetched.hits[at].series_index], fetched.timelines.get(&fetched.hits[at].timeline)?);
            let (labels, hidden) = (row.labels.clone(), row.hidden.clone());
            let (hash, has_histograms, len) = (row.hash, timeline.has_histograms, timeline.hours.len());
            Some(PackedHours { labels, hash, has_histograms, len, batch, hidden, fetched: Arc::clone(&fetched), at })
        });
        Ok(series.collect())
    }

    /// Reads the timelines of `hits`, which are rows of `referrer`.
    async fn read_hour_timelines(
        &self,
        referrer: &OpenFile,
        hits: &[RowHit],
        selection: &SampleSelection,
        admit: &AllocationCheck<'_>,
    ) -> Result<HashMap<u32, HourTimeline>> {
        let mut timelines = HashMap::new();
        if hits.is_empty() {
            return Ok(timelines);
        }
        let file = required(self.hour_timelines.as_deref(), referrer)?;
        let ids = hits.iter().map(|hit| hit.timeline).collect();
        let pages = TimelinePages::fetch(file, referrer, HOUR_TIMELINE_COLUMNS, ids, admit).await?;
        for page in 0..pages.len() {
            let decoded: Option<Vec<HourTimeline>> =
                pages.decode(page)?.into_iter().map(|lists| HourTimeline::new(lists, selection)).collect();
            let decoded = decoded.ok_or_else(|| file.corrupt("the hours of a timeline are inconsistent"))?;
            // A selected hour takes 28 bytes in its timeline: 24 in `hours` and 4 in `positions`.
            admit(decoded.iter().map(|timeline| 28 * timeline.hours.len()).sum())?;
            timelines.extend(pages.ids(page).iter().copied().zip(decoded));
        }
        Ok(timelines)
    }
}

impl HourTimeline {
    fn new([first, last, counts]: [Vec<i64>; 3], selection: &SampleSelection) -> Option<Self> {
        let len = last.len();
        let is_ordered = || (0..len).all(|i| first[i] <= last[i] && (i == 0 || last[i - 1] < first[i]));
        if first.len() != len || counts.len() != len || !is_ordered() {
            return None;
        }
        let positions: Vec<u32> = selection.runs(&last).into_iter().flatten().map(|at| at as u32).collect();
        let hour = |at: usize| Some((first[at], last[at], u32::try_from(counts[at]).ok()?));
        let hours: Vec<(i64, i64, u32)> = positions.iter().map(|at| hour(*at as usize)).collect::<Option<_>>()?;
        Some(Self { len, positions, has_histograms: hours.iter().any(|(.., count)| *count == 0), hours })
    }
}

fn list_column(file: &OpenFile, group: usize, list: List) -> std::result::Result<ListColumn, String> {
    let kind = if matches!(list, List::Values(_, Form::Doubles)) { ListKind::Doubles } else { ListKind::Decimals };
    ListColumn::named(file, group, list.name(), kind)
}

/// Divides the hits of a row group into batches: by page, unless stripes have put adjacent series on different pages.
fn split_into_batches(hits: &[RowHit]) -> Vec<&[RowHit]> {
    match hits.is_sorted_by_key(|hit| hit.row) {
        true => hits.chunk_by(|a, b| a.row as usize / PAGE_ROWS == b.row as usize / PAGE_ROWS).collect(),
        false => hits.chunks(MAX_BATCH_ROWS).collect(),
    }
}

impl FetchedHours {
    fn decode(&self, batch: &Batch) -> std::result::Result<Vec<Vec<f64>>, String> {
        let hits = &self.hits[batch.hits.clone()];
        let timelines: Option<Vec<&HourTimeline>> = hits.iter().map(|hit| self.timelines.get(&hit.timeline)).collect();
        let timelines = timelines.ok_or("rows refer to missing timelines")?;
        let mut rows: Vec<Vec<f64>> =
            timelines.iter().map(|timeline| Vec::with_capacity(timeline.hours.len() * self.fields.len())).collect();
        for (list, selected) in self.lists.iter().zip(batch.lists.iter()) {
            let with_list = (0..hits.len()).filter(|i| list.width_in(hits[*i].forms) > 0);
            let (indexes, numbers): (Vec<usize>, Vec<u32>) = with_list.map(|i| (i, hits[i].row)).unzip();
            if indexes.is_empty() {
                continue;
            }
            let column = list_column(&self.rows.file, batch.group, *list)?;
            selected.read(&column, &self.bytes, &numbers, |n, row| {
                let i = indexes[n];
                gather(row, *list, &hits[i], timelines[i], &mut rows[i])
            })?;
        }
        Ok(rows)
    }

    /// Appends the hours of a row, given its decoded lists.
    fn assemble(&self, hit: &RowHit, mut lists: &[f64], out: &mut Vec<Summary>) {
        let Some(timeline) = self.timelines.get(&hit.timeline).filter(|timeline| !timeline.hours.is_empty()) else {
            return;
        };
        let stored = Field::ALL.map(|field| {
            let is_stored = self.fields.contains(&field) && field.form_in(hit.forms) != Form::Implied;
            if is_stored { lists.split_off(..timeline.hours.len()).unwrap_or_default() } else { &[] }
        });
        // One pass sets the fields that rates need, because a second one would read all summaries again.
        let [first, last, .., lost] = stored;
        let start = out.len();
        out.extend(timeline.hours.iter().enumerate().map(|(i, &(first_t, last_t, count))| {
            let first = first.get(i).copied().unwrap_or(0.0);
            let (last, lost) = (last.get(i).copied().unwrap_or(first), lost.get(i).copied().unwrap_or(0.0));
            Summary { first_t, last_t, count, first, last, lost, ..Summary::default() }
        }));
        for field in [Field::Min, Field::Max, Field::Sum].into_iter().filter(|field| self.fields.contains(field)) {
            let hours = out[start..].iter_mut();
            match stored[field as usize] {
                [] => hours.for_each(|hour| *field.of(hour) = field.implied(hour)),
                values => hours.zip(values).for_each(|(hour, v)| *field.of(hour) = *v),
            }
        }
        // Only spreads are left.
        for (hour, counts) in out[start..].iter_mut().zip(lists.as_chunks::<STEPS>().0) {
            hour.spread = Spread(counts.map(|count| count as u16));
        }
    }
}

/// Appends the selected values of a row to `out`.
fn gather(
    mut row: RowValues<'_, '_>,
    list: List,
    hit: &RowHit,
    timeline: &HourTimeline,
    out: &mut Vec<f64>,
) -> std::result::Result<(), String> {
    if row.len != timeline.len * list.width_in(hit.forms) || !row.nulls.is_empty() {
        return Err(format!("a row has {} values for {} hours", row.len, timeline.len));
    }
    if list == List::Spreads {
        let positions = timeline.positions.iter().flat_map(|hour| hour * STEPS as u32..(hour + 1) * STEPS as u32);
        return row.gather(&Vec::from_iter(positions), out, |n| n as f64);
    }
    // A decimal is stored as the integer `n` and means `n * mul / 10^scale`. Plain integers need no scaling.
    match hit.decimal.filter(|decimal| *decimal != Decimal::INTEGER) {
        Some(decimal) => row.gather(&timeline.positions, out, |n| decimal.value(n)),
        None => row.gather(&timeline.positions, out, |n| n as f64),
    }
}

impl PackedHours {
    /// From the first to the last sample of the series in its rollup.
    pub fn span(&self) -> TimeRange {
        self.fetched.hits[self.at].span
    }

    /// The spans of the hours with native histograms. This decodes nothing.
    pub fn histogram_times(&self) -> impl Iterator<Item = TimeRange> {
        let timeline = self.fetched.timelines.get(&self.fetched.hits[self.at].timeline);
        let hours = timeline.into_iter().flat_map(|timeline| &timeline.hours).filter(|(.., count)| *count == 0);
        let spans = hours.map(|(first, last, _)| TimeRange::new(*first, *last));
        spans.filter(|span| self.hidden.as_ref().is_none_or(|hidden| !hidden.overlaps(*span)))
    }

    /// Appends the hours to `out`, which must end before them. The rest of the batch is decoded too, and cached until
    /// it is consumed.
    pub fn append_to(&self, out: &mut Vec<Summary>) -> Result<()> {
        let batch = &self.fetched.batches[self.batch];
        let (mut decoded, at) = (batch.decoded.lock(), self.at - batch.hits.start);
        if decoded.get(at).is_none_or(Option::is_none) {
            let rows = self.fetched.decode(batch).map_err(|reason| self.fetched.rows.file.corrupt(reason))?;
            *decoded = rows.into_iter().map(Some).collect();
        }
        let start = out.len();
        self.fetched.assemble(&self.fetched.hits[self.at], &decoded[at].take().unwrap_or_default(), out);
        if start > 0 && out.get(start).is_some_and(|first| first.first_t <= out[start - 1].last_t) {
            return Err(self.fetched.rows.file.corrupt("its hours overlap those of another rollup"));
        }
        if let Some(hidden) = &self.hidden {
            let hours = out.split_off(start);
            out.extend(hours.iter().filter(|hour| !hidden.overlaps(hour.span())));
        }
        Ok(())
    }
}
