//! Range function kernels for native histograms: rates, sums, means, resets and changes.
//!
//! *Invariants:* except for `irate`, resets and changes between adjacent samples are detected once per series, not per
//! window. A window's result depends only on its samples and bounds.
//!
//! *Not here:* floats (`rate`, `over_time`), annotation texts (`exec::range_histogram`), arithmetic
//! (`model::histogram`).

mod monotonic;
mod steady;

use std::sync::Arc;

pub(crate) use self::monotonic::MonotonicCounter;
use super::rate::{is_start_overlap, is_start_reset};
use super::window::{Points, Window};
use metrolith_model::histogram::accumulator::AdditionFlags;
use metrolith_model::histogram::{Accumulator, Compensated, HistogramMean, detect_reset, divided, same};
use metrolith_model::{Histogram, ResetHint};

/// Native histograms of one series: no stale markers, no floats.
#[derive(Debug, Clone, Copy)]
pub struct HistogramPoints<'a> {
    /// Timestamps in milliseconds, strictly increasing.
    pub ts: &'a [i64],
    pub hs: &'a [Arc<Histogram>],
    /// Start timestamps (0 if unset); empty if the series has none.
    pub starts: &'a [i64],
}

impl HistogramPoints<'_> {
    /// Whether a counter reset occurred between samples `i - 1` and `i`.
    pub fn is_reset(&self, i: usize) -> bool {
        let (ts, starts) = (self.ts, self.starts);
        let is_reset_by_start = !starts.is_empty() && is_start_reset(starts[i - 1], ts[i - 1], starts[i], ts[i]);
        is_reset_by_start || detect_reset(&self.hs[i], &self.hs[i - 1])
    }

    /// Whether the start timestamp of sample `i` overlaps the previous sample.
    fn is_overlap(&self, i: usize) -> bool {
        !self.starts.is_empty() && is_start_overlap(self.starts[i - 1], self.ts[i - 1], self.starts[i])
    }
}

/// A condition that is reported as an annotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Finding {
    /// A counter function was applied to a gauge.
    NotCounter,
    /// A gauge function was applied to a counter.
    NotGauge,
    /// Exponential and custom buckets: no result.
    MixedSchemas,
    /// Floats and histograms: no result.
    MixedFloats,
    /// Floats and histograms: the histograms were ignored.
    IgnoredHistograms,
    /// Custom bounds were reconciled while adding.
    ReconciledAddition,
    /// Custom bounds were reconciled while subtracting.
    ReconciledSubtraction,
    /// Custom bounds were reconciled while aggregating.
    ReconciledAggregation,
    /// The inputs have both `Reset` and `NotReset` hints.
    ConflictingResets,
    /// A sample's start timestamp overlaps the previous sample.
    StartOverlap,
}

/// A set of [`Finding`]s.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Findings(u16);

impl Findings {
    pub fn add(&mut self, finding: Finding) {
        self.0 |= 1 << finding as u16;
    }

    pub fn add_if(&mut self, condition: bool, finding: Finding) {
        if condition {
            self.add(finding);
        }
    }

    pub fn merge(&mut self, other: Self) {
        self.0 |= other.0;
    }

    pub fn has(self, finding: Finding) -> bool {
        self.0 & (1 << finding as u16) != 0
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }
}

/// The reset hints seen among summed histograms.
#[derive(Debug, Clone, Copy, Default)]
pub struct HintsSeen {
    reset: bool,
    not_reset: bool,
}

impl HintsSeen {
    pub fn record(&mut self, hint: ResetHint) {
        self.reset |= hint == ResetHint::Reset;
        self.not_reset |= hint == ResetHint::NotReset;
    }

    /// Whether both `Reset` and `NotReset` were seen.
    pub fn conflict(self) -> bool {
        self.reset && self.not_reset
    }
}

/// The resets of a histogram counter, and other per-series data that rates need.
#[derive(Debug, Clone, Default)]
pub struct Counter {
    /// Indexes of samples that follow a counter reset.
    resets: Vec<u32>,
    /// Indexes of samples whose start timestamp overlaps the previous sample.
    overlaps: Vec<u32>,
    /// Some histogram is a gauge or differs in schema from the first.
    has_gauge_or_schema_change: bool,
}

