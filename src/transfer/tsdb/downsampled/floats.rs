//! Recovers the first and last value of each window of floats, and estimates the samples between them.
//!
//! In a window without a fall, they are the minimum and the maximum. Counters therefore get their raw values back,
//! and join raw samples and other replicas without a jump. A gauge gets the window's average, which Thanos shows too.

use super::window::Grid;
use metrolith_model::Columns;
use metrolith_model::hours::{Summary, is_in_tail};

/// The counter is a sum of thousands of differences, each rounded.
const RELATIVE_ERROR: f64 = 1e-12;
/// Without a telling name, a series is a counter if it rises in this many times as many windows as it falls in.
const RISES_PER_FALL: usize = 4;

/// The aggregates of one chunk. All lists have an element for each window.
pub(super) struct Chunk<'a> {
    pub grids: &'a [Grid],
    pub sums: &'a [f64],
    pub mins: &'a [f64],
    pub maxs: &'a [f64],
    pub totals: &'a [f64],
    /// The first and last raw value.
    pub first: Option<f64>,
    pub last: Option<f64>,
}

pub(super) struct FloatWindow {
    pub summary: Summary,
    is_counter: bool,
}

impl Chunk<'_> {
    pub(super) fn windows(&self, metric: &str) -> Vec<FloatWindow> {
        let (mut summaries, mut before) = (Vec::new(), self.first.unwrap_or(self.mins[0]));
        let (mut rises, mut falls) = (0, 0);
        for at in 0..self.grids.len() {
            let summary = self.as_counter(at, before);
            match summary.first < before || summary.lost != 0.0 || summary.last < summary.max {
                true => falls += 1,
                false => rises += usize::from(summary.last > before),
            }
            before = summary.last;
            summaries.push(summary);
        }
        // The block does not have the type. Many gauges end in `_count` too.
        let is_counter = match metric.rsplit_once('_') {
            Some((_, "total" | "bucket")) => true,
            Some((_, "count" | "sum")) => falls <= rises.max(1),
            _ => falls * RISES_PER_FALL <= rises,
        };
        let window = |summary: Summary| {
            let mean = within(summary.sum / f64::from(summary.count), summary.min, summary.max);
            let lost = (summary.last - summary.first + summary.lost).max(0.0);
            let as_gauge = Summary { first: mean, last: mean, lost, ..summary };
            FloatWindow { summary: if is_counter { summary } else { as_gauge }, is_counter }
        };
        summaries.into_iter().map(window).collect()
    }

    /// The summary of window `at`, which follows a sample with the value `before`.
    fn as_counter(&self, at: usize, before: f64) -> Summary {
        let (Grid { span, count }, min, max) = (self.grids[at], self.mins[at], self.maxs[at]);
        let (first_t, last_t, sum) = (span.start, span.end, self.sums[at]);
        let rising = Summary { first_t, last_t, count, first: min, last: max, min, max, sum, ..Summary::default() };
        let increase = self.totals[at] - at.checked_sub(1).map_or(before, |previous| self.totals[previous]);
        let error = RELATIVE_ERROR * self.totals[at].abs().max(max.abs());
        let step_to = |first: f64| if first < before { first } else { first - before };
        // The next window tells the last value, unless it has a fall too.
        let known_last = self.totals.get(at + 1).map_or(self.last, |total| {
            let last = self.maxs[at + 1] - (total - self.totals[at]);
            (min - error <= last && last <= max.min(self.mins[at + 1]) + error).then_some(last)
        });
        let may_end_at_max = known_last.is_none_or(|last| last >= max - error);
        // A fall to zero can give the same increase. The raw values at the ends of the chunk then decide.
        let is_rising = (increase - step_to(min) - (max - min)).abs() <= error
            && if min < before { at > 0 && may_end_at_max } else { may_end_at_max || at + 1 < self.totals.len() };
        if is_rising || !increase.is_finite() {
            return rising;
        }
        let first = if at == 0 { before } else { within(before + increase / f64::from(count), min, max) };
        // Otherwise assume one reset, at the maximum.
        let last = within(known_last.unwrap_or(increase - (max - before)), min, max);
        Summary { first, last, lost: increase - step_to(first) - (last - first), ..rising }
    }
}

impl FloatWindow {
    /// The samples in the last five minutes of an hour. A counter grows evenly.
    pub(super) fn tail(&self, grid: Grid) -> Columns {
        let (Summary { first, last, min, max, lost, count, .. }, mut tail) = (self.summary, Columns::default());
        let increase = last - first + lost;
        // Four digits of the growth per sample keep rates accurate, and decimals take far less space in a block.
        let scale = 10f64.powf((3.0 - (increase / f64::from(count)).log10().floor()).clamp(0.0, 22.0));
        for (t, position) in grid.times().filter(|(t, _)| is_in_tail(*t)) {
            let (from_first, from_last) = (first + increase * position, last - increase * (1.0 - position));
            let rounded = |v: f64, max: f64| within((v * scale).round() / scale, min, max);
            let value = match () {
                () if !self.is_counter || position == 1.0 => last,
                () if position == 0.0 || !(increase > 0.0 && increase.is_finite()) => first,
                () if lost == 0.0 || from_last >= min => rounded(from_last, last),
                // Before the reset.
                () => rounded(from_first, max).max(first),
            };
            tail.push_float(t, value);
        }
        tail
    }
}

/// Like `clamp`, which panics on bounds that damaged input may have.
fn within(v: f64, min: f64, max: f64) -> f64 {
    v.max(min).min(max)
}
