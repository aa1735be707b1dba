//! Range vector functions, evaluated directly over sliding windows.
//!
//! *Terms:* a *kernel* computes a function's value for one window of float samples; `Edges` is the index range of those
//! samples. A *column* holds a series' results at all steps, with `ABSENT` where it has none. `notes` are annotations
//! (warnings and infos).
//!
//! *Invariants:* one call evaluates all steps of one series, without materialising a matrix. Windows without histograms
//! use only the float kernels.
//!
//! *Not here:* the kernels (`functions`), name removal (`pipeline::work`).

use std::sync::Arc;

use super::range_histogram::{self, HistogramFunction, WindowContents};
use crate::annotations::Annotations;
use crate::exec::column::{Column, Sample};
use crate::exec::control::CancelToken;
use crate::exec::error::Error;
use crate::exec::histogram_notes::start_overlap;
use crate::exec::reader::RangeSamples;
use crate::functions::histogram_hours::{OmittedHistograms, float_hours};
use crate::functions::histogram_range::{Findings, MonotonicCounter};
use crate::functions::hours::HourKernel;
use crate::functions::over_time::{Avg, Edge, Extreme, MedianDeviation, Sum, Variance};
use crate::functions::rate::{ExtendedRate, ExtrapolatedRate, InstantRate, TimelineRate, Transitions, starts_overlap};
use crate::functions::regression::{Deriv, PredictLinear, Smoothing};
use crate::functions::sliding;
use crate::functions::window::{self, ABSENT, Edges, Kernel, Points, Windows, is_absent};
use crate::plan::{RangeInput, RangeVector};
use crate::position::Span;
use crate::signature::FunctionName;
use metrolith_model::hours::Summary;
use metrolith_model::work_limit;
use metrolith_model::{Columns, Histogram, Labels, ResetHint};

