//! Chooses the values of an hour's expired samples. No choice has all of the hour's growth, sum and extremes at every
//! moment, so it depends on the function.
//!
//! *Terms:* a *state* has two whole values that are one apart, as `up` has. A *time* has a maximum that is a Unix time
//! in its hour or in the one before.
//!
//! *Invariants:* the ramps of a gap cover each of its samples once, in order. A time is never made up ahead of the
//! sample that holds it.
//!
//! *Not here:* where the samples lie (`known`).

use super::known;
use super::ramp::{Gap, Knot, Ramp};
use super::scatter::Scatter;
use crate::plan::estimated::{EstimatedLeaf, is_percentile};
use crate::signature::FunctionName as F;
use metrolith_model::Columns;
use metrolith_model::hours::{Summary, ceil_hour};
use metrolith_model::time::HOUR_MS;

/// What is left of `lost` after subtracting the known resets, from rounding alone.
const RELATIVE_ERROR: f64 = 1e-12;
/// A number of samples that is computed from a sum counts as whole within this.
const WHOLE_TOLERANCE: f64 = 1e-6;

/// Whether an hour's summary tells enough for the function.
pub(super) fn supports(leaf: &EstimatedLeaf, hour: &Summary) -> bool {
    !leaf.function.is_some_and(is_percentile) || hour.spread.is_known() || has_plain_shape(hour)
}

/// Whether the ends and the mean of an hour leave little doubt about its values.
fn has_plain_shape(hour: &Summary) -> bool {
    hour.has_histograms() || hour.min == hour.max || hour.min.is_nan() || hour.never_falls() || is_state(hour)
}

/// The distribution of the expired values, whose mean is `mean`, if the function needs it.
fn scatter(
    leaf: &EstimatedLeaf,
    hour: &Summary,
    known: impl Iterator<Item = f64> + Clone,
    mean: f64,
) -> Option<Scatter> {
    let function = leaf.function.filter(|_| leaf.reads_distribution())?;
    let stored = Scatter::of_spread(hour, known.clone());
    if is_percentile(function) {
        // Moving the levels to the mean could double the error of a single one.
        return stored;
    }
    let guessed = || Scatter::like_known(hour, known).filter(|_| !has_plain_shape(hour));
    stored.or_else(guessed).map(|scatter| scatter.with_mean(mean))
}

/// Appends the ramps of an hour.
pub(super) fn fill(leaf: &EstimatedLeaf, hour: &Summary, samples: &Columns, out: &mut Vec<Ramp>) {
    let gaps = known::gaps(hour, samples);
    let values = known::rows(hour, samples).map(|at| (samples.timestamps[at], samples.values[at]));
    let Some(seen) = Summary::of(values.clone()).filter(|_| !gaps.is_empty()) else { return };
    let mean = (hour.sum - seen.sum) / gaps.iter().map(|gap| gap.count).sum::<i64>() as f64;
    let mean = if hour.min == hour.max { hour.min } else { mean };
    if let Some(scatter) = scatter(leaf, hour, values.clone().map(|(_, v)| v), mean) {
        let ramp =
            |gap: Gap| Ramp { gap, first: (1, 0.0), last: (gap.count, 0.0), scatter: Some(scatter.over(gap.count)) };
        return out.extend(gaps.into_iter().map(ramp));
    }
    // What the known samples do not explain goes to a gap that falls, or else to the longest.
    let main = gaps
        .iter()
        .max_by_key(|gap| (samples.values[gap.right] < samples.values[gap.left], gap.count))
        .map(|gap| gap.left);
    let lost = Some(hour.lost - seen.lost).filter(|lost| *lost > RELATIVE_ERROR * hour.lost);
    let unseen =
        [(hour.min, hour.min < seen.min), (hour.max, hour.max > seen.max)].map(|(v, is_unseen)| is_unseen.then_some(v));
    for mut gap in gaps {
        gap.count = density(leaf, &gap, hour, samples);
        let (left, right, is_main) = (samples.values[gap.left], samples.values[gap.right], main == Some(gap.left));
        let extremes = unseen.into_iter().flatten().filter(|_| is_main);
        let mut line = Line { gap, left, right, at: (0, left), out };
        match (leaf.function, time_unit(hour)) {
            (function, _) if hour.has_histograms() => {
                line.jump(0.0).ramp(gap.count + 1, f64::from(function != Some(F::Changes)))
            }
            (Some(F::Rate | F::Increase | F::Irate | F::Resets), _) => {
                line.counter(lost.filter(|_| is_main).unwrap_or(0.0))
            }
            // A shorter window would take the step from the mean to a known sample for a trend.
            (Some(F::Deriv | F::PredictLinear), _) if leaf.length() >= HOUR_MS && mean.is_finite() => {
                line.tilted(hour, mean)
            }
            (Some(F::Delta | F::Idelta | F::Deriv | F::PredictLinear), _) => line.straight(),
            (Some(F::MinOverTime), _) => line.flat(hour.min),
            (Some(F::MaxOverTime), Some(unit_ms)) => line.latest_time(hour.max, unit_ms),
            (Some(F::MaxOverTime), None) => line.flat(hour.max),
            (Some(F::SumOverTime), _) => line.flat(mean),
            (Some(F::AvgOverTime), None) if mean.is_finite() => line.flat(mean),
            (Some(F::Changes), Some(unit_ms)) => line.time(unit_ms, f64::NAN),
            (_, Some(unit_ms)) => line.time(unit_ms, if mean.is_nan() { left.midpoint(right) } else { mean }),
            _ if is_state(hour) => line.state(hour, mean),
            (Some(F::Changes | F::TsOfMinOverTime | F::TsOfMaxOverTime), _) => line.visit(extremes),
            // One NaN spoils the sum of its hour.
            _ if !mean.is_finite() => {
                [line.left, line.right] = [median(values.clone().map(|(_, v)| v)); 2];
                line.visit(extremes)
            }
            _ => line.gauge(
                hour,
                mean,
                values.clone().filter(|(_, v)| *v == right).count() > 1,
                is_main && lost.is_some(),
            ),
        };
    }
}

