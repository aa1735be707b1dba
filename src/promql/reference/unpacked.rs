//! A native histogram unpacked into bucket maps, for addition and subtraction.
//!
//! *Invariants:* every count is a [`CompensatedSum`], which keeps the low bits when many histograms are added.
//! Exponential histograms are combined at the coarser schema and the wider zero bucket, custom ones at their common
//! bounds.
//!
//! *Not here:* annotation texts (`annotations`), quantiles (`native`).

use std::collections::BTreeMap;

use super::running::CompensatedSum;
use metrolith_model::buckets::exponential_bound;
use metrolith_model::{Histogram, ResetHint, Span};

/// Counts by bucket index.
type BucketCounts = BTreeMap<i32, CompensatedSum>;

#[derive(Debug, Clone)]
pub(super) struct UnpackedHistogram {
    pub hint: ResetHint,
    schema: i32,
    bounds: Vec<f64>,
    zero_threshold: f64,
    zero: CompensatedSum,
    count: CompensatedSum,
    sum: CompensatedSum,
    positive: BucketCounts,
    negative: BucketCounts,
}

/// Mismatches found while combining two histograms.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Mismatches {
    /// One reset hint is `Reset` and the other `NotReset`.
    pub hints_conflict: bool,
    /// The custom bounds differed and were reduced to the common ones.
    pub bounds_reconciled: bool,
}

/// One histogram has exponential buckets and the other custom buckets.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Incompatible;

impl UnpackedHistogram {
    pub(super) fn of(h: &Histogram) -> Self {
        Self {
            hint: h.reset_hint,
            schema: h.schema,
            bounds: h.custom_values.clone(),
            zero_threshold: h.zero_threshold,
            zero: exact(h.zero_count),
            count: exact(h.count),
            sum: exact(h.sum),
            positive: unpack_buckets(&h.positive_spans, &h.positive),
            negative: unpack_buckets(&h.negative_spans, &h.negative),
        }
    }

    /// Reduces each bucket of `all`, which are not empty and have the same schema, zero threshold and bounds.
    pub(super) fn reduced(all: &[&Histogram], reduce: &dyn Fn(&[f64]) -> f64) -> Self {
        let mut out = Self::of(all[0]);
        let mut sides: [BTreeMap<i32, Vec<f64>>; 2] = Default::default();
        for h in all.iter().map(|h| Self::of(h)) {
            out.merge_hint(h.hint);
            for (side, buckets) in sides.iter_mut().zip([h.positive, h.negative]) {
                buckets.into_iter().for_each(|(i, bucket)| side.entry(i).or_default().push(bucket.value));
            }
        }
        [out.positive, out.negative] =
            sides.map(|side| side.into_iter().map(|(i, counts)| (i, exact(reduce(&counts)))).collect::<BucketCounts>());
        out.zero = exact(reduce(&all.iter().map(|h| h.zero_count).collect::<Vec<f64>>()));
        out
    }

    /// Packs the buckets into a histogram, omitting empty ones.
    pub(super) fn to_histogram(&self) -> Histogram {
        let (positive_spans, positive) = spans(&self.positive);
        let (negative_spans, negative) = spans(&self.negative);
        Histogram {
            integer: false,
            schema: self.schema,
            reset_hint: self.hint,
            zero_threshold: self.zero_threshold,
            zero_count: total(&self.zero),
            count: total(&self.count),
            sum: total(&self.sum),
            positive_spans,
            positive,
            negative_spans,
            negative,
            custom_values: self.bounds.clone(),
        }
    }

    fn is_custom(&self) -> bool {
        self.schema == metrolith_model::histogram::CUSTOM_BUCKETS_SCHEMA
    }

