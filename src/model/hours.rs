//! Hourly summaries of a series, from which range functions can be computed exactly.
//!
//! *Terms:*
//! - *hour*: open on the left, like a PromQL window: the sample of 14:00:00.000 belongs to the hour that ends there. A
//!   sample at exactly midnight gets a summary of its own, because the rest of its hour is in the previous day's block.
//! - *tail*: the last five minutes of an hour, whose samples a rollup keeps.
//! - *key samples*: the native histograms that determine an hour's rates (`model::histogram::key_samples`). A rollup
//!   keeps them too, so the summary of such an hour only counts its samples.
//!
//! *Invariants:* a summary depends only on the samples of its hour, so it has the same bits whether the compactor or a
//! query computes it, except for the `spread` that the compactor adds. Stale markers are ignored.
//!
//! *Not here:* storing summaries (`block::hours`), combining them (`promql::functions::hours`).

use std::ops::Range;

use crate::spread::Spread;
use crate::time::{DAY_MS, HOUR_MS};
use crate::{Columns, ResetHint, TimeRange, is_stale};

/// Length of a tail, in milliseconds.
pub const TAIL_MS: i64 = 300_000;
/// An hour with this many evenly spaced samples has at least two in its tail.
pub const MIN_DENSE_SAMPLES: u32 = 30;

/// The last full hour at or before `t`.
#[inline]
pub fn floor_hour(t: i64) -> i64 {
    t.saturating_sub(t.rem_euclid(HOUR_MS))
}

/// The first full hour at or after `t`.
#[inline]
pub fn ceil_hour(t: i64) -> i64 {
    t.saturating_add((HOUR_MS - t.rem_euclid(HOUR_MS)) % HOUR_MS)
}

#[inline]
pub fn is_in_tail(t: i64) -> bool {
    ceil_hour(t) - t < TAIL_MS
}

/// The hours that `range` touches.
#[inline]
pub fn whole_hours(range: TimeRange) -> TimeRange {
    TimeRange::new(hour_of(range.start).start, hour_of(range.end).end)
}

/// The timestamps that are summarised together with `t`.
fn hour_of(t: i64) -> TimeRange {
    let end = ceil_hour(t);
    match end.rem_euclid(DAY_MS) == 0 {
        true if t == end => TimeRange::new(t, t),
        is_midnight => TimeRange::new(end.saturating_sub(HOUR_MS - 1), end - i64::from(is_midnight)),
    }
}

/// Adds `inc` to the running `sum` with compensation `c`; returns the new sum and compensation.
#[inline(always)]
pub fn compensated_add(inc: f64, sum: f64, c: f64) -> (f64, f64) {
    let t = sum + inc;
    if t.is_infinite() {
        return (t, 0.0);
    }
    // Recover the low bits lost from the smaller operand.
    let lost = if sum.abs() >= inc.abs() { (sum - t) + inc } else { (inc - t) + sum };
    (t, c + lost)
}

/// The values of a [`Summary`] that a reader needs besides `first` and `last`. The others are left unspecified.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Aggregates {
    pub min: bool,
    pub max: bool,
    pub sum: bool,
    pub lost: bool,
    pub spread: bool,
}

impl Aggregates {
    pub const ALL: Self = Self { min: true, max: true, sum: true, lost: true, spread: true };

    pub fn union(self, other: Self) -> Self {
        Self {
            min: self.min | other.min,
            max: self.max | other.max,
            sum: self.sum | other.sum,
            lost: self.lost | other.lost,
            spread: self.spread | other.spread,
        }
    }
}

/// A summary of consecutive samples.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Summary {
    pub first_t: i64,
    pub last_t: i64,
    /// The number of samples. 0 marks an hour with native histograms, whose only value is `lost`.
    pub count: u32,
    pub first: f64,
    pub last: f64,
    /// NaN only if all samples are; likewise `max`.
    pub min: f64,
    pub max: f64,
    /// The compensated sum, in time order.
    pub sum: f64,
    /// The sum of the last values before each counter reset. A counter's increase is `last - first + lost`.
    ///
    /// In an hour with histograms: the number of samples, negated if there are gauge histograms; 0 without key samples.
    pub lost: f64,
    /// Known only in a rollup, and only for an hour that was summarised at once.
    pub spread: Spread,
}

