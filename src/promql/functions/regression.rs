//! `deriv`, `predict_linear`, `double_exponential_smoothing` over floats.
//!
//! *Terms:* each function is a `Kernel`, which computes one step's value from the samples `lo..hi`. `ABSENT` means no
//! value.
//!
//! *Invariants:* the sums of the least-squares line are compensated, in order of time.
//!
//! *Not here:* windows with native histograms (`functions::histogram_range`).

use super::window::{ABSENT, Kernel, Points, Window};
use super::{kahan, lanes};
use metrolith_model::simd::{self, vectorised};

/// Slope (per second) of the least-squares line through samples, and its value at `origin`.
pub fn linear_regression(ts: &[i64], vs: &[f64], origin: i64) -> (f64, f64) {
    let (first, n) = (vs[0], vs.len() as f64);
    if !simd::any(&vs[1..], |v| v != first) {
        return if first.is_infinite() { (f64::NAN, f64::NAN) } else { (0.0, first) };
    }
    let mut sums = vectorised(
        #[inline(always)]
        || compensated_sums(ts, vs, origin, lanes::add),
    );
    if !sums.iter().all(|sum| sum.is_finite()) {
        sums = compensated_sums(ts, vs, origin, |v, sum, c| (*sum, *c) = kahan::add(v, *sum, *c));
    }
    let [x, y, xy, xx] = sums;
    let slope = (xy - x * y / n) / (xx - x * x / n);
    (slope, y / n - slope * x / n)
}

/// The sums of x, y, xy and x², side by side in one vector. `add` updates a sum and its compensation.
#[inline(always)]
fn compensated_sums(ts: &[i64], vs: &[f64], origin: i64, add: impl Fn(f64, &mut f64, &mut f64)) -> [f64; 4] {
    let (mut sums, mut errors) = ([0.0; 4], [0.0; 4]);
    for (&t, &v) in ts.iter().zip(vs) {
        let seconds = (t - origin) as f64 / 1e3;
        let terms = [seconds, v, seconds * v, seconds * seconds];
        for at in 0..4 {
            add(terms[at], &mut sums[at], &mut errors[at]);
        }
    }
    std::array::from_fn(|at| sums[at] + errors[at])
}

/// `deriv`.
#[derive(Clone)]
pub struct Deriv;

impl Kernel for Deriv {
    fn eval(&mut self, points: Points<'_>, lo: usize, hi: usize, _window: Window) -> f64 {
        if hi - lo < 2 {
            return ABSENT;
        }
        // An origin near the samples keeps the sums small, which preserves precision.
        linear_regression(&points.ts[lo..hi], &points.vs[lo..hi], points.ts[lo]).0
    }
}

/// `predict_linear`.
#[derive(Clone)]
pub struct PredictLinear {
    /// Seconds to predict ahead, at each step.
    pub ahead: Vec<f64>,
}

impl Kernel for PredictLinear {
    fn eval(&mut self, points: Points<'_>, lo: usize, hi: usize, window: Window) -> f64 {
        if hi - lo < 2 {
            return ABSENT;
        }
        let (slope, intercept) = linear_regression(&points.ts[lo..hi], &points.vs[lo..hi], window.t);
        slope * self.ahead[window.step] + intercept
    }
}

/// `double_exponential_smoothing`; factors are checked by the caller.
#[derive(Clone)]
pub struct Smoothing {
    /// Smoothing factor for each step.
    pub smoothing: Vec<f64>,
    /// Trend factor for each step.
    pub trend: Vec<f64>,
}

impl Kernel for Smoothing {
    fn eval(&mut self, points: Points<'_>, lo: usize, hi: usize, window: Window) -> f64 {
        if hi - lo < 2 {
            return ABSENT;
        }
        let (sf, tf) = (self.smoothing[window.step], self.trend[window.step]);
        let vs = &points.vs[lo..hi];
        // Holt's linear method: `s0` and `s1` are the previous and the current level, and `b` is the trend.
        let (mut s0, mut s1, mut b) = (0.0, vs[0], vs[1] - vs[0]);
        for (i, v) in vs.iter().enumerate().skip(1) {
            if i > 1 {
                b = tf * (s1 - s0) + (1.0 - tf) * b;
            }
            (s0, s1) = (s1, sf * v + (1.0 - sf) * (s1 + b));
        }
        s1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fits_collinear_points_exactly() {
        let ts = [0, 1000, 2000, 3000];
        assert_eq!(linear_regression(&ts, &[1.0, 3.0, 5.0, 7.0], 0), (2.0, 1.0));
        assert_eq!(linear_regression(&ts, &[4.0; 4], 0), (0.0, 4.0));
        assert!(linear_regression(&ts, &[f64::INFINITY; 4], 0).0.is_nan());
    }
}
