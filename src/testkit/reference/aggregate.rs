//! Aggregations that reduce each group to one series. Here a *group* is the series with equal grouping labels.
//!
//! *Invariants:* groups are ordered by their first series, and members are added in series order (label order for `sum`
//! and `avg`). A group's metric name is marked for removal if any member's is.
//!
//! *Not here:* aggregations that select series (`ranking`).

use super::annotations::{self, HistogramOperation};
use super::evaluator::Evaluator;
use super::running::{self, CompensatedSum};
use super::unpacked::UnpackedHistogram;
use super::value::{Sample, StepSamples, StepSeries};
use crate::model::{Histogram, Labels, METRIC_NAME, StepGrid};
use crate::promql::ast::{Aggregate, AggregateOp, Expr, ExprId};
use crate::promql::exec::error::Error;
use crate::promql::position::Span;

/// The labels of a series' group.
pub(super) fn group_labels(aggregate: &Aggregate, labels: &Labels) -> Labels {
    let is_listed = |name: &str| aggregate.grouping.iter().any(|l| **l == *name);
    let keep = |name: &str| if aggregate.without { !is_listed(name) && name != METRIC_NAME } else { is_listed(name) };
    labels.to_builder().retain(keep).build()
}

/// Returns each group with its members in series order.
pub(super) fn groups<'s>(aggregate: &Aggregate, series: &'s [StepSeries]) -> Vec<(Labels, Vec<&'s StepSeries>)> {
    let mut out: Vec<(Labels, Vec<&StepSeries>)> = Vec::new();
    for s in series {
        let labels = group_labels(aggregate, &s.labels);
        match out.iter_mut().find(|(group, _)| *group == labels) {
            Some((_, members)) => members.push(s),
            None => out.push((labels, vec![s])),
        }
    }
    out
}

/// The samples of a group at one step.
struct GroupSamples<'s> {
    floats: Vec<f64>,
    /// Histograms with their metric names.
    histograms: Vec<(&'s str, &'s Histogram)>,
    /// For each histogram, the number of floats that precede it.
    floats_before: Vec<usize>,
}

impl GroupSamples<'_> {
    /// Whether the group mixes floats and histograms. Samples after the first incompatible bucket layout are ignored.
    fn is_mixed(&self) -> bool {
        let Some((_, first)) = self.histograms.first() else { return false };
        let first_incompatible = self.histograms.iter().position(|(_, h)| h.is_custom() != first.is_custom());
        first_incompatible.map_or(self.floats.len(), |at| self.floats_before[at]) > 0
    }
}

/// The context in which native histograms are summed.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum SumContext {
    /// A group of an aggregation.
    Group,
    /// A group that also contains floats, and so yields no result.
    MixedGroup,
    /// The samples in the range of an `*_over_time` function.
    Window,
}

