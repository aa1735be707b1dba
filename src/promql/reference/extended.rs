//! The PromQL modifiers `anchored` and `smoothed`, with which a window also uses samples beyond its edges.
//!
//! *Invariants:* `anchored` uses the last sample at or before the window's start as the left edge; `smoothed`
//! interpolates both edges linearly. Nothing is extrapolated: without a sample beyond an edge, the nearest sample
//! inside is used.
//!
//! *Not here:* plain windows (`rate`).

use super::annotations::{self, HistogramOperation};
use super::data::{FloatPoint, HistogramPoint, TimedSample, WindowSamples};
use super::evaluator::Evaluator;
use super::range_call::WindowCall;
use super::unpacked::{UnpackedHistogram, is_reset};
use super::value::Sample;
use crate::exec::error::Error;
use crate::position::Span;
use crate::signature::FunctionName;
use metrolith_model::{Histogram, ResetHint};

/// Interpolates linearly at `t`. A counter that decreased is assumed to have restarted from zero.
fn interpolate(a: &FloatPoint, b: &FloatPoint, t: i64, is_counter: bool) -> f64 {
    let from = if is_counter && b.v < a.v { 0.0 } else { a.v };
    from + (b.v - from) * (t - a.t) as f64 / (b.t - a.t) as f64
}

/// Scales all counts and the sum by `fraction`. Keeps empty buckets, which `UnpackedHistogram` would drop.
fn scale_by(h: &Histogram, fraction: f64) -> Histogram {
    let part = |counts: &[f64]| counts.iter().map(|v| v * fraction).collect();
    Histogram {
        integer: false,
        zero_count: h.zero_count * fraction,
        count: h.count * fraction,
        sum: h.sum * fraction,
        positive: part(&h.positive),
        negative: part(&h.negative),
        ..h.clone()
    }
}

/// Returns the indexes of the samples at or just beyond the window's edges; `None` if no sample applies.
fn edge_indexes(times: &[i64], window: &WindowSamples, smoothed: bool) -> Option<(usize, usize)> {
    let newest = times.len().checked_sub(1)?;
    let first = times[..newest].iter().filter(|t| **t <= window.start).count().saturating_sub(1);
    let last = if smoothed { times[..newest].iter().filter(|t| **t < window.end).count() } else { newest };
    let nothing_after_start = times[last] <= window.start;
    let nothing_before_end = smoothed && times[first] > window.end;
    (!nothing_after_start && !nothing_before_end).then_some((first, last))
}

/// Returns the float values at both edges of the window.
fn edge_values(
    points: &[FloatPoint],
    window: &WindowSamples,
    (first, last): (usize, usize),
    smoothed: bool,
    is_counter: bool,
) -> (f64, f64) {
    let left = match smoothed && points[first].t < window.start {
        true => interpolate(&points[first], &points[first + 1], window.start, is_counter),
        false => points[first].v,
    };
    let right = match smoothed && last > 0 && points[last].t > window.end {
        true => interpolate(&points[last - 1], &points[last], window.end, is_counter),
        false => points[last].v,
    };
    (left, right)
}

/// Returns the floats inside the window, plus a sample at each of its edges.
pub(super) fn with_edges(window: &WindowSamples, smoothed: bool) -> Vec<FloatPoint> {
    let times: Vec<i64> = window.floats.iter().map(|p| p.t).collect();
    let Some(edges) = edge_indexes(&times, window, smoothed) else { return Vec::new() };
    let (left, right) = edge_values(&window.floats, window, edges, smoothed, false);
    let edge = |t, v| FloatPoint { t, start: 0, v };
    let inside = window.floats.iter().filter(|p| p.t > window.start && p.t < window.end).copied();
    [edge(window.start, left)].into_iter().chain(inside).chain([edge(window.end, right)]).collect()
}

