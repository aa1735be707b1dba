//! Range vector functions over windows that contain native histograms, possibly mixed with floats.
//!
//! *Terms:* a *window* is the range of one step. *Notes* are the query's annotations (warnings and infos).
//!
//! *Invariants:* annotations match those of Prometheus. A finding (a reason for an annotation) is reported once per
//! series, not once per window.
//!
//! *Not here:* the histogram kernels (`functions::histogram_range`), float-only windows (`calls::range`).

use std::sync::Arc;

use crate::annotations::Annotations;
use crate::exec::column::Sample;
use crate::exec::histogram_notes as wording;
use crate::exec::reader::RangeSamples;
use crate::functions::histogram_extended::ExtendedHistogramRate;
use crate::functions::histogram_range::{Counter, Finding, Findings, MixedTransitions, Rate, instant, total};
use crate::functions::window::{Edges, Window};
use crate::plan::RangeVector;
use crate::position::Span;
use crate::signature::FunctionName;
use metrolith_model::labels::Quoted;

/// The samples in one window.
#[derive(Clone, Copy)]
pub struct WindowContents<'a> {
    /// All samples of the series.
    pub samples: &'a RangeSamples,
    /// Index range of the window's floats.
    pub floats: Edges,
    /// Index range of the window's histograms; never empty.
    pub histograms: Edges,
}

/// A range vector function for windows with histograms.
#[derive(Debug, Clone)]
pub struct HistogramFunction {
    function: FunctionName,
    rate: Rate,
    /// Set for `anchored` and `smoothed` selectors.
    extended: Option<ExtendedHistogramRate>,
    /// The counter resets of the current series.
    counter: Counter,
    /// The resets or changes of the current series, across its floats and histograms.
    transitions: MixedTransitions,
    /// Findings for the current series.
    found: Findings,
}

impl HistogramFunction {
    pub fn new(function: FunctionName, range: &RangeVector) -> Self {
        // `per` is the number of seconds to divide by; 0 means no division.
        let per = if function == FunctionName::Rate { range.windows.range as f64 / 1000.0 } else { 0.0 };
        let counter = function != FunctionName::Delta;
        let extended = ExtendedHistogramRate { counter, per, smoothed: range.smoothed };
        Self {
            function,
            rate: Rate { counter, per },
            extended: (range.anchored || range.smoothed).then_some(extended),
            counter: Counter::default(),
            transitions: MixedTransitions::default(),
            found: Findings::default(),
        }
    }

    /// Prepares for the windows of a series.
    pub fn begin(&mut self, samples: &RangeSamples) {
        use FunctionName as F;
        self.found = Findings::default();
        match self.function {
            F::Rate | F::Increase => {
                let mut points = samples.histogram_points();
                if self.extended.is_some() {
                    points.starts = &[];
                }
                self.counter.scan(points);
            }
            F::Resets | F::Changes => {
                let resets = self.function == F::Resets;
                self.transitions.scan(resets, samples.points(), samples.histogram_points());
            }
            _ => {}
        }
    }

    /// Evaluates one window of an `anchored` or `smoothed` selector, using only samples after `lookback_start`.
    pub fn eval_extended(
        &mut self,
        extended: ExtendedHistogramRate,
        contents: WindowContents<'_>,
        window: Window,
        lookback_start: i64,
    ) -> Option<Sample> {
        let WindowContents { samples, floats, histograms } = contents;
        if matches!(self.function, FunctionName::Resets | FunctionName::Changes) {
            return self.transitions.count_anchored(lookback_start, window.start, window.end).map(Sample::Float);
        }
        // Any float in the window or its lookback makes the window mixed, even if the rate would not use that float.
        if floats.lo < floats.hi {
            self.found.add(Finding::MixedFloats);
            return None;
        }
        let (points, edges) = (samples.histogram_points(), (histograms.lo, histograms.hi));
        let difference = extended.eval(&self.counter, points, edges, window, &mut self.found)?;
        Some(Sample::Histogram(Arc::new(difference)))
    }

    /// The kernel, if the function is `rate` or `increase` of a plain selector.
    pub(super) fn counter_rate(&self) -> Option<Rate> {
        let is_rate = matches!(self.function, FunctionName::Rate | FunctionName::Increase);
        (is_rate && self.extended.is_none()).then_some(self.rate)
    }

    /// Returns `Some` for `anchored` and `smoothed` selectors.
    pub fn extended(&self) -> Option<ExtendedHistogramRate> {
        self.extended
    }

    /// Evaluates one window; `float` is the function's result over the floats alone.
    pub fn eval(&mut self, contents: WindowContents<'_>, float: Option<f64>, window: Window) -> Option<Sample> {
        use FunctionName as F;
        let WindowContents { samples, floats, histograms } = contents;
        let has_floats = floats.lo < floats.hi;
        let histogram = |h| Sample::Histogram(Arc::new(h));
        match self.function {
            F::CountOverTime => Some(Sample::Float((floats.hi - floats.lo + histograms.hi - histograms.lo) as f64)),
            F::PresentOverTime | F::AbsentOverTime => Some(Sample::Float(1.0)),
            F::FirstOverTime | F::LastOverTime | F::TsOfFirstOverTime | F::TsOfLastOverTime => {
                Some(self.edge(contents, has_floats))
            }
            F::Resets | F::Changes => Some(Sample::Float(self.transitions.count(window.start, window.end))),
            F::Irate | F::Idelta => self.instant(contents, float),
            F::Rate | F::Increase | F::Delta | F::SumOverTime | F::AvgOverTime if has_floats => {
                self.found.add(Finding::MixedFloats);
                None
            }
            F::Rate | F::Increase | F::Delta => {
                let (points, edges) = (samples.histogram_points(), (histograms.lo, histograms.hi));
                let steady = self.rate.eval_steady(&self.counter, points, histograms, window).map(Sample::Histogram);
                steady.or_else(|| self.rate.eval(&self.counter, points, edges, window, &mut self.found).map(histogram))
            }
            F::SumOverTime | F::AvgOverTime => {
                let hs = &samples.histograms[histograms.lo..histograms.hi];
                total(self.function == F::SumOverTime, hs, &mut self.found).map(histogram)
            }
            // The remaining functions ignore histograms.
            _ => {
                self.found.add_if(has_floats, Finding::IgnoredHistograms);
                float.map(Sample::Float)
            }
        }
    }

