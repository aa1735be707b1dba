//! Groups the head and block data of one selection by series.
//!
//! *Terms:* a *decode batch* is a set of series that a block decodes together, so one thread should read them. A run's
//! *rank* is its epoch and flush sequence number, which give the order in which runs were committed.
//!
//! *Invariants:* each label set appears once, with all its runs. A *run* is the samples of one series in one head or
//! block. Series are found by the hash that heads and blocks share, and their labels are compared only if that is equal.
//!
//! *Not here:* which heads and blocks are read (`select`), resolving duplicate timestamps (`merge`).

use hashbrown::HashTable;

use super::interleave::interleaved;
use super::merge::{CommitOrder, SampleRun, SampleRuns, merge};
use crate::error::storage_error;
use metrolith_catalog::store::catalog::Block;
use metrolith_model::chunk::ChunkCursor;
use metrolith_model::error::{Error, HasKind};
use metrolith_model::histogram::runs::HistogramRuns;
use metrolith_model::hours::{self, Summary, is_in_tail};
use metrolith_model::label_ranks::arrange;
use metrolith_model::work_limit;
use metrolith_model::{Columns, Labels, TimeRanges};
use metrolith_promql::source::{SampleCursor, SelectedSeries};
use metrolith_storage::block::ranks::label_and_block_order;
use metrolith_storage::block::{PackedHours, PackedSeries};
use metrolith_storage::head::HeadSeries;

/// Overhead of a series with one run, excluding the run's data: its entries in the lists that collect and sort it.
pub const SERIES_BYTES: usize = size_of::<CollectedSeries>() + 3 * size_of::<SelectedSeries>();

/// Number of low bits in a decode batch number that identify the batch within its block.
const BLOCK_SHIFT: u32 = 20;

/// Accumulates series and their sample runs.
#[derive(Default)]
pub struct SeriesCollector {
    series: Vec<CollectedSeries>,
    /// Epoch of the first head added.
    epoch: Option<u64>,
    /// The hashes and positions of the first `index.len()` series. The others are added once they might recur.
    index: HashTable<(u64, u32)>,
    /// The positions of each block's series, in block order.
    orders: Vec<Vec<u32>>,
    /// Whether any added block may have native histograms of a selected series.
    pub has_histograms: bool,
    /// The stored hourly summaries of each series in time order, indexed like `series`. `None` without summaries.
    hours: Option<Vec<Vec<PackedHours>>>,
}

struct CollectedSeries {
    labels: Labels,
    hash: u64,
    runs: SampleRuns,
    /// Decode batch of the series in its first block.
    batch: u32,
}

impl SeriesCollector {
    /// Creates a collector with the series of each head, given with its epoch.
    pub(crate) fn with_heads(heads: Vec<(u64, Vec<HeadSeries>)>) -> Self {
        let series = Vec::with_capacity(heads.iter().map(|(_, series)| series.len()).sum());
        let mut collector = Self { series, ..Self::default() };
        heads.into_iter().for_each(|(epoch, series)| collector.add_head(epoch, series));
        collector
    }

    /// Adds the series of a shard's head. All heads must be added before any block.
    pub fn add_head(&mut self, epoch: u64, head_series: Vec<HeadSeries>) {
        // No series is in two heads of an epoch.
        if *self.epoch.get_or_insert(epoch) != epoch || !self.index.is_empty() {
            self.index_all();
        }
        for series in head_series {
            let (hash, range) = (series.hash, series.bounds());
            let (labels, cursor) = series.into_parts();
            let position = self.position_of(hash, &labels);
            // Head samples were committed after all of the shard's samples in blocks.
            let run =
                SampleRun { rank: (epoch, Block::HEAD_SEQUENCE), range, cursor: Box::new(HeadSampleCursor(cursor)) };
            self.series[position].runs.push(run);
        }
    }

    /// Makes the series so far known to [`Self::position_of`]. Those of one head or block are distinct, so the last
    /// one's are never indexed, and a selection from a single block needs no index.
    fn index_all(&mut self) {
        let known = self.index.len();
        self.index.reserve(self.series.len() - known, |(hash, _)| spread(*hash));
        for (position, series) in (known as u32..).zip(&self.series[known..]) {
            self.index.insert_unique(spread(series.hash), (series.hash, position), |(hash, _)| spread(*hash));
        }
    }