/// The number of samples with which every window in a gap gets its share.
fn density(leaf: &EstimatedLeaf, gap: &Gap, hour: &Summary, samples: &Columns) -> i64 {
    match leaf.function {
        // The extreme may lie anywhere. These samples are never made up one by one.
        Some(F::MinOverTime | F::MaxOverTime) => gap.room,
        // After missed scrapes, the rest would be too far apart for a rate.
        Some(F::Rate | F::Increase | F::Irate | F::Delta | F::Idelta | F::Deriv | F::PredictLinear)
            if 2 * gap.length > leaf.length().saturating_mul(gap.count + 1) =>
        {
            gap.count.max(
                known::tail_interval(hour, samples).map_or(0, |interval| gap.room / interval.max(leaf.length() / 4)),
            )
        }
        _ => gap.count,
    }
}

/// Ignores NaN, unless there is nothing else.
fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut numbers = Vec::from_iter(values.filter(|v| !v.is_nan()));
    numbers.sort_by(f64::total_cmp);
    numbers.get(numbers.len() / 2).copied().unwrap_or(f64::NAN)
}

fn is_state(hour: &Summary) -> bool {
    hour.max - hour.min == 1.0 && hour.min.fract() == 0.0 && hour.sum.fract() == 0.0
}

/// The milliseconds per unit, if the values are times.
fn time_unit(hour: &Summary) -> Option<f64> {
    let end = ceil_hour(hour.last_t);
    [1000.0, 1.0].into_iter().find(|unit_ms| (end - 2 * HOUR_MS..=end).contains(&((hour.max * unit_ms) as i64)))
}

/// Draws through a gap from left to right.
struct Line<'a> {
    gap: Gap,
    /// The values of the known samples.
    left: f64,
    right: f64,
    at: Knot,
    out: &'a mut Vec<Ramp>,
}

