//! Kernels for long and overlapping windows. Each stands in for its namesake in `over_time` or `regression`.
//!
//! *Invariants:* work is shared between windows only where that is exact, so a window has the same bits in any query.
//! Results equal the namesake's bit for bit, except those that come from `lanes`.
//!
//! *Not here:* windows with native histograms (`histogram_range`).

use std::ops::Range;

use super::window::{Kernel, Points, Window};
use super::{lanes, over_time, quantile, regression};
use metrolith_model::simd::{self, INTEGER_BIAS};

/// Beyond this many samples that enter or leave, sorting a window anew is faster than moving its elements for each.
const MAX_MOVED_SAMPLES: usize = 256;

/// The samples that leave and enter between two windows, if they are fewer than the second has.
fn difference(previous: &Range<usize>, next: &Range<usize>) -> Option<[Range<usize>; 2]> {
    let [leaving, entering] = [previous.start..next.start, previous.end..next.end];
    (next.start < previous.end && leaving.len() + entering.len() < next.len()).then_some([leaving, entering])
}

/// `sum_over_time` and `avg_over_time`.
#[derive(Clone, Default)]
pub(crate) struct Sum {
    is_average: bool,
    /// `None` until two windows overlap.
    exactness: Option<Exactness>,
    previous: Range<usize>,
    /// The sum of `previous` and its compensation, if they are exact.
    sum: Option<(f64, f64)>,
}

/// Which sums of a series' values have no error, whatever their order.
#[derive(Clone, Copy, PartialEq)]
enum Exactness {
    /// The values are integers whose sums fit the mantissa.
    Plain,
    /// The values are close enough in magnitude that the sum of all rounding errors fits the mantissa.
    Compensated,
    Neither,
}

impl Exactness {
    fn of(vs: &[f64]) -> Self {
        let n = vs.len() as f64;
        let limit = INTEGER_BIAS / 4.0 / n;
        if !simd::any(vs, |v| (v.abs() > limit) | ((v + INTEGER_BIAS) - INTEGER_BIAS != v)) {
            return Self::Plain;
        }
        // At most 2n additions each lose at most 2⁻⁵³ of this bound, in multiples of the smallest value's last bit.
        let bound: f64 = vs.iter().map(|v| v.abs()).sum();
        let smallest = 8.0 * n * bound * f64::EPSILON;
        let is_exact = smallest.is_normal() && !simd::any(vs, |v| (v != 0.0) & (v.abs() < smallest));
        if is_exact { Self::Compensated } else { Self::Neither }
    }
}

impl Sum {
    pub(crate) fn new(is_average: bool) -> Self {
        Self { is_average, ..Self::default() }
    }

    /// The sum of a window from that of the previous one, if that gives the same bits as adding all its values.
    #[inline(always)]
    fn exact_sum(&mut self, vs: &[f64], window: Range<usize>) -> Option<f64> {
        let (previous, known) = (std::mem::replace(&mut self.previous, window.clone()), self.sum.take());
        let moved = difference(&previous, &window)?;
        // The average of a short window divides the sum and its compensation apart.
        let is_rounded_once = !self.is_average || window.len() >= lanes::MIN_SAMPLES;
        let [leaving, entering] = if known.is_some() { moved } else { [0..0, window] }.map(|rows| vs[rows].iter());
        let (mut sum, mut c) = known.unwrap_or_default();
        match self.exactness.get_or_insert_with(|| Exactness::of(vs)) {
            Exactness::Plain => sum += entering.sum::<f64>() - leaving.sum::<f64>(),
            Exactness::Compensated if is_rounded_once => {
                leaving.for_each(|v| lanes::add(-v, &mut sum, &mut c));
                entering.for_each(|v| lanes::add(*v, &mut sum, &mut c));
            }
            _ => return None,
        }
        self.sum = Some((sum, c));
        Some(sum + c)
    }
}

impl Kernel for Sum {
    fn begin(&mut self, _points: Points<'_>) {
        *self = Self::new(self.is_average);
    }

    #[inline(always)]
    fn eval(&mut self, points: Points<'_>, lo: usize, hi: usize, window: Window) -> f64 {
        match (self.exact_sum(points.vs, lo..hi).or_else(|| lanes::sum(&points.vs[lo..hi])), self.is_average) {
            (Some(sum), false) => sum,
            (Some(sum), true) => sum / (hi - lo) as f64,
            (None, false) => over_time::Sum.eval(points, lo, hi, window),
            (None, true) => over_time::Avg.eval(points, lo, hi, window),
        }
    }
}

/// `stddev_over_time` and `stdvar_over_time`.
#[derive(Clone)]
pub(crate) struct Variance(pub(crate) over_time::Variance);

impl Kernel for Variance {
    fn eval(&mut self, points: Points<'_>, lo: usize, hi: usize, window: Window) -> f64 {
        match lanes::variance(&points.vs[lo..hi]) {
            Some(variance) if self.0.stddev => variance.sqrt(),
            Some(variance) => variance,
            None => self.0.eval(points, lo, hi, window),
        }
    }
}

