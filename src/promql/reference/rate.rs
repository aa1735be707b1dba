//! `rate`, `increase`, `delta`, `irate`, `idelta`, `resets`, `changes`.
//!
//! *Invariants:* a counter resets where its value decreases or its start timestamp indicates a restart. A window that
//! mixes floats and native histograms has no rate. Rates of histograms are gauges.
//!
//! *Not here:* `anchored` and `smoothed` (`extended`).

use super::annotations::{self, HistogramOperation};
use super::data::{FloatPoint, HistogramPoint, TimedSample, WindowSamples};
use super::evaluator::Evaluator;
use super::native;
use super::range_call::WindowCall;
use super::unpacked::{UnpackedHistogram, is_reset};
use super::value::Sample;
use crate::signature::FunctionName;
use metrolith_model::{Histogram, ResetHint};

/// Whether start timestamps indicate a reset between two samples: the second sample's counter started after the first
/// sample. If it started exactly at the first sample's time, that is a reset only if the first sample has a known start
/// too (delta temporality).
fn start_indicates_reset((previous_start, previous_t): (i64, i64), (start, t): (i64, i64)) -> bool {
    if start == 0 || start >= t || start < previous_t {
        return false;
    }
    let is_previous_start_known = previous_start != 0 && previous_start < previous_t;
    start > previous_t || is_previous_start_known
}

/// Whether `start` precedes the previous sample's time and differs from that sample's start.
fn start_overlaps((previous_start, previous_t): (i64, i64), start: i64) -> bool {
    start != 0 && start < previous_t && start != previous_start
}

fn is_float_reset(a: &FloatPoint, b: &FloatPoint) -> bool {
    b.v < a.v || start_indicates_reset((a.start, a.t), (b.start, b.t))
}

fn is_histogram_reset(a: &HistogramPoint, b: &HistogramPoint) -> bool {
    start_indicates_reset((a.start, a.t), (b.start, b.t)) || is_reset(&b.h, &a.h)
}

/// The first and last timestamp of a window's samples, and their number.
struct SampleTimes {
    first: i64,
    last: i64,
    count: usize,
}

