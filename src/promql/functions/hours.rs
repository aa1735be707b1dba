//! Range functions over hourly summaries.
//!
//! *Terms:* a window has up to three *pieces*: the samples before its first full hour, its full hours, and the samples
//! after them. A summary's `lost` is the sum of the values just before each counter reset, so its increase is
//! `last - first + lost`. `Edge` stands for the functions that need only the count, or the first or last sample.
//! `Edges` is an index range.
//!
//! *Invariants:* results equal those over raw samples. Sums, and rates over an hour with several resets, may differ in
//! their last digits, because the additions are grouped by hour. A window costs O(1) plus its resets and its samples
//! outside full hours. Sums and averages also cost one addition per hour.
//!
//! *Not here:* which queries use hours (`plan::hours`), computing them (`model::hours`).

use super::kahan;
use super::over_time::{Edge, Extreme};
use super::rate::{ExtrapolatedRate, SampleTiming};
use super::window::{ABSENT, EdgeCursor, Edges, Kernel, Points, Window, Windows};
use crate::signature::FunctionName;
use metrolith_model::hours::{Aggregates, Summary, ceil_hour, floor_hour, higher, lower};
use metrolith_model::time::HOUR_MS;

/// Windows up to this length look for counter resets in their own hours.
const MAX_UNINDEXED_RANGE_MS: i64 = 2 * HOUR_MS;

#[derive(Clone)]
enum HourFunction {
    Rate(ExtrapolatedRate),
    Sum,
    Avg,
    Min(Extreme),
    Max(Extreme),
    Edge(Edge),
}

/// Evaluates one function, reusing its buffers from series to series.
#[derive(Clone)]
pub struct HourKernel {
    function: HourFunction,
    /// The timestamp of each hour's last sample.
    ends: Vec<i64>,
    /// Prefix sums: `counts[i]` is the number of samples in the first `i` hours.
    counts: Vec<u64>,
    /// The minimum or maximum of each hour.
    extremes: Vec<f64>,
    /// Counter resets, each as a position and the correction to add to the increase. Position `2 * i` lies between
    /// hours `i - 1` and `i`; position `2 * i + 1` stands for all resets inside hour `i`.
    resets: Vec<(usize, f64)>,
    /// Index into `resets` of the first reset that lies inside or after the current window's first full hour.
    next_reset: usize,
    /// Whether `resets` is filled. Short windows find their resets faster by themselves.
    has_reset_index: bool,
    /// Whether summaries cover all samples, and no edge of a window divides one. Windows may then have any length.
    pub(crate) are_hours_cut: bool,
}

/// The pieces of one window.
struct Pieces<'a> {
    before: Option<&'a Summary>,
    hours: &'a [Summary],
    /// The position of `hours` in the series.
    edges: Edges,
    after: Option<&'a Summary>,
}

impl HourKernel {
    /// Returns the kernel of a function over windows of `range` milliseconds, if hours can answer it.
    pub fn new(function: FunctionName, range: i64) -> Option<Self> {
        use FunctionName as F;
        let function = match function {
            F::Rate => HourFunction::Rate(ExtrapolatedRate::rate(range)),
            F::Increase => HourFunction::Rate(ExtrapolatedRate::increase()),
            F::Delta => HourFunction::Rate(ExtrapolatedRate::delta()),
            F::SumOverTime => HourFunction::Sum,
            F::AvgOverTime => HourFunction::Avg,
            F::MinOverTime => HourFunction::Min(Extreme::new(false, false)),
            F::MaxOverTime => HourFunction::Max(Extreme::new(true, false)),
            F::CountOverTime => HourFunction::Edge(Edge::Count),
            F::PresentOverTime | F::AbsentOverTime => HourFunction::Edge(Edge::Present),
            F::FirstOverTime => HourFunction::Edge(Edge::First),
            F::LastOverTime => HourFunction::Edge(Edge::Last),
            F::TsOfFirstOverTime => HourFunction::Edge(Edge::FirstTime),
            F::TsOfLastOverTime => HourFunction::Edge(Edge::LastTime),
            _ => return None,
        };
        let (ends, counts, extremes, resets) = Default::default();
        Some(Self {
            function,
            ends,
            counts,
            extremes,
            resets,
            next_reset: 0,
            has_reset_index: false,
            are_hours_cut: false,
        })
    }

