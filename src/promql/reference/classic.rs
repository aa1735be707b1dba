//! `histogram_quantile(s)` and `histogram_fraction`, over native and classic histograms.
//!
//! *Invariants:* bucket series form one histogram if their labels other than `le` are equal. If a native and a classic
//! histogram have the same labels, both are ignored.
//!
//! *Not here:* the arithmetic for native histograms (`native`).

use super::evaluator::Evaluator;
use super::value::{self, Element, Sample, StepSeries};
use super::{annotations, native};
use crate::annotations::ForcedMonotonicity;
use crate::ast::Call;
use crate::exec::error::Error;
use crate::position::Span;
use crate::signature::FunctionName;
use metrolith_model::{Histogram, Labels, StepGrid};

/// A classic bucket: upper bound and cumulative count.
#[derive(Debug, Clone, Copy)]
struct CumulativeBucket {
    upper: f64,
    count: f64,
}

/// The histograms of a vector at one step.
#[derive(Default)]
struct StepHistograms {
    native: Vec<(Labels, std::sync::Arc<Histogram>)>,
    classic: Vec<(Labels, Vec<CumulativeBucket>)>,
}

impl Evaluator<'_> {
    /// `histogram_quantile(q, v)` and `histogram_quantiles(v, label, q, …)`.
    pub(super) fn histogram_quantiles(&mut self, call: &Call, grid: StepGrid) -> Result<Vec<StepSeries>, Error> {
        let is_multi_quantile = call.function.id == FunctionName::HistogramQuantiles;
        let (vector, first) = if is_multi_quantile { (call.args[0], 2) } else { (call.args[1], 0) };
        let last = if is_multi_quantile { call.args.len() } else { 1 };
        let label = match is_multi_quantile {
            true => Some(String::from_utf8_lossy(&self.text(call.args[1], grid)?).into_owned()),
            false => None,
        };
        let mut quantiles = Vec::new();
        // Arguments are evaluated left to right, and only `histogram_quantiles` takes the vector first.
        let mut input = None;
        if is_multi_quantile {
            input = Some(self.vector(vector, grid)?);
        }
        for id in &call.args[first..last] {
            let span = self.ast.span(self.ast.unwrap_parens(*id));
            quantiles.push((self.scalar(*id, grid)?, span));
        }
        let input = match input {
            Some(input) => input,
            None => self.vector(vector, grid)?,
        };
        let span = self.ast.span(self.ast.unwrap_parens(vector));
        let mut steps = Vec::new();
        for t in grid.iter() {
            let qs: Vec<(f64, Span)> = quantiles.iter().filter_map(|(q, span)| Some((*q.get(&t)?, *span))).collect();
            for (q, span) in qs.iter().filter(|(q, _)| !(0.0..=1.0).contains(q)) {
                self.annotations.warning(*span, annotations::bad_quantile(*q));
            }
            let histograms = self.histograms(value::at(&input, t), span);
            let mut out = Vec::new();
            for (q, _) in qs {
                for (from, (labels, v)) in self.quantiles_of(&histograms, q, t, span).into_iter().enumerate() {
                    let mut is_name_dropped = false;
                    let labels = self.drop_name(labels, &mut is_name_dropped);
                    let labels = match &label {
                        Some(label) => labels.to_builder().set(label, &format_open_metrics(q)).build(),
                        None => labels,
                    };
                    out.push(Element { labels, is_name_dropped, sample: Sample::Float(v), from });
                }
            }
            steps.push((t, out));
        }
        self.collect(steps)
    }

    fn quantiles_of(&mut self, histograms: &StepHistograms, q: f64, t: i64, span: Span) -> Vec<(Labels, f64)> {
        let mut out = Vec::new();
        for (labels, h) in &histograms.native {
            let (v, annotation) = native::quantile(q, h, self.annotation_metric(labels));
            annotation.into_iter().for_each(|text| self.annotations.info(span, text));
            out.push((labels.clone(), v));
        }
        for (labels, buckets) in &histograms.classic {
            let (v, fix) = classic_quantile(q, buckets.clone());
            if let Some((bounds, max_diff)) = fix {
                let found = ForcedMonotonicity { steps: (t, t), buckets: bounds, max_diff, samples: 1 };
                let text = annotations::forced_monotonicity(self.annotation_metric(labels));
                self.annotations.forced_monotonicity(span, text, found);
            }
            out.push((labels.clone(), v));
        }
        out
    }

    /// `histogram_fraction(lower, upper, v)`.
    pub(super) fn histogram_fraction(&mut self, call: &Call, grid: StepGrid) -> Result<Vec<StepSeries>, Error> {
        let (lower, upper) = (self.scalar(call.args[0], grid)?, self.scalar(call.args[1], grid)?);
        let input = self.vector(call.args[2], grid)?;
        let span = self.ast.span(self.ast.unwrap_parens(call.args[2]));
        let mut steps = Vec::new();
        for ((t, lower), upper) in lower.into_iter().zip(upper.into_values()) {
            let histograms = self.histograms(value::at(&input, t), span);
            let mut found = Vec::new();
            for (labels, h) in histograms.native {
                let (v, annotation) = native::fraction(lower, upper, &h, self.annotation_metric(&labels));
                annotation.into_iter().for_each(|text| self.annotations.info(span, text));
                found.push((labels, v));
            }
            for (labels, buckets) in histograms.classic {
                found.push((labels, classic_fraction(lower, upper, buckets)));
            }
            let element = |(from, (labels, v)): (usize, (Labels, f64))| {
                let mut is_name_dropped = false;
                let labels = self.drop_name(labels, &mut is_name_dropped);
                Element { labels, is_name_dropped, sample: Sample::Float(v), from }
            };
            let out = found.into_iter().enumerate().map(element).collect();
            steps.push((t, out));
        }
        self.collect(steps)
    }

    /// Returns the metric name for annotations; empty unless name removal is delayed.
    fn annotation_metric<'l>(&self, labels: &'l Labels) -> &'l str {
        if self.options.delayed_name_removal { labels.metric() } else { "" }
    }

    fn histograms(&mut self, elements: Vec<Element>, span: Span) -> StepHistograms {
        let mut out = StepHistograms::default();
        for Element { labels, sample, .. } in elements {
            let count = match sample {
                Sample::Histogram(h) => {
                    out.native.push((labels, h));
                    continue;
                }
                Sample::Float(count) => count,
            };
            let le = labels.get("le");
            let Ok(upper) = le.parse::<f64>() else {
                self.annotations.warning(span, annotations::bad_bucket_label(le, self.annotation_metric(&labels)));
                continue;
            };
            let bucket = CumulativeBucket { upper, count };
            let labels = labels.to_builder().remove("le").build();
            match out.classic.iter_mut().find(|(existing, _)| *existing == labels) {
                Some((_, buckets)) => buckets.push(bucket),
                None => out.classic.push((labels, vec![bucket])),
            }
        }
        let conflicting: Vec<Labels> =
            out.native.iter().map(|(l, _)| l).filter(|l| out.classic.iter().any(|(c, _)| c == *l)).cloned().collect();
        for labels in conflicting {
            self.annotations.warning(span, annotations::classic_and_native(self.annotation_metric(&labels)));
            out.native.retain(|(l, _)| *l != labels);
            out.classic.retain(|(l, _)| *l != labels);
        }
        out
    }
}

