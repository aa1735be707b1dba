//! The arithmetic of totals.
//!
//! *Invariants:* a sum is finite, and a histogram among them valid. Replicas of different releases must compute the
//! same bits, so golden files pin the results.
//!
//! *Not here:* merging buckets at the coarser scale (`model::histogram`).

use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::head::ooo::OooValue;
use metrolith_model::{Histogram, ResetHint, histogram};

const FINEST_SCHEMA: i32 = 8;
/// Bounds the memory of a total. At the finest schema, this many buckets span nine powers of ten.
const MAX_BUCKETS: usize = 8192;
/// A single point may have more, but a chunk with far more than this could not be decoded.
const MAX_STORED_BUCKETS: usize = 1 << 20;
/// Integer counts are exact below this.
const MAX_COUNT: f64 = (1u64 << 53) as f64;

/// The sum; `None` if the two differ in kind or custom bounds, or if it could not be stored.
pub(super) fn sum(total: &OooValue, delta: &OooValue) -> Option<OooValue> {
    match (total, delta) {
        (OooValue::Float(a), OooValue::Float(b)) => Some(a + b).filter(|sum| sum.is_finite()).map(OooValue::Float),
        (OooValue::Histogram(a), OooValue::Histogram(b)) if a.custom_values == b.custom_values => {
            let mut sum = histogram::add(a, b).ok()?.histogram;
            (sum.integer, sum.reset_hint) = (a.integer && b.integer, ResetHint::Unknown);
            is_storable(&sum).then(|| OooValue::Histogram(Arc::new(sum)))
        }
        _ => None,
    }
}

pub(super) fn is_storable(h: &Histogram) -> bool {
    let buckets = h.positive.len() + h.negative.len() + h.custom_values.len();
    buckets <= MAX_STORED_BUCKETS && h.sum.is_finite() && h.count < MAX_COUNT && h.validate().is_ok()
}

/// Like [`sum`]; `None` means that the delta starts a new total.
pub(super) fn continued(total: &OooValue, delta: &OooValue) -> Option<OooValue> {
    let is_full = matches!(total, OooValue::Histogram(h) if h.positive.len() + h.negative.len() > MAX_BUCKETS);
    if is_full { None } else { sum(total, delta) }
}

/// The value of a total before `delta` is added as its first point.
pub(super) fn zero_like(delta: &OooValue) -> OooValue {
    let OooValue::Histogram(h) = delta else { return OooValue::Float(0.0) };
    OooValue::Histogram(Arc::new(Histogram {
        integer: h.integer,
        schema: h.schema,
        zero_threshold: h.zero_threshold,
        custom_values: h.custom_values.clone(),
        ..Histogram::default()
    }))
}

/// Senders give a point without buckets any scale, often 0. It must not coarsen the total for good.
pub(super) fn finest_if_empty(mut h: Arc<Histogram>) -> Arc<Histogram> {
    if !h.is_custom() && h.positive.iter().chain(&h.negative).all(|count| *count == 0.0) {
        Arc::make_mut(&mut h).schema = FINEST_SCHEMA;
    }
    h
}

pub(super) fn checksum(delta: &OooValue) -> u64 {
    let (sum, count) = match delta {
        OooValue::Float(v) => (*v, 0.0),
        OooValue::Histogram(h) => (h.sum, h.count),
    };
    xxh3_64_with_seed(&sum.to_le_bytes(), f64::to_bits(count))
}
