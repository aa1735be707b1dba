//! A set of timestamps, kept as ascending ranges that neither overlap nor touch.

use metrolith_model::TimeRange;
use metrolith_model::cold::ColdSort;

#[derive(Debug, Default)]
pub(super) struct RangeSet(Vec<TimeRange>);

impl RangeSet {
    pub(super) const EMPTY: &Self = &Self(Vec::new());

    /// The union of `ranges`, which may come in any order.
    pub(super) fn new(mut ranges: Vec<TimeRange>) -> Self {
        ranges.retain(|range| !range.is_empty());
        ranges.cold_sort_by_key(|range| range.start);
        ranges.dedup_by(|next, kept| {
            let is_joined = next.start <= kept.end.saturating_add(1);
            if is_joined {
                kept.end = kept.end.max(next.end);
            }
            is_joined
        });
        Self(ranges)
    }

    pub(super) fn add(&mut self, ranges: impl IntoIterator<Item = TimeRange>) {
        self.0.extend(ranges);
        *self = Self::new(std::mem::take(&mut self.0));
    }

    /// Whether some timestamp of `range` is in the set.
    pub(super) fn overlaps(&self, range: TimeRange) -> bool {
        self.overlapping(range).next().is_some()
    }

    /// Whether every timestamp of `range` is in the set.
    pub(super) fn covers(&self, range: TimeRange) -> bool {
        self.overlapping(range).next().is_some_and(|first| first.start <= range.start && range.end <= first.end)
    }

    /// The parts of `range` that are not in the set, ascending.
    pub(super) fn gaps(&self, range: TimeRange) -> Vec<TimeRange> {
        let (mut gaps, mut start) = (Vec::new(), range.start);
        for covered in self.overlapping(range) {
            if start < covered.start {
                gaps.push(TimeRange::new(start, covered.start - 1));
            }
            if covered.end >= range.end {
                return gaps;
            }
            start = covered.end + 1;
        }
        gaps.push(TimeRange::new(start, range.end));
        gaps
    }

    fn overlapping(&self, range: TimeRange) -> impl Iterator<Item = &TimeRange> {
        let first = self.0.partition_point(|own| own.end < range.start);
        self.0[first..].iter().take_while(move |own| own.start <= range.end)
    }
}