/// `deriv`.
#[derive(Clone)]
pub(crate) struct Deriv;

impl Kernel for Deriv {
    fn eval(&mut self, points: Points<'_>, lo: usize, hi: usize, window: Window) -> f64 {
        match lanes::regression(&points.ts[lo..hi], &points.vs[lo..hi], points.ts[lo]) {
            Some((slope, _)) => slope,
            None => regression::Deriv.eval(points, lo, hi, window),
        }
    }
}

/// `predict_linear`.
#[derive(Clone)]
pub(crate) struct PredictLinear(pub(crate) regression::PredictLinear);

impl Kernel for PredictLinear {
    fn eval(&mut self, points: Points<'_>, lo: usize, hi: usize, window: Window) -> f64 {
        match lanes::regression(&points.ts[lo..hi], &points.vs[lo..hi], window.t) {
            Some((slope, intercept)) => slope * self.0.ahead[window.step] + intercept,
            None => self.0.eval(points, lo, hi, window),
        }
    }
}

/// `quantile_over_time`, which keeps its window sorted from step to step.
#[derive(Clone)]
pub(crate) struct Quantile {
    /// The quantile argument at each step.
    q: Vec<f64>,
    previous: Range<usize>,
    /// The [`sort_key`]s of the window.
    sorted: Vec<i64>,
}

impl Quantile {
    pub(crate) fn new(q: Vec<f64>) -> Self {
        Self { q, previous: 0..0, sorted: Vec::new() }
    }

    /// The index of the first key that is not below `key`.
    #[inline(always)]
    fn position(&self, key: i64) -> usize {
        self.sorted.partition_point(|other| *other < key)
    }

    /// Moves only the keys between the two.
    #[inline(always)]
    fn replace(&mut self, old: i64, new: i64) {
        let (from, mut to) = (self.position(old), self.position(new));
        if to > from {
            self.sorted.copy_within(from + 1..to, from);
            to -= 1;
        } else {
            self.sorted.copy_within(to..from, to + 1);
        }
        self.sorted[to] = new;
    }
}

/// An integer that sorts as quantiles do: NaN first, and −0 before +0.
#[inline(always)]
fn sort_key(v: f64) -> i64 {
    if v.is_nan() { i64::MIN } else { flip_negative(v.to_bits() as i64) }
}

#[inline(always)]
fn value_of(key: i64) -> f64 {
    if key == i64::MIN { f64::NAN } else { f64::from_bits(flip_negative(key) as u64) }
}

/// Reverses the order of negative numbers. It is its own inverse.
#[inline(always)]
fn flip_negative(bits: i64) -> i64 {
    bits ^ ((bits >> 63) as u64 >> 1) as i64
}

impl Kernel for Quantile {
    fn begin(&mut self, _points: Points<'_>) {
        self.previous = 0..0;
    }