impl Evaluator<'_> {
    /// Evaluates an aggregation at each step.
    pub(super) fn aggregate(&mut self, id: ExprId, grid: StepGrid) -> Result<Vec<StepSeries>, Error> {
        let ast = self.ast;
        let Expr::Aggregate(aggregate) = ast.expr(id) else { return Err(Error::query("BUG: not an aggregation")) };
        if let Some(param) = aggregate.param {
            return self.ranking(aggregate, param, ast.span(id), grid);
        }
        let input = self.vector(aggregate.expr, grid)?;
        let span = ast.span(ast.unwrap_parens(aggregate.expr));
        let mut out = Vec::new();
        for (labels, mut members) in groups(aggregate, &input) {
            if matches!(aggregate.op, AggregateOp::Sum | AggregateOp::Avg) {
                // Sum in label order, so that the operand's order cannot affect rounding.
                members.sort_by(|a, b| a.labels.cmp(&b.labels));
            }
            let mut samples = StepSamples::new();
            for t in grid.iter() {
                let found = self.aggregate_step(aggregate.op, span, &members, t);
                samples.extend(found.map(|sample| (t, sample)));
            }
            let is_name_dropped = members.iter().any(|s| s.is_name_dropped);
            if !samples.is_empty() {
                out.push(StepSeries { labels, is_name_dropped, samples });
            }
        }
        Ok(out)
    }

    fn aggregate_step(&mut self, op: AggregateOp, span: Span, members: &[&StepSeries], t: i64) -> Option<Sample> {
        let mut samples = GroupSamples { floats: Vec::new(), histograms: Vec::new(), floats_before: Vec::new() };
        for s in members {
            match s.samples.get(&t) {
                Some(Sample::Float(v)) => samples.floats.push(*v),
                Some(Sample::Histogram(h)) => {
                    samples.histograms.push((s.labels.metric(), h));
                    samples.floats_before.push(samples.floats.len());
                }
                None => {}
            }
        }
        let (floats, histograms) = (&samples.floats, &samples.histograms);
        let count = floats.len() + histograms.len();
        if count == 0 {
            return None;
        }
        match op {
            AggregateOp::Count => return Some(Sample::Float(count as f64)),
            AggregateOp::Group => return Some(Sample::Float(1.0)),
            AggregateOp::Sum | AggregateOp::Avg if !histograms.is_empty() => {
                // A mixed group has no result, but summing its histograms may still produce annotations. If the group
                // starts with a float, the histograms are not summed at all.
                let context = if samples.is_mixed() { SumContext::MixedGroup } else { SumContext::Group };
                let follows_floats = samples.floats_before[0] > 0;
                let sum = (!follows_floats)
                    .then(|| self.sum_of_histograms(histograms, op == AggregateOp::Avg, context, span))
                    .flatten();
                if samples.is_mixed() {
                    self.annotations.warning(span, annotations::FLOATS_AND_HISTOGRAMS_AGGREGATED);
                    return None;
                }
                return sum;
            }
            _ => {}
        }
        if !histograms.is_empty() {
            self.annotations.info(span, annotations::ignored_in_aggregation(op.as_str()));
        }
        (!floats.is_empty()).then(|| Sample::Float(float_aggregate(op, floats)))
    }

    /// Sums or averages native histograms and records annotations. Returns `None` if they are incompatible.
    pub(super) fn sum_of_histograms(
        &mut self,
        histograms: &[(&str, &Histogram)],
        average: bool,
        context: SumContext,
        span: Span,
    ) -> Option<Sample> {
        let (_, first) = histograms.first()?;
        let has = |hint| histograms.iter().any(|(_, h)| h.reset_hint == hint);
        let has_conflicting_hints = has(crate::model::ResetHint::Reset) && has(crate::model::ResetHint::NotReset);
        let (mut sum, mut were_bounds_reconciled) = (UnpackedHistogram::of(first), false);
        let mut running_mean: Option<UnpackedHistogram> = None;
        for (i, (metric, h)) in histograms.iter().enumerate().skip(1) {
            let count = (i + 1) as f64;
            let result = match &mut running_mean {
                None => {
                    let mut next = sum.clone();
                    let result = next.add(h, 1.0);
                    if !(average && next.overflows()) {
                        sum = next;
                        result
                    } else {
                        let mut mean = sum.clone();
                        mean.scale(|v| v / (count - 1.0));
                        let result = add_to_mean(&mut mean, h, count);
                        running_mean = Some(mean);
                        result
                    }
                }
                Some(mean) => add_to_mean(mean, h, count),
            };
            let Ok(mismatches) = result else {
                if were_bounds_reconciled && context != SumContext::Window {
                    self.annotations.info(span, annotations::bounds_reconciled(HistogramOperation::Aggregation));
                }
                self.annotations.warning(span, annotations::exponential_and_custom(metric));
                return None;
            };
            were_bounds_reconciled |= mismatches.bounds_reconciled;
        }
        if were_bounds_reconciled {
            self.annotations.info(span, annotations::bounds_reconciled(HistogramOperation::Aggregation));
        }
        if has_conflicting_hints && context != SumContext::MixedGroup {
            self.annotations.warning(span, annotations::conflicting_resets(HistogramOperation::Aggregation));
        }
        if let Some(mean) = running_mean {
            return Some(Sample::Histogram(mean.to_histogram().into()));
        }
        if average {
            sum.scale(|v| v / histograms.len() as f64);
        }
        Some(Sample::Histogram(sum.to_histogram().into()))
    }
}

/// Updates a running mean with its `count`-th histogram.
fn add_to_mean(
    mean: &mut UnpackedHistogram,
    h: &Histogram,
    count: f64,
) -> Result<super::unpacked::Mismatches, super::unpacked::Incompatible> {
    mean.scale(|v| v * ((count - 1.0) / count));
    let mut part = UnpackedHistogram::of(h);
    part.scale(|v| v / count);
    mean.add(&part.to_histogram(), 1.0)
}

/// Aggregates a non-empty list of floats.
fn float_aggregate(op: AggregateOp, values: &[f64]) -> f64 {
    // Any number replaces NaN.
    let extreme = |is_better: fn(f64, f64) -> bool| {
        values.iter().skip(1).fold(values[0], |best, v| if is_better(*v, best) || best.is_nan() { *v } else { best })
    };
    match op {
        AggregateOp::Avg => running::mean(values),
        AggregateOp::Min => extreme(|v, best| v < best),
        AggregateOp::Max => extreme(|v, best| v > best),
        AggregateOp::Stdvar => variance(values),
        AggregateOp::Stddev => variance(values).sqrt(),
        _ => values[1..]
            .iter()
            .fold(CompensatedSum { value: values[0], compensation: 0.0 }, |sum, v| sum.add(*v))
            .total(),
    }
}

/// Welford's variance. Unlike `stdvar_over_time`, it uses no compensated summation.
fn variance(values: &[f64]) -> f64 {
    let (mut mean, mut squares) = (values[0], if values[0].is_finite() { 0.0 } else { f64::NAN });
    for (i, v) in values.iter().enumerate().skip(1) {
        let delta = v - mean;
        mean += delta / (i + 1) as f64;
        squares += delta * (v - mean);
    }
    squares / values.len() as f64
}
