//! Chooses the nearest window that rollups have, for each step that needs expired raw samples.
//!
//! *Terms:* a step is *moved* if its window begins before the border, or if the query moves there (`plan::clock`). A *tail*
//! is the last five minutes of an hour, whose samples rollups keep. A window's *phase* is the time from the whole hour to
//! its end.
//!
//! *Invariants:* a window that rollups have stays as it is. No window ends later than it was asked to.
//!
//! *Not here:* which nodes have moved steps (`plan::nearest`), reading (`query::rollups`).

use std::ops::Range;

use super::HoursRequest;
use super::hours::MIN_LONG_RANGE_MS;
use crate::model::hours::{TAIL_MS, floor_hour};
use crate::model::time::HOUR_MS;
use crate::model::{ReadWindows, SampleSelection, StepGrid, TimeRange};
use crate::promql::functions::hours::HourKernel;
use crate::promql::functions::window::Windows;
use crate::promql::signature::FunctionName as F;

/// Steps of more than an hour are picked from an evaluation at every hour only up to this span, about 11 years.
const MAX_HOURLY_SPAN_MS: i64 = 100_000 * HOUR_MS;

/// Where the raw samples of a selector begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Border {
    /// All selected series have their raw samples after this time. For stored series it is a whole hour.
    pub until: i64,
    /// Whether some tails have only the last of their samples, as in rollups that were imported from Thanos.
    pub has_thin_tails: bool,
}

impl Border {
    /// The border of series that have all their raw samples.
    pub(super) const NONE: Self = Self { until: i64::MIN, has_thin_tails: false };

    /// The border of the series of both.
    pub(crate) fn and(self, other: Self) -> Self {
        Self { until: self.until.max(other.until), has_thin_tails: self.has_thin_tails || other.has_thin_tails }
    }
}

/// The operation that reads the windows.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum WindowUse {
    Selector,
    /// A range vector as the result of a query. It keeps its window, and has the samples that are left.
    Matrix,
    Call(F),
    /// A function that sees one step of its subquery per hour.
    Subquery {
        function: F,
        step: i64,
    },
}

/// Whether a function measures the change between samples.
pub(super) fn is_slope(function: F) -> bool {
    matches!(function, F::Rate | F::Increase | F::Delta | F::Irate | F::Idelta | F::Deriv | F::PredictLinear)
}

/// What storage must read for a node with moved steps.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct NearestRequest {
    /// Set if the moved steps read hours.
    pub hours: Option<HoursRequest>,
    /// The tails that they read otherwise.
    pub tails: SampleSelection,
    /// The raw samples of the other steps, and those at the end of windows that keep it.
    pub raw: [Option<SampleSelection>; 2],
}

/// Steps of a node that one evaluation over evenly spaced windows answers.
#[derive(Debug, Clone)]
pub(crate) struct Segment {
    /// A step takes the value of the last of these steps that is not after it.
    pub windows: Windows,
    pub steps: std::iter::StepBy<Range<usize>>,
    /// The factor that brings a value to the requested length of the window.
    pub scale: f64,
}

/// The windows of a node, of which the first are moved.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MovedWindows {
    /// As requested.
    pub windows: Windows,
    usage: WindowUse,
    border: Border,
    /// The number of moved steps; at least 1.
    moved: usize,
    /// The number of steps that follow the rest of the query to the whole hour.
    with_clock: usize,
}

impl MovedWindows {
    /// The steps before `clock` move even if they have their raw samples.
    pub(super) fn new(windows: Windows, usage: WindowUse, border: Border, clock: i64) -> Option<Self> {
        let length = windows.range.saturating_add(windows.before);
        let with_clock =
            if windows.at.is_some() { 0 } else { steps_ending_before(&Windows { offset: 0, ..windows }, clock) };
        let moved = steps_ending_before(&windows, border.until.saturating_add(length)).max(with_clock);
        (moved > 0).then_some(Self { windows, usage, border, moved, with_clock })
    }

