//! `*_over_time` over floats.
//!
//! *Terms:* a kernel evaluates one *window*, the range of one step; `points.vs[lo..hi]` are its values. `c` and `c_*`
//! hold the rounding error of a compensated (Kahan) sum.
//!
//! *Invariants:* sums are compensated and computed in time order. Minimum and maximum are NaN only if all samples are.
//! Minimum, maximum, count, first and last cost amortised O(1) per step, regardless of window length.
//!
//! *Not here:* windows with native histograms (`functions::histogram_range`).

use std::hint::select_unpredictable;
use std::ops::Range;

use super::kahan::{self, Mean};
use super::quantile::quantile;
use super::window::{Kernel, Points, Window};

/// `sum_over_time`.
#[derive(Clone)]
pub struct Sum;

impl Kernel for Sum {
    #[inline(always)]
    fn eval(&mut self, points: Points<'_>, lo: usize, hi: usize, _window: Window) -> f64 {
        let (mut sum, mut c) = (0.0, 0.0);
        for &v in &points.vs[lo..hi] {
            (sum, c) = kahan::add(v, sum, c);
        }
        if sum.is_infinite() { sum } else { sum + c }
    }
}

/// `avg_over_time`.
#[derive(Clone)]
pub struct Avg;

impl Kernel for Avg {
    #[inline(always)]
    fn eval(&mut self, points: Points<'_>, lo: usize, hi: usize, _window: Window) -> f64 {
        let mut mean = Mean::of(points.vs[lo]);
        for &v in &points.vs[lo + 1..hi] {
            mean.push(v);
        }
        mean.get()
    }
}

/// Functions that look at the window's edges only.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Edge {
    /// `count_over_time`
    Count,
    /// `present_over_time`
    Present,
    /// `first_over_time`
    First,
    /// `last_over_time`
    Last,
    /// `ts_of_first_over_time`
    FirstTime,
    /// `ts_of_last_over_time`
    LastTime,
}

impl Kernel for Edge {
    #[inline(always)]
    fn eval(&mut self, points: Points<'_>, lo: usize, hi: usize, _window: Window) -> f64 {
        match self {
            Self::Count => (hi - lo) as f64,
            Self::Present => 1.0,
            Self::First => points.vs[lo],
            Self::Last => points.vs[hi - 1],
            Self::FirstTime => points.ts[lo] as f64 / 1000.0,
            Self::LastTime => points.ts[hi - 1] as f64 / 1000.0,
        }
    }
}

/// `min_over_time`, `max_over_time`, `ts_of_min_over_time` and `ts_of_max_over_time`.
///
/// A window is an older and a newer part. The older has the extreme from each of its samples on, and is built anew
/// when the window has left it. That is three comparisons a sample, none of which needs a branch.
#[derive(Clone)]
pub struct Extreme {
    max: bool,
    time: bool,
    /// The index of the extreme among the last sample of the older part, among its last two, and so on.
    older: Vec<u32>,
    newer: Range<usize>,
    of_newer: Candidate,
}

/// A value and its index.
type Candidate = (f64, usize);

/// Any sample supersedes it.
const NO_CANDIDATE: Candidate = (f64::NAN, 0);

impl Extreme {
    /// `max` selects the maximum rather than the minimum; `time` returns its timestamp rather than its value.
    pub fn new(max: bool, time: bool) -> Self {
        Self { max, time, older: Vec::new(), newer: 0..0, of_newer: NO_CANDIDATE }
    }

    /// On a tie the earlier wins, or the later if returning timestamps. Of two NaN, the later wins.
    #[inline(always)]
    fn better(&self, earlier: Candidate, later: Candidate) -> Candidate {
        let (old, new) = (earlier.0, later.0);
        let is_strictly_better = if self.max { new > old } else { new < old };
        select_unpredictable(is_strictly_better | (self.time & (new == old)) | old.is_nan(), later, earlier)
    }

    fn build_older(&mut self, vs: &[f64], window: Range<usize>) {
        let mut best = (vs[window.end - 1], window.end - 1);
        self.older.clear();
        for at in window.clone().rev() {
            best = self.better((vs[at], at), best);
            self.older.push(best.1 as u32);
        }
        self.newer = window.end..window.end;
        self.of_newer = NO_CANDIDATE;
    }
}

impl Kernel for Extreme {
    fn begin(&mut self, _points: Points<'_>) {
        self.newer = 0..0;
        self.of_newer = NO_CANDIDATE;
    }

