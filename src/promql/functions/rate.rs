//! `rate`, `increase`, `delta`, `irate`, `idelta`, `resets`, `changes` over floats.
//!
//! *Terms:* a sample's *start timestamp* (`start`) is the time at which its counter began; 0 means none. `ts` and `vs`
//! are the timestamps and values of a series, and `lo..hi` indexes the samples of one step's window. `ABSENT` means
//! that the step has no result.
//!
//! *Invariants:* the order of floating-point operations is that of Prometheus' `extrapolatedRate`, so results are
//! bit-equal. A window costs O(1) plus its resets, except that `anchored` and `smoothed` counters scan all its samples.
//!
//! *Not here:* native histograms (`functions::histogram_range`).

mod timeline;

pub(crate) use self::timeline::TimelineRate;
use super::window::{ABSENT, Kernel, Points, Window, Windows};
pub use metrolith_model::sample::is_start_reset;
use metrolith_model::simd::vectorised;

/// Whether a sample's start timestamp precedes the previous sample and differs from that sample's start.
pub fn is_start_overlap(previous_start: i64, previous_t: i64, start: i64) -> bool {
    start != 0 && start < previous_t && start != previous_start
}

/// Whether any window contains overlapping start timestamps. Windows that contain any of `others` (timestamps of the
/// other sample type) are skipped, because a mixed window has no rate.
pub fn starts_overlap(ts: &[i64], starts: &[i64], others: &[i64], windows: &Windows) -> bool {
    let overlap = |i: &usize| is_start_overlap(starts[i - 1], ts[i - 1], starts[*i]);
    let mut pairs = (1..starts.len()).filter(overlap).peekable();
    if pairs.peek().is_none() {
        return false;
    }
    let pairs: Vec<usize> = pairs.collect();
    (0..windows.grid.len()).any(|step| {
        let window = windows.window(step);
        // Only the first pair that starts in the window needs checking, since it also ends first.
        let first = pairs.partition_point(|i| ts[i - 1] <= window.start);
        pairs.get(first).is_some_and(|i| ts[*i] <= window.end)
            && !others.iter().any(|t| *t > window.start && *t <= window.end)
    })
}

/// Sorted indexes of counter resets, with a cursor that advances with the windows.
#[derive(Clone, Default)]
struct Resets {
    at: Vec<u32>,
    /// Index into `at` of the first reset after the window's first sample.
    from: usize,
}

impl Resets {
    fn scan(&mut self, points: Points<'_>) {
        self.at.clear();
        self.from = 0;
        if points.starts.is_empty() {
            return self.scan_values(points.vs);
        }
        let (ts, starts) = (points.ts, points.starts);
        self.at.extend(
            (1..ts.len())
                .filter(|i| {
                    points.vs[*i] < points.vs[i - 1] || is_start_reset(starts[i - 1], ts[i - 1], starts[*i], ts[*i])
                })
                .map(|i| i as u32),
        );
    }

    /// Resets are rare, so each run of values is first tested as a whole, without a branch per value.
    fn scan_values(&mut self, values: &[f64]) {
        const RUN: usize = 256;
        let later = values.get(1..).unwrap_or_default();
        vectorised(
            #[inline(always)]
            || {
                for (run, (earlier, later)) in values.chunks(RUN).zip(later.chunks(RUN)).enumerate() {
                    let mut has_drop = false;
                    for (earlier, later) in earlier.iter().zip(later) {
                        has_drop |= later < earlier;
                    }
                    if has_drop {
                        let drops = (0..later.len()).filter(|i| later[*i] < earlier[*i]);
                        self.at.extend(drops.map(|i| (run * RUN + i + 1) as u32));
                    }
                }
            },
        );
    }

