//! Decides when a node whose writes are stuck *rests*, leaving its targets and rules to others, and when it returns.
//!
//! *Invariants:*
//! - No I/O, and no knowledge of why writes fail.
//! - A node rests only while most of the others store. So neither an outage nor an overload of the cluster moves all
//!   work to one node.
//! - Only the work itself shows whether the node can do it again, so every rest ends.
//!
//! *Not here:* asking the others and standing down (`fitness`).

use std::time::Duration;

/// Long enough for other nodes to notice a common failure, which may first show when their writes time out.
pub(super) const PATIENCE: Duration = Duration::from_secs(15);
const FIRST_REST: Duration = Duration::from_secs(30);
const LONGEST_REST: Duration = Duration::from_mins(4);

/// What a node knows at one moment.
#[derive(Clone, Copy)]
pub(super) struct Observation {
    pub now: Duration,
    pub stuck_for: Duration,
    /// [`PATIENCE`], extended on a slow network or slow disks.
    pub patience: Duration,
    pub do_others_store: bool,
}

/// All times are monotonic.
#[derive(Default)]
pub(super) struct Rest {
    /// Since when this node has been stuck while the others were storing.
    behind_since: Option<Duration>,
    /// The end and the planned length of the last rest.
    until: Duration,
    length: Duration,
}

impl Rest {
    pub(super) fn is_resting(&self, now: Duration) -> bool {
        now < self.until
    }

    pub(super) fn update(&mut self, Observation { now, stuck_for, patience, do_others_store }: Observation) {
        if !do_others_store {
            self.until = self.until.min(now);
        }
        let is_behind = do_others_store && !stuck_for.is_zero() && !self.is_resting(now);
        self.behind_since = is_behind.then_some(self.behind_since.unwrap_or(now));
        if stuck_for >= patience && self.behind_since.is_some_and(|since| now >= since + patience) {
            // Each return in vain delays the node's alerts again.
            let is_relapse = now < self.until + LONGEST_REST;
            self.length = if is_relapse { (2 * self.length).clamp(FIRST_REST, LONGEST_REST) } else { FIRST_REST };
            (self.until, self.behind_since) = (now + self.length, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds at which rests begin and end. Both arguments are functions of the second.
    fn changes(is_stuck: impl Fn(u64) -> bool, do_others_store: impl Fn(u64) -> bool) -> Vec<u64> {
        let (mut rest, mut stuck_for, mut changes) = (Rest::default(), Duration::ZERO, Vec::new());
        for second in 0..800 {
            let now = Duration::from_secs(second);
            stuck_for = if is_stuck(second) { stuck_for + Duration::from_secs(1) } else { Duration::ZERO };
            rest.update(Observation { now, stuck_for, patience: PATIENCE, do_others_store: do_others_store(second) });
            if usize::from(rest.is_resting(now)) != changes.len() % 2 {
                changes.push(second);
            }
        }
        changes
    }

    #[test]
    fn rests_grow_while_the_fault_lasts_and_begin_short_for_a_later_one() {
        assert_eq!(changes(|_| true, |_| true), [15, 45, 60, 120, 135, 255, 270, 510, 525, 765, 780]);
        assert_eq!(changes(|second| second % 500 < 20, |_| true), [15, 45, 515, 545]);
    }

    #[test]
    fn a_rest_ends_when_the_others_do_no_better() {
        assert_eq!(changes(|_| true, |second| second < 25), [15, 25]);
    }

    #[test]
    fn elections_and_common_outages_cause_no_rest() {
        assert!(changes(|second| second % 12 < 10, |_| true).is_empty(), "one election after the other");
        assert!(changes(|_| true, |_| false).is_empty(), "a single node");
        let first_to_fail_and_last_to_recover = changes(|second| second < 110, |second| !(13..100).contains(&second));
        assert!(first_to_fail_and_last_to_recover.is_empty());
    }
}
