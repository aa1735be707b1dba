//! Finds the times at which selected series have lost their raw samples, while their rollups remain.
//!
//! *Invariants:* the answer comes from the blocks, so it holds whichever retention made the samples expire. Nothing is
//! read unless the catalog shows that raw samples have expired.
//!
//! *Not here:* whether the loss is an error or a warning (`query::rollups`).

use std::collections::HashMap;

use super::blocks::BlockReaders;
use super::budget::QueryBudget;
use super::charge::Charge;
use super::error::storage_error;
use super::rollups::TableBlocks;
use crate::block::HourSelection;
use crate::error::Error;
use crate::model::hours::{Aggregates, Summary, whole_hours};
use crate::model::{Labels, Matcher, TimeRange, TimeRanges};

/// Series whose hours are in memory at once.
const BATCH_SERIES: usize = 8192;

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
    pub(super) async fn last_expired(
        &self,
        readers: &BlockReaders,
        matchers: &[Matcher],
        needed: &TimeRanges,
        is_kept: &(dyn Fn(&Labels, i64) -> bool + Sync),
        budget: &QueryBudget,
    ) -> Result<Option<i64>, Error> {
        if !self.needs_rollups() {
            return Ok(None);
        }
        let (mut until, mut hours) = (None, Vec::new());
        for rollup in self.rollups.iter().rev() {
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
            let may_have_lost = |hash: u64| !has_raw(hash, range);
            let mut candidates = reader.cursor(matchers).await.map_err(storage_error)?;
            while candidates.remaining() > 0 {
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
