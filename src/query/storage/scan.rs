//! Reads the series of one selector: at once if they are few, else in batches.
//!
//! *Terms:* an *input* is one read of a block, and a *row* is one series in one input. The *allowance* is the memory
//! that a batch may take: half of what the query has left, so that the engine has room too.
//!
//! *Flow:*
//! 1. Open the inputs. If they have few rows, and these fit the allowance, fetch them all.
//! 2. Otherwise load the next rows of each input, choose the last series of a batch, and fetch the rows up to it.
//! 3. Retry a batch that exceeds the allowance with fewer rows. After one that is far below it, take more.
//!
//! *Invariants:* batches follow block order, and each has all samples of its series. A scan
//! fails for memory only if a single series does not fit. Heads are read before the scan, and stay in memory.
//!
//! *Not here:* which blocks are read (`rollups`), consuming batches (`promql::exec`).

mod input;
mod lanes;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::bucket_probe::BucketRead;
use super::gather::SeriesCollector;
use super::rollups::{BlockSelector, ReadMode};
use super::select::SeriesOrder;
use super::source::unless_cancelled;
use crate::error::storage_error;
use crate::jobs::charge::{Charge, allowance};
use input::{Fetched, Inputs};
use metrolith_catalog::store::FetchStats;
use metrolith_catalog::store::fetch_stats::{self, with_fetch_stats};
use metrolith_env::work::WaitFor;
use metrolith_model::error::{Error, Kind};
use metrolith_model::label_ranks::arrange;
use metrolith_model::{Labels, TimeRange};
use metrolith_promql::batches::{Delivery, NextBatch, Selected, SeriesBatches};
use metrolith_promql::plan::HoursRequest;
use metrolith_promql::source::SeriesSet;
use metrolith_storage::block::order::Key;
use metrolith_storage::block::ranks::block_order;
use metrolith_storage::head::HeadSeries;

/// The assumed memory of a fetched row, until a batch has been measured.
const ROW_BYTES: u64 = 1 << 10;

/// Batches aim at the allowance divided by this, so that few are refused. A refused one shrinks by the same factor.
const HEADROOM: usize = 4;

/// The series selected from each head, with its epoch.
pub(crate) type Heads = Vec<(u64, Vec<HeadSeries>)>;

/// The result of a select.
pub(crate) enum Found<'a> {
    Whole(SeriesSet),
    Batches(Box<Scan<'a>>),
}

impl<'a> Found<'a> {
    /// Batches will record their reads in `stats` and end when `stop` fires. They block on the current runtime.
    pub(crate) fn into_selected(self, stats: &'a Arc<FetchStats>, stop: &'a CancellationToken) -> Selected<'a> {
        match self {
            Self::Whole(set) => set.into(),
            Self::Batches(scan) => Selected {
                set: SeriesSet { series: Vec::new(), warnings: scan.selector.warnings(scan.expired_until) },
                batches: Some(Box::new(BlockingScan { scan, runtime: Handle::current(), stats, stop })),
            },
        }
    }
}

pub(crate) struct Scan<'a> {
    selector: BlockSelector<'a>,
    mode: ReadMode,
    /// In block order, once the scan yields batches.
    heads: Heads,
    inputs: Inputs<'a>,
    /// The last time for which raw samples were needed, but only rollups are left.
    expired_until: Option<i64>,
    position: Position,
    /// The series yielded since the start.
    series: u64,
    /// The intended rows of the next batch.
    batch_rows: usize,
    /// The memory of the batch that was yielded last.
    batch_charge: Option<Charge<'a>>,
}

/// A place between two series in block order.
#[derive(Clone)]
enum Position {
    Start,
    After(Labels),
    End,
}

impl Position {
    /// The number of `items` before this position. They must be in block order.
    fn count<T>(&self, items: &[T], labels: fn(&T) -> &Labels) -> usize {
        match self {
            Self::Start => 0,
            Self::After(last) => {
                let last = Key::new(last);
                items.partition_point(|item| Key::new(labels(item)) <= last)
            }
            Self::End => items.len(),
        }
    }
}

