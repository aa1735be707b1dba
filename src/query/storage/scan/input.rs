//! The inputs of a scan: cursors over the matching series of blocks, which advance together in block order.
//!
//! *Terms:* a row is *loaded* once its labels are known, and *fetched* once its pages are in memory. The *horizon* is
//! the position up to which every input has loaded all its rows.
//!
//! *Invariants:* the load or fetch of a batch loses no row if it fails, so it can be retried. An input that a partial
//! response skips stays closed until the next rewind.
//!
//! *Not here:* the size of batches (`scan`).

use std::sync::atomic::{AtomicUsize, Ordering};

use futures::TryFutureExt;

use super::lanes::{MIN_PARALLEL_ROWS, read_all};
use super::{Position, series_at_end};
use crate::error::storage_error;
use crate::jobs::charge::Charge;
use crate::storage::blocks::lacks_metric;
use crate::storage::gather::SERIES_BYTES;
use crate::storage::merge::CommitOrder;
use crate::storage::rollups::{BlockRead, BlockSelector, Content};
use metrolith_env::rng;
use metrolith_model::error::{Error, Kind};
use metrolith_model::{Labels, SeriesHashes, TimeRange};
use metrolith_promql::exec::helpers::Helpers;
use metrolith_storage::block::order::{self, Key};
use metrolith_storage::block::{self, OpenBlock, PackedHours, PackedSeries, SeriesCursor, SeriesRow};

/// The end of a batch is chosen among about this many rows per input.
const SAMPLED_ROWS: usize = 8;

/// The series that one input gives to a batch.
pub(super) enum Fetched {
    Samples(CommitOrder, Vec<PackedSeries>),
    /// The samples that a rollup keeps.
    Kept(CommitOrder, Vec<PackedSeries>),
    Hours(Vec<PackedHours>),
}

impl Fetched {
    pub(super) fn has_histograms(&self) -> bool {
        match self {
            Self::Samples(_, series) | Self::Kept(_, series) => {
                series.first().is_some_and(PackedSeries::selection_has_histograms)
            }
            Self::Hours(series) => series.iter().any(|series| series.has_histograms),
        }
    }

    fn series(&self) -> usize {
        match self {
            Self::Samples(_, series) | Self::Kept(_, series) => series.len(),
            Self::Hours(series) => series.len(),
        }
    }
}

/// The reads of those blocks whose index lists a candidate. Reads of hourly summaries precede reads of samples.
#[derive(Default)]
pub(super) struct Inputs<'a>(Vec<Input<'a>>);

struct Input<'a> {
    read: BlockRead,
    block: OpenBlock,
    /// All series that may match.
    candidates: SeriesCursor,
    /// The candidates that are not loaded yet; `None` if there are none.
    rest: Option<SeriesCursor>,
    /// Loaded, and not part of an earlier batch.
    rows: Vec<SeriesRow>,
    rows_charge: Charge<'a>,
}

impl<'a> Inputs<'a> {
    pub(super) async fn open(selector: &BlockSelector<'a>, mut reads: Vec<BlockRead>) -> Result<Self, Error> {
        reads.retain(|read| !lacks_metric(&read.block, &selector.matchers));
        let hours = reads.partition_point(BlockRead::is_hours);
        let opens: Vec<_> = reads.into_iter().map(|read| Input::open(selector, read)).collect();
        Ok(Self(read_all(opens, hours, None).await?))
    }

    fn hours(&self) -> usize {
        self.0.partition_point(|input| input.read.is_hours())
    }

    /// An upper bound on the rows that are not loaded yet.
    fn remaining(&self) -> usize {
        self.0.iter().map(Input::remaining).sum()
    }

    /// The candidates that each index has found. A small block has none, and adds little.
    fn indexed(&self) -> impl Iterator<Item = (TimeRange, u64)> + Clone {
        let indexed = self.0.iter().filter(|input| !input.block.is_scanned());
        indexed.map(|input| (input.read.block.tags.range, input.remaining() as u64))
    }

    pub(super) fn candidates_at_end(&self) -> u64 {
        series_at_end(self.indexed())
    }

    pub(super) fn indexed_rows(&self) -> usize {
        self.indexed().map(|(_, candidates)| candidates as usize).sum()
    }

    pub(super) fn rewind(&mut self) {
        for input in &mut self.0 {
            input.close();
            input.rest = Some(input.candidates.clone());
        }
    }

    /// Loads all rows, and fails as [`Kind::Limited`] after `max_rows`. The number of candidates cannot always tell
    /// that in advance: they may belong to other pieces, and in a small block all series are candidates.
    pub(super) async fn load_all(&mut self, selector: &BlockSelector<'a>, max_rows: usize) -> Result<(), Error> {
        let (hours, rows) = (self.hours(), AtomicUsize::new(0));
        let helpers = helpers_for(selector, self.remaining());
        let loads: Vec<_> =
            self.0.iter_mut().map(|input| input.load(selector, usize::MAX, Some((&rows, max_rows)))).collect();
        read_all(loads, hours, helpers).await.map(drop)
    }