    /// The time before which a step's window ends at an earlier whole hour.
    pub(super) fn ends_move_before(windows: Windows, usage: WindowUse, border: Border) -> i64 {
        let unplaced = Self { windows, usage, border, moved: 0, with_clock: 0 };
        let length = if unplaced.keeps_raw_ends(unplaced.wants_hours()) { 0 } else { windows.range };
        border.until.saturating_add(windows.offset).saturating_add(length)
    }

    pub(super) fn last_moved_time(&self) -> i64 {
        self.windows.grid.at(self.moved - 1)
    }

    /// Whether a function's moved windows span more than one tail.
    pub(crate) fn spans_hours(&self) -> bool {
        matches!(self.usage, WindowUse::Call(_)) && (self.windows.range > TAIL_MS || self.border.has_thin_tails)
    }

    /// Whether the moved steps read hours, if the series allow it.
    pub(crate) fn wants_hours(&self) -> bool {
        // `anchored` and `smoothed` set `before`.
        self.spans_hours()
            && self.windows.before == 0
            && matches!(self.usage, WindowUse::Call(function) if HourKernel::new(function, HOUR_MS).is_some())
    }

    /// The function, if it is `changes` or `resets` over more than one tail. Further samples only bring those closer to
    /// the truth, so they use all that is left.
    pub(crate) fn counting_function(&self) -> Option<F> {
        let WindowUse::Call(function @ (F::Changes | F::Resets)) = self.usage else { return None };
        (self.spans_hours() && self.windows.before == 0).then_some(function)
    }

    /// The function, if it sees only the tails of its windows.
    pub(super) fn sampled_function(&self) -> Option<F> {
        let WindowUse::Call(function) = self.usage else { return None };
        (!self.wants_hours() && self.counting_function().is_none()).then_some(function)
    }

    pub(super) fn reads_only_tails(&self) -> bool {
        self.usage == WindowUse::Selector || self.sampled_function().is_some()
    }

    /// The length of moved windows.
    fn length(&self, has_hours: bool) -> i64 {
        let range = self.windows.range;
        let rounded = round_hour(range).max(HOUR_MS);
        // With a tail at both ends of the window, the change is measured over all of it.
        let tail_to_tail = rounded.saturating_add(TAIL_MS);
        let has_only_tails = self.wants_hours() && !has_hours && !self.border.has_thin_tails;
        match self.usage {
            WindowUse::Subquery { .. } => tail_to_tail,
            _ if !self.spans_hours() => range,
            // A reset between two tails hides the growth before it, which may be most of an hour's.
            WindowUse::Call(F::Rate | F::Increase) if has_only_tails && rounded == HOUR_MS => TAIL_MS,
            WindowUse::Call(function) if is_slope(function) && !has_hours && self.windows.before == 0 => tail_to_tail,
            _ if range >= HOUR_MS && range % HOUR_MS <= TAIL_MS => range,
            _ => rounded,
        }
    }

    fn scale(&self, length: i64, has_hours: bool) -> f64 {
        let (WindowUse::Call(function) | WindowUse::Subquery { function, .. }) = self.usage else { return 1.0 };
        let seen_ms = match function {
            F::SumOverTime | F::CountOverTime if !has_hours => length / HOUR_MS * TAIL_MS + length % HOUR_MS,
            F::SumOverTime | F::CountOverTime | F::Increase | F::Delta => length,
            _ => return 1.0,
        };
        self.windows.range as f64 / seen_ms as f64
    }

    /// Whether a window keeps its end if that has raw samples.
    fn keeps_raw_ends(&self, has_hours: bool) -> bool {
        (has_hours && self.windows.range >= MIN_LONG_RANGE_MS) || self.counting_function().is_some()
    }

    /// The moved steps whose windows keep their end.
    fn steps_with_raw_end(&self, has_hours: bool) -> Range<usize> {
        match self.keeps_raw_ends(has_hours) {
            true => steps_ending_before(&self.windows, self.border.until).max(self.with_clock)..self.moved,
            false => self.moved..self.moved,
        }
    }