    /// The resets between two samples of `lo..hi`.
    #[inline(always)]
    fn within(&mut self, lo: usize, hi: usize) -> &[u32] {
        while self.from < self.at.len() && self.at[self.from] as usize <= lo {
            self.from += 1;
        }
        let tail = &self.at[self.from..];
        if tail.first().is_none_or(|first| *first as usize >= hi) {
            return &[];
        }
        &tail[..tail.partition_point(|i| (*i as usize) < hi)]
    }
}

/// `rate`, `increase` and `delta`.
#[derive(Clone)]
pub struct ExtrapolatedRate {
    counter: bool,
    /// The range in seconds for `rate`, which divides by it; 0 for `increase` and `delta`.
    per: f64,
    resets: Resets,
    timing: SampleTiming,
    extrapolation: Extrapolation,
}

impl ExtrapolatedRate {
    fn new(counter: bool, per: f64) -> Self {
        Self {
            counter,
            per,
            resets: Resets::default(),
            timing: SampleTiming::default(),
            extrapolation: Extrapolation::default(),
        }
    }

    /// `rate(…[range])`, with `range` in milliseconds.
    pub fn rate(range: i64) -> Self {
        Self::new(true, range as f64 / 1000.0)
    }

    pub fn increase() -> Self {
        Self::new(true, 0.0)
    }

    pub fn delta() -> Self {
        Self::new(false, 0.0)
    }

    pub(super) fn is_counter(&self) -> bool {
        self.counter
    }

    /// Extrapolates the change between a window's first and last sample to the window's edges.
    #[inline(always)]
    pub(super) fn extrapolate(&mut self, change: f64, first: f64, timing: SampleTiming) -> f64 {
        let (first, per) = (if self.counter { first } else { f64::NAN }, self.per);
        change * self.extrapolation_of(timing).factor(change, first, per)
    }

    #[inline(always)]
    fn extrapolation_of(&mut self, timing: SampleTiming) -> &Extrapolation {
        if timing != self.timing {
            (self.timing, self.extrapolation) = (timing, Extrapolation::of(timing, self.per));
        }
        &self.extrapolation
    }
}

impl Kernel for ExtrapolatedRate {
    fn begin(&mut self, points: Points<'_>) {
        if self.counter {
            self.resets.scan(points);
        }
    }

    #[inline(always)]
    fn eval(&mut self, points: Points<'_>, lo: usize, hi: usize, window: Window) -> f64 {
        let n = hi - lo;
        // If the counter started inside the window, it was zero at that time.
        let start = if self.counter && !points.starts.is_empty() { points.starts[lo] } else { 0 };
        let from_start = start != 0 && start > window.start && start < points.ts[lo];
        if n < 2 && !from_start {
            return ABSENT;
        }
        let (first, last) = (points.vs[lo], points.vs[hi - 1]);
        let mut result = last - first;
        if self.counter {
            for &i in self.resets.within(lo, hi) {
                result += points.vs[i as usize - 1];
            }
        }
        if from_start {
            // Count from zero. Subtracting `first` and adding it back reproduces Prometheus' rounding.
            result += first;
        }
        let first_t = if from_start { start } else { points.ts[lo] };
        let last_t = points.ts[hi - 1];
        let to_start = if from_start { 0 } else { first_t - window.start };
        let first_to_last = last_t - points.ts[lo];
        let timing = SampleTiming {
            to_start,
            first_to_last,
            covered: last_t - first_t,
            to_end: window.end - last_t,
            intervals: n - 1,
        };
        self.extrapolate(result, if from_start { f64::NAN } else { first }, timing)
    }
}

/// Sample timing within a window, in milliseconds. With regular scrapes it is the same at every step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct SampleTiming {
    /// From the start of the window to the first sample; 0 if the counter started inside the window.
    pub(super) to_start: i64,
    /// From the first sample to the last.
    pub(super) first_to_last: i64,
    /// Like `first_to_last`, but measured from the counter's start timestamp if that lies in the window.
    pub(super) covered: i64,
    pub(super) to_end: i64,
    /// The number of samples minus one.
    pub(super) intervals: usize,
}