impl Summary {
    /// Summarises floats in time order; `None` if there are none.
    pub fn of(mut samples: impl Iterator<Item = (i64, f64)>) -> Option<Self> {
        let (t, v) = samples.next()?;
        let (sum, mut compensation) = compensated_add(v, 0.0, 0.0);
        let mut s = Self { first_t: t, last_t: t, count: 1, first: v, last: v, min: v, max: v, sum, ..Self::default() };
        for (t, v) in samples {
            if v < s.last {
                s.lost += s.last;
            }
            (s.min, s.max) = (lower(s.min, v), higher(s.max, v));
            (s.sum, compensation) = compensated_add(v, s.sum, compensation);
            (s.last_t, s.last, s.count) = (t, v, s.count + 1);
        }
        if !s.sum.is_infinite() {
            s.sum += compensation;
        }
        Some(s)
    }

    /// An hour with histograms. `samples` is 0 if its key samples are not kept.
    pub fn of_histograms(span: TimeRange, samples: u32, has_gauges: bool) -> Self {
        let lost = if has_gauges { -f64::from(samples) } else { f64::from(samples) };
        Self { first_t: span.start, last_t: span.end, lost, ..Self::default() }
    }

    /// Updates a stored hour with histograms, given the `computed` summary of that hour in `samples`.
    fn recounted(&self, computed: &Self, samples: &Columns) -> Self {
        let span = TimeRange::new(self.first_t.min(computed.first_t), self.last_t.max(computed.last_t));
        if !self.has_key_samples() {
            let has_raw = [self.first_t, self.last_t].iter().all(|t| samples.timestamps.binary_search(t).is_ok());
            return if has_raw && computed.has_histograms() { *computed } else { Self::of_histograms(span, 0, false) };
        }
        let inside = self.rows(&samples.timestamps).filter(|at| !is_stale(samples.values[*at])).count() as u32;
        let count = computed.samples().saturating_add(self.samples().saturating_sub(inside));
        Self::of_histograms(span, count, self.has_gauges() || computed.has_gauges())
    }

    /// Joins the summaries of two parts of an hour, unless they overlap or only one has histograms.
    pub fn joined(&self, other: &Self) -> Option<Self> {
        let (a, b) = if self.first_t < other.first_t { (self, other) } else { (other, self) };
        if a.last_t < b.first_t && a.has_key_samples() && b.has_key_samples() {
            let (span, samples) = (TimeRange::new(a.first_t, b.last_t), a.samples().saturating_add(b.samples()));
            return Some(Self::of_histograms(span, samples, a.has_gauges() || b.has_gauges()));
        }
        (a.last_t < b.first_t && !a.has_histograms() && !b.has_histograms()).then(|| Self {
            last_t: b.last_t,
            last: b.last,
            count: a.count.saturating_add(b.count),
            min: lower(a.min, b.min),
            max: higher(a.max, b.max),
            sum: a.sum + b.sum,
            lost: a.lost + b.lost + if b.first < a.last { a.last } else { 0.0 },
            spread: Spread::default(),
            ..*a
        })
    }

    /// The number of samples, where an hour with histograms outweighs any other.
    fn weight(&self) -> (bool, u32) {
        (self.has_histograms(), self.samples())
    }

    /// The number of floats and histograms; 0 for an hour with histograms but without key samples.
    pub fn samples(&self) -> u32 {
        if self.has_histograms() { self.lost.abs() as u32 } else { self.count }
    }

    /// Whether the hour has histograms, and its rollup keeps their key samples. Earlier releases did not.
    pub fn has_key_samples(&self) -> bool {
        self.has_histograms() && self.samples() > 0
    }

    /// Whether the hour has gauge histograms. Its key samples then leave out the resets.
    pub fn has_gauges(&self) -> bool {
        self.has_histograms() && self.lost < 0.0
    }

    /// The indexes of the ascending `timestamps` that lie in the span.
    #[inline]
    pub fn rows(&self, timestamps: &[i64]) -> Range<usize> {
        timestamps.partition_point(|t| *t < self.first_t)..timestamps.partition_point(|t| *t <= self.last_t)
    }

    pub fn has_histograms(&self) -> bool {
        self.count == 0
    }

    pub fn span(&self) -> TimeRange {
        TimeRange::new(self.first_t, self.last_t)
    }
}

