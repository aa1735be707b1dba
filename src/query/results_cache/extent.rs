//! Extents of consecutive settled steps, and their concatenation.
//!
//! *Invariants:* steps are numbered by a [`StepAlignment`], so equal numbers mean equal times. Series are sorted by
//! labels and are not empty; their samples ascend and lie on steps of the extent.
//!
//! *Not here:* which extents a query uses (`cover`), eviction (`lru`).

use std::sync::Arc;

use metrolith_model::StepGrid;
use metrolith_promql::annotations::Annotations;
use metrolith_promql::exec::result::RangeSeries;

/// The evaluation times `phase + n * step`, for every step number `n`. Queries with equal alignments can share extents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct StepAlignment {
    /// Step width in milliseconds; positive.
    pub step: i64,
    /// Time of step 0, in `0..step`.
    pub phase: i64,
}

impl StepAlignment {
    pub fn of(grid: StepGrid) -> Self {
        Self { step: grid.step, phase: grid.start.rem_euclid(grid.step) }
    }

    /// The number of the last step at or before a time.
    pub fn number(&self, t: i64) -> i64 {
        t.saturating_sub(self.phase).div_euclid(self.step)
    }

    /// The time of a step.
    pub fn time(&self, number: i64) -> i64 {
        self.phase.saturating_add(number.saturating_mul(self.step))
    }

    pub fn grid(&self, steps: StepRange) -> StepGrid {
        StepGrid { start: self.time(steps.first), end: self.time(steps.last), step: self.step }
    }

    /// Converts a non-empty grid to step numbers.
    pub fn steps(&self, grid: StepGrid) -> StepRange {
        let first = self.number(grid.start);
        StepRange { first, last: first + grid.len() as i64 - 1 }
    }
}

/// An inclusive range of step numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StepRange {
    pub first: i64,
    /// Less than `first` if the range is empty.
    pub last: i64,
}

impl StepRange {
    pub fn count(&self) -> usize {
        usize::try_from(self.last.saturating_sub(self.first).saturating_add(1)).unwrap_or(0)
    }

    pub fn is_empty(&self) -> bool {
        self.last < self.first
    }

    /// Returns the intersection with `other`.
    pub fn clip(self, other: Self) -> Self {
        Self { first: self.first.max(other.first), last: self.last.min(other.last) }
    }

    pub fn contains(&self, other: Self) -> bool {
        self.first <= other.first && other.last <= self.last
    }

    /// Whether the ranges overlap or are adjacent.
    pub fn touches(&self, other: Self) -> bool {
        self.first <= other.last.saturating_add(1) && other.first <= self.last.saturating_add(1)
    }
}

/// Annotations, with the exact query text that their positions refer to.
#[derive(Debug, Clone, PartialEq)]
pub struct ExtentAnnotations {
    pub annotations: Annotations,
    pub text: Arc<str>,
}

/// The results of consecutive settled steps.
#[derive(Debug)]
pub struct Extent {
    pub steps: StepRange,
    pub series: Vec<RangeSeries>,
    /// Annotations of the extent as a whole; they cannot be attributed to single steps.
    pub annotated: Option<ExtentAnnotations>,
}

impl Extent {
    /// Inline size plus heap bytes.
    pub fn bytes(&self) -> usize {
        // Annotations are a few short strings with positions; 200 bytes each is generous.
        let annotated =
            self.annotated.as_ref().map_or(0, |annotated| annotated.text.len() + 200 * annotated.annotations.len());
        size_of::<Self>() + annotated + self.series.iter().map(bytes_of).sum::<usize>()
    }
}

fn bytes_of(s: &RangeSeries) -> usize {
    let histograms: usize = s.histograms.iter().map(|(_, h)| 16 + h.heap_bytes()).sum();
    size_of::<RangeSeries>() + s.labels.heap_bytes() + size_of::<(i64, f64)>() * s.floats.len() + histograms
}

/// A view of series restricted to a time range.
#[derive(Debug, Clone, Copy)]
pub struct SeriesSlice<'a> {
    /// Sorted by labels.
    pub series: &'a [RangeSeries],
    /// Times of the first and last step.
    pub times: (i64, i64),
}