impl Counter {
    /// Scans a series, replacing the previous state.
    pub fn scan(&mut self, points: HistogramPoints<'_>) {
        self.resets.clear();
        self.overlaps.clear();
        self.resets.extend((1..points.hs.len()).filter(|i| points.is_reset(*i)).map(|i| i as u32));
        self.overlaps.extend((1..points.hs.len()).filter(|i| points.is_overlap(*i)).map(|i| i as u32));
        let schema = points.hs.first().map(|h| h.schema);
        self.has_gauge_or_schema_change =
            points.hs.iter().any(|h| h.reset_hint == ResetHint::Gauge || Some(h.schema) != schema);
    }

    /// Indexes of the resets strictly between `lo` and `hi`.
    pub(super) fn within(&self, lo: usize, hi: usize) -> impl Iterator<Item = usize> {
        within(&self.resets, lo, hi)
    }
}

/// The sorted indexes in `at` that lie strictly between `lo` and `hi`.
fn within(at: &[u32], lo: usize, hi: usize) -> impl Iterator<Item = usize> {
    let from = at.partition_point(|i| *i as usize <= lo);
    at[from..].iter().map(|i| *i as usize).take_while(move |i| *i < hi)
}

/// `rate`, `increase` and `delta`.
#[derive(Debug, Clone, Copy)]
pub struct Rate {
    /// Whether to correct for counter resets.
    pub counter: bool,
    /// The range in seconds for `rate`, which divides by it; 0 for `increase` and `delta`, which do not.
    pub per: f64,
}

impl Rate {
    /// Evaluates the window with samples `lo..hi`. `counter` must have scanned the series.
    pub fn eval(
        self,
        counter: &Counter,
        points: HistogramPoints<'_>,
        edges: (usize, usize),
        window: Window,
        found: &mut Findings,
    ) -> Option<Histogram> {
        self.eval_key_samples(counter, points, edges, 0, window, found)
    }

    /// Like [`Rate::eval`], for a window of which a rollup has `omitted` this many samples.
    pub(crate) fn eval_key_samples(
        self,
        counter: &Counter,
        points: HistogramPoints<'_>,
        (lo, hi): (usize, usize),
        omitted: usize,
        window: Window,
        found: &mut Findings,
    ) -> Option<Histogram> {
        let (first, n) = (&points.hs[lo], hi - lo);
        // If the counter started inside the window, it was zero at that time.
        let start = if self.counter && !points.starts.is_empty() { points.starts[lo] } else { 0 };
        let from_start = start != 0 && start > window.start && start < points.ts[lo];
        if n < 2 && !from_start {
            return None;
        }
        let mut window_findings = Findings::default();
        let outcome = match n {
            1 => Ok(Accumulator::of(first)),
            _ => self.difference(counter, points, lo, hi, &mut window_findings).and_then(|mut difference| {
                if from_start {
                    add(&mut difference, first, 1.0, &mut window_findings).map_err(|_| MixedSchemas::AtEdges)?;
                }
                Ok(difference)
            }),
        };
        let mut difference = match outcome {
            Ok(difference) => difference,
            Err(mixed) => {
                // Keep the other findings only if the first and last samples mix exponential and custom buckets.
                if mixed == MixedSchemas::AtEdges {
                    found.merge(window_findings);
                }
                found.add(Finding::MixedSchemas);
                return None;
            }
        };
        found.merge(window_findings);
        let interval = SampledInterval { first_t: points.ts[lo], last_t: points.ts[hi - 1], gaps: n - 1 + omitted };
        let start = from_start.then_some(start);
        let factor = self.factor(interval, start, window, (first.count, difference.count()));
        difference.map(|v| v * factor);
        let reset_hint = if n == 1 { first.reset_hint } else { ResetHint::Gauge };
        Some(Histogram { reset_hint, ..difference.finish() })
    }

