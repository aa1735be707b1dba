//! Chooses between rollups and raw blocks for one selector, and reads them.
//!
//! *Terms:*
//! - *hours*: the hourly summaries in rollups.
//! - *window*: the time range that a selector reads for one step, not a head's window.
//! - *short* windows end on the hour and are at most five minutes long, so they lie in the tails that rollups keep.
//! - *stale* times are those whose rollups may be missing or outdated: every whole hour that overlaps a head's samples,
//!   a pending delete, or a raw block that is not rolled up. They are unrelated to stale markers.
//!
//! *Invariants:* stale times are also read from raw blocks, and combined with the rollups as the compactor will. A
//! query therefore has the same result whichever rollups exist.
//!
//! *Not here:* deciding whether hours can answer a selector (`promql::plan`), heads (`query::select`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::future::Either;
use futures::{StreamExt, TryStreamExt, stream};

use super::blocks::{BLOCKS_IN_FLIGHT, BlockReaders};
use super::budget::QueryBudget;
use super::error::storage_error;
use super::gather::{SERIES_BYTES, SeriesCollector};
use super::read_trace::SelectorTrace;
use crate::block::{self, HourSelection, PackedSeries};
use crate::config::Limits;
use crate::error::{Error, Kind};
use crate::head::HeadSeries;
use crate::ingest::limits::admit::format_time;
use crate::model::hours::{TAIL_MS, ceil_hour, is_in_tail, whole_hours};
use crate::model::time::{DAY_MS, HOUR_MS};
use crate::model::{Labels, Matcher, SampleSelection, TimeRange, TimeRanges};
use crate::promql::plan::HoursRequest;
use crate::store::catalog::{Block, TableSnapshot};
use crate::store::fetch_stats;
use crate::store::layout::{HOURLY, RAW};

/// Minimum time range of a selector for its short windows to be read from tails. A rollup stores up to four weeks of a
/// series' tails in one row, which is decoded whole, so shorter queries are faster on raw blocks.
pub(super) const MIN_TAIL_SPAN_MS: i64 = 7 * DAY_MS;

/// The data that a selector may read.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum ReadMode {
    /// Raw blocks only. Expired raw samples are left out without an error.
    Raw,
    /// Samples, from rollups if the windows are short.
    Samples,
    /// Hours, unless a series has native histograms.
    Hours(HoursRequest),
}

impl ReadMode {
    pub(crate) fn without_hours(self) -> Self {
        if let Self::Hours(_) = self { Self::Samples } else { self }
    }
}

/// The blocks of a table that overlap a range.
#[derive(Default)]
pub struct TableBlocks {
    pub raw: Vec<Arc<Block>>,
    pub rollups: Vec<Arc<Block>>,
    /// The times that only rollups cover, because their raw samples have expired.
    pub expired: Option<TimeRange>,
    /// The raw blocks of all hours that the range touches, to compare them with the rollups.
    pub(super) raw_of_hours: Vec<Arc<Block>>,
    /// Whether retention rules may have removed series from the raw blocks, whatever today's settings are.
    pub(crate) has_expired_series: bool,
    /// Whether the tenant keeps rollups longer than raw samples. Only then does a query fail if it needs raw samples in
    /// `expired`. Otherwise those rollups are about to expire too, or are left from an earlier setting.
    pub outlive_raw: bool,
}

