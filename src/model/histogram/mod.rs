//! Native histograms: the sample type, arithmetic, quantiles, fractions and trimming.
//!
//! *Terms:* a *cell* is the count of one bucket, kept as a plain or a compensated sum.
//!
//! *Invariants:* operations do not modify their operands. Malformed histograms may give meaningless results, but never
//! panic.
//!
//! *Not here:* classic buckets and range functions (`promql::functions`).

pub mod accumulator;
pub mod arithmetic;
pub mod cell;
pub mod codec;
mod key_samples;
pub mod mean;
pub mod quantile;
pub mod reset;
pub mod reuse;
pub mod runs;
mod sample;
pub mod side;
pub mod text;
pub mod trim;

pub use accumulator::{Accumulator, IncompatibleSchemas};
pub use arithmetic::{CombinedHistogram, add, compacted, divided, same, scaled, sub};
pub use cell::Compensated;
pub use key_samples::{is_break, kept_samples};
pub use mean::HistogramMean;
pub use quantile::{NanObservations, fraction, quantile, variance};
pub use reset::detect_reset;
pub use sample::{CUSTOM_BUCKETS_SCHEMA, Histogram, ResetHint, Span};
pub use text::text;
pub use trim::{TrimSide, trimmed};

#[cfg(test)]
mod tests {
    use crate::histogram::CUSTOM_BUCKETS_SCHEMA;
    use crate::{Histogram, Span};

    /// A histogram with consecutive positive buckets from index `offset`.
    pub(super) fn of(schema: i32, offset: i32, counts: &[f64]) -> Histogram {
        Histogram {
            schema,
            count: counts.iter().sum(),
            positive: counts.to_vec(),
            positive_spans: vec![Span { offset, length: counts.len() as u32 }],
            ..Histogram::default()
        }
    }

    /// A histogram with custom buckets.
    pub(super) fn custom(bounds: &[f64], counts: &[f64]) -> Histogram {
        Histogram { custom_values: bounds.to_vec(), ..of(CUSTOM_BUCKETS_SCHEMA, 0, counts) }
    }
}