    /// Last sample minus first, corrected for resets.
    fn difference(
        self,
        counter: &Counter,
        points: HistogramPoints<'_>,
        lo: usize,
        hi: usize,
        found: &mut Findings,
    ) -> Result<Accumulator<f64>, MixedSchemas> {
        let (first, last) = (&points.hs[lo], &points.hs[hi - 1]);
        let gauges = [first, last].map(|h| h.reset_hint == ResetHint::Gauge);
        found.add_if(self.counter && gauges.contains(&true), Finding::NotCounter);
        // If a reset lies between the first two samples, replace the first with zero in the second's bucket layout.
        let second = &points.hs[lo + 1];
        let second_is_reset = self.counter && counter.within(lo, lo + 2).next().is_some();
        let empty =
            Histogram { schema: second.schema, custom_values: second.custom_values.clone(), ..Histogram::default() };
        let base = if second_is_reset { &empty } else { &**first };
        let mut out = Accumulator::of(last);
        if last.is_custom() != base.is_custom() {
            return Err(MixedSchemas::AtEdges);
        }
        // Lower the resolution before subtracting, so that zero buckets are reconciled at the result's resolution.
        out.reduce_to(base.schema);
        if self.counter && counter.has_gauge_or_schema_change {
            for h in &points.hs[lo + 1..hi - 1] {
                found.add_if(h.reset_hint == ResetHint::Gauge, Finding::NotCounter);
                if h.is_custom() != base.is_custom() {
                    return Err(MixedSchemas::Inside);
                }
                out.reduce_to(h.schema);
            }
        }
        add(&mut out, base, -1.0, found)?;
        if self.counter {
            for i in counter.within(lo + 1, hi) {
                add(&mut out, &points.hs[i - 1], 1.0, found)?;
            }
            found.add_if(within(&counter.overlaps, lo, hi).next().is_some(), Finding::StartOverlap);
        } else {
            found.add_if(gauges.contains(&false), Finding::NotGauge);
        }
        Ok(out)
    }

    /// The factor that extrapolates the difference towards the window's edges, divided by `per` if set. `start` is the
    /// counter's start timestamp, if it lies in the window. `counts` are the observation counts of the first sample and
    /// of the difference.
    fn factor(self, interval: SampledInterval, start: Option<i64>, window: Window, counts: (f64, f64)) -> f64 {
        let seconds = |ms: i64| ms as f64 / 1000.0;
        let mut to_start = seconds(interval.first_t - window.start);
        let mut to_end = seconds(window.end - interval.last_t);
        let mut sampled = seconds(interval.last_t - interval.first_t);
        let average = if interval.gaps == 0 { 0.0 } else { sampled / interval.gaps as f64 };
        let threshold = average * 1.1;
        if let Some(start) = start {
            (to_start, sampled) = (0.0, seconds(interval.last_t - start));
        } else {
            if to_start >= threshold {
                to_start = average / 2.0;
            }
            let (first, difference) = counts;
            if self.counter && difference > 0.0 && first >= 0.0 {
                to_start = to_start.min(sampled * (first / difference));
            }
        }
        if to_end >= threshold {
            to_end = average / 2.0;
        }
        let factor = (sampled + to_start + to_end) / sampled;
        if self.per != 0.0 { factor / self.per } else { factor }
    }
}

/// Where in a window exponential and custom buckets were mixed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MixedSchemas {
    /// In the first and last samples; other findings are still reported.
    AtEdges,
    /// Elsewhere; other findings are suppressed.
    Inside,
}

/// A window's first and last sample times in milliseconds, and the number of intervals between them.
#[derive(Clone, Copy)]
struct SampledInterval {
    first_t: i64,
    last_t: i64,
    gaps: usize,
}

/// Adds `sign` times `h`. Conflicting reset hints are ignored, because callers detect resets themselves.
pub(super) fn add(
    to: &mut Accumulator<f64>,
    h: &Histogram,
    sign: f64,
    found: &mut Findings,
) -> Result<(), MixedSchemas> {
    let AdditionFlags { bounds_reconciled, .. } = to.add(h, sign).map_err(|_| MixedSchemas::Inside)?;
    let finding = if sign < 0.0 { Finding::ReconciledSubtraction } else { Finding::ReconciledAddition };
    found.add_if(bounds_reconciled, finding);
    Ok(())
}

/// `irate` if `rate`, otherwise `idelta`, of samples `i - 1` and `i`.
pub fn instant(rate: bool, points: HistogramPoints<'_>, i: usize, found: &mut Findings) -> Option<Histogram> {
    let (before, after) = (&points.hs[i - 1], &points.hs[i]);
    let mut window_findings = Findings::default();
    let gauges = [before, after].map(|h| h.reset_hint == ResetHint::Gauge);
    if rate {
        window_findings.add_if(gauges.contains(&true), Finding::NotCounter);
    } else {
        window_findings.add_if(gauges.contains(&false), Finding::NotGauge);
    }
    let mut out = Accumulator::<f64>::of(after);
    if (!rate || !points.is_reset(i)) && add(&mut out, before, -1.0, &mut window_findings).is_err() {
        window_findings.add(Finding::MixedSchemas);
        found.merge(window_findings);
        return None;
    }
    found.merge(window_findings);
    let out = Histogram { reset_hint: ResetHint::Gauge, ..out.finish() };
    let seconds = (points.ts[i] - points.ts[i - 1]) as f64 / 1000.0;
    Some(if rate { divided(&out, seconds) } else { out })
}