    /// The requested windows of every `stride`th of `steps`, which must not be empty.
    fn part(&self, steps: Range<usize>, stride: usize) -> Segment {
        let all = self.windows.grid;
        let step = all.step.saturating_mul(stride as i64);
        let grid = StepGrid { start: all.at(steps.start), end: all.at(steps.end - 1), step };
        Segment { windows: Windows { grid, ..self.windows }, steps: steps.step_by(stride), scale: 1.0 }
    }

    /// The number of steps after which the phase repeats.
    fn period(&self) -> usize {
        let (mut divisor, mut rest) = (HOUR_MS, if self.windows.at.is_some() { 0 } else { self.windows.grid.step });
        while rest != 0 {
            (divisor, rest) = (rest, divisor % rest);
        }
        (HOUR_MS / divisor) as usize
    }

    fn parts_by_phase(&self, steps: Range<usize>) -> impl Iterator<Item = Segment> + '_ {
        let (period, end) = (self.period(), steps.end);
        steps.take(period).map(move |first| self.part(first..end, period.min(end - first)))
    }

    /// Moves the windows of `part` onto whole hours. If their phases differ, the result has a window at every hour.
    fn onto_hours(&self, part: Segment, has_hours: bool) -> Segment {
        let mut windows = Windows { range: self.length(has_hours), ..part.windows };
        // The subquery's first step in an hour may lie after the end of the requested window.
        if let WindowUse::Subquery { step, .. } = self.usage
            && HOUR_MS % step != 0
        {
            windows.offset += step;
        }
        let phase = windows.window(0).end.rem_euclid(HOUR_MS);
        if windows.at.is_some() || windows.grid.step % HOUR_MS == 0 {
            windows.offset += phase;
        } else if windows.grid.len() == 1 {
            windows.offset += phase;
            windows.grid = StepGrid { end: windows.grid.start, step: HOUR_MS, ..windows.grid };
        } else {
            windows.grid = StepGrid { start: windows.grid.start - phase, step: HOUR_MS, ..windows.grid };
        }
        Segment { windows, scale: self.scale(windows.range, has_hours), ..part }
    }

    /// Moves only the start of the windows of `part`, which all have the same phase.
    fn with_moved_start(&self, part: Segment) -> Segment {
        let first = part.windows.window(0);
        let range = if first.end % HOUR_MS == 0 { self.length(true) } else { first.end - round_hour(first.start) };
        Segment { windows: Windows { range, ..part.windows }, scale: self.scale(range, true), ..part }
    }

    /// Covers the moved steps. If the function `has_parameters`, which may change from step to step, each step has a
    /// window of its own.
    pub(crate) fn moved_segments(&self, has_hours: bool, has_parameters: bool) -> impl Iterator<Item = Segment> + '_ {
        let with_raw_end = self.steps_with_raw_end(has_hours);
        let (count, grid) = (with_raw_end.start, self.windows.grid);
        let is_hourly = count > 0 && !has_parameters && (grid.step < HOUR_MS || grid.span_ms() <= MAX_HOURLY_SPAN_MS);
        let by_phase = self.parts_by_phase(0..if is_hourly { 0 } else { count });
        let parts = is_hourly.then(|| self.part(0..count, 1)).into_iter().chain(by_phase);
        let (as_requested, with_moved_start) =
            if self.counting_function().is_some() { (with_raw_end, 0..0) } else { (0..0, with_raw_end) };
        parts
            .map(move |part| self.onto_hours(part, has_hours))
            .chain(self.parts_by_phase(with_moved_start).map(|part| self.with_moved_start(part)))
            .chain((!as_requested.is_empty()).then(|| self.part(as_requested, 1)))
    }

    /// Covers the other steps.
    pub(crate) fn raw_segment(&self) -> Option<Segment> {
        (self.moved < self.windows.grid.len()).then(|| self.part(self.moved..self.windows.grid.len(), 1))
    }

    /// The times that any step may read.
    pub(super) fn range(&self) -> TimeRange {
        let requested = self.selection(&self.windows).range;
        let mut start = requested.start.min(self.request().tails.range.start);
        if self.wants_hours() || self.counting_function().is_some() {
            let hours = self.selection(&self.onto_hours(self.part(0..self.moved, 1), true).windows).range;
            start = start.min(hours.start).min(floor_hour(requested.start - 1) + 1);
        }
        TimeRange::new(start, requested.end)
    }

    pub(crate) fn request(&self) -> NearestRequest {
        if self.usage == WindowUse::Matrix {
            let all = self.selection(&self.windows).range;
            let raw = all.intersection(TimeRange::new(self.border.until + 1, i64::MAX));
            return NearestRequest { hours: None, tails: all.into(), raw: [raw.map(Into::into), None] };
        }
        let moved = |has_hours| self.onto_hours(self.part(0..self.moved, 1), has_hours).windows;
        let hours = match self.usage {
            WindowUse::Call(function) if self.wants_hours() => HoursRequest::of_aligned(function, &moved(true)),
            _ => self.counting_function().and_then(|function| HoursRequest::of_transitions(function, &moved(true))),
        };
        let raw_length = if self.counting_function().is_some() { self.windows.range } else { HOUR_MS };
        let ends = Some(self.steps_with_raw_end(hours.is_some())).filter(|steps| !steps.is_empty()).map(|steps| {
            let ends = self.selection(&Windows { range: raw_length, ..self.part(steps, 1).windows });
            let start = ends.range.start.max(self.border.until + 1);
            SampleSelection { range: TimeRange::new(start, ends.range.end), ..ends }
        });
        let raw = self.raw_segment().map(|segment| self.selection(&segment.windows));
        NearestRequest { hours, tails: self.selection(&moved(false)), raw: [raw, ends.filter(|e| !e.range.is_empty())] }
    }

    /// The samples that the node reads in `windows`.
    fn selection(&self, windows: &Windows) -> SampleSelection {
        let [end, last] =
            [0, windows.grid.len() - 1].map(|step| windows.window(step).end.saturating_add(windows.after));
        let length = windows.before.saturating_add(windows.range).saturating_add(windows.after);
        let (every, newest) = (windows.grid.step, self.usage == WindowUse::Selector && windows.after == 0);
        SampleSelection {
            range: TimeRange::new(end.saturating_sub(length) + 1, last),
            windows: (newest || length < every).then_some(ReadWindows { end, every, length, newest }),
        }
    }
}