/// A type-erased kernel, which costs one virtual call per series.
pub trait FloatFunction: Send {
    /// Evaluates all windows of one series into `out`, which is all [`ABSENT`]. Returns early if `stopped`.
    fn run(&mut self, points: Points<'_>, windows: &Windows, out: &mut [f64], stopped: &dyn Fn() -> bool);

    /// Prepares to evaluate the windows of one series individually.
    fn begin(&mut self, points: Points<'_>);

    /// Evaluates one non-empty window.
    fn one(&mut self, points: Points<'_>, edges: Edges, window: window::Window) -> f64;

    /// Clones the kernel for another thread.
    fn fork(&self) -> Box<dyn FloatFunction>;
}

impl<K: Kernel + Clone + Send + 'static> FloatFunction for K {
    fn run(&mut self, points: Points<'_>, windows: &Windows, out: &mut [f64], stopped: &dyn Fn() -> bool) {
        window::run_until(self, points, windows, out, stopped);
    }

    fn begin(&mut self, points: Points<'_>) {
        Kernel::begin(self, points);
    }

    fn one(&mut self, points: Points<'_>, edges: Edges, window: window::Window) -> f64 {
        self.eval(points, edges.lo, edges.hi, window)
    }

    fn fork(&self) -> Box<dyn FloatFunction> {
        Box::new(self.clone())
    }
}

impl FloatFunction for TimelineRate {
    fn run(&mut self, points: Points<'_>, windows: &Windows, out: &mut [f64], stopped: &dyn Fn() -> bool) {
        self.run_until(points, windows, out, stopped);
    }

    fn begin(&mut self, points: Points<'_>) {
        Kernel::begin(&mut self.kernel, points);
    }

    fn one(&mut self, points: Points<'_>, edges: Edges, window: window::Window) -> f64 {
        self.kernel.one(points, edges, window)
    }

    fn fork(&self) -> Box<dyn FloatFunction> {
        Box::new(self.clone())
    }
}

impl Clone for Box<dyn FloatFunction> {
    fn clone(&self) -> Self {
        (**self).fork()
    }
}

fn extended_rate(function: FunctionName, range: &RangeVector) -> ExtendedRate {
    ExtendedRate {
        counter: function != FunctionName::Delta,
        per: if function == FunctionName::Rate { range.windows.range as f64 / 1000.0 } else { 0.0 },
        smoothed: range.smoothed,
    }
}

/// A range vector function, reusable across series.
#[derive(Clone)]
pub struct RangeFunction {
    pub function: FunctionName,
    pub windows: Windows,
    /// Span of the first argument.
    pub span: Span,
    floats: Box<dyn FloatFunction>,
    histograms: HistogramFunction,
    /// Set if hourly summaries can answer the function.
    hours: Option<HourKernel>,
    /// Steps whose quantile argument is invalid, with its value.
    bad_quantiles: Vec<(usize, f64)>,
    /// Steps with an invalid smoothing factor, and those with an invalid trend factor, each with the value. They are an
    /// error only if the step's window has samples.
    bad_factors: [Vec<(usize, f64)>; 2],
    /// Only the count and sum of histograms are needed.
    pub totals: bool,
    cancel: CancelToken,
}

impl RangeFunction {
    /// Creates the function. Each of `params` is a scalar argument with one value per step.
    pub fn new(
        function: FunctionName,
        range: &RangeVector,
        span: Span,
        mut params: Vec<Vec<f64>>,
        cancel: &CancelToken,
    ) -> Result<Self, Error> {
        check_modifiers(function, range)?;
        let extended = range.anchored || range.smoothed;
        let mut param = || if params.is_empty() { Vec::new() } else { params.remove(0) };
        let (mut bad_quantiles, mut bad_factors) = (Vec::new(), [Vec::new(), Vec::new()]);
        // The steps of a subquery are computed, which costs more than the function over them.
        let is_stored = matches!(range.input, RangeInput::Stored(_));
        use FunctionName as F;
        let floats: Box<dyn FloatFunction> = match function {
            F::Rate | F::Increase | F::Delta if extended => Box::new(extended_rate(function, range)),
            F::Rate => Box::new(TimelineRate::new(ExtrapolatedRate::rate(range.windows.range))),
            F::Increase => Box::new(TimelineRate::new(ExtrapolatedRate::increase())),
            F::Delta => Box::new(TimelineRate::new(ExtrapolatedRate::delta())),
            F::Irate => Box::new(InstantRate { rate: true }),
            F::Idelta => Box::new(InstantRate { rate: false }),
            F::Resets | F::Changes => Box::new(Transitions::new(function == F::Resets, range.anchored)),
            F::SumOverTime | F::AvgOverTime if is_stored => Box::new(sliding::Sum::new(function == F::AvgOverTime)),
            F::StddevOverTime | F::StdvarOverTime if is_stored => {
                Box::new(sliding::Variance(Variance { stddev: function == F::StddevOverTime }))
            }
            F::Deriv if is_stored => Box::new(sliding::Deriv),
            F::PredictLinear if is_stored => Box::new(sliding::PredictLinear(PredictLinear { ahead: param() })),
            F::SumOverTime => Box::new(Sum),
            F::AvgOverTime => Box::new(Avg),
            F::CountOverTime => Box::new(Edge::Count),
            F::FirstOverTime => Box::new(Edge::First),
            F::LastOverTime => Box::new(Edge::Last),
            F::TsOfFirstOverTime => Box::new(Edge::FirstTime),
            F::TsOfLastOverTime => Box::new(Edge::LastTime),
            F::MaxOverTime | F::TsOfMaxOverTime => Box::new(Extreme::new(true, function == F::TsOfMaxOverTime)),
            F::MinOverTime | F::TsOfMinOverTime => Box::new(Extreme::new(false, function == F::TsOfMinOverTime)),
            F::StddevOverTime | F::StdvarOverTime => Box::new(Variance { stddev: function == F::StddevOverTime }),
            F::MadOverTime => Box::new(MedianDeviation::default()),
            F::QuantileOverTime => {
                let q = param();
                bad_quantiles = q.iter().copied().enumerate().filter(|(_, q)| !(0.0..=1.0).contains(q)).collect();
                Box::new(sliding::Quantile::new(q))
            }
            F::Deriv => Box::new(Deriv),
            F::PredictLinear => Box::new(PredictLinear { ahead: param() }),
            F::DoubleExponentialSmoothing => {
                let (smoothing, trend) = (param(), param());
                bad_factors = [invalid_factors(&smoothing), invalid_factors(&trend)];
                Box::new(Smoothing { smoothing, trend })
            }
            // `present_over_time`, and `absent_over_time`, which also needs only presence.
            _ => Box::new(Edge::Present),
        };
        let histograms = HistogramFunction::new(function, range);
        Ok(Self {
            function,
            windows: range.windows,
            span,
            floats,
            histograms,
            hours: HourKernel::new(function, range.windows.range),
            bad_quantiles,
            bad_factors,
            totals: range.totals,
            cancel: cancel.clone(),
        })
    }

    /// Declares that summaries will be cut at the edges of the windows.
    pub(crate) fn expect_cut_hours(&mut self) {
        self.hours.iter_mut().for_each(|kernel| kernel.are_hours_cut = true);
    }

    /// Evaluates one series on all steps.
    pub fn eval(
        &mut self,
        labels: &Labels,
        samples: &RangeSamples,
        out: &mut Column,
        notes: &mut Annotations,
    ) -> Result<(), Error> {
        let named_factors = self.bad_factors.iter().zip([("smoothing", "sf"), ("trend", "tf")]);
        for ((step, v), (name, symbol)) in named_factors.flat_map(|(bad, name)| bad.iter().map(move |bad| (bad, name)))
        {
            let window = self.windows.window(*step);
            let any_in_window = |ts: &[i64]| ts.iter().any(|t| *t > window.start && *t <= window.end);
            if any_in_window(&samples.ts) || any_in_window(&samples.histogram_ts) {
                return Err(Error::query(format!("invalid {name} factor. Expected: 0 < {symbol} < 1, got: {v:.6}")));
            }
        }
        out.reset(self.windows.grid.len());
        if samples.histograms.is_empty() {
            let cancel = &self.cancel;
            self.floats.run(samples.points(), &self.windows, &mut out.values, &|| cancel.check().is_err());
        } else {
            self.eval_mixed(labels, samples, out, notes);
        }
        // After cancellation the column is incomplete.
        self.cancel.check()?;
        if self.is_counter_rate() && starts_overlap(&samples.ts, &samples.starts, &samples.histogram_ts, &self.windows)
        {
            notes.warning(self.span, start_overlap(labels.metric()));
        }
        for (step, q) in &self.bad_quantiles {
            if out.has(*step) {
                let got = metrolith_model::number::format_g(*q);
                notes.warning(self.span, format!("quantile value should be between 0 and 1, got {got}"));
            }
        }
        Ok(())
    }

    /// Whether the buckets of these samples may be dropped. The hint of a gauge cannot say that one has decreased.
    #[inline]
    pub(crate) fn needs_only_totals(&self, samples: &Columns) -> bool {
        use FunctionName as F;
        let detects_resets = || matches!(self.function, F::Rate | F::Increase | F::Irate | F::Resets);
        self.totals && !(detects_resets() && samples.histograms.iter().any(|(_, h)| h.reset_hint == ResetHint::Gauge))
    }

    /// Whether [`RangeFunction::eval_monotonic`] can evaluate the function.
    #[inline]
    pub(crate) fn is_counter_rate(&self) -> bool {
        self.histograms.counter_rate().is_some()
    }

    /// Like [`RangeFunction::eval`], for a histogram counter without resets.
    pub(crate) fn eval_monotonic(
        &self,
        labels: &Labels,
        counter: MonotonicCounter<'_>,
        out: &mut Column,
        notes: &mut Annotations,
    ) -> Result<(), Error> {
        let rate = self.histograms.counter_rate().ok_or_else(|| Error::query("BUG: this function is no rate"))?;
        let (mut edges, mut found) = (Edges::default(), Findings::default());
        out.reset(self.windows.grid.len());
        for step in 0..out.values.len() {
            self.cancel.check()?;
            let window = self.windows.window(step);
            edges.advance(&counter.runs.timestamps, window.start, window.end);
            work_limit::spend(edges.hi - edges.lo);
            if edges.lo < edges.hi
                && let Some(h) = counter.rate(rate, edges, window, &mut found)
            {
                out.put(step, Sample::Histogram(h));
            }
        }
        range_histogram::note(found, labels.metric(), self.span, notes);
        Ok(())
    }

    /// Like [`RangeFunction::eval`], but uses a series' hourly summaries for the full hours of each window, and
    /// `samples` for the rest.
    pub fn eval_hours(&mut self, hours: &[Summary], samples: &RangeSamples, out: &mut Column) -> Result<(), Error> {
        let kernel =
            self.hours.as_mut().ok_or_else(|| Error::query("BUG: this function cannot be computed from hours"))?;
        out.reset(self.windows.grid.len());
        kernel.run(hours, samples.points(), &self.windows, &mut out.values);
        Ok(())
    }

    /// Like [`RangeFunction::eval_hours`], for a series that may have native histograms. `samples` must include the key
    /// samples of their hours.
    pub fn eval_rollup(
        &mut self,
        labels: &Labels,
        hours: &[Summary],
        samples: &RangeSamples,
        out: &mut Column,
        notes: &mut Annotations,
    ) -> Result<(), Error> {
        if samples.histograms.is_empty() && !hours.iter().any(Summary::has_histograms) {
            return self.eval_hours(hours, samples, out);
        }
        let of_floats = float_hours(hours, samples.points());
        self.eval_hours(&of_floats, samples, out)?;
        let omitted = OmittedHistograms::new(hours, [&samples.ts, &samples.histogram_ts], |_| 1);
        let mixed = (!of_floats.is_empty()).then(|| samples.with_ends_of(&of_floats));
        let samples = mixed.as_ref().unwrap_or(samples);
        self.histograms.begin(samples);
        let (mut floats, mut histograms) = (Edges::default(), Edges::default());
        for step in 0..out.values.len() {
            self.cancel.check()?;
            let window = self.windows.window(step);
            floats.advance(&samples.ts, window.start, window.end);
            histograms.advance(&samples.histogram_ts, window.start, window.end);
            if histograms.lo == histograms.hi {
                continue;
            }
            let float = Some(std::mem::replace(&mut out.values[step], ABSENT)).filter(|v| !is_absent(*v));
            let contents = WindowContents { samples, floats, histograms };
            let omitted = match self.hours.as_ref().is_some_and(|kernel| kernel.are_hours_cut) {
                true => omitted.between(window.start, window.end),
                false => omitted.within(window),
            };
            if let Some(sample) = self.histograms.eval_key_samples(contents, omitted as usize, float, window) {
                out.put(step, sample);
            }
        }
        self.histograms.note(labels.metric(), self.span, notes);
        Ok(())
    }

    fn eval_mixed(&mut self, labels: &Labels, samples: &RangeSamples, out: &mut Column, notes: &mut Annotations) {
        let points = samples.points();
        self.floats.begin(points);
        self.histograms.begin(samples);
        let (mut floats, mut histograms) = (Edges::default(), Edges::default());
        for step in 0..out.values.len() {
            if self.cancel.check().is_err() {
                return;
            }
            let window = self.windows.window(step);
            let (start, end) = (window.start - self.windows.before, window.end + self.windows.after);
            floats.advance(points.ts, start, end);
            histograms.advance(&samples.histogram_ts, start, end);
            work_limit::spend((floats.lo..floats.hi).len() + (histograms.lo..histograms.hi).len());
            let value = if floats.lo < floats.hi { self.floats.one(points, floats, window) } else { ABSENT };
            if histograms.lo == histograms.hi {
                out.values[step] = value;
                continue;
            }
            let float = (!is_absent(value)).then_some(value);
            let contents = WindowContents { samples, floats, histograms };
            let found = match self.histograms.extended() {
                Some(extended) => self.histograms.eval_extended(extended, contents, window, start),
                None => self.histograms.eval(contents, float, window),
            };
            if let Some(sample) = found {
                out.put(step, sample);
            }
        }
        self.histograms.note(labels.metric(), self.span, notes);
    }
}

/// Returns the samples in the only window of an instant query whose result is a range vector.
pub fn matrix(samples: &RangeSamples, range: &RangeVector) -> crate::exec::result::RangeSeries {
    let windows = &range.windows;
    let window = windows.window(0);
    let (mut floats, mut histograms) = (Edges::default(), Edges::default());
    floats.advance(&samples.ts, window.start - windows.before, window.end + windows.after);
    histograms.advance(&samples.histogram_ts, window.start, window.end);
    let pairs = |e: Edges| samples.ts[e.lo..e.hi].iter().copied().zip(samples.vs[e.lo..e.hi].iter().copied());
    let histogram = |i: usize| (samples.histogram_ts[i], Arc::<Histogram>::clone(&samples.histograms[i]));
    let mut floats: Vec<(i64, f64)> = pairs(floats).collect();
    if range.anchored || range.smoothed {
        floats = extend(&floats, window, range.smoothed);
    }
    let histograms = (histograms.lo..histograms.hi).map(histogram).collect();
    crate::exec::result::RangeSeries { labels: Labels::empty(), floats, histograms }
}

/// Adds samples at both edges of the window, as defined by `anchored` and `smoothed`.
fn extend(points: &[(i64, f64)], window: window::Window, smoothed: bool) -> Vec<(i64, f64)> {
    use crate::functions::rate::interpolate;
    let Some(mut last) = points.len().checked_sub(1) else { return Vec::new() };
    let mut first = points[..last].partition_point(|p| p.0 <= window.start).saturating_sub(1);
    if smoothed {
        last = points[..last].partition_point(|p| p.0 < window.end);
    }
    if points[last].0 <= window.start {
        return Vec::new();
    }
    let left = if smoothed && points[first].0 < window.start {
        interpolate(points[first], points[first + 1], window.start, false)
    } else {
        points[first].1
    };
    let right = if smoothed && last > 0 && points[last].0 > window.end {
        interpolate(points[last - 1], points[last], window.end, false)
    } else {
        points[last].1
    };
    first += usize::from(points[first].0 <= window.start);
    let end = last + usize::from(points[last].0 < window.end);
    let mut out = vec![(window.start, left)];
    out.extend_from_slice(points.get(first..end).unwrap_or_default());
    out.push((window.end, right));
    out
}

fn check_modifiers(function: FunctionName, range: &RangeVector) -> Result<(), Error> {
    use FunctionName as F;
    let name = crate::signature::FUNCTIONS[function as usize].name;
    let supports_smoothed = matches!(function, F::Delta | F::Increase | F::Rate);
    if range.anchored && !supports_smoothed && !matches!(function, F::Changes | F::Resets) {
        let allowed = "changes, delta, increase, rate, resets";
        return Err(Error::query(format!("anchored modifier can only be used with: {allowed} - not with {name}")));
    }
    if range.smoothed && !supports_smoothed {
        return Err(Error::query(format!(
            "smoothed modifier can only be used with: delta, increase, rate - not with {name}"
        )));
    }
    Ok(())
}

/// The steps on which a factor is not strictly between 0 and 1, each with the factor.
fn invalid_factors(values: &[f64]) -> Vec<(usize, f64)> {
    values.iter().copied().enumerate().filter(|(_, v)| *v <= 0.0 || *v >= 1.0).collect()
}
