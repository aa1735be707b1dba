//! Finds the samples of one replica that fall into gaps of another.
//!
//! The replicas are not interleaved, because their counters would seem to reset.
//!
//! *Invariants:* replicas scrape at different moments, so a sample counts as covered if the other replica has one of
//! the same series within a little more than half a scrape interval. A filled gap thus keeps the density of the series,
//! and replicas do not alternate.

use std::collections::HashMap;

use super::ranges::RangeSet;
use crate::Series;
use metrolith_model::{Columns, Labels, TimeRange, is_stale};

/// Assumed for a series with too few samples to tell.
const DEFAULT_INTERVAL_MS: i64 = 60_000;
/// How many samples on each side decide the scrape interval at a sample.
const NEIGHBOURS: usize = 4;
/// A longer distance is a gap whatever its neighbours are, because queries look back no further.
const MAX_INTERVAL_MS: i64 = 300_000;

/// The times at which each series has samples. Memory grows with the number of gaps, not of samples.
#[derive(Default)]
pub struct Coverage(HashMap<Labels, RangeSet>);

impl Coverage {
    pub fn add(&mut self, Series { labels, samples }: Series) {
        let (times, mut runs) = (scrape_times(&samples), Vec::<TimeRange>::new());
        for (at, &t) in times.iter().enumerate() {
            let longest = interval_at(&times, at).min(MAX_INTERVAL_MS) * 3 / 2;
            match runs.last_mut().filter(|run| t.saturating_sub(run.end) <= longest) {
                Some(run) => run.end = t,
                None => runs.push(TimeRange::new(t, t)),
            }
        }
        self.0.entry(labels).or_default().add(runs);
    }

    /// The samples of another replica that are not covered.
    pub fn missing(&self, Series { labels, samples }: &Series) -> Columns {
        let (covered, times) = (self.0.get(labels).unwrap_or(RangeSet::EMPTY), scrape_times(samples));
        let is_near = |t: i64, ms: i64| covered.overlaps(TimeRange::new(t.saturating_sub(ms), t.saturating_add(ms)));
        let tolerance = |at: usize| match at == 0 || at + 1 == times.len() {
            // The nearest sample of the other replica may be in the previous or next block, which was not read.
            true => interval_at(&times, at) - 1,
            false => interval_at(&times, at) / 20 * 11,
        };
        let mut missing = Columns::default();
        missing.append_where(samples, |t| {
            !is_near(t, 0) && !is_near(t, tolerance(times.partition_point(|other| *other < t)))
        });
        missing
    }
}

fn scrape_times(samples: &Columns) -> Vec<i64> {
    samples.timestamps.iter().zip(&samples.values).filter(|(_, v)| !is_stale(**v)).map(|(t, _)| *t).collect()
}

/// The median distance of the samples around `times[at]`. Unlike that of all samples, it follows a changed interval.
fn interval_at(times: &[i64], at: usize) -> i64 {
    let near = &times[at.saturating_sub(NEIGHBOURS)..times.len().min(at + NEIGHBOURS + 1)];
    let mut distances = [i64::MAX; 2 * NEIGHBOURS];
    distances.iter_mut().zip(near.windows(2)).for_each(|(distance, pair)| *distance = pair[1].saturating_sub(pair[0]));
    distances.sort_unstable();
    if near.len() < 3 { distances[0].min(DEFAULT_INTERVAL_MS) } else { distances[(near.len() - 2) / 2] }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series(seconds: impl Iterator<Item = i64>) -> Series {
        let mut samples = Columns::default();
        seconds.for_each(|s| samples.push_float(s * 1000, 1.0));
        Series { labels: Labels::empty(), samples }
    }

    fn filled(own: impl Iterator<Item = i64>, other: impl Iterator<Item = i64>) -> Vec<i64> {
        let mut coverage = Coverage::default();
        coverage.add(series(own));
        coverage.missing(&series(other)).timestamps.iter().map(|t| t / 1000).collect()
    }

    #[test]
    fn a_gap_gets_as_many_samples_as_it_lacks() {
        for offset in [0, 2, 6] {
            let own = (0..40).filter(|n| ![7, 20, 21, 22].contains(n)).map(|n| n * 15);
            assert_eq!(filled(own, (0..40).map(|n| n * 15 + offset)), [7, 20, 21, 22].map(|n| n * 15 + offset));
        }
        assert_eq!(filled([0, 60].into_iter(), [30].into_iter()), [0; 0]);
        assert_eq!(filled([0, 240].into_iter(), (0..5).map(|n| n * 60)), [60, 120, 180]);
    }

    #[test]
    fn whole_replicas_do_not_alternate_at_any_interval() {
        let hourly = |offset: i64| (0..24i64).map(move |n| n * 3600 + offset);
        assert_eq!(filled(hourly(0), hourly(1800)), [0; 0]);
        assert_eq!(filled(hourly(0), hourly(3500)), [0; 0]);
        let slowed = |offset: i64| (0..99).map(|n| n * 15).chain((25..40).map(move |n| n * 60 + offset));
        assert_eq!(filled(slowed(0), slowed(25)), [0; 0]);
    }
}