fn round_hour(t: i64) -> i64 {
    floor_hour(t.saturating_add(HOUR_MS / 2))
}

fn steps_ending_before(windows: &Windows, t: i64) -> usize {
    let (steps, distance) = (windows.grid.len(), t.saturating_sub(windows.window(0).end));
    match windows.at {
        _ if distance <= 0 => 0,
        Some(_) => steps,
        None => steps.min(((distance - 1) / windows.grid.step.max(1) + 1) as usize),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_hours_a_short_rate_stays_within_one_tail() {
        let end = 10 * HOUR_MS + 6 * TAIL_MS;
        let grid = StepGrid { start: end, end, step: HOUR_MS };
        let windows = Windows { grid, offset: 0, range: 4 * TAIL_MS, at: None, before: 0, after: 0 };
        let border = Border { until: 20 * HOUR_MS, has_thin_tails: false };
        let moved = MovedWindows::new(windows, WindowUse::Call(F::Increase), border, i64::MIN).unwrap();
        let used = |has_hours| moved.moved_segments(has_hours, false).map(|s| (s.windows.range, s.scale)).next();
        assert_eq!([used(false), used(true)], [Some((TAIL_MS, 4.0)), Some((HOUR_MS, 1.0 / 3.0))]);
        assert_eq!(moved.range().start, 9 * HOUR_MS + 1);
    }
}
