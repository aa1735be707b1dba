//! Selection of stored samples.
//!
//! *Invariants:* the lookback of an instant vector and the window of a range vector are both left-open and
//! right-closed. A stale marker is not a sample; for an instant vector it also hides older samples.
//!
//! *Not here:* offsets and `@` (`evaluator`), functions over windows (`range_call`).

use std::sync::Arc;

use super::unpacked::is_reset;
use super::value::Sample;
use crate::memory::MemorySource;
use metrolith_model::{Columns, Histogram, Labels, Matcher, ResetHint};

#[derive(Debug, Clone)]
pub(super) struct TimedSample {
    pub t: i64,
    /// The start timestamp, or 0 if unknown.
    pub start: i64,
    pub sample: Sample,
}

impl TimedSample {
    fn is_stale(&self) -> bool {
        match &self.sample {
            Sample::Float(v) => metrolith_model::is_stale(*v),
            Sample::Histogram(h) => h.is_stale(),
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct FloatPoint {
    pub t: i64,
    pub start: i64,
    pub v: f64,
}

#[derive(Debug, Clone)]
pub(super) struct HistogramPoint {
    pub t: i64,
    pub start: i64,
    pub h: Arc<Histogram>,
}

/// The samples of one series in a *window*: here, the time range that a range selector covers at one step.
#[derive(Debug, Clone, Default)]
pub(super) struct WindowSamples {
    /// The left edge, exclusive.
    pub start: i64,
    /// The right edge, inclusive.
    pub end: i64,
    pub floats: Vec<FloatPoint>,
    pub histograms: Vec<HistogramPoint>,
}

impl WindowSamples {
    /// The samples in `(start - before, end + after]`. The modifiers `anchored` and `smoothed` need these margins.
    pub(super) fn of(points: &[TimedSample], start: i64, end: i64, (before, after): (i64, i64)) -> Self {
        let mut window = Self { start, end, ..Self::default() };
        for p in points.iter().filter(|p| p.t > start - before && p.t <= end + after && !p.is_stale()) {
            match &p.sample {
                Sample::Float(v) => window.floats.push(FloatPoint { t: p.t, start: p.start, v: *v }),
                Sample::Histogram(h) => {
                    window.histograms.push(HistogramPoint { t: p.t, start: p.start, h: Arc::clone(h) });
                }
            }
        }
        window
    }

    /// All samples in order of time.
    pub(super) fn points(&self) -> Vec<TimedSample> {
        let floats = self.floats.iter().map(|p| TimedSample { t: p.t, start: p.start, sample: Sample::Float(p.v) });
        let histogram = |p: &HistogramPoint| Sample::Histogram(Arc::clone(&p.h));
        let histograms = self.histograms.iter().map(|p| TimedSample { t: p.t, start: p.start, sample: histogram(p) });
        let mut all: Vec<TimedSample> = floats.chain(histograms).collect();
        all.sort_by_key(|p| p.t);
        all
    }

    pub(super) fn is_empty(&self) -> bool {
        self.floats.is_empty() && self.histograms.is_empty()
    }

    /// Whether the window holds floats as well as native histograms.
    pub(super) fn is_mixed(&self) -> bool {
        !self.floats.is_empty() && !self.histograms.is_empty()
    }
}

/// Returns the matching series in label order, with all their samples.
pub(super) fn select(data: &MemorySource, matchers: &[Matcher]) -> Vec<(Labels, Vec<TimedSample>)> {
    let is_match = |labels: &Labels| matchers.iter().all(|m| m.matches(labels.get(&m.name)));
    let found = data.iter().filter(|(labels, _)| is_match(labels));
    found.map(|(labels, columns)| (labels.clone(), points_of(columns))).collect()
}

fn points_of(columns: &Columns) -> Vec<TimedSample> {
    let point = |i: usize| TimedSample {
        t: columns.timestamps[i],
        start: columns.start(i),
        sample: match columns.histogram(i) {
            Some(h) => Sample::Histogram(Arc::clone(h)),
            None => Sample::Float(columns.values[i]),
        },
    };
    (0..columns.len()).map(point).collect()
}

/// Reduces histograms to schema, count and sum, as for queries that need no buckets. Unknown reset hints are resolved
/// first, by comparing each histogram with its predecessor.
pub(super) fn without_buckets(points: &[TimedSample]) -> Vec<TimedSample> {
    let mut out = points.to_vec();
    for i in 0..points.len() {
        let Sample::Histogram(h) = &points[i].sample else { continue };
        let mut reset_hint = h.reset_hint;
        if let Some(Sample::Histogram(previous)) = i.checked_sub(1).map(|previous| &points[previous].sample)
            && matches!(reset_hint, ResetHint::Unknown | ResetHint::NotReset)
            && !previous.is_stale()
            && !h.is_stale()
        {
            reset_hint = if is_reset(h, previous) { ResetHint::Reset } else { ResetHint::NotReset };
        }
        let reduced = Histogram { reset_hint, schema: h.schema, count: h.count, sum: h.sum, ..Histogram::default() };
        out[i].sample = Sample::Histogram(Arc::new(reduced));
    }
    out
}

/// Returns the newest sample in `(t - lookback, t]`, unless it is a stale marker.
pub(super) fn newest(points: &[TimedSample], t: i64, lookback: i64) -> Option<&TimedSample> {
    points.iter().rfind(|p| p.t <= t).filter(|p| p.t > t - lookback && !p.is_stale())
}
