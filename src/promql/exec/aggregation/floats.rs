//! What an aggregation keeps of the floats of one group.
//!
//! *Invariants:* results do not depend on the order of additions and merges. −0 is less than +0, and the payload of a
//! NaN does not reach a sum or an extreme.
//!
//! *Not here:* the arithmetic (`aggregation::sums`), native histograms (`aggregation::histograms`).

use std::iter::repeat_n;

use smallvec::SmallVec;

use super::sums::Sums;
use crate::exec::column::ScalarColumn;
use crate::functions::quantile::quantile;
use crate::functions::window::{ABSENT, is_absent};
use crate::operator::AggregateOp;
use metrolith_model::codec::{ByteReader, Malformed, put_f64, put_varint};
use metrolith_model::simd::vectorised;

/// The most values of a quantile in one encoded entry.
const ENTRY_VALUES: usize = 8192;

/// A single step needs no allocation.
type PerStep = SmallVec<f64, 2>;

pub(crate) enum Floats {
    Sum(Sums),
    /// `sums` has no lanes for `count` and `group`, and one per step for `avg`. For a variance, two more runs of lanes
    /// follow, with the squares.
    Counted {
        counts: PerStep,
        sums: Sums,
    },
    /// The greatest values after multiplication by `sign`, which is −1 for `min`.
    Extreme {
        best: PerStep,
        sign: f64,
    },
    /// All values of each step, and the memory that they take.
    Values {
        steps: Vec<SmallVec<f64, 2>>,
        bytes: usize,
    },
}

impl Floats {
    pub(crate) fn new(op: AggregateOp, steps: usize) -> Self {
        let counted =
            |runs: usize| Self::Counted { counts: repeat_n(0.0, steps).collect(), sums: Sums::new(runs * steps) };
        match op {
            AggregateOp::Count | AggregateOp::Group => counted(0),
            AggregateOp::Avg => counted(1),
            AggregateOp::Stddev | AggregateOp::Stdvar => counted(3),
            AggregateOp::Min => Self::Extreme { best: repeat_n(ABSENT, steps).collect(), sign: -1.0 },
            AggregateOp::Max => Self::Extreme { best: repeat_n(ABSENT, steps).collect(), sign: 1.0 },
            AggregateOp::Quantile => Self::Values { steps: vec![SmallVec::new(); steps], bytes: 0 },
            _ => Self::Sum(Sums::new(steps)),
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Sum(sums) => sums.bytes(),
            Self::Counted { counts, sums } => 8 * counts.len() + sums.bytes(),
            Self::Extreme { best, .. } => 8 * best.len(),
            Self::Values { steps, bytes } => size_of_val(steps.as_slice()) + *bytes,
        }
    }

    /// Adds the values of one series.
    pub(crate) fn add(&mut self, values: &[f64]) {
        match self {
            Self::Sum(sums) => sums.add_all(0, values),
            Self::Counted { counts, sums } => {
                let steps = counts.len();
                fold(counts, values, |count, v| count + if is_absent(v) { 0.0 } else { 1.0 });
                if sums.lanes() > 0 {
                    sums.add_all(0, values);
                }
                if sums.lanes() > steps {
                    sums.add_squares([steps, 2 * steps], values);
                }
            }
            Self::Extreme { best, sign } => {
                let sign = *sign;
                fold(best, values, move |best, v| better(best, v, sign));
            }
            Self::Values { steps, bytes } => {
                for (kept, v) in steps.iter_mut().zip(values).filter(|(_, v)| !is_absent(**v)) {
                    *bytes += keep(kept, *v);
                }
            }
        }
    }

    /// Adds the numbers, the sums or the extremes of several series.
    pub(crate) fn add_subtotal(&mut self, is_count: bool, values: &[f64]) {
        match self {
            Self::Counted { counts, .. } if is_count => {
                fold(counts, values, |count, more| count + if is_absent(more) { 0.0 } else { more });
            }
            Self::Counted { sums, .. } => sums.add_all(0, values),
            _ => self.add(values),
        }
    }

    /// Counts a sample that is not a float.
    pub(crate) fn count(&mut self, step: usize) {
        if let Self::Counted { counts, .. } = self {
            counts[step] += 1.0;
        }
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        match (self, other) {
            (Self::Sum(sums), Self::Sum(more)) => sums.merge_alike(more),
            (Self::Counted { counts, sums }, Self::Counted { counts: more_counts, sums: more }) => {
                fold(counts, more_counts, |count, more| count + more);
                sums.merge_alike(more);
            }
            (Self::Values { steps, bytes }, Self::Values { steps: more, .. }) => {
                for (kept, more) in steps.iter_mut().zip(more) {
                    more.iter().for_each(|v| *bytes += keep(kept, *v));
                }
            }
            (this, Self::Extreme { best, .. }) => this.add(best),
            _ => unreachable!("BUG: aggregations of different operators are merged"),
        }
    }

