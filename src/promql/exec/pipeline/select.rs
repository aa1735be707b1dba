//! Instant vector selectors, which return the newest sample within the lookback at each step.
//!
//! *Invariants:* the window is open on the left. A stale marker hides its series until the next sample, and the samples
//! are traversed once, regardless of the number of steps. `smoothed` differs: it ignores stale markers, and searches
//! the samples at each step.
//!
//! *Not here:* range vectors (`calls::range`).

use std::sync::Arc;

use crate::exec::column::{Column, Sample};
use crate::functions::histogram_range::{Finding, Findings};
use crate::functions::window::{EdgeCursor, Windows};
use crate::functions::{histogram_extended, rate};
use crate::plan::SelectorOutput;
use metrolith_model::histogram::detect_reset;
use metrolith_model::{Columns, ResetHint, is_stale};

/// Fills `out` with the selector's value at each step for one series. `pick` chooses the value or a timestamp of each
/// sample. `found` collects the conditions that later become annotations, such as floats mixed with histograms.
pub fn select(samples: &Columns, windows: &Windows, pick: SelectorOutput, out: &mut Column, found: &mut Findings) {
    out.reset(windows.grid.len());
    if pick == SelectorOutput::Smoothed {
        return smoothed(samples, windows, out, found);
    }
    if pick == SelectorOutput::Value && samples.histograms.is_empty() {
        return newest_floats(&samples.timestamps, &samples.values, *windows, &mut out.values);
    }
    let ts = &samples.timestamps;
    let mut histograms = samples.histograms.as_slice();
    let mut end = EdgeCursor::default();
    for step in 0..out.values.len() {
        let window = windows.window(step);
        let Some(at) = end.advance(ts, window.end).checked_sub(1) else { continue };
        let v = samples.values[at];
        if ts[at] <= window.start || is_stale(v) {
            continue;
        }
        match pick {
            SelectorOutput::Timestamp => out.values[step] = ts[at] as f64 / 1000.0,
            SelectorOutput::StartTimestamp => out.values[step] = samples.start(at) as f64 / 1000.0,
            SelectorOutput::InfoTimestamp if samples.histogram(at).is_none() => {
                out.values[step] = ts[at] as f64 / 1000.0
            }
            _ if histograms.is_empty() => out.values[step] = v,
            _ => {
                histograms = &histograms[histograms.partition_point(|(i, _)| (*i as usize) < at)..];
                match histograms.first() {
                    Some((i, h)) if *i as usize == at => out.histograms.push((step as u32, h.clone())),
                    _ => out.values[step] = v,
                }
            }
        }
    }
}

/// The usual case of [`select`]. A stale marker needs no test, because it is also what marks a step as absent.
fn newest_floats(ts: &[i64], vs: &[f64], windows: Windows, out: &mut [f64]) {
    let (steps, mut end) = (windows.steps_over(ts, out.len()), EdgeCursor::default());
    for (step, slot) in steps.clone().zip(&mut out[steps]) {
        let window = windows.window(step);
        if let Some(at) = end.advance(ts, window.end).checked_sub(1).filter(|at| ts[*at] > window.start) {
            *slot = vs[at];
        }
    }
}

/// Interpolates linearly between the samples around each step. The last sample is carried forward within the lookback.
fn smoothed(samples: &Columns, windows: &Windows, out: &mut Column, found: &mut Findings) {
    let is_live = |i: &usize| !is_stale(samples.values[*i]);
    let live_indexes: Vec<usize> = (0..samples.len()).filter(is_live).collect();
    let time = |i: usize| samples.timestamps[live_indexes[i]];
    for step in 0..out.values.len() {
        let window = windows.window(step);
        let after = live_indexes.partition_point(|i| samples.timestamps[*i] < window.end);
        let in_lookback = |i: usize| time(i) > window.start && time(i) <= window.end + windows.after;
        let right = (after < live_indexes.len() && in_lookback(after)).then_some(after);
        let left = after.checked_sub(1).filter(|i| in_lookback(*i));
        if !samples.histograms.is_empty() {
            let lookback = (window.start, window.end + windows.after);
            let at = |i: usize| live_indexes[i];
            if let Some(sample) =
                smoothed_histogram(samples, (left.map(at), right.map(at)), window.end, lookback, found)
            {
                out.put(step, sample);
            }
            continue;
        }
        let point = |i: usize| (time(i), samples.values[live_indexes[i]]);
        out.values[step] = match (left, right) {
            (_, Some(r)) if time(r) == window.end => point(r).1,
            (Some(l), Some(r)) => rate::interpolate(point(l), point(r), window.end, false),
            (Some(l), None) => point(l).1,
            (None, _) => continue,
        };
    }
}