/// `sum_over_time` if `sum`, otherwise `avg_over_time`.
pub fn total(sum: bool, hs: &[Arc<Histogram>], found: &mut Findings) -> Option<Histogram> {
    let (first, rest) = hs.split_first()?;
    let (mut window_findings, mut hints) = (Findings::default(), HintsSeen::default());
    hs.iter().for_each(|h| hints.record(h.reset_hint));
    window_findings.add_if(hints.conflict(), Finding::ConflictingResets);
    let mut record = |added: Result<AdditionFlags, _>| match added {
        Ok(added) => {
            window_findings.add_if(added.bounds_reconciled, Finding::ReconciledAggregation);
            true
        }
        Err(_) => {
            // Mixed schemas suppress all other findings.
            window_findings = Findings::default();
            window_findings.add(Finding::MixedSchemas);
            false
        }
    };
    let out = if sum {
        let mut total = Accumulator::<Compensated>::of(first);
        rest.iter().all(|h| record(total.add(h, 1.0))).then(|| total.finish())
    } else {
        let mut mean = HistogramMean::of(first);
        rest.iter().all(|h| record(mean.push(h))).then(|| mean.finish())
    };
    found.merge(window_findings);
    out
}

/// `resets` and `changes` for series that may interleave floats and histograms.
#[derive(Debug, Clone, Default)]
pub struct MixedTransitions {
    ts: Vec<i64>,
    /// Indexes into `ts` of the samples that are a reset or change.
    at: Vec<u32>,
}

impl MixedTransitions {
    /// Scans a series for resets if `resets`, otherwise for changes.
    pub fn scan(&mut self, resets: bool, floats: Points<'_>, histograms: HistogramPoints<'_>) {
        self.ts.clear();
        self.at.clear();
        let (mut f, mut h) = (0, 0);
        // Whether the previous sample was a float; `None` at the start.
        let mut previous_is_float = None;
        while f < floats.ts.len() || h < histograms.ts.len() {
            let is_float = match (floats.ts.get(f), histograms.ts.get(h)) {
                (Some(float), Some(histogram)) => float < histogram,
                (float, _) => float.is_some(),
            };
            let differs = match (previous_is_float, is_float) {
                (None, _) => false,
                (Some(true), true) => float_differs(resets, floats, f),
                (Some(false), false) if resets => histograms.is_reset(h),
                (Some(false), false) => !same(&histograms.hs[h], &histograms.hs[h - 1]),
                _ => true,
            };
            if differs {
                self.at.push(self.ts.len() as u32);
            }
            self.ts.push(if is_float { floats.ts[f] } else { histograms.ts[h] });
            (f, h) = if is_float { (f + 1, h) } else { (f, h + 1) };
            previous_is_float = Some(is_float);
        }
    }

    /// Counts transitions between adjacent samples that both lie in `(start, end]`.
    pub fn count(&self, start: i64, end: i64) -> f64 {
        let first = self.ts.partition_point(|t| *t <= start);
        let past_end = self.ts.partition_point(|t| *t <= end);
        let transitions_before = |i: usize| self.at.partition_point(|at| (*at as usize) < i);
        transitions_before(past_end).saturating_sub(transitions_before(first + 1)) as f64
    }

    /// Like [`MixedTransitions::count`], but includes the newest sample in `(lookback_start, start]`. Returns `None` if
    /// there is no sample in `(start, end]`.
    pub fn count_anchored(&self, lookback_start: i64, start: i64, end: i64) -> Option<f64> {
        let first = self.ts.partition_point(|t| *t <= start);
        let has_sample = self.ts.get(first).is_some_and(|t| *t <= end);
        let anchor = first.checked_sub(1).map(|i| self.ts[i]).filter(|t| *t > lookback_start);
        has_sample.then(|| self.count(anchor.map_or(start, |t| t - 1), end))
    }
}

/// Whether sample `i` is a counter reset if `resets`, otherwise whether it differs from the previous sample.
fn float_differs(resets: bool, points: Points<'_>, i: usize) -> bool {
    let (a, b) = (points.vs[i - 1], points.vs[i]);
    if !resets {
        return b != a && !(a.is_nan() && b.is_nan());
    }
    let (ts, starts) = (points.ts, points.starts);
    b < a || (!starts.is_empty() && is_start_reset(starts[i - 1], ts[i - 1], starts[i], ts[i]))
}

#[cfg(test)]
mod tests;
