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
    /// Returns the state after recording `now_ms`. A cluster with data but no earlier record must assume a jump.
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
        let new = RecordedTime::after(None, 0, false);
        assert!(new.is_trusted(DAY) && !new.is_trusted(3 * DAY) && !new.is_due(1000) && new.is_due(DAY));
        let year = 365 * DAY;
        let jumped = RecordedTime::after(Some(new), year, true);
        assert_eq!([0, DAY - 1, DAY].map(|later| jumped.is_trusted(year + later)), [false, false, true]);
        let ran = RecordedTime::after(Some(jumped), year + DAY, true);
        assert!(ran.is_trusted(year + DAY));
        let set_right = RecordedTime::after(Some(ran), 5 * DAY, true);
        assert!(!set_right.is_trusted(5 * DAY) && set_right.is_trusted(6 * DAY));
    }

    #[test]
    fn a_cluster_that_has_data_and_never_noted_the_time_waits_too() {
        let first = RecordedTime::after(None, 5, true);
        assert_eq!([first.is_trusted(6), first.is_trusted(5 + DAY)], [false, true]);
    }
}