impl TableBlocks {
    pub(crate) fn of(table: &TableSnapshot, range: TimeRange, outlive_raw: bool) -> Self {
        let rollups: Vec<Arc<Block>> = table.blocks_in(HOURLY, range).cloned().collect();
        let is_affected = |rollup: &Arc<Block>| expired_part(table, rollup).is_some_and(|part| part.overlaps(&range));
        // Include the rollups outside the range, so that an error can say where the raw samples begin.
        let all_expired = || {
            let parts = table.blocks_in(HOURLY, TimeRange::all()).filter_map(|rollup| expired_part(table, rollup));
            parts.reduce(|a, b| TimeRange::new(a.start.min(b.start), a.end.max(b.end)))
        };
        let expired = rollups.iter().any(is_affected).then(all_expired).flatten();
        let raw: Vec<Arc<Block>> = table.blocks_in(RAW, range).cloned().collect();
        // A block shrinks with its series, so the one that lost samples in `range` may no longer overlap it.
        let has_expired_series = rollups.iter().any(|rollup| {
            table.blocks_in(RAW, rollup.tags.range).chain([rollup]).any(|block| block.tags.expiry_mark.is_some())
                || expired_part(table, rollup).is_some()
        });
        let raw_of_hours = match has_expired_series {
            true => table.blocks_in(RAW, whole_hours(range)).filter(|block| block.has_samples()).cloned().collect(),
            false => Vec::new(),
        };
        Self { raw, rollups, expired, raw_of_hours, has_expired_series, outlive_raw }
    }

    /// Whether the rollups may have samples that the raw blocks have lost. They must then be read wherever they can
    /// answer, even if they are not faster.
    pub(crate) fn needs_rollups(&self) -> bool {
        self.expired.is_some() || self.has_expired_series
    }

    /// The reads of `times` from raw blocks.
    fn raw_reads(&self, times: &TimeRanges, selection: SampleSelection) -> Vec<BlockRead> {
        let reads = self.raw.iter().flat_map(|block| {
            let ranges =
                block.tags.range.intersection(selection.range).into_iter().flat_map(|range| times.within(range));
            ranges.map(|range| (Arc::clone(block), SampleSelection { range, ..selection }))
        });
        reads.collect()
    }

    fn tail_reads(&self, selection: SampleSelection) -> impl Iterator<Item = BlockRead> + '_ {
        self.rollups.iter().map(move |block| (Arc::clone(block), selection))
    }

    /// The stale times, given the times that heads and deletes touch.
    fn stale(&self, touched: impl Iterator<Item = TimeRange>) -> TimeRanges {
        let not_rolled_up = self.raw.iter().filter(|block| !block.tags.is_rolled_up).map(|block| block.tags.range);
        not_rolled_up.chain(touched).map(whole_hours).collect()
    }
}

/// The part of a rollup's range whose raw samples have expired. Checking the two ends of the range suffices: each end
/// is the time of a sample, so a raw block covers it unless that block has expired, and raw blocks expire oldest first.
fn expired_part(table: &TableSnapshot, rollup: &Block) -> Option<TimeRange> {
    let raw_start_in =
        |range| table.blocks_in(RAW, range).find(|block| block.has_samples()).map(|block| block.tags.range.start);
    let is_expired = |t| {
        // A retention rule may have removed only the series that has the sample at `t`, so look at the whole day. A
        // delete that is still pending for the rollup may have removed days.
        let (instant, day_start) = (TimeRange::new(t, t), t.saturating_sub(t.rem_euclid(DAY_MS)));
        let is_deleted = rollup.pending_deletes().any(|delete| delete.range.overlaps(&instant));
        raw_start_in(TimeRange::new(i64::MIN, t)).is_none()
            || (!is_deleted && raw_start_in(TimeRange::new(day_start, day_start.saturating_add(DAY_MS - 1))).is_none())
    };
    let range = rollup.tags.range;
    if is_expired(range.end) {
        return Some(range);
    }
    is_expired(range.start).then(|| TimeRange::new(range.start, raw_start_in(range).map_or(range.end, |t| t - 1)))
}

fn expired_error(end_ms: i64) -> Error {
    let message = format!(
        "this query needs raw samples, which have expired up to {}: start later, or set resolution=raw for what is left. \
         Rollups answer only on whole hours (resolution=1h moves a query there), and over more than 5m only rate, \
         increase, delta and the simple _over_time functions",
        format_time(end_ms)
    );
    Error::new(Kind::Expired, message)
}

/// The warning for a query that needed expired raw samples up to `until_ms`, unless the rollups of that time are due to
/// expire as well. An error would break the dashboards of everybody who has ever raised a retention.
pub(crate) fn expired_warning(until_ms: i64, limits: &Limits, now_ms: i64) -> Option<String> {
    let is_kept = limits.retention_ms().is_none_or(|keep_ms| until_ms >= now_ms.saturating_sub(keep_ms));
    let text = "raw samples in this range expired under an earlier retention, so the result lacks them. Their rollups \
                answer on whole hours (resolution=1h moves a query there)";
    is_kept.then(|| text.to_owned())
}

