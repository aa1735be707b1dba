//! Finds the samples of one replica that fall into gaps of another.
//!
//! *Invariants:* replicas scrape at different moments, so a sample counts as covered if the other replica has one of
//! the same series within a scrape interval or a minute, whichever is longer.

use std::collections::HashMap;

use super::ranges::RangeSet;
use crate::model::{Labels, TimeRange, is_stale};
use crate::transfer::Series;

const MIN_TOLERANCE_MS: i64 = 60_000;

/// The times at which each series has samples. Memory grows with the number of gaps, not of samples.
#[derive(Default)]
pub(crate) struct Coverage(HashMap<Labels, RangeSet>);

impl Coverage {
    pub(crate) fn add(&mut self, Series { labels, samples }: Series) {
        let runs = samples.timestamps.chunk_by(|a, b| b.saturating_sub(*a) <= 2 * MIN_TOLERANCE_MS);
        self.0.entry(labels).or_default().add(runs.map(|run| TimeRange::new(run[0], run[run.len() - 1])));
    }

    /// The times of the samples of another replica that are not covered.
    pub(crate) fn missing<'a>(&'a self, Series { labels, samples }: &'a Series) -> impl Iterator<Item = i64> + 'a {
        let covered = self.0.get(labels).unwrap_or(RangeSet::EMPTY);
        let times = samples.timestamps.iter().zip(&samples.values).filter(|(_, v)| !is_stale(**v)).map(|(t, _)| *t);
        let interval = times.clone().zip(times.clone().skip(1)).map(|(a, b)| b.saturating_sub(a)).min();
        let tolerance = interval.unwrap_or(0).max(MIN_TOLERANCE_MS);
        times.filter(move |t| {
            !covered.overlaps(TimeRange::new(t.saturating_sub(tolerance), t.saturating_add(tolerance)))
        })
    }
}
