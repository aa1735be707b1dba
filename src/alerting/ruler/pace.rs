//! Decides whether a rule group that is behind evaluates the slots that it missed, or skips to the newest.
//! It catches up if that takes at most one interval or 5 s, and gets more time after a long wait for senders.
//!
//! *Invariants:* the decision depends only on measured durations; no clock is read.
//!
//! *Not here:* the slots of an outage (`group_task`).

/// The start of an evaluation is rounded up to a multiple of `interval / START_ALIGNMENT_DIVISOR`. Groups then share
/// wake-ups and log syncs, which dominate the cost of a small group.
const START_ALIGNMENT_DIVISOR: i64 = 30;
/// Limits the delay that this alignment adds to a group with a long interval.
const MAX_START_ALIGNMENT_MS: i64 = 1000;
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

/// The allowance after a wait for senders shrinks by a second in this many. That is enough for a node whose rules keep
/// it busy for five sixths of the time.
const ALLOWANCE_FADE: i64 = 5;

/// The durations of a group's last evaluations, newest first.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    durations_ms: [i64; 8],
    /// The part of the last one that is known not to be a stall.
    work_ms: i64,
    /// How far the group may be behind because it has waited for senders.
    allowance_ms: i64,
}

impl Pace {
    pub(crate) fn record(&mut self, duration_ms: i64, work_ms: i64) {
        self.durations_ms.rotate_right(1);
        (self.durations_ms[0], self.work_ms) = (duration_ms, work_ms);
        self.allowance_ms = (self.allowance_ms - duration_ms / ALLOWANCE_FADE).max(0);
    }

    /// Whether a group whose next slot is `behind_ms` before its newest evaluates them all in order. Up to `released_ms`
    /// of that come from a wait for senders that has just ended.
    pub(super) fn goes_on(&mut self, behind_ms: i64, released_ms: i64, interval_ms: i64) -> bool {
        // All groups catch up at once and slow each other down, so longer evaluations do not revoke the allowance.
        if released_ms > 0 && self.cost_ms() < interval_ms && 2 * self.work_ms <= interval_ms {
            self.allowance_ms = self.allowance_ms.max(released_ms + room_ms(interval_ms));
        }
        let goes_on = can_catch_up(behind_ms - self.allowance_ms, interval_ms, self.cost_ms());
        if behind_ms <= 0 || !goes_on {
            self.allowance_ms = 0;
        }
        goes_on
    }

    /// The expected duration of an evaluation: the shortest of those that a stall cannot all explain.
    fn cost_ms(&self) -> i64 {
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

fn room_ms(interval_ms: i64) -> i64 {
    interval_ms.max(MIN_ROOM_MS)
}

/// Whether there is room to make up for `behind_ms`.
fn can_catch_up(behind_ms: i64, interval_ms: i64, cost_ms: i64) -> bool {
    // New slots keep falling due, so each evaluation gains only this much.
    let gain_ms = interval_ms - cost_ms;
    behind_ms <= 0
        || behind_ms <= MAX_CATCH_UP_MS && gain_ms > 0 && behind_ms * cost_ms / gain_ms <= room_ms(interval_ms)
}

/// The time at which the evaluation of a slot starts, in milliseconds.
pub(super) fn start_time(slot: i64, interval_ms: i64) -> i64 {
    let alignment_ms = (interval_ms / START_ALIGNMENT_DIVISOR).clamp(1, MAX_START_ALIGNMENT_MS);
    slot.saturating_add(alignment_ms - 1).div_euclid(alignment_ms) * alignment_ms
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
            assert_eq!(can_catch_up(behind_ms, interval_ms, cost_ms), expected, "{case}");
        }
    }

    #[test]
    fn slots_that_waited_for_a_sender_are_evaluated() {
        let goes_on = |released_ms, work_ms| Pace { work_ms, ..Pace::default() }.goes_on(60_000, released_ms, 5_000);
        assert!(!goes_on(0, 500));
        assert!(goes_on(60_000, 500));
        assert!(!goes_on(60_000, 3_000), "a slow group puts the present first");
    }

    #[test]
    fn groups_that_slow_each_other_down_after_a_wait_skip_only_if_they_do_not_gain() {
        // How long after a wait of a minute the group skips, if its evaluations then take these times in turn.
        let skips_after_ms = |usual_ms: i64, durations_ms: &[i64]| {
            let (mut pace, mut elapsed_ms) = (Pace { durations_ms: [usual_ms; 8], ..Pace::default() }, 0);
            for (done, duration_ms) in (0..100).zip(durations_ms.iter().cycle()) {
                let behind_ms = 60_000 + elapsed_ms - done * 5_000;
                if behind_ms <= 0 {
                    break;
                }
                if !pace.goes_on(behind_ms, (60_000 - elapsed_ms).max(0), 5_000) {
                    return Some(elapsed_ms);
                }
                pace.record(*duration_ms, 10);
                elapsed_ms += duration_ms;
            }
            None
        };
        assert_eq!(skips_after_ms(500, &[4_000]), None);
        assert_eq!(skips_after_ms(500, &[6_000, 6_000, 2_000, 1_000]), None);
        assert_eq!(skips_after_ms(4_000, &[4_000]), None, "slow commits");
        assert_eq!(skips_after_ms(500, &[6_000]), Some(18_000), "it has become slow");
        assert_eq!(skips_after_ms(6_000, &[6_000]), Some(0), "it was slow before");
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