impl<'a> Scan<'a> {
    /// Combines the series of `heads` with those that `selector` finds in blocks.
    pub(crate) async fn select(
        selector: BlockSelector<'a>,
        heads: Heads,
        mode: ReadMode,
        delivery: Delivery,
    ) -> Result<Found<'a>, Error> {
        let has_histograms = || heads.iter().any(|(_, series)| series.iter().any(HeadSeries::has_histograms));
        let mode = mode.with_hours(mode.hours().filter(|request| request.answers_histograms() || !has_histograms()));
        let (budget, readers, bucket) = (selector.budget, selector.readers, selector.bucket);
        let mut scan = Box::new(Self {
            selector,
            mode,
            heads,
            inputs: Inputs::default(),
            expired_until: None,
            position: Position::Start,
            series: 0,
            batch_rows: ((allowance(budget, 0) / ROW_BYTES) as usize / HEADROOM).max(1),
            batch_charge: None,
        });
        if let Some(set) = readers.probe.guard(bucket, BucketRead::Blocks, Box::pin(scan.read_whole(delivery))).await? {
            return Ok(Found::Whole(set));
        }
        scan.inputs.rewind();
        for (_, series) in scan.heads.iter_mut().filter(|(_, series)| series.len() > 1) {
            let order = block_order(&series.iter().map(|series| &series.labels).collect::<Vec<_>>());
            *series = arrange(std::mem::take(series), &order);
        }
        scan.selector.trace.iter_mut().for_each(|trace| trace.pause());
        Ok(Found::Batches(scan))
    }

    async fn open(&mut self) -> Result<(), Error> {
        let (reads, expired_until) = self.selector.plan(&self.heads, self.mode).await?;
        self.inputs = Inputs::open(&self.selector, reads).await?;
        self.expired_until = expired_until;
        Ok(())
    }

    /// Returns all series, charged until the query ends; `None` if they are to be read in batches.
    async fn read_whole(&mut self, delivery: Delivery) -> Result<Option<SeriesSet>, Error> {
        let may_split = delivery != Delivery::Whole;
        loop {
            self.open().await?;
            if matches!(delivery, Delivery::UpTo { block_series, .. } if self.inputs.candidates_at_end() > block_series)
            {
                return Err(not_small());
            }
            if may_split && self.selector.wants_all() && self.inputs.indexed_rows() > self.batch_rows {
                return Ok(None);
            }
            match self.inputs.load_all(&self.selector, if may_split { self.batch_rows } else { usize::MAX }).await {
                Err(e) if may_split && e.kind == Kind::Limited => return Ok(None),
                loaded => loaded?,
            }
            let rows = self.inputs.rows_before(&Position::End);
            let charge = Charge::new(self.selector.budget, may_split);
            let fetched = match self.inputs.fetch_all(&self.selector, &charge).await {
                Err(e) if may_split && e.kind == Kind::Limited => {
                    self.batch_rows = (rows / HEADROOM).max(1);
                    return Ok(None);
                }
                fetched => fetched?,
            };
            if !self.changes_mode(&fetched)? {
                charge.keep();
                let heads = std::mem::take(&mut self.heads);
                return self.assemble(heads, fetched).map(Some);
            }
        }
    }

    async fn next(&mut self) -> Result<NextBatch, Error> {
        self.batch_charge = None;
        if matches!(self.position, Position::End) {
            self.inputs.rewind();
            return Ok(NextBatch::End);
        }
        let (end, fetched, charge) = self.fetch_batch().await?;
        if self.changes_mode(&fetched)? {
            drop((fetched, charge));
            self.open().await?;
            return Ok(NextBatch::Restart);
        }
        let heads = self.heads.iter().map(|(epoch, series)| {
            let [from, to] = [&self.position, &end].map(|at| at.count(series, |series| &series.labels));
            (*epoch, series[from..to].to_vec())
        });
        let heads: Heads = heads.collect();
        self.inputs.advance(&end);
        (self.position, self.batch_charge) = (end, Some(charge));
        self.assemble(heads, fetched).map(NextBatch::Series)
    }

    /// Fetches as many rows as suit the allowance. Also returns where they end.
    async fn fetch_batch(&mut self) -> Result<(Position, Vec<Fetched>, Charge<'a>), Error> {
        let budget = self.selector.budget;
        loop {
            let end = match self.inputs.load(&self.selector, self.batch_rows).await {
                Err(e) if e.kind == Kind::Limited && self.batch_rows > 1 => {
                    self.batch_rows = self.batch_rows.div_ceil(HEADROOM);
                    continue;
                }
                end => end?,
            };
            let (rows, may_split) = (self.inputs.rows_before(&end), self.inputs.has_several_series_before(&end));
            let charge = Charge::new(budget, may_split);
            match self.inputs.fetch_before(&end, &self.selector, &charge).await {
                Ok(fetched) => {
                    let fitting = rows as u64 * allowance(budget, charge.bytes()) / charge.bytes().max(1);
                    // Only a refusal shrinks batches, because a part of their memory does not depend on their rows.
                    self.batch_rows = self.batch_rows.max((fitting as usize / HEADROOM).min(rows * HEADROOM));
                    return Ok((end, fetched, charge));
                }
                Err(e) if may_split && e.kind == Kind::Limited => {
                    self.batch_rows = self.batch_rows.min(rows).div_ceil(HEADROOM);
                }
                Err(e) => return Err(e),
            }
        }
    }

    /// Adapts the mode to the native histograms in `fetched`. Returns whether the scan must therefore start again.
    fn changes_mode(&mut self, fetched: &[Fetched]) -> Result<bool, Error> {
        if let ReadMode::Estimated(request) = &mut self.mode
            && request.summarised.is_some()
            && !request.reads_key_samples
            && fetched.iter().any(Fetched::has_histograms)
        {
            // No summary has the sum of histograms.
            request.summarised.take_if(|_| request.aggregates.sum);
            request.reads_key_samples = request.summarised.is_some();
            return Ok(true);
        }
        let Some(request) = self.mode.hours() else { return Ok(false) };
        self.mode = self.mode.with_hours(hours_for_histograms(request, fetched)?);
        Ok(self.mode.hours() != Some(request))
    }

    fn assemble(&mut self, heads: Heads, fetched: Vec<Fetched>) -> Result<SeriesSet, Error> {
        // A cancelled regex matcher returns unreliable matches.
        self.selector.budget.check()?;
        let (mut hours, mut samples) = (Vec::new(), Vec::new());
        for fetched in fetched {
            match fetched {
                Fetched::Hours(series) => hours.push(series),
                Fetched::Samples(rank, series) => samples.push((rank, series, false)),
                Fetched::Kept(rank, series) => samples.push((rank, series, true)),
            }
        }
        let mut collector = SeriesCollector::with_heads(heads);
        if self.mode.has_hours() {
            if let Some(stats) = fetch_stats::current() {
                stats.hours.fetch_add(hours.iter().flatten().map(|series| series.len as u64).sum(), Ordering::Relaxed);
            }
            collector.add_hours(hours);
        }
        for (rank, series, is_rollup) in samples {
            match self.mode.hours() {
                Some(request) if is_rollup && request.reads_key_samples => {
                    collector.add_key_samples(rank, series, request.tails().is_some());
                }
                _ => collector.add_block(rank, series),
            }
        }
        let series = match self.selector.order {
            SeriesOrder::Labels => collector.into_sorted(),
            SeriesOrder::Any | SeriesOrder::Unlabelled => collector.into_reading_order(),
        };
        self.series += series.len() as u64;
        self.selector.budget.check_series(self.series)?;
        Ok(SeriesSet { series, warnings: self.selector.warnings(self.expired_until) })
    }
}