    /// Fetches the loaded rows, and drops them.
    pub(super) async fn fetch_all(
        &mut self,
        selector: &BlockSelector<'a>,
        charge: &Charge<'a>,
    ) -> Result<Vec<Fetched>, Error> {
        let (hours, helpers) = (self.hours(), helpers_for(selector, self.rows_before(&Position::End)));
        let fetches: Vec<_> = self.0.iter_mut().map(|input| input.fetch_all(selector, charge)).collect();
        read_all(fetches, hours, helpers).await
    }

    /// Loads a batch of about `rows` rows, and returns its end. If `rows` is 1, that follows the first series.
    pub(super) async fn load(&mut self, selector: &BlockSelector<'a>, rows: usize) -> Result<Position, Error> {
        loop {
            let horizon = self.horizon();
            if self.rows_before(&horizon) > rows {
                return Ok(self.position_after(rows, &horizon));
            }
            if matches!(horizon, Position::End) {
                return Ok(horizon);
            }
            // Each input looks ahead by its share of a batch, so one round suffices if their series are evenly mixed.
            let (remaining, inputs, hours) = (self.remaining(), self.0.len(), self.hours());
            let mut loads = Vec::with_capacity(inputs);
            for input in &mut self.0 {
                let share = (rows * input.remaining() / remaining).max(rows / inputs) + 1;
                let ahead = input.rows.len() - input.before(&horizon).len();
                loads.push(input.load(selector, if 2 * ahead < share { share } else { 0 }, None));
            }
            read_all(loads, hours, helpers_for(selector, rows.min(remaining))).await?;
        }
    }

    fn horizon(&self) -> Position {
        let unfinished = self.0.iter().filter(|input| input.rest.is_some());
        let last_loaded: Option<Vec<&Labels>> = unfinished.map(|input| Some(&input.rows.last()?.labels)).collect();
        let Some(last_loaded) = last_loaded else { return Position::Start };
        last_loaded.into_iter().min_by(|a, b| order::compare(a, b)).cloned().map_or(Position::End, Position::After)
    }

    /// The position after about `rows` rows. It is estimated from a sample, which saves merging the inputs row by row.
    fn position_after(&self, rows: usize, horizon: &Position) -> Position {
        let stride = (rows / (SAMPLED_ROWS * self.0.len())).max(1);
        let sample = self.0.iter().flat_map(|input| input.before(horizon).iter().take(rows).step_by(stride));
        let mut sample: Vec<(Key<'_>, &Labels)> = sample.map(|row| (Key::new(&row.labels), &row.labels)).collect();
        let (_, (_, last), _) = sample.select_nth_unstable((rows - 1) / stride);
        Position::After(Labels::clone(last))
    }

    pub(super) fn rows_before(&self, end: &Position) -> usize {
        self.0.iter().map(|input| input.before(end).len()).sum()
    }

    pub(super) fn has_several_series_before(&self, end: &Position) -> bool {
        let mut rows = self.0.iter().flat_map(|input| input.before(end));
        rows.next().is_some_and(|first| rows.any(|row| row.labels != first.labels))
    }

    /// Fetches the loaded rows before `end`, without advancing.
    pub(super) async fn fetch_before(
        &mut self,
        end: &Position,
        selector: &BlockSelector<'a>,
        charge: &Charge<'a>,
    ) -> Result<Vec<Fetched>, Error> {
        let (hours, helpers) = (self.hours(), helpers_for(selector, self.rows_before(end)));
        let fetches: Vec<_> = self.0.iter_mut().map(|input| input.fetch_before(end, selector, charge)).collect();
        read_all(fetches, hours, helpers).await
    }

    /// Drops the rows before `end`.
    pub(super) fn advance(&mut self, end: &Position) {
        self.0.iter_mut().for_each(|input| input.advance(end));
    }
}

impl<'a> Input<'a> {
    async fn open(selector: &BlockSelector<'a>, read: BlockRead) -> Result<Option<Self>, Error> {
        let open = async {
            let block = selector.readers.open_lazily(&read.block).await?;
            let candidates = block.cursor(&selector.matchers).await.map_err(storage_error)?;
            Ok::<_, Error>((block, candidates))
        };
        let opened = selector.observe(&read.block, 1, Box::pin(open), |_| 0).await?;
        Ok(opened.filter(|(_, candidates)| candidates.remaining() > 0).map(|(block, candidates)| {
            let (rest, rows_charge) = (Some(candidates.clone()), Charge::new(selector.budget, false));
            Self { read, block, candidates, rest, rows: Vec::new(), rows_charge }
        }))
    }

    fn remaining(&self) -> usize {
        self.rest.as_ref().map_or(0, SeriesCursor::remaining)
    }

    fn before(&self, end: &Position) -> &[SeriesRow] {
        &self.rows[..end.count(&self.rows, |row| &row.labels)]
    }