/// The factor that extrapolates the difference of the last and first sample towards the window's edges. Cached across
/// steps, because it costs six divisions.
#[derive(Debug, Clone, Copy, Default)]
struct Extrapolation {
    /// The seconds that the samples cover.
    sampled: f64,
    to_start: f64,
    to_end: f64,
    factor: f64,
}

impl Extrapolation {
    fn of(timing: SampleTiming, per: f64) -> Self {
        let mut to_start = timing.to_start as f64 / 1000.0;
        let mut to_end = timing.to_end as f64 / 1000.0;
        let sampled = timing.covered as f64 / 1000.0;
        // A start timestamp is not a scrape, so it is excluded from the average. A single sample is not extrapolated.
        let average = timing.first_to_last as f64 / 1000.0 / timing.intervals.max(1) as f64;
        // Extrapolate to a window edge that is less than 1.1 average intervals away. Otherwise assume that the series
        // starts or ends half an interval beyond its samples.
        let threshold = average * 1.1;
        if to_start >= threshold {
            to_start = average / 2.0;
        }
        if to_end >= threshold {
            to_end = average / 2.0;
        }
        Self { sampled, to_start, to_end, factor: factor(sampled, to_start, to_end, per) }
    }

    /// The factor, limited so that a counter is not extrapolated below zero. `first` is the counter's first value in
    /// the window; NaN disables the limit.
    #[inline(always)]
    fn factor(&self, result: f64, first: f64, per: f64) -> f64 {
        // Avoid the division if the zero crossing is clearly beyond the edge.
        // One branch, because a processor cannot predict whether a slow counter has grown.
        let near_zero =
            (result > 0.0) & (first >= 0.0) & (self.sampled * first <= self.to_start * result * (1.0 + 1e-9));
        if near_zero {
            let to_zero = self.sampled * (first / result);
            if to_zero < self.to_start {
                return factor(self.sampled, to_zero, self.to_end, per);
            }
        }
        self.factor
    }
}

fn factor(sampled: f64, to_start: f64, to_end: f64, per: f64) -> f64 {
    let factor = (sampled + to_start + to_end) / sampled;
    if per != 0.0 { factor / per } else { factor }
}

/// `rate`, `increase` and `delta` for `anchored` and `smoothed` selectors. Instead of extrapolating, edge values are
/// taken or interpolated from the samples around the window's edges.
#[derive(Clone)]
pub struct ExtendedRate {
    /// Counter (correct for resets) rather than gauge.
    pub counter: bool,
    /// The range in seconds for `rate`, which divides by it; 0 for `increase` and `delta`.
    pub per: f64,
    /// `smoothed` rather than `anchored`.
    pub smoothed: bool,
}

/// Interpolates linearly between two samples at `t`. A counter that decreased is assumed to have restarted at zero.
pub fn interpolate(left: (i64, f64), right: (i64, f64), t: i64, counter: bool) -> f64 {
    let from = if counter && right.1 < left.1 { 0.0 } else { left.1 };
    from + (right.1 - from) * (t - left.0) as f64 / (right.0 - left.0) as f64
}

/// Index of the last sample at or before `start`, not counting the final sample of `ts`; 0 if there is none.
pub(super) fn anchor(ts: &[i64], start: i64) -> usize {
    ts[..ts.len() - 1].partition_point(|t| *t <= start).saturating_sub(1)
}

