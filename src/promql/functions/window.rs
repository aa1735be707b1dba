//! Windows of a range selector sliding over the decoded samples of one series.
//!
//! *Invariants:* windows are left-open and right-closed. Both edges only advance, so a series is traversed once
//! regardless of the number of steps. Arithmetic never produces [`ABSENT`].
//!
//! *Not here:* the kernels (`rate`, `over_time`, `regression`), decoding (`exec::pipeline::reader`).

use std::ops::Range;

use metrolith_model::work_limit;
use metrolith_model::{STALE_NAN_BITS, StepGrid};

/// Marks a step without a sample in a column of floats.
///
/// This is the stale marker, a signalling NaN. Selectors filter out stored markers and no operation produces one, so
/// columns need no validity bitmap.
pub const ABSENT: f64 = f64::from_bits(STALE_NAN_BITS);

/// Whether `v` is the [`ABSENT`] marker.
#[inline(always)]
pub fn is_absent(v: f64) -> bool {
    v.to_bits() == STALE_NAN_BITS
}

/// Float samples of one series: no stale markers, no histograms.
#[derive(Debug, Clone, Copy)]
pub struct Points<'a> {
    /// Timestamps in milliseconds, strictly increasing.
    pub ts: &'a [i64],
    pub vs: &'a [f64],
    /// Start timestamps (0 if unset); empty if the series has none.
    pub starts: &'a [i64],
}

/// Defines a selector's window at each step.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Windows {
    /// Steps of the result.
    pub grid: StepGrid,
    /// Milliseconds by which the window's end precedes its step.
    pub offset: i64,
    /// Window length in milliseconds.
    pub range: i64,
    /// The `@` timestamp, which replaces the step's time.
    pub at: Option<i64>,
    /// Extra milliseconds to read before the window (`anchored`, `smoothed`).
    pub before: i64,
    /// Extra milliseconds to read after the window (`smoothed`).
    pub after: i64,
}

impl Windows {
    /// The window of one step.
    #[inline(always)]
    pub fn window(&self, step: usize) -> Window {
        let t = self.grid.at(step);
        let end = self.at.unwrap_or(t) - self.offset;
        Window { start: end - self.range, end, t, step }
    }

    /// Those of the first `steps` steps that may read any of `ts`. With churn, a series exists in only a part of them.
    #[inline(always)]
    pub(crate) fn steps_over(&self, ts: &[i64], steps: usize) -> Range<usize> {
        let Some((first, last)) = ts.first().zip(ts.last()) else { return 0..0 };
        let start = first_step(0..steps, |step| self.window(step).end + self.after >= *first);
        start..first_step(start..steps, |step| self.window(step).start - self.before >= *last)
    }
}

/// Bisects `steps` for the first one from which `holds` is true.
#[inline(always)]
fn first_step(mut steps: Range<usize>, holds: impl Fn(usize) -> bool) -> usize {
    while !steps.is_empty() {
        let middle = steps.start.midpoint(steps.end);
        steps = if holds(middle) { steps.start..middle } else { middle + 1..steps.end };
    }
    steps.start
}

/// The time range of one step.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Window {
    /// Left edge, exclusive.
    pub start: i64,
    /// Right edge, inclusive.
    pub end: i64,
    /// Timestamp of the step.
    pub t: i64,
    /// Index of the step.
    pub step: usize,
}