/// The minimum as `min_over_time` defines it: NaN loses, and the earlier value wins a tie.
pub fn lower(earlier: f64, later: f64) -> f64 {
    if later < earlier || earlier.is_nan() { later } else { earlier }
}

/// Like [`lower`], for the maximum.
pub fn higher(earlier: f64, later: f64) -> f64 {
    if later > earlier || earlier.is_nan() { later } else { earlier }
}

/// Appends a summary for each hour that has a sample in `samples`.
pub fn summarise(samples: &Columns, out: &mut Vec<Summary>) {
    let (ts, mut histograms, mut from) = (&samples.timestamps, samples.histograms.as_slice(), 0);
    while let Some(end) = ts.get(from).map(|t| hour_of(*t).end) {
        let to = from + ts[from..].partition_point(|t| *t <= end).max(1);
        let (in_hour, later) = histograms.split_at(histograms.partition_point(|(at, _)| (*at as usize) < to));
        let points = ts[from..to].iter().copied().zip(samples.values[from..to].iter().copied());
        if let Some(summary) = Summary::of(points.filter(|(_, v)| !is_stale(*v))) {
            let gauges = in_hour.iter().filter(|(_, h)| !h.is_stale()).map(|(_, h)| h.reset_hint == ResetHint::Gauge);
            out.push(match gauges.reduce(|a, b| a || b) {
                Some(has_gauges) => Summary::of_histograms(summary.span(), summary.count, has_gauges),
                None => summary,
            });
        }
        (histograms, from) = (later, to);
    }
}

/// Merges stored summaries with those just `computed` from `samples`, and appends the result to `out`.
///
/// If both lists have a summary of the same hour, the computed one is kept if it has more samples, among them the first
/// and the last stored one. Otherwise raw samples have expired, or only a tail was read. The stored summary then stays,
/// and is extended by the samples before and after it. A summary of floats takes only floats.
pub fn update(stored: &[Summary], computed: &[Summary], samples: &Columns, out: &mut Vec<Summary>) {
    let (ts, vs) = (&samples.timestamps, &samples.values);
    let has = |t: i64, v: f64| ts.binary_search(&t).is_ok_and(|at| vs[at] == v || (vs[at].is_nan() && v.is_nan()));
    merge_by(stored, computed, out, |old, new| {
        if old.has_histograms() {
            return old.recounted(new, samples);
        }
        if new.samples() > old.count && has(old.first_t, old.first) && has(old.last_t, old.last) {
            return *new;
        }
        let outside = [(new.first_t, old.first_t.saturating_sub(1)), (old.last_t.saturating_add(1), new.last_t)];
        let parts = outside.into_iter().filter(|(from, to)| from <= to).filter_map(|(from, to)| {
            let rows = ts.partition_point(|t| *t < from)..ts.partition_point(|t| *t <= to);
            let floats = rows.filter(|at| samples.histogram(*at).is_none());
            Summary::of(floats.map(|at| (ts[at], vs[at])).filter(|(_, v)| !is_stale(*v)))
        });
        parts.fold(*old, |all, part| all.joined(&part).unwrap_or(all))
    });
}

/// Merges two lists of summaries whose samples are unknown. Two summaries of the same hour are joined if their times do
/// not overlap. Otherwise the one with more samples is kept, and the computed one on a tie.
pub fn merge(stored: &[Summary], computed: &[Summary], out: &mut Vec<Summary>) {
    merge_by(stored, computed, out, |old, new| {
        old.joined(new).unwrap_or(if old.weight() > new.weight() { *old } else { *new })
    });
}