impl Evaluator<'_> {
    /// `rate`, `increase` and `delta`: the increase between first and last sample, extrapolated to the window.
    pub(super) fn extrapolated_rate(&mut self, call: &WindowCall<'_>) -> Option<Sample> {
        let window = call.window;
        if window.is_mixed() {
            self.annotations.warning(call.span, annotations::floats_and_histograms(call.metric));
            return None;
        }
        if window.histograms.is_empty() { self.float_rate(call, window) } else { self.histogram_rate(call, window) }
    }

    fn float_rate(&mut self, call: &WindowCall<'_>, window: &WindowSamples) -> Option<Sample> {
        let points = &window.floats;
        let (first, last) = (points.first()?, points.last()?);
        let is_counter = call.function != FunctionName::Delta;
        let mut increase = last.v - first.v;
        if is_counter {
            if points.windows(2).any(|w| start_overlaps((w[0].start, w[0].t), w[1].start)) {
                self.annotations.warning(call.span, annotations::start_overlaps(call.metric));
            }
            for pair in points.windows(2).filter(|w| is_float_reset(&w[0], &w[1])) {
                increase += pair[0].v;
            }
        }
        let times = SampleTimes { first: first.t, last: last.t, count: points.len() };
        if is_counter && starts_inside(window, first.start, first.t) {
            // The counter was zero at its start timestamp.
            return Some(Sample::Float((increase + first.v) * factor_from_start(call, &times, first.start)));
        }
        let zero_ratio = (is_counter && increase > 0.0 && first.v >= 0.0).then(|| first.v / increase);
        Some(Sample::Float(increase * extrapolation_factor(call, &times, zero_ratio)?))
    }

    fn histogram_rate(&mut self, call: &WindowCall<'_>, window: &WindowSamples) -> Option<Sample> {
        let points = &window.histograms;
        let (first, last) = (points.first()?, points.last()?);
        let is_counter = call.function != FunctionName::Delta;
        let times = SampleTimes { first: first.t, last: last.t, count: points.len() };
        let from_start = is_counter && starts_inside(window, first.start, first.t);
        let mut increase = match points.len() {
            1 if from_start => UnpackedHistogram::of(&Histogram { schema: first.h.schema, ..empty_like(&first.h) }),
            1 => return None,
            _ => self.histogram_increase(call, points, is_counter)?,
        };
        let factor = if from_start {
            self.add_histogram(call, &mut increase, &first.h)?;
            increase.hint = if points.len() == 1 { first.h.reset_hint } else { increase.hint };
            factor_from_start(call, &times, first.start)
        } else {
            let count = increase.to_histogram().count;
            let zero_ratio = (is_counter && count > 0.0 && first.h.count >= 0.0).then(|| first.h.count / count);
            extrapolation_factor(call, &times, zero_ratio)?
        };
        increase.scale(|v| v * factor);
        Some(Sample::Histogram(increase.to_histogram().into()))
    }

    /// Returns the increase from the first to the last of at least two histograms.
    fn histogram_increase(
        &mut self,
        call: &WindowCall<'_>,
        points: &[HistogramPoint],
        is_counter: bool,
    ) -> Option<UnpackedHistogram> {
        let (first, last) = (&points[0], &points[points.len() - 1]);
        let is_gauge = |p: &HistogramPoint| p.h.reset_hint == ResetHint::Gauge;
        if is_counter && points.iter().any(is_gauge) {
            self.annotations.warning(call.span, annotations::not_a_counter(call.metric));
        }
        // After a reset at the second sample, the bucket layout of the first is irrelevant.
        let mut base = (*first.h).clone();
        if is_counter && is_histogram_reset(first, &points[1]) {
            base = empty_like(&points[1].h);
        }
        let middle = &points[1..points.len() - 1];
        let custom = |h: &Histogram| h.is_custom();
        let is_compatible =
            custom(&last.h) == custom(&base) && (!is_counter || middle.iter().all(|p| custom(&p.h) == custom(&base)));
        if !is_compatible {
            self.annotations.warning(call.span, annotations::exponential_and_custom(call.metric));
            return None;
        }
        let mut schema = last.h.schema.min(base.schema);
        if is_counter {
            schema = middle.iter().fold(schema, |min, p| min.min(p.h.schema));
        }
        let mut increase = UnpackedHistogram::of(&last.h);
        increase.coarsen(schema);
        self.subtract_histogram(call, &mut increase, &base)?;
        if is_counter {
            if points.windows(2).any(|w| start_overlaps((w[0].start, w[0].t), w[1].start)) {
                self.annotations.warning(call.span, annotations::start_overlaps(call.metric));
            }
            let mut previous = HistogramPoint { h: base.into(), ..first.clone() };
            for point in &points[1..] {
                if is_histogram_reset(&previous, point) {
                    self.add_histogram(call, &mut increase, &previous.h)?;
                }
                previous = point.clone();
            }
        } else if !is_gauge(first) || !is_gauge(last) {
            self.annotations.warning(call.span, annotations::not_a_gauge(call.metric));
        }
        increase.hint = ResetHint::Gauge;
        Some(increase)
    }

    /// Adds a histogram and records annotations. Returns `None` if it is incompatible.
    pub(super) fn add_histogram(
        &mut self,
        call: &WindowCall<'_>,
        to: &mut UnpackedHistogram,
        h: &Histogram,
    ) -> Option<()> {
        self.add_signed_histogram(call, to, h, 1.0, HistogramOperation::Addition)
    }

    pub(super) fn subtract_histogram(
        &mut self,
        call: &WindowCall<'_>,
        from: &mut UnpackedHistogram,
        h: &Histogram,
    ) -> Option<()> {
        self.add_signed_histogram(call, from, h, -1.0, HistogramOperation::Subtraction)
    }

    fn add_signed_histogram(
        &mut self,
        call: &WindowCall<'_>,
        to: &mut UnpackedHistogram,
        h: &Histogram,
        sign: f64,
        operation: HistogramOperation,
    ) -> Option<()> {
        match to.add(h, sign) {
            Ok(mismatches) if mismatches.bounds_reconciled => {
                self.annotations.info(call.span, annotations::bounds_reconciled(operation))
            }
            Ok(_) => {}
            Err(_) => {
                self.annotations.warning(call.span, annotations::exponential_and_custom(call.metric));
                return None;
            }
        }
        Some(())
    }

    /// `irate` and `idelta`: between the last two samples.
    pub(super) fn instant_rate(&mut self, call: &WindowCall<'_>) -> Option<Sample> {
        let points = call.window.points();
        let [.., a, b] = points.as_slice() else { return None };
        let is_rate = call.function == FunctionName::Irate;
        let seconds = (b.t - a.t) as f64 / 1000.0;
        let restarted = is_rate && start_indicates_reset((a.start, a.t), (b.start, b.t));
        match (&a.sample, &b.sample) {
            (Sample::Float(x), Sample::Float(y)) => {
                let from_zero = restarted || (is_rate && y < x);
                let increase = if from_zero { *y } else { y - x };
                Some(Sample::Float(if is_rate { increase / seconds } else { increase }))
            }
            (Sample::Histogram(x), Sample::Histogram(y)) => {
                let gauges = [x, y].map(|h| h.reset_hint == ResetHint::Gauge);
                if is_rate && gauges.contains(&true) {
                    self.annotations.warning(call.span, annotations::not_a_counter(call.metric));
                }
                if !is_rate && gauges.contains(&false) {
                    self.annotations.warning(call.span, annotations::not_a_gauge(call.metric));
                }
                let mut increase = UnpackedHistogram::of(y);
                if !(restarted || (is_rate && is_reset(y, x))) {
                    self.subtract_histogram(call, &mut increase, x)?;
                }
                increase.hint = ResetHint::Gauge;
                if is_rate {
                    increase.scale(|v| v / seconds);
                }
                Some(Sample::Histogram(increase.to_histogram().into()))
            }
            _ => {
                self.annotations.warning(call.span, annotations::floats_and_histograms(call.metric));
                None
            }
        }
    }

    /// `resets` and `changes`: counts transitions between adjacent samples. A change of sample type counts as both.
    pub(super) fn transitions(&mut self, call: &WindowCall<'_>) -> Option<Sample> {
        let mut points = call.window.points();
        if call.anchored {
            // The last sample at or before the window's start counts as its first sample.
            points.last().filter(|p| p.t > call.window.start)?;
            let before = points.iter().filter(|p| p.t <= call.window.start).count();
            points.drain(..before.saturating_sub(1));
        }
        let differs = |a: &TimedSample, b: &TimedSample| match (&a.sample, &b.sample, call.function) {
            (Sample::Float(x), Sample::Float(y), FunctionName::Changes) => x != y && !(x.is_nan() && y.is_nan()),
            (Sample::Histogram(x), Sample::Histogram(y), FunctionName::Changes) => !native::equal(x, y),
            (Sample::Float(x), Sample::Float(y), _) => y < x || start_indicates_reset((a.start, a.t), (b.start, b.t)),
            (Sample::Histogram(x), Sample::Histogram(y), _) => {
                start_indicates_reset((a.start, a.t), (b.start, b.t)) || is_reset(y, x)
            }
            _ => true,
        };
        let count = points.windows(2).filter(|w| differs(&w[0], &w[1])).count();
        Some(Sample::Float(count as f64))
    }
}

