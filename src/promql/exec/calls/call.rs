//! Functions that are not evaluated series by series: those of an entire instant vector, or of no vector.
//!
//! *Terms:* a *column* holds a series' values at all steps (the *grid*), with `ABSENT` where it has none. `notes` are
//! annotations (warnings and infos). Metric names are removed at once, by each function, or *delayed* until the end of
//! the query; `dropped` marks a series whose name is still to be removed.
//!
//! *Invariants:* arguments are in call order and already type-checked. Output is charged to the budget, and
//! cancellation is checked for every series.
//!
//! *Not here:* per-series functions (`pipeline::stage`, `calls::range`), the `info` function (`calls::info`).

use super::classic::{VectorHistograms, with_metric};
use super::relabel::{self, Relabeling};
use crate::annotations::Annotations;
use crate::exec::column::{Column, ScalarColumn, Series, Value, Vector};
use crate::exec::control::Budget;
use crate::exec::error::Error;
use crate::exec::labels::{KeyIndex, drop_reserved, merge_equal};
use crate::exec::sort::sorted;
use crate::exec::work::NameRemoval;
use crate::functions::quantile::nan_first;
use crate::functions::window::{ABSENT, is_absent};
use crate::functions::{label, math, time};
use crate::position::Span;
use crate::signature::FunctionName;
use metrolith_model::histogram::{NanObservations, fraction, quantile};
use metrolith_model::number::format_g;
use metrolith_model::{Labels, StepGrid};

/// A function call with evaluated arguments.
pub struct EvaluatedCall {
    pub function: FunctionName,
    pub args: Vec<Value>,
    /// One span per argument.
    pub spans: Vec<Span>,
    pub span: Span,
    pub grid: StepGrid,
    /// The grid is a single instant, so the order of series can be significant.
    pub instant: bool,
    pub removal: NameRemoval,
}

/// Whether the function reuses its input columns for its result.
pub fn works_in_place(function: FunctionName) -> bool {
    use FunctionName as F;
    matches!(function, F::Sort | F::SortDesc | F::SortByLabel | F::SortByLabelDesc | F::LabelReplace | F::LabelJoin)
}

impl EvaluatedCall {
    pub fn eval(mut self, notes: &mut Annotations, budget: &mut Budget) -> Result<Value, Error> {
        use FunctionName as F;
        match self.function {
            F::Scalar => Ok(Value::Scalar(scalar(&self.vector(0)?, self.grid.len()))),
            F::Vector => {
                budget.check_fits(8 * self.grid.len())?;
                let values = self.scalar(0)?.to_vec(self.grid.len());
                Ok(one_series(values))
            }
            F::MinOf | F::MaxOf => {
                budget.check_fits(8 * self.grid.len())?;
                let (a, b) = (self.scalar(0)?, self.scalar(1)?);
                let f = if self.function == F::MaxOf { math::go_max } else { math::go_min };
                let steps = (0..self.grid.len()).map(|s| f(a.at(s), b.at(s)));
                Ok(Value::Scalar(ScalarColumn::Steps(steps.collect())))
            }
            F::Sort | F::SortDesc | F::SortByLabel | F::SortByLabelDesc => self.sort(notes, budget),
            F::LabelReplace | F::LabelJoin => self.relabel(budget),
            F::HistogramQuantile => self.histogram_quantile(notes, budget),
            F::HistogramQuantiles => self.histogram_quantiles(notes, budget),
            F::HistogramFraction => self.histogram_fraction(notes, budget),
            name => match time::calendar(name) {
                Some(f) => Ok(one_series(self.grid.iter().map(|t| f(t.div_euclid(1000) as f64)).collect())),
                None => Err(Error::query(format!("function {name:?} is not implemented"))),
            },
        }
    }

    fn take(&mut self, i: usize) -> Value {
        std::mem::replace(&mut self.args[i], Value::Text(Box::default()))
    }

    fn vector(&mut self, i: usize) -> Result<Vector, Error> {
        match self.take(i) {
            Value::Vector(v) => Ok(v),
            _ => Err(Error::query("BUG: argument is not an instant vector")),
        }
    }

    fn scalar(&mut self, i: usize) -> Result<ScalarColumn, Error> {
        match self.take(i) {
            Value::Scalar(v) => Ok(v),
            _ => Err(Error::query("BUG: argument is not a scalar")),
        }
    }

    fn text(&self, i: usize, error_prefix: &str) -> Result<String, Error> {
        relabel::text(&self.args[i], error_prefix)
    }

