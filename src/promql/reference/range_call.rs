//! Functions of range vectors: one series, one window at a time.
//!
//! *Invariants:* an empty window yields nothing, except in `absent_over_time`. All functions except `first_over_time`
//! and `last_over_time` drop the metric name.
//!
//! *Not here:* the individual functions (`over_time`, `rate`, `extended`, `trend`).

use super::annotations;
use super::data::WindowSamples;
use super::evaluator::{Evaluator, RangeSource};
use super::value::{self, Sample, StepSamples, StepSeries};
use crate::ast::{Call, Expr, ExprId, Shift};
use crate::exec::error::Error;
use crate::position::Span;
use crate::signature::FunctionName;
use metrolith_model::{Labels, METRIC_NAME, MatchOp, Matcher, StepGrid};

/// A function called for one window of one series.
pub(super) struct WindowCall<'a> {
    pub function: FunctionName,
    pub window: &'a WindowSamples,
    /// Values of the scalar arguments at the step.
    pub params: Vec<f64>,
    /// The window length in milliseconds.
    pub range: i64,
    /// The time of the step.
    pub t: i64,
    /// The metric name, for annotations.
    pub metric: &'a str,
    /// The position of the first argument in the query text.
    pub span: Span,
    pub anchored: bool,
    pub smoothed: bool,
}

/// The range vector of a call.
struct RangeArgument {
    sources: Vec<RangeSource>,
    shift: Shift,
    range: i64,
    /// How far before and after each window samples are read, in milliseconds.
    margins: (i64, i64),
    anchored: bool,
    smoothed: bool,
    /// The result labels for `absent_over_time`.
    absent: Labels,
}

impl Evaluator<'_> {
    /// Evaluates a call of a range-vector function.
    pub(super) fn range_call(&mut self, call: &Call, grid: StepGrid) -> Result<Vec<StepSeries>, Error> {
        let (ast, function) = (self.ast, call.function.id);
        let is_range = |id: &ExprId| matches!(ast.expr(ast.unwrap_parens(*id)), Expr::Matrix(_) | Expr::Subquery(_));
        let at = call.args.iter().position(is_range).ok_or_else(|| Error::query("BUG: no range vector"))?;
        let detects_resets = matches!(call.function.name, "rate" | "increase" | "irate" | "resets");
        let argument = self.range_argument(ast.unwrap_parens(call.args[at]), grid, detects_resets)?;
        let mut params = Vec::new();
        for id in call.args.iter().enumerate().filter(|(i, _)| *i != at).map(|(_, id)| *id) {
            params.push(self.scalar(id, grid)?);
        }
        check_modifiers(function, call.function.name, &argument)?;
        let span = ast.span(ast.unwrap_parens(call.args[0]));
        let mut out = Vec::new();
        for source in &argument.sources {
            let mut samples = StepSamples::new();
            for t in grid.iter() {
                let end = self.selector_time(&argument.shift, t);
                let window = WindowSamples::of(&source.points, end - argument.range, end, argument.margins);
                if window.is_empty() {
                    continue;
                }
                let found = self.window_call(WindowCall {
                    function,
                    window: &window,
                    params: params.iter().map(|p| p.get(&t).copied().unwrap_or(f64::NAN)).collect(),
                    range: argument.range,
                    t,
                    metric: source.labels.metric(),
                    span,
                    anchored: argument.anchored,
                    smoothed: argument.smoothed,
                })?;
                samples.extend(found.map(|sample| (t, sample)));
            }
            if !samples.is_empty() {
                self.annotate_possible_non_counter(function, &source.labels, &samples, span);
                out.push(self.range_result(function, source, samples));
            }
        }
        if function == FunctionName::AbsentOverTime {
            return Ok(absent(&out, argument.absent, grid));
        }
        if !self.options.delayed_name_removal {
            value::check_distinct(&out)?;
        }
        Ok(out)
    }

    fn range_argument(&mut self, id: ExprId, grid: StepGrid, detects_resets: bool) -> Result<RangeArgument, Error> {
        let ast = self.ast;
        match ast.expr(id) {
            Expr::Matrix(ms) => {
                let vs = ast.selector(id).ok_or_else(|| Error::query("BUG: a range selector without a selector"))?;
                Ok(RangeArgument {
                    sources: self.stored_series(vs, ast.span(ms.vector), detects_resets),
                    shift: vs.shift,
                    range: ms.range_ms,
                    margins: self.margins(vs),
                    anchored: vs.anchored,
                    smoothed: vs.smoothed,
                    absent: absent_labels(&vs.matchers),
                })
            }
            Expr::Subquery(sub) => Ok(RangeArgument {
                sources: self.subquery(sub, grid)?,
                shift: sub.shift,
                range: sub.range_ms,
                margins: (0, 0),
                anchored: false,
                smoothed: false,
                absent: Labels::empty(),
            }),
            _ => Err(Error::query("BUG: not a range vector")),
        }
    }

    fn range_result(&self, function: FunctionName, source: &RangeSource, samples: StepSamples) -> StepSeries {
        let (mut labels, mut is_name_dropped) = (source.labels.clone(), source.is_name_dropped);
        if is_name_dropped || !matches!(function, FunctionName::FirstOverTime | FunctionName::LastOverTime) {
            labels = self.drop_name(labels, &mut is_name_dropped);
        }
        StepSeries { labels, is_name_dropped, samples }
    }

    /// Adds an info annotation if `rate` or `increase` reads a metric that is not named or declared as a counter.
    fn annotate_possible_non_counter(
        &mut self,
        function: FunctionName,
        labels: &Labels,
        samples: &StepSamples,
        span: Span,
    ) {
        let metric = labels.metric();
        let is_rate = matches!(function, FunctionName::Rate | FunctionName::Increase);
        let has_float = samples.values().any(|s| matches!(s, Sample::Float(_)));
        if !is_rate || metric.is_empty() || !has_float {
            return;
        }
        if self.options.type_and_unit_labels {
            let declared = labels.get("__type__");
            if !["counter", "histogram"].contains(&declared) {
                self.annotations.info(span, annotations::possible_non_counter_label(declared, metric));
            }
        } else if !["_total", "_sum", "_count", "_bucket"].iter().any(|suffix| metric.ends_with(suffix)) {
            self.annotations.info(span, annotations::possible_non_counter_name(metric));
        }
    }

    fn window_call(&mut self, call: WindowCall<'_>) -> Result<Option<Sample>, Error> {
        use FunctionName as F;
        match call.function {
            F::Rate | F::Increase | F::Delta if call.anchored || call.smoothed => Ok(self.extended_rate(&call)),
            F::Rate | F::Increase | F::Delta => Ok(self.extrapolated_rate(&call)),
            F::Irate | F::Idelta => Ok(self.instant_rate(&call)),
            F::Resets | F::Changes => Ok(self.transitions(&call)),
            F::Deriv | F::PredictLinear | F::DoubleExponentialSmoothing => self.trend(&call),
            _ => Ok(self.over_time(&call)),
        }
    }
}