/// The refusal of [`Delivery::UpTo`].
pub(crate) fn not_small() -> Error {
    Error::new(Kind::Limited, "a selector has too many series to be read at once")
}

/// Takes the range and the series of each block, and adds up those that overlap the last one.
pub(crate) fn series_at_end(blocks: impl Iterator<Item = (TimeRange, u64)> + Clone) -> u64 {
    let last_start = blocks.clone().map(|(range, _)| range.start).max();
    blocks.filter(|(range, _)| Some(range.end) >= last_start).map(|(_, series)| series).sum()
}

/// Stored hours with histograms need their key samples too. Returns `None` if those cannot answer.
fn hours_for_histograms(mut request: HoursRequest, fetched: &[Fetched]) -> Result<Option<HoursRequest>, Error> {
    let mut hours = Vec::new();
    for fetched in fetched.iter().filter(|fetched| fetched.has_histograms()) {
        if !request.answers_histograms() {
            return Ok(None);
        }
        let Fetched::Hours(rollup) = fetched else { continue };
        if !request.reads_key_samples {
            request.reads_key_samples = true;
            break;
        }
        // This includes the series of floats, because a decoded row stays in memory until it is consumed.
        for series in rollup {
            hours.clear();
            series.append_to(&mut hours).map_err(storage_error)?;
            if hours.iter().any(|hour| request.needs_raw(hour)) {
                return Ok(None);
            }
        }
    }
    Ok(Some(request))
}

/// A scan that the engine's thread drives.
struct BlockingScan<'a> {
    scan: Box<Scan<'a>>,
    runtime: Handle,
    stats: &'a Arc<FetchStats>,
    stop: &'a CancellationToken,
}

impl SeriesBatches for BlockingScan<'_> {
    fn next(&mut self) -> Result<NextBatch, Error> {
        let (readers, bucket) = (self.scan.selector.readers, self.scan.selector.bucket);
        self.scan.selector.trace.iter_mut().for_each(|trace| trace.resume());
        let next = readers.probe.guard(bucket, BucketRead::Blocks, Box::pin(self.scan.next()));
        let next = self.runtime.wait_for(with_fetch_stats(Arc::clone(self.stats), unless_cancelled(self.stop, next)));
        self.scan.selector.trace.iter_mut().for_each(|trace| trace.pause());
        next
    }

    fn rewind(&mut self) {
        self.scan.inputs.rewind();
        (self.scan.position, self.scan.series) = (Position::Start, 0);
    }
}