impl Evaluator<'_> {
    /// `rate`, `increase` and `delta` of an anchored or smoothed range vector.
    pub(super) fn extended_rate(&mut self, call: &WindowCall<'_>) -> Option<Sample> {
        let window = call.window;
        if window.is_mixed() {
            self.annotations.warning(call.span, annotations::floats_and_histograms(call.metric));
            return None;
        }
        if !window.histograms.is_empty() {
            return self.extended_histogram_rate(call);
        }
        let times: Vec<i64> = window.floats.iter().map(|p| p.t).collect();
        let edges = edge_indexes(&times, window, call.smoothed)?;
        let is_counter = call.function != FunctionName::Delta;
        let (left, right) = edge_values(&window.floats, window, edges, call.smoothed, is_counter);
        let mut increase = right - left;
        if is_counter {
            let inside = window.floats.iter().filter(|p| p.t > window.start && p.t < window.end).map(|p| p.v);
            let mut correction = 0.0;
            let mut previous = left;
            for v in inside.chain([right]) {
                if v < previous {
                    correction += previous;
                }
                previous = v;
            }
            increase += correction;
        }
        let seconds = call.range as f64 / 1000.0;
        Some(Sample::Float(if call.function == FunctionName::Rate { increase / seconds } else { increase }))
    }

    fn extended_histogram_rate(&mut self, call: &WindowCall<'_>) -> Option<Sample> {
        let (window, points) = (call.window, &call.window.histograms);
        let times: Vec<i64> = points.iter().map(|p| p.t).collect();
        let (first, last) = edge_indexes(&times, window, call.smoothed)?;
        let is_counter = call.function != FunctionName::Delta;
        let used = &points[first..=last];
        if used.iter().any(|p| p.h.is_custom() != used[0].h.is_custom()) {
            self.annotations.warning(call.span, annotations::exponential_and_custom(call.metric));
            return None;
        }
        let is_gauge = |h: &Histogram| h.reset_hint == ResetHint::Gauge;
        if is_counter && used.iter().any(|p| is_gauge(&p.h)) {
            self.annotations.warning(call.span, annotations::not_a_counter(call.metric));
        }
        let left = match call.smoothed && points[first].t < window.start {
            true => self.interpolate_histogram(call, &points[first], &points[first + 1], window.start, is_counter)?,
            false => (*points[first].h).clone(),
        };
        let right = match call.smoothed && last > 0 && points[last].t > window.end {
            true => self.interpolate_histogram(call, &points[last - 1], &points[last], window.end, is_counter)?,
            false => (*points[last].h).clone(),
        };
        if !is_counter && [&left, &right].iter().any(|h| !is_gauge(h)) {
            self.annotations.warning(call.span, annotations::not_a_gauge(call.metric));
        }
        let mut increase = UnpackedHistogram::of(&right);
        self.subtract_histogram(call, &mut increase, &left)?;
        if is_counter {
            self.add_reset_corrections(call, &mut increase, (first, last), &left, &right)?;
        }
        if call.function == FunctionName::Rate {
            increase.scale(|v| v / (call.range as f64 / 1000.0));
        }
        increase.hint = ResetHint::Gauge;
        Some(Sample::Histogram(increase.to_histogram().into()))
    }

    /// Adds back the counts lost to resets between the edges.
    fn add_reset_corrections(
        &mut self,
        call: &WindowCall<'_>,
        increase: &mut UnpackedHistogram,
        (first, last): (usize, usize),
        left: &Histogram,
        right: &Histogram,
    ) -> Option<()> {
        let points = &call.window.histograms;
        let (mut previous, mut next) = (left, first + 1);
        let is_left_interpolated = call.smoothed && points[first].t < call.window.start;
        if is_left_interpolated && is_reset(&points[first + 1].h, &points[first].h) {
            // The interpolated left edge already accounts for that reset.
            (previous, next) = (&points[first + 1].h, first + 2);
        }
        if next > last {
            return Some(());
        }
        // The right edge replaces the last sample.
        let mut correction: Option<UnpackedHistogram> = None;
        for h in points[next..last].iter().map(|p| &*p.h).chain([right]) {
            if is_reset(h, previous) {
                match &mut correction {
                    None => correction = Some(UnpackedHistogram::of(previous)),
                    Some(correction) => self.add_histogram(call, correction, previous)?,
                }
            }
            previous = h;
        }
        match correction {
            Some(correction) => self.add_histogram(call, increase, &correction.to_histogram()),
            None => Some(()),
        }
    }

    fn interpolate_histogram(
        &mut self,
        call: &WindowCall<'_>,
        a: &HistogramPoint,
        b: &HistogramPoint,
        t: i64,
        is_counter: bool,
    ) -> Option<Histogram> {
        self.histogram_at(a, b, t, is_counter, call.metric, call.span)
    }

    /// Interpolates between two histograms at `t`. Warns and returns `None` if they are incompatible.
    fn histogram_at(
        &mut self,
        a: &HistogramPoint,
        b: &HistogramPoint,
        t: i64,
        is_counter: bool,
        metric: &str,
        span: Span,
    ) -> Option<Histogram> {
        if t == a.t || t == b.t {
            return Some(if t == a.t { (*a.h).clone() } else { (*b.h).clone() });
        }
        if a.h.is_custom() != b.h.is_custom() {
            self.annotations.warning(span, annotations::exponential_and_custom(metric));
            return None;
        }
        let fraction = (t - a.t) as f64 / (b.t - a.t) as f64;
        if is_counter && is_reset(&b.h, &a.h) {
            return Some(scale_by(&b.h, fraction));
        }
        // Compute `(b - a) * fraction + a`.
        let mut out = UnpackedHistogram::of(&b.h);
        for (sign, operation) in [(-1.0, HistogramOperation::Subtraction), (1.0, HistogramOperation::Addition)] {
            match out.add(&a.h, sign) {
                Ok(mismatches) if mismatches.bounds_reconciled => {
                    self.annotations.info(span, annotations::bounds_reconciled(operation))
                }
                Ok(_) => {}
                Err(_) => {
                    self.annotations.warning(span, annotations::exponential_and_custom(metric));
                    return None;
                }
            }
            if sign < 0.0 {
                out.scale(|v| v * fraction);
            }
        }
        Some(out.to_histogram())
    }

    /// Evaluates a smoothed instant vector selector at `t`.
    pub(super) fn smoothed_sample(
        &mut self,
        metric: &str,
        points: &[TimedSample],
        t: i64,
        span: Span,
    ) -> Result<Option<Sample>, Error> {
        let lookback = self.options.lookback;
        let window = WindowSamples::of(points, t - lookback, t + lookback, (0, 0));
        if window.is_mixed() {
            self.annotations.warning(span, annotations::floats_and_histograms(metric));
            return Ok(None);
        }
        if !window.histograms.is_empty() {
            let before = window.histograms.iter().rfind(|p| p.t <= t);
            let after = window.histograms.iter().find(|p| p.t >= t);
            return Ok(match (before, after) {
                (Some(a), Some(b)) => {
                    // Interpolate as a gauge if either end is a gauge.
                    let is_counter = [a, b].iter().all(|p| p.h.reset_hint != ResetHint::Gauge);
                    self.histogram_at(a, b, t, is_counter, metric, span).map(|h| Sample::Histogram(h.into()))
                }
                (Some(a), None) => Some(Sample::Histogram(a.h.clone())),
                (None, _) => None,
            });
        }
        let before = window.floats.iter().rfind(|p| p.t <= t);
        let after = window.floats.iter().find(|p| p.t >= t);
        Ok(match (before, after) {
            (Some(a), _) if a.t == t => Some(Sample::Float(a.v)),
            (Some(a), Some(b)) => Some(Sample::Float(interpolate(a, b, t, false))),
            (Some(a), None) => Some(Sample::Float(a.v)),
            (None, _) => None,
        })
    }
}