/// Sorts buckets and merges those with equal bounds. Returns `None` without a `+Inf` bucket.
fn coalesce_buckets(mut buckets: Vec<CumulativeBucket>) -> Option<Vec<CumulativeBucket>> {
    buckets.sort_by(|a, b| a.upper.partial_cmp(&b.upper).unwrap_or(std::cmp::Ordering::Equal));
    let mut out: Vec<CumulativeBucket> = Vec::new();
    for b in buckets {
        match out.last_mut() {
            Some(last) if last.upper == b.upper => last.count += b.count,
            _ => out.push(b),
        }
    }
    out.last().is_some_and(|b| b.upper == f64::INFINITY).then_some(out)
}

/// Whether two counts differ by rounding only.
fn nearly_equal(a: f64, b: f64) -> bool {
    let (difference, sum) = ((a - b).abs(), a.abs() + b.abs());
    if a == 0.0 || b == 0.0 || sum < f64::MIN_POSITIVE {
        return difference < 1e-12 * f64::MIN_POSITIVE;
    }
    difference / sum.min(f64::MAX) < 1e-12
}

/// The upper bounds of the lowest and highest corrected bucket, and the largest correction of a count.
type MonotonicityFix = ((f64, f64), f64);

/// Raises each count to at least its predecessor. Rounding differences are not reported.
fn force_monotonicity(buckets: &mut [CumulativeBucket]) -> Option<MonotonicityFix> {
    let mut previous_count = buckets[0].count;
    let mut fix: Option<MonotonicityFix> = None;
    for b in &mut buckets[1..] {
        if b.count == previous_count {
            continue;
        }
        if nearly_equal(previous_count, b.count) {
            b.count = previous_count;
        } else if b.count < previous_count {
            let ((lowest, _), max_diff) = fix.unwrap_or(((b.upper, b.upper), 0.0));
            fix = Some(((lowest, b.upper), max_diff.max(previous_count - b.count)));
            b.count = previous_count;
        } else {
            previous_count = b.count;
        }
    }
    fix
}