    fn eval(&mut self, points: Points<'_>, lo: usize, hi: usize, window: Window) -> f64 {
        match difference(&std::mem::replace(&mut self.previous, lo..hi), &(lo..hi)) {
            Some([leaving, entering]) if leaving.len() + entering.len() <= MAX_MOVED_SAMPLES => {
                let [mut leaving, mut entering] =
                    [leaving, entering].map(|rows| points.vs[rows].iter().map(|v| sort_key(*v)));
                loop {
                    match (leaving.next(), entering.next()) {
                        (Some(old), Some(new)) if old == new => {}
                        (Some(old), Some(new)) => self.replace(old, new),
                        (Some(old), None) => _ = self.sorted.remove(self.position(old)),
                        (None, Some(new)) => self.sorted.insert(self.position(new), new),
                        (None, None) => break,
                    }
                }
            }
            _ => {
                self.sorted.clear();
                self.sorted.extend(points.vs[lo..hi].iter().map(|v| sort_key(*v)));
                self.sorted.sort_unstable();
            }
        }
        quantile::of_ranks(self.q[window.step], self.sorted.len(), |rank| value_of(self.sorted[rank]))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::functions::window::{Windows, run};
    use metrolith_model::StepGrid;

    const MAX_STEPS: usize = 1000;

    #[derive(Debug)]
    struct Case {
        ts: Vec<i64>,
        vs: Vec<f64>,
        windows: Windows,
    }

    impl Case {
        fn results(&self, mut kernel: impl Kernel, windows: Windows) -> Vec<f64> {
            let mut out = vec![0.0; windows.grid.len()];
            run(&mut kernel, Points { ts: &self.ts, vs: &self.vs, starts: &[] }, &windows, &mut out);
            out
        }

        /// Compares `kernel` with `namesake`, with itself on single windows, and with itself without vector instructions.
        fn check(&self, kernel: impl Kernel + Clone, namesake: impl Kernel, tolerance: f64) {
            let is_same = |a: f64, b: f64| a.to_bits() == b.to_bits() || (a.is_nan() && b.is_nan());
            let (found, expected) = (self.results(kernel.clone(), self.windows), self.results(namesake, self.windows));
            let plain = simd::plain(|| self.results(kernel.clone(), self.windows));
            for (step, t) in self.windows.grid.iter().enumerate() {
                let alone = self.results(kernel.clone(), Windows { grid: StepGrid::instant(t), ..self.windows })[0];
                let (found, expected) = (found[step], expected[step]);
                assert!(is_same(found, alone) && is_same(found, plain[step]), "step {step}: {found} and {alone}");
                let is_close = (found - expected).abs() < tolerance * (1.0 + expected.abs());
                assert!(is_close || is_same(found, expected), "step {step}: {found} instead of {expected}");
            }
        }
    }

    /// The maximum or the minimum, or its time, as Prometheus finds it.
    struct Scan {
        max: bool,
        time: bool,
    }

    impl Kernel for Scan {
        fn eval(&mut self, Points { ts, vs, .. }: Points<'_>, lo: usize, hi: usize, _window: Window) -> f64 {
            let wins = |new: f64, old: f64| {
                old.is_nan() || (self.time && new == old) || if self.max { new > old } else { new < old }
            };
            let best = (lo + 1..hi).fold(lo, |best, at| if wins(vs[at], vs[best]) { at } else { best });
            if self.time { ts[best] as f64 / 1000.0 } else { vs[best] }
        }
    }

    fn case() -> impl Strategy<Value = Case> {
        let special = prop::sample::select(&[f64::NAN, f64::INFINITY, f64::NEG_INFINITY, -0.0, 0.0][..]);
        let samples = |value: BoxedStrategy<f64>| prop::collection::vec((0..900i64, value), 0..200);
        let samples = prop_oneof![
            samples((-3..50i32).prop_map(f64::from).boxed()),
            samples((-1e3..1e3f64).boxed()),
            samples(Just(0.1).boxed()),
            samples(prop_oneof![60 => -9.0..9.0f64, 1 => special].boxed()),
        ];
        (samples, 1..150i64, 3..40i64).prop_map(|(samples, range, step)| {
            let start = 1_700_000_000_000;
            let (ts, vs) = (0..).zip(samples).map(|(n, (jitter, v))| (start + 1000 * n + jitter, v)).unzip();
            let grid = StepGrid { start, end: start + 220_000, step: 1000 * step };
            Case { ts, vs, windows: Windows { grid, offset: 0, range: 1000 * range, at: None, before: 0, after: 0 } }
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]
        #[test]
        fn kernels_agree_with_their_namesakes(case in case(), q in -0.1..1.1f64) {
            case.check(Sum::new(false), over_time::Sum, 1e-14);
            case.check(Sum::new(true), over_time::Avg, 1e-14);
            let variance = over_time::Variance { stddev: true };
            case.check(Variance(variance.clone()), variance, 1e-13);
            case.check(Deriv, regression::Deriv, 1e-11);
            let predict = regression::PredictLinear { ahead: vec![60.0; MAX_STEPS] };
            case.check(PredictLinear(predict.clone()), predict, 1e-9);
            for (max, time) in [(true, true), (true, false), (false, true), (false, false)] {
                case.check(over_time::Extreme::new(max, time), Scan { max, time }, 0.0);
            }
            let q = vec![q; MAX_STEPS];
            case.check(Quantile::new(q.clone()), over_time::Quantile { q, scratch: Vec::new() }, 0.0);
        }
    }

    #[test]
    fn sums_keep_their_bits_over_any_spread_of_magnitudes() {
        let grid = StepGrid { start: 0, end: 300, step: 3 };
        let windows = Windows { grid, offset: 0, range: 60, at: None, before: 0, after: 0 };
        for exponent in 0..120 {
            let value = |n: i32| f64::from(n).sin() * 2f64.powi(if n < 100 { exponent * (n % 3) / 2 } else { 0 });
            let case = Case { ts: (0..300).collect(), vs: (0..300).map(value).collect(), windows };
            case.check(Sum::new(false), over_time::Sum, 1e-14);
        }
    }

    #[test]
    fn large_values_keep_small_terms_and_slopes() {
        let ts = Vec::from_iter((0..100).map(|n| 1_700_000_000_000 + 15_000 * n));
        let vs = Vec::from_iter((0..100).map(|n| 4e15 + f64::from(3 * n)));
        let (slope, last) = lanes::regression(&ts, &vs, ts[99]).unwrap();
        assert!((slope - 0.2).abs() < 1e-15 && last == vs[99], "{slope}, {last}");
        assert_eq!(lanes::variance(&vs), Some(9.0 * 9999.0 / 12.0));
        assert_eq!(lanes::sum(&[1.0, 1e100, 1.0, -1e100, 0.5].repeat(20)), Some(50.0));
        assert_eq!(lanes::sum(&[f64::MAX; 50]), None);
    }
}
