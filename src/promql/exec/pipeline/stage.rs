//! Pipeline stages: per-sample operations on one series.
//!
//! *Terms:* `ABSENT` is the NaN bit pattern that marks a step without a float sample.
//!
//! *Invariants:* a stage never adds samples. Float functions drop histograms.
//!
//! *Not here:* the functions themselves (`functions::math`, `functions::time`).

use std::sync::Arc;

use crate::annotations::Annotations;
use crate::exec::binary::{self, ElementwiseOp};
use crate::exec::column::{ScalarColumn, Series};
use crate::functions::math;
use crate::functions::window::{ABSENT, is_absent};
use crate::operator::BinaryOp;
use crate::position::Span;
use metrolith_model::histogram::reuse;
use metrolith_model::histogram::scaled;
use metrolith_model::{Histogram, StepGrid};

/// An operation on every sample of a series.
pub enum Stage {
    Negate,
    /// A function of one float.
    Math(fn(f64) -> f64),
    /// `round(v, to)`.
    Round(ScalarColumn),
    /// `clamp(v, min, max)`.
    Clamp(ScalarColumn, ScalarColumn),
    /// An operator with a scalar.
    Scalar {
        op: BinaryOp,
        scalar: ScalarColumn,
        /// The scalar is the left operand.
        left: bool,
        /// The `bool` modifier.
        return_bool: bool,
        span: Span,
    },
    /// `timestamp(v)`: the step's time in seconds.
    StepTime(StepGrid),
    /// `start_timestamp(v)` of a computed vector: drops all samples, because they have no start timestamps.
    Nothing,
    /// A function of one histogram.
    Histogram(fn(&Histogram) -> f64),
}

impl Stage {
    /// Whether the stage drops the metric name.
    pub fn drops_name(&self) -> bool {
        match self {
            Self::Scalar { op, return_bool, .. } => *return_bool || binary::changes_meaning(*op),
            _ => true,
        }
    }

    /// Whether the type and unit labels are kept when the name is dropped.
    pub fn keeps_metadata(&self) -> bool {
        matches!(self, Self::Histogram(_))
    }

    pub fn apply(&self, series: &mut Series, notes: &mut Annotations) {
        let column = &mut series.column;
        match self {
            Self::Negate => {
                map(&mut column.values, |_, v| -v);
                for (_, h) in &mut column.histograms {
                    *h = Arc::new(scaled(h, -1.0));
                }
            }
            Self::Scalar { op, scalar, left, return_bool, span } => {
                let elements = ElementwiseOp { op: *op, return_bool: *return_bool, span: *span };
                elements.with_scalar(column, scalar, *left, notes);
            }
            Self::Histogram(f) => {
                column.values.fill(ABSENT);
                for (step, h) in &column.histograms {
                    column.values[*step as usize] = f(h);
                }
                reuse::recycle(column.histograms.drain(..).map(|(_, h)| h));
            }
            Self::StepTime(grid) => {
                for step in 0..column.values.len() {
                    if column.has(step) {
                        column.values[step] = grid.at(step) as f64 / 1000.0;
                    }
                }
                column.histograms.clear();
            }
            Self::Math(f) => map_floats(series, |_, v| f(v)),
            Self::Round(to) => map_floats(series, |step, v| math::round(v, to.at(step))),
            Self::Clamp(min, max) => map_floats(series, |step, v| {
                let (min, max) = (min.at(step), max.at(step));
                if max < min { ABSENT } else { math::clamp(v, min, max) }
            }),
            Self::Nothing => {
                column.values.fill(ABSENT);
                column.histograms.clear();
            }
        }
    }
}

fn map_floats(series: &mut Series, f: impl Fn(usize, f64) -> f64) {
    series.column.histograms.clear();
    map(&mut series.column.values, f);
}

#[inline(always)]
fn map(values: &mut [f64], f: impl Fn(usize, f64) -> f64) {
    for (step, v) in values.iter_mut().enumerate() {
        if !is_absent(*v) {
            *v = f(step, *v);
        }
    }
}
