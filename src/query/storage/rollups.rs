//! Chooses between rollups and raw blocks for one selector.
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
//! *Not here:* deciding whether hours can answer a selector (`promql::plan`), heads (`select`), reading
//! (`scan`).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::ObjectStore;

use super::blocks::{BLOCKS_IN_FLIGHT, BlockReaders};
use super::heads::LocalShards;
use super::partitions::ShardSubset;
use super::read_trace::SelectorTrace;
use super::select::SeriesOrder;
use crate::error::storage_error;
use crate::jobs::budget::QueryBudget;
use metrolith_catalog::store::catalog::{Block, TableSnapshot};
use metrolith_catalog::store::fetch_stats;
use metrolith_catalog::store::layout::{HOURLY, RAW};
use metrolith_config::Limits;
use metrolith_model::error::{Error, Kind};
use metrolith_model::hours::{Aggregates, TAIL_MS, ceil_hour, is_in_tail, whole_hours};
use metrolith_model::time::{DAY_MS, HOUR_MS, format_time};
use metrolith_model::{Labels, Matcher, SampleSelection, TimeRange, TimeRanges};
use metrolith_promql::exec::divided::PartFilter;
use metrolith_promql::plan::HoursRequest;
use metrolith_promql::plan::estimated::EstimateRequest;
use metrolith_storage::block::HourSelection;
use metrolith_storage::head::HeadSeries;

/// Minimum time range of a selector for its short windows to be read from tails. A rollup stores up to four weeks of a
/// series' tails in one row, which is decoded whole, so shorter queries are faster on raw blocks.
pub(crate) const MIN_TAIL_SPAN_MS: i64 = 7 * DAY_MS;

/// The data that a selector may read.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum ReadMode {
    /// Raw blocks only. Expired raw samples are left out without an error.
    Raw,
    /// Samples, from rollups if the windows are short.
    Samples,
    /// Hours, unless they cannot answer for the native histograms of a series (`scan`).
    Hours(HoursRequest),
    /// Rollups for the steps that have lost their raw samples, and raw blocks for the others.
    Estimated(EstimateRequest),
}

impl ReadMode {
    pub(crate) fn has_hours(self) -> bool {
        matches!(self, Self::Hours(_) | Self::Estimated(_))
    }

    pub(crate) fn hours(self) -> Option<HoursRequest> {
        match self {
            Self::Hours(request) => Some(request),
            Self::Estimated(_) | Self::Raw | Self::Samples => None,
        }
    }

    /// Replaces the request of a mode that may read hours.
    pub(crate) fn with_hours(self, hours: Option<HoursRequest>) -> Self {
        match self {
            Self::Hours(_) => hours.map_or(Self::Samples, Self::Hours),
            Self::Estimated(_) | Self::Raw | Self::Samples => self,
        }
    }

    pub(crate) fn without_hours(self) -> Self {
        self.with_hours(None)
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
    pub(crate) raw_of_hours: Vec<Arc<Block>>,
    /// The rollups in whose time raw samples may have expired, whatever today's settings are.
    pub outliving: Vec<Arc<Block>>,
    /// Whether the tenant keeps rollups longer than raw samples. Only then does a query fail if it needs raw samples in
    /// `expired`. Otherwise those rollups are about to expire too, or are left from an earlier setting.
    pub outlive_raw: bool,
}

impl TableBlocks {
    pub fn of(table: &TableSnapshot, range: TimeRange, outlive_raw: bool) -> Self {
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
        let may_outlive = |rollup: &&Arc<Block>| {
            table.blocks_in(RAW, rollup.tags.range).chain([*rollup]).any(|block| block.tags.expiry_mark.is_some())
                || expired_part(table, rollup).is_some()
        };
        let outliving: Vec<Arc<Block>> = rollups.iter().filter(may_outlive).cloned().collect();
        let raw_of_hours = match outliving.is_empty() {
            false => table.blocks_in(RAW, whole_hours(range)).filter(|block| block.has_samples()).cloned().collect(),
            true => Vec::new(),
        };
        Self { raw, rollups, expired, raw_of_hours, outliving, outlive_raw }
    }

    /// Whether the rollups may have samples that the raw blocks have lost. They must then be read wherever they can
    /// answer, even if they are not faster.
    pub fn needs_rollups(&self) -> bool {
        !self.outliving.is_empty()
    }

    /// Keeps hours if they are faster, or if raw samples may have expired, so that only hours can answer.
    pub(crate) fn mode_for(&self, allowed: ReadMode) -> ReadMode {
        match allowed {
            ReadMode::Hours(hours) if hours.is_preferred || self.outlive_raw || self.needs_rollups() => allowed,
            ReadMode::Estimated(_) => allowed,
            _ => allowed.without_hours(),
        }
    }

