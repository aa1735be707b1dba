//! What an export reads: where the next raw samples are, whole series (`scan`, `page`), and the hours that only rollups
//! have.
//!
//! *Invariants:* the work of one call is bounded, and its answer says where to go on.
//!
//! *Not here:* the format of rollups (`transfer::rollups`), the command (`cli::export`).

mod codec;
mod metrics;
pub mod page;
pub mod places;
pub mod scan;

use std::collections::HashMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use crate::error::storage_error;
use crate::jobs::budget::{QueryBudget, cancellable};
use crate::jobs::charge::Charge;
use crate::querier::Querier;
use crate::remote::wire::HeadQuery;
use crate::storage::blocks::BlockReaders;
use crate::storage::rollups::TableBlocks;
use metrolith_catalog::store::catalog::Block;
use metrolith_model::error::Error;
use metrolith_model::hours::{Aggregates, Summary, whole_hours};
use metrolith_model::time::DAY_MS;
use metrolith_model::{Columns, Labels, METRIC_NAME, Matcher, TenantId, TimeRange, TimeRanges};
use metrolith_storage::block::rollup_line::{RollupLine, with_hours};
use metrolith_storage::block::{self, HourSelection, OpenBlock, RollupSeries, SeriesRow};
use metrolith_storage::head::{HeadPartKind, HeadReader};

/// The raw blocks that one search opens.
const MAX_SEARCHED_BLOCKS: usize = 32;
/// No rollup crosses the border of an aligned period of this length.
const PERIOD_MS: i64 = 28 * DAY_MS;
const BATCH_SERIES: usize = 256;
/// A page ends once it holds this many decoded bytes, or has examined this many series.
const PAGE_BYTES: usize = 8 << 20;
const PAGE_SERIES: usize = 1 << 16;
/// A line and its JSON take about this many times the memory of the decoded series.
const JSON_EXPANSION: usize = 6;

#[derive(Debug, Serialize, Deserialize)]
pub struct NextSamples {
    /// No selected raw sample is earlier. `None` if the range has none.
    pub from_ms: Option<i64>,
    /// Whether the range begins before the tenant's `max_query_lookback`.
    pub exceeds_lookback: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RollupPage {
    pub series: Vec<RollupLine>,
    /// Set if the compactor has replaced rollups since the previous page. The pages of this period start over.
    pub is_restart: bool,
    /// `None` on the last page.
    pub next: Option<Position>,
}

/// Where a page starts.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Position {
    /// Changes between periods, and only there.
    pub from_ms: i64,
    /// A hash of the names of the period's rollups, to which the other fields refer.
    rollups: Option<u32>,
    block: usize,
    series: u32,
}

impl Position {
    pub fn at(from_ms: i64) -> Self {
        Self { from_ms, rollups: None, block: 0, series: 0 }
    }
}

/// One selector of an export, with the blocks of the whole hours of its range.
pub struct Export<'a> {
    pub(crate) blocks: TableBlocks,
    pub(crate) readers: &'a BlockReaders,
    pub(crate) budget: &'a QueryBudget,
    pub(crate) matchers: Vec<Matcher>,
    pub(crate) range: TimeRange,
    /// The times at which heads may have samples.
    pub(crate) unflushed: TimeRanges,
}

/// Tells whether the retention keeps the rollup of a series at a time.
pub type IsKept<'a> = dyn Fn(&Labels, i64) -> bool + Sync + 'a;

impl Querier {
    pub async fn export<'a>(
        &'a self,
        tenant: &TenantId,
        matchers: &[Matcher],
        range: TimeRange,
        budget: &'a QueryBudget,
    ) -> Result<Export<'a>, Error> {
        // Only a `Counts` part has the windows. Its series are not needed.
        let no_series = [Matcher::equal(METRIC_NAME, "")];
        let query = HeadQuery {
            tenant,
            kind: HeadPartKind::Counts,
            reduction: None,
            matchers: &no_series,
            range: whole_hours(range),
        };
        let times = |head: &mut HeadReader<'_>, _: &[Matcher]| crate::services::unflushed::times_in(head, tenant);
        let (local, matchers) = (self.barrier().await, cancellable(matchers, budget));
        // An exemplar may lie outside all windows.
        let exemplars = |head: &mut HeadReader<'_>, matchers: &[Matcher]| head.exemplars(matchers, range);
        let of_exemplars = HeadQuery { kind: HeadPartKind::Exemplars, matchers: &matchers, ..query };
        let exemplars = self.read_heads(&local, of_exemplars, budget, exemplars).await?;
        let exemplars = exemplars.into_iter().flat_map(|head| head.found).flat_map(|series| series.exemplars);
        let (heads, blocks) = self.read(&local, query, budget, times).await?;
        let windows = heads.into_iter().flat_map(|head| head.found);
        let unflushed = windows.chain(exemplars.map(|exemplar| TimeRange::new(exemplar.t, exemplar.t))).collect();
        Ok(Export { blocks, readers: &self.blocks, budget, matchers, range, unflushed })
    }
}

