//! Points in an open float chunk from which decoding can resume. Rules and instant queries read the last few minutes of
//! a chunk that spans up to two hours.
//!
//! *Invariants:* resume points exist only in memory, and do not change the bytes of a chunk. Once an encoder has two,
//! the older one is at least 2¹⁹ ms (8.7 minutes) behind the newest sample.
//!
//! *Not here:* decoding (`float_decoder`).

use crate::model::prefetch;

/// Samples with equal timestamps above this bit belong to one period. A resume point is taken at the end of each.
const PERIOD_BITS: u32 = 19;

/// Shorter chunks are decoded from their start, which saves the memory of resume points.
const MIN_SAMPLES: u16 = 24;

/// The state of an encoder after one sample.
#[derive(Debug, Clone, Copy)]
pub(super) struct ResumePoint {
    pub(super) v: f64,
    /// The low bits of the sample's timestamp. They suffice, because a chunk spans less than 2³² ms.
    pub(super) low_t: u32,
    pub(super) delta: u32,
    /// The number of bits written after the first value.
    pub(super) position: u16,
    /// The number of samples, including this one.
    pub(super) count: u16,
    pub(super) leading: u8,
    pub(super) trailing: u8,
    pub(super) scale: u8,
}

impl ResumePoint {
    /// Whether to take a resume point of `count` samples that end at `last_t`, before a sample at `t` is appended.
    #[inline]
    pub(super) fn is_due(count: u16, last_t: i64, t: i64) -> bool {
        (last_t ^ t) >> PERIOD_BITS != 0 && count >= MIN_SAMPLES
    }

    /// The sample's timestamp, given that of the chunk's newest sample.
    pub(super) fn t(&self, last_t: i64) -> i64 {
        last_t - i64::from((last_t as u32).wrapping_sub(self.low_t))
    }
}

/// The two latest resume points of an encoder, the newer one first. They are equal until there is a second one.
#[derive(Debug, Clone, Default)]
pub(super) struct ResumePoints(Option<Box<[ResumePoint; 2]>>);

impl ResumePoints {
    pub(super) fn push(&mut self, point: ResumePoint) {
        let latest = self.0.get_or_insert_with(|| Box::new([point; 2]));
        **latest = [point, latest[0]];
    }

    /// The newest resume point at or before `t`. `last_t` is the timestamp of the chunk's newest sample.
    pub(super) fn at_or_before(&self, t: i64, last_t: i64) -> Option<&ResumePoint> {
        self.0.as_deref()?.iter().find(|point| point.t(last_t) <= t)
    }

    #[inline]
    pub(super) fn prefetch(&self) {
        self.0.as_deref().inspect(|points| prefetch(*points));
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.0.as_deref().map_or(0, size_of_val)
    }
}
