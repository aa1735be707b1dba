//! Quantiles, fractions and variance of native histograms.
//!
//! *Invariants:* interpolation is logarithmic within exponential buckets, and linear within the zero bucket and custom
//! buckets. The order of operations follows Prometheus' `quantile.go`.
//!
//! *Not here:* quantiles of classic buckets (`functions::quantile`).

use crate::Histogram;
use crate::buckets::{Bucket, clipped, indexed, negative, positive, reversed, zero};
use crate::hours::compensated_add;

/// The effect on a quantile of NaN observations, which are included in a histogram's count but in no bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NanObservations {
    /// The quantile falls among the NaN observations.
    Result,
    /// NaN observations rank above all others, which skews the result upwards.
    Skew,
}

/// Identifies a bucket by sign and index.
#[derive(Debug, Clone, Copy)]
enum BucketIndex {
    Negative(i32),
    Zero,
    Positive(i32),
}

/// Bucket indexes and counts, by ascending bound.
fn ascending(h: &Histogram) -> impl Iterator<Item = (BucketIndex, f64)> {
    let zero = (h.zero_count > 0.0).then_some((BucketIndex::Zero, h.zero_count));
    let negative = reversed(&h.negative_spans, &h.negative).map(|(i, c)| (BucketIndex::Negative(i), c));
    negative.chain(zero).chain(indexed(&h.positive_spans, &h.positive).map(|(i, c)| (BucketIndex::Positive(i), c)))
}

/// Bucket indexes and counts, by descending bound.
fn descending(h: &Histogram) -> impl Iterator<Item = (BucketIndex, f64)> {
    let zero = (h.zero_count > 0.0).then_some((BucketIndex::Zero, h.zero_count));
    let positive = reversed(&h.positive_spans, &h.positive).map(|(i, c)| (BucketIndex::Positive(i), c));
    positive.chain(zero).chain(indexed(&h.negative_spans, &h.negative).map(|(i, c)| (BucketIndex::Negative(i), c)))
}

/// The bucket at an index, clipped where it overlaps the zero bucket.
fn bucket(h: &Histogram, index: BucketIndex, count: f64) -> Bucket {
    match index {
        BucketIndex::Zero => zero(h),
        BucketIndex::Negative(i) => clipped(h, negative(h, i, count)),
        BucketIndex::Positive(i) => clipped(h, positive(h, i, count)),
    }
}

/// Restricts the zero bucket to one sign if all other buckets have that sign.
fn clamp_zero_bucket(h: &Histogram, b: &mut Bucket) {
    match (h.negative.is_empty(), h.positive.is_empty()) {
        (true, false) => b.lower = 0.0,
        (false, true) => b.upper = 0.0,
        _ => {}
    }
}

/// Advances to the bucket where the cumulative count reaches `rank`, or to the last one. Returns that bucket's index
/// and count, and the cumulative count.
fn locate(buckets: &mut impl Iterator<Item = (BucketIndex, f64)>, rank: f64) -> (Option<(BucketIndex, f64)>, f64) {
    let (mut last, mut cumulative) = (None, 0.0);
    for (index, in_bucket) in buckets {
        last = Some((index, in_bucket));
        if in_bucket == 0.0 {
            continue;
        }
        cumulative += in_bucket;
        if cumulative >= rank {
            break;
        }
    }
    (last, cumulative)
}