impl Kernel for ExtendedRate {
    fn eval(&mut self, points: Points<'_>, lo: usize, hi: usize, window: Window) -> f64 {
        let (ts, vs) = (&points.ts[lo..hi], &points.vs[lo..hi]);
        let mut first = anchor(ts, window.start);
        let mut last = ts.len() - 1;
        if self.smoothed {
            last = ts[..last].partition_point(|t| *t < window.end);
        }
        if ts[last] <= window.start || (self.smoothed && ts[first] > window.end) {
            return ABSENT;
        }
        let at = |i: usize| (ts[i], vs[i]);
        let left = if self.smoothed && ts[first] < window.start {
            interpolate(at(first), at(first + 1), window.start, self.counter)
        } else {
            vs[first]
        };
        let right = if self.smoothed && last > 0 && ts[last] > window.end {
            interpolate(at(last - 1), at(last), window.end, self.counter)
        } else {
            vs[last]
        };
        let mut result = right - left;
        if self.counter {
            // Samples on the edges are part of `left` and `right` already.
            first += usize::from(ts[first] <= window.start);
            let end = last + usize::from(ts[last] < window.end);
            // Sum the reset corrections separately first, as Prometheus does.
            let (mut previous, mut correction) = (left, 0.0);
            for &v in vs.get(first..end).unwrap_or_default().iter().chain([&right]) {
                if v < previous {
                    correction += previous;
                }
                previous = v;
            }
            result += correction;
        }
        if self.per != 0.0 { result / self.per } else { result }
    }
}

/// `irate` and `idelta`: the last two samples.
#[derive(Clone)]
pub struct InstantRate {
    /// `irate` rather than `idelta`.
    pub rate: bool,
}

impl Kernel for InstantRate {
    #[inline(always)]
    fn eval(&mut self, points: Points<'_>, lo: usize, hi: usize, _window: Window) -> f64 {
        if hi - lo < 2 {
            return ABSENT;
        }
        let (a, b) = (hi - 2, hi - 1);
        let (before, after) = (points.vs[a], points.vs[b]);
        let start_reset = |s: &[i64]| is_start_reset(s[a], points.ts[a], s[b], points.ts[b]);
        let reset = self.rate && (after < before || (!points.starts.is_empty() && start_reset(points.starts)));
        let difference = if reset { after } else { after - before };
        if self.rate { difference / ((points.ts[b] - points.ts[a]) as f64 / 1000.0) } else { difference }
    }
}

/// `resets` and `changes`: counts the resets or value changes between adjacent samples in the window.
#[derive(Clone)]
pub struct Transitions {
    /// `resets` rather than `changes`.
    pub resets: bool,
    /// `anchored`: include the last sample before the window.
    pub anchored: bool,
    /// Indexes of the samples that are a reset or change.
    at: Vec<u32>,
    /// `at[lo..hi]` are the transitions in the current window.
    lo: usize,
    hi: usize,
}

impl Transitions {
    /// Counts resets if `resets`, otherwise changes.
    pub fn new(resets: bool, anchored: bool) -> Self {
        Self { resets, anchored, at: Vec::new(), lo: 0, hi: 0 }
    }
}

impl Kernel for Transitions {
    fn begin(&mut self, points: Points<'_>) {
        (self.lo, self.hi) = (0, 0);
        self.at.clear();
        let starts = points.starts;
        let is_transition = |i: usize| {
            let (a, b) = (points.vs[i - 1], points.vs[i]);
            if self.resets {
                b < a
                    || (!starts.is_empty() && is_start_reset(starts[i - 1], points.ts[i - 1], starts[i], points.ts[i]))
            } else {
                b != a && !(a.is_nan() && b.is_nan())
            }
        };
        let at: Vec<u32> = (1..points.vs.len()).filter(|i| is_transition(*i)).map(|i| i as u32).collect();
        self.at = at;
    }

    fn eval(&mut self, points: Points<'_>, mut lo: usize, hi: usize, window: Window) -> f64 {
        if self.anchored {
            if points.ts[hi - 1] <= window.start {
                return ABSENT;
            }
            lo += anchor(&points.ts[lo..hi], window.start);
        }
        while self.lo < self.at.len() && self.at[self.lo] as usize <= lo {
            self.lo += 1;
        }
        self.hi = self.hi.max(self.lo);
        while self.hi < self.at.len() && (self.at[self.hi] as usize) < hi {
            self.hi += 1;
        }
        (self.hi - self.lo) as f64
    }
}

#[cfg(test)]
mod tests;
