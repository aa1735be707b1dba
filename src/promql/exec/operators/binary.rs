//! Binary operators on single samples and on columns.
//!
//! *Terms:* `ABSENT` is the NaN bit pattern that marks a step without a float sample. The *trim* operators, `</` and
//! `>/`, remove the observations of a histogram above or below a value.
//!
//! *Invariants:* an operator that is undefined for a pair of sample types drops the pair and adds an annotation.
//!
//! *Not here:* which series are paired (`operators::join`).

use std::sync::Arc;

use crate::annotations::Annotations;
use crate::exec::column::{Column, Sample, ScalarColumn};
use crate::exec::histogram_notes as wording;
use crate::functions::math::{arithmetic, compare};
use crate::functions::window::{ABSENT, is_absent};
use crate::operator::BinaryOp;
use crate::position::Span;
use metrolith_model::histogram::{CombinedHistogram, TrimSide, add, compacted, divided, same, scaled, sub, trimmed};
use metrolith_model::{Histogram, ResetHint};

/// Whether the operator changes the meaning of a metric, so that the metric name is dropped.
pub fn changes_meaning(op: BinaryOp) -> bool {
    use BinaryOp as B;
    matches!(op, B::Add | B::Sub | B::Mul | B::Div | B::Mod | B::Pow | B::Atan2)
}

/// A binary operator, applied element-wise.
#[derive(Debug, Clone, Copy)]
pub struct ElementwiseOp {
    pub op: BinaryOp,
    /// Comparisons return 0 or 1 instead of filtering.
    pub return_bool: bool,
    pub span: Span,
}

impl ElementwiseOp {
    /// Whether the operator is defined for a pair of samples. If not, the pair is dropped as though it had not matched.
    pub fn is_possible(&self, lhs: &Sample, rhs: &Sample) -> bool {
        use BinaryOp as B;
        use Sample::{Float as F, Histogram as H};
        let is_trim = matches!(self.op, B::TrimUpper | B::TrimLower);
        match (lhs, rhs) {
            (F(_), F(_)) => !is_trim,
            (F(_), H(_)) => self.op == B::Mul,
            (H(_), F(_)) => is_trim || matches!(self.op, B::Mul | B::Div),
            (H(a), H(b)) if matches!(self.op, B::Add | B::Sub) => a.is_custom() == b.is_custom(),
            (H(_), H(_)) => matches!(self.op, B::Eq | B::Ne),
        }
    }

    /// Applies the operator to a pair; `None` if the types are incompatible or a comparison filters it out.
    pub fn pair(&self, lhs: &Sample, rhs: &Sample, notes: &mut Annotations) -> Option<Sample> {
        use Sample::{Float as F, Histogram as H};
        let histogram = |h: Histogram| Some(H(Arc::new(compacted(h))));
        match (lhs, rhs) {
            (F(a), F(b)) if !matches!(self.op, BinaryOp::TrimUpper | BinaryOp::TrimLower) => {
                let v = self.floats(*a, *b);
                return (!is_absent(v)).then_some(F(v));
            }
            (F(a), H(b)) if self.op == BinaryOp::Mul => return histogram(scaled(b, *a)),
            (H(a), F(b)) if self.op == BinaryOp::Mul => return histogram(scaled(a, *b)),
            (H(a), F(b)) if self.op == BinaryOp::Div => return histogram(divided(a, *b)),
            (H(a), F(b)) if self.op == BinaryOp::TrimUpper => return histogram(trimmed(a, *b, TrimSide::Below)),
            (H(a), F(b)) if self.op == BinaryOp::TrimLower => return histogram(trimmed(a, *b, TrimSide::Above)),
            (H(a), H(b)) if matches!(self.op, BinaryOp::Eq | BinaryOp::Ne) => {
                let keep = same(a, b) == (self.op == BinaryOp::Eq);
                let bool_value = F(f64::from(keep));
                return if self.return_bool { Some(bool_value) } else { keep.then(|| lhs.clone()) };
            }
            (H(a), H(b)) if matches!(self.op, BinaryOp::Add | BinaryOp::Sub) => {
                return self.histograms(a, b, notes).map(|h| H(Arc::new(h)));
            }
            _ => {}
        }
        let type_name = |s: &Sample| if matches!(s, F(_)) { "float" } else { "histogram" };
        let (op, left, right) = (self.op, type_name(lhs), type_name(rhs));
        let text = format!("incompatible sample types encountered for binary operator \"{op}\": {left} {op} {right}");
        notes.info(self.span, text);
        None
    }

    /// The sum or difference of two histograms; `None` if their bucket layouts are incompatible.
    fn histograms(&self, a: &Histogram, b: &Histogram, notes: &mut Annotations) -> Option<Histogram> {
        let subtract = self.op == BinaryOp::Sub;
        let (operation, combined) = if subtract { ("subtraction", sub(a, b)) } else { ("addition", add(a, b)) };
        let Ok(CombinedHistogram { mut histogram, hints_clash, bounds_reconciled }) = combined else {
            let text = format!("incompatible bucket layout encountered for binary operator {}", self.op);
            notes.warning(self.span, text);
            return None;
        };
        if hints_clash {
            notes.warning(self.span, wording::conflicting_resets(operation));
        }
        if bounds_reconciled {
            notes.info(self.span, wording::reconciled_bounds(operation));
        }
        if subtract {
            histogram.reset_hint = ResetHint::Gauge;
        }
        Some(histogram)
    }

