//! Per-step accumulators (cells) of an aggregation group, as the rows of `partial` carry them.
//!
//! *Invariants:* the layout depends only on the operator and the number of steps. Merging is a pure function of its two
//! operands, so cells of the same series merged in the same order are bit-identical wherever they were computed.
//!
//! *Not here:* the exact accumulators of a running aggregation (`aggregation::floats`).

use crate::model::simd::vectorised;
use crate::promql::functions::kahan::{self, Mean};
use crate::promql::functions::window::{ABSENT, is_absent};
use crate::promql::operator::AggregateOp;

/// One accumulator per step. At a step without samples, a variant's first vector holds [`ABSENT`], a reserved NaN
/// (`None` for `Avg`).
#[derive(Debug, Clone)]
pub enum Cells {
    /// Compensated sums.
    Sum {
        sum: Vec<f64>,
        /// Kahan compensation terms.
        c: Vec<f64>,
    },
    Avg(Vec<Option<Mean>>),
    Min(Vec<f64>),
    Max(Vec<f64>),
    Count(Vec<f64>),
    /// Only presence matters: the result is always 1.
    Group(Vec<f64>),
    /// State of Welford's algorithm.
    Variance {
        /// Sum of squared deviations from the mean.
        m2: Vec<f64>,
        mean: Vec<f64>,
        count: Vec<f64>,
    },
}

impl Cells {
    pub fn new(op: AggregateOp, steps: usize) -> Self {
        let absent = || vec![ABSENT; steps];
        let zero = || vec![0.0; steps];
        match op {
            AggregateOp::Avg => Self::Avg(vec![None; steps]),
            AggregateOp::Min => Self::Min(absent()),
            AggregateOp::Max => Self::Max(absent()),
            AggregateOp::Count => Self::Count(absent()),
            AggregateOp::Group => Self::Group(absent()),
            AggregateOp::Stddev | AggregateOp::Stdvar => Self::Variance { m2: absent(), mean: zero(), count: zero() },
            _ => Self::Sum { sum: absent(), c: zero() },
        }
    }

    pub fn bytes_per_step(op: AggregateOp) -> usize {
        match op {
            AggregateOp::Avg => size_of::<Option<Mean>>(),
            AggregateOp::Min | AggregateOp::Max | AggregateOp::Count | AggregateOp::Group => 8,
            AggregateOp::Stddev | AggregateOp::Stdvar => 24,
            _ => 16,
        }
    }

    /// Whether a float has been added at `step`.
    pub fn has(&self, step: usize) -> bool {
        match self {
            Self::Avg(means) => means[step].is_some(),
            Self::Sum { sum: v, .. } | Self::Min(v) | Self::Max(v) | Self::Count(v) | Self::Group(v) => {
                !is_absent(v[step])
            }
            Self::Variance { m2, .. } => !is_absent(m2[step]),
        }
    }

    /// Adds the values of one series.
    pub fn push(&mut self, values: &[f64]) {
        match self {
            Self::Sum { sum, c } => push_sum(sum, c, values),
            Self::Avg(means) => {
                for (mean, v) in means.iter_mut().zip(values).filter(|(_, v)| !is_absent(**v)) {
                    match mean {
                        Some(mean) => mean.push(*v),
                        None => *mean = Some(Mean::of(*v)),
                    }
                }
            }
            Self::Min(min) => fold(min, values, min_ignoring_nan),
            Self::Max(max) => fold(max, values, max_ignoring_nan),
            Self::Count(count) => {
                for (count, _) in count.iter_mut().zip(values).filter(|(_, v)| !is_absent(**v)) {
                    *count = if is_absent(*count) { 1.0 } else { *count + 1.0 };
                }
            }
            Self::Group(group) => fold(group, values, |_, _| 1.0),
            Self::Variance { m2, mean, count } => {
                for i in 0..values.len() {
                    let v = values[i];
                    if is_absent(v) {
                        continue;
                    }
                    count[i] += 1.0;
                    if is_absent(m2[i]) {
                        mean[i] = v;
                        m2[i] = if v.is_finite() { 0.0 } else { f64::NAN };
                        continue;
                    }
                    let delta = v - mean[i];
                    mean[i] += delta / count[i];
                    m2[i] += delta * (v - mean[i]);
                }
            }
        }
    }