    /// Adds `other`, multiplied by `sign`.
    pub(super) fn add(&mut self, other: &Histogram, sign: f64) -> Result<Mismatches, Incompatible> {
        let mut other = Self::of(other);
        if self.is_custom() != other.is_custom() {
            return Err(Incompatible);
        }
        let mismatches =
            Mismatches { hints_conflict: self.merge_hint(other.hint), bounds_reconciled: self.bounds != other.bounds };
        if self.is_custom() {
            let common_bounds: Vec<f64> = self.bounds.iter().copied().filter(|b| other.bounds.contains(b)).collect();
            self.reduce_to_bounds(&common_bounds);
            other.reduce_to_bounds(&common_bounds);
        } else {
            while self.zero_threshold != other.zero_threshold {
                let threshold = self.zero_threshold.max(other.zero_threshold);
                self.widen_zero(threshold);
                other.widen_zero(threshold);
            }
            let schema = self.schema.min(other.schema);
            self.coarsen(schema);
            other.coarsen(schema);
        }
        let accumulate = |bucket: &mut CompensatedSum, from: CompensatedSum| {
            *bucket =
                merged(*bucket, CompensatedSum { value: sign * from.value, compensation: sign * from.compensation })
        };
        accumulate(&mut self.zero, other.zero);
        accumulate(&mut self.count, other.count);
        accumulate(&mut self.sum, other.sum);
        for (into, from) in [(&mut self.positive, other.positive), (&mut self.negative, other.negative)] {
            from.into_iter().for_each(|(i, bucket)| accumulate(into.entry(i).or_default(), bucket));
        }
        Ok(mismatches)
    }

    /// Merges `other` into this reset hint. Returns `true` if the two conflict.
    fn merge_hint(&mut self, other: ResetHint) -> bool {
        use ResetHint as R;
        let (hint, is_conflict) = match (self.hint, other) {
            (a, b) if a == b => (a, false),
            (R::Gauge, _) | (_, R::Gauge) => (R::Gauge, false),
            (R::Unknown, _) | (_, R::Unknown) => (R::Unknown, false),
            _ => (R::Unknown, true),
        };
        self.hint = hint;
        is_conflict
    }

    /// Applies `f` to every count and to the sum.
    pub(super) fn scale(&mut self, f: impl Fn(f64) -> f64) {
        let apply = |bucket: &mut CompensatedSum| {
            *bucket = CompensatedSum { value: f(bucket.value), compensation: f(bucket.compensation) }
        };
        [&mut self.zero, &mut self.count, &mut self.sum].into_iter().for_each(apply);
        self.positive.values_mut().chain(self.negative.values_mut()).for_each(apply);
    }

    /// Whether any count or the sum is infinite.
    pub(super) fn overflows(&self) -> bool {
        let buckets = self.positive.values().chain(self.negative.values());
        [&self.zero, &self.count, &self.sum].into_iter().chain(buckets).any(|c| c.value.is_infinite())
    }

    /// Merges buckets down to a coarser schema.
    pub(super) fn coarsen(&mut self, schema: i32) {
        let shift = (self.schema - schema).max(0);
        for side in [&mut self.positive, &mut self.negative] {
            for (i, bucket) in std::mem::take(side) {
                let into = side.entry(((i - 1) >> shift) + 1).or_default();
                *into = merged(*into, bucket);
            }
        }
        self.schema -= shift;
    }

    /// Merges custom buckets so that only `bounds` remain.
    fn reduce_to_bounds(&mut self, bounds: &[f64]) {
        for (i, bucket) in std::mem::take(&mut self.positive) {
            let upper = self.bounds.get(i as usize).copied().unwrap_or(f64::INFINITY);
            let to = bounds.iter().position(|b| *b >= upper).unwrap_or(bounds.len());
            let into = self.positive.entry(to as i32).or_default();
            *into = merged(*into, bucket);
        }
        self.bounds = bounds.to_vec();
    }

    /// Returns the smallest zero threshold at or above `threshold` that splits no populated bucket.
    fn aligned_threshold(&self, threshold: f64) -> f64 {
        let mut candidate = threshold;
        loop {
            let split_bucket_upper = |(i, bucket): (&i32, &CompensatedSum)| {
                let (lower, upper) = (exponential_bound(i - 1, self.schema), exponential_bound(*i, self.schema));
                (bucket.total() != 0.0 && lower < candidate && upper > candidate).then_some(upper)
            };
            let found = self.positive.iter().chain(&self.negative).find_map(split_bucket_upper);
            match found {
                Some(upper) => candidate = upper,
                None => return candidate,
            }
        }
    }

    /// Widens the zero bucket, absorbing the buckets below the new threshold.
    fn widen_zero(&mut self, threshold: f64) {
        if threshold <= self.zero_threshold {
            return;
        }
        self.zero_threshold = self.aligned_threshold(threshold);
        for side in [&mut self.positive, &mut self.negative] {
            for (i, bucket) in std::mem::take(side) {
                if exponential_bound(i - 1, self.schema) < self.zero_threshold {
                    self.zero = merged(self.zero, bucket);
                } else {
                    side.insert(i, bucket);
                }
            }
        }
    }
}

