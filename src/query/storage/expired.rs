//! Finds the times at which selected series have lost their raw samples, while their rollups remain.
//!
//! *Invariants:* the answer comes from the blocks, so it holds whichever retention made the samples expire. Nothing is
//! read unless the catalog shows that raw samples have expired.
//!
//! *Not here:* whether the loss is an error or a warning (`rollups`).

use std::collections::HashMap;

use futures::{StreamExt, TryStreamExt, stream};

use super::blocks::{BLOCKS_IN_FLIGHT, BlockReaders};
use super::rollups::TableBlocks;
use crate::error::storage_error;
use crate::jobs::budget::QueryBudget;
use crate::jobs::charge::Charge;
use metrolith_catalog::store::catalog::Block;
use metrolith_model::error::Error;
use metrolith_model::hours::{Aggregates, MIN_DENSE_SAMPLES, Summary, TAIL_MS, ceil_hour, whole_hours};
use metrolith_model::time::HOUR_MS;
use metrolith_model::{Columns, Labels, Matcher, SeriesHashes, TimeRange, TimeRanges};
use metrolith_storage::block::HourSelection;

/// Series whose hours are in memory at once.
const BATCH_SERIES: usize = 8192;

/// The series of each rollup that are tested for thin tails. The series of an import are alike in this.
const TESTED_SERIES: usize = 8;
/// Failed scrapes can thin a tail too, but hardly in this many hours in a row.
const MIN_THIN_HOURS: usize = 3;