impl<'a> SeriesSlice<'a> {
    fn within<T>(&self, samples: &'a [(i64, T)]) -> &'a [(i64, T)] {
        let from = samples.partition_point(|(t, _)| *t < self.times.0);
        let to = samples.partition_point(|(t, _)| *t <= self.times.1);
        &samples[from..to.max(from)]
    }

    /// Size of the samples in range, excluding labels, which are shared.
    pub fn bytes(&self) -> usize {
        let series_bytes = |s: &'a RangeSeries| {
            let histograms = self.within(&s.histograms);
            size_of::<RangeSeries>() + 16 * (self.within(&s.floats).len() + histograms.len())
        };
        self.series.iter().map(series_bytes).sum()
    }
}

/// Concatenates the series of slices that are consecutive in time.
pub fn join(parts: &[SeriesSlice<'_>]) -> Vec<RangeSeries> {
    let mut at = vec![0; parts.len()];
    let mut out = Vec::with_capacity(parts.iter().map(|p| p.series.len()).max().unwrap_or(0));
    loop {
        let next_series = parts.iter().zip(&at).filter_map(|(part, at)| part.series.get(*at));
        let Some(labels) = next_series.map(|s| &s.labels).min() else { return out };
        let mut joined_series = RangeSeries { labels: labels.clone(), ..RangeSeries::default() };
        let has_series =
            |part: &SeriesSlice<'_>, at: usize| part.series.get(at).is_some_and(|s| s.labels == joined_series.labels);
        let members: Vec<usize> = (0..parts.len()).filter(|i| has_series(&parts[*i], at[*i])).collect();
        let slices = members.iter().map(|i| (&parts[*i], &parts[*i].series[at[*i]]));
        joined_series.floats.reserve_exact(slices.clone().map(|(part, s)| part.within(&s.floats).len()).sum());
        for (part, s) in slices {
            joined_series.floats.extend_from_slice(part.within(&s.floats));
            joined_series.histograms.extend_from_slice(part.within(&s.histograms));
        }
        members.into_iter().for_each(|i| at[i] += 1);
        if !joined_series.floats.is_empty() || !joined_series.histograms.is_empty() {
            out.push(joined_series);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::Labels;

    fn series(name: &str, times: &[i64]) -> RangeSeries {
        let floats = times.iter().map(|t| (*t, *t as f64)).collect();
        RangeSeries { labels: Labels::from_pairs([("a", name)]), floats, histograms: Vec::new() }
    }

    #[test]
    fn step_numbers_do_not_depend_on_the_range() {
        let grid = StepGrid { start: -25, end: 17, step: 10 };
        let alignment = StepAlignment::of(grid);
        assert_eq!(alignment, StepAlignment { step: 10, phase: 5 });
        assert_eq!(alignment.steps(grid), StepRange { first: -3, last: 1 });
        assert_eq!(alignment.grid(StepRange { first: -3, last: 1 }), StepGrid { end: 15, ..grid });
        assert_eq!(
            (alignment.number(14), alignment.number(15), alignment.number(i64::MIN)),
            (0, 1, i64::MIN.div_euclid(10))
        );
        assert_eq!(alignment.time(-3), -25);
    }

    #[test]
    fn ranges_touch_if_they_overlap_or_are_adjacent() {
        let range = |first, last| StepRange { first, last };
        assert!(
            range(0, 4).touches(range(5, 9)) && range(5, 9).touches(range(0, 4)) && range(0, 9).touches(range(3, 4))
        );
        assert!(!range(0, 4).touches(range(6, 9)) && !range(6, 9).touches(range(0, 4)));
        assert!(range(0, 9).contains(range(0, 9)) && !range(0, 9).contains(range(5, 10)));
        assert_eq!((range(0, 9).clip(range(5, 20)), range(0, 4).count(), range(3, 2).count()), (range(5, 9), 5, 0));
    }

    #[test]
    fn slices_are_joined_by_labels_within_their_time_ranges() {
        let (early, late) =
            ([series("x", &[0, 10, 20]), series("z", &[10])], [series("x", &[20, 30]), series("y", &[40])]);
        let parts = [SeriesSlice { series: &early, times: (5, 15) }, SeriesSlice { series: &late, times: (20, 30) }];
        assert_eq!(join(&parts), [series("x", &[10, 20, 30]), series("z", &[10])]);
        assert_eq!(parts[0].bytes(), 2 * size_of::<RangeSeries>() + 2 * 16);
        assert_eq!(join(&[]), []);
    }
}