impl Line<'_> {
    fn jump(&mut self, value: f64) -> &mut Self {
        self.at.1 = value;
        self
    }

    /// Goes straight to `value` at the sample `number`.
    fn ramp(&mut self, number: i64, value: f64) -> &mut Self {
        let [first, last] =
            [self.at.0 + 1, number.min(self.gap.count)].map(|n| (n, self.gap.interpolate(self.at, (number, value), n)));
        if first.0 <= last.0 {
            self.out.push(Ramp { gap: self.gap, first, last, scatter: None });
            self.at = last;
        }
        self
    }

    /// Has `value` up to the sample `number`.
    fn hold(&mut self, number: i64, value: f64) -> &mut Self {
        self.jump(value).ramp(number, value)
    }

    fn flat(&mut self, value: f64) -> &mut Self {
        self.hold(self.gap.count, value)
    }

    fn straight(&mut self) -> &mut Self {
        self.ramp(self.gap.count + 1, self.right)
    }

    /// Has the mean, and the slope of the straight line as far as the extremes allow: an end may be an outlier.
    fn tilted(&mut self, hour: &Summary, mean: f64) -> &mut Self {
        let Self { left, right, gap, .. } = *self;
        let [first, last] = [1, gap.count].map(|number| gap.interpolate((0, left), (gap.count + 1, right), number));
        let room = (mean - hour.min).min(hour.max - mean).max(0.0);
        let rise = ((last - first) / 2.0).clamp(-room, room);
        self.hold(1, mean - rise).ramp(gap.count, mean + rise)
    }

    /// So large a share of the samples, rounded.
    fn share(&self, share: f64) -> i64 {
        ((share * self.gap.count as f64).round() as i64).clamp(0, self.gap.count)
    }

    /// Grows evenly. `lost` is what resets took away, beyond a fall from left to right. They become one.
    fn counter(&mut self, lost: f64) -> &mut Self {
        let Self { left, right, gap: Gap { count, .. }, .. } = *self;
        let peak = if right < left {
            left + lost
        } else if lost >= left && lost > 0.0 {
            lost
        } else {
            return self.straight();
        };
        let even = ((peak - left) / (peak - left + right) * (count + 1) as f64).round() as i64;
        let reset = even.min(count - i64::from(right >= peak)).max(i64::from(peak > left));
        self.ramp(reset, peak).jump(right.min(0.0));
        // The reset must show as a fall.
        if right / (count + 1 - reset) as f64 >= peak {
            self.hold(reset + 1, right.min(0.0));
        }
        self.straight()
    }

    /// Takes each value for as long as the mean says, with the fewest changes.
    fn state(&mut self, hour: &Summary, mean: f64) -> &mut Self {
        let (first, other) = if self.left == hour.min { (hour.min, hour.max) } else { (hour.max, hour.min) };
        let others = self.share((mean - first).abs());
        let before = (self.gap.count - others) / if self.right == other { 1 } else { 2 };
        self.hold(before, first).hold(before + others, other).flat(first)
    }

    /// Changes once, when the new time has passed. If that is too late for the mean, it follows the clock at a fixed age.
    fn time(&mut self, unit_ms: f64, mean: f64) -> &mut Self {
        let Self { left, right, gap, .. } = *self;
        let (by_mean, passed) =
            (self.share((right - mean) / (right - left)), gap.up_to((right * unit_ms).ceil() as i64));
        let (rise, length) = ((right - left) * unit_ms, (gap.time(gap.count + 1) - gap.start) as f64);
        if by_mean + 1 >= passed || mean.is_nan() || !(1.0..2.0 * length).contains(&rise) {
            return self.hold(by_mean.max(passed), left).flat(right);
        }
        let area_after = |ms: f64| ms.clamp(0.0, rise).powi(2) / 2.0 + (ms - rise).max(0.0) * rise;
        let (mut early, mut delay) = ((left * unit_ms - gap.start as f64).min(0.0).ceil() - 1.0, length);
        while delay - early > 1.0 {
            let middle = early.midpoint(delay).floor();
            let is_early = (area_after(length - middle) - area_after(-middle)) / length > (mean - left) * unit_ms + 0.5;
            (early, delay) = if is_early { (middle, delay) } else { (early, middle) };
        }
        let [from, to] = [delay, delay + rise].map(|ms| gap.up_to(gap.start + ms as i64));
        let value = |number| left + ((gap.time(number) - gap.start) as f64 - delay) / unit_ms;
        self.hold(from, left).jump(value(from)).ramp(to, value(to)).flat(right)
    }

    /// The most that a time can have been: the present, until that reaches `max`.
    fn latest_time(&mut self, max: f64, unit_ms: f64) -> &mut Self {
        let Self { left, right, gap, .. } = *self;
        let ahead = (left * unit_ms - gap.start as f64).max(right * unit_ms - (gap.start + gap.length) as f64);
        let (present, reached) = (|number| gap.time(number) as f64 / unit_ms, gap.up_to((max * unit_ms) as i64));
        if ahead > 0.0 { self.flat(max) } else { self.jump(present(0)).ramp(reached, present(reached)).flat(max) }
    }

    /// Changes in the middle, through each of `values`.
    fn visit(&mut self, values: impl Iterator<Item = f64>) -> &mut Self {
        self.hold((self.gap.count - 1) / 2, self.left);
        for value in values {
            self.hold(self.at.0 + 1, value);
        }
        self.flat(self.right)
    }

    /// Has the mean, and adds no fall to a counter: a subquery would take that for a reset. A series `rests` if it is known
    /// to keep its right value.
    fn gauge(&mut self, hour: &Summary, mean: f64, rests: bool, hides_fall: bool) -> &mut Self {
        let Self { left, right, gap: Gap { count, .. }, .. } = *self;
        let mean = mean.max(hour.min).min(hour.max);
        // After a single fall, `lost` is the value before it.
        if (left..=hour.max).contains(&hour.lost) && (right < left || hides_fall && hour.min < left) {
            let (high, low) = (left.midpoint(hour.lost), hour.min.midpoint(right));
            if let before @ 0.0..=1.0 = (mean - low) / (high - low) {
                let fall = self.share(before);
                return self.ramp(fall, hour.lost).hold(fall + 1, hour.min).straight();
            }
        }
        let progress = (mean - left) / (right - left);
        if hour.lost != 0.0 || !(0.0..=1.0).contains(&progress) {
            return self.flat(mean);
        }
        let (before, after) = (self.share(1.0 - progress), progress * count as f64);
        if rests && (after - after.round()).abs() < WHOLE_TOLERANCE {
            return self.hold(before, left).flat(right);
        }
        let height = (2.0 * after - (count - before.max(1)) as f64) / (count + 1) as f64;
        self.ramp(before.max(1), left + (right - left) * height.clamp(0.0, 1.0)).straight()
    }
}