/// Merges two lists in time order. `combine` gets the stored and the computed summary of an hour that is in both.
fn merge_by(
    stored: &[Summary],
    computed: &[Summary],
    out: &mut Vec<Summary>,
    combine: impl Fn(&Summary, &Summary) -> Summary,
) {
    let mut stored = stored.iter().peekable();
    for new in computed {
        let hour = hour_of(new.last_t);
        out.extend(std::iter::from_fn(|| stored.next_if(|old| old.last_t < hour.start)));
        out.push(stored.next_if(|old| old.last_t <= hour.end).map_or(*new, |old| combine(old, new)));
    }
    out.extend(stored);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stale_nan;

    fn hours(samples: &[(i64, f64)]) -> Vec<Summary> {
        let (mut columns, mut out) = (Columns::default(), Vec::new());
        samples.iter().for_each(|(t, v)| columns.push_float(*t, *v));
        summarise(&columns, &mut out);
        out
    }

    #[test]
    fn hours_are_open_on_the_left_and_midnight_stands_alone() {
        let times = [DAY_MS - HOUR_MS, DAY_MS - HOUR_MS + 1, DAY_MS - 1, DAY_MS, DAY_MS + 1, DAY_MS + HOUR_MS];
        let counts: Vec<u32> = hours(&times.map(|t| (t, 1.0))).iter().map(|hour| hour.count).collect();
        assert_eq!(counts, [1, 2, 1, 2]);
        assert!(is_in_tail(-HOUR_MS) && is_in_tail(HOUR_MS - TAIL_MS + 1) && !is_in_tail(HOUR_MS - TAIL_MS));
    }

    #[test]
    fn a_summary_has_the_values_before_each_fall() {
        let found = hours(&[(1, 5.0), (2, 7.0), (3, stale_nan()), (4, 1.0), (5, 3.0), (6, 2.0)]);
        let (first_t, last_t, spread) = (1, 6, Spread::default());
        let expected = Summary {
            first_t,
            last_t,
            count: 5,
            first: 5.0,
            last: 2.0,
            min: 1.0,
            max: 7.0,
            sum: 18.0,
            lost: 10.0,
            spread,
        };
        assert_eq!(found, [expected]);
    }

    #[test]
    fn the_more_complete_summary_of_an_hour_wins() {
        let stored = hours(&[(1, 1.0), (2, 1.0), (HOUR_MS + 1, 1.0), (3 * HOUR_MS, 1.0)]);
        let (computed, mut out) = (hours(&[(2, 2.0), (HOUR_MS + 1, 2.0), (2 * HOUR_MS + 1, 2.0)]), Vec::new());
        merge(&stored[..2], &computed, &mut out);
        assert_eq!(out.iter().map(|hour| hour.last).collect::<Vec<_>>(), [1.0, 2.0, 2.0]);
        out.clear();
        merge(&stored, &computed[..1], &mut out);
        assert_eq!(out, stored);
    }

    #[test]
    fn parts_of_an_hour_are_joined_once() {
        let samples = [(1, 3.0), (2, 5.0), (3, 1.0), (4, 2.0), (5, 0.5)];
        let (early, late, whole) = (hours(&samples[..2]), hours(&samples[2..]), hours(&samples));
        for (stored, computed) in [(&early, &late), (&late, &early), (&whole, &late)] {
            let mut out = Vec::new();
            merge(stored, computed, &mut out);
            assert_eq!(out, whole);
        }
    }

    #[test]
    fn only_a_fuller_copy_replaces_a_stored_hour() {
        let (stored, fuller) = ([(2, 1.0), (4, 1.0)], [(2, 1.0), (3, 7.0), (4, 1.0)]);
        for (raw, expected) in [
            (&fuller[..], &fuller[..]),
            (&[(4, 1.0)], &stored),
            (&[(2, 7.0), (3, 7.0), (4, 7.0)], &stored),
            (&[(1, 7.0), (3, 7.0), (5, 7.0)], &[(1, 7.0), (2, 1.0), (4, 1.0), (5, 7.0)]),
        ] {
            let (mut samples, mut once, mut twice) = (Columns::default(), Vec::new(), Vec::new());
            raw.iter().for_each(|(t, v)| samples.push_float(*t, *v));
            update(&hours(&stored), &hours(raw), &samples, &mut once);
            update(&once, &hours(raw), &samples, &mut twice);
            assert_eq!([once, twice], [hours(expected), hours(expected)], "{raw:?}");
        }
    }

    #[test]
    fn a_histogram_does_not_keep_floats_out_of_a_stored_hour() {
        let (mut samples, mut computed, mut out) = (Columns::default(), Vec::new(), Vec::new());
        samples.push_float(2, 5.0);
        samples.push_histogram(3, std::sync::Arc::default());
        summarise(&samples, &mut computed);
        update(&hours(&[(1, 1.0)]), &computed, &samples, &mut out);
        assert_eq!(out, hours(&[(1, 1.0), (2, 5.0)]));
    }
}
