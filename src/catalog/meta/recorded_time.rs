//! The time last recorded in meta, which protects retention against clock jumps.
//!
//! *Invariants:* all functions are pure. After a jump, caused by a clock change or a long outage, no samples expire for
//! [`EXPIRY_PAUSE_MS`] on the new clock. This lets an operator notice a wrong clock before data is lost.
//!
//! *Not here:* which data expires (`compact::expiry`).

/// A larger difference between two recorded times counts as a jump.
const JUMP_THRESHOLD_MS: i64 = 2 * 24 * 3_600_000;
/// How long expiry is suspended after a jump.
const EXPIRY_PAUSE_MS: i64 = 24 * 3_600_000;
/// How often the time is recorded.
const INTERVAL_MS: i64 = 3_600_000;

/// The last recorded time and clock jump, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordedTime {
    pub last_ms: i64,
    /// The first time recorded after the last jump.
    pub jumped_ms: Option<i64>,
}

impl RecordedTime {
    /// Returns the state after recording `now_ms`. The first record counts as a jump if the cluster already has data.
    pub fn after(before: Option<Self>, now_ms: i64, has_data: bool) -> Self {
        let (has_jumped, jumped_ms) = match before {
            Some(before) => (before.is_far_from(now_ms), before.jumped_ms),
            None => (has_data, None),
        };
        Self { last_ms: now_ms, jumped_ms: if has_jumped { Some(now_ms) } else { jumped_ms } }
    }

    /// Whether `now_ms` can be trusted for expiring samples.
    pub fn is_trusted(&self, now_ms: i64) -> bool {
        !self.is_far_from(now_ms)
            && self.jumped_ms.is_none_or(|jumped| now_ms.saturating_sub(jumped) >= EXPIRY_PAUSE_MS)
    }

    /// Whether the time should be recorded again.
    pub fn is_due(&self, now_ms: i64) -> bool {
        now_ms.abs_diff(self.last_ms) >= INTERVAL_MS as u64
    }

    fn is_far_from(&self, now_ms: i64) -> bool {
        now_ms.abs_diff(self.last_ms) > JUMP_THRESHOLD_MS as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 24 * 3_600_000;

    #[test]
    fn nothing_expires_for_a_day_after_a_clock_has_jumped() {
        let initial = RecordedTime::after(None, 0, false);
        assert!(
            initial.is_trusted(DAY) && !initial.is_trusted(3 * DAY) && !initial.is_due(1000) && initial.is_due(DAY)
        );
        let year = 365 * DAY;
        let after_jump = RecordedTime::after(Some(initial), year, true);
        assert_eq!([0, DAY - 1, DAY].map(|later| after_jump.is_trusted(year + later)), [false, false, true]);
        let a_day_later = RecordedTime::after(Some(after_jump), year + DAY, true);
        assert!(a_day_later.is_trusted(year + DAY));
        let after_correction = RecordedTime::after(Some(a_day_later), 5 * DAY, true);
        assert!(!after_correction.is_trusted(5 * DAY) && after_correction.is_trusted(6 * DAY));
    }

    #[test]
    fn first_record_counts_as_a_jump_if_the_cluster_has_data() {
        let first = RecordedTime::after(None, 5, true);
        assert_eq!([first.is_trusted(6), first.is_trusted(5 + DAY)], [false, true]);
    }
}
