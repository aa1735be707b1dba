//! Chooses the samples that a rollup keeps.
//!
//! *Terms:* the *key samples* of an hour with native histograms are its first and last sample, and the two around each
//! counter reset or change of bucket layout. An hour that also has floats keeps every sample. In any series, the two
//! samples around a restart that start timestamps show are key samples too.
//!
//! *Invariants:* a rate reads only key samples and the number of all samples, so it has the same bits without the
//! others. Choosing again among the kept samples keeps them all.
//!
//! *Not here:* counting the samples (`model::hours`), evaluating them (`functions::histogram_hours`).

use super::reset::has_decreased;
use crate::hours::{Summary, is_in_tail};
use crate::sample::is_start_reset;
use crate::time::HOUR_MS;
use crate::{Columns, Histogram, ResetHint, TimeRange, TimeRanges, is_stale};

/// The tails of `samples`, and the key samples of those `hours` that have them.
pub fn kept_samples(samples: &Columns, hours: &[Summary]) -> Columns {
    let with_keys = hours.iter().filter(|hour| hour.has_key_samples());
    let keys: TimeRanges = with_keys.flat_map(|hour| key_times(samples, hour)).chain(restarts(samples)).collect();
    let mut kept = Columns::default();
    kept.append_where(samples, |t| is_in_tail(t) || keys.contains(t));
    kept
}

/// The times around each new start timestamp. The first sample counts if its counter has just begun.
fn restarts(samples: &Columns) -> impl Iterator<Item = TimeRange> {
    let (ts, live) = (&samples.timestamps, (0..samples.starts.len()).filter(|at| !is_stale(samples.values[*at])));
    let first = live.clone().take(1).filter(|at| (1..HOUR_MS).contains(&ts[*at].saturating_sub(samples.start(*at))));
    let pairs = live.clone().zip(live.skip(1)).filter(|(left, right)| is_restart(samples, *left, *right));
    first.map(|at| (at, at)).chain(pairs).map(|(left, right)| TimeRange::new(ts[left], ts[right]))
}

fn is_restart(samples: &Columns, left: usize, right: usize) -> bool {
    is_start_reset(samples.start(left), samples.timestamps[left], samples.start(right), samples.timestamps[right])
}

/// Whether a restart or a change of buckets lies between two rows.
pub fn is_break(samples: &Columns, left: usize, right: usize) -> bool {
    is_restart(samples, left, right)
        || samples.histogram(right).zip(samples.histogram(left)).is_some_and(|(h, before)| !continues(h, before))
}

fn key_times(samples: &Columns, hour: &Summary) -> Vec<TimeRange> {
    let rows = hour.rows(&samples.timestamps).filter(|at| !is_stale(samples.values[*at]));
    let histograms: Option<Vec<_>> = rows.map(|at| Some((samples.timestamps[at], samples.histogram(at)?))).collect();
    let Some(histograms) = histograms else { return vec![hour.span()] };
    let mut times = Vec::from([hour.first_t, hour.last_t].map(|t| TimeRange::new(t, t)));
    // Some bucket of a gauge falls at nearly every sample, so keeping its resets would keep the raw samples.
    if !hour.has_gauges() {
        let breaks = histograms.windows(2).filter(|pair| !continues(pair[1].1, pair[0].1));
        times.extend(breaks.map(|pair| TimeRange::new(pair[0].0, pair[1].0)));
    }
    times
}

/// Whether `h` only adds observations to `before`. That is transitive, so no reset appears where samples are left out.
fn continues(h: &Histogram, before: &Histogram) -> bool {
    h.reset_hint != ResetHint::Reset
        && h.schema == before.schema
        && h.zero_threshold == before.zero_threshold
        && h.custom_values == before.custom_values
        && !has_decreased(h, before)
}

#[cfg(test)]
mod tests {
    use super::super::tests::of;
    use super::*;
    use crate::hours::summarise;

    #[test]
    fn a_counter_keeps_its_reset_and_a_gauge_does_not() {
        for (reset_hint, expected) in [(ResetHint::Unknown, &[1, 29, 30][..]), (ResetHint::Gauge, &[1])] {
            let (mut samples, mut hours) = (Columns::default(), Vec::new());
            for minute in 1..=60 {
                let count = if minute < 30 { minute } else { minute - 30 };
                samples.push_histogram(minute * 60_000, Histogram { reset_hint, ..of(0, 0, &[count as f64]) }.into());
            }
            summarise(&samples, &mut hours);
            let kept = kept_samples(&samples, &hours);
            let minutes: Vec<i64> = kept.timestamps.iter().map(|t| t / 60_000).collect();
            assert_eq!(minutes, [expected, &[56, 57, 58, 59, 60]].concat());
            assert_eq!(kept_samples(&kept, &hours), kept);
        }
    }
}