/// A function over the samples `lo..hi` of a series. Within a series, `lo` and `hi` never decrease.
pub trait Kernel {
    /// Called once for each series, before the first window.
    fn begin(&mut self, _points: Points<'_>) {}

    /// The value for one non-empty window, or [`ABSENT`].
    fn eval(&mut self, points: Points<'_>, lo: usize, hi: usize, window: Window) -> f64;
}

/// The index range `lo..hi` of a window's samples, advanced from step to step.
#[derive(Debug, Clone, Copy, Default)]
pub struct Edges {
    pub lo: usize,
    pub hi: usize,
}

impl Edges {
    /// Moves to the samples in `(start, end]`.
    #[inline(always)]
    pub fn advance(&mut self, ts: &[i64], start: i64, end: i64) {
        self.hi = seek(ts, self.hi, end);
        self.lo = seek(ts, self.lo, start);
        // Keep `lo..hi` a valid range even if `end` precedes `start`.
        self.hi = self.hi.max(self.lo);
    }
}

/// One edge of a sliding window. With regular scrapes, it passes the same number of samples at every step, so trying
/// that number first saves the search. It tries that of the step before last, which also fits steps of half an interval.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct EdgeCursor {
    at: usize,
    /// The samples passed in the last two steps, the earlier first.
    strides: [usize; 2],
}

impl EdgeCursor {
    /// Returns the first index whose timestamp is greater than `t`, which must not decrease from call to call.
    #[inline(always)]
    pub(crate) fn advance(&mut self, ts: &[i64], t: i64) -> usize {
        let guess = self.at + self.strides[0];
        let found = match ts.get(guess.wrapping_sub(1)..guess + 1) {
            Some([before, after]) if *before <= t && t < *after => guess,
            _ => seek(ts, self.at, t),
        };
        *self = Self { at: found, strides: [self.strides[1], found - self.at] };
        found
    }
}

/// First index at or after `from` whose timestamp is greater than `t`. Scans a few samples, then gallops, so that
/// advancing by one scrape interval and by a day are both fast.
#[inline(always)]
pub fn seek(ts: &[i64], from: usize, t: i64) -> usize {
    let mut at = from;
    for _ in 0..4 {
        if at >= ts.len() || ts[at] > t {
            return at;
        }
        at += 1;
    }
    let mut width = 8;
    while at + width < ts.len() && ts[at + width] <= t {
        at += width;
        width *= 2;
    }
    let end = (at + width).min(ts.len());
    at + ts[at..end].partition_point(|x| *x <= t)
}

/// Number of window samples processed between cancellation checks.
const SAMPLES_PER_CANCEL_CHECK: usize = 1 << 18;
/// A sample in a window is less work than one that is read.
const SAMPLES_PER_UNIT: usize = 8;

/// Runs a kernel over all windows of one series.
pub fn run<K: Kernel>(kernel: &mut K, points: Points<'_>, windows: &Windows, out: &mut [f64]) {
    out.fill(ABSENT);
    run_until(kernel, points, windows, out, &|| false);
}

/// Like [`run`], for an `out` that is all [`ABSENT`]. Skips the remaining windows once `stopped` returns true: one series
/// can cost steps times samples operations, so checking for cancellation between series is not enough.
pub fn run_until<K: Kernel>(
    kernel: &mut K,
    points: Points<'_>,
    windows: &Windows,
    out: &mut [f64],
    stopped: &dyn Fn() -> bool,
) {
    kernel.begin(points);
    let (mut left, mut right, mut samples_since_check) = (EdgeCursor::default(), EdgeCursor::default(), 0);
    let steps = windows.steps_over(points.ts, out.len());
    for (step, slot) in steps.clone().zip(&mut out[steps]) {
        let window = windows.window(step);
        let lo = left.advance(points.ts, window.start - windows.before);
        let hi = right.advance(points.ts, window.end + windows.after).max(lo);
        *slot = if lo < hi { kernel.eval(points, lo, hi, window) } else { ABSENT };
        samples_since_check += hi - lo;
        if samples_since_check >= SAMPLES_PER_CANCEL_CHECK {
            work_limit::spend(std::mem::take(&mut samples_since_check) / SAMPLES_PER_UNIT);
            if stopped() {
                return;
            }
        }
    }
    work_limit::spend(samples_since_check / SAMPLES_PER_UNIT);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seek_agrees_with_a_binary_search() {
        let ts: Vec<i64> = (0..1000).map(|i| i * 10).collect();
        for from in [0, 3, 500] {
            for t in [-5, 0, 9, 10, 55, 4999, 5000, 9990, 99_999] {
                let want = ts.partition_point(|x| *x <= t).max(from);
                assert_eq!(seek(&ts, from, t), want, "from {from} to {t}");
            }
        }
    }

    #[test]
    fn no_arithmetic_yields_the_absent_marker() {
        for v in [ABSENT + 1.0, ABSENT * 0.0, -(-(ABSENT) + 0.0), ABSENT.sqrt(), f64::NAN] {
            assert!(!is_absent(v));
        }
        assert!(is_absent(ABSENT));
    }
}