/// The `q`-quantile, and the effect of any NaN observations on it.
pub fn quantile(q: f64, h: &Histogram) -> (f64, Option<NanObservations>) {
    if q < 0.0 {
        return (f64::NEG_INFINITY, None);
    }
    if q > 1.0 {
        return (f64::INFINITY, None);
    }
    if h.count == 0.0 || q.is_nan() {
        return (f64::NAN, None);
    }
    // Walk from the nearer end. NaN observations rank highest, so if there are any, walk upwards.
    let upwards = h.sum.is_nan() || q < 0.5;
    let mut rank = if upwards { q * h.count } else { (1.0 - q) * h.count };
    let mut total = h.count;
    let (found, mut count) = if upwards {
        let mut buckets = ascending(h);
        let (found, count) = locate(&mut buckets, rank);
        if h.sum.is_nan() {
            total = buckets.fold(count.min(h.count), |total, (_, c)| total + c);
        }
        (found, count)
    } else {
        locate(&mut descending(h), rank)
    };
    let empty_bucket = Bucket { lower: 0.0, upper: 0.0, lower_inclusive: false, upper_inclusive: false, count: 0.0 };
    let mut b = found.map_or(empty_bucket, |(index, count)| bucket(h, index, count));
    if h.is_custom() {
        if b.lower == f64::NEG_INFINITY {
            if b.upper <= 0.0 {
                return (b.upper, None);
            }
            b.lower = 0.0;
        } else if b.upper == f64::INFINITY {
            return (b.lower, None);
        }
    } else if b.lower < 0.0 && b.upper > 0.0 {
        clamp_zero_bucket(h, &mut b);
    }
    count = count.min(h.count);
    if count < rank {
        return if h.sum.is_nan() { (f64::NAN, Some(NanObservations::Result)) } else { (b.upper, None) };
    }
    rank = if upwards { rank - (count - b.count) } else { count - rank };
    // Observing both −Inf and +Inf also makes the sum NaN, but those observations are in buckets.
    (interpolate(h, &b, rank / b.count), (total < h.count).then_some(NanObservations::Skew))
}

/// The value below which the given fraction of a bucket's observations lie.
fn interpolate(h: &Histogram, b: &Bucket, fraction: f64) -> f64 {
    if h.is_custom() || (b.lower <= 0.0 && b.upper >= 0.0) {
        return b.lower + (b.upper - b.lower) * fraction;
    }
    let (log_lower, log_upper) = (b.lower.abs().log2(), b.upper.abs().log2());
    if b.lower > 0.0 {
        return (log_lower + (log_upper - log_lower) * fraction).exp2();
    }
    -(log_upper + (log_lower - log_upper) * (1.0 - fraction)).exp2()
}

/// The fraction of a bucket's observations below `v`, interpolated logarithmically. `v` must be in the bucket.
pub(super) fn fraction_below(b: &Bucket, v: f64) -> f64 {
    let (log_lower, log_upper, log_v) = (b.lower.abs().log2(), b.upper.abs().log2(), v.abs().log2());
    if v > 0.0 {
        (log_v - log_lower) / (log_upper - log_lower)
    } else {
        1.0 - (log_v - log_upper) / (log_lower - log_upper)
    }
}

/// The fraction of observations between `lower` and `upper`, and whether NaN observations were excluded.
pub fn fraction(lower: f64, upper: f64, h: &Histogram) -> (f64, bool) {
    if h.count == 0.0 || lower.is_nan() || upper.is_nan() {
        return (f64::NAN, false);
    }
    if lower >= upper {
        return (0.0, false);
    }
    let (mut rank, mut lower_rank, mut upper_rank) = (0.0, None, None);
    let mut buckets = ascending(h);
    let mut count = 0.0;
    for (index, in_bucket) in buckets.by_ref() {
        count += in_bucket;
        let mut b = bucket(h, index, in_bucket);
        let around_zero = b.lower <= 0.0 && b.upper >= 0.0;
        if around_zero {
            clamp_zero_bucket(h, &mut b);
        }
        for (edge, edge_rank) in [(lower, &mut lower_rank), (upper, &mut upper_rank)] {
            if edge_rank.is_some() {
                continue;
            }
            if b.lower >= edge {
                *edge_rank = Some(rank);
            } else if b.upper > edge {
                *edge_rank = Some(if !h.is_custom() && !around_zero {
                    rank + b.count * fraction_below(&b, edge)
                } else if b.lower == f64::NEG_INFINITY {
                    // An infinite bucket cannot be interpolated, so the lowest bucket counts in full.
                    b.count
                } else {
                    rank + b.count * (edge - b.lower) / (b.upper - b.lower)
                });
            }
        }
        if lower_rank.is_some() && upper_rank.is_some() {
            break;
        }
        rank += b.count;
    }
    let mut nan_observations = false;
    if h.sum.is_nan() {
        count = buckets.fold(count, |total, (_, c)| total + c);
        nan_observations = count < h.count;
    } else {
        count = h.count;
    }
    let rank = |found: Option<f64>| found.filter(|rank| *rank <= count).unwrap_or(count);
    ((rank(upper_rank) - rank(lower_rank)) / h.count, nan_observations)
}

