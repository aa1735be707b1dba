//! Spreads preferred leaders evenly over the usable nodes.
//!
//! *Invariants:* only a voter can be preferred. A preferred leader on a usable node changes only if another voter's
//! node leads at least two groups fewer.
//!
//! *Not here:* leadership transfer (`membership`).

use std::collections::BTreeMap;

use super::PlacementPlan;
use metrolith_model::NodeId;
use metrolith_raft::{GroupId, ReplicaId};

impl PlacementPlan<'_> {
    /// Gives every group a preferred leader on a usable node, then balances them. Changes at most `max_changes` groups,
    /// including those already changed.
    pub(super) fn balance_leaders(&mut self, max_changes: usize) {
        let mut leader_counts = self.leader_counts();
        let groups: Vec<GroupId> = self.groups();
        for group in groups {
            let needs_leader = self.preferred_node(group).is_none();
            if needs_leader && let Some((replica, node)) = self.best_leader(group, &leader_counts) {
                if !self.prefer(group, replica, max_changes) {
                    return;
                }
                *leader_counts.entry(node).or_default() += 1;
            }
        }
        // Terminates because every move reduces the sum of the squared leader counts.
        while let Some((group, replica, from, to)) = self.find_leader_move(&leader_counts) {
            if !self.prefer(group, replica, max_changes) {
                return;
            }
            leader_counts.entry(from).and_modify(|n| *n -= 1);
            *leader_counts.entry(to).or_default() += 1;
        }
    }

    /// The groups that have a live majority, and so can change their leader.
    fn groups(&self) -> Vec<GroupId> {
        let unchanged = self.state.groups.keys().filter(|group| !self.changes.contains_key(group));
        // Groups that already change come first, since they do not count against the limit again.
        let all = self.changes.keys().chain(unchanged).copied();
        all.filter(|group| self.has_majority(&self.placement(*group).voting_nodes())).collect()
    }

    /// The node of a group's preferred leader, if it is usable.
    fn preferred_node(&self, group: GroupId) -> Option<NodeId> {
        let placement = self.placement(group);
        let node = placement.replicas.get(&placement.preferred?)?;
        self.usable.contains_key(node).then_some(*node)
    }

    fn leader_counts(&self) -> BTreeMap<NodeId, usize> {
        let mut leader_counts = BTreeMap::new();
        for node in self.groups().into_iter().filter_map(|group| self.preferred_node(group)) {
            *leader_counts.entry(node).or_default() += 1;
        }
        leader_counts
    }

    /// The group's voter on the usable node that is the preferred leader of the fewest groups.
    fn best_leader(&self, group: GroupId, leader_counts: &BTreeMap<NodeId, usize>) -> Option<(ReplicaId, NodeId)> {
        let candidates = self.placement(group).replicas.iter().filter(|(_, node)| self.usable.contains_key(node));
        let candidates = candidates.map(|(replica, node)| (*replica, *node));
        candidates.min_by(|(_, a), (_, b)| {
            let count_on = |node: &NodeId| leader_counts.get(node).copied().unwrap_or_default();
            // Break ties by rendezvous hashing of group and node (`distance`), so that the choice is stable.
            let by_distance = || self.distance(group, *a, false).total_cmp(&self.distance(group, *b, false));
            count_on(a).cmp(&count_on(b)).then_with(by_distance)
        })
    }

    /// A group whose leader should be on another node: group, replica, from, to.
    fn find_leader_move(
        &self,
        leader_counts: &BTreeMap<NodeId, usize>,
    ) -> Option<(GroupId, ReplicaId, NodeId, NodeId)> {
        let count_on = |node: NodeId| leader_counts.get(&node).copied().unwrap_or_default();
        let moves = self.groups().into_iter().filter_map(|group| {
            let from = self.preferred_node(group)?;
            let (replica, to) = self.best_leader(group, leader_counts)?;
            (count_on(to) + 1 < count_on(from)).then_some((group, replica, from, to))
        });
        moves.max_by_key(|(_, _, from, to)| count_on(*from) - count_on(*to))
    }

    /// Sets the preferred leader; returns `false` if that would exceed `max_changes`.
    fn prefer(&mut self, group: GroupId, replica: ReplicaId, max_changes: usize) -> bool {
        if !self.changes.contains_key(&group) && self.changes.len() >= max_changes {
            return false;
        }
        let mut placement = self.placement(group).clone();
        placement.preferred = Some(replica);
        self.changes.insert(group, placement);
        true
    }
}