/// Returns an empty histogram compatible with `h`.
fn empty_like(h: &Histogram) -> Histogram {
    Histogram { schema: h.schema, custom_values: h.custom_values.clone(), ..Histogram::default() }
}

/// Whether the counter is known to have started inside the window.
fn starts_inside(window: &WindowSamples, start: i64, first: i64) -> bool {
    start != 0 && start > window.start && start < first
}

/// Returns the extrapolation factor for the increase between the first and last sample. Extrapolation extends to a
/// window edge that is less than 1.1 average sample intervals away, and otherwise by half an interval. It stops at the
/// counter's zero point, which lies `zero_ratio` times the sampled duration before the first sample.
fn extrapolation_factor(call: &WindowCall<'_>, times: &SampleTimes, zero_ratio: Option<f64>) -> Option<f64> {
    if times.count < 2 {
        return None;
    }
    let sampled_seconds = (times.last - times.first) as f64 / 1000.0;
    let average_interval = sampled_seconds / (times.count - 1) as f64;
    let threshold = average_interval * 1.1;
    let extrapolate = |gap: f64| if gap >= threshold { average_interval / 2.0 } else { gap };
    let mut to_start = extrapolate((times.first - call.window.start) as f64 / 1000.0);
    if let Some(zero_ratio) = zero_ratio {
        let to_zero = sampled_seconds * zero_ratio;
        if to_zero < to_start {
            to_start = to_zero;
        }
    }
    let to_end = extrapolate((call.window.end - times.last) as f64 / 1000.0);
    Some(per_second(call, (sampled_seconds + to_start + to_end) / sampled_seconds))
}

/// Like `extrapolation_factor`, for a counter known to have started at zero inside the window.
fn factor_from_start(call: &WindowCall<'_>, times: &SampleTimes, start: i64) -> f64 {
    let first_to_last = (times.last - times.first) as f64 / 1000.0;
    // A single sample gives no sample interval.
    let average_interval = if times.count > 1 { first_to_last / (times.count - 1) as f64 } else { 0.0 };
    let gap = (call.window.end - times.last) as f64 / 1000.0;
    let to_end = if gap >= average_interval * 1.1 { average_interval / 2.0 } else { gap };
    let sampled_seconds = (times.last - start) as f64 / 1000.0;
    per_second(call, if sampled_seconds == 0.0 { 1.0 } else { (sampled_seconds + 0.0 + to_end) / sampled_seconds })
}

/// For `rate`, divides `factor` by the range in seconds. For `increase` and `delta`, returns it unchanged.
fn per_second(call: &WindowCall<'_>, factor: f64) -> f64 {
    if call.function == FunctionName::Rate { factor / (call.range as f64 / 1000.0) } else { factor }
}