/// A block and the samples to read from it.
type BlockRead = (Arc<Block>, SampleSelection);

/// Whether all samples of a selection lie in tails.
pub(super) fn is_short(selection: &SampleSelection) -> bool {
    let SampleSelection { range, windows } = selection;
    windows.is_some_and(|w| w.end % HOUR_MS == 0 && w.every % HOUR_MS == 0 && w.length <= TAIL_MS)
        || (is_in_tail(range.start) && range.end <= ceil_hour(range.start))
}

/// From the first to the last sample of the series selected from heads.
fn span_of(heads: &[(u64, Vec<HeadSeries>)]) -> Option<TimeRange> {
    let bounds = heads.iter().flat_map(|(_, series)| series).map(HeadSeries::bounds);
    bounds.reduce(|a, b| TimeRange::new(a.start.min(b.start), a.end.max(b.end)))
}

/// Reads the blocks of one selector.
pub(crate) struct BlockSelector<'a> {
    pub readers: &'a BlockReaders,
    pub budget: &'a QueryBudget,
    pub matchers: &'a [Matcher],
    pub selection: SampleSelection,
    pub blocks: &'a TableBlocks,
    /// The tenant's limits, unless the table is read without a cluster.
    pub retention: Option<&'a Limits>,
    /// Filters series by their hash.
    pub is_wanted: &'a (dyn Fn(u64) -> bool + Sync),
    /// Whether a block that fails with this error may be left out.
    pub may_skip: &'a (dyn Fn(&Error) -> bool + Sync),
    /// Set if the query is explained.
    pub trace: Option<&'a SelectorTrace<'a>>,
}

