//! Binary operators applied to one pair of samples.
//!
//! *Invariants:* operand types that the operator does not support yield no sample and an info annotation.
//!
//! *Not here:* which samples are paired (`matching`).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::annotations::{self, HistogramOperation};
use super::evaluator::Evaluator;
use super::native;
use super::trim::trimmed;
use super::unpacked::UnpackedHistogram;
use super::value::{self, Sample, StepSeries};
use crate::ast::{Binary, BinaryOp};
use crate::exec::error::Error;
use crate::position::Span;
use metrolith_model::histogram::{divided, scaled};
use metrolith_model::{Histogram, ResetHint};

/// An arithmetic operator or comparison (1 or 0) on two floats.
pub(super) fn float_operator(op: BinaryOp, a: f64, b: f64) -> f64 {
    match op {
        BinaryOp::Add => a + b,
        BinaryOp::Sub => a - b,
        BinaryOp::Mul => a * b,
        BinaryOp::Div => a / b,
        BinaryOp::Mod => a % b,
        BinaryOp::Pow => a.powf(b),
        BinaryOp::Atan2 => a.atan2(b),
        _ => f64::from(comparison_holds(op, a, b)),
    }
}

fn comparison_holds(op: BinaryOp, a: f64, b: f64) -> bool {
    match op {
        BinaryOp::Eq => a == b,
        BinaryOp::Ne => a != b,
        BinaryOp::Gt => a > b,
        BinaryOp::Lt => a < b,
        BinaryOp::Ge => a >= b,
        BinaryOp::Le => a <= b,
        _ => false,
    }
}

/// Whether an operator changes the meaning of a metric, so that its name is dropped.
pub(super) fn changes_metric(op: BinaryOp) -> bool {
    use BinaryOp as B;
    matches!(op, B::Add | B::Sub | B::Mul | B::Div | B::Mod | B::Pow | B::Atan2)
}

/// The result of applying an operator to a pair of samples.
#[derive(Debug, Clone)]
pub(super) enum PairResult {
    /// The computed sample, or the left operand of a true comparison.
    Sample(Sample),
    /// The comparison is false.
    Filtered,
    /// The operator does not support these operands.
    Unsupported,
}

impl PairResult {
    fn of_comparison(is_true: bool, left: &Sample) -> Self {
        if is_true { Self::Sample(left.clone()) } else { Self::Filtered }
    }

    fn of_histogram(h: Histogram) -> Self {
        Self::Sample(Sample::Histogram(Arc::new(h)))
    }

    /// Returns the output sample, if any; 1 or 0 with the `bool` modifier.
    pub(super) fn sample(self, return_bool: bool) -> Option<Sample> {
        match (self, return_bool) {
            (Self::Unsupported, _) | (Self::Filtered, false) => None,
            (Self::Sample(sample), false) => Some(sample),
            (Self::Sample(_), true) => Some(Sample::Float(1.0)),
            (Self::Filtered, true) => Some(Sample::Float(0.0)),
        }
    }
}

impl Evaluator<'_> {
    /// Applies an operator to two samples.
    pub(super) fn pair(&mut self, op: BinaryOp, span: Span, lhs: &Sample, rhs: &Sample) -> PairResult {
        use BinaryOp as B;
        use Sample::{Float as F, Histogram as H};
        let is_trim = matches!(op, B::TrimUpper | B::TrimLower);
        match (lhs, rhs) {
            (F(a), F(b)) if op.is_comparison() => PairResult::of_comparison(comparison_holds(op, *a, *b), lhs),
            (F(a), F(b)) if !is_trim => PairResult::Sample(F(float_operator(op, *a, *b))),
            (F(a), H(b)) if op == B::Mul => {
                PairResult::of_histogram(UnpackedHistogram::of(&scaled(b, *a)).to_histogram())
            }
            (H(a), F(b)) if op == B::Mul => {
                PairResult::of_histogram(UnpackedHistogram::of(&scaled(a, *b)).to_histogram())
            }
            (H(a), F(b)) if op == B::Div => {
                PairResult::of_histogram(UnpackedHistogram::of(&divided(a, *b)).to_histogram())
            }
            (H(a), F(b)) if is_trim => PairResult::of_histogram(trimmed(a, *b, op == B::TrimUpper)),
            (H(a), H(b)) if op == B::Eq => PairResult::of_comparison(native::equal(a, b), lhs),
            (H(a), H(b)) if op == B::Ne => PairResult::of_comparison(!native::equal(a, b), lhs),
            (H(a), H(b)) if op == B::Add => self.add_or_subtract(op, span, a, b),
            (H(a), H(b)) if op == B::Sub => self.add_or_subtract(op, span, a, b),
            _ => {
                let type_name = |s: &Sample| if matches!(s, F(_)) { "float" } else { "histogram" };
                let operands = format!("{} {op} {}", type_name(lhs), type_name(rhs));
                let text = format!("incompatible sample types encountered for binary operator \"{op}\": {operands}");
                self.annotations.info(span, text);
                PairResult::Unsupported
            }
        }
    }

    /// Adds or subtracts two histograms and records annotations. A difference is a gauge.
    fn add_or_subtract(&mut self, op: BinaryOp, span: Span, a: &Histogram, b: &Histogram) -> PairResult {
        let mut result = UnpackedHistogram::of(a);
        let Ok(mismatches) = result.add(b, if op == BinaryOp::Add { 1.0 } else { -1.0 }) else {
            let text = format!("incompatible bucket layout encountered for binary operator {op}");
            self.annotations.warning(span, text);
            return PairResult::Unsupported;
        };
        let operation =
            if op == BinaryOp::Add { HistogramOperation::Addition } else { HistogramOperation::Subtraction };
        if mismatches.hints_conflict {
            self.annotations.warning(span, annotations::conflicting_resets(operation));
        }
        if mismatches.bounds_reconciled {
            self.annotations.info(span, annotations::bounds_reconciled(operation));
        }
        if op == BinaryOp::Sub {
            result.hint = ResetHint::Gauge;
        }
        PairResult::of_histogram(result.to_histogram())
    }

    /// Applies an operator to each sample of a vector and a scalar.
    pub(super) fn vector_and_scalar(
        &mut self,
        binary: &Binary,
        span: Span,
        vector: &[StepSeries],
        scalar: &BTreeMap<i64, f64>,
        scalar_is_left: bool,
    ) -> Result<Vec<StepSeries>, Error> {
        let mut steps = Vec::new();
        for (t, number) in scalar {
            let number = Sample::Float(*number);
            let mut out = Vec::new();
            for mut element in value::at(vector, *t) {
                let (l, r) = if scalar_is_left { (&number, &element.sample) } else { (&element.sample, &number) };
                let Some(found) = self.pair(binary.op, span, l, r).sample(binary.return_bool) else { continue };
                // A comparison keeps the sample of the vector, whichever side it is on.
                if !binary.op.is_comparison() || binary.return_bool {
                    element.sample = found;
                }
                if changes_metric(binary.op) || binary.return_bool {
                    element.labels = self.drop_name(element.labels, &mut element.is_name_dropped);
                }
                out.push(element);
            }
            steps.push((*t, out));
        }
        self.collect(steps)
    }
}
