//! Sums up the times of the series that have a label pair, so that a label query need not read those of each series.
//!
//! *Terms:* the *span* of a series lasts from its first to its last timestamp. A *gap* lies between spans.
//!
//! *Invariants:* an [`Overlap`] other than `Unknown` is exact.
//!
//! *Not here:* the columns (`write::postings_writer`, `read::postings`).

use metrolith_model::{TimeRange, TimeRanges};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Lifespan {
    /// From the first to the last timestamp of all series.
    pub(super) span: TimeRange,
    /// The number of milliseconds in the longest gap.
    pub(super) max_gap: u64,
}

/// How many of the series have a span that overlaps a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Overlap {
    None,
    Unknown,
    AtLeastOne,
    All,
}

impl Lifespan {
    /// `spans` must not be empty.
    pub(super) fn of(spans: &[TimeRange]) -> Self {
        let joined = TimeRanges::from_iter(spans.iter().copied());
        let gaps = joined.iter().zip(joined.iter().skip(1)).map(|(before, after)| after.start.abs_diff(before.end) - 1);
        let span = joined.iter().reduce(|first, last| TimeRange::new(first.start, last.end));
        Self { span: span.unwrap_or(TimeRange::all()), max_gap: gaps.max().unwrap_or(0) }
    }

    pub(super) fn overlap(&self, range: TimeRange) -> Overlap {
        let exceeds_gaps = |part: TimeRange| part.end.abs_diff(part.start) >= self.max_gap;
        match (range.contains(self.span.start), range.contains(self.span.end)) {
            (true, true) => Overlap::All,
            (true, false) | (false, true) => Overlap::AtLeastOne,
            _ if !range.overlaps(&self.span) => Overlap::None,
            // A range that ends before its start asks for one series that spans both times.
            _ if self.span.intersection(range).is_some_and(exceeds_gaps) => Overlap::AtLeastOne,
            _ => Overlap::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        #[test]
        fn an_overlap_is_exact_and_unknown_only_for_a_range_that_fits_a_gap(
            lives in prop::collection::vec((0..30i64, 0..6i64), 1..6),
            (start, length) in (-2..36i64, -3..14i64),
        ) {
            let spans = Vec::from_iter(lives.iter().map(|(born, age)| TimeRange::new(*born, born + age)));
            let count_in = |range: TimeRange| spans.iter().filter(|span| range.overlaps(span)).count();
            let (range, lifespan) = (TimeRange::new(start, start + length), Lifespan::of(&spans));
            let fits_gap = |from: i64| count_in(TimeRange::new(from, from + length)) == 0;
            match lifespan.overlap(range) {
                Overlap::None => prop_assert_eq!(count_in(range), 0),
                Overlap::Unknown => prop_assert!(length < 0 || (lifespan.span.start..lifespan.span.end).any(fits_gap)),
                Overlap::AtLeastOne => prop_assert!(count_in(range) > 0),
                Overlap::All => prop_assert_eq!(count_in(range), spans.len()),
            }
        }
    }
}