    /// The reads of `times` from raw blocks.
    fn raw_reads(&self, times: &TimeRanges, selection: SampleSelection) -> Vec<BlockRead> {
        let reads = self.raw.iter().flat_map(|block| {
            let ranges =
                block.tags.range.intersection(selection.range).into_iter().flat_map(|range| times.within(range));
            ranges.map(|range| BlockRead::samples(block, SampleSelection { range, ..selection }))
        });
        reads.collect()
    }

    fn tail_reads(&self, selection: SampleSelection) -> impl Iterator<Item = BlockRead> + '_ {
        self.rollups.iter().map(move |block| BlockRead::samples(block, selection))
    }

    /// The reads of tails, which take stale times from raw blocks.
    fn current_tail_reads(&self, selection: SampleSelection, in_heads: Option<TimeRange>) -> Vec<BlockRead> {
        let mut reads = self.raw_reads(&self.stale(in_heads.into_iter()), selection);
        reads.extend(self.tail_reads(selection));
        reads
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
        "this query needs raw samples, which have expired up to {}: start later, or on a whole hour with step=1h \
         (resolution=1h moves a query there). Over more than 5m, rollups answer exactly only rate, increase, delta and \
         the simple _over_time functions. resolution=auto answers with hourly resolution",
        format_time(ceil_hour(end_ms))
    );
    Error::new(Kind::Expired, message)
}

pub(crate) const EXPIRED_WARNING: &str = "raw samples in this range expired under an earlier retention, so the result \
    lacks them. Their rollups answer on whole hours (resolution=1h moves a query there)";

/// The warning for a query that needed expired raw samples up to `until_ms`, unless the rollups of that time are due to
/// expire as well. An error would stop the rules of everybody who has ever raised a retention.
pub(crate) fn expired_warning(until_ms: i64, limits: &Limits, now_ms: i64) -> Option<String> {
    let is_kept = limits.retention_ms().is_none_or(|keep_ms| until_ms >= now_ms.saturating_sub(keep_ms));
    is_kept.then(|| EXPIRED_WARNING.to_owned())
}

/// A block and what to read from it.
pub(crate) struct BlockRead {
    pub block: Arc<Block>,
    pub content: Content,
}

#[derive(Clone, Copy)]
pub(crate) enum Content {
    Samples(SampleSelection),
    Hours(HourSelection),
}

impl BlockRead {
    fn samples(block: &Arc<Block>, selection: SampleSelection) -> Self {
        Self { block: Arc::clone(block), content: Content::Samples(selection) }
    }

    pub(crate) fn is_hours(&self) -> bool {
        matches!(self.content, Content::Hours(_))
    }

    pub(crate) fn range(&self) -> TimeRange {
        let (Content::Samples(samples) | Content::Hours(HourSelection { samples, .. })) = self.content;
        samples.range
    }
}

/// Whether all samples of a selection lie in tails.
pub(crate) fn is_short(selection: &SampleSelection) -> bool {
    let SampleSelection { range, windows } = selection;
    windows.is_some_and(|w| w.end % HOUR_MS == 0 && w.every % HOUR_MS == 0 && w.length <= TAIL_MS)
        || (is_in_tail(range.start) && range.end <= ceil_hour(range.start))
}

/// From the first to the last sample of the series selected from heads.
fn span_of(heads: &[(u64, Vec<HeadSeries>)]) -> Option<TimeRange> {
    let bounds = heads.iter().flat_map(|(_, series)| series).map(HeadSeries::bounds);
    bounds.reduce(|a, b| TimeRange::new(a.start.min(b.start), a.end.max(b.end)))
}

/// One selector, with the blocks in its range and the means to read them.
pub(crate) struct BlockSelector<'a> {
    pub readers: &'a BlockReaders,
    /// Probed if a rule's read is slow.
    pub bucket: &'a Arc<dyn ObjectStore>,
    pub budget: &'a QueryBudget,
    pub matchers: Vec<Matcher>,
    pub selection: SampleSelection,
    pub blocks: TableBlocks,
    pub order: SeriesOrder,
    /// Other series may be left out.
    pub part: Option<PartFilter>,
    /// The tenant's limits, unless the table is read without a cluster.
    pub retention: Option<Arc<Limits>>,
    /// The shards that the query reads, unless the table is read without a cluster.
    pub local: Option<&'a LocalShards>,
    /// Set if the query is explained.
    pub trace: Option<SelectorTrace<'a>>,
}

