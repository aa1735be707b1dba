//! Finds the samples of a request that show how far its sender lags.
//!
//! *Not here:* what rules make of the lag (`alerting::replicated::sender`).

use metrolith_model::{Batch, TimeRange, is_stale};

/// Rules wait no longer than this for a sample, so an older one is not lag.
pub const MAX_LAG_MS: i64 = 60_000;

/// The range of the timestamps in `batch`, without series that reach further back than [`MAX_LAG_MS`]. Stale markers do
/// not count: Prometheus writes those of a removed target a scrape interval late, and its own rules do not wait either.
pub fn recent_times(batch: &Batch, now_ms: i64) -> Option<TimeRange> {
    times_from(batch, now_ms - MAX_LAG_MS, now_ms)
}

/// Like [`recent_times`], with the series of any age.
pub fn all_times(batch: &Batch, now_ms: i64) -> Option<TimeRange> {
    times_from(batch, i64::MIN, now_ms)
}

fn times_from(batch: &Batch, from_ms: i64, now_ms: i64) -> Option<TimeRange> {
    let (mut oldest, mut newest) = (i64::MAX, i64::MIN);
    for row in &batch.series {
        let (first, last) = match batch.samples_of(row) {
            // Most series of a request have one sample.
            [only] if row.histograms.is_empty() && !is_stale(only.v) => (only.t, only.t),
            floats => {
                let floats = floats.iter().filter(|sample| !is_stale(sample.v)).map(|sample| sample.t);
                let histograms = batch.histograms_of(row).iter().filter(|sample| !is_stale(sample.h.sum));
                let times = floats.chain(histograms.map(|sample| sample.t));
                times.fold((i64::MAX, i64::MIN), |(first, last), t| (first.min(t), last.max(t)))
            }
        };
        if first >= from_ms {
            (oldest, newest) = (oldest.min(first), newest.max(last));
        }
    }
    // A timestamp in the future does not show that everything before it has arrived.
    (oldest <= newest).then(|| TimeRange::new(oldest.min(now_ms), newest.min(now_ms)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::{SampleRow, SeriesRow, stale_nan};

    #[test]
    fn history_stale_markers_and_dropped_series_are_not_lag() {
        let samples = [(0, 1.0), (50_000, 1.0), (60_000, stale_nan()), (70_000, 1.0), (95_000, 1.0), (900_000, 1.0)];
        let samples = samples.map(|(t, v)| SampleRow { t, v, start: 0 }).to_vec();
        let row = |samples| SeriesRow { labels: 0..0, hash: 0, samples, histograms: 0..0, exemplars: 0..0 };
        let mut batch = Batch { samples, series: vec![row(0..2), row(2..3)], ..Batch::default() };
        assert_eq!(recent_times(&batch, 100_000), None);
        batch.series.push(row(4..6));
        assert_eq!(recent_times(&batch, 100_000), Some(TimeRange::new(95_000, 100_000)));
    }
}