    #[inline(always)]
    fn eval(&mut self, points: Points<'_>, lo: usize, hi: usize, _window: Window) -> f64 {
        if lo >= self.newer.end {
            self.newer = lo..lo;
            self.of_newer = NO_CANDIDATE;
        } else if lo > self.newer.start {
            self.build_older(points.vs, lo..hi);
        }
        let entering = std::mem::replace(&mut self.newer.end, hi)..hi;
        self.of_newer = entering.fold(self.of_newer, |best, at| self.better(best, (points.vs[at], at)));
        let mut best = self.of_newer;
        if lo < self.newer.start {
            let at = self.older[self.newer.start - 1 - lo] as usize;
            let of_older = (points.vs[at], at);
            best = if self.newer.is_empty() { of_older } else { self.better(of_older, best) };
        }
        if self.time { points.ts[best.1] as f64 / 1000.0 } else { best.0 }
    }
}

/// `stddev_over_time` and `stdvar_over_time`: Welford's method, compensated.
#[derive(Clone)]
pub struct Variance {
    /// Return the standard deviation instead of the variance.
    pub stddev: bool,
}

impl Kernel for Variance {
    fn eval(&mut self, points: Points<'_>, lo: usize, hi: usize, _window: Window) -> f64 {
        // `aux` is the sum of squared deviations from the mean.
        let (mut count, mut mean, mut c_mean, mut aux, mut c_aux) = (0.0, 0.0, 0.0, 0.0, 0.0);
        for &v in &points.vs[lo..hi] {
            count += 1.0;
            let delta = v - (mean + c_mean);
            (mean, c_mean) = kahan::add(delta / count, mean, c_mean);
            (aux, c_aux) = kahan::add(delta * (v - (mean + c_mean)), aux, c_aux);
        }
        let variance: f64 = (aux + c_aux) / count;
        if self.stddev { variance.sqrt() } else { variance }
    }
}

/// `quantile_over_time`.
#[derive(Clone)]
pub struct Quantile {
    /// The quantile argument at each step.
    pub q: Vec<f64>,
    /// Buffer for sorting.
    pub scratch: Vec<f64>,
}

impl Kernel for Quantile {
    fn eval(&mut self, points: Points<'_>, lo: usize, hi: usize, window: Window) -> f64 {
        self.scratch.clear();
        self.scratch.extend_from_slice(&points.vs[lo..hi]);
        quantile(self.q[window.step], &mut self.scratch)
    }
}

/// `mad_over_time`: the median absolute deviation.
#[derive(Clone, Default)]
pub struct MedianDeviation {
    scratch: Vec<f64>,
}

impl Kernel for MedianDeviation {
    fn eval(&mut self, points: Points<'_>, lo: usize, hi: usize, _window: Window) -> f64 {
        self.scratch.clear();
        self.scratch.extend_from_slice(&points.vs[lo..hi]);
        if self.scratch.iter().any(|v| v.is_nan()) {
            return f64::NAN;
        }
        let median = quantile(0.5, &mut self.scratch);
        self.scratch.iter_mut().for_each(|v| *v = (*v - median).abs());
        quantile(0.5, &mut self.scratch)
    }
}

#[cfg(test)]
mod tests {
    use super::super::window::{Windows, run};
    use super::*;
    use metrolith_model::StepGrid;

    fn assert_matches_naive(mut kernel: impl Kernel, naive: impl Fn(&[f64]) -> f64) {
        let ts: Vec<i64> = (0..300).map(|i| i * 10).collect();
        let value = |i: u64| if i.is_multiple_of(7) { f64::NAN } else { (i * 7919 % 31) as f64 };
        let vs: Vec<f64> = (0..300).map(value).collect();
        let grid = StepGrid { start: -20, end: 3100, step: 13 };
        let windows = Windows { grid, offset: 0, range: 95, at: None, before: 0, after: 0 };
        let mut out = vec![0.0; grid.len()];
        run(&mut kernel, Points { ts: &ts, vs: &vs, starts: &[] }, &windows, &mut out);
        for (i, t) in grid.iter().enumerate() {
            let window_values: Vec<f64> = (0..300).filter(|j| ts[*j] > t - 95 && ts[*j] <= t).map(|j| vs[j]).collect();
            if !window_values.is_empty() {
                let want = naive(&window_values);
                assert!(out[i] == want || (out[i].is_nan() && want.is_nan()), "at {t}: {} {want}", out[i]);
            }
        }
    }

    #[test]
    fn min_and_max_agree_with_a_scan() {
        assert_matches_naive(Extreme::new(true, false), |w| w.iter().copied().fold(f64::NAN, f64::max));
        assert_matches_naive(Extreme::new(false, false), |w| w.iter().copied().fold(f64::NAN, f64::min));
    }

    #[test]
    fn count_first_and_sum_agree_with_a_scan() {
        assert_matches_naive(Edge::Count, |w| w.len() as f64);
        assert_matches_naive(Edge::First, |w| w[0]);
        assert_matches_naive(Sum, |w| w.iter().sum());
    }
}
