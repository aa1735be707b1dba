//! Sets of timestamps, stored as ranges.

use crate::TimeRange;

/// A set of timestamps. Its ranges are sorted, and neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TimeRanges(Vec<TimeRange>);

impl TimeRanges {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = TimeRange> + '_ {
        self.0.iter().copied()
    }

    #[inline]
    pub fn contains(&self, t: i64) -> bool {
        self.covers(TimeRange::new(t, t))
    }

    /// Whether the set holds every timestamp of `range`.
    #[inline]
    pub fn covers(&self, range: TimeRange) -> bool {
        self.within(range).next() == Some(range)
    }

    /// Whether the set holds any timestamp of `range`.
    #[inline]
    pub fn overlaps(&self, range: TimeRange) -> bool {
        self.within(range).next().is_some()
    }

    /// The parts of the set that lie in `range`, ascending.
    #[inline]
    pub fn within(&self, range: TimeRange) -> impl Iterator<Item = TimeRange> + '_ {
        let first = self.0.partition_point(|part| part.end < range.start);
        self.0[first..].iter().map_while(move |part| part.intersection(range))
    }
}

impl FromIterator<TimeRange> for TimeRanges {
    fn from_iter<I: IntoIterator<Item = TimeRange>>(ranges: I) -> Self {
        let mut ranges: Vec<TimeRange> = ranges.into_iter().filter(|range| !range.is_empty()).collect();
        ranges.sort_unstable_by_key(|range| range.start);
        ranges.dedup_by(|next, kept| {
            let touches = next.start <= kept.end.saturating_add(1);
            if touches {
                kept.end = kept.end.max(next.end);
            }
            touches
        });
        Self(ranges)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_as_the_set_of_its_timestamps(
            parts in prop::collection::vec((0..40i64, -1..8i64), 0..6),
            (start, length) in (0..40i64, 0..10i64),
        ) {
            let parts: Vec<TimeRange> = parts.iter().map(|(start, length)| TimeRange::new(*start, start + length)).collect();
            let (set, range) = (parts.iter().copied().collect::<TimeRanges>(), TimeRange::new(start, start + length));
            let has = |t: &i64| parts.iter().any(|part| part.contains(*t));
            let expected: Vec<i64> = (range.start..=range.end).filter(has).collect();
            prop_assert_eq!(&set.within(range).flat_map(|part| part.start..=part.end).collect::<Vec<_>>(), &expected);
            prop_assert_eq!(set.overlaps(range), !expected.is_empty());
            prop_assert_eq!(set.covers(range), expected.len() as i64 == length + 1);
        }
    }
}
