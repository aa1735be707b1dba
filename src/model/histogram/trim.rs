//! `histogram </ v` and `histogram >/ v`: the observations on one side of a value.
//!
//! *Invariants:* a bucket entirely on one side is kept or dropped in full. A finite bucket that contains the value is
//! interpolated as in `histogram_fraction`. If anything was removed, count and sum are re-estimated from the buckets.
//!
//! *Not here:* applying the operators to vectors (`exec::operators::binary`).

use super::arithmetic::compacted;
use super::quantile::fraction_below;
use crate::Histogram;
use crate::buckets::{Bucket, indexed, negative, positive, zero};

/// Which observations to keep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrimSide {
    /// Observations below the value (`</`).
    Below,
    /// Observations above the value (`>/`).
    Above,
}

/// Running totals of the retained observations.
#[derive(Default)]
struct RetainedTotals {
    count: f64,
    sum: f64,
    changed: bool,
}

impl RetainedTotals {
    /// Overwrites `bucket_count` with `kept`, and adds `kept` observations of value `midpoint` to the totals.
    fn record(&mut self, bucket_count: &mut f64, (kept, midpoint): (f64, f64)) {
        self.count += kept;
        self.sum += midpoint * kept;
        self.changed |= *bucket_count != kept;
        *bucket_count = kept;
    }
}

/// The histogram with the observations on one side of `at`.
pub fn trimmed(h: &Histogram, at: f64, keep: TrimSide) -> Histogram {
    let (mut out, mut retained) = (h.clone(), RetainedTotals::default());
    let kept = |b: &Bucket, geometric_sign: f64| {
        let is_fully_kept = if keep == TrimSide::Below { b.upper <= at } else { b.lower >= at };
        let is_partly_kept = if keep == TrimSide::Below { b.lower < at } else { b.upper > at };
        match (is_fully_kept, is_partly_kept) {
            (true, _) => Some((b.count, midpoint(b.lower, b.upper, geometric_sign))),
            (false, true) => Some(split_bucket(b, at, keep, geometric_sign)),
            (false, false) => None,
        }
    };
    // The geometric mean of two bounds takes the sign of their side: 1 for positive buckets, -1 for negative ones. A
    // sign of 0 selects linear interpolation and arithmetic midpoints, which custom buckets need.
    let sign = if h.is_custom() { 0.0 } else { 1.0 };
    for ((i, count), bucket_count) in
        indexed(&h.positive_spans, &h.positive).zip(&mut out.positive).filter(|((_, c), _)| *c != 0.0)
    {
        match kept(&positive(h, i, count), sign) {
            Some(kept) => retained.record(bucket_count, kept),
            None => retained.record(bucket_count, (0.0, 0.0)),
        }
    }
    for ((i, count), bucket_count) in
        indexed(&h.negative_spans, &h.negative).zip(&mut out.negative).filter(|((_, c), _)| *c != 0.0)
    {
        match kept(&negative(h, i, count), -sign) {
            Some(kept) => retained.record(bucket_count, kept),
            None => retained.record(bucket_count, (0.0, 0.0)),
        }
    }
    if h.zero_count > 0.0 {
        retained.record(&mut out.zero_count, zero_bucket(h, at, keep));
    }
    if !retained.changed {
        return out;
    }
    (out.integer, out.count, out.sum) = (false, retained.count, retained.sum);
    compacted(out)
}

/// The retained count and midpoint of the bucket that contains `at`.
fn split_bucket(b: &Bucket, at: f64, keep: TrimSide, geometric_sign: f64) -> (f64, f64) {
    if b.lower == f64::NEG_INFINITY || b.upper == f64::INFINITY {
        return split_infinite_bucket(b, at, keep);
    }
    let below = if at <= b.lower {
        0.0
    } else if at >= b.upper {
        b.count
    } else if geometric_sign == 0.0 {
        b.count * ((at - b.lower) / (b.upper - b.lower))
    } else {
        b.count * fraction_below(b, at)
    };
    match keep {
        TrimSide::Below => (below, midpoint(b.lower, at, geometric_sign)),
        TrimSide::Above => (b.count - below, midpoint(at, b.upper, geometric_sign)),
    }
}