    /// Like [`HistogramFunction::eval`], for a window of which a rollup has `omitted` this many histograms. Of the
    /// window's floats, `contents` needs only the first and the last.
    pub(super) fn eval_key_samples(
        &mut self,
        contents: WindowContents<'_>,
        omitted: usize,
        float: Option<f64>,
        window: Window,
    ) -> Option<Sample> {
        use FunctionName as F;
        let WindowContents { samples, floats, histograms: Edges { lo, hi } } = contents;
        match self.function {
            F::CountOverTime => Some(Sample::Float(float.unwrap_or(0.0) + (hi - lo + omitted) as f64)),
            F::Rate | F::Increase | F::Delta if floats.lo == floats.hi => {
                let (points, found) = (samples.histogram_points(), &mut self.found);
                let rate = self.rate.eval_key_samples(&self.counter, points, (lo, hi), omitted, window, found)?;
                Some(Sample::Histogram(Arc::new(rate)))
            }
            _ => self.eval(contents, float, window),
        }
    }

    /// The first or last sample, or its time.
    fn edge(&self, contents: WindowContents<'_>, has_floats: bool) -> Sample {
        use FunctionName as F;
        let WindowContents { samples, floats, histograms } = contents;
        let is_first = matches!(self.function, F::FirstOverTime | F::TsOfFirstOverTime);
        let at = |e: Edges| if is_first { e.lo } else { e.hi - 1 };
        let (h, f) = (at(histograms), has_floats.then(|| at(floats)));
        let t = samples.histogram_ts[h];
        let float = f.filter(|f| if is_first { samples.ts[*f] < t } else { samples.ts[*f] > t });
        match (self.function, float) {
            (F::FirstOverTime | F::LastOverTime, Some(f)) => Sample::Float(samples.vs[f]),
            (F::FirstOverTime | F::LastOverTime, None) => Sample::Histogram(Arc::clone(&samples.histograms[h])),
            (_, f) => Sample::Float(f.map_or(t, |f| samples.ts[f]) as f64 / 1000.0),
        }
    }

    /// `irate` and `idelta` of the last two samples.
    fn instant(&mut self, contents: WindowContents<'_>, float: Option<f64>) -> Option<Sample> {
        let WindowContents { samples, floats, histograms } = contents;
        // Timestamps of the two newest samples of each type. `None` compares as older than any timestamp.
        let nth_newest = |ts: &[i64], e: Edges, n: usize| (e.hi - e.lo >= n).then(|| ts[e.hi - n]);
        let (f1, f2) = (nth_newest(&samples.ts, floats, 1), nth_newest(&samples.ts, floats, 2));
        let (h1, h2) =
            (nth_newest(&samples.histogram_ts, histograms, 1), nth_newest(&samples.histogram_ts, histograms, 2));
        if f2 > h1 {
            return float.map(Sample::Float);
        }
        if h2 > f1 {
            let rate = self.function == FunctionName::Irate;
            let found = instant(rate, samples.histogram_points(), histograms.hi - 1, &mut self.found);
            return found.map(|h| Sample::Histogram(Arc::new(h)));
        }
        self.found.add_if(f1.is_some(), Finding::MixedFloats);
        None
    }

    /// Adds annotations for the current series' findings.
    pub fn note(&self, metric: &str, span: Span, notes: &mut Annotations) {
        note(self.found, metric, span, notes);
    }
}

/// Converts the findings for a series into annotations.
pub fn note(found: Findings, metric: &str, span: Span, notes: &mut Annotations) {
    use Finding as F;
    if found.is_empty() {
        return;
    }
    let warnings = [
        (F::NotCounter, format!("this native histogram metric is not a counter: {}", Quoted(metric))),
        (F::NotGauge, format!("this native histogram metric is not a gauge: {}", Quoted(metric))),
        (F::MixedSchemas, wording::mixed_schemas(metric)),
        (F::MixedFloats, format!("encountered a mix of histograms and floats for metric name {}", Quoted(metric))),
        (F::ConflictingResets, wording::conflicting_resets("aggregation")),
        (F::StartOverlap, wording::start_overlap(metric)),
    ];
    let ignored = "ignored histograms in a range containing both floats and histograms for metric name";
    let infos = [
        (F::IgnoredHistograms, format!("{ignored} {}", Quoted(metric))),
        (F::ReconciledAddition, wording::reconciled_bounds("addition")),
        (F::ReconciledSubtraction, wording::reconciled_bounds("subtraction")),
        (F::ReconciledAggregation, wording::reconciled_bounds("aggregation")),
    ];
    warnings.into_iter().filter(|(f, _)| found.has(*f)).for_each(|(_, text)| notes.warning(span, text));
    infos.into_iter().filter(|(f, _)| found.has(*f)).for_each(|(_, text)| notes.info(span, text));
}