impl Export<'_> {
    pub async fn next_samples(&self) -> Result<NextSamples, Error> {
        let Some(range) = self.budget.visible(self.range) else {
            return Ok(NextSamples { from_ms: None, exceeds_lookback: true });
        };
        let mut first = self.unflushed.within(range).next().map(|times| times.start);
        let blocks = self.blocks.raw.iter().filter(|block| block.tags.range.overlaps(&range));
        // Blocks are sorted by their start.
        for (searched, block) in blocks.enumerate() {
            if searched == MAX_SEARCHED_BLOCKS || self.has_series(block, range).await? {
                first = first.into_iter().chain([block.tags.range.start]).min();
                break;
            }
        }
        // A cancelled regex matcher returns unreliable matches.
        self.budget.check()?;
        // Tenants share the windows of a head, so the exact time may be that of another tenant's sample.
        let from_ms = first.map(|t| t.saturating_sub(t.rem_euclid(DAY_MS)).max(range.start));
        Ok(NextSamples { from_ms, exceeds_lookback: range != self.range })
    }

    async fn has_series(&self, block: &Block, range: TimeRange) -> Result<bool, Error> {
        let reader = self.readers.open_lazily(block).await?;
        reader.has_series(&self.matchers, range, &|_| true).await.map_err(storage_error)
    }

    /// A page of the hours that overlap the range and have lost raw samples. It may be empty without being the last.
    #[metrolith_macros::boxed]
    pub async fn rollups(&self, from: Position, is_kept: &IsKept<'_>) -> Result<RollupPage, Error> {
        let rest = TimeRange::new(from.from_ms.max(self.range.start), self.range.end);
        let rest = self.budget.visible(rest).filter(|rest| !rest.is_empty() && self.blocks.needs_rollups());
        let rollups_in = |range: TimeRange| self.blocks.rollups.iter().filter(move |b| b.tags.range.overlaps(&range));
        let Some((rest, first)) = rest.and_then(|rest| Some((rest, rollups_in(rest).next()?.tags.range.start))) else {
            return Ok(RollupPage::default());
        };
        let first = first.max(rest.start);
        let period =
            TimeRange::new(first, rest.end.min(first.saturating_add(PERIOD_MS - 1 - first.rem_euclid(PERIOD_MS))));
        let (rollups, mut names): (Vec<&Arc<Block>>, _) = (rollups_in(period).collect(), Xxh3::new());
        rollups.iter().for_each(|block| names.update(block.name.0.as_bytes()));
        let start = Position { rollups: Some(names.digest() as u32), ..Position::at(from.from_ms) };
        let at = if from.rollups == start.rollups && from.block < rollups.len() { from } else { start };
        let range = period.intersection(rollups[at.block].tags.range).unwrap_or(period);
        let (reader, raw) = (self.readers.open_lazily(rollups[at.block]).await?, self.raw_times(range).await?);
        let mut scan = RollupScan { export: self, reader, range, raw, is_kept, lines: Vec::new(), bytes: 0 };
        let next = match scan.fill(at.series).await.map_err(storage_error)? {
            Some(series) => Some(Position { series, ..at }),
            None if at.block + 1 < rollups.len() => Some(Position { block: at.block + 1, ..start }),
            None => (period.end < rest.end).then(|| Position::at(period.end + 1)),
        };
        self.budget.check()?;
        Ok(RollupPage { series: scan.lines, is_restart: from.rollups.is_some() && from.rollups != start.rollups, next })
    }

    /// The times that raw blocks cover in the hours of `range`, by series hash.
    async fn raw_times(&self, range: TimeRange) -> Result<HashMap<u64, TimeRanges>, Error> {
        let (range, mut spans) = (whole_hours(range), HashMap::<u64, Vec<TimeRange>>::new());
        for block in self.blocks.raw.iter().filter(|block| block.has_samples() && block.tags.range.overlaps(&range)) {
            let reader = self.readers.open_lazily(block).await?;
            let found = reader.spans(&self.matchers, range).await.map_err(storage_error)?;
            self.budget.charge(size_of_val(&*found) as u64)?;
            found.into_iter().for_each(|(hash, span)| spans.entry(hash).or_default().push(span));
        }
        Ok(spans.into_iter().map(|(hash, spans)| (hash, spans.into_iter().collect())).collect())
    }
}