    /// Finds an indexed series, or adds a new one.
    fn position_of(&mut self, hash: u64, labels: &Labels) -> usize {
        let is_same = |(other, at): &(u64, u32)| *other == hash && self.series[*at as usize].labels == *labels;
        if let Some((_, position)) = self.index.find(spread(hash), is_same) {
            return *position as usize;
        }
        self.series.push(CollectedSeries { labels: labels.clone(), hash, runs: SampleRuns::new(), batch: 0 });
        self.series.len() - 1
    }

    fn begin_block(&mut self, series: usize) {
        self.index_all();
        self.orders.push(Vec::with_capacity(series));
    }

    /// Like [`Self::position_of`], for the next series of the current block.
    fn next_in_block(&mut self, hash: u64, labels: &Labels, batch: usize) -> usize {
        let (position, blocks) = (self.position_of(hash, labels), self.orders.len());
        self.orders[blocks - 1].push(position as u32);
        if self.series[position].batch == 0 {
            // Batch numbers are only compared for equality. They differ between blocks until the high bits wrap.
            self.series[position].batch = ((blocks as u32) << BLOCK_SHIFT).wrapping_add(batch as u32).max(1);
        }
        position
    }

    /// `series` must be in block order.
    pub fn add_block(&mut self, rank: CommitOrder, series: Vec<PackedSeries>) {
        self.has_histograms |= series.first().is_some_and(PackedSeries::selection_has_histograms);
        self.begin_block(series.len());
        for mut packed in series {
            let position = self.next_in_block(packed.hash, &packed.labels, packed.batch());
            let series = &mut self.series[position];
            if !series.runs.is_empty() {
                // Free this block's copy of the labels.
                packed.labels = series.labels.clone();
            }
            series.runs.push(SampleRun { rank, range: packed.span, cursor: Box::new(BlockSampleCursor(Some(packed))) });
        }
    }

    /// Adds the hourly summaries of `rollups`, which must be ordered oldest first. After this call, the cursor of every
    /// series returns `true` from `read_hours`, even if the series has no stored summary.
    pub fn add_hours(&mut self, rollups: Vec<Vec<PackedHours>>) {
        let mut by_position: Vec<Vec<PackedHours>> = Vec::new();
        for rollup in rollups {
            self.begin_block(rollup.len());
            for packed in rollup {
                self.has_histograms |= packed.has_histograms;
                let position = self.next_in_block(packed.hash, &packed.labels, packed.batch);
                by_position.resize_with(by_position.len().max(position + 1), Vec::new);
                by_position[position].push(packed);
            }
        }
        self.hours = Some(by_position);
    }

    /// Adds the samples that a rollup keeps of its hours with histograms, and all its tails if `with_tails`. The hours
    /// must have been added.
    pub(crate) fn add_key_samples(&mut self, rank: CommitOrder, series: Vec<PackedSeries>, with_tails: bool) {
        self.begin_block(series.len());
        for packed in series {
            let (position, range) = (self.next_in_block(packed.hash, &packed.labels, packed.batch()), packed.span);
            let stored = self.hours.iter().filter_map(|all| all.get(position)).flatten();
            let hours = stored.filter(|hours| hours.has_histograms && hours.span().overlaps(&range)).cloned().collect();
            let cursor = Box::new(KeySampleCursor { samples: Some(packed), hours, with_tails });
            self.series[position].runs.push(SampleRun { rank, range, cursor });
        }
    }

    /// Returns all series in label order, each with one cursor over its runs.
    pub fn into_sorted(self) -> Vec<SelectedSeries> {
        sorted(self.into_unsorted())
    }

    /// Like [`Self::into_sorted`], in an order that reads each block from its start to its end.
    pub fn into_reading_order(self) -> Vec<SelectedSeries> {
        let order = interleaved(&self.orders, self.series.len());
        let series = self.into_unsorted();
        if order.is_sorted() { series } else { arrange(series, &order) }
    }

    fn into_unsorted(self) -> Vec<SelectedSeries> {
        let mut hours = self.hours.map(Vec::into_iter);
        let to_selected = |collected: CollectedSeries| SelectedSeries {
            labels: collected.labels,
            place: 0,
            batch: collected.batch,
            cursor: match &mut hours {
                Some(hours) => {
                    Box::new(HoursCursor { samples: merge(collected.runs), hours: hours.next().unwrap_or_default() })
                }
                None => merge(collected.runs),
            },
        };
        self.series.into_iter().map(to_selected).collect()
    }
}