    fn sort(&mut self, notes: &mut Annotations, budget: &mut Budget) -> Result<Value, Error> {
        let Vector { mut series, .. } = self.vector(0)?;
        series.iter().try_for_each(|s| budget.hold(0, s.bytes()))?;
        if !self.instant {
            let text = "sort is ineffective for range queries since results are always ordered by labels";
            notes.warning(self.span, text);
        }
        let descending = matches!(self.function, FunctionName::SortDesc | FunctionName::SortByLabelDesc);
        if matches!(self.function, FunctionName::Sort | FunctionName::SortDesc) {
            for s in &mut series {
                s.column.histograms.clear();
            }
            series.retain(|s| !s.column.is_empty());
            if self.instant {
                // NaN sorts last in both directions.
                let key = |s: &Series| if descending { s.column.values[0] } else { -s.column.values[0] };
                series = sorted(series, |a, b| nan_first(&key(b), &key(a)), budget)?;
            }
            return Ok(Value::Vector(Vector { series, ordered: true }));
        }
        let mut names = Vec::new();
        for i in 1..self.args.len() {
            names.push(self.text(i, "invalid label name in sort_by_label()")?);
        }
        let compare = |a: &Series, b: &Series| {
            let order = label::compare_by(&a.labels, &b.labels, &names);
            if descending { order.reverse() } else { order }
        };
        series = sorted(series, compare, budget)?;
        Ok(Value::Vector(Vector { series, ordered: true }))
    }

    fn relabel(&mut self, budget: &mut Budget) -> Result<Value, Error> {
        let Vector { mut series, ordered } = self.vector(0)?;
        let mut function = Relabeling::new(self.function, &self.args[1..])?;
        for s in &mut series {
            budget.check()?;
            function.apply(s)?;
            budget.hold(0, s.bytes())?;
        }
        Ok(Value::Vector(Vector { series: merge_equal(series, budget)?, ordered }))
    }

    fn histograms(
        &mut self,
        i: usize,
        notes: &mut Annotations,
        budget: &mut Budget,
    ) -> Result<VectorHistograms, Error> {
        let vector = self.vector(i)?;
        let show_metric_names = self.removal == NameRemoval::Delayed;
        VectorHistograms::of(vector.series, self.spans[i], show_metric_names, notes, budget)
    }

    /// The metric name for annotations; empty unless name removal is delayed.
    fn metric<'a>(&self, labels: &'a Labels) -> &'a str {
        if self.removal == NameRemoval::Delayed { labels.metric() } else { "" }
    }

    fn warn_of_invalid_quantiles(&self, q: &ScalarColumn, i: usize, notes: &mut Annotations) {
        for step in 0..self.grid.len() {
            let q = q.at(step);
            if !(0.0..=1.0).contains(&q) {
                let text = format!("quantile value should be between 0 and 1, got {}", format_g(q));
                notes.warning(self.spans[i], text);
            }
        }
    }

    fn histogram_quantile(mut self, notes: &mut Annotations, budget: &mut Budget) -> Result<Value, Error> {
        let q = self.scalar(0)?;
        self.warn_of_invalid_quantiles(&q, 0, notes);
        let histograms = self.histograms(1, notes, budget)?;
        let series = self.quantiles(&histograms, &q, self.spans[1], notes, budget)?;
        self.finish(series, budget)
    }

    fn quantiles(
        &self,
        histograms: &VectorHistograms,
        q: &ScalarColumn,
        span: Span,
        notes: &mut Annotations,
        budget: &mut Budget,
    ) -> Result<Vec<Series>, Error> {
        let mut out = Vec::new();
        for native in &histograms.native {
            budget.check()?;
            let labels = histograms.labels(native);
            let (mut is_nan, mut is_skewed) = (false, false);
            let column = histograms.map_native(native, |step, h| {
                let (value, nan_effect) = quantile(q.at(step), h);
                is_nan |= nan_effect == Some(NanObservations::Result);
                is_skewed |= nan_effect == Some(NanObservations::Skew);
                value
            });
            let text = "input to histogram_quantile has NaN observations, result is";
            for (_, result) in [(is_nan, "NaN"), (is_skewed, "skewed higher")].iter().filter(|(found, _)| *found) {
                notes.info(span, with_metric(format!("{text} {result}"), self.metric(labels)));
            }
            push_series(&mut out, labels, column, budget)?;
        }
        for classic in &histograms.classic {
            budget.check()?;
            let metric = self.metric(&classic.labels);
            let step_time = |step: usize| self.grid.at(step);
            let column = histograms.quantile(classic, |step| q.at(step), step_time, (span, metric), notes);
            push_series(&mut out, &classic.labels, column, budget)?;
        }
        Ok(out)
    }

    fn histogram_quantiles(mut self, notes: &mut Annotations, budget: &mut Budget) -> Result<Value, Error> {
        let label = self.text(1, "invalid label name in histogram_quantiles()")?;
        let mut qs = Vec::new();
        for i in 2..self.args.len() {
            let q = self.scalar(i)?;
            self.warn_of_invalid_quantiles(&q, i, notes);
            qs.push(q);
        }
        let histograms = self.histograms(0, notes, budget)?;
        let (mut out, mut index) = (Vec::<Series>::new(), KeyIndex::default());
        for q in &qs {
            for s in self.quantiles(&histograms, q, self.spans[0], notes, budget)? {
                // The quantile, and therefore the label value, can vary by step.
                for (step, v) in s.column.values.iter().enumerate().filter(|(_, v)| !is_absent(**v)) {
                    let value = open_metrics_float(q.at(step));
                    let labels = s.labels.to_builder().set(&label, &value).build();
                    let (at, is_new) = index.number(labels.canonical(), budget)?;
                    if is_new {
                        push_series(&mut out, &labels, Column::absent(self.grid.len()), budget)?;
                    }
                    if !is_absent(out[at].column.values[step]) {
                        return Err(Error::same_labels());
                    }
                    out[at].column.values[step] = *v;
                }
            }
        }
        self.finish(out, budget)
    }

    fn histogram_fraction(mut self, notes: &mut Annotations, budget: &mut Budget) -> Result<Value, Error> {
        let (lower, upper) = (self.scalar(0)?, self.scalar(1)?);
        let histograms = self.histograms(2, notes, budget)?;
        let mut out = Vec::new();
        for native in &histograms.native {
            budget.check()?;
            let (labels, mut any_has_nan) = (histograms.labels(native), false);
            let column = histograms.map_native(native, |step, h| {
                let (value, has_nan) = fraction(lower.at(step), upper.at(step), h);
                any_has_nan |= has_nan;
                value
            });
            if any_has_nan {
                let text = "input to histogram_fraction has NaN observations, which are excluded from all fractions";
                notes.info(self.spans[2], with_metric(text.to_owned(), self.metric(labels)));
            }
            push_series(&mut out, labels, column, budget)?;
        }
        for classic in &histograms.classic {
            budget.check()?;
            let bounds = |step: usize| (lower.at(step), upper.at(step));
            let column = histograms.fraction(classic, bounds, self.spans[2], notes);
            push_series(&mut out, &classic.labels, column, budget)?;
        }
        self.finish(out, budget)
    }

    /// Drops empty series and, unless name removal is delayed, removes the labels for metric name, type and unit.
    fn finish(&self, mut series: Vec<Series>, budget: &mut Budget) -> Result<Value, Error> {
        series.retain(|s| !s.column.is_empty());
        if self.removal == NameRemoval::AtOnce {
            for s in &mut series {
                s.labels = drop_reserved(&s.labels);
            }
            series = merge_equal(series, budget)?;
        }
        Ok(Value::Vector(series.into()))
    }
}

