//! A running sum of native histograms.
//!
//! *Invariants:* a sum has the lower resolution, the wider zero bucket and the intersection of the custom bounds of its
//! operands. Exponential and custom buckets cannot be combined. Only new buckets and differing custom bounds allocate.
//!
//! *Not here:* means (`mean`), plain and compensated addition (`cell`).

use super::cell::Cell;
use super::side::{SchemaReduction, Side, coarser, steps};
use crate::buckets::{exponential_bound, indexed};
use crate::histogram::CUSTOM_BUCKETS_SCHEMA;
use crate::{Histogram, ResetHint};

/// Exponential and custom buckets cannot be combined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IncompatibleSchemas;

/// Conditions of an addition that the caller may report as annotations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AdditionFlags {
    /// One operand has the hint `Reset` and the other `NotReset`.
    pub hints_clash: bool,
    /// Custom bounds differed and were reduced to their intersection.
    pub bounds_reconciled: bool,
}

/// A histogram under construction. Each count is a cell `C`: a plain or a compensated sum.
#[derive(Debug, Clone)]
pub struct Accumulator<C> {
    reset_hint: ResetHint,
    schema: i32,
    zero_threshold: f64,
    zero: C,
    count: C,
    sum: C,
    positive: Side<C>,
    negative: Side<C>,
    bounds: Vec<f64>,
}

impl<C: Cell> Accumulator<C> {
    /// Starts the sum at `h`.
    pub fn of(h: &Histogram) -> Self {
        Self {
            reset_hint: h.reset_hint,
            schema: h.schema,
            zero_threshold: h.zero_threshold,
            zero: C::of(h.zero_count),
            count: C::of(h.count),
            sum: C::of(h.sum),
            positive: Side::of(&h.positive_spans, &h.positive),
            negative: Side::of(&h.negative_spans, &h.negative),
            bounds: h.custom_values.clone(),
        }
    }

    /// Adds `h` if `sign` is 1, and subtracts it if `sign` is −1.
    pub fn add(&mut self, h: &Histogram, sign: f64) -> Result<AdditionFlags, IncompatibleSchemas> {
        let custom = self.schema == CUSTOM_BUCKETS_SCHEMA;
        if custom != h.is_custom() {
            return Err(IncompatibleSchemas);
        }
        let hints_clash = hints_clash(self.reset_hint, h.reset_hint);
        self.reset_hint = combined_hint(self.reset_hint, h.reset_hint);
        self.count.absorb(C::of(h.count), sign);
        self.sum.absorb(C::of(h.sum), sign);
        let bounds_reconciled = custom && self.reconcile_bounds(h);
        if custom {
            let bounds = (&h.custom_values, &self.bounds);
            let cells = indexed(&h.positive_spans, &h.positive).map(|(at, c)| (at, C::of(c)));
            if bounds_reconciled {
                self.positive.add(cells.map(|(at, c)| (index_in_common_bounds(at, bounds.0, bounds.1), c)), sign);
            } else {
                self.positive.add_spans(&h.positive_spans, &h.positive, sign);
            }
        } else {
            self.add_exponential(h, sign);
        }
        Ok(AdditionFlags { hints_clash, bounds_reconciled })
    }

    fn add_exponential(&mut self, h: &Histogram, sign: f64) {
        let zero = self.reconcile_zero(h);
        self.zero.absorb(zero.cell, sign);
        self.reduce_to(h.schema);
        let halvings = steps(h.schema, self.schema);
        if halvings == 0 && zero.positive + zero.negative == 0 {
            self.positive.add_spans(&h.positive_spans, &h.positive, sign);
            return self.negative.add_spans(&h.negative_spans, &h.negative, sign);
        }
        // Skip buckets that were merged into the zero bucket.
        let cells = |spans, counts, skip| indexed(spans, counts).skip(skip).map(|(at, c)| (at, C::of(c)));
        self.positive.add(SchemaReduction::of(cells(&h.positive_spans, &h.positive, zero.positive), halvings), sign);
        self.negative.add(SchemaReduction::of(cells(&h.negative_spans, &h.negative, zero.negative), halvings), sign);
    }

    /// Lowers the resolution to that of `schema`, if it is higher.
    pub fn reduce_to(&mut self, schema: i32) {
        if self.schema == CUSTOM_BUCKETS_SCHEMA || schema >= self.schema {
            return;
        }
        let halvings = steps(self.schema, schema);
        self.positive.remap(|at| coarser(at, halvings));
        self.negative.remap(|at| coarser(at, halvings));
        self.schema = schema;
    }

    /// Intersects the custom bounds with those of `h`; returns whether they differed.
    fn reconcile_bounds(&mut self, h: &Histogram) -> bool {
        if self.bounds == h.custom_values {
            return false;
        }
        let common: Vec<f64> = self.bounds.iter().copied().filter(|b| h.custom_values.contains(b)).collect();
        self.positive.remap(|at| index_in_common_bounds(at, &self.bounds, &common));
        self.bounds = common;
        true
    }