fn classic_quantile(q: f64, buckets: Vec<CumulativeBucket>) -> (f64, Option<MonotonicityFix>) {
    if q.is_nan() {
        return (f64::NAN, None);
    }
    if !(0.0..=1.0).contains(&q) {
        return (if q < 0.0 { f64::NEG_INFINITY } else { f64::INFINITY }, None);
    }
    let Some(mut buckets) = coalesce_buckets(buckets) else { return (f64::NAN, None) };
    let fix = force_monotonicity(&mut buckets);
    let observations = buckets[buckets.len() - 1].count;
    if buckets.len() < 2 || observations == 0.0 {
        return (f64::NAN, fix);
    }
    let rank = q * observations;
    let finite = &buckets[..buckets.len() - 1];
    let Some(at) = finite.iter().position(|b| b.count >= rank) else {
        // The rank falls in the `+Inf` bucket, whose lower bound is the best estimate.
        return (finite[finite.len() - 1].upper, fix);
    };
    let end = finite[at].upper;
    let v = match at.checked_sub(1).map(|previous| finite[previous]) {
        Some(previous) => {
            previous.upper + (end - previous.upper) * ((rank - previous.count) / (finite[at].count - previous.count))
        }
        // In the lowest bucket, return the upper bound if it is not positive; otherwise interpolate from zero.
        None if end <= 0.0 => end,
        None => 0.0 + (end - 0.0) * (rank / finite[at].count),
    };
    (v, fix)
}

fn classic_fraction(lower: f64, upper: f64, buckets: Vec<CumulativeBucket>) -> f64 {
    let Some(buckets) = coalesce_buckets(buckets) else { return f64::NAN };
    let count = buckets[buckets.len() - 1].count;
    if count == 0.0 || lower.is_nan() || upper.is_nan() {
        return f64::NAN;
    }
    if lower >= upper {
        return 0.0;
    }
    let rank = |v: f64| classic_rank(v, &buckets).filter(|rank| *rank <= count || rank.is_nan()).unwrap_or(count);
    (rank(upper) - rank(lower)) / count
}

/// Returns the number of observations below `v`, or `None` if `v` is above all buckets.
fn classic_rank(v: f64, buckets: &[CumulativeBucket]) -> Option<f64> {
    let mut rank = 0.0;
    let mut lower = if buckets[0].upper <= 0.0 { f64::NEG_INFINITY } else { 0.0 };
    for b in buckets {
        if lower >= v {
            return Some(rank);
        }
        if b.upper > v {
            // A bucket from `-Inf` cannot be interpolated and counts in full. A bucket up to `+Inf` adds nothing,
            // because the division yields zero.
            let is_bounded = lower != f64::NEG_INFINITY;
            return Some(if is_bounded { rank + (b.count - rank) * (v - lower) / (b.upper - lower) } else { b.count });
        }
        rank = b.count;
        lower = b.upper;
    }
    None
}

/// Formats a float as an OpenMetrics label value.
fn format_open_metrics(v: f64) -> String {
    let text = metrolith_model::number::format_g(v);
    let is_whole = text.chars().all(|c| c.is_ascii_digit() || c == '-');
    if is_whole { format!("{text}.0") } else { text }
}
