//! Counter reset detection for native histograms.
//!
//! *Invariants:* nothing is allocated unless custom bounds differ.

use super::accumulator::{WidenedZeroBucket, widened_zero_bucket};
use super::side::{SchemaReduction, steps};
use crate::buckets::{exponential_bound, indexed};
use crate::{Histogram, ResetHint, Span};

/// Whether a counter reset occurred between `before` and `h`: `h` has a `Reset` hint, or a count decreased. Gauges are
/// treated as counters.
///
/// A `NotReset` hint decides nothing. Up to release 0.2.0, late samples were stored with their sender's hint, which
/// may be wrong, or refer to a sample that never arrived.
#[inline]
pub fn detect_reset(h: &Histogram, before: &Histogram) -> bool {
    h.reset_hint == ResetHint::Reset || has_decreased(h, before)
}

/// Like [`detect_reset`], whatever the hint says.
pub(super) fn has_decreased(h: &Histogram, before: &Histogram) -> bool {
    // A higher resolution or a narrower zero bucket implies a reset.
    if h.count < before.count || h.is_custom() != before.is_custom() || h.schema > before.schema {
        return true;
    }
    if h.is_custom() && h.custom_values != before.custom_values {
        return custom_bucket_decreased(h, before);
    }
    if h.zero_threshold < before.zero_threshold {
        return true;
    }
    if h.schema == before.schema && h.zero_threshold == before.zero_threshold {
        return h.zero_count < before.zero_count
            || side_decreased((&h.positive_spans, &h.positive), (&before.positive_spans, &before.positive))
            || side_decreased((&h.negative_spans, &h.negative), (&before.negative_spans, &before.negative));
    }
    // Convert `before` to the wider zero bucket and the coarser schema of `h`, then compare.
    let zero: WidenedZeroBucket<f64> = widened_zero_bucket(before, h.zero_threshold);
    if zero.threshold != h.zero_threshold || h.zero_count < zero.cell {
        return true;
    }
    let halvings = steps(before.schema, h.schema);
    let is_outside_zero_bucket = |(at, _): &(i32, f64)| exponential_bound(*at, h.schema) > h.zero_threshold;
    let current = |spans, counts| indexed(spans, counts).skip_while(move |c| !is_outside_zero_bucket(c));
    let previous = |spans, counts| {
        SchemaReduction::of(indexed(spans, counts), halvings).skip_while(move |c| !is_outside_zero_bucket(c))
    };
    any_bucket_decreased(current(&h.positive_spans, &h.positive), previous(&before.positive_spans, &before.positive))
        || any_bucket_decreased(
            current(&h.negative_spans, &h.negative),
            previous(&before.negative_spans, &before.negative),
        )
}

/// Whether a bucket count decreased on one side: the positive or the negative buckets, given as spans and counts.
fn side_decreased(current: (&[Span], &[f64]), previous: (&[Span], &[f64])) -> bool {
    if current.0 == previous.0 {
        return current.1.iter().zip(previous.1).any(|(current, previous)| current < previous);
    }
    any_bucket_decreased(indexed(current.0, current.1), indexed(previous.0, previous.1))
}

/// Whether any bucket count decreased, or a populated bucket disappeared.
fn any_bucket_decreased(current: impl Iterator<Item = (i32, f64)>, previous: impl Iterator<Item = (i32, f64)>) -> bool {
    let mut current = current.peekable();
    for (at, count) in previous {
        while current.next_if(|(i, _)| *i < at).is_some() {}
        match current.next_if(|(i, _)| *i == at) {
            Some((_, current)) if current < count => return true,
            None if count != 0.0 => return true,
            _ => {}
        }
    }
    false
}

/// Like [`any_bucket_decreased`] for custom buckets, compared on the intersection of their bounds.
fn custom_bucket_decreased(h: &Histogram, before: &Histogram) -> bool {
    let common = h.custom_values.iter().filter(|b| before.custom_values.contains(b));
    let bounds: Vec<f64> = common.copied().chain([f64::INFINITY]).collect();
    let counts = |h: &Histogram| {
        let mut out = vec![0.0; bounds.len()];
        for (at, count) in indexed(&h.positive_spans, &h.positive) {
            let upper = h.custom_values.get(at.max(0) as usize).copied().unwrap_or(f64::INFINITY);
            out[bounds.partition_point(|b| *b < upper).min(bounds.len() - 1)] += count;
        }
        out
    };
    counts(h).iter().zip(counts(before)).any(|(current, previous)| *current < previous)
}

#[cfg(test)]
mod tests {
    use super::super::tests::{custom, of};
    use super::*;

    #[test]
    fn a_decreased_bucket_count_is_a_reset() {
        assert!(detect_reset(&of(0, 1, &[1.0, 5.0]), &of(0, 1, &[2.0, 3.0])));
        assert!(!detect_reset(&of(0, 1, &[2.0, 5.0]), &of(0, 1, &[2.0, 3.0])));
        assert!(!detect_reset(&of(0, 1, &[2.0, 5.0]), &of(1, 1, &[1.0, 1.0, 2.0, 3.0])));
        assert!(detect_reset(&of(0, 1, &[1.0, 6.0]), &of(1, 1, &[1.0, 1.0, 2.0, 3.0])));
        assert!(detect_reset(&of(1, 1, &[9.0]), &of(0, 1, &[1.0])));
    }

    #[test]
    fn a_hint_adds_a_reset_but_hides_none() {
        let mut h = of(0, 1, &[1.0]);
        h.reset_hint = ResetHint::Reset;
        assert!(detect_reset(&h, &of(0, 1, &[1.0])));
        h.reset_hint = ResetHint::NotReset;
        assert!(detect_reset(&h, &of(0, 1, &[5.0])));
        h.reset_hint = ResetHint::Gauge;
        assert!(detect_reset(&h, &of(0, 1, &[5.0])));
    }

    #[test]
    fn a_wider_zero_bucket_must_include_the_absorbed_counts() {
        let before = Histogram { zero_threshold: 0.25, zero_count: 1.0, ..of(0, 0, &[2.0, 3.0]) };
        let wide = |zero_count| Histogram { zero_threshold: 1.0, zero_count, count: 9.0, ..of(0, 1, &[3.0]) };
        assert!(!detect_reset(&wide(3.0), &before));
        assert!(detect_reset(&wide(2.0), &before));
        let straddling = Histogram { zero_threshold: 0.75, ..wide(9.0) };
        assert!(detect_reset(&straddling, &before));
    }

    #[test]
    fn different_custom_bounds_are_compared_on_their_intersection() {
        let before = custom(&[2.0, 4.0], &[1.0, 2.0, 3.0]);
        assert!(!detect_reset(&custom(&[1.0, 2.0, 4.0], &[0.0, 1.0, 2.0, 3.0]), &before));
        assert!(detect_reset(&custom(&[1.0, 2.0, 4.0], &[0.0, 0.0, 3.0, 9.0]), &before));
    }
}