    /// Widens both zero buckets to a common threshold; returns the widened zero bucket of `h`.
    fn reconcile_zero(&mut self, h: &Histogram) -> WidenedZeroBucket<C> {
        let mut other =
            WidenedZeroBucket { threshold: h.zero_threshold, cell: C::of(h.zero_count), positive: 0, negative: 0 };
        loop {
            if self.zero_threshold > other.threshold {
                other = widened_zero_bucket(h, self.zero_threshold);
            } else if other.threshold > self.zero_threshold {
                let zero_bucket =
                    widen(self.zero, other.threshold, self.schema, || self.positive.iter(), || self.negative.iter());
                (self.zero, self.zero_threshold) = (zero_bucket.cell, zero_bucket.threshold);
                self.positive.drop_first(zero_bucket.positive);
                self.negative.drop_first(zero_bucket.negative);
            } else {
                // The thresholds are equal, or one is NaN and they never will be.
                return other;
            }
        }
    }

    /// Applies a scaling function to all counts and the sum.
    pub fn map(&mut self, f: impl Fn(f64) -> f64) {
        (self.zero, self.count, self.sum) = (self.zero.map(&f), self.count.map(&f), self.sum.map(&f));
        self.positive.map(&f);
        self.negative.map(&f);
    }

    /// Whether the sum or any count is infinite.
    pub fn overflows(&self) -> bool {
        let buckets = self.positive.cells().iter().chain(self.negative.cells());
        [self.zero, self.count, self.sum].iter().chain(buckets).any(|c| c.raw().is_infinite())
    }

    /// The current number of observations.
    pub fn count(&self) -> f64 {
        self.count.value()
    }

    /// The histogram, without empty buckets.
    pub fn finish(self) -> Histogram {
        let (positive_spans, positive) = self.positive.into_spans();
        let (negative_spans, negative) = self.negative.into_spans();
        Histogram {
            integer: false,
            schema: self.schema,
            reset_hint: self.reset_hint,
            zero_threshold: self.zero_threshold,
            zero_count: self.zero.value(),
            count: self.count.value(),
            sum: self.sum.value(),
            positive_spans,
            positive,
            negative_spans,
            negative,
            custom_values: self.bounds,
        }
    }
}

/// Whether one hint is `Reset` and the other `NotReset`.
fn hints_clash(a: ResetHint, b: ResetHint) -> bool {
    use ResetHint::{NotReset, Reset};
    matches!((a, b), (Reset, NotReset) | (NotReset, Reset))
}

/// The reset hint of a sum.
fn combined_hint(a: ResetHint, b: ResetHint) -> ResetHint {
    match (a, b) {
        _ if a == b => a,
        (ResetHint::Gauge, _) | (_, ResetHint::Gauge) => ResetHint::Gauge,
        _ => ResetHint::Unknown,
    }
}

/// Maps a bucket index under `bounds` to the index of the enclosing bucket under `common`.
#[inline]
fn index_in_common_bounds(at: i32, bounds: &[f64], common: &[f64]) -> i32 {
    let upper = bounds.get(at.max(0) as usize).copied().unwrap_or(f64::INFINITY);
    common.partition_point(|bound| *bound < upper) as i32
}

/// A widened zero bucket.
pub(super) struct WidenedZeroBucket<C> {
    pub threshold: f64,
    /// Count of observations.
    pub cell: C,
    /// Number of positive buckets merged into it.
    positive: usize,
    /// Number of negative buckets merged into it.
    negative: usize,
}

/// The zero bucket of `h` widened to `threshold`, which must be at least `h.zero_threshold`. If `threshold` falls
/// inside a populated bucket, the zero bucket extends to the end of that bucket.
pub(super) fn widened_zero_bucket<C: Cell>(h: &Histogram, threshold: f64) -> WidenedZeroBucket<C> {
    let cells = |spans, counts| indexed(spans, counts).map(|(at, c)| (at, C::of(c)));
    let positive = || cells(&h.positive_spans, &h.positive);
    widen(C::of(h.zero_count), threshold, h.schema, positive, || cells(&h.negative_spans, &h.negative))
}

fn widen<C: Cell, P: Iterator<Item = (i32, C)>, N: Iterator<Item = (i32, C)>>(
    zero: C,
    threshold: f64,
    schema: i32,
    positive: impl Fn() -> P,
    negative: impl Fn() -> N,
) -> WidenedZeroBucket<C> {
    let mut new_threshold = threshold;
    loop {
        let mut cell = zero;
        let positive = merge_into_zero(positive(), schema, &mut new_threshold, &mut cell);
        let positive_threshold = new_threshold;
        let negative = merge_into_zero(negative(), schema, &mut new_threshold, &mut cell);
        // If the negative side widened the threshold, more positive buckets may fall within it.
        if new_threshold <= positive_threshold || positive_threshold.is_nan() {
            return WidenedZeroBucket { threshold: new_threshold, cell, positive, negative };
        }
    }
}

/// Merges buckets that start below `new_threshold` into the zero bucket and returns their number. A populated bucket
/// that straddles `new_threshold` raises the threshold to the bucket's upper bound.
fn merge_into_zero<C: Cell>(
    side: impl Iterator<Item = (i32, C)>,
    schema: i32,
    new_threshold: &mut f64,
    zero: &mut C,
) -> usize {
    let mut merged = 0;
    for (at, cell) in side {
        if exponential_bound(at.saturating_sub(1), schema) >= *new_threshold {
            break;
        }
        zero.absorb(cell, 1.0);
        merged += 1;
        let upper = exponential_bound(at, schema);
        if upper > *new_threshold {
            if cell.raw() != 0.0 {
                *new_threshold = upper;
            }
            break;
        }
    }
    merged
}