/// Estimates the variance, assuming that every observation lies at its bucket's (geometric) mean.
pub fn variance(h: &Histogram) -> f64 {
    let mean = h.sum / h.count;
    let (mut sum, mut c) = (0.0, 0.0);
    for (index, count) in ascending(h).filter(|(_, count)| *count != 0.0) {
        let b = bucket(h, index, count);
        let middle = if h.is_custom() {
            (b.upper + b.lower) / 2.0
        } else if b.lower <= 0.0 && b.upper >= 0.0 {
            0.0
        } else {
            (b.upper * b.lower).sqrt().copysign(b.upper)
        };
        let delta = middle - mean;
        (sum, c) = compensated_add(count * delta * delta, sum, c);
    }
    (sum + c) / h.count
}

#[cfg(test)]
mod tests {
    use super::super::tests::{custom, of};
    use super::*;

    #[test]
    fn quantiles_interpolate_logarithmically_except_in_custom_buckets() {
        let h = of(0, 0, &[1.0, 2.0, 1.0]);
        assert_eq!(quantile(0.5, &h).0, std::f64::consts::SQRT_2);
        assert_eq!(quantile(1.0, &h).0, 4.0);
        assert_eq!(quantile(0.5, &custom(&[5.0, 10.0], &[1.0, 2.0, 1.0])).0, 7.5);
        assert_eq!(quantile(1.0, &custom(&[5.0, 10.0], &[1.0, 2.0, 1.0])).0, 10.0);
        let mirrored =
            Histogram { count: 4.0, negative: h.positive, negative_spans: h.positive_spans, ..of(0, 0, &[]) };
        assert_eq!(quantile(0.5, &mirrored).0, -std::f64::consts::SQRT_2);
    }

    #[test]
    fn nan_observations_rank_highest() {
        let h = Histogram { sum: f64::NAN, count: 15.0, ..of(0, 0, &[12.0]) };
        assert_eq!(quantile(0.8, &h), (1.0, Some(NanObservations::Skew)));
        let (v, nan_effect) = quantile(0.81, &h);
        assert!(v.is_nan() && nan_effect == Some(NanObservations::Result));
        assert_eq!(fraction(f64::NEG_INFINITY, f64::INFINITY, &h), (0.8, true));
    }

    #[test]
    fn fraction_is_the_inverse_of_quantile() {
        let h =
            Histogram { zero_count: 2.0, zero_threshold: 0.001, count: 12.0, ..of(0, 0, &[2.0, 3.0, 0.0, 1.0, 4.0]) };
        for q in [0.05, 0.2, 0.45, 0.6, 0.99] {
            let v = quantile(q, &h).0;
            assert!((fraction(f64::NEG_INFINITY, v, &h).0 - q).abs() < 1e-12, "{q}");
        }
    }

    #[test]
    fn histograms_without_buckets_do_not_panic() {
        assert!(variance(&Histogram::default()).is_nan());
        assert!(quantile(0.5, &Histogram { count: 1.0, ..Histogram::default() }).0 == 0.0);
        assert_eq!(fraction(0.0, 1.0, &Histogram { count: 1.0, ..Histogram::default() }), (0.0, false));
    }
}