    /// The result at each step. Only a quantile uses `q`.
    pub(crate) fn finish(self, op: AggregateOp, q: &ScalarColumn) -> Vec<f64> {
        match self {
            Self::Sum(sums) => sums.totals(),
            Self::Counted { counts, sums } => per_counted_step(&counts, |step, count| match op {
                AggregateOp::Avg => sums.mean(step, count),
                AggregateOp::Stdvar => variance(&sums, step, count),
                AggregateOp::Stddev => variance(&sums, step, count).sqrt(),
                AggregateOp::Group => 1.0,
                _ => count,
            }),
            Self::Extreme { mut best, .. } => {
                best.iter_mut().filter(|v| v.is_nan() && !is_absent(**v)).for_each(|v| *v = f64::NAN);
                best.into_vec()
            }
            Self::Values { mut steps, .. } => {
                let steps = steps.iter_mut().enumerate();
                steps.map(|(step, kept)| if kept.is_empty() { ABSENT } else { quantile(q.at(step), kept) }).collect()
            }
        }
    }

    /// The number of entries that encode a step.
    pub(crate) fn entries(&self, step: usize) -> usize {
        match self {
            Self::Sum(sums) => usize::from(sums.has(step)),
            Self::Counted { counts, .. } => usize::from(counts[step] > 0.0),
            Self::Extreme { best, .. } => usize::from(!is_absent(best[step])),
            Self::Values { steps, .. } => steps[step].len().div_ceil(ENTRY_VALUES),
        }
    }

    pub(crate) fn write(&self, step: usize, entry: usize, out: &mut Vec<u8>) {
        match self {
            Self::Sum(sums) => sums.write(step, out),
            Self::Counted { counts, sums } => {
                put_varint(out, counts[step] as u64);
                (step..sums.lanes()).step_by(counts.len()).for_each(|lane| sums.write(lane, out));
            }
            Self::Extreme { best, .. } => put_f64(out, best[step]),
            Self::Values { steps, .. } => {
                let values = steps[step].chunks(ENTRY_VALUES).nth(entry).unwrap_or_default();
                put_varint(out, values.len() as u64);
                values.iter().for_each(|v| put_f64(out, *v));
            }
        }
    }

    /// Merges in the output of [`Floats::write`].
    pub(crate) fn read(&mut self, step: usize, input: &mut ByteReader<'_>) -> Result<(), Malformed> {
        match self {
            Self::Sum(sums) => sums.read(step, input)?,
            Self::Counted { counts, sums } => {
                counts[step] += input.varint("count")? as f64;
                for lane in (step..sums.lanes()).step_by(counts.len()) {
                    sums.read(lane, input)?;
                }
            }
            Self::Extreme { best, sign } => best[step] = better(best[step], input.f64("extreme")?, *sign),
            Self::Values { steps, bytes } => {
                for _ in 0..input.count("values")? {
                    *bytes += keep(&mut steps[step], input.f64("value")?);
                }
            }
        }
        Ok(())
    }
}

pub(crate) fn per_counted_step(counts: &[f64], value: impl Fn(usize, f64) -> f64) -> Vec<f64> {
    counts.iter().enumerate().map(|(step, count)| if *count > 0.0 { value(step, *count) } else { ABSENT }).collect()
}

pub(crate) fn variance(sums: &Sums, step: usize, count: f64) -> f64 {
    let steps = sums.lanes() / 3;
    sums.variance(step, [steps + step, 2 * steps + step], count)
}

/// Appends `v`, and returns the bytes by which the list has grown.
#[inline(always)]
fn keep(kept: &mut SmallVec<f64, 2>, v: f64) -> usize {
    let before = kept.capacity();
    kept.push(v);
    8 * (kept.capacity() - before)
}

/// Any number is better than NaN, and NaN is better than no value.
#[inline(always)]
fn better(best: f64, v: f64, sign: f64) -> f64 {
    let wins = best.is_nan() | (sign * v > sign * best) | ((v == best) & (sign * v).is_sign_positive());
    if wins & !is_absent(v) { v } else { best }
}

#[inline(always)]
pub(crate) fn fold(cells: &mut [f64], values: &[f64], f: impl Fn(f64, f64) -> f64) {
    vectorised(
        #[inline(always)]
        || {
            for (cell, v) in cells.iter_mut().zip(values) {
                *cell = f(*cell, *v);
            }
        },
    );
}