/// Shards go by the high bits of a series' hash, and a table tells its entries apart by the same bits.
fn spread(hash: u64) -> u64 {
    hash.rotate_left(32)
}

/// Converts a series that is in one head only.
pub(crate) fn of_head(series: HeadSeries) -> SelectedSeries {
    let (labels, cursor) = series.into_parts();
    SelectedSeries { labels, place: 0, batch: 0, cursor: Box::new(HeadSampleCursor(cursor)) }
}

/// Converts series that need no order. Each must be in one head only.
pub fn in_any_order(heads: Vec<Vec<HeadSeries>>) -> Vec<SelectedSeries> {
    let mut all = Vec::with_capacity(heads.iter().map(Vec::len).sum());
    heads.into_iter().for_each(|series| all.extend(series.into_iter().map(of_head)));
    all
}

/// Sorts series by labels, and sets each one's `place` to its position in the sort order of blocks, in which they are
/// cheapest to read.
pub(crate) fn sorted(mut series: Vec<SelectedSeries>) -> Vec<SelectedSeries> {
    if series.len() < 2 {
        return series;
    }
    let (label_order, block_order) = label_and_block_order(&series.iter().map(|s| &s.labels).collect::<Vec<_>>());
    for (place, at) in (0u32..).zip(block_order) {
        series[at as usize].place = place;
    }
    arrange(series, &label_order)
}

/// Adapts a head cursor to the engine's error type.
pub(crate) struct HeadSampleCursor(pub(crate) ChunkCursor);

impl SampleCursor for HeadSampleCursor {
    fn next(&mut self, out: &mut Columns) -> Result<bool, Error> {
        self.0.next(out).map_err(|e| Error::new(e.kind(), e.to_string())).inspect(|_| work_limit::spend(out.len()))
    }

    fn read_into(&mut self, out: &mut Columns, _: &mut Columns) -> Result<(), Error> {
        self.0
            .read_into(out)
            .map_err(|e| Error::new(e.kind(), e.to_string()))
            .inspect(|()| work_limit::spend(out.len()))
    }

    fn has_runs(&self) -> bool {
        self.0.has_runs()
    }

    fn read_runs(&mut self, out: &mut HistogramRuns) -> Result<(), Error> {
        work_limit::spend(self.0.samples());
        self.0.read_runs(out).map_err(|e| Error::new(e.kind(), e.to_string()))
    }

    fn prefetch(&self) {
        self.0.prefetch();
    }

    fn fork(&self) -> Box<dyn SampleCursor> {
        Box::new(Self(self.0.clone()))
    }
}

/// A series' stored hourly summaries, and the raw samples that the summaries cannot replace.
struct HoursCursor {
    samples: Box<dyn SampleCursor>,
    hours: Vec<PackedHours>,
}

impl SampleCursor for HoursCursor {
    fn next(&mut self, out: &mut Columns) -> Result<bool, Error> {
        self.samples.next(out)
    }

    fn read_into(&mut self, out: &mut Columns, scratch: &mut Columns) -> Result<(), Error> {
        self.samples.read_into(out, scratch)
    }

    fn read_hours(&mut self, out: &mut Vec<Summary>) -> Result<bool, Error> {
        for packed in self.hours.drain(..) {
            if out.last().is_none_or(|last| last.last_t < hours::whole_hours(packed.span()).start) {
                packed.append_to(out).map_err(storage_error)?;
                continue;
            }
            // An imported rollup may lie within another one.
            let (earlier, mut added) = (std::mem::take(out), Vec::new());
            packed.append_to(&mut added).map_err(storage_error)?;
            hours::merge(&added, &earlier, out);
        }
        Ok(true)
    }

    fn fork(&self) -> Box<dyn SampleCursor> {
        Box::new(Self { samples: self.samples.fork(), hours: self.hours.clone() })
    }
}

/// A series' samples in one block, all decoded on the first read.
struct BlockSampleCursor(Option<PackedSeries>);

impl SampleCursor for BlockSampleCursor {
    fn next(&mut self, out: &mut Columns) -> Result<bool, Error> {
        out.clear();
        if let Some(packed) = self.0.take() {
            packed.append_to(out).map_err(storage_error)?;
        }
        Ok(!out.is_empty())
    }

