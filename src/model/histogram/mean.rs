//! The mean of native histograms.
//!
//! *Invariants:* the sum is compensated and divided at the end. If it would overflow, an incremental mean takes over.

use super::accumulator::{Accumulator, AdditionFlags, IncompatibleSchemas};
use super::arithmetic::divided;
use super::cell::Compensated;
use crate::Histogram;

/// A running mean.
#[derive(Debug, Clone)]
pub struct HistogramMean {
    /// The sum, or the mean once the sum would overflow.
    total: Accumulator<Compensated>,
    count: f64,
    incremental: bool,
    /// Sum of each histogram's largest absolute value. While it is finite, additions skip the overflow check.
    magnitude: f64,
}

impl HistogramMean {
    /// The mean of one histogram.
    pub fn of(h: &Histogram) -> Self {
        Self { total: Accumulator::of(h), count: 1.0, incremental: false, magnitude: magnitude(h) }
    }

    pub fn push(&mut self, h: &Histogram) -> Result<AdditionFlags, IncompatibleSchemas> {
        self.count += 1.0;
        if !self.incremental {
            self.magnitude += magnitude(h);
            if self.magnitude.is_finite() {
                return self.total.add(h, 1.0);
            }
            // The sum may overflow, so try it on a copy.
            let mut sum = self.total.clone();
            let flags = sum.add(h, 1.0)?;
            if !sum.overflows() {
                self.total = sum;
                return Ok(flags);
            }
            self.incremental = true;
            let previous_count = self.count - 1.0;
            self.total.map(|v| v / previous_count);
        }
        let weight = (self.count - 1.0) / self.count;
        self.total.map(|v| v * weight);
        self.total.add(&divided(h, self.count), 1.0)
    }

    pub fn finish(mut self) -> Histogram {
        if !self.incremental {
            let count = self.count;
            self.total.map(|v| v / count);
        }
        self.total.finish()
    }
}

/// The largest absolute value among a histogram's counts and sum.
fn magnitude(h: &Histogram) -> f64 {
    let buckets = h.positive.iter().chain(&h.negative);
    [h.zero_count, h.count, h.sum].iter().chain(buckets).fold(0.0, |m, v| m.max(v.abs()))
}
