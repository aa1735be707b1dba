//! `rate`, `increase` and `delta` of series that share their timestamps, as those of one scrape target do.
//!
//! Finding the samples of a window and its extrapolation factor takes most of a step's time, and needs no values.
//!
//! *Invariants:* results equal those of [`ExtrapolatedRate`] bit for bit, whichever series came before.
//!
//! *Not here:* series with start timestamps, which [`ExtrapolatedRate`] evaluates window by window.

use super::{ExtrapolatedRate, Extrapolation, SampleTiming};
use crate::functions::window::{EdgeCursor, Kernel, Points, Windows, run_until};

/// Limits the steps and samples of a timeline, whose memory is not charged to the query.
const MAX_LEN: usize = 1 << 14;

/// With more samples than this per step, comparing the timestamps costs what it saves.
const MAX_SAMPLES_PER_STEP: usize = 16;

#[derive(Clone)]
pub(crate) struct TimelineRate {
    pub(crate) kernel: ExtrapolatedRate,
    /// The timestamps and windows that `placed` is for.
    ts: Vec<i64>,
    windows: Option<Windows>,
    placed: Vec<PlacedWindow>,
    /// No window is extrapolated below zero if its first value is at least this multiple of its increase.
    safe_ratio: f64,
}

/// A window with at least two samples.
#[derive(Clone, Copy)]
struct PlacedWindow {
    step: u16,
    first: u16,
    last: u16,
    extrapolation: Extrapolation,
}

impl TimelineRate {
    pub(crate) fn new(kernel: ExtrapolatedRate) -> Self {
        Self { kernel, ts: Vec::new(), windows: None, placed: Vec::new(), safe_ratio: 1.0 }
    }

    /// Like [`run_until`].
    pub(crate) fn run_until(
        &mut self,
        points: Points<'_>,
        windows: &Windows,
        out: &mut [f64],
        stopped: &dyn Fn() -> bool,
    ) {
        let is_small = out.len() <= MAX_LEN && points.ts.len() <= MAX_LEN.min(MAX_SAMPLES_PER_STEP * out.len());
        if !is_small || !points.starts.is_empty() {
            return run_until(&mut self.kernel, points, windows, out, stopped);
        }
        if self.ts != points.ts || self.windows != Some(*windows) {
            self.place(points.ts, *windows, out.len());
        }
        self.kernel.begin(points);
        let has_resets = !self.kernel.resets.at.is_empty();
        let left = if has_resets { self.placed.len() } else { self.run_plain(points.vs, out) };
        let ExtrapolatedRate { counter, per, ref mut resets, .. } = self.kernel;
        for window in &self.placed[..left] {
            let (first, last) = (usize::from(window.first), usize::from(window.last));
            let mut change = points.vs[last] - points.vs[first];
            if has_resets {
                // A gauge can have thousands in every window.
                if stopped() {
                    return;
                }
                resets.within(first, last + 1).iter().for_each(|at| change += points.vs[*at as usize - 1]);
            }
            let base = if counter { points.vs[first] } else { f64::NAN };
            out[usize::from(window.step)] = change * window.extrapolation.factor(change, base, per);
        }
    }

    /// Evaluates a series without resets from its end, until its value is near zero. Returns how many windows are left.
    /// This is the hottest loop of a rate, and keeps its state in registers only as a function of its own.
    #[inline(never)]
    fn run_plain(&self, vs: &[f64], out: &mut [f64]) -> usize {
        let safe_ratio = if self.kernel.counter { self.safe_ratio } else { f64::NAN };
        let near_zero = self.placed.iter().rposition(|window| {
            let first = vs[usize::from(window.first)];
            let change = vs[usize::from(window.last)] - first;
            out[usize::from(window.step)] = change * window.extrapolation.factor;
            first < safe_ratio * change
        });
        near_zero.map_or(0, |at| at + 1)
    }

    fn place(&mut self, ts: &[i64], windows: Windows, steps: usize) {
        ts.clone_into(&mut self.ts);
        self.windows = Some(windows);
        self.placed.clear();
        self.placed.reserve(steps);
        self.safe_ratio = 1.0;
        let (mut left, mut right) = (EdgeCursor::default(), EdgeCursor::default());
        for step in windows.steps_over(ts, steps) {
            let window = windows.window(step);
            let (first, end) = (left.advance(ts, window.start), right.advance(ts, window.end));
            if end < first + 2 {
                continue;
            }
            let (last, covered) = (end - 1, ts[end - 1] - ts[first]);
            let (to_start, to_end) = (ts[first] - window.start, window.end - ts[last]);
            let timing = SampleTiming { to_start, first_to_last: covered, covered, to_end, intervals: last - first };
            let extrapolation = *self.kernel.extrapolation_of(timing);
            // Twice the ratio at which the limit begins, which leaves room for any rounding.
            if 2.0 * extrapolation.to_start > self.safe_ratio * extrapolation.sampled {
                self.safe_ratio = 2.0 * extrapolation.to_start / extrapolation.sampled;
            }
            self.placed.push(PlacedWindow { step: step as u16, first: first as u16, last: last as u16, extrapolation });
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::functions::window::ABSENT;
    use metrolith_model::StepGrid;

    proptest! {
        /// Each series has the timestamps of the one before, or differs in one of them.
        #[test]
        fn a_series_has_the_bits_of_its_single_windows(
            series in prop::collection::vec((0..80usize, prop::collection::vec(-1..12i32, 40)), 1..6),
            has_resets: bool,
            (range, step) in (1..900i64, 20..300i64),
        ) {
            let grid = StepGrid { start: -500, end: 5500, step };
            let windows = Windows { grid, offset: 30, range, at: None, before: 0, after: 0 };
            for mut kernel in [ExtrapolatedRate::rate(range), ExtrapolatedRate::increase(), ExtrapolatedRate::delta()] {
                let (mut shared, mut ts) = (TimelineRate::new(kernel.clone()), Vec::from_iter((0..4000).step_by(100)));
                for (late, rises) in &series {
                    ts.get_mut(*late).into_iter().for_each(|t| *t += 13);
                    let mut v = 0.0;
                    let vs = Vec::from_iter(rises.iter().map(|rise| {
                        v = if *rise < 0 && has_resets { 0.0 } else { v + 0.1 * f64::from(rise.pow(4)) };
                        v
                    }));
                    let (points, mut found) = (Points { ts: &ts, vs: &vs, starts: &[] }, vec![ABSENT; grid.len()]);
                    shared.run_until(points, &windows, &mut found, &|| false);
                    kernel.begin(points);
                    for (step, found) in found.iter().enumerate() {
                        let window = windows.window(step);
                        let [lo, hi] = [window.start, window.end].map(|edge| ts.partition_point(|t| *t <= edge));
                        let expected = if lo < hi { kernel.eval(points, lo, hi, window) } else { ABSENT };
                        prop_assert_eq!(found.to_bits(), expected.to_bits(), "step {}", step);
                    }
                }
            }
        }
    }
}