    fn read_into(&mut self, out: &mut Columns, _: &mut Columns) -> Result<(), Error> {
        self.0.take().map_or(Ok(()), |packed| packed.append_to(out).map_err(storage_error))
    }

    fn has_runs(&self) -> bool {
        self.0.as_ref().is_some_and(PackedSeries::has_runs)
    }

    fn read_runs(&mut self, out: &mut HistogramRuns) -> Result<(), Error> {
        self.0.take().map_or(Ok(()), |packed| packed.append_runs(out, &mut Vec::new()).map_err(storage_error))
    }

    fn fork(&self) -> Box<dyn SampleCursor> {
        Box::new(Self(self.0.clone()))
    }
}

/// A series' key samples in one rollup. It skips what is left of an hour that a delete has removed, which would pass
/// for the whole hour.
#[derive(Clone)]
struct KeySampleCursor {
    samples: Option<PackedSeries>,
    hours: Vec<PackedHours>,
    with_tails: bool,
}

impl SampleCursor for KeySampleCursor {
    fn next(&mut self, out: &mut Columns) -> Result<bool, Error> {
        out.clear();
        if let Some(packed) = self.samples.take() {
            let times: TimeRanges = self.hours.iter().flat_map(PackedHours::histogram_times).collect();
            let is_wanted = |t: i64| (self.with_tails && is_in_tail(t)) || times.contains(t);
            out.append_where(&packed.samples().map_err(storage_error)?, is_wanted);
        }
        Ok(!out.is_empty())
    }

    fn fork(&self) -> Box<dyn SampleCursor> {
        Box::new(self.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::labels::series_hash;
    use metrolith_model::{Matcher, TenantId, TimeRange};
    use metrolith_storage::head::{Head, HeadOptions};

    fn head(samples: &[(&str, i64, f64)]) -> Vec<HeadSeries> {
        let (mut head, tenant) = (Head::new(HeadOptions::default(), 0), TenantId::anonymous());
        for (name, t, v) in samples {
            let labels = Labels::from_pairs([("__name__", *name)]);
            let hash = series_hash(tenant.as_str(), labels.canonical());
            let id = head.get_or_create(&tenant, hash, labels.canonical());
            head.append_float(id, *t, *v, 0, i64::MAX);
        }
        head.select(&tenant, &[Matcher::equal("", "")], TimeRange::all())
    }

    #[test]
    fn series_whose_hashes_collide_stay_apart() {
        let mut collector = SeriesCollector::default();
        for (epoch, samples) in [(1, [("a", 1, 1.0), ("b", 1, 2.0)]), (2, [("b", 2, 3.0), ("c", 2, 4.0)])] {
            let mut series = head(&samples);
            series.iter_mut().for_each(|series| series.hash = 7);
            collector.add_head(epoch, series);
        }
        let read = |mut series: SelectedSeries| {
            let mut all = Columns::default();
            series.cursor.read_into(&mut all, &mut Columns::default()).unwrap();
            format!("{} {:?}", series.labels, all.values)
        };
        let found = Vec::from_iter(collector.into_reading_order().into_iter().map(read));
        assert_eq!(found, ["a [1.0]", "b [2.0, 3.0]", "c [4.0]"]);
    }

    #[test]
    fn a_series_in_two_epochs_is_merged() {
        let mut collector = SeriesCollector::default();
        collector.add_head(1, head(&[("both", 1, 1.0), ("both", 3, 3.0), ("old", 1, 1.0)]));
        collector.add_head(2, head(&[("both", 2, 2.0), ("both", 3, -3.0), ("new", 1, 1.0)]));
        let mut actual = Vec::new();
        for mut series in collector.into_sorted() {
            let (mut all, mut scratch) = (Columns::default(), Columns::default());
            series.cursor.read_into(&mut all, &mut scratch).unwrap();
            actual.push((series.labels.metric().to_owned(), all.timestamps, all.values));
        }
        let single_sample_series = |name: &str| (name.to_owned(), vec![1], vec![1.0]);
        assert_eq!(
            actual,
            [
                ("both".to_owned(), vec![1, 2, 3], vec![1.0, 2.0, 3.0]),
                single_sample_series("new"),
                single_sample_series("old")
            ]
        );
    }
}
