//! Decides whether a rule group that is behind evaluates the slots that it missed, or skips to the newest.
//!
//! *Invariants:* the decision depends only on measured durations; no clock is read.
//!
//! *Not here:* the slots of an outage (`group_task`).

/// Older slots are never evaluated.
const MAX_CATCH_UP_MS: i64 = 10 * 60_000;
/// Catching up may take one interval, or as long as a failover if that is longer.
const MIN_ROOM_MS: i64 = 5_000;
/// An election can stall evaluations for this long, which says nothing about their cost.
const MAX_STALL_MS: i64 = 10_000;
/// A cut link can stall a single evaluation for longer, because TCP doubles its wait with each retransmission.
const MAX_SINGLE_STALL_MS: i64 = 30_000;
/// One stall delays at most this many evaluations by much.
const MAX_STALLED_EVALUATIONS: i64 = 2;

/// The durations of a group's last evaluations, newest first.
#[derive(Debug, Default)]
pub(in crate::alerting) struct Pace {
    durations_ms: [i64; 8],
    /// The part of the last one that is known not to be a stall.
    work_ms: i64,
}

impl Pace {
    pub(in crate::alerting) fn record(&mut self, duration_ms: i64, work_ms: i64) {
        self.durations_ms.rotate_right(1);
        (self.durations_ms[0], self.work_ms) = (duration_ms, work_ms);
    }

    /// The expected duration of an evaluation: the shortest of those that a stall cannot all explain.
    pub(super) fn cost_ms(&self) -> i64 {
        let (mut shortest_ms, mut total_ms) = (i64::MAX, 0);
        for (count, duration_ms) in (1..).zip(self.durations_ms) {
            shortest_ms = shortest_ms.min(duration_ms);
            total_ms += duration_ms;
            let is_steady = count > MAX_STALLED_EVALUATIONS && count * shortest_ms > MIN_ROOM_MS;
            let stall_ms = if count == 1 { MAX_SINGLE_STALL_MS } else { MAX_STALL_MS };
            if is_steady || total_ms > stall_ms {
                break;
            }
        }
        shortest_ms.max(self.work_ms)
    }
}

/// Whether a group whose next slot is `behind_ms` before its newest has room to evaluate them all in order. Up to
/// `released_ms` of that come from a wait for senders that has just ended.
pub(super) fn can_catch_up(behind_ms: i64, released_ms: i64, interval_ms: i64, cost_ms: i64) -> bool {
    // The allowance shrinks by a second per second, so it helps only a group that can run at twice its pace.
    let behind_ms = if 2 * cost_ms <= interval_ms { behind_ms - released_ms } else { behind_ms };
    // New slots keep falling due, so each evaluation gains only this much.
    let gain_ms = interval_ms - cost_ms;
    let room_ms = interval_ms.max(MIN_ROOM_MS);
    behind_ms <= 0 || behind_ms <= MAX_CATCH_UP_MS && gain_ms > 0 && behind_ms * cost_ms / gain_ms <= room_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missed_slots_are_evaluated_only_if_there_is_room() {
        for (case, behind_ms, interval_ms, cost_ms, expected) in [
            ("slow, but at its newest slot", 0, 1_000, 9_000, true),
            ("a failover", 6_000, 1_000, 200, true),
            ("slower than its interval", 1_000, 1_000, 2_000, false),
            ("as slow as its interval", 1_000, 1_000, 1_000, false),
            ("gains too little", 4_000, 1_000, 900, false),
            ("three evaluations fill an interval", 120_000, 60_000, 20_000, true),
            ("four exceed it", 180_000, 60_000, 20_000, false),
            ("ten minutes", 600_000, 60_000, 1, true),
            ("more than ten minutes", 660_000, 60_000, 1, false),
        ] {
            assert_eq!(can_catch_up(behind_ms, 0, interval_ms, cost_ms), expected, "{case}");
        }
    }

    #[test]
    fn slots_that_waited_for_a_sender_are_evaluated() {
        assert!(!can_catch_up(60_000, 0, 5_000, 500));
        assert!(can_catch_up(60_000, 60_000, 5_000, 500));
        assert!(!can_catch_up(60_000, 60_000, 5_000, 3_000), "a slow group puts the present first");
    }

    #[test]
    fn one_costly_evaluation_makes_a_group_slow() {
        let mut pace = Pace::default();
        pace.record(3_000, 2_500);
        assert_eq!(pace.cost_ms(), 2_500);
        pace.record(20, 10);
        assert_eq!(pace.cost_ms(), 10);
    }

    #[test]
    fn a_stall_does_not_make_a_group_slow() {
        let cost_after = |durations_ms: &[i64]| {
            let mut pace = Pace::default();
            [10; 8].iter().chain(durations_ms).for_each(|duration_ms| pace.record(*duration_ms, 0));
            pace.cost_ms()
        };
        assert_eq!([cost_after(&[9_000]), cost_after(&[3_000, 3_000])], [10, 10]);
        assert_eq!([cost_after(&[2_000; 6]), cost_after(&[6_000; 2]), cost_after(&[60_000])], [2_000, 6_000, 60_000]);
        assert_eq!([cost_after(&[2_000; 3]), cost_after(&[900, 6_000, 900])], [2_000, 10]);
        assert_eq!([cost_after(&[14_000]), cost_after(&[14_000; 2])], [10, 14_000], "a cut link, and a slow group");
        assert_eq!(cost_after(&[60_000, 20]), 20, "it is fast again");
    }
}