    /// The fields of a summary that the function reads.
    pub fn aggregates(&self) -> Aggregates {
        Aggregates {
            // The extremes tell whether the sum of an hour has overflowed.
            min: matches!(self.function, HourFunction::Min(_) | HourFunction::Avg),
            max: matches!(self.function, HourFunction::Max(_) | HourFunction::Avg),
            sum: matches!(self.function, HourFunction::Sum | HourFunction::Avg),
            lost: matches!(&self.function, HourFunction::Rate(rate) if rate.is_counter()),
            spread: false,
        }
    }

    /// Evaluates all windows of one series. Each window must contain at least one full hour. `points` must include the
    /// raw samples that a window has before and after its full hours.
    pub fn run(&mut self, hours: &[Summary], points: Points<'_>, windows: &Windows, out: &mut [f64]) {
        self.has_reset_index = windows.range > MAX_UNINDEXED_RANGE_MS;
        // At steps of whole hours, all windows are equally far from the hours, which saves two divisions each.
        let margins = |window: Window| (ceil_hour(window.start) - window.start, window.end - floor_hour(window.end));
        let fixed_margins = (windows.grid.step % HOUR_MS == 0).then(|| margins(windows.window(0)));
        let fixed_margins = if self.are_hours_cut { Some((0, 0)) } else { fixed_margins };
        if let (HourFunction::Rate(rate), Some((0, 0)), false) =
            (&mut self.function, fixed_margins, self.has_reset_index)
        {
            self.ends.clear();
            self.ends.extend(hours.iter().map(|hour| hour.last_t));
            return short_rates(rate, hours, &self.ends, windows, out);
        }
        self.begin(hours);
        let (mut full, mut leading, mut trailing) = (Edges::default(), Edges::default(), Edges::default());
        let summarise = |edges: &mut Edges, start, end| {
            edges.advance(points.ts, start, end);
            Summary::of((edges.lo..edges.hi).map(|i| (points.ts[i], points.vs[i])))
        };
        // These are assigned only for windows off the hour: moving even an empty summary costs a quarter of a window.
        let (mut before, mut after);
        for (step, slot) in out.iter_mut().enumerate() {
            let window = windows.window(step);
            let (leading_ms, trailing_ms) = fixed_margins.unwrap_or_else(|| margins(window));
            let (from, to) = (window.start + leading_ms, window.end - trailing_ms);
            full.advance(&self.ends, from, to);
            let mut pieces = Pieces { before: None, hours: &hours[full.lo..full.hi], edges: full, after: None };
            if window.start != from {
                before = summarise(&mut leading, window.start, from);
                pieces.before = before.as_ref();
            }
            if window.end != to {
                after = summarise(&mut trailing, to, window.end);
                pieces.after = after.as_ref();
            }
            *slot = self.eval(&pieces, window).unwrap_or(ABSENT);
        }
    }

    fn begin(&mut self, hours: &[Summary]) {
        self.ends.clear();
        self.ends.extend(hours.iter().map(|hour| hour.last_t));
        let mut total = 0;
        self.counts.clear();
        self.counts.push(0);
        self.counts.extend(hours.iter().map(|hour| {
            total += u64::from(hour.count);
            total
        }));
        self.extremes.clear();
        self.resets.clear();
        self.next_reset = 0;
        let no_points = Points { ts: &[], vs: &[], starts: &[] };
        match &mut self.function {
            HourFunction::Min(extreme) => {
                extreme.begin(no_points);
                self.extremes.extend(hours.iter().map(|hour| hour.min));
            }
            HourFunction::Max(extreme) => {
                extreme.begin(no_points);
                self.extremes.extend(hours.iter().map(|hour| hour.max));
            }
            HourFunction::Rate(rate) if rate.is_counter() && self.has_reset_index => {
                for_each_reset(hours, |at, lost| self.resets.push((at, lost)));
            }
            _ => {}
        }
    }