/// Rejects `anchored` and `smoothed` for functions that do not support them.
fn check_modifiers(function: FunctionName, name: &str, argument: &RangeArgument) -> Result<(), Error> {
    use FunctionName as F;
    let is_rate = matches!(function, F::Rate | F::Increase | F::Delta);
    if argument.anchored && !is_rate && !matches!(function, F::Changes | F::Resets) {
        let text = "anchored modifier can only be used with: changes, delta, increase, rate, resets - not with";
        return Err(Error::query(format!("{text} {name}")));
    }
    if argument.smoothed && !is_rate {
        let text = "smoothed modifier can only be used with: delta, increase, rate - not with";
        return Err(Error::query(format!("{text} {name}")));
    }
    Ok(())
}

/// Returns one series with the value 1 at every step where no input series has a sample.
pub(super) fn absent(series: &[StepSeries], labels: Labels, grid: StepGrid) -> Vec<StepSeries> {
    let missing = |t: &i64| !series.iter().any(|s| s.samples.contains_key(t));
    let samples: StepSamples = grid.iter().filter(missing).map(|t| (t, Sample::Float(1.0))).collect();
    if samples.is_empty() { Vec::new() } else { vec![StepSeries { labels, is_name_dropped: false, samples }] }
}

/// Returns the labels fixed by equality matchers, except the metric name. A later matcher on a label drops that label.
pub(super) fn absent_labels(matchers: &[Matcher]) -> Labels {
    let mut builder = Labels::empty().to_builder();
    let mut seen: Vec<&str> = Vec::new();
    for m in matchers.iter().filter(|m| *m.name != *METRIC_NAME) {
        if m.op == MatchOp::Equal && !seen.contains(&&*m.name) {
            builder.set(&m.name, &m.value);
            seen.push(&m.name);
        } else {
            builder.remove(&m.name);
        }
    }
    builder.build()
}
