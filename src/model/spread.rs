//! The distribution of an hour's values, from which percentiles are estimated once its raw samples have expired.
//!
//! *Terms:* the *levels* of an hour are its minimum, its maximum and nine evenly spaced values between them.
//!
//! *Invariants:* each sample counts at its nearest level, so no percentile is off by more than a twentieth of the hour's
//! range. NaN counts at the lowest, because it sorts first.
//!
//! *Not here:* the other values of a summary (`hours`), estimates (`promql::exec::estimate`).

use crate::hours::Summary;
use crate::{Columns, is_stale};

/// The number of levels above the minimum.
pub const STEPS: usize = 10;
const COUNTER_SUFFIXES: [&str; 4] = ["_total", "_bucket", "_sum", "_count"];

/// The number of samples at each level above the minimum, lowest first. All are 0 if the distribution is not known.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Spread(pub [u16; STEPS]);

impl Spread {
    pub fn is_known(&self) -> bool {
        self.0[STEPS - 1] > 0
    }
}

impl Summary {
    /// The level that is nearest to a value of the hour.
    pub fn level_of(&self, value: f64) -> usize {
        (((value - self.min) / (self.max - self.min) * STEPS as f64).round() as usize).min(STEPS)
    }

    /// The number of samples at each level, if the spread is known.
    pub fn levels(&self) -> Option<[u32; STEPS + 1]> {
        let mut counts = [0; STEPS + 1];
        counts[1..].copy_from_slice(&self.spread.0.map(u32::from));
        counts[0] = self.count.saturating_sub(counts.iter().sum());
        self.spread.is_known().then_some(counts)
    }

    /// Whether the values differ, and by a finite amount.
    pub fn has_levels(&self) -> bool {
        self.min < self.max && (self.max - self.min).is_finite()
    }

    /// Whether no value is below the one before it, as far as a summary tells.
    pub fn never_falls(&self) -> bool {
        self.lost == 0.0 && self.first == self.min && self.last == self.max
    }
}

/// Gives the `hours` that summarise `samples` their spreads. A counter needs none while it rises.
pub fn add_spreads(metric: &str, samples: &Columns, hours: &mut [Summary]) {
    let is_counter = COUNTER_SUFFIXES.iter().any(|suffix| metric.ends_with(suffix));
    let needs_spread = |hour: &Summary| hour.has_levels() && !(is_counter && hour.never_falls());
    for hour in hours.iter_mut().filter(|hour| needs_spread(hour) && u16::try_from(hour.count).is_ok()) {
        let mut counts = [0; STEPS + 1];
        for value in samples.values[hour.rows(&samples.timestamps)].iter().filter(|value| !is_stale(**value)) {
            counts[hour.level_of(*value)] += 1;
        }
        let [_, above_minimum @ ..] = counts;
        hour.spread = Spread(above_minimum);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hours::summarise;
    use crate::stale_nan;

    #[test]
    fn only_values_that_vary_and_are_no_rising_counter_get_a_spread() {
        let levels = |metric, values: &[f64]| {
            let (mut samples, mut hours) = (Columns::default(), Vec::new());
            values.iter().zip(1..).for_each(|(value, t)| samples.push_float(t, *value));
            summarise(&samples, &mut hours);
            add_spreads(metric, &samples, &mut hours);
            hours[0].levels()
        };
        let values = [30.0, 10.0, 10.9, 11.1, f64::NAN, stale_nan(), 20.0];
        assert_eq!(levels("x_total", &values), Some([3, 1, 0, 0, 0, 1, 0, 0, 0, 0, 1]));
        assert_eq!(levels("x", &[1.0, 2.0]), Some([1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]));
        for (metric, values) in [("x_total", [1.0, 2.0]), ("x", [1.0, 1.0]), ("x", [1.0, f64::INFINITY])] {
            assert_eq!(levels(metric, &values), None, "{metric} {values:?}");
        }
    }
}
