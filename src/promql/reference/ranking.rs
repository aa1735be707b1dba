//! Aggregations with a parameter: `topk bottomk limitk limit_ratio quantile count_values`.
//!
//! *Invariants:* the parameter may differ from step to step. Given the same series order, `topk` breaks ties as
//! Prometheus' heap does.
//!
//! *Not here:* plain aggregations (`aggregate`).

use std::collections::BTreeMap;

use xxhash_rust::xxh64::xxh64;

use super::aggregate::{group_labels, groups};
use super::evaluator::Evaluator;
use super::value::{self, Element, Sample, StepSamples, StepSeries};
use super::{annotations, running};
use crate::ast::{Aggregate, AggregateOp, ExprId};
use crate::exec::error::Error;
use crate::position::Span;
use metrolith_model::labels::quote_bytes;
use metrolith_model::number::{format_f, format_g};
use metrolith_model::{Labels, StepGrid, histogram};

impl Evaluator<'_> {
    pub(super) fn ranking(
        &mut self,
        aggregate: &Aggregate,
        param: ExprId,
        span: Span,
        grid: StepGrid,
    ) -> Result<Vec<StepSeries>, Error> {
        if aggregate.op == AggregateOp::CountValues {
            return self.count_values(aggregate, param, grid);
        }
        let params = self.scalar(param, grid)?;
        let input = self.vector(aggregate.expr, grid)?;
        let param_span = self.ast.span(self.ast.unwrap_parens(param));
        if aggregate.op == AggregateOp::Quantile {
            return Ok(self.quantiles(aggregate, &params, param_span, &input));
        }
        if !self.check_param(aggregate.op, &params, param_span)? {
            return Ok(Vec::new());
        }
        let max_k = input.len();
        let mut steps = Vec::new();
        for (t, param) in params {
            let mut out = Vec::new();
            for (labels, _) in groups(aggregate, &input) {
                let mut members = value::at(&input, t);
                members.retain(|e| group_labels(aggregate, &e.labels) == labels);
                out.extend(self.choose(aggregate.op, members, param, max_k, span));
            }
            steps.push((t, out));
        }
        self.collect(steps)
    }

    /// Validates the parameter at every step. Returns `false` if no step can select anything.
    fn check_param(&mut self, op: AggregateOp, params: &BTreeMap<i64, f64>, span: Span) -> Result<bool, Error> {
        let any_nan = params.values().any(|v| v.is_nan());
        let max = params.values().copied().fold(f64::NEG_INFINITY, f64::max);
        let min = params.values().copied().fold(f64::INFINITY, f64::min);
        if op == AggregateOp::LimitRatio {
            if any_nan {
                return Err(Error::query("Ratio value is NaN"));
            }
            if max > 1.0 {
                self.annotations.warning(span, annotations::bad_ratio(max, 1.0));
            }
            if min < -1.0 {
                self.annotations.warning(span, annotations::bad_ratio(min, -1.0));
            }
            return Ok(max != 0.0 || min != 0.0);
        }
        if any_nan {
            return Err(Error::query("Parameter value is NaN"));
        }
        if max < 1.0 {
            return Ok(false);
        }
        if min <= i64::MIN as f64 {
            return Err(Error::query(format!("Scalar value {} underflows int64", format_g(min))));
        }
        if max >= i64::MAX as f64 {
            return Err(Error::query(format!("Scalar value {} overflows int64", format_g(max))));
        }
        Ok(true)
    }

    /// Selects the members of a group at one step.
    fn choose(&mut self, op: AggregateOp, members: Vec<Element>, param: f64, max_k: usize, span: Span) -> Vec<Element> {
        let k = (param as i64).clamp(0, max_k as i64) as usize;
        match op {
            AggregateOp::Limitk => members.into_iter().take(k).collect(),
            AggregateOp::LimitRatio => {
                let ratio = param.clamp(-1.0, 1.0);
                members.into_iter().filter(|e| is_in_ratio(ratio, &e.labels)).collect()
            }
            _ if k == 0 => Vec::new(),
            _ => {
                let best_is_greatest = op == AggregateOp::Topk;
                let mut heap = Heap { elements: Vec::new(), best_is_greatest };
                for element in members {
                    match element.sample {
                        Sample::Float(v) => heap.offer(v, element, k),
                        Sample::Histogram(_) => {
                            self.annotations.info(span, annotations::ignored_in_aggregation(op.as_str()))
                        }
                    }
                }
                heap.best_first()
            }
        }
    }

    fn quantiles(
        &mut self,
        aggregate: &Aggregate,
        params: &BTreeMap<i64, f64>,
        param_span: Span,
        input: &[StepSeries],
    ) -> Vec<StepSeries> {
        let span = self.ast.span(self.ast.unwrap_parens(aggregate.expr));
        let invalid = match params.values().any(|q| q.is_nan()) {
            true => vec![f64::NAN],
            false => {
                let max = params.values().copied().fold(0.0, f64::max);
                let min = params.values().copied().fold(1.0, f64::min);
                [(max, max > 1.0), (min, min < 0.0)]
                    .into_iter()
                    .filter(|(_, invalid)| *invalid)
                    .map(|(q, _)| q)
                    .collect()
            }
        };
        for q in invalid {
            self.annotations.warning(param_span, annotations::bad_quantile(q));
        }
        let mut out = Vec::new();
        for (labels, members) in groups(aggregate, input) {
            let mut samples = StepSamples::new();
            for (t, q) in params {
                let mut values = Vec::new();
                for sample in members.iter().filter_map(|s| s.samples.get(t)) {
                    match sample {
                        Sample::Float(v) => values.push(*v),
                        Sample::Histogram(_) => {
                            self.annotations.info(span, annotations::ignored_in_aggregation("quantile"))
                        }
                    }
                }
                if !values.is_empty() {
                    samples.insert(*t, Sample::Float(running::quantile(*q, &values)));
                }
            }
            let is_name_dropped = members.iter().any(|s| s.is_name_dropped);
            if !samples.is_empty() {
                out.push(StepSeries { labels, is_name_dropped, samples });
            }
        }
        out
    }

    /// Returns one series for each distinct value in a group, with the number of members that have that value.
    fn count_values(&mut self, aggregate: &Aggregate, param: ExprId, grid: StepGrid) -> Result<Vec<StepSeries>, Error> {
        let bytes = self.text(param, grid)?;
        let label = match std::str::from_utf8(&bytes) {
            Ok(label) if !label.is_empty() => label.to_owned(),
            _ => return Err(Error::query(format!("invalid label name {}", quote_bytes(&bytes)))),
        };
        let input = self.vector(aggregate.expr, grid)?;
        let mut by_value = aggregate.clone();
        if !aggregate.without {
            by_value.grouping.push(label.as_str().into());
        }
        let mut steps = Vec::new();
        for t in grid.iter() {
            // Labels, count, and the index of the first input series counted (`from`), which orders the result.
            let mut counts: Vec<(Labels, f64, usize)> = Vec::new();
            for element in value::at(&input, t) {
                let text = match &element.sample {
                    Sample::Float(v) => format_f(*v),
                    Sample::Histogram(h) => histogram::text(h),
                };
                let labels = group_labels(&by_value, &element.labels.to_builder().set(&label, &text).build());
                match counts.iter_mut().find(|(group, ..)| *group == labels) {
                    Some((_, count, _)) => *count += 1.0,
                    None => counts.push((labels, 1.0, element.from)),
                }
            }
            let element =
                |(labels, count, from)| Element { labels, is_name_dropped: false, sample: Sample::Float(count), from };
            steps.push((t, counts.into_iter().map(element).collect()));
        }
        self.collect(steps)
    }
}