    fn advance(&mut self, end: &Position) {
        let done = self.before(end).len();
        self.rows_charge.release(bytes_of(&self.rows[..done]));
        self.rows.drain(..done);
        self.rows.shrink_to_fit();
    }

    fn close(&mut self) {
        self.advance(&Position::End);
        self.rest = None;
    }

    /// Loads the rows among the next `candidates`. `limit` has the number of rows that all inputs have found, and the
    /// most that they may find.
    async fn load(
        &mut self,
        selector: &BlockSelector<'a>,
        candidates: usize,
        limit: Option<(&AtomicUsize, usize)>,
    ) -> Result<Option<()>, Error> {
        let Some(mut rest) = self.rest.as_ref().filter(|_| candidates > 0).cloned() else { return Ok(None) };
        let charge = Charge::new(selector.budget, false);
        let in_subset = selector.subset().map(|subset| |series: SeriesHashes| subset.has_series(series));
        let is_wanted = in_subset.as_ref().map(|is_wanted| is_wanted as &(dyn Fn(SeriesHashes) -> bool + Sync));
        let mut signature = String::new();
        let mut admit = |rows: &mut Vec<SeriesRow>| {
            rows.retain(|row| {
                selector.part.as_ref().is_none_or(|part| part.may_have(&mut row.labels.iter(), &mut signature))
            });
            if limit.is_some_and(|(count, max)| count.fetch_add(rows.len(), Ordering::Relaxed) + rows.len() > max) {
                return Err(block::Error::Refused(Error::new(Kind::Limited, "too many series for one batch")));
            }
            charge.add(rows.iter().map(|row| row.labels.heap_bytes()).sum())
        };
        let range = self.read.range();
        let load = self.block.take_rows((&mut rest, candidates), &selector.matchers, range, is_wanted, &mut admit);
        let rows = selector.observe(&self.read.block, 0, Box::pin(load.map_err(storage_error)), |_| 0).await?;
        drop(charge);
        let Some(mut rows) = rows else {
            self.close();
            return Ok(None);
        };
        self.rows_charge.add(bytes_of(&rows)).map_err(storage_error)?;
        if self.rows.is_empty() {
            self.rows = rows;
        } else {
            self.rows.append(&mut rows);
        }
        self.rest = (rest.remaining() > 0).then_some(rest);
        Ok(Some(()))
    }

    async fn fetch_all(&mut self, selector: &BlockSelector<'a>, charge: &Charge<'a>) -> Result<Option<Fetched>, Error> {
        let fetched = self.fetch_before(&Position::End, selector, charge).await;
        self.close();
        fetched
    }

    async fn fetch_before(
        &mut self,
        end: &Position,
        selector: &BlockSelector<'a>,
        charge: &Charge<'a>,
    ) -> Result<Option<Fetched>, Error> {
        let rows = self.before(end);
        if rows.is_empty() {
            return Ok(None);
        }
        let fetch = self.fetch(rows, charge).map_err(storage_error);
        let fetched = selector.observe(&self.read.block, 0, Box::pin(fetch), Fetched::series).await?;
        if fetched.is_none() {
            self.close();
        }
        Ok(fetched)
    }

    async fn fetch(&self, rows: &[SeriesRow], charge: &Charge<'a>) -> block::Result<Fetched> {
        let admitted_bytes = AtomicUsize::new(0);
        let admit = |bytes: usize| {
            admitted_bytes.fetch_add(bytes, Ordering::Relaxed);
            charge.add(bytes)
        };
        match self.read.content {
            Content::Hours(selection) => {
                let found = self.block.fetch_hours(rows, selection, &admit).await?;
                charge.add(found.len() * SERIES_BYTES)?;
                Ok(Fetched::Hours(found))
            }
            Content::Samples(selection) => {
                let found = self.block.fetch_series(rows, selection, &admit).await?;
                // The memory needed for decoding is known only now.
                let shared_bytes = found.first().map_or(0, PackedSeries::shared_bytes);
                let series_bytes = |s: &PackedSeries| size_of_val(s) + s.labels.heap_bytes() + SERIES_BYTES;
                let bytes = shared_bytes + found.iter().map(series_bytes).sum::<usize>();
                charge.add(bytes.saturating_sub(admitted_bytes.load(Ordering::Relaxed)))?;
                let rank = self.read.block.rank();
                Ok(if self.read.block.is_rollup() { Fetched::Kept(rank, found) } else { Fetched::Samples(rank, found) })
            }
        }
    }
}

fn bytes_of(rows: &[SeriesRow]) -> usize {
    size_of_val(rows) + rows.iter().map(|row| row.labels.heap_bytes()).sum::<usize>()
}

/// The threads that may help with so many rows.
fn helpers_for<'a>(selector: &BlockSelector<'a>, rows: usize) -> Option<&'a Helpers> {
    selector.readers.helpers.get().filter(|_| rows >= MIN_PARALLEL_ROWS && !rng::is_seeded()).map(|helpers| &**helpers)
}
