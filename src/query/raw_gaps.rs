//! Finds stored history that a read of raw samples does not return.
//!
//! *Invariants:* rollups are compared with raw blocks series by series, so the result holds whichever retention
//! settings removed the samples. Hours are fetched only for series that the raw blocks do not list throughout.
//!
//! *Not here:* queries that need expired samples (`query::rollups`).

use std::collections::{HashMap, HashSet};

use serde::{Deserialize, Serialize};

use super::blocks::BlockReaders;
use super::budget::{QueryBudget, cancellable};
use super::error::storage_error;
use super::querier::Querier;
use super::remote::wire::HeadQuery;
use super::rollups::TableBlocks;
use crate::block::{self, HourSelection};
use crate::error::Error;
use crate::head::HeadPartKind;
use crate::model::hours::{Aggregates, whole_hours};
use crate::model::time::{WINDOW_MS, window_start};
use crate::model::{Labels, Matcher, TenantId, TimeRange, TimeRanges};

/// The number of series whose hours are in memory at once.
const SERIES_PER_READ: usize = 10_000;
/// The approximate memory for the times of one series.
const TIMES_BYTES: u64 = 128;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct RawGaps {
    /// Whether the range begins before the tenant's `max_query_lookback`.
    pub exceeds_lookback: bool,
    pub only_rollups: Option<OnlyRollups>,
}

/// One of the series that have lost raw samples, and the times of which only its rollups are left.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct OnlyRollups {
    pub series: String,
    pub start_ms: i64,
    pub end_ms: i64,
}

impl Querier {
    pub(crate) async fn raw_gaps(
        &self,
        tenant: &TenantId,
        matchers: &[Matcher],
        requested: TimeRange,
        budget: &QueryBudget,
    ) -> Result<RawGaps, Error> {
        let Some(range) = budget.visible(requested) else {
            return Ok(RawGaps { exceeds_lookback: true, only_rollups: None });
        };
        let (matchers, limits) = (&cancellable(matchers, budget), self.config.limits_of(tenant));
        let query = HeadQuery { tenant, kind: HeadPartKind::Names, matchers, range: whole_hours(range) };
        let (_, blocks) = self.read(&self.barrier().await, query, budget, |_, _| ()).await?;
        let is_kept = |labels: &Labels, t: i64| !limits.is_expired(labels, true, budget.now_ms().saturating_sub(t));
        let search = GapSearch { readers: &self.blocks, budget, blocks: &blocks, matchers, range, is_kept: &is_kept };
        let only_rollups = search.run().await?;
        // A cancelled regex matcher returns unreliable matches.
        budget.check()?;
        Ok(RawGaps { exceeds_lookback: range != requested, only_rollups })
    }
}

pub(super) struct GapSearch<'a> {
    pub readers: &'a BlockReaders,
    pub budget: &'a QueryBudget,
    /// The blocks of the hours that `range` touches.
    pub blocks: &'a TableBlocks,
    pub matchers: &'a [Matcher],
    pub range: TimeRange,
    /// Whether the rollup of a series at a time is meant to stay, and does not just await its removal.
    pub is_kept: &'a (dyn Fn(&Labels, i64) -> bool + Sync),
}

impl GapSearch<'_> {
    pub(super) async fn run(&self) -> Result<Option<OnlyRollups>, Error> {
        if self.blocks.rollups.is_empty() {
            return Ok(None);
        }
        let raw = self.raw_times().await?;
        let is_raw = |labels: &Labels, range| raw.get(labels).is_some_and(|times| times.covers(range));
        let selection = HourSelection { samples: whole_hours(self.range).into(), aggregates: Aggregates::default() };
        let admit = |bytes: usize| self.budget.charge(bytes as u64).map_err(block::Error::Refused);
        for rollup in &self.blocks.rollups {
            let Some(range) = rollup.tags.range.intersection(self.range) else { continue };
            let reader = self.readers.open(rollup).await?;
            let suspects: Vec<u64> = reader
                .series(self.matchers, range)
                .filter(|(labels, _)| !is_raw(labels, range))
                .map(|(_, hash)| hash)
                .collect();
            for hashes in suspects.chunks(SERIES_PER_READ) {
                let (hashes, held): (HashSet<u64>, _) = (hashes.iter().copied().collect(), self.budget.held());
                let found = reader.select_hours(self.matchers, selection, |hash| hashes.contains(&hash), &admit).await;
                for series in found.map_err(storage_error)? {
                    let (labels, mut hours) = (series.labels.clone(), Vec::new());
                    series.append_to(&mut hours).map_err(storage_error)?;
                    let spans = hours.iter().filter_map(|hour| hour.span().intersection(range));
                    let mut lost = spans.filter(|span| !is_raw(&labels, *span) && (self.is_kept)(&labels, span.start));
                    if let Some(first) = lost.next() {
                        let end_ms = lost.next_back().unwrap_or(first).end;
                        return Ok(Some(OnlyRollups { series: labels.to_string(), start_ms: first.start, end_ms }));
                    }
                }
                self.budget.set_held(held);
            }
        }
        Ok(None)
    }

    /// For each series, the windows of the raw blocks that list it. A series expires from a block as a whole.
    async fn raw_times(&self) -> Result<HashMap<Labels, TimeRanges>, Error> {
        let mut raw = HashMap::<Labels, TimeRanges>::new();
        for block in &self.blocks.raw {
            let TimeRange { start, end } = block.tags.range;
            let windows = TimeRange::new(window_start(start), window_start(end).saturating_add(WINDOW_MS - 1));
            let reader = self.readers.open(block).await?;
            for (labels, _) in reader.series(self.matchers, whole_hours(self.range)) {
                if !raw.contains_key(&labels) {
                    self.budget.charge(labels.heap_bytes() as u64 + TIMES_BYTES)?;
                }
                let times = raw.entry(labels).or_default();
                *times = times.iter().chain([windows]).collect();
            }
        }
        Ok(raw)
    }
}