impl TableBlocks {
    /// The last time in `range` at which only the rollup of a matching series is left; `None` if their raw samples are
    /// complete. `range` must lie in the range that these blocks were listed for.
    pub(crate) async fn expired_until(
        &self,
        readers: &BlockReaders,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> Result<Option<i64>, Error> {
        self.last_expired(readers, matchers, &TimeRanges::from_iter([range]), &|_, _| true, &QueryBudget::unlimited())
            .await
    }

    /// Like [`TableBlocks::expired_until`], but counts a series only if `is_kept` accepts it with its last such time.
    pub(crate) async fn last_expired(
        &self,
        readers: &BlockReaders,
        matchers: &[Matcher],
        needed: &TimeRanges,
        is_kept: &(dyn Fn(&Labels, i64) -> bool + Sync),
        budget: &QueryBudget,
    ) -> Result<Option<i64>, Error> {
        let (mut until, mut hours) = (None, Vec::new());
        for rollup in self.outliving.iter().rev() {
            let span = needed.within(rollup.tags.range).reduce(|first, last| TimeRange::new(first.start, last.end));
            let Some(range) = span.and_then(|span| whole_hours(span).intersection(rollup.tags.range)) else { continue };
            if until >= Some(range.end) {
                continue;
            }
            let spans_charge = Charge::new(budget, false);
            let (raw, reader) =
                (self.raw_spans(readers, matchers, range, &spans_charge).await?, readers.open_lazily(rollup).await?);
            let has_raw = |hash: u64, times| raw.get(&hash).is_some_and(|spans| spans.covers(times));
            let selection = HourSelection { samples: range.into(), aggregates: Aggregates::default() };
            let may_have_lost = |series: SeriesHashes| !has_raw(series.hash, range);
            let mut candidates = reader.cursor(matchers).await.map_err(storage_error)?;
            while candidates.remaining() > 0 && until < span.map(|span| span.end) {
                let (ids, charge) = (candidates.take_ids(BATCH_SERIES), Charge::new(budget, false));
                let admit = |bytes: usize| charge.add(bytes);
                let rows = reader.rows(&ids, matchers, range, &may_have_lost, &admit).await.map_err(storage_error)?;
                for series in reader.fetch_hours(&rows, selection, &admit).await.map_err(storage_error)? {
                    hours.clear();
                    series.append_to(&mut hours).map_err(storage_error)?;
                    // The two ends of an hour are samples. The time between them may fall between two blocks.
                    let is_lost = |hour: &&Summary| {
                        [hour.first_t, hour.last_t].into_iter().any(|t| !has_raw(series.hash, TimeRange::new(t, t)))
                    };
                    let lost = hours.iter().rev().filter(is_lost).find_map(|hour| needed.within(hour.span()).last());
                    until = until.max(lost.map(|lost| lost.end).filter(|t| is_kept(&series.labels, *t)));
                }
            }
        }
        Ok(until)
    }

    /// Like [`TableBlocks::last_expired`], rounded up to the hour.
    pub(crate) async fn border(
        &self,
        readers: &BlockReaders,
        matchers: &[Matcher],
        range: TimeRange,
        is_kept: &(dyn Fn(&Labels, i64) -> bool + Sync),
        budget: &QueryBudget,
    ) -> Result<Option<i64>, Error> {
        let needed = TimeRanges::from_iter([range]);
        Ok(self.last_expired(readers, matchers, &needed, is_kept, budget).await?.map(ceil_hour))
    }

    /// Whether some tails have only the last of their samples, as in imported rollups.
    pub(crate) async fn has_thin_tails(
        &self,
        readers: &BlockReaders,
        matchers: &[Matcher],
        range: TimeRange,
        budget: &QueryBudget,
    ) -> Result<bool, Error> {
        let margin = MIN_THIN_HOURS as i64 * HOUR_MS;
        let range = whole_hours(TimeRange::new(range.start.saturating_sub(margin), range.end.saturating_add(margin)));
        let tests: Vec<_> =
            self.outliving.iter().map(|rollup| is_thin(rollup, readers, matchers, range, budget)).collect();
        stream::iter(tests).buffered(BLOCKS_IN_FLIGHT).try_any(std::future::ready).await
    }

    /// The times that raw blocks cover around `range`, by the hash of each matching series.
    async fn raw_spans(
        &self,
        readers: &BlockReaders,
        matchers: &[Matcher],
        range: TimeRange,
        charge: &Charge<'_>,
    ) -> Result<HashMap<u64, TimeRanges>, Error> {
        let mut spans: HashMap<u64, Vec<TimeRange>> = HashMap::new();
        for block in &self.raw_of_hours {
            if block.tags.range.overlaps(&range) {
                let found = readers.open_lazily(block).await?.spans(matchers, range).await.map_err(storage_error)?;
                charge.add(size_of_val(&*found)).map_err(storage_error)?;
                for (hash, span) in found {
                    spans.entry(hash).or_default().push(span);
                }
            }
        }
        Ok(spans.into_iter().map(|(hash, spans)| (hash, spans.into_iter().collect())).collect())
    }
}

/// Whether one of the first matching series of a rollup has hours of many samples whose tails have only one.
async fn is_thin(
    rollup: &Block,
    readers: &BlockReaders,
    matchers: &[Matcher],
    range: TimeRange,
    budget: &QueryBudget,
) -> Result<bool, Error> {
    let (reader, charge) = (readers.open_lazily(rollup).await?, Charge::new(budget, false));
    let admit = |bytes: usize| charge.add(bytes);
    let (mut candidates, mut rows, mut batch) =
        (reader.cursor(matchers).await.map_err(storage_error)?, Vec::new(), TESTED_SERIES);
    while rows.len() < TESTED_SERIES && candidates.remaining() > 0 {
        let ids = candidates.take_ids(batch);
        rows.extend(reader.rows(&ids, matchers, range, &|_| true, &admit).await.map_err(storage_error)?);
        batch = BATCH_SERIES.min(4 * batch);
    }
    rows.truncate(TESTED_SERIES);
    let selection = HourSelection { samples: range.into(), aggregates: Aggregates::default() };
    let (all_hours, all_tails) =
        (reader.fetch_hours(&rows, selection, &admit), reader.fetch_series(&rows, range.into(), &admit));
    let (all_hours, all_tails) = futures::try_join!(all_hours, all_tails).map_err(storage_error)?;
    for packed in all_tails {
        let Some(series) = all_hours.iter().find(|series| series.labels == packed.labels && !series.has_histograms)
        else {
            continue;
        };
        let (mut hours, mut tails) = (Vec::new(), Columns::default());
        series.clone().append_to(&mut hours).and_then(|()| packed.append_to(&mut tails)).map_err(storage_error)?;
        let up_to = |t: i64| tails.timestamps.partition_point(|at| *at <= t);
        let is_thin = |hour: &Summary| {
            let end = ceil_hour(hour.last_t);
            hour.count >= MIN_DENSE_SAMPLES && up_to(end) - up_to(end - TAIL_MS) == 1
        };
        if hours.windows(MIN_THIN_HOURS).any(|hours| hours.iter().all(is_thin)) {
            return Ok(true);
        }
    }
    Ok(false)
}