    /// The value of one window; `None` if it has none.
    #[inline(always)]
    fn eval(&mut self, pieces: &Pieces<'_>, window: Window) -> Option<f64> {
        let (before, after, Edges { lo, hi }) = (pieces.before, pieces.after, pieces.edges);
        let first = before.or(pieces.hours.first()).or(after)?;
        let last = after.or(pieces.hours.last()).or(before)?;
        let outside = |piece: Option<&Summary>| piece.map_or(0, |piece| u64::from(piece.count));
        let count = outside(before) + self.counts[hi] - self.counts[lo] + outside(after);
        let points = Points { ts: &self.ends, vs: &self.extremes, starts: &[] };
        let inside = |extreme: &mut Extreme| (lo < hi).then(|| extreme.eval(points, lo, hi, window));
        match &mut self.function {
            HourFunction::Edge(Edge::Count) => Some(count as f64),
            HourFunction::Edge(Edge::Present) => Some(1.0),
            HourFunction::Edge(Edge::First) => Some(first.first),
            HourFunction::Edge(Edge::Last) => Some(last.last),
            HourFunction::Edge(Edge::FirstTime) => Some(first.first_t as f64 / 1000.0),
            HourFunction::Edge(Edge::LastTime) => Some(last.last_t as f64 / 1000.0),
            HourFunction::Sum => Some(sum(pieces, 1.0)),
            HourFunction::Avg => match sum(pieces, 1.0) {
                total if total.is_finite() => Some(total / count as f64),
                // Dividing first is less exact, but cannot overflow.
                _ => Some(sum(pieces, count as f64)),
            },
            HourFunction::Min(extreme) => {
                [before.map(|p| p.min), inside(extreme), after.map(|p| p.min)].into_iter().flatten().reduce(lower)
            }
            HourFunction::Max(extreme) => {
                [before.map(|p| p.max), inside(extreme), after.map(|p| p.max)].into_iter().flatten().reduce(higher)
            }
            HourFunction::Rate(_) if count < 2 => None,
            HourFunction::Rate(rate) => {
                let mut change = last.last - first.first;
                if rate.is_counter() && !self.has_reset_index {
                    change =
                        with_resets(change, pieces, |change| for_each_reset(pieces.hours, |_, lost| *change += lost));
                } else if rate.is_counter() {
                    self.next_reset +=
                        self.resets[self.next_reset..].iter().take_while(|(at, _)| *at <= 2 * lo).count();
                    let inside = self.resets[self.next_reset..].iter().take_while(|(at, _)| *at < 2 * hi);
                    change = with_resets(change, pieces, |change| inside.for_each(|(_, lost)| *change += lost));
                }
                Some(rate.extrapolate(change, first.first, timing(first, last, count, window)))
            }
        }
    }
}

/// Evaluates `rate`, `increase` or `delta` over windows of one or two whole hours, which graphs of long ranges use. The
/// general loop gives the same bits, and takes twice as long.
#[inline(never)]
fn short_rates(rate: &mut ExtrapolatedRate, hours: &[Summary], ends: &[i64], windows: &Windows, out: &mut [f64]) {
    let (mut left, mut right) = (EdgeCursor::default(), EdgeCursor::default());
    for (step, slot) in out.iter_mut().enumerate() {
        let window = windows.window(step);
        let inside = hours.get(left.advance(ends, window.start)..right.advance(ends, window.end)).unwrap_or_default();
        // With the length known, the loops over a single hour disappear.
        *slot = match inside {
            [hour] => rate_over(rate, std::slice::from_ref(hour), window),
            _ => rate_over(rate, inside, window),
        };
    }
}

#[inline(always)]
fn rate_over(rate: &mut ExtrapolatedRate, hours: &[Summary], window: Window) -> f64 {
    let count: u64 = hours.iter().map(|hour| u64::from(hour.count)).sum();
    let (Some(first), Some(last), 2..) = (hours.first(), hours.last(), count) else { return ABSENT };
    let mut change = last.last - first.first;
    if rate.is_counter() {
        for_each_reset(hours, |_, lost| change += lost);
    }
    rate.extrapolate(change, first.first, timing(first, last, count, window))
}

