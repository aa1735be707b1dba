//! Whether this node may notify, and for which groups.
//!
//! *Invariants:* only time during which the process ran counts towards being alone. A claim changes hands a little
//! later than an eviction, because a new leader also evicts living nodes whose pulses the election held up.
//!
//! *Not here:* pulses and evictions (`alerting::replicated::liveness`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::replicated::liveness::ALONE_AFTER;
use crate::replicated::owners::choose;
use metrolith_model::NodeId;
use metrolith_model::cold::CollectTree;

/// Time for the other nodes to pulse, and to commit what they received and sent, once there is a majority again.
const RETURN_TIME: Duration = Duration::from_secs(2);
/// A longer time between two observations means that the process was paused.
const MAX_STEP: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Mode {
    #[default]
    Waiting,
    Majority,
    Alone,
    Stopping,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Standing {
    pub mode: Mode,
    pub owners: Vec<NodeId>,
    /// Makes each tenant look whether it was promoted.
    pub drill_changes: usize,
    /// The nodes that keep their claims.
    holders: Vec<NodeId>,
}

impl Standing {
    pub(super) fn holder(&self, claim: Option<u64>) -> Option<NodeId> {
        claim.map(NodeId).filter(|node| self.holders.contains(node))
    }

    /// The next node to try a receiver that `node` cannot reach, until the turn is back at the group's owner.
    pub(super) fn next_sender(&self, group: u64, node: NodeId) -> Option<NodeId> {
        let next = self.owners.iter().find(|next| **next > node).or(self.owners.first()).copied();
        next.filter(|_| next != self.responsible(group, None))
    }

    pub(super) fn responsible(&self, group: u64, claim: Option<u64>) -> Option<NodeId> {
        self.holder(claim).or_else(|| choose(group, self.owners.iter().copied()))
    }
}

/// Derives the standing from repeated observations.
#[derive(Default)]
pub(super) struct Observer {
    /// Extends each wait while commits are slow.
    pub slack: Duration,
    observed_at: Duration,
    without_majority: Duration,
    is_alone: bool,
    /// What is left of [`RETURN_TIME`].
    returning: Duration,
    /// For how long each dispatcher has been missing while there was a majority.
    absences: BTreeMap<NodeId, Duration>,
}

impl Observer {
    /// `live` lists the nodes that can own work, or is `None` without a majority.
    pub(super) fn observe(
        &mut self,
        now: Duration,
        dispatchers: &BTreeSet<NodeId>,
        live: Option<Vec<NodeId>>,
    ) -> Standing {
        let step = now.saturating_sub(std::mem::replace(&mut self.observed_at, now)).min(MAX_STEP);
        let Some(mut owners) = live else {
            self.without_majority += step;
            // Both the election and the first pulse after it take longer.
            self.is_alone |= self.without_majority >= ALONE_AFTER + 2 * self.slack;
            let mode = if self.is_alone { Mode::Alone } else { Mode::Waiting };
            return Standing { mode, ..Standing::default() };
        };
        self.without_majority = Duration::ZERO;
        let (was_alone, return_time) = (std::mem::take(&mut self.is_alone), RETURN_TIME + self.slack);
        self.returning = if was_alone { return_time } else { self.returning.saturating_sub(step) };
        owners.retain(|node| dispatchers.contains(node));
        let absence = |node: &NodeId| match owners.contains(node) {
            true => Duration::ZERO,
            false => self.absences.get(node).copied().unwrap_or_default() + step,
        };
        self.absences = dispatchers.iter().map(|node| (*node, absence(node))).collect_tree();
        let holders = self.absences.iter().filter(|(_, absence)| **absence < return_time).map(|(node, _)| *node);
        let mode = if self.returning.is_zero() { Mode::Majority } else { Mode::Waiting };
        Standing { mode, owners, holders: holders.collect(), drill_changes: 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_does_not_count_towards_being_alone() {
        let mut observer = Observer::default();
        let mut mode_at = |s| observer.observe(Duration::from_secs(s), &BTreeSet::new(), None).mode;
        assert_eq!((3601..).find(|s| mode_at(*s) == Mode::Alone), Some(3615));
    }

    #[test]
    fn slow_commits_prolong_a_claim_and_the_wait_for_a_majority() {
        let (seconds, [a, b]) = (Duration::from_secs, [1, 2].map(NodeId));
        let mut observer = Observer { slack: seconds(5), ..Observer::default() };
        let mut observe = |s, live| observer.observe(seconds(s), &BTreeSet::from([a, b]), live);
        assert_eq!((1..99).find(|s| observe(*s, Some(vec![a])).holder(Some(b.0)).is_none()), Some(7));
        assert_eq!((8..99).find(|s| observe(*s, None).mode == Mode::Alone), Some(7 + 25));
    }

    #[test]
    fn a_claim_outlasts_a_brief_eviction_but_not_a_withdrawal() {
        let (mut observer, [a, b]) = (Observer::default(), [1, 2].map(NodeId));
        let mut responsible = |s, dispatchers: &[NodeId], live: &[NodeId]| {
            let dispatchers = dispatchers.iter().copied().collect();
            observer.observe(Duration::from_secs(s), &dispatchers, Some(live.to_vec())).responsible(0, Some(b.0))
        };
        assert_eq!(responsible(1, &[a, b], &[a]), Some(b));
        assert_eq!(responsible(2, &[a, b], &[a]), Some(a));
        assert_eq!(responsible(3, &[a, b], &[a, b]), Some(b));
        assert_eq!(responsible(4, &[a], &[a, b]), Some(a));
    }
}