/// Whether a counter reset occurred between `before` and `h`.
pub(super) fn is_reset(h: &Histogram, before: &Histogram) -> bool {
    if h.reset_hint == ResetHint::Reset || h.count < before.count || h.is_custom() != before.is_custom() {
        return true;
    }
    let (mut current, mut previous) = (UnpackedHistogram::of(h), UnpackedHistogram::of(before));
    if current.is_custom() {
        let common_bounds: Vec<f64> = current.bounds.iter().copied().filter(|b| previous.bounds.contains(b)).collect();
        current.reduce_to_bounds(&common_bounds);
        previous.reduce_to_bounds(&common_bounds);
        return has_decreased(&current.positive, &previous.positive);
    }
    if h.schema > before.schema || h.zero_threshold < before.zero_threshold {
        return true;
    }
    previous.widen_zero(h.zero_threshold);
    previous.coarsen(h.schema);
    previous.zero_threshold != current.zero_threshold
        || current.zero.total() < previous.zero.total()
        || has_decreased(&current.positive, &previous.positive)
        || has_decreased(&current.negative, &previous.negative)
}

/// Whether any bucket has decreased, or a populated bucket has disappeared.
fn has_decreased(current: &BucketCounts, previous: &BucketCounts) -> bool {
    previous
        .iter()
        .any(|(i, bucket)| current.get(i).map_or(bucket.total() != 0.0, |current| current.total() < bucket.total()))
}

/// Like [`CompensatedSum::total`], but keeps `-0.0`, which adding a zero compensation would turn into `0.0`.
fn total(sum: &CompensatedSum) -> f64 {
    if sum.compensation == 0.0 { sum.value } else { sum.total() }
}

fn exact(value: f64) -> CompensatedSum {
    CompensatedSum { value, compensation: 0.0 }
}

fn merged(into: CompensatedSum, from: CompensatedSum) -> CompensatedSum {
    let sum = into.add(from.value);
    CompensatedSum { compensation: sum.compensation + from.compensation, ..sum }
}

fn unpack_buckets(spans: &[Span], counts: &[f64]) -> BucketCounts {
    let (mut out, mut i, mut counts) = (BucketCounts::new(), 0, counts.iter());
    for span in spans {
        i += span.offset;
        for count in counts.by_ref().take(span.length as usize) {
            out.insert(i, exact(*count));
            i += 1;
        }
    }
    out
}

fn spans(buckets: &BucketCounts) -> (Vec<Span>, Vec<f64>) {
    let (mut spans, mut counts, mut next) = (Vec::<Span>::new(), Vec::new(), 0);
    for (i, bucket) in buckets.iter().filter(|(_, bucket)| bucket.total() != 0.0) {
        match spans.last_mut() {
            Some(span) if *i == next => span.length += 1,
            _ => spans.push(Span { offset: i - next, length: 1 }),
        }
        counts.push(total(bucket));
        next = i + 1;
    }
    (spans, counts)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(schema: i32, zero_threshold: f64, counts: &[f64]) -> Histogram {
        Histogram {
            schema,
            zero_threshold,
            count: counts.iter().sum(),
            positive: counts.to_vec(),
            positive_spans: vec![Span { offset: 1, length: counts.len() as u32 }],
            ..Histogram::default()
        }
    }

    #[test]
    fn widens_the_zero_bucket_before_reducing_the_schema() {
        // At schema 0 the bucket containing 1.2 would extend to 2.
        let mut sum = UnpackedHistogram::of(&of(1, 0.0, &[1.0, 2.0, 4.0]));
        sum.add(&of(0, 1.2, &[]), 1.0).unwrap();
        let result = sum.to_histogram();
        assert_eq!((result.schema, result.zero_threshold, result.zero_count), (0, exponential_bound(1, 1), 1.0));
    }

    #[test]
    fn a_decreased_bucket_count_is_a_reset() {
        assert!(is_reset(&of(0, 0.0, &[1.0, 9.0]), &of(0, 0.0, &[2.0, 3.0])));
        assert!(!is_reset(&of(0, 0.0, &[2.0, 9.0]), &of(1, 0.0, &[1.0, 1.0, 2.0, 3.0])));
    }
}