/// Collects one page from one rollup.
struct RollupScan<'a> {
    export: &'a Export<'a>,
    reader: OpenBlock,
    range: TimeRange,
    raw: HashMap<u64, TimeRanges>,
    is_kept: &'a IsKept<'a>,
    lines: Vec<RollupLine>,
    bytes: usize,
}

impl RollupScan<'_> {
    /// Adds the series from the id `first` on. Returns the id to go on with if the page is full.
    async fn fill(&mut self, first: u32) -> block::Result<Option<u32>> {
        let (matchers, budget) = (&self.export.matchers, self.export.budget);
        let (mut candidates, mut examined) = (self.reader.cursor(matchers).await?, 0);
        while candidates.remaining() > 0 {
            let ids: Vec<u32> = candidates.take_ids(BATCH_SERIES).into_iter().filter(|id| *id >= first).collect();
            if ids.is_empty() {
                continue;
            } else if examined >= PAGE_SERIES {
                return Ok(Some(ids[0]));
            }
            examined += ids.len();
            let charge = Charge::new(budget, false);
            let admit = |bytes: usize| charge.add(bytes);
            let (rows, hours) = self.lost_hours(&ids, &admit).await?;
            let tails = self.reader.fetch_series(&rows, whole_hours(self.range).into(), &admit).await?;
            let mut tails = tails.into_iter().peekable();
            for (SeriesRow { id, labels, .. }, hours) in rows.into_iter().zip(hours) {
                if self.bytes >= PAGE_BYTES {
                    return Ok(Some(id));
                }
                let mut series = RollupSeries { labels, tails: Columns::default(), hours };
                if let Some(packed) = tails.next_if(|packed| packed.labels == series.labels) {
                    packed.append_to(&mut series.tails)?;
                }
                let series = with_hours(&series, |_| true);
                let bytes = series.labels.heap_bytes() + series.tails.heap_bytes() + size_of_val(&*series.hours);
                budget.charge((JSON_EXPANSION * bytes) as u64).map_err(block::Error::Refused)?;
                self.bytes += bytes;
                self.lines.push(RollupLine::of(&series));
            }
        }
        Ok(None)
    }

    /// Those of the series `ids` that have hours without raw samples, and these hours.
    async fn lost_hours(
        &self,
        ids: &[u32],
        admit: &block::AllocationCheck<'_>,
    ) -> block::Result<(Vec<SeriesRow>, Vec<Vec<Summary>>)> {
        let rows = self.reader.rows(ids, &self.export.matchers, self.range, &|_| true, admit).await?;
        let selection = HourSelection { samples: whole_hours(self.range).into(), aggregates: Aggregates::ALL };
        let mut packed = self.reader.fetch_hours(&rows, selection, admit).await?.into_iter().peekable();
        let mut found = (Vec::new(), Vec::new());
        for row in rows {
            let mut hours = Vec::new();
            if let Some(packed) = packed.next_if(|packed| packed.labels == row.labels) {
                packed.append_to(&mut hours)?;
            }
            // The two ends of an hour are samples. The time between them may fall between two blocks.
            let has_raw = |t: i64| self.raw.get(&row.hash).is_some_and(|times| times.contains(t));
            hours.retain(|hour| {
                hour.span().overlaps(&self.range)
                    && !(has_raw(hour.first_t) && has_raw(hour.last_t))
                    && (self.is_kept)(&row.labels, hour.last_t)
            });
            found.extend((!hours.is_empty()).then_some((row, hours)));
        }
        Ok(found)
    }
}
