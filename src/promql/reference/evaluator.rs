//! Evaluates the syntax tree of a query node by node.
//!
//! *Invariants:* operands are evaluated left to right on their parent's steps; only a subquery uses steps of its own.
//! A per-step operation, such as vector matching, sees only the series that have a sample at that step.
//!
//! *Not here:* the arithmetic of operators and functions (the sibling modules).

use std::collections::{BTreeMap, HashSet};

use super::data::{self, TimedSample, WindowSamples};
use super::elements::float_operator;
use super::float_math;
use super::value::{self, Element, ReferenceValue, Sample, StepSamples, StepSeries};
use crate::annotations::Annotations;
use crate::ast::{Ast, At, Binary, BinaryOp, Expr, ExprId, MatrixSelector, Shift, Subquery, VectorSelector};
use crate::exec::EngineOptions;
use crate::exec::error::Error;
use crate::memory::MemorySource;
use crate::position::Span;
use crate::signature::FunctionName;
use metrolith_model::histogram::scaled;
use metrolith_model::{Labels, ResetHint, StepGrid};

/// The state of one query evaluation.
pub(super) struct Evaluator<'a> {
    pub ast: &'a Ast,
    pub data: &'a MemorySource,
    pub options: EngineOptions,
    /// Steps of the whole query.
    pub query: StepGrid,
    /// Spans of the selectors that need only the counts and sums of histograms.
    pub without_buckets: HashSet<Span>,
    pub annotations: Annotations,
}

/// Collects the selectors below `id` that need only histogram counts and sums. Such a selector is inside a call of
/// `histogram_count`, `_sum` or `_avg`, and not inside a subquery or an operation that reads buckets. Prometheus skips
/// the buckets when it decodes these histograms, which affects the reset hints. `needs_buckets` describes the ancestors
/// of `id`: `Some(true)` if one is a subquery or reads buckets, otherwise `Some(false)` if one is such a call,
/// otherwise `None`.
pub(super) fn without_buckets(ast: &Ast, id: ExprId, needs_buckets: Option<bool>, out: &mut HashSet<Span>) {
    use FunctionName as F;
    let node_needs_buckets = match ast.expr(id) {
        Expr::Vector(_) if needs_buckets == Some(false) => {
            out.insert(ast.span(id));
            return;
        }
        Expr::Subquery(_) => Some(true),
        Expr::Binary(b) if reads_buckets(b.op) => Some(true),
        Expr::Call(call) => match call.function.id {
            F::HistogramCount | F::HistogramSum | F::HistogramAvg => Some(false),
            F::HistogramQuantile | F::HistogramQuantiles | F::HistogramFraction => Some(true),
            F::HistogramStddev | F::HistogramStdvar => Some(true),
            _ => None,
        },
        _ => None,
    };
    // Buckets are needed if any ancestor needs them.
    let needs_buckets = if needs_buckets == Some(true) { needs_buckets } else { node_needs_buckets.or(needs_buckets) };
    ast.children(id).into_iter().for_each(|child| without_buckets(ast, child, needs_buckets, out));
}

/// One series of a range vector, before it is split into windows.
pub(super) struct RangeSource {
    pub labels: Labels,
    pub is_name_dropped: bool,
    pub points: Vec<TimedSample>,
}

/// Whether an expression is step-invariant: `@` pins all its selectors, and no function reads the step's time.
fn is_pinned(ast: &Ast, id: ExprId) -> bool {
    use FunctionName as F;
    let depends_on_step =
        |name| float_math::is_calendar(name) || matches!(name, F::Time | F::Timestamp | F::PredictLinear);
    match ast.expr(id) {
        Expr::Vector(vs) => vs.shift.at.is_some(),
        Expr::Subquery(sub) => sub.shift.at.is_some(),
        Expr::Call(call) if depends_on_step(call.function.id) => false,
        _ => ast.children(id).into_iter().all(|child| is_pinned(ast, child)),
    }
}