/// An infinite bucket cannot be interpolated, so it is kept in full if its infinite end is on the retained side, and
/// dropped otherwise. The exception is a lowest bucket with a positive upper bound, which is assumed to start at 0.
fn split_infinite_bucket(b: &Bucket, at: f64, keep: TrimSide) -> (f64, f64) {
    let finite_or_zero = |v: f64| if v.is_infinite() { 0.0 } else { v };
    if b.lower != f64::NEG_INFINITY {
        let is_retained = keep == TrimSide::Above && at >= b.lower;
        return if is_retained { (b.count, at) } else { (0.0, finite_or_zero(b.lower)) };
    }
    let has_finite_upper = b.upper != f64::INFINITY;
    match keep {
        TrimSide::Below if at >= b.upper => (b.count, 0.0),
        TrimSide::Below if at > 0.0 && b.upper > 0.0 && has_finite_upper => (b.count * at / b.upper, at / 2.0),
        TrimSide::Below if b.upper <= 0.0 => (b.count, at),
        TrimSide::Above if at <= b.lower => (b.count, 0.0),
        TrimSide::Above if at >= 0.0 && b.upper > at && has_finite_upper => {
            (b.count * (1.0 - at / b.upper), (at + b.upper) / 2.0)
        }
        _ => (0.0, finite_or_zero(b.upper)),
    }
}

/// The retained count and midpoint of the zero bucket, which is one-sided if all other observations have one sign.
fn zero_bucket(h: &Histogram, at: f64, keep: TrimSide) -> (f64, f64) {
    let mut b = zero(h);
    let is_populated = |counts: &[f64]| counts.iter().any(|c| *c != 0.0);
    match (is_populated(&h.negative), is_populated(&h.positive)) {
        (true, false) => b.upper = 0.0,
        (false, true) => b.lower = 0.0,
        _ => {}
    }
    let width = b.upper - b.lower;
    match keep {
        TrimSide::Below if at <= b.lower => (0.0, 0.0),
        // Must precede the next arm, so that `>/ 0` keeps a zero bucket of width 0.
        TrimSide::Above if at <= b.lower => (b.count, (b.lower + b.upper) / 2.0),
        TrimSide::Above if at >= b.upper => (0.0, 0.0),
        TrimSide::Below if at >= b.upper => (b.count, (b.lower + b.upper) / 2.0),
        TrimSide::Below => (b.count * ((at - b.lower) / width), (b.lower + at) / 2.0),
        TrimSide::Above => (b.count * ((b.upper - at) / width), (at + b.upper) / 2.0),
    }
}

/// The midpoint of two bounds: the geometric mean times `geometric_sign`, or the arithmetic mean if the sign is 0.
fn midpoint(lower: f64, upper: f64, geometric_sign: f64) -> f64 {
    match (lower.is_infinite(), upper.is_infinite()) {
        (true, true) => 0.0,
        (true, false) if upper > 0.0 => upper / 2.0,
        (true, false) => upper,
        (false, true) => lower,
        (false, false) if geometric_sign == 0.0 => (lower + upper) / 2.0,
        (false, false) => (lower * upper).abs().sqrt() * geometric_sign,
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{custom, of};
    use super::*;

    #[test]
    fn a_zero_bucket_without_width_lies_above_its_value() {
        let h = Histogram { zero_count: 2.0, count: 2.0, sum: 0.5, ..Histogram::default() };
        assert_eq!(trimmed(&h, 0.0, TrimSide::Above), h);
        assert_eq!(trimmed(&h, 0.0, TrimSide::Below).count, 0.0);
    }

    #[test]
    fn both_sides_add_up_to_the_original_count() {
        let h = Histogram { zero_count: 2.0, zero_threshold: 0.5, count: 12.0, ..of(0, 1, &[3.0, 4.0, 3.0]) };
        for at in [-1.0, 0.0, 0.25, 0.5, 1.0, 1.7, 2.0, 5.0, 8.0, 9.0] {
            let (below, above) = (trimmed(&h, at, TrimSide::Below), trimmed(&h, at, TrimSide::Above));
            assert!((below.count + above.count - 12.0).abs() < 1e-12, "{at}");
        }
    }

    #[test]
    fn untouched_histograms_keep_count_and_sum() {
        let h = Histogram { sum: 77.0, ..custom(&[5.0], &[1.0, 2.0]) };
        assert_eq!(trimmed(&h, f64::INFINITY, TrimSide::Below), h);
        assert_eq!(trimmed(&h, 5.0, TrimSide::Below).count, 1.0);
        assert!(trimmed(&h, f64::NAN, TrimSide::Above).positive.is_empty());
    }
}
