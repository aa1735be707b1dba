//! Sums, variances and regressions of long windows, with vector instructions.
//!
//! *Terms:* a *lane* accumulates every eighth sample of a window, so that no addition waits for the previous one.
//!
//! *Invariants:* a result depends only on the samples of its window, and not on the processor or on other windows. It
//! is at least as accurate as Prometheus', from which it may differ in the last digits. `None` says that the window is
//! short, or that its result is not finite: the caller then follows Prometheus' order of operations.
//!
//! *Not here:* that order (`over_time`, `regression`), choosing between both (`sliding`).

use super::kahan;
use metrolith_model::simd::{INTEGER_BIAS, vectorised};

const LANES: usize = 8;

/// Shorter windows gain little.
pub(super) const MIN_SAMPLES: usize = 40;

type Lanes = [f64; LANES];

/// Knuth's branch-free form of [`kahan::add`]. Both give the same bits while the sum is finite.
#[inline(always)]
pub(super) fn add(v: f64, sum: &mut f64, c: &mut f64) {
    let total = *sum + v;
    let part = total - *sum;
    *c += (*sum - (total - part)) + (v - part);
    *sum = total;
}

#[inline(always)]
fn total(lanes: Lanes) -> f64 {
    let [a, b, c, d, e, f, g, h] = lanes;
    ((a + e) + (c + g)) + ((b + f) + (d + h))
}

/// The compensated sum.
pub(super) fn sum(vs: &[f64]) -> Option<f64> {
    if vs.len() < MIN_SAMPLES {
        return None;
    }
    let (rows, rest) = vs.as_chunks::<LANES>();
    let (sums, errors) = vectorised(
        #[inline(always)]
        || {
            let (mut sums, mut errors) = ([0.0; LANES], [0.0; LANES]);
            for row in rows {
                for lane in 0..LANES {
                    add(row[lane], &mut sums[lane], &mut errors[lane]);
                }
            }
            (sums, errors)
        },
    );
    let (sum, c) = sums.iter().chain(rest).fold((0.0, total(errors)), |(sum, c), v| kahan::add(*v, sum, c));
    Some(sum + c).filter(|sum| sum.is_finite())
}

/// The sums of `v - origin` and of its square.
#[inline(always)]
fn moments(vs: &[f64], origin: f64) -> (f64, f64) {
    let (rows, rest) = vs.as_chunks::<LANES>();
    let (mut sums, mut squares) = ([0.0; LANES], [0.0; LANES]);
    for row in rows {
        for lane in 0..LANES {
            let distance = row[lane] - origin;
            sums[lane] += distance;
            squares[lane] += distance * distance;
        }
    }
    let distances = rest.iter().map(|v| v - origin);
    distances.fold((total(sums), total(squares)), |(sum, squares), d| (sum + d, squares + d * d))
}

/// The population variance, by the corrected two-pass algorithm.
pub(super) fn variance(vs: &[f64]) -> Option<f64> {
    if vs.len() < MIN_SAMPLES {
        return None;
    }
    let n = vs.len() as f64;
    let (sum, squares) = vectorised(
        #[inline(always)]
        || moments(vs, vs[0] + moments(vs, vs[0]).0 / n),
    );
    Some((squares - sum * sum / n) / n).filter(|variance| variance.is_finite()).map(|variance| variance.max(0.0))
}

/// Like [`linear_regression`](super::regression::linear_regression). Times and values count from those of the middle
/// sample, which avoids the cancellation that large values cause there.
pub(super) fn regression(ts: &[i64], vs: &[f64], origin: i64) -> Option<(f64, f64)> {
    if vs.len() < MIN_SAMPLES || ts[ts.len() - 1].abs_diff(ts[0]) >= 1 << 51 {
        return None;
    }
    let (n, t0, v0) = (vs.len() as f64, ts[vs.len() / 2], vs[vs.len() / 2]);
    let ((time_rows, time_rest), (rows, rest)) = (ts.as_chunks::<LANES>(), vs.as_chunks::<LANES>());
    let bias = (INTEGER_BIAS.to_bits() as i64).wrapping_sub(t0);
    let [mut x, mut y, mut xy, mut xx] = vectorised(
        #[inline(always)]
        || {
            let [mut x, mut y, mut xy, mut xx] = [[0.0; LANES]; 4];
            for (times, row) in time_rows.iter().zip(rows) {
                for lane in 0..LANES {
                    let ms = f64::from_bits(times[lane].wrapping_add(bias) as u64) - INTEGER_BIAS;
                    let distance = row[lane] - v0;
                    x[lane] += ms;
                    y[lane] += distance;
                    xy[lane] += ms * distance;
                    xx[lane] += ms * ms;
                }
            }
            [x, y, xy, xx]
        },
    )
    .map(total);
    for (t, v) in time_rest.iter().zip(rest) {
        let (ms, distance) = ((t - t0) as f64, v - v0);
        (x, y, xy, xx) = (x + ms, y + distance, xy + ms * distance, xx + ms * ms);
    }
    let per_ms = (xy - x * y / n) / (xx - x * x / n);
    let (slope, intercept) = (per_ms * 1e3, v0 + (y / n + per_ms * ((origin - t0) as f64 - x / n)));
    (slope.is_finite() && intercept.is_finite()).then_some((slope, intercept))
}