impl BlockSelector<'_> {
    /// Combines the series selected from each head, given with its epoch, with those of the blocks.
    pub(crate) async fn collect(
        &self,
        heads: Vec<(u64, Vec<HeadSeries>)>,
        mode: ReadMode,
    ) -> Result<SeriesCollector, Error> {
        // The heads' time span only serves to find stale rollups, so a query without rollups skips this scan.
        let in_heads = if self.blocks.rollups.is_empty() { None } else { span_of(&heads) };
        // The futures are boxed, like other rare paths, to keep the future of every select small.
        if let ReadMode::Hours(request) = mode
            && !heads.iter().any(|(_, series)| series.iter().any(HeadSeries::has_histograms))
        {
            let mut collector = SeriesCollector::with_heads(heads.clone());
            Box::pin(self.add_hours(&mut collector, request, in_heads)).await?;
            if !collector.has_histograms {
                return Ok(collector);
            }
        }
        let mut collector = SeriesCollector::with_heads(heads);
        match mode {
            _ if self.blocks.raw.is_empty() && self.blocks.rollups.is_empty() => {}
            ReadMode::Raw => Box::pin(self.add_raw(&mut collector)).await?,
            ReadMode::Samples | ReadMode::Hours(_) => Box::pin(self.add_samples(&mut collector, in_heads)).await?,
        }
        Ok(collector)
    }

    /// Fails if raw samples at the `needed` times have expired while their rollups are meant to remain. If they remain
    /// from an earlier setting, records those times in the collector.
    async fn check_raw(&self, needed: &TimeRanges, collector: &mut SeriesCollector) -> Result<(), Error> {
        if let Some(limits) = self.rules_with_rollups() {
            self.check_rules(limits, needed).await?;
        } else if let Some(expired) = self.blocks.expired.filter(|expired| needed.overlaps(*expired)) {
            collector.expired_until = needed.within(expired).last().map(|missing| missing.end);
            return if self.blocks.outlive_raw { Err(expired_error(expired.end)) } else { Ok(()) };
        }
        // A rollup spans more time than a raw block, so it expires later even under the same retention.
        let is_kept = |labels: &Labels, t: i64| {
            self.retention.is_none_or(|limits| !limits.is_expired(labels, true, self.budget.now_ms().saturating_sub(t)))
        };
        let admit = |bytes: usize| self.budget.charge_data(bytes as u64).map_err(block::Error::Refused);
        match self.blocks.last_expired(self.readers, self.matchers, needed, &is_kept, &admit).await {
            Ok(Some(until)) if self.blocks.outlive_raw => return Err(expired_error(until)),
            Err(e) if (self.may_skip)(&e) => {}
            until => collector.expired_until = until?,
        }
        Ok(())
    }

    /// The tenant's limits, if it has retention rules and keeps rollups longer than raw samples.
    fn rules_with_rollups(&self) -> Option<&Limits> {
        self.retention.filter(|limits| limits.has_retention_rules() && limits.rollups_outlive_raw())
    }

    /// Fails if today's rules keep only the rollups of a selected series at the `needed` times.
    async fn check_rules(&self, limits: &Limits, needed: &TimeRanges) -> Result<(), Error> {
        // Retention rules expire some series earlier than others, so check each retention period, longest first.
        for keep_ms in limits.keeps(false).into_iter().rev() {
            let end = self.budget.now_ms().saturating_sub(keep_ms);
            let Some(first) = needed.iter().next().filter(|first| first.start < end) else { continue };
            let (times, age_ms) =
                (TimeRange::new(first.start, end.min(self.selection.range.end)), keep_ms.saturating_add(1));
            let has_only_rollups =
                |labels: &Labels| limits.is_expired(labels, false, age_ms) && !limits.is_expired(labels, true, age_ms);
            for block in self.blocks.rollups.iter().filter(|block| block.tags.range.overlaps(&times)) {
                let block = self.readers.open_lazily(block).await?;
                if block.has_series(self.matchers, times, &has_only_rollups).await.map_err(storage_error)? {
                    return Err(expired_error(end));
                }
            }
        }
        Ok(())
    }

    async fn add_raw(&self, collector: &mut SeriesCollector) -> Result<(), Error> {
        self.add(collector, self.blocks.raw.iter().map(|block| (Arc::clone(block), self.selection)).collect()).await
    }

    /// Adds the selected samples, from rollups if they have them all.
    async fn add_samples(&self, collector: &mut SeriesCollector, in_heads: Option<TimeRange>) -> Result<(), Error> {
        let (blocks, range) = (self.blocks, self.selection.range);
        let is_worthwhile = blocks.needs_rollups()
            || self.rules_with_rollups().is_some()
            || range.end.saturating_sub(range.start) >= MIN_TAIL_SPAN_MS;
        if blocks.rollups.is_empty() || !is_worthwhile || !is_short(&self.selection) {
            self.check_raw(&[range].into_iter().collect(), collector).await?;
            return self.add_raw(collector).await;
        }
        let mut reads = blocks.raw_reads(&blocks.stale(in_heads.into_iter()), self.selection);
        reads.extend(blocks.tail_reads(self.selection));
        self.add(collector, reads).await
    }

    /// Adds the stored hours, and samples for stale times and for the partial hours at the ends of windows. If the
    /// collector has histograms afterwards, it is incomplete and the caller must discard it.
    async fn add_hours(
        &self,
        collector: &mut SeriesCollector,
        request: HoursRequest,
        in_heads: Option<TimeRange>,
    ) -> Result<(), Error> {
        // The cut hours are those partial hours. Only raw samples can answer them.
        let (blocks, cut_hours) = (self.blocks, request.cut_hours());
        self.check_raw(&cut_hours, collector).await?;
        let selection = HourSelection { samples: self.selection, aggregates: request.aggregates };
        let read = |block: Arc<Block>| async move {
            let reader = self.readers.open_lazily(&block).await?;
            let admit = |bytes: usize| self.budget.charge_data(bytes as u64).map_err(block::Error::Refused);
            let hours =
                reader.select_hours(self.matchers, selection, self.is_wanted, &admit).await.map_err(storage_error)?;
            Ok((
                hours,
                reader.hidden_times(self.matchers, whole_hours(self.selection.range)).await.map_err(storage_error)?,
            ))
        };
        let read = |block: Arc<Block>| self.traced(Arc::clone(&block), read(block), |(hours, _)| hours.len());
        let (hours, hidden): (Vec<_>, Vec<TimeRanges>) =
            self.read_all(blocks.rollups.clone(), read).await?.into_iter().unzip();
        if let Some(stats) = fetch_stats::current() {
            stats.hours.fetch_add(hours.iter().flatten().map(|series| series.len as u64).sum(), Ordering::Relaxed);
            stats.rollups.fetch_add(hours.len() as u64, Ordering::Relaxed);
        }
        self.budget.charge_data(hours.iter().map(Vec::len).max().unwrap_or(0) as u64 * SERIES_BYTES as u64)?;
        collector.add_hours(hours);
        if collector.has_histograms {
            return Ok(());
        }
        let stale = blocks.stale(hidden.iter().flat_map(TimeRanges::iter).chain(in_heads));
        let mut reads = blocks.raw_reads(&stale.iter().chain(cut_hours.iter()).collect(), self.selection);
        if let Some(tails) = request.tails() {
            reads.extend(blocks.tail_reads(SampleSelection { windows: Some(tails), ..self.selection }));
        }
        self.add(collector, reads).await
    }

    async fn add(&self, collector: &mut SeriesCollector, reads: Vec<BlockRead>) -> Result<(), Error> {
        if let Some(stats) = fetch_stats::current() {
            stats
                .rollups
                .fetch_add(reads.iter().filter(|(block, _)| block.is_rollup()).count() as u64, Ordering::Relaxed);
        }
        let read = |(block, selection): BlockRead| async move {
            let reader = self.readers.open_lazily(&block).await?;
            let charged_bytes = AtomicU64::new(0);
            let admit = |bytes: usize| {
                charged_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
                self.budget.charge_data(bytes as u64).map_err(block::Error::Refused)
            };
            let rows =
                reader.select(self.matchers, selection.range, self.is_wanted, &admit).await.map_err(storage_error)?;
            // The fetch charges the labels again.
            self.budget.release(charged_bytes.swap(0, Ordering::Relaxed));
            let found = reader.fetch_series(&rows, selection, &admit).await.map_err(storage_error)?;
            // The memory needed for decoding is known only now.
            let shared_bytes = found.first().map_or(0, PackedSeries::shared_bytes);
            let series_bytes = |s: &PackedSeries| size_of_val(s) + s.labels.heap_bytes() + SERIES_BYTES;
            let bytes = (shared_bytes + found.iter().map(series_bytes).sum::<usize>()) as u64;
            self.budget.charge_data(bytes.saturating_sub(charged_bytes.into_inner()))?;
            Ok((block.rank(), found))
        };
        let read = |input: BlockRead| self.traced(Arc::clone(&input.0), read(input), |(_, found)| found.len());
        self.read_all(reads, read).await?.into_iter().for_each(|(rank, found)| collector.add_block(rank, found));
        Ok(())
    }

    /// Records the read of a block if the query is explained. `count_series` counts the series in its result.
    fn traced<T>(
        &self,
        block: Arc<Block>,
        read: impl Future<Output = Result<T, Error>>,
        count_series: fn(&T) -> usize,
    ) -> impl Future<Output = Result<T, Error>> {
        match self.trace {
            None => Either::Left(read),
            Some(trace) => Either::Right(Box::pin(trace.read_block(block, read, count_series))),
        }
    }

    /// Reads several blocks at once, and returns the results in order.
    async fn read_all<I, T, F>(&self, inputs: Vec<I>, read: impl Fn(I) -> F) -> Result<Vec<T>, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let unless_skipped = |read: F| async move {
            match read.await {
                Err(e) if (self.may_skip)(&e) => Ok(None),
                read => read.map(Some),
            }
        };
        let reads: Vec<_> = inputs.into_iter().map(read).map(unless_skipped).collect();
        let found: Vec<Option<T>> = stream::iter(reads).buffered(BLOCKS_IN_FLIGHT).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }
}
