//! Deals the distribution of an hour to the expired samples of a gap.
//!
//! *Invariants:* a gap that has all expired samples of its hour gets each level as often as the hour's spread says. Any
//! run of its samples gets about the same shares, unless the hour goes from one extreme to the other.
//!
//! *Not here:* the levels (`model::spread`), which functions use them (`shape`).

use metrolith_model::hours::Summary;
use metrolith_model::spread::STEPS;

/// Multiples of this fraction of a circle lie as evenly on it as any can.
const GOLDEN_RATIO: f64 = 0.618_033_988_749_895;

#[derive(Debug, Clone, Copy)]
pub(super) struct Scatter {
    /// The weight of each level together with all below it.
    up_to: [u32; STEPS + 1],
    min: f64,
    max: f64,
    /// Whether the values come in ascending or in descending order, if in any.
    rises: Option<bool>,
    /// From the rank of one sample to that of the next.
    stride: i64,
}

impl Scatter {
    /// What the hour's spread has besides its `known` values; `None` without a spread.
    pub(super) fn of_spread(hour: &Summary, known: impl Iterator<Item = f64>) -> Option<Self> {
        let mut weights = hour.levels()?;
        for level in known.map(|value| hour.level_of(value)) {
            weights[level] = weights[level].saturating_sub(1);
        }
        Self::new(hour, weights)
    }

    /// Takes the `known` values for a sample of the whole hour.
    pub(super) fn like_known(hour: &Summary, known: impl Iterator<Item = f64>) -> Option<Self> {
        let mut weights = [0; STEPS + 1];
        known.for_each(|value| weights[hour.level_of(value)] += 1);
        Self::new(hour, weights)
    }

    fn new(hour: &Summary, mut up_to: [u32; STEPS + 1]) -> Option<Self> {
        for level in 1..=STEPS {
            up_to[level] = up_to[level].saturating_add(up_to[level - 1]);
        }
        let falls = hour.first == hour.max && hour.last == hour.min;
        let rises = (hour.never_falls() || falls).then_some(!falls);
        let scatter = Self { up_to, min: hour.min, max: hour.max, rises, stride: 1 };
        (hour.has_levels() && up_to[STEPS] > 0).then_some(scatter)
    }

    /// Moves all levels, so that their mean is `mean`.
    pub(super) fn with_mean(self, mean: f64) -> Self {
        let weight = |level: usize| self.up_to[level] - level.checked_sub(1).map_or(0, |below| self.up_to[below]);
        let sum: f64 = (0..=STEPS).map(|level| f64::from(weight(level)) * self.level(level)).sum();
        let shift = mean - sum / f64::from(self.up_to[STEPS]);
        Self { min: self.min + shift, max: self.max + shift, ..self }
    }

    /// For a gap of `count` samples.
    pub(super) fn over(self, count: i64) -> Self {
        let near = if self.rises.is_some() { 1 } else { (count as f64 * GOLDEN_RATIO) as i64 };
        // Without a common divisor, the strides reach every rank once.
        let stride = (near.max(1)..count).find(|stride| greatest_common_divisor(*stride, count) == 1);
        Self { stride: stride.unwrap_or(1), ..self }
    }

    /// The value of the sample `number`, from 1 to `count`.
    pub(super) fn value(&self, number: i64, count: i64) -> f64 {
        let rank = (number - 1) * self.stride % count;
        let rank = if self.rises == Some(false) { count - 1 - rank } else { rank };
        let weight = (2 * rank + 1) * i64::from(self.up_to[STEPS]) / (2 * count);
        self.level(self.up_to.partition_point(|up_to| i64::from(*up_to) <= weight))
    }

    fn level(&self, level: usize) -> f64 {
        if level >= STEPS { self.max } else { self.min + (self.max - self.min) * level as f64 / STEPS as f64 }
    }
}

fn greatest_common_divisor(a: i64, b: i64) -> i64 {
    if b == 0 { a } else { greatest_common_divisor(b, a % b) }
}
