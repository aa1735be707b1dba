//! `rate`, `increase`, `delta` and interpolation of native histograms for `anchored` and `smoothed` selectors.
//!
//! *Terms:* *findings* are conditions that the caller reports as annotations. *Mixed schemas* means both exponential
//! and custom buckets. A `Counter` holds the positions of a series' counter resets.
//!
//! *Invariants:* edge values are chosen as for floats (`rate::ExtendedRate`): samples around the window, or interpolated
//! points. Interpolation across a reset starts from zero, so a reset at the left edge needs no further correction.
//!
//! *Not here:* windows without such modifiers (`histogram_range`).

use std::borrow::Cow;

use super::histogram_range::{Counter, Finding, Findings, HistogramPoints, MixedSchemas, add};
use super::rate::anchor;
use super::window::Window;
use metrolith_model::histogram::{Accumulator, scaled};
use metrolith_model::{Histogram, ResetHint};

/// Interpolates linearly between two histograms at `t`. If `reset`, the left one is treated as zero.
pub fn interpolate(
    left: (i64, &Histogram),
    right: (i64, &Histogram),
    t: i64,
    reset: bool,
    found: &mut Findings,
) -> Result<Histogram, MixedSchemas> {
    if left.1.is_custom() != right.1.is_custom() {
        return Err(MixedSchemas::Inside);
    }
    let fraction = (t - left.0) as f64 / (right.0 - left.0) as f64;
    if reset {
        return Ok(scaled(right.1, fraction));
    }
    let mut out = Accumulator::<f64>::of(right.1);
    add(&mut out, left.1, -1.0, found)?;
    out.map(|v| v * fraction);
    add(&mut out, left.1, 1.0, found)?;
    Ok(out.finish())
}

/// `rate`, `increase` or `delta`.
#[derive(Debug, Clone, Copy)]
pub struct ExtendedHistogramRate {
    /// Whether to correct for counter resets.
    pub counter: bool,
    /// Seconds to divide by; 0 for none.
    pub per: f64,
    /// `smoothed` rather than `anchored`.
    pub smoothed: bool,
}

impl ExtendedHistogramRate {
    /// Indexes of the first and last sample to use from `ts`, which covers the window and the lookback around it;
    /// `None` if the window has no value.
    pub fn bounds(self, ts: &[i64], window: Window) -> Option<(usize, usize)> {
        let mut last = ts.len().checked_sub(1)?;
        let first = anchor(ts, window.start);
        if self.smoothed {
            last = ts[..last].partition_point(|t| *t < window.end);
        }
        (ts[last] > window.start && !(self.smoothed && ts[first] > window.end)).then_some((first, last))
    }

    /// Evaluates the samples `lo..hi`, which extend beyond the window. `counter` must hold this series' resets.
    pub fn eval(
        self,
        counter: &Counter,
        points: HistogramPoints<'_>,
        (lo, hi): (usize, usize),
        window: Window,
        found: &mut Findings,
    ) -> Option<Histogram> {
        let (first, last) = self.bounds(&points.ts[lo..hi], window)?;
        let mut window_findings = Findings::default();
        match self.difference(counter, points, (lo + first, lo + last), window, &mut window_findings) {
            Ok(mut difference) => {
                found.merge(window_findings);
                if self.per != 0.0 {
                    difference.map(|v| v / self.per);
                }
                Some(Histogram { reset_hint: ResetHint::Gauge, ..difference.finish() })
            }
            Err(_) => {
                // Mixed schemas suppress all other findings.
                found.add(Finding::MixedSchemas);
                None
            }
        }
    }

    fn difference(
        self,
        counter: &Counter,
        points: HistogramPoints<'_>,
        (first, last): (usize, usize),
        window: Window,
        found: &mut Findings,
    ) -> Result<Accumulator<f64>, MixedSchemas> {
        let is_gauge = |h: &Histogram| h.reset_hint == ResetHint::Gauge;
        if self.counter {
            found.add_if(points.hs[first..=last].iter().any(|h| is_gauge(h)), Finding::NotCounter);
        } else {
            found.add_if(!is_gauge(&points.hs[first]) || !is_gauge(&points.hs[last]), Finding::NotGauge);
        }
        let at = |i: usize| (points.ts[i], &*points.hs[i]);
        let interpolate_at = |i: usize, t: i64, found: &mut Findings| {
            let reset = self.counter && counter.within(i, i + 2).next().is_some();
            interpolate(at(i), at(i + 1), t, reset, found).map(Cow::Owned)
        };
        let interpolates_left = self.smoothed && points.ts[first] < window.start;
        let left = match interpolates_left {
            true => interpolate_at(first, window.start, found)?,
            false => Cow::Borrowed(at(first).1),
        };
        let right = match self.smoothed && last > 0 && points.ts[last] > window.end {
            true => interpolate_at(last - 1, window.end, found)?,
            false => Cow::Borrowed(at(last).1),
        };
        let mut out = Accumulator::of(&right);
        add(&mut out, &left, -1.0, found)?;
        if self.counter {
            for i in counter.within(first + usize::from(interpolates_left), last + 1) {
                add(&mut out, &points.hs[i - 1], 1.0, found)?;
            }
        }
        Ok(out)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn of(count: f64) -> Arc<Histogram> {
        Arc::new(Histogram { count, sum: count, ..Histogram::default() })
    }

    fn increase(smoothed: bool, samples: &[(i64, f64)], start: i64, end: i64) -> Option<f64> {
        let ts: Vec<i64> = samples.iter().map(|s| s.0).collect();
        let hs: Vec<_> = samples.iter().map(|s| of(s.1)).collect();
        let points = HistogramPoints { ts: &ts, hs: &hs, starts: &[] };
        let mut counter = Counter::default();
        counter.scan(points);
        let window = Window { start, end, t: end, step: 0 };
        let extended = ExtendedHistogramRate { counter: true, per: 0.0, smoothed };
        extended.eval(&counter, points, (0, hs.len()), window, &mut Findings::default()).map(|h| h.count)
    }

    #[test]
    fn agrees_with_floats() {
        use crate::functions::rate;
        use crate::functions::window::{Kernel, Points, is_absent};
        for seed in 0..2000u64 {
            let value = |i: u64| (seed.wrapping_mul(i * 2 + 3).wrapping_mul(0x9e37_79b9) >> 7) % 9;
            let samples: Vec<_> = (0..1 + seed % 5).map(|i| (i as i64 * 10, value(i) as f64)).collect();
            let (ts, vs): (Vec<i64>, Vec<f64>) = samples.iter().copied().unzip();
            let start = (seed % 53) as i64 - 5;
            let window = Window { start, end: start + 1 + (seed % 17) as i64, t: 0, step: 0 };
            for smoothed in [false, true] {
                let mut floats = rate::ExtendedRate { counter: true, per: 0.0, smoothed };
                let points = Points { ts: &ts, vs: &vs, starts: &[] };
                let float = Kernel::eval(&mut floats, points, 0, ts.len(), window);
                let histogram = increase(smoothed, &samples, window.start, window.end);
                match histogram {
                    Some(h) => assert!((float - h).abs() < 1e-9, "{samples:?} {window:?} {smoothed}: {float} {h}"),
                    None => assert!(is_absent(float), "{samples:?} {window:?} {smoothed}: {float}"),
                }
            }
        }
    }
}
