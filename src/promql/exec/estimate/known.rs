//! What is known of an hour's samples, and where the others lie.
//!
//! *Invariants:* no expired sample lies in a tail, or between two key samples that were neighbours.
//!
//! *Not here:* the values of expired samples (`shape`).

use std::sync::Arc;

use super::ramp::Gap;
use metrolith_model::histogram::is_break;
use metrolith_model::hours::{MIN_DENSE_SAMPLES, Summary, TAIL_MS, ceil_hour, is_in_tail};
use metrolith_model::{Columns, is_stale, stale_nan};

/// The rows of an hour's samples, without stale markers.
pub(super) fn rows(hour: &Summary, samples: &Columns) -> impl Iterator<Item = usize> + Clone {
    hour.rows(&samples.timestamps).filter(|at| !is_stale(samples.values[*at]))
}

/// The first and last sample of each hour that has lost any, and a stale marker where the series ends.
pub(super) fn missing_ends(samples: &Columns, hours: &[Summary], lookback: i64) -> Columns {
    let mut ends = Columns::default();
    for (at, hour) in hours.iter().enumerate() {
        if rows(hour, samples).count() >= hour.samples() as usize {
            continue;
        }
        for (t, v) in [(hour.first_t, hour.first), (hour.last_t, hour.last)].into_iter().take(hour.count as usize) {
            ends.push_float(t, v);
            ends.set_last_start(start_at(samples, t));
        }
        let previous = hours[..at].last().map(|hour| hour.last_t).filter(|t| hour.first_t - t < TAIL_MS);
        let intervals = i64::from(hour.samples()) - i64::from(previous.is_none());
        let Some(interval) = (hour.last_t - previous.unwrap_or(hour.first_t)).checked_div(intervals) else { continue };
        // A series that was pushed had no marker, and showed for the lookback however short its life.
        let end = (hour.last_t + interval).max(previous.unwrap_or(hour.first_t.saturating_add(lookback)));
        let goes_on = hours.get(at + 1).is_some_and(|next| next.first_t <= end.saturating_add(interval));
        if end > hour.last_t && !goes_on && !is_in_tail(end) {
            ends.push_float(end, stale_nan());
        }
    }
    ends
}

/// The start timestamp that a sample at `t` had, going by its neighbours.
fn start_at(samples: &Columns, t: i64) -> i64 {
    if samples.starts.is_empty() {
        return 0;
    }
    let next = samples.timestamps.partition_point(|at| *at < t);
    [next, next.saturating_sub(1)]
        .map(|at| samples.start(at))
        .into_iter()
        .find(|start| (1..t).contains(start))
        .unwrap_or(0)
}

/// Adds those of `more` whose times `samples` lack.
pub(super) fn interleave(samples: &mut Columns, more: &Columns) {
    if more.is_empty() {
        return;
    }
    let (own, mut next) = (std::mem::take(samples), 0);
    let mut copy = |from: &Columns, at: usize| {
        let t = from.timestamps[at];
        if samples.timestamps.last() < Some(&t) {
            match from.histogram(at) {
                Some(h) => samples.push_histogram(t, Arc::clone(h)),
                None => samples.push_float(t, from.values[at]),
            }
            samples.set_last_start(from.start(at));
        }
    };
    for (at, t) in more.timestamps.iter().enumerate() {
        while own.timestamps.get(next).is_some_and(|own| own <= t) {
            copy(&own, next);
            next += 1;
        }
        copy(more, at);
    }
    (next..own.len()).for_each(|at| copy(&own, at));
}

/// The interval of the samples in an hour's tail, if it has two.
pub(super) fn tail_interval(hour: &Summary, samples: &Columns) -> Option<i64> {
    let mut times = rows(hour, samples).map(|at| samples.timestamps[at]).filter(|t| is_in_tail(*t));
    let first = times.next()?;
    times.zip(1..).last().map(|(last, intervals)| (last - first) / intervals)
}

/// Divides the expired samples of an hour among its gaps, by their lengths.
pub(super) fn gaps(hour: &Summary, samples: &Columns) -> Vec<Gap> {
    let (rows, ts) = (rows(hour, samples), &samples.timestamps);
    if hour.samples() == 0 {
        return Vec::from_iter(gap_between_tails(hour, samples));
    }
    let mut missing = i64::from(hour.samples()) - rows.clone().count() as i64;
    // Some imported rollups have only the last sample of each tail.
    let is_thin = hour.count >= MIN_DENSE_SAMPLES && tail_interval(hour, samples).is_none();
    let end = ceil_hour(hour.last_t) - if is_thin { 0 } else { TAIL_MS };
    let pairs = rows.clone().zip(rows.skip(1)).filter(|(left, _)| missing > 0 && ts[*left] < end);
    let mut gaps = Vec::from_iter(pairs.map(|(left, right)| {
        let (start, length) = (ts[left], ts[right] - ts[left]);
        Gap { left, right, count: 0, start, length, room: (length - 1).min(end - start) }
    }));
    // Earlier releases did not keep the samples around a new start timestamp, so a sole gap may span one.
    if gaps.len() > 1 && !hour.has_gauges() {
        gaps.retain(|gap| !is_break(samples, gap.left, gap.right));
    }
    let interval = (hour.last_t - hour.first_t) / i64::from(hour.samples().max(2) - 1);
    let weight = |gap: &Gap| (gap.length - interval).max(1);
    let mut weights: i64 = gaps.iter().map(weight).sum();
    for gap in &mut gaps {
        gap.count = ((missing * weight(gap) + weights / 2) / weights).min(gap.room);
        (missing, weights) = (missing - gap.count, weights - weight(gap));
    }
    gaps.retain(|gap| gap.count > 0);
    gaps
}

/// Of an hour of histograms, the first releases kept only the tail.
fn gap_between_tails(hour: &Summary, samples: &Columns) -> Option<Gap> {
    let right = rows(hour, samples).next()?;
    let left = right.checked_sub(1).filter(|left| samples.histogram(*left).is_some_and(|h| !h.is_stale()))?;
    let (start, length) = (samples.timestamps[left], samples.timestamps[right] - samples.timestamps[left]);
    let count = length / tail_interval(hour, samples).unwrap_or(TAIL_MS) - 1;
    let is_continued =
        hour.first_t - start <= TAIL_MS && samples.histogram(right).is_some() && !is_break(samples, left, right);
    (count > 0 && is_continued).then_some(Gap { left, right, count, start, length, room: length - 1 })
}