    /// Applies the operator to two floats; [`ABSENT`] if a comparison filters the pair out.
    #[inline(always)]
    fn floats(&self, a: f64, b: f64) -> f64 {
        if !self.op.is_comparison() {
            return arithmetic(self.op, a, b);
        }
        let keep = compare(self.op, a, b);
        if self.return_bool {
            f64::from(keep)
        } else if keep {
            a
        } else {
            ABSENT
        }
    }

    /// Applies the operator at each step where both columns have a sample, writing the results to `out`.
    pub fn columns(&self, lhs: &Column, rhs: &Column, out: &mut Column, notes: &mut Annotations) {
        let is_trim = matches!(self.op, BinaryOp::TrimUpper | BinaryOp::TrimLower);
        if !lhs.histograms.is_empty() || !rhs.histograms.is_empty() || is_trim {
            for step in 0..lhs.values.len() {
                if let (Some(l), Some(r)) = (lhs.sample(step), rhs.sample(step))
                    && let Some(sample) = self.pair(&l, &r, notes)
                {
                    out.put(step, sample);
                }
            }
            return;
        }
        let steps = lhs.float_steps();
        let (a, b, out) = (&lhs.values[steps.clone()], &rhs.values[steps.clone()], &mut out.values[steps]);
        match self.op {
            BinaryOp::Add => zip(a, b, out, |a, b| a + b),
            BinaryOp::Sub => zip(a, b, out, |a, b| a - b),
            BinaryOp::Mul => zip(a, b, out, |a, b| a * b),
            BinaryOp::Div => zip(a, b, out, |a, b| a / b),
            _ => zip(a, b, out, |a, b| self.floats(a, b)),
        }
    }

    /// Applies the operator to a column and a scalar in place. A comparison without `bool` keeps the column's value,
    /// even if the scalar is the left operand.
    pub fn with_scalar(&self, column: &mut Column, scalar: &ScalarColumn, scalar_left: bool, notes: &mut Annotations) {
        let is_trim = matches!(self.op, BinaryOp::TrimUpper | BinaryOp::TrimLower);
        if !column.histograms.is_empty() || is_trim {
            return self.samples_with_scalar(column, scalar, scalar_left, notes);
        }
        let filter = self.op.is_comparison() && !self.return_bool;
        let values = &mut column.values;
        match (self.op, scalar_left) {
            _ if filter => map_with_scalar(values, scalar, |v, s| {
                let (a, b) = if scalar_left { (s, v) } else { (v, s) };
                if compare(self.op, a, b) { v } else { ABSENT }
            }),
            (BinaryOp::Add, _) => map_with_scalar(values, scalar, |v, s| v + s),
            (BinaryOp::Mul, _) => map_with_scalar(values, scalar, |v, s| v * s),
            (BinaryOp::Sub, false) => map_with_scalar(values, scalar, |v, s| v - s),
            (BinaryOp::Div, false) => map_with_scalar(values, scalar, |v, s| v / s),
            (_, false) => map_with_scalar(values, scalar, |v, s| self.floats(v, s)),
            (_, true) => map_with_scalar(values, scalar, |v, s| self.floats(s, v)),
        }
    }

    fn samples_with_scalar(
        &self,
        column: &mut Column,
        scalar: &ScalarColumn,
        scalar_left: bool,
        notes: &mut Annotations,
    ) {
        let filter = self.op.is_comparison() && !self.return_bool;
        let steps = column.values.len();
        let input = std::mem::replace(column, Column::absent(steps));
        for step in 0..steps {
            let Some(sample) = input.sample(step) else { continue };
            let s = Sample::Float(scalar.at(step));
            let (l, r) = if scalar_left { (&s, &sample) } else { (&sample, &s) };
            if let Some(found) = self.pair(l, r, notes) {
                column.put(step, if filter { sample } else { found });
            }
        }
    }
}

#[inline(always)]
fn zip(a: &[f64], b: &[f64], out: &mut [f64], f: impl Fn(f64, f64) -> f64) {
    for ((a, b), out) in a.iter().zip(b).zip(out) {
        if !is_absent(*a) && !is_absent(*b) {
            *out = f(*a, *b);
        }
    }
}

#[inline(always)]
fn map_with_scalar(values: &mut [f64], scalar: &ScalarColumn, f: impl Fn(f64, f64) -> f64) {
    let apply = |v: f64, s: f64| if is_absent(v) { v } else { f(v, s) };
    match scalar {
        ScalarColumn::Same(s) => values.iter_mut().for_each(|v| *v = apply(*v, *s)),
        ScalarColumn::Steps(steps) => values.iter_mut().zip(steps).for_each(|(v, s)| *v = apply(*v, *s)),
    }
}
