//! Describes which samples of a series a query reads.
//!
//! *Terms:* a *window* here is the time span that a selector reads at one step, not a window of a head.
//!
//! *Invariants:* a sample that the query reads is never skipped. Other samples may be skipped to save memory.
//!
//! *Not here:* computing the windows of a query (`promql::plan`), skipping samples (`block`).
//!
//! A typical dashboard over a month uses only five minutes of every hour. Skipping the rest halves the query time.

use std::ops::Range;

use crate::TimeRange;

/// A time range, and the windows within it that a query reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SampleSelection {
    /// The query reads no samples outside this range.
    pub range: TimeRange,
    /// Restricts the query to these windows. `None` selects the entire range.
    pub windows: Option<ReadWindows>,
}

/// Evenly spaced windows, open on the left and closed on the right.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ReadWindows {
    /// End of the first window, in milliseconds.
    pub end: i64,
    /// Interval between window ends, in milliseconds.
    pub every: i64,
    /// Length of each window, in milliseconds.
    pub length: i64,
    /// Whether the query reads only the newest sample of each window.
    pub newest: bool,
}

impl From<TimeRange> for SampleSelection {
    fn from(range: TimeRange) -> Self {
        Self { range, windows: None }
    }
}

impl SampleSelection {
    /// Selects only the newest sample in `range`.
    pub fn newest(range: TimeRange) -> Self {
        let length = range.end.saturating_sub(range.start).saturating_add(1);
        Self { range, windows: Some(ReadWindows { end: range.end, every: 1, length, newest: true }) }
    }

    /// Whether the query reads only the newest sample in the range.
    #[inline]
    pub fn is_newest_only(&self) -> bool {
        let covers_range =
            |w: ReadWindows| w.end >= self.range.end && w.end.saturating_sub(w.length) < self.range.start;
        self.windows.is_some_and(|windows| windows.newest && covers_range(windows))
    }

    /// The index ranges to read from `timestamps`, which must be ascending. The ranges are non-empty and non-adjacent.
    pub fn runs(&self, timestamps: &[i64]) -> Vec<Range<usize>> {
        let start = timestamps.partition_point(|t| *t < self.range.start);
        let end = timestamps.partition_point(|t| *t <= self.range.end);
        if start >= end {
            return Vec::new();
        }
        let runs = self.windows.map(|windows| windows.runs(timestamps, start..end));
        // Many short runs are slow to read, so use them only if they skip at least half of the samples.
        let is_sparse = |runs: &Vec<Range<usize>>| 2 * runs.iter().map(Range::len).sum::<usize>() <= end - start;
        runs.filter(is_sparse).unwrap_or_else(|| std::iter::once(start..end).collect())
    }
}

impl ReadWindows {
    fn runs(&self, timestamps: &[i64], inside: Range<usize>) -> Vec<Range<usize>> {
        let mut runs: Vec<Range<usize>> = Vec::new();
        let index_after =
            |from: usize, edge: i64| from + timestamps[from..inside.end].iter().take_while(|t| **t <= edge).count();
        let mut at = inside.start;
        while at < inside.end {
            let end = self.end_at_or_after(timestamps[at]);
            let first = index_after(at, end.saturating_sub(self.length));
            at = index_after(first, end);
            let from = if self.newest { first.max(at - 1) } else { first };
            match runs.last_mut() {
                _ if from == at => {}
                Some(last) if last.end == from => last.end = at,
                _ => runs.push(from..at),
            }
        }
        runs
    }

    /// End of the first window that does not end before `t`.
    fn end_at_or_after(&self, t: i64) -> i64 {
        let every = self.every.max(1);
        let windows = t.saturating_sub(self.end).max(0).saturating_add(every - 1) / every;
        // The computed end is before `t` only if the arithmetic saturated.
        self.end.saturating_add(windows.saturating_mul(every)).max(t)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn selected(windows: ReadWindows, timestamps: &[i64]) -> Vec<i64> {
        let selection = SampleSelection { range: TimeRange::all(), windows: Some(windows) };
        selection.runs(timestamps).into_iter().flat_map(|run| timestamps[run].to_vec()).collect()
    }

    #[test]
    fn skips_samples_between_windows() {
        let timestamps: Vec<i64> = (0..100).map(|i| i * 10).collect();
        let windows = ReadWindows { end: 100, every: 400, length: 20, newest: false };
        assert_eq!(selected(windows, &timestamps), [90, 100, 490, 500, 890, 900]);
        assert_eq!(selected(ReadWindows { newest: true, ..windows }, &timestamps), [100, 500, 900]);
        assert_eq!(selected(ReadWindows { length: 350, ..windows }, &timestamps).len(), 100, "too few samples to skip");
    }

    #[test]
    fn newest_selects_one_sample() {
        let range = TimeRange::new(10, 50);
        let newest = SampleSelection::newest(range);
        assert!(newest.is_newest_only());
        assert_eq!(newest.runs(&[5, 10, 30, 50, 51]).first(), Some(&(3..4)));
        assert_eq!(newest.runs(&[5, 10, 30, 50, 51]).len(), 1);
        assert!(!SampleSelection::from(range).is_newest_only());
        let is_newest_only_after = |change: fn(&mut ReadWindows)| {
            let mut selection = newest;
            selection.windows.iter_mut().for_each(change);
            selection.is_newest_only()
        };
        assert!(!is_newest_only_after(|w| w.newest = false));
        assert!(!is_newest_only_after(|w| w.end -= 1), "the next window has a newest sample, too");
        assert!(!is_newest_only_after(|w| w.length -= 1));
    }

    #[test]
    fn extremes_do_not_overflow() {
        for t in [i64::MIN, 0, i64::MAX] {
            for end in [i64::MIN, 0, i64::MAX] {
                let windows = ReadWindows { end, every: i64::MAX, length: i64::MAX, newest: true };
                assert!(selected(windows, &[t]).len() <= 1);
            }
        }
        assert!(SampleSelection::from(TimeRange::new(5, 4)).runs(&[1, 5, 9]).is_empty());
    }

    proptest! {
        #[test]
        fn skipping_preserves_the_samples_of_every_window(
            timestamps in prop::collection::btree_set(0i64..2000, 0..200),
            (end, every, length) in (-50i64..500, 1i64..400, 1i64..400),
            newest: bool,
        ) {
            let all: Vec<i64> = timestamps.into_iter().collect();
            let kept = selected(ReadWindows { end, every, length, newest }, &all);
            for end in (0..).map(|n| end + n * every).take_while(|end| *end < 2500) {
                let window = |samples: &[i64]| -> Vec<i64> {
                    samples.iter().copied().filter(|t| *t > end - length && *t <= end).collect()
                };
                let (want, found) = (window(&all), window(&kept));
                if newest {
                    prop_assert_eq!(want.last(), found.last());
                } else {
                    prop_assert_eq!(want, found);
                }
            }
        }
    }
}