    /// Merges in the cells of later series. Both must have the same operator and number of steps. Panics for variances.
    pub fn merge(&mut self, other: &Self) {
        match (self, other) {
            (Self::Sum { sum, c }, Self::Sum { sum: other_sums, c: other_c }) => {
                merge_sums(sum, c, other_sums, other_c)
            }
            (Self::Avg(means), Self::Avg(incoming)) => {
                for (mean, incoming) in means.iter_mut().zip(incoming) {
                    match (mean, incoming) {
                        (Some(mean), Some(incoming)) => mean.merge(incoming),
                        (mean @ None, incoming) => *mean = *incoming,
                        (Some(_), None) => {}
                    }
                }
            }
            (Self::Min(min), Self::Min(values)) => fold(min, values, min_ignoring_nan),
            (Self::Max(max), Self::Max(values)) => fold(max, values, max_ignoring_nan),
            (Self::Count(count), Self::Count(values)) => fold(count, values, |a, v| a + v),
            (Self::Group(group), Self::Group(values)) => fold(group, values, |_, _| 1.0),
            _ => unreachable!("BUG: cannot merge variances, or cells of different operators"),
        }
    }

    /// Returns the final values; `is_stddev` turns variances into standard deviations.
    pub fn finish(&mut self, is_stddev: bool) -> Vec<f64> {
        match self {
            Self::Sum { sum, c } => {
                for (sum, c) in sum.iter_mut().zip(c).filter(|(s, _)| !is_absent(**s)) {
                    *sum += *c;
                }
                std::mem::take(sum)
            }
            Self::Avg(means) => means.iter().map(|m| m.map_or(ABSENT, |m| m.get())).collect(),
            Self::Min(v) | Self::Max(v) | Self::Count(v) => std::mem::take(v),
            Self::Group(v) => {
                v.iter_mut().filter(|v| !is_absent(**v)).for_each(|v| *v = 1.0);
                std::mem::take(v)
            }
            Self::Variance { m2, count, .. } => {
                for (m2, n) in m2.iter_mut().zip(count).filter(|(m, _)| !is_absent(**m)) {
                    let variance = *m2 / *n;
                    *m2 = if is_stddev { variance.sqrt() } else { variance };
                }
                std::mem::take(m2)
            }
        }
    }

    /// Appends the columns to `out`, eight bytes per value. A mean is three values: the running value, its compensation
    /// and the count, which is negative if the running value is a mean rather than a sum.
    pub fn write(&self, out: &mut Vec<u8>) {
        let mut column = |values: &[f64]| values.iter().for_each(|v| out.extend_from_slice(&v.to_le_bytes()));
        match self {
            Self::Sum { sum, c } => [sum, c].into_iter().for_each(|v| column(v)),
            Self::Min(v) | Self::Max(v) | Self::Count(v) | Self::Group(v) => column(v),
            Self::Variance { m2, mean, count } => [m2, mean, count].into_iter().for_each(|v| column(v)),
            Self::Avg(means) => {
                let parts = means.iter().map(|m| m.map_or([ABSENT, 0.0, 0.0], Mean::to_parts));
                parts.for_each(|parts| column(&parts));
            }
        }
    }