impl BlockSelector<'_> {
    /// Lists the reads that complete the series of `heads`: first those of hours, oldest first. Also returns the last
    /// time for which raw samples are needed, but only rollups are left.
    pub(crate) async fn plan(
        &self,
        heads: &[(u64, Vec<HeadSeries>)],
        mode: ReadMode,
    ) -> Result<(Vec<BlockRead>, Option<i64>), Error> {
        let blocks = &self.blocks;
        // The heads' time span only serves to find stale rollups, so a query without rollups skips this scan.
        let in_heads = if blocks.rollups.is_empty() { None } else { span_of(heads) };
        let all_raw = || blocks.raw.iter().map(|block| BlockRead::samples(block, self.selection)).collect::<Vec<_>>();
        // The futures are boxed, like other rare paths, to keep the future of every select small.
        let (reads, expired_until) = match mode {
            ReadMode::Raw => (all_raw(), None),
            ReadMode::Samples if blocks.rollups.is_empty() => (all_raw(), None),
            ReadMode::Samples if self.prefers_tails() => {
                (blocks.current_tail_reads(self.selection, in_heads), Box::pin(self.check_tails()).await?)
            }
            ReadMode::Samples => {
                (all_raw(), Box::pin(self.check_raw(&TimeRanges::from_iter([self.selection.range]))).await?)
            }
            ReadMode::Hours(request) => (
                Box::pin(self.hours_reads(request, in_heads)).await?,
                Box::pin(self.check_raw(&request.cut_hours())).await?,
            ),
            ReadMode::Estimated(request) => Box::pin(self.plan_estimate(request, in_heads)).await?,
        };
        if let Some(stats) = fetch_stats::current() {
            stats
                .rollups
                .fetch_add(reads.iter().filter(|read| read.block.is_rollup()).count() as u64, Ordering::Relaxed);
        }
        Ok((reads, expired_until))
    }

    async fn plan_estimate(
        &self,
        request: EstimateRequest,
        in_heads: Option<TimeRange>,
    ) -> Result<(Vec<BlockRead>, Option<i64>), Error> {
        let (blocks, all) = (&self.blocks, self.selection.range);
        let (mut reads, stale) = self.summary_reads(request.aggregates, in_heads).await?;
        let cut: TimeRanges = match request.summarised {
            Some(inner) => [TimeRange::new(all.start, inner.start - 1), TimeRange::new(inner.end + 1, all.end)]
                .into_iter()
                .collect(),
            None => TimeRanges::from_iter([all]),
        };
        let (before, after) =
            (TimeRange::new(all.start, request.border), TimeRange::new(all.start.max(request.border + 1), all.end));
        let raw: TimeRanges = cut.iter().chain(stale.iter()).collect();
        for (side, selection) in [(before, self.selection), (after, request.in_windows)] {
            reads.extend(
                blocks.raw_reads(&raw.iter().filter_map(|times| times.intersection(side)).collect(), selection),
            );
        }
        let kept = if request.reads_key_samples {
            vec![all]
        } else {
            cut.iter().filter_map(|times| times.intersection(before)).collect()
        };
        for range in kept {
            reads.extend(
                blocks
                    .tail_reads(SampleSelection { range, ..self.selection })
                    .filter(|read| read.block.tags.range.overlaps(&range)),
            );
        }
        Ok((reads, self.check_raw(&after.intersection(request.in_windows.range).into_iter().collect()).await?))
    }

    /// Fails if raw samples at the `needed` times have expired while their rollups are meant to remain. If they remain
    /// from an earlier setting, returns the last of those times.
    async fn check_raw(&self, needed: &TimeRanges) -> Result<Option<i64>, Error> {
        // A rollup spans more time than a raw block, so it expires later even under the same retention.
        let is_kept = |labels: &Labels, t: i64| {
            self.retention
                .as_ref()
                .is_none_or(|limits| !limits.is_expired(labels, true, self.budget.now_ms().saturating_sub(t)))
        };
        let keep_ms = self.retention.as_ref().and_then(|limits| limits.retention_ms());
        let oldest = keep_ms.map_or(i64::MIN, |keep_ms| self.budget.now_ms().saturating_sub(keep_ms));
        let needed = &needed.within(TimeRange::new(oldest, i64::MAX)).collect();
        match self.blocks.last_expired(self.readers, &self.matchers, needed, &is_kept, self.budget).await {
            Ok(Some(until)) if self.blocks.outlive_raw => {
                Err(expired_error(self.blocks.expired.map_or(until, |expired| expired.end.max(until))))
            }
            Err(e) if self.may_skip(&e) => Ok(None),
            until => until,
        }
    }

    /// Like [`BlockSelector::check_raw`], if the selector reads more samples of a tail than rollups have.
    async fn check_tails(&self) -> Result<Option<i64>, Error> {
        let SampleSelection { range, windows } = self.selection;
        if windows.is_some_and(|windows| windows.newest) {
            return Ok(None);
        }
        match self.blocks.has_thin_tails(self.readers, &self.matchers, range, self.budget).await {
            Ok(true) => self.check_raw(&TimeRanges::from_iter([range])).await,
            Err(e) if !self.may_skip(&e) => Err(e),
            _ => Ok(None),
        }
    }

    /// Whether rollups have all selected samples, and are the better place to read them.
    fn prefers_tails(&self) -> bool {
        let (blocks, range) = (&self.blocks, self.selection.range);
        let is_worthwhile = blocks.needs_rollups() || range.end.saturating_sub(range.start) >= MIN_TAIL_SPAN_MS;
        !blocks.rollups.is_empty() && is_worthwhile && is_short(&self.selection)
    }

    /// The reads of stored hours, and of samples for stale times and for the partial hours at the ends of windows.
    async fn hours_reads(&self, request: HoursRequest, in_heads: Option<TimeRange>) -> Result<Vec<BlockRead>, Error> {
        let blocks = &self.blocks;
        let mut aggregates = request.aggregates;
        // In an hour with histograms, `lost` is the number of samples.
        aggregates.lost |= request.reads_key_samples;
        let (mut reads, stale) = self.summary_reads(aggregates, in_heads).await?;
        reads.extend(blocks.raw_reads(&stale.iter().chain(request.cut_hours().iter()).collect(), self.selection));
        if request.reads_key_samples {
            reads.extend(blocks.tail_reads(self.selection));
        } else if let Some(tails) = request.tails() {
            reads.extend(blocks.tail_reads(SampleSelection { windows: Some(tails), ..self.selection }));
        }
        Ok(reads)
    }

    /// The reads of stored hours, and the stale times.
    async fn summary_reads(
        &self,
        aggregates: Aggregates,
        in_heads: Option<TimeRange>,
    ) -> Result<(Vec<BlockRead>, TimeRanges), Error> {
        let blocks = &self.blocks;
        let hidden: Vec<_> = blocks
            .rollups
            .iter()
            .filter(|block| block.has_pending_deletes())
            .map(|block| self.hidden_times(block))
            .collect();
        let hidden: Vec<Option<TimeRanges>> = stream::iter(hidden).buffered(BLOCKS_IN_FLIGHT).try_collect().await?;
        let stale = blocks.stale(hidden.iter().flatten().flat_map(TimeRanges::iter).chain(in_heads));
        let content = Content::Hours(HourSelection { samples: self.selection, aggregates });
        let reads = blocks.rollups.iter().map(|block| BlockRead { block: Arc::clone(block), content }).collect();
        Ok((reads, stale))
    }

    /// The times at which pending deletes hide a selected series of a rollup.
    async fn hidden_times(&self, rollup: &Block) -> Result<Option<TimeRanges>, Error> {
        let read = async {
            let block = self.readers.open_lazily(rollup).await?;
            block.hidden_times(&self.matchers, whole_hours(self.selection.range)).await.map_err(storage_error)
        };
        self.observe(rollup, 0, Box::pin(read), |_| 0).await
    }

    /// Awaits a step in the read of a block, and records it if the query is explained ([`SelectorTrace::read_block`]).
    /// Returns `None` if a partial response goes without the block.
    pub(crate) async fn observe<T>(
        &self,
        block: &Block,
        reads: u64,
        read: BoxFuture<'_, Result<T, Error>>,
        count_series: fn(&T) -> usize,
    ) -> Result<Option<T>, Error> {
        let found = match &self.trace {
            None => read.await,
            Some(trace) => Box::pin(trace.read_block(block, reads, read, count_series)).await,
        };
        match found {
            Err(e) if self.may_skip(&e) => Ok(None),
            found => found.map(Some),
        }
    }

    fn may_skip(&self, e: &Error) -> bool {
        self.local.is_some_and(|local| local.skip_unavailable(e))
    }

    /// The shards that the query reads; `None` if it wants the series of all.
    pub(crate) fn subset(&self) -> Option<&ShardSubset> {
        self.local?.subset.as_ref().filter(|subset| !subset.has_all())
    }

    /// Whether every matching series is wanted.
    pub(crate) fn wants_all(&self) -> bool {
        self.subset().is_none() && self.part.is_none()
    }

    /// Notes on the data that is missing so far, given the time that [`BlockSelector::plan`] returned.
    pub(crate) fn warnings(&self, expired_until: Option<i64>) -> Vec<String> {
        let mut warnings = self.local.map(LocalShards::warnings).unwrap_or_default();
        let expired = expired_until.zip(self.retention.as_deref());
        warnings.extend(expired.and_then(|(until, limits)| expired_warning(until, limits, self.budget.now_ms())));
        warnings
    }
}