fn reads_buckets(op: BinaryOp) -> bool {
    matches!(op, BinaryOp::TrimUpper | BinaryOp::TrimLower | BinaryOp::Eq | BinaryOp::Ne)
}

impl Evaluator<'_> {
    /// Evaluates an expression at each step of `grid`. An expression pinned by `@` is evaluated once and repeated.
    pub(super) fn eval(&mut self, id: ExprId, grid: StepGrid) -> Result<ReferenceValue, Error> {
        if grid.start < grid.end && is_pinned(self.ast, id) {
            let first_step = self.eval_steps(id, StepGrid { end: grid.start, ..grid })?;
            return Ok(value::repeat_at_all_steps(first_step, grid));
        }
        self.eval_steps(id, grid)
    }

    fn eval_steps(&mut self, id: ExprId, grid: StepGrid) -> Result<ReferenceValue, Error> {
        let ast = self.ast;
        match ast.expr(id) {
            Expr::Number { value, .. } => Ok(ReferenceValue::Scalar(grid.iter().map(|t| (t, *value)).collect())),
            Expr::String(bytes) => Ok(ReferenceValue::Text(bytes.clone())),
            Expr::Paren(inner) => self.eval(*inner, grid),
            Expr::Unary { negative, expr } => {
                let value = self.eval(*expr, grid)?;
                if *negative { self.negate(value) } else { Ok(value) }
            }
            Expr::Vector(vs) => Ok(ReferenceValue::Vector(self.instant_vector(vs, ast.span(id), grid)?)),
            Expr::Matrix(_) | Expr::Subquery(_) => Ok(ReferenceValue::Matrix(self.range_vector_result(id, grid)?)),
            Expr::Binary(binary) => self.binary(binary, ast.span(id), grid),
            Expr::Aggregate(_) => Ok(ReferenceValue::Vector(self.aggregate(id, grid)?)),
            Expr::Call(_) => self.call(id, grid),
            Expr::Duration(_) => Err(Error::query("BUG: a duration is not an operand")),
        }
    }

    /// Evaluates an operand that must be an instant vector.
    pub(super) fn vector(&mut self, id: ExprId, grid: StepGrid) -> Result<Vec<StepSeries>, Error> {
        match self.eval(id, grid)? {
            ReferenceValue::Vector(series) => Ok(series),
            _ => Err(Error::query("BUG: an operand is not an instant vector")),
        }
    }

    /// Evaluates an operand that must be a scalar.
    pub(super) fn scalar(&mut self, id: ExprId, grid: StepGrid) -> Result<BTreeMap<i64, f64>, Error> {
        match self.eval(id, grid)? {
            ReferenceValue::Scalar(steps) => Ok(steps),
            _ => Err(Error::query("BUG: an operand is not a scalar")),
        }
    }

    /// Evaluates an operand that must be a string.
    pub(super) fn text(&mut self, id: ExprId, grid: StepGrid) -> Result<Box<[u8]>, Error> {
        match self.eval(id, grid)? {
            ReferenceValue::Text(bytes) => Ok(bytes),
            _ => Err(Error::query("BUG: an operand is not a string")),
        }
    }

    /// Removes the metric name, or marks it for removal if name removal is delayed.
    pub(super) fn drop_name(&self, labels: Labels, is_name_dropped: &mut bool) -> Labels {
        if self.options.delayed_name_removal {
            *is_name_dropped = true;
            return labels;
        }
        value::without_metadata(&labels)
    }

    /// Assembles per-step vectors into the result series of an operation.
    pub(super) fn collect(&self, steps: Vec<(i64, Vec<Element>)>) -> Result<Vec<StepSeries>, Error> {
        value::collect(steps, !self.options.delayed_name_removal)
    }

    fn negate(&self, value: ReferenceValue) -> Result<ReferenceValue, Error> {
        match value {
            ReferenceValue::Scalar(steps) => {
                Ok(ReferenceValue::Scalar(steps.into_iter().map(|(t, v)| (t, -v)).collect()))
            }
            ReferenceValue::Vector(mut series) => {
                for s in &mut series {
                    s.labels = self.drop_name(std::mem::take(&mut s.labels), &mut s.is_name_dropped);
                    for sample in s.samples.values_mut() {
                        *sample = match sample {
                            Sample::Float(v) => Sample::Float(-*v),
                            Sample::Histogram(h) => Sample::Histogram(scaled(h, -1.0).into()),
                        };
                    }
                }
                if !self.options.delayed_name_removal {
                    series = value::merge(series)?;
                }
                Ok(ReferenceValue::Vector(series))
            }
            _ => Err(Error::query("BUG: a negated operand is neither scalar nor instant vector")),
        }
    }

    fn binary(&mut self, binary: &Binary, span: Span, grid: StepGrid) -> Result<ReferenceValue, Error> {
        let (lhs, rhs) = (self.eval(binary.lhs, grid)?, self.eval(binary.rhs, grid)?);
        let series = match (lhs, rhs) {
            (ReferenceValue::Scalar(_), ReferenceValue::Scalar(_))
                if matches!(binary.op, BinaryOp::TrimUpper | BinaryOp::TrimLower) =>
            {
                return Err(Error::query(format!("operator \"{}\" not allowed for Scalar operations", binary.op)));
            }
            (ReferenceValue::Scalar(a), ReferenceValue::Scalar(b)) => {
                let both = a.into_iter().zip(b.into_values());
                return Ok(ReferenceValue::Scalar(
                    both.map(|((t, a), b)| (t, float_operator(binary.op, a, b))).collect(),
                ));
            }
            (ReferenceValue::Vector(v), ReferenceValue::Scalar(s)) => {
                self.vector_and_scalar(binary, span, &v, &s, false)?
            }
            (ReferenceValue::Scalar(s), ReferenceValue::Vector(v)) => {
                self.vector_and_scalar(binary, span, &v, &s, true)?
            }
            (ReferenceValue::Vector(l), ReferenceValue::Vector(r)) => {
                self.vector_and_vector(binary, span, &l, &r, grid)?
            }
            _ => return Err(Error::query("BUG: operands of a binary operator are neither scalar nor instant vector")),
        };
        Ok(ReferenceValue::Vector(series))
    }

    /// Returns the time that a selector reads at step `t`, after `@` and `offset`.
    pub(super) fn selector_time(&self, shift: &Shift, t: i64) -> i64 {
        let t = match shift.at {
            None => t,
            Some(At::Time(at)) => at,
            Some(At::Start) => self.query.start,
            Some(At::End) => self.query.end,
        };
        t - shift.offset_ms
    }

    fn instant_vector(&mut self, vs: &VectorSelector, span: Span, grid: StepGrid) -> Result<Vec<StepSeries>, Error> {
        let mut out = Vec::new();
        for (labels, mut points) in data::select(self.data, &vs.matchers) {
            if self.without_buckets.contains(&span) {
                points = data::without_buckets(&points);
            }
            let mut samples = StepSamples::new();
            for t in grid.iter() {
                let selector_t = self.selector_time(&vs.shift, t);
                let sample = if vs.smoothed {
                    self.smoothed_sample(labels.metric(), &points, selector_t, span)?
                } else {
                    data::newest(&points, selector_t, self.options.lookback).map(|p| p.sample.clone())
                };
                samples.extend(sample.map(|s| (t, s)));
            }
            if !samples.is_empty() {
                out.push(StepSeries { labels, is_name_dropped: false, samples });
            }
        }
        Ok(out)
    }

    /// Returns a subquery's evaluation times: the multiples of its resolution, counted from the Unix epoch, from the
    /// start of the first outer step's range to the end of the last one's.
    pub(super) fn subquery_grid(&self, sub: &Subquery, grid: StepGrid) -> StepGrid {
        let step = if sub.step_ms > 0 { sub.step_ms } else { self.options.subquery_step };
        let last = grid.iter().last().unwrap_or(grid.end);
        let window_start = self.selector_time(&sub.shift, grid.start) - sub.range_ms;
        let first = (window_start.div_euclid(step) + 1) * step;
        StepGrid { start: first, end: self.selector_time(&sub.shift, last), step }
    }

    /// Evaluates a subquery. Reset hints are cleared, because steps may skip or repeat samples.
    pub(super) fn subquery(&mut self, sub: &Subquery, grid: StepGrid) -> Result<Vec<RangeSource>, Error> {
        let series = self.vector(sub.expr, self.subquery_grid(sub, grid))?;
        let point =
            |(t, sample): (i64, Sample)| TimedSample { t, start: 0, sample: super::native::without_reset_hint(sample) };
        let source = |s: StepSeries| RangeSource {
            labels: s.labels,
            is_name_dropped: s.is_name_dropped,
            points: s.samples.into_iter().map(point).collect(),
        };
        Ok(series.into_iter().map(source).collect())
    }

    /// Returns the stored series of a range selector, with start timestamps if they are enabled.
    pub(super) fn stored_series(&self, vs: &VectorSelector, span: Span, detects_resets: bool) -> Vec<RangeSource> {
        let mut found = data::select(self.data, &vs.matchers);
        if self.without_buckets.contains(&span) {
            let is_gauge =
                |p: &TimedSample| matches!(&p.sample, Sample::Histogram(h) if h.reset_hint == ResetHint::Gauge);
            for (_, points) in found.iter_mut().filter(|(_, points)| !(detects_resets && points.iter().any(is_gauge))) {
                *points = data::without_buckets(points);
            }
        }
        if !self.options.use_start_timestamps {
            found.iter_mut().flat_map(|(_, points)| points).for_each(|p| p.start = 0);
        }
        found.into_iter().map(|(labels, points)| RangeSource { labels, is_name_dropped: false, points }).collect()
    }

    /// Returns how far before and after its window a range selector reads, in milliseconds.
    pub(super) fn margins(&self, vs: &VectorSelector) -> (i64, i64) {
        let lookback = self.options.lookback;
        match (vs.anchored, vs.smoothed) {
            (true, _) => (lookback, 0),
            (_, true) => (lookback, lookback),
            _ => (0, 0),
        }
    }

    /// Evaluates a range vector as the result of an instant query.
    fn range_vector_result(&mut self, id: ExprId, grid: StepGrid) -> Result<Vec<StepSeries>, Error> {
        let ast = self.ast;
        match ast.expr(id) {
            Expr::Subquery(sub) => self.vector(sub.expr, self.subquery_grid(sub, grid)),
            Expr::Matrix(ms) => {
                let Some(vs) = ast.selector(id) else { return Ok(Vec::new()) };
                self.stored_series(vs, ast.span(ms.vector), false)
                    .into_iter()
                    .map(|source| self.matrix_series(ms, vs, source, grid.start))
                    .collect()
            }
            _ => Err(Error::query("BUG: not a range vector")),
        }
    }

    fn matrix_series(
        &self,
        ms: &MatrixSelector,
        vs: &VectorSelector,
        source: RangeSource,
        t: i64,
    ) -> Result<StepSeries, Error> {
        let end = self.selector_time(&vs.shift, t);
        let mut window = WindowSamples::of(&source.points, end - ms.range_ms, end, self.margins(vs));
        if vs.anchored || vs.smoothed {
            if !window.histograms.is_empty() {
                return Err(Error::query("smoothed and anchored modifiers do not work with native histograms"));
            }
            window.floats = super::extended::with_edges(&window, vs.smoothed);
        }
        let samples = window.points().into_iter().map(|p| (p.t, p.sample)).collect();
        Ok(StepSeries { labels: source.labels, is_name_dropped: false, samples })
    }
}