/// Appends a series marked for name removal and charges it to the budget.
fn push_series(out: &mut Vec<Series>, labels: &Labels, column: Column, budget: &mut Budget) -> Result<(), Error> {
    let series = Series { labels: labels.clone(), dropped: true, column };
    budget.hold(0, series.bytes())?;
    out.push(series);
    Ok(())
}

/// A vector of one series without labels.
fn one_series(values: Vec<f64>) -> Value {
    let column = Column { values, histograms: Vec::new() };
    Value::Vector(vec![Series { labels: Labels::empty(), dropped: false, column }].into())
}

/// `scalar(v)`: the only float of each step, or NaN.
fn scalar(vector: &Vector, steps: usize) -> ScalarColumn {
    let mut out = vec![ABSENT; steps];
    for s in &vector.series {
        for (value, v) in out.iter_mut().zip(&s.column.values).filter(|(_, v)| !is_absent(**v)) {
            *value = if is_absent(*value) { *v } else { f64::NAN };
        }
    }
    out.iter_mut().filter(|v| is_absent(**v)).for_each(|v| *v = f64::NAN);
    ScalarColumn::Steps(out)
}

/// `absent(v)`: 1 on the steps without any sample.
pub fn absent(series: &[Series], labels: &Labels, steps: usize) -> Value {
    let mut values = vec![1.0; steps];
    for s in series {
        for (step, v) in values.iter_mut().enumerate() {
            if s.column.has(step) {
                *v = ABSENT;
            }
        }
    }
    if values.iter().all(|v| is_absent(*v)) {
        return Value::Vector(Vector::default());
    }
    let column = Column { values, histograms: Vec::new() };
    Value::Vector(vec![Series { labels: labels.clone(), dropped: false, column }].into())
}

/// A float as OpenMetrics writes label values: always with a point or an exponent.
fn open_metrics_float(v: f64) -> String {
    let text = format_g(v);
    let is_integer = !text.contains(['.', 'e', 'N', 'I']);
    if is_integer { format!("{text}.0") } else { text }
}
