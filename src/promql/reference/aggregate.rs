//! Aggregations that reduce each group to one series. Here a *group* is the series with equal grouping labels.
//!
//! *Invariants:* groups are ordered by their first series, and the order of their members does not matter.
//! A group's metric name is marked for removal if any member's is.
//!
//! *Not here:* aggregations that select series (`ranking`).

use super::annotations::{self, HistogramOperation};
use super::evaluator::Evaluator;
use super::exact;
use super::unpacked::UnpackedHistogram;
use super::value::{Sample, StepSamples, StepSeries};
use crate::ast::{Aggregate, AggregateOp, Expr, ExprId};
use crate::exec::error::Error;
use crate::position::Span;
use metrolith_model::{Histogram, Labels, METRIC_NAME, ResetHint, StepGrid};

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
        for (labels, members) in groups(aggregate, &input) {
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
        let (mut floats, mut histograms) = (Vec::<f64>::new(), Vec::<(&str, &Histogram)>::new());
        for s in members {
            match s.samples.get(&t) {
                Some(Sample::Float(v)) => floats.push(*v),
                Some(Sample::Histogram(h)) => histograms.push((s.labels.metric(), &**h)),
                None => {}
            }
        }
        let count = floats.len() + histograms.len();
        if count == 0 {
            return None;
        }
        match op {
            AggregateOp::Count => return Some(Sample::Float(count as f64)),
            AggregateOp::Group => return Some(Sample::Float(1.0)),
            AggregateOp::Sum | AggregateOp::Avg if !histograms.is_empty() => {
                if !floats.is_empty() {
                    self.annotations.warning(span, annotations::FLOATS_AND_HISTOGRAMS_AGGREGATED);
                    return None;
                }
                return self.histogram_aggregate(op, histograms, span);
            }
            _ => {}
        }
        if !histograms.is_empty() {
            self.annotations.info(span, annotations::ignored_in_aggregation(op.as_str()));
        }
        (!floats.is_empty()).then(|| Sample::Float(float_aggregate(op, &floats)))
    }

    /// Sums or averages the histograms of a group: first those of each layout, then the layouts, finest first.
    fn histogram_aggregate(
        &mut self,
        op: AggregateOp,
        mut named: Vec<(&str, &Histogram)>,
        span: Span,
    ) -> Option<Sample> {
        named.sort_by(|a, b| a.0.cmp(b.0));
        if let Some((metric, _)) = named.iter().find(|(_, h)| h.is_custom() != named[0].1.is_custom()) {
            self.annotations.warning(span, annotations::exponential_and_custom(metric));
            return None;
        }
        let layout = |h: &Histogram| {
            (-h.schema, h.zero_threshold.to_bits(), h.custom_values.iter().map(|v| v.to_bits()).collect::<Vec<u64>>())
        };
        let mut all: Vec<&Histogram> = named.iter().map(|(_, h)| *h).collect();
        all.sort_by_key(|h| layout(h));
        let n = all.len() as f64;
        let reduce = |values: &[f64]| if op == AggregateOp::Avg { exact::mean(values, n) } else { exact::sum(values) };
        let mut layouts =
            all.chunk_by(|a, b| layout(a) == layout(b)).map(|same| UnpackedHistogram::reduced(same, &reduce));
        let mut total = layouts.next()?;
        for next in layouts {
            if total.add(&next.to_histogram(), 1.0).ok()?.bounds_reconciled {
                self.annotations.info(span, annotations::bounds_reconciled(HistogramOperation::Aggregation));
            }
        }
        if [ResetHint::Reset, ResetHint::NotReset].iter().all(|hint| all.iter().any(|h| h.reset_hint == *hint)) {
            self.annotations.warning(span, annotations::conflicting_resets(HistogramOperation::Aggregation));
        }
        let (counts, sums): (Vec<f64>, Vec<f64>) = all.iter().map(|h| (h.count, h.sum)).unzip();
        Some(Sample::Histogram(Histogram { count: reduce(&counts), sum: reduce(&sums), ..total.to_histogram() }.into()))
    }

    /// Sums or averages the histograms of a window and records annotations. Returns `None` if they are incompatible.
    pub(super) fn sum_of_histograms(
        &mut self,
        histograms: &[(&str, &Histogram)],
        average: bool,
        span: Span,
    ) -> Option<Sample> {
        let (_, first) = histograms.first()?;
        let has = |hint| histograms.iter().any(|(_, h)| h.reset_hint == hint);
        let has_conflicting_hints = has(ResetHint::Reset) && has(ResetHint::NotReset);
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
                self.annotations.warning(span, annotations::exponential_and_custom(metric));
                return None;
            };
            were_bounds_reconciled |= mismatches.bounds_reconciled;
        }
        if were_bounds_reconciled {
            self.annotations.info(span, annotations::bounds_reconciled(HistogramOperation::Aggregation));
        }
        if has_conflicting_hints {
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
    let numbers = values.iter().copied().filter(|v| !v.is_nan());
    match op {
        AggregateOp::Avg => exact::mean(values, values.len() as f64),
        AggregateOp::Min => numbers.min_by(f64::total_cmp).unwrap_or(f64::NAN),
        AggregateOp::Max => numbers.max_by(f64::total_cmp).unwrap_or(f64::NAN),
        AggregateOp::Stdvar => exact::variance(values),
        AggregateOp::Stddev => exact::variance(values).sqrt(),
        _ => exact::sum(values),
    }
}
