//! Estimates the samples of windows of native histograms, which have only count, sum and counter.
//!
//! The counter equals the raw value until the first reset in a chunk, and starts from the raw value again in the next
//! chunk. Used as it is, it would fall there, and `rate` would count everything since the reset twice. So after a reset
//! a window ends with its average, which is a value that the series had within the window.
//!
//! *Invariants:* the samples fall only where the series was reset, whichever chunks and replicas they come from.

use std::sync::Arc;

use super::window::Grid;
use metrolith_model::histogram::{add, divided, scaled, sub};
use metrolith_model::{Columns, Histogram, ResetHint};

/// The counter is a sum of thousands of differences, each rounded.
const RELATIVE_ERROR: f64 = 1e-12;

pub(super) struct HistogramWindow {
    mean: Histogram,
    /// The last value, if the counter tells it.
    last: Option<Histogram>,
}

/// `sums` and `counter` have a histogram for each of `grids`.
pub(super) fn windows(grids: &[Grid], sums: &Columns, counter: &Columns) -> impl Iterator<Item = HistogramWindow> {
    let (mut before, mut is_raw) = (0.0, true);
    grids.iter().zip(&sums.histograms).zip(&counter.histograms).map(move |((grid, (_, sum)), (_, total))| {
        let reset_hint = if total.reset_hint == ResetHint::Gauge { ResetHint::Gauge } else { ResetHint::Unknown };
        let mean = Histogram { reset_hint, ..divided(sum, grid.count.into()) };
        is_raw &= mean.count >= std::mem::replace(&mut before, total.count) * (1.0 - RELATIVE_ERROR);
        HistogramWindow { mean, last: is_raw.then(|| Histogram { reset_hint, ..Histogram::clone(total) }) }
    })
}

/// The samples of ascending windows that do not overlap.
pub(super) fn samples(windows: &[(Grid, &HistogramWindow)]) -> Columns {
    let (mut samples, mut previous) = (Columns::default(), None::<(i64, &Histogram)>);
    for (at, (grid, window)) in windows.iter().enumerate() {
        let (mean, interval) = (&window.mean, (grid.span.end - grid.span.start) / i64::from(grid.count.max(2) - 1));
        // The average of a window with a reset mixes both sides of it, so the reset is moved to the next window.
        let is_mixed = |before: &Histogram| match windows.get(at + 1) {
            Some((_, next)) => next.mean.count < mean.count,
            None => mean.count < before.count,
        };
        let to = match (&window.last, previous) {
            _ if mean.reset_hint == ResetHint::Gauge => mean,
            (Some(last), _) => last,
            (None, Some((_, before))) if is_mixed(before) => before,
            (None, _) => mean,
        };
        let (from, from_t) = match previous {
            _ if mean.reset_hint == ResetHint::Gauge => (mean.clone(), grid.span.start),
            Some((t, before)) if growth(before, to).is_some() => (before.clone(), t),
            Some(_) => (scaled(to, 0.0), grid.span.start - interval),
            // Anything below the average might be below the sample before the window, which is not known.
            None => (mean.clone(), grid.span.start.midpoint(grid.span.end)),
        };
        let growth = growth(&from, to);
        // A chunk has the coarsest schema of its samples. A finer one in the next chunk would pass for a reset.
        let reset_hint = if growth.is_some() && to.schema > from.schema { ResetHint::NotReset } else { to.reset_hint };
        for (t, _) in grid.times() {
            let share = (t - from_t).max(0) as f64 / (grid.span.end - from_t).max(1) as f64;
            let between =
                growth.as_ref().filter(|_| t < grid.span.end).and_then(|g| add(&from, &scaled(g, share)).ok());
            let h = match between {
                Some(sum) => Histogram { reset_hint: to.reset_hint, ..sum.histogram },
                None => Histogram { reset_hint, ..to.clone() },
            };
            samples.push_histogram(t, Arc::new(h));
        }
        previous = Some((grid.span.end, to));
    }
    samples
}

/// `to - from`, unless a count falls.
fn growth(from: &Histogram, to: &Histogram) -> Option<Histogram> {
    let growth = sub(to, from).ok()?.histogram;
    let is_growth =
        growth.positive.iter().chain(&growth.negative).chain([&growth.count, &growth.zero_count]).all(|n| *n >= 0.0);
    is_growth.then_some(growth)
}