/// The best elements so far, in a binary heap with the worst at the root.
struct Heap {
    elements: Vec<(f64, Element)>,
    best_is_greatest: bool,
}

impl Heap {
    /// Whether `a` ranks below `b`. NaN ranks below everything, itself included.
    fn is_worse(&self, a: f64, b: f64) -> bool {
        a.is_nan() || if self.best_is_greatest { a < b } else { a > b }
    }

    fn offer(&mut self, v: f64, element: Element, k: usize) {
        if self.elements.len() < k {
            self.elements.push((v, element));
            self.sift_up(self.elements.len() - 1);
            return;
        }
        let worst = self.elements[0].0;
        let is_better = if self.best_is_greatest { worst < v } else { worst > v };
        if is_better || (worst.is_nan() && !v.is_nan()) {
            self.elements[0] = (v, element);
            self.sift_down(0);
        }
    }

    fn sift_up(&mut self, at: usize) {
        let parent = at.saturating_sub(1) / 2;
        if at != parent && self.is_worse(self.elements[at].0, self.elements[parent].0) {
            self.elements.swap(at, parent);
            self.sift_up(parent);
        }
    }

    fn sift_down(&mut self, at: usize) {
        let value = |i: usize| self.elements.get(i).map(|e| e.0);
        let (Some(own), Some(left)) = (value(at), value(2 * at + 1)) else { return };
        let right_is_worse = value(2 * at + 2).is_some_and(|right| self.is_worse(right, left));
        let child = 2 * at + 1 + usize::from(right_is_worse);
        if self.is_worse(self.elements[child].0, own) {
            self.elements.swap(at, child);
            self.sift_down(child);
        }
    }

    /// Sorts best first and NaN last; ties stay in heap order.
    fn best_first(mut self) -> Vec<Element> {
        let descending = self.best_is_greatest;
        self.elements.sort_by(|(a, _), (b, _)| best_first(*a, *b, descending));
        self.elements.into_iter().map(|(_, element)| element).collect()
    }
}

/// The order of `sort_desc` (greatest first) or `sort`: NaN last either way.
pub(super) fn best_first(a: f64, b: f64, descending: bool) -> std::cmp::Ordering {
    use std::cmp::Ordering as O;
    let order = if descending { b.partial_cmp(&a) } else { a.partial_cmp(&b) };
    order.unwrap_or(match (a.is_nan(), b.is_nan()) {
        (true, false) => O::Greater,
        (false, true) => O::Less,
        _ => O::Equal,
    })
}

/// Whether `limit_ratio` keeps a series: its label hash, scaled to [0, 1], is below `ratio`, or at least `1 + ratio` if
/// the ratio is negative.
fn is_in_ratio(ratio: f64, labels: &Labels) -> bool {
    let mut bytes = Vec::new();
    for part in labels.iter().flat_map(|(name, value)| [name, value]) {
        // Prometheus' own encoding of label sets.
        match part.len() {
            len @ 0..0xff => bytes.push(len as u8),
            len => bytes.extend([0xff, len as u8, (len >> 8) as u8, (len >> 16) as u8]),
        }
        bytes.extend(part.as_bytes());
    }
    let position = xxh64(&bytes, 0) as f64 / u64::MAX as f64;
    if ratio >= 0.0 { position < ratio } else { position >= 1.0 + ratio }
}