/// The timing of a window that has `count` samples, from the piece `first` to the piece `last`.
#[inline(always)]
fn timing(first: &Summary, last: &Summary, count: u64, window: Window) -> SampleTiming {
    let (to_start, to_end) = (first.first_t - window.start, window.end - last.last_t);
    let (covered, intervals) = (last.last_t - first.first_t, count as usize - 1);
    SampleTiming { to_start, first_to_last: covered, covered, to_end, intervals }
}

/// Calls `each` with the counter resets between and within `hours`, in the form of `HourKernel::resets`.
#[inline(always)]
fn for_each_reset(hours: &[Summary], mut each: impl FnMut(usize, f64)) {
    let mut previous = f64::NAN;
    for (i, hour) in hours.iter().enumerate() {
        if hour.first < previous {
            each(2 * i, previous);
        }
        if hour.lost != 0.0 {
            each(2 * i + 1, hour.lost);
        }
        previous = hour.last;
    }
}

/// The sum of all pieces, each divided by `divisor`.
#[inline(always)]
fn sum(pieces: &Pieces<'_>, divisor: f64) -> f64 {
    let all = pieces.before.into_iter().chain(pieces.hours).chain(pieces.after);
    let (sum, compensation) = all.fold((0.0, 0.0), |(sum, c), piece| kahan::add(piece.sum / divisor, sum, c));
    if sum.is_infinite() { sum } else { sum + compensation }
}

/// Adds the corrections for counter resets to `change`, in time order. `add_inside` adds the corrections for the resets
/// within and between the full hours.
#[inline(always)]
fn with_resets(mut change: f64, pieces: &Pieces<'_>, add_inside: impl FnOnce(&mut f64)) -> f64 {
    let between = |earlier: &Summary, later: &Summary| if later.first < earlier.last { earlier.last } else { 0.0 };
    if let Some(before) = pieces.before {
        change += before.lost;
        change += pieces.hours.first().map_or(0.0, |hour| between(before, hour));
    }
    add_inside(&mut change);
    if let Some(after) = pieces.after {
        change += pieces.hours.last().or(pieces.before).map_or(0.0, |earlier| between(earlier, after));
        change += after.lost;
    }
    change
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hours_out_of_order_cause_no_panic() {
        let hour =
            |end: i64| Summary { first_t: end * HOUR_MS - 9, last_t: end * HOUR_MS, count: 2, ..Summary::default() };
        let grid = metrolith_model::StepGrid { start: 3 * HOUR_MS, end: 9 * HOUR_MS, step: 2 * HOUR_MS };
        let windows = Windows { grid, offset: 0, range: HOUR_MS, at: None, before: 0, after: 0 };
        let (mut kernel, mut out) = (HourKernel::new(FunctionName::Rate, HOUR_MS).unwrap(), [1.0; 4]);
        kernel.run(&[1, 2, 3, 4, 9, 6, 7, 8].map(hour), Points { ts: &[], vs: &[], starts: &[] }, &windows, &mut out);
        assert_eq!(out[0], 0.0);
    }

    #[test]
    fn an_average_is_finite_although_the_sum_of_its_hours_overflows() {
        let hours = [1, 2].map(|hour| Summary::of([(hour * HOUR_MS, 1e308)].into_iter()).unwrap());
        let grid = metrolith_model::StepGrid::instant(2 * HOUR_MS);
        let windows = Windows { grid, offset: 0, range: 2 * HOUR_MS, at: None, before: 0, after: 0 };
        let (mut kernel, mut out) = (HourKernel::new(FunctionName::AvgOverTime, windows.range).unwrap(), [0.0]);
        kernel.run(&hours, Points { ts: &[], vs: &[], starts: &[] }, &windows, &mut out);
        assert_eq!(out, [1e308]);
    }
}
