//! The interval of a delta point, and how a row of a batch carries it.
//!
//! *Terms:* a *delta point* says by how much a sum or histogram has changed during an interval. A *delta row* is a
//! float or histogram row that holds one. Its `t` is the interval's end in milliseconds, so limits and routing treat it
//! as any sample. Its `start` holds the rest of the interval:
//!
//! ```text
//! | 1 | length in nanoseconds, 43 bits | nanoseconds from `t` to the end, 20 bits |
//! ```
//!
//! *Invariants:* the `start` of a delta row is negative. That marks it only in a batch from OTLP, whose times are
//! unsigned.
//!
//! *Not here:* adding up deltas (`ingest::deltas`).

const NANOS_PER_MS: u64 = 1_000_000;
const FRACTION_BITS: u32 = 20;

/// The interval of a delta point, which tells it from the other points of its series. Intervals sort by their ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeltaInterval {
    pub end_ns: u64,
    /// At most [`Self::MAX_LENGTH_NS`].
    pub length_ns: u64,
}

impl DeltaInterval {
    pub const LENGTH_BITS: u32 = 63 - FRACTION_BITS;
    /// About 2.4 hours. It stands for any longer interval, and so for one without a start.
    pub const MAX_LENGTH_NS: u64 = (1 << Self::LENGTH_BITS) - 1;

    /// Takes Unix times. `start_ns` is 0 if the point has no start.
    #[inline]
    pub fn new(start_ns: u64, end_ns: u64) -> Self {
        Self { end_ns, length_ns: end_ns.saturating_sub(start_ns).min(Self::MAX_LENGTH_NS) }
    }

    /// The `t` and `start` of a delta row.
    pub fn to_row(self) -> (i64, i64) {
        (self.end_ms(), i64::MIN | ((self.length_ns << FRACTION_BITS) | (self.end_ns % NANOS_PER_MS)) as i64)
    }

    /// The inverse of [`Self::to_row`]; `None` for any other row.
    #[inline]
    pub fn of_row(t: i64, start: i64) -> Option<Self> {
        let bits = u64::try_from(start ^ i64::MIN).ok()?;
        let fraction = Some(bits % (1 << FRACTION_BITS)).filter(|fraction| *fraction < NANOS_PER_MS)?;
        let end_ns = u64::try_from(t).ok()?.checked_mul(NANOS_PER_MS)?.checked_add(fraction)?;
        Some(Self { end_ns, length_ns: bits >> FRACTION_BITS })
    }

    pub fn start_ms(self) -> i64 {
        (self.end_ns.saturating_sub(self.length_ns) / NANOS_PER_MS) as i64
    }

    pub fn end_ms(self) -> i64 {
        (self.end_ns / NANOS_PER_MS) as i64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_keeps_an_interval_to_the_nanosecond() {
        let end = 1_700_000_000_123_999_999;
        for (start, end) in [(end - 1, end), (end - 60_000_000_001, end), (0, end), (end + 1, end), (0, u64::MAX)] {
            let interval = DeltaInterval::new(start, end);
            let (t, start) = interval.to_row();
            assert_eq!((t, DeltaInterval::of_row(t, start)), ((end / 1_000_000) as i64, Some(interval)));
        }
        assert_eq!(DeltaInterval::new(end - 5_000_000, end).start_ms(), 1_700_000_000_118);
        for (t, start) in [(5, 0), (5, 4), (5, -1), (-1, i64::MIN), (i64::MAX, i64::MIN)] {
            assert_eq!(DeltaInterval::of_row(t, start), None, "{t} {start}");
        }
    }
}