    /// Consumes the output of [`Cells::write`] from `data`; `None` if truncated. The length is checked before
    /// allocating.
    pub fn read(op: AggregateOp, steps: usize, data: &mut &[u8]) -> Option<Self> {
        let columns = match op {
            AggregateOp::Min | AggregateOp::Max | AggregateOp::Count | AggregateOp::Group => 1,
            AggregateOp::Avg | AggregateOp::Stddev | AggregateOp::Stdvar => 3,
            _ => 2,
        };
        let bytes = data.split_off(..steps.checked_mul(8 * columns)?)?;
        let values = bytes.as_chunks::<8>().0.iter().map(|v| f64::from_le_bytes(*v));
        let column = |n: usize| values.clone().skip(n * steps).take(steps).collect::<Vec<f64>>();
        Some(match op {
            AggregateOp::Min => Self::Min(column(0)),
            AggregateOp::Max => Self::Max(column(0)),
            AggregateOp::Count => Self::Count(column(0)),
            AggregateOp::Group => Self::Group(column(0)),
            AggregateOp::Stddev | AggregateOp::Stdvar => {
                Self::Variance { m2: column(0), mean: column(1), count: column(2) }
            }
            AggregateOp::Avg => {
                let parts: Vec<f64> = values.collect();
                let mean = |p: &[f64; 3]| (!is_absent(p[0])).then(|| Mean::from_parts(*p));
                Self::Avg(parts.as_chunks::<3>().0.iter().map(mean).collect())
            }
            _ => Self::Sum { sum: column(0), c: column(1) },
        })
    }
}

/// Adds a series to the sums of its group.
fn push_sum(sum: &mut [f64], c: &mut [f64], values: &[f64]) {
    vectorised(
        #[inline(always)]
        || {
            for ((sum, c), &v) in sum.iter_mut().zip(c).zip(values) {
                // The addition comes first, even if it is not used, so that the loop has no branch.
                let added = kahan::add(v, *sum, *c);
                let with_v = if is_absent(*sum) { (v, *c) } else { added };
                (*sum, *c) = if is_absent(v) { (*sum, *c) } else { with_v };
            }
        },
    );
}

/// Like [`push_sum`], for values with a compensation of their own.
fn merge_sums(sum: &mut [f64], c: &mut [f64], other_sums: &[f64], other_c: &[f64]) {
    vectorised(
        #[inline(always)]
        || {
            for ((sum, c), (&v, &other_c)) in sum.iter_mut().zip(c).zip(other_sums.iter().zip(other_c)) {
                let added = kahan::add(v, *sum, *c);
                let with_v = if is_absent(*sum) { (v, other_c) } else { (added.0, added.1 + other_c) };
                (*sum, *c) = if is_absent(v) { (*sum, *c) } else { with_v };
            }
        },
    );
}

#[inline(always)]
fn min_ignoring_nan(a: f64, v: f64) -> f64 {
    if a > v || a.is_nan() { v } else { a }
}

#[inline(always)]
fn max_ignoring_nan(a: f64, v: f64) -> f64 {
    if a < v || a.is_nan() { v } else { a }
}

#[inline(always)]
fn fold(cells: &mut [f64], values: &[f64], f: impl Fn(f64, f64) -> f64) {
    for (cell, &v) in cells.iter_mut().zip(values) {
        if !is_absent(v) {
            *cell = if is_absent(*cell) { v } else { f(*cell, v) };
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn value() -> impl Strategy<Value = f64> {
        prop_oneof![4 => -1e17..1e17f64, 2 => Just(ABSENT), 1 => Just(-0.0), 1 => any::<f64>(), 1 => Just(f64::MAX)]
    }

    proptest! {
        #[test]
        fn sums_have_the_same_bits_with_and_without_vector_instructions(
            series in prop::collection::vec(prop::collection::vec(value(), 19), 1..6),
        ) {
            // The payload of a NaN may depend on the order of the operands, and is never shown.
            let bits = |v: f64| if v.is_nan() && !is_absent(v) { f64::NAN.to_bits() } else { v.to_bits() };
            let sums = || {
                let mut cells = Cells::new(AggregateOp::Sum, 19);
                series.iter().for_each(|values| cells.push(values));
                cells.finish(false).into_iter().map(bits).collect::<Vec<_>>()
            };
            let sum_at = |step: usize| {
                let mut present = series.iter().map(|values| values[step]).filter(|v| !is_absent(*v));
                let Some(first) = present.next() else { return ABSENT };
                let (sum, c) = present.fold((first, 0.0), |(sum, c), v| kahan::add(v, sum, c));
                sum + c
            };
            let expected: Vec<u64> = (0..19).map(sum_at).map(bits).collect();
            prop_assert_eq!(&sums(), &expected);
            prop_assert_eq!(&crate::model::simd::plain(sums), &expected);
        }
    }
}