/// Like [`smoothed`], for one step of a series with histograms. `lookback` is the range `(start, end]` around `t`.
/// Returns `None` if that range has both floats and histograms.
fn smoothed_histogram(
    samples: &Columns,
    (left, right): (Option<usize>, Option<usize>),
    t: i64,
    lookback: (i64, i64),
    found: &mut Findings,
) -> Option<Sample> {
    let [from, to] = [lookback.0, lookback.1].map(|edge| samples.timestamps.partition_point(|t| *t <= edge));
    let live = (from..to).filter(|i| !is_stale(samples.values[*i]));
    let histograms = live.clone().filter(|i| samples.histogram(*i).is_some()).count();
    if (1..live.count()).contains(&histograms) {
        found.add(Finding::MixedFloats);
        return None;
    }
    let sample_at = |i: usize| match samples.histogram(i) {
        Some(h) => Sample::Histogram(Arc::clone(h)),
        None => Sample::Float(samples.values[i]),
    };
    let (l, r) = match (left, right) {
        (_, Some(r)) if samples.timestamps[r] == t => return Some(sample_at(r)),
        (Some(l), None) => return Some(sample_at(l)),
        (Some(l), Some(r)) => (l, r),
        (None, _) => return None,
    };
    let (Some(before), Some(after)) = (samples.histogram(l), samples.histogram(r)) else {
        let point = |i: usize| (samples.timestamps[i], samples.values[i]);
        return Some(Sample::Float(rate::interpolate(point(l), point(r), t, false)));
    };
    let gauge = [before, after].iter().any(|h| h.reset_hint == ResetHint::Gauge);
    let reset = !gauge && detect_reset(after, before);
    let (before, after) = ((samples.timestamps[l], &**before), (samples.timestamps[r], &**after));
    match histogram_extended::interpolate(before, after, t, reset, found) {
        Ok(h) => Some(Sample::Histogram(Arc::new(h))),
        Err(_) => {
            found.add(Finding::MixedSchemas);
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::functions::window::is_absent;
    use metrolith_model::{StepGrid, stale_nan};

    fn at(samples: &[(i64, f64)], t: i64, lookback: i64) -> Option<f64> {
        let mut columns = Columns::default();
        samples.iter().for_each(|(t, v)| columns.push_float(*t, *v));
        let windows = Windows { grid: StepGrid::instant(t), offset: 0, range: lookback, at: None, before: 0, after: 0 };
        let mut out = Column::default();
        select(&columns, &windows, SelectorOutput::Value, &mut out, &mut Findings::default());
        (!is_absent(out.values[0])).then_some(out.values[0])
    }

    #[test]
    fn the_lookback_is_open_on_the_left() {
        assert_eq!(at(&[(0, 1.0)], 9, 10), Some(1.0));
        assert_eq!(at(&[(0, 1.0)], 10, 10), None);
        assert_eq!(at(&[(0, 1.0)], -1, 10), None);
    }

    #[test]
    fn a_stale_marker_hides_older_samples() {
        assert_eq!(at(&[(0, 1.0), (5, stale_nan())], 6, 10), None);
        assert_eq!(at(&[(0, 1.0), (5, stale_nan()), (6, 2.0)], 6, 10), Some(2.0));
    }
}
