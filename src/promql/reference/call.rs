//! Function calls.
//!
//! *Invariants:* float functions skip native histograms, and histogram functions skip floats.
//!
//! *Not here:* range-vector functions (`range_call`), the arithmetic of individual functions.

use std::collections::BTreeMap;

use super::data;
use super::evaluator::Evaluator;
use super::range_call::{absent, absent_labels};
use super::value::{self, Element, ReferenceValue, Sample, StepSamples, StepSeries};
use super::{annotations, float_math, native};
use crate::ast::{Call, Expr, ExprId, VectorSelector};
use crate::exec::error::Error;
use crate::position::Span;
use crate::signature::FunctionName;
use crate::value_type::ValueType;
use metrolith_model::{Histogram, Labels, METRIC_NAME, StepGrid};

impl Evaluator<'_> {
    pub(super) fn call(&mut self, id: ExprId, grid: StepGrid) -> Result<ReferenceValue, Error> {
        use FunctionName as F;
        let ast = self.ast;
        let Expr::Call(call) = ast.expr(id) else { return Err(Error::query("BUG: not a call")) };
        let function = call.function.id;
        if call.args.iter().any(|arg| ast.value_type(*arg) == ValueType::Matrix) {
            return Ok(ReferenceValue::Vector(self.range_call(call, grid)?));
        }
        if let Some(number) = self.query_function(function, grid) {
            return Ok(ReferenceValue::Scalar(number));
        }
        let series = match function {
            F::Scalar => {
                return Ok(ReferenceValue::Scalar(single_float_or_nan(&self.vector(call.args[0], grid)?, grid)));
            }
            F::MinOf | F::MaxOf => return self.min_or_max_of(call, grid),
            F::Vector => {
                let steps = self.scalar(call.args[0], grid)?;
                unlabelled(steps.into_iter().map(|(t, v)| (t, Sample::Float(v))).collect())
            }
            F::Absent => {
                let input = self.vector(call.args[0], grid)?;
                let selector = ast.selector(ast.unwrap_parens(call.args[0]));
                absent(&input, selector.map_or_else(Labels::empty, |vs| absent_labels(&vs.matchers)), grid)
            }
            F::Timestamp | F::StartTimestamp => self.timestamps(call, grid)?,
            F::Sort | F::SortDesc | F::SortByLabel | F::SortByLabelDesc => self.sort(call, ast.span(id), grid)?,
            F::LabelReplace => self.label_replace(call, grid)?,
            F::LabelJoin => self.label_join(call, grid)?,
            F::Info => self.info(call, grid)?,
            F::HistogramQuantile | F::HistogramQuantiles => self.histogram_quantiles(call, grid)?,
            F::HistogramFraction => self.histogram_fraction(call, grid)?,
            F::HistogramCount | F::HistogramSum | F::HistogramAvg | F::HistogramStddev | F::HistogramStdvar => {
                self.histogram_function(call, grid)?
            }
            _ if call.args.is_empty() => match float_math::function(function) {
                Some(f) => {
                    let step = |t: i64| (t, Sample::Float(f(t.div_euclid(1000) as f64)));
                    unlabelled(grid.iter().map(step).collect())
                }
                None => return Err(Error::query(format!("BUG: unknown function {}", call.function.name))),
            },
            _ => self.float_function(call, grid)?,
        };
        Ok(ReferenceValue::Vector(series))
    }

    /// Evaluates functions that depend only on the step or the query's time range.
    fn query_function(&self, function: FunctionName, grid: StepGrid) -> Option<BTreeMap<i64, f64>> {
        let seconds = |ms: i64| ms as f64 / 1000.0;
        let range = self.query.end - self.query.start;
        let constant = |v: f64| Some(grid.iter().map(|t| (t, v)).collect());
        match function {
            FunctionName::Time => Some(grid.iter().map(|t| (t, seconds(t))).collect()),
            FunctionName::Pi => constant(std::f64::consts::PI),
            FunctionName::Start => constant(seconds(self.query.start)),
            FunctionName::End => constant(seconds(self.query.end)),
            FunctionName::Range => constant(seconds(range)),
            FunctionName::Step => constant(if range == 0 { 0.0 } else { seconds(self.query.step) }),
            _ => None,
        }
    }

    fn min_or_max_of(&mut self, call: &Call, grid: StepGrid) -> Result<ReferenceValue, Error> {
        let (a, b) = (self.scalar(call.args[0], grid)?, self.scalar(call.args[1], grid)?);
        let f = if call.function.id == FunctionName::MaxOf { float_math::max } else { float_math::min };
        Ok(ReferenceValue::Scalar(a.into_iter().zip(b.into_values()).map(|((t, a), b)| (t, f(a, b))).collect()))
    }

    /// Maps each sample of a vector through `f` and drops the metric name.
    pub(super) fn map_samples(
        &self,
        input: &[StepSeries],
        grid: StepGrid,
        f: impl Fn(i64, &Sample) -> Option<f64>,
    ) -> Result<Vec<StepSeries>, Error> {
        let mut steps = Vec::new();
        for t in grid.iter() {
            let mut out = Vec::new();
            // `from` is the index of the input series that the element comes from.
            for Element { labels, mut is_name_dropped, sample, from } in value::at(input, t) {
                let Some(v) = f(t, &sample) else { continue };
                let labels = self.drop_name(labels, &mut is_name_dropped);
                out.push(Element { labels, is_name_dropped, sample: Sample::Float(v), from });
            }
            steps.push((t, out));
        }
        self.collect(steps)
    }

    fn float_function(&mut self, call: &Call, grid: StepGrid) -> Result<Vec<StepSeries>, Error> {
        let input = self.vector(call.args[0], grid)?;
        let mut params = Vec::new();
        for id in &call.args[1..] {
            params.push(self.scalar(*id, grid)?);
        }
        let function = call.function.id;
        let param = |i: usize, t: i64| params.get(i).and_then(|p| p.get(&t)).copied();
        self.map_samples(&input, grid, |t, sample| {
            let Sample::Float(v) = sample else { return None };
            let (first, second) = (param(0, t), param(1, t));
            match function {
                FunctionName::Round => Some(float_math::round(*v, first.unwrap_or(1.0))),
                FunctionName::Clamp => clamped(*v, first?, second?),
                FunctionName::ClampMin => clamped(*v, first?, f64::INFINITY),
                FunctionName::ClampMax => clamped(*v, f64::NEG_INFINITY, first?),
                name => float_math::function(name).map(|f| f(*v)),
            }
        })
    }

    /// Maps each native histogram to a number. Unless name removal is delayed, the type and unit labels are kept.
    fn histogram_function(&mut self, call: &Call, grid: StepGrid) -> Result<Vec<StepSeries>, Error> {
        let f: fn(&Histogram) -> f64 = match call.function.id {
            FunctionName::HistogramCount => |h| h.count,
            FunctionName::HistogramSum => |h| h.sum,
            FunctionName::HistogramAvg => |h| h.sum / h.count,
            FunctionName::HistogramStdvar => native::variance,
            _ => |h| native::variance(h).sqrt(),
        };
        let input = self.vector(call.args[0], grid)?;
        let mut steps = Vec::new();
        for t in grid.iter() {
            let mut out = Vec::new();
            for mut element in value::at(&input, t) {
                let Sample::Histogram(h) = &element.sample else { continue };
                element.sample = Sample::Float(f(h));
                element.is_name_dropped = self.options.delayed_name_removal;
                if !element.is_name_dropped {
                    element.labels = element.labels.to_builder().remove(METRIC_NAME).build();
                }
                out.push(element);
            }
            steps.push((t, out));
        }
        self.collect(steps)
    }

    /// `timestamp` returns the sample's time for a selector and the step's time otherwise. Computed samples have no
    /// start timestamp.
    fn timestamps(&mut self, call: &Call, grid: StepGrid) -> Result<Vec<StepSeries>, Error> {
        let is_start = call.function.id == FunctionName::StartTimestamp;
        let ast = self.ast;
        if let Expr::Vector(vs) = ast.expr(ast.unwrap_parens(call.args[0]))
            && !vs.smoothed
        {
            return self.stored_timestamps(vs, is_start, grid);
        }
        let input = self.vector(call.args[0], grid)?;
        self.map_samples(&input, grid, |t, _| (!is_start).then_some(t as f64 / 1000.0))
    }

    fn stored_timestamps(&self, vs: &VectorSelector, is_start: bool, grid: StepGrid) -> Result<Vec<StepSeries>, Error> {
        if is_start && !self.options.use_start_timestamps {
            return Ok(Vec::new());
        }
        let mut steps = Vec::new();
        for t in grid.iter() {
            let mut out = Vec::new();
            for (from, (labels, points)) in data::select(self.data, &vs.matchers).into_iter().enumerate() {
                let selector_t = self.selector_time(&vs.shift, t);
                let Some(point) = data::newest(&points, selector_t, self.options.lookback) else { continue };
                let mut is_name_dropped = false;
                let labels = self.drop_name(labels, &mut is_name_dropped);
                let ms = if is_start { point.start } else { point.t };
                out.push(Element { labels, is_name_dropped, sample: Sample::Float(ms as f64 / 1000.0), from });
            }
            steps.push((t, out));
        }
        self.collect(steps)
    }

    /// Warns that sorting has no effect in a range query, whose result is always ordered by labels.
    pub(super) fn warn_if_range_query(&mut self, span: Span, grid: StepGrid) {
        if grid.start != grid.end {
            self.annotations.warning(span, annotations::SORT_IN_RANGE_QUERY);
        }
    }
}

fn clamped(v: f64, min: f64, max: f64) -> Option<f64> {
    // `max < min` is false if a bound is NaN, so the sample is then kept.
    if max < min { None } else { Some(float_math::max(min, float_math::min(max, v))) }
}

/// `scalar(v)`: at each step, the vector's float if it has exactly one, otherwise NaN.
fn single_float_or_nan(series: &[StepSeries], grid: StepGrid) -> BTreeMap<i64, f64> {
    let at = |t: i64| {
        let floats = series.iter().filter_map(|s| match s.samples.get(&t) {
            Some(Sample::Float(v)) => Some(*v),
            _ => None,
        });
        match floats.collect::<Vec<f64>>().as_slice() {
            [only] => *only,
            _ => f64::NAN,
        }
    };
    grid.iter().map(|t| (t, at(t))).collect()
}

/// A vector of one series without labels.
fn unlabelled(samples: StepSamples) -> Vec<StepSeries> {
    vec![StepSeries { labels: Labels::empty(), is_name_dropped: false, samples }]
}
