//! Evenly spaced samples on a straight line or with a distribution, which are computed on demand.
//!
//! *Invariants:* the samples of a gap have distinct times, strictly between those of its two known samples.
//!
//! *Not here:* where gaps lie (`known`), and which lines fill them (`shape`).

use std::ops::Range;
use std::sync::Arc;

use super::scatter::Scatter;
use metrolith_model::histogram::{add, scaled, sub};
use metrolith_model::hours::{Summary, higher, lower};
use metrolith_model::{Columns, Histogram, ResetHint};

/// The expired samples between two known ones, numbered from 1.
#[derive(Debug, Clone, Copy)]
pub(super) struct Gap {
    /// The rows of the known samples.
    pub left: usize,
    pub right: usize,
    pub count: i64,
    /// The time of the left sample, and the milliseconds from there to the right one.
    pub start: i64,
    pub length: i64,
    /// The milliseconds from the left sample that the expired ones may take.
    pub room: i64,
}

impl Gap {
    /// The spacing in milliseconds, as a fraction.
    fn spacing(&self) -> (i64, i64) {
        if self.length * self.count <= self.room * (self.count + 1) {
            (self.length, self.count + 1)
        } else {
            (self.room, self.count)
        }
    }

    pub(super) fn time(&self, number: i64) -> i64 {
        let (length, intervals) = self.spacing();
        self.start + number * length / intervals
    }

    /// The value at `number` on the line through two knots.
    pub(super) fn interpolate(&self, from: Knot, to: Knot, number: i64) -> f64 {
        if number == to.0 || from.1 == to.1 {
            return to.1;
        }
        let start = self.time(from.0);
        let value = from.1 + (to.1 - from.1) * (self.time(number) - start) as f64 / (self.time(to.0) - start) as f64;
        if value.is_finite() { value } else { from.1 }
    }

    /// The number of samples up to `t`.
    pub(super) fn up_to(&self, t: i64) -> i64 {
        let ((length, intervals), elapsed) = (self.spacing(), t.saturating_sub(self.start).clamp(0, self.length));
        (((elapsed + 1) * intervals - 1) / length).min(self.count)
    }
}

/// A sample's number in its gap, and its value. That of a histogram is its share of the way from left to right.
pub(super) type Knot = (i64, f64);

#[derive(Debug, Clone, Copy)]
pub(super) struct Ramp {
    pub gap: Gap,
    pub first: Knot,
    pub last: Knot,
    /// Gives the values in place of the knots. Summaries never come from such a ramp.
    pub scatter: Option<Scatter>,
}

impl Ramp {
    pub(super) fn time(&self, number: i64) -> i64 {
        self.gap.time(number)
    }

    /// The number of the first sample after `t`, or the one after the last.
    pub(super) fn after(&self, t: i64) -> i64 {
        (self.gap.up_to(t) + 1).clamp(self.first.0, self.last.0 + 1)
    }

    /// `lost` is 0, because the ramps of a counter never fall.
    pub(super) fn summary(&self, numbers: Range<i64>) -> Summary {
        let [first, last] =
            [numbers.start, numbers.end - 1].map(|number| self.gap.interpolate(self.first, self.last, number));
        let (first_t, last_t, count) =
            (self.time(numbers.start), self.time(numbers.end - 1), (numbers.end - numbers.start) as u32);
        let (min, max, sum) = (lower(first, last), higher(first, last), first.midpoint(last) * f64::from(count));
        Summary { first_t, last_t, count, first, last, min, max, sum, ..Summary::default() }
    }

    pub(super) fn append(&self, numbers: Range<i64>, known: &Columns, out: &mut Columns) {
        let Gap { left, right, .. } = self.gap;
        let ends = known.histogram(left).zip(known.histogram(right));
        let growth = ends.and_then(|(left, right)| sub(right, left).ok());
        for number in numbers {
            let t = self.time(number);
            let value = match &self.scatter {
                Some(scatter) => scatter.value(number, self.gap.count),
                None => self.gap.interpolate(self.first, self.last, number),
            };
            if let Some((left, _)) = ends {
                let grown = growth
                    .as_ref()
                    .filter(|_| value > 0.0)
                    .and_then(|growth| add(left, &scaled(&growth.histogram, value)).ok());
                let h = grown.map_or_else(|| Histogram::clone(left), |grown| grown.histogram);
                let reset_hint =
                    if left.reset_hint == ResetHint::Gauge { ResetHint::Gauge } else { ResetHint::NotReset };
                out.push_histogram(t, Arc::new(Histogram { reset_hint, ..h }));
            } else {
                out.push_float(t, value);
            }
            out.set_last_start(known.start(left));
        }
    }
}
