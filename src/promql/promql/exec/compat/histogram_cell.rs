//! The sum or mean of native histograms on one step of a group, in the order of their arrival, as in Prometheus.
//!
//! *Invariants:* exponential and custom buckets cannot be combined, nor can floats and histograms. Such a step yields a
//! warning and no result. If a step's first sample is a float, its histograms are not inspected.
//!
//! *Not here:* the sums that queries use, which do not depend on order (`aggregation::histograms`).

use crate::model::Histogram;
use crate::model::histogram::{Accumulator, Compensated, HistogramMean};
use crate::promql::annotations::Annotations;
use crate::promql::exec::histogram_notes as wording;
use crate::promql::functions::histogram_range::HintsSeen;
use crate::promql::position::Span;

/// A running sum or mean.
pub struct HistogramCell {
    total: Total,
    /// The counter reset hints of the inputs. Mixing `Reset` and `NotReset` causes a warning.
    hints: HintsSeen,
}

enum Total {
    Sum(Accumulator<Compensated>),
    Mean(HistogramMean),
    /// Exponential and custom buckets were mixed; `with_floats` is set if floats had been added by then.
    Incompatible {
        with_floats: bool,
    },
    /// Floats came first.
    AfterFloats,
}

impl HistogramCell {
    /// Starts a sum or mean from the first histogram.
    pub fn new(is_mean: bool, h: &Histogram) -> Self {
        let total = if is_mean { Total::Mean(HistogramMean::of(h)) } else { Total::Sum(Accumulator::of(h)) };
        let mut hints = HintsSeen::default();
        hints.record(h.reset_hint);
        Self { total, hints }
    }

    /// Creates the cell for a step that already has floats.
    pub fn behind_floats() -> Self {
        Self { total: Total::AfterFloats, hints: HintsSeen::default() }
    }

    /// Adds a histogram of `metric`. `span` locates the aggregated expression; `has_floats` tells whether the
    /// group already has a float at this step.
    pub fn push(&mut self, h: &Histogram, has_floats: bool, (span, metric): (Span, &str), notes: &mut Annotations) {
        let added = match &mut self.total {
            Total::Sum(sum) => sum.add(h, 1.0),
            Total::Mean(mean) => mean.push(h),
            Total::Incompatible { .. } | Total::AfterFloats => return,
        };
        self.hints.record(h.reset_hint);
        match added {
            Ok(added) if added.bounds_reconciled => notes.info(span, wording::reconciled_bounds("aggregation")),
            Ok(_) => {}
            Err(_) => {
                notes.warning(span, wording::mixed_schemas(metric));
                self.total = Total::Incompatible { with_floats: has_floats };
            }
        }
    }

    /// Returns the sum or mean; `None` if the step mixes floats and histograms, or exponential and custom buckets.
    pub fn finish(self, has_floats: bool, span: Span, notes: &mut Annotations) -> Option<Histogram> {
        if has_floats && !matches!(self.total, Total::Incompatible { with_floats: false }) {
            notes.warning(span, "encountered a mix of histograms and floats for aggregation");
            return None;
        }
        let out = match self.total {
            Total::Sum(sum) => sum.finish(),
            Total::Mean(mean) => mean.finish(),
            Total::Incompatible { .. } | Total::AfterFloats => return None,
        };
        if self.hints.conflict() {
            notes.warning(span, wording::conflicting_resets("aggregation"));
        }
        Some(out)
    }
}
