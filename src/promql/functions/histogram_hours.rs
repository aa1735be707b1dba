//! Prepares the hours of a series with native histograms for range functions.
//!
//! *Terms:* a rollup keeps the *key samples* of an hour with histograms (`histogram::key_samples`), and the number of
//! all its samples. The others are *omitted*.
//!
//! *Invariants:* only histograms are omitted from such an hour, and a window that cuts it has all samples of its part.
//!
//! *Not here:* the functions, which are those for raw histograms (`histogram_range`) and for hours of floats (`hours`).

use super::window::{Points, Window};
use metrolith_model::hours::{Summary, ceil_hour, floor_hour};

/// Summarises only the floats of `hours`. `floats` must have those that share an hour with histograms.
pub(crate) fn float_hours(hours: &[Summary], floats: Points<'_>) -> Vec<Summary> {
    let of_floats = |hour: &Summary| match hour.has_histograms() {
        true => Summary::of(hour.rows(floats.ts).map(|at| (floats.ts[at], floats.vs[at]))),
        false => Some(*hour),
    };
    hours.iter().filter_map(of_floats).collect()
}

/// Counts omitted histograms. Each entry has the time of an hour's last sample, and the total up to it.
pub(crate) struct OmittedHistograms(Vec<(i64, u64)>);

impl OmittedHistograms {
    /// `read` has the timestamps of the floats and of the histograms that were read. An omitted histogram counts as the
    /// `weight` of its hour.
    pub(crate) fn new(hours: &[Summary], read: [&[i64]; 2], weight: impl Fn(&Summary) -> u64) -> Self {
        let mut total = 0;
        let totals = hours.iter().filter(|hour| hour.has_histograms()).map(|hour| {
            let read: usize = read.iter().map(|ts| hour.rows(ts).len()).sum();
            total += u64::from(hour.samples()).saturating_sub(read as u64) * weight(hour);
            (hour.last_t, total)
        });
        Self(totals.collect())
    }

    /// The total for the full hours of `window`.
    pub(crate) fn within(&self, window: Window) -> u64 {
        self.between(ceil_hour(window.start), floor_hour(window.end))
    }

    /// The total for the summaries that end after `start`, up to `end`.
    pub(crate) fn between(&self, start: i64, end: i64) -> u64 {
        let up_to = |t: i64| self.0[..self.0.partition_point(|(end, _)| *end <= t)].last().map_or(0, |(_, n)| *n);
        up_to(end).saturating_sub(up_to(start))
    }
}
