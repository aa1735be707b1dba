//! `h </ v` and `h >/ v`: a native histogram without the observations above (or below) a value.
//!
//! *Invariants:* a bucket containing the value is split by the same interpolation as for quantiles, and contributes to
//! the sum at the midpoint of the remaining part. A histogram that loses no observations is unchanged.
//!
//! *Not here:* quantiles (`native`).

use super::unpacked::UnpackedHistogram;
use metrolith_model::Histogram;
use metrolith_model::buckets::{Bucket, buckets};

/// The interpolation used to split a bucket.
#[derive(Clone, Copy, PartialEq)]
enum Scale {
    /// For the zero bucket and custom buckets.
    Linear,
    /// Logarithmic, for positive exponential buckets.
    Positive,
    /// Logarithmic, for negative exponential buckets.
    Negative,
}

/// Returns the histogram without the observations above `at` if `trims_above` is set, otherwise without those below.
pub(super) fn trimmed(h: &Histogram, at: f64, trims_above: bool) -> Histogram {
    let mut out = Histogram { integer: false, ..h.clone() };
    let (mut count, mut sum, mut has_trimmed) = (0.0, 0.0, false);
    let mut keep = |b: &Bucket, scale| {
        let (kept, middle) = cut(b, at, trims_above, scale);
        has_trimmed |= kept != b.count;
        count += kept;
        if kept != 0.0 {
            sum += kept * middle;
        }
        kept
    };
    let (positive, negative) = sides(h);
    let scale = if h.is_custom() { Scale::Linear } else { Scale::Positive };
    out.positive = positive.iter().map(|b| keep(b, scale)).collect();
    out.negative = negative.iter().map(|b| keep(b, Scale::Negative)).collect();
    if h.zero_count > 0.0 {
        // Trimming at NaN makes the zero count NaN and empties all other buckets.
        let zero = zero_bucket(h);
        out.zero_count = if at.is_nan() {
            keep(&Bucket { count: f64::NAN, ..zero }, Scale::Linear)
        } else {
            keep(&zero, Scale::Linear)
        };
    }
    if !has_trimmed {
        return UnpackedHistogram::of(h).to_histogram();
    }
    (out.count, out.sum) = (count, sum);
    UnpackedHistogram::of(&out).to_histogram()
}

/// Returns the zero bucket. It starts at zero if only positive buckets are populated, and ends at zero if only negative
/// ones are.
fn zero_bucket(h: &Histogram) -> Bucket {
    let any = |counts: &[f64]| counts.iter().any(|c| *c != 0.0);
    let (positive, negative) = (any(&h.positive), any(&h.negative));
    let lower = if positive && !negative { 0.0 } else { -h.zero_threshold };
    let upper = if negative && !positive { 0.0 } else { h.zero_threshold };
    Bucket { lower, upper, lower_inclusive: true, upper_inclusive: true, count: h.zero_count }
}

/// Returns the positive and negative buckets in storage order.
fn sides(h: &Histogram) -> (Vec<Bucket>, Vec<Bucket>) {
    if h.is_custom() {
        return (buckets(h), Vec::new());
    }
    let bare = Histogram { zero_count: 0.0, ..h.clone() };
    let positive = Histogram { negative_spans: Vec::new(), negative: Vec::new(), ..bare.clone() };
    let negative = Histogram { positive_spans: Vec::new(), positive: Vec::new(), ..bare };
    let mut descending = buckets(&negative);
    descending.reverse();
    (buckets(&positive), descending)
}

/// Returns the remaining count of a bucket and the midpoint of the remaining part.
fn cut(b: &Bucket, at: f64, trims_above: bool, scale: Scale) -> (f64, f64) {
    if at.is_nan() {
        return if b.count.is_nan() { (f64::NAN, f64::NAN) } else { (0.0, 0.0) };
    }
    if b.lower == f64::NEG_INFINITY || b.upper == f64::INFINITY {
        return if trims_above { cut_unbounded_above(b, at) } else { cut_unbounded_below(b, at) };
    }
    let below = position(b, at, scale);
    let share = if trims_above { below } else { 1.0 - below };
    if share == 0.0 {
        return (0.0, 0.0);
    }
    let (from, to) = if trims_above { (b.lower, at.min(b.upper)) } else { (at.max(b.lower), b.upper) };
    let middle = match scale {
        Scale::Linear => (from + to) / 2.0,
        Scale::Positive => (from * to).sqrt(),
        Scale::Negative => -(from * to).sqrt(),
    };
    (b.count * share, middle)
}

/// Returns the position of `v` in a bucket, from 0 to 1. A value on the bound of a zero-width bucket is at 0.
fn position(b: &Bucket, v: f64, scale: Scale) -> f64 {
    if v <= b.lower || v >= b.upper {
        return f64::from(v > b.lower);
    }
    let to_scale = |v: f64| if scale == Scale::Linear { v } else { v.abs().log2() };
    (to_scale(v) - to_scale(b.lower)) / (to_scale(b.upper) - to_scale(b.lower))
}

/// Trims the observations above `at` from an unbounded custom bucket.
fn cut_unbounded_above(b: &Bucket, at: f64) -> (f64, f64) {
    let whole_bucket = (
        b.count,
        if b.upper == f64::INFINITY {
            b.lower
        } else if b.upper > 0.0 {
            b.upper / 2.0
        } else {
            b.upper
        },
    );
    if at >= b.upper {
        return whole_bucket;
    }
    if b.upper == f64::INFINITY || at == f64::NEG_INFINITY {
        return (0.0, 0.0);
    }
    // The lowest bucket starts at zero if its upper bound is positive. Otherwise all its observations may lie below
    // `at`, so keep them.
    match (b.upper > 0.0, at >= 0.0) {
        (true, true) => (b.count * at / b.upper, at / 2.0),
        (true, false) => (0.0, 0.0),
        _ => (b.count, at),
    }
}

/// Trims the observations below `at` from an unbounded custom bucket.
fn cut_unbounded_below(b: &Bucket, at: f64) -> (f64, f64) {
    if at == f64::NEG_INFINITY {
        return (b.count, if b.lower == f64::NEG_INFINITY { b.upper } else { b.lower });
    }
    if b.lower != f64::NEG_INFINITY {
        // All observations of the highest bucket may lie above `at`, so keep them.
        return if at == f64::INFINITY { (0.0, 0.0) } else { (b.count, at.max(b.lower)) };
    }
    if at >= 0.0 && b.upper > at && b.upper != f64::INFINITY {
        return (b.count * (1.0 - at / b.upper), (at + b.upper) / 2.0);
    }
    (0.0, 0.0)
}
