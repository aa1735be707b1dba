//! Spreads preferred leaders evenly over the usable nodes.
//!
//! *Invariants:* only a voter can be preferred; a well-placed leader stays.
//!
//! *Not here:* leadership transfer (`membership`).

use std::collections::BTreeMap;

use super::Plan;
use crate::model::NodeId;
use crate::raft::{GroupId, ReplicaId};

impl Plan<'_> {
    /// Gives every group a preferred leader on a usable node, then balances them. Changes at most `max_changes` groups,
    /// including those already changed.
    pub(super) fn even_leaders(&mut self, most: usize) {
        let mut leads = self.leads();
        let groups: Vec<GroupId> = self.groups();
        for group in groups {
            let lacks = self.leading(group).is_none();
            if lacks && let Some((replica, node)) = self.least(group, &leads) {
                if !self.prefer(group, replica, most) {
                    return;
                }
                *leads.entry(node).or_default() += 1;
            }
        }
        // Terminates because every move reduces the sum of the squared leader counts.
        while let Some((group, replica, from, to)) = self.relief_of_leaders(&leads) {
            if !self.prefer(group, replica, most) {
                return;
            }
            leads.entry(from).and_modify(|n| *n -= 1);
            *leads.entry(to).or_default() += 1;
        }
    }

    /// The groups whose leader can be chosen.
    fn groups(&self) -> Vec<GroupId> {
        let unchanged = self.state.groups.keys().filter(|group| !self.changes.contains_key(group));
        // Groups that already change come first, since they do not count against the limit again.
        let all = self.changes.keys().chain(unchanged).copied();
        all.filter(|group| self.has_majority(&self.placement(*group).voting_nodes())).collect()
    }

    /// The node of a group's preferred leader, if it is usable.
    fn leading(&self, group: GroupId) -> Option<NodeId> {
        let placement = self.placement(group);
        let node = placement.replicas.get(&placement.preferred?)?;
        self.usable.contains_key(node).then_some(*node)
    }

    fn leads(&self) -> BTreeMap<NodeId, usize> {
        let mut leads = BTreeMap::new();
        for node in self.groups().into_iter().filter_map(|group| self.leading(group)) {
            *leads.entry(node).or_default() += 1;
        }
        leads
    }

    /// The group's replica on the usable node that leads the fewest groups.
    fn least(&self, group: GroupId, leads: &BTreeMap<NodeId, usize>) -> Option<(ReplicaId, NodeId)> {
        let able = self.placement(group).replicas.iter().filter(|(_, node)| self.usable.contains_key(node));
        let able = able.map(|(replica, node)| (*replica, *node));
        able.min_by(|(_, a), (_, b)| {
            let of = |node: &NodeId| leads.get(node).copied().unwrap_or_default();
            let near = || self.distance(group, *a, false).total_cmp(&self.distance(group, *b, false));
            of(a).cmp(&of(b)).then_with(near)
        })
    }

    /// A group whose leader should be on another node: group, replica, from, to.
    fn relief_of_leaders(&self, leads: &BTreeMap<NodeId, usize>) -> Option<(GroupId, ReplicaId, NodeId, NodeId)> {
        let of = |node: NodeId| leads.get(&node).copied().unwrap_or_default();
        let moves = self.groups().into_iter().filter_map(|group| {
            let from = self.leading(group)?;
            let (replica, to) = self.least(group, leads)?;
            (of(to) + 1 < of(from)).then_some((group, replica, from, to))
        });
        moves.max_by_key(|(_, _, from, to)| of(*from) - of(*to))
    }

    /// Sets the preferred leader; returns `false` if that would exceed `max_changes`.
    fn prefer(&mut self, group: GroupId, replica: ReplicaId, most: usize) -> bool {
        if !self.changes.contains_key(&group) && self.changes.len() >= most {
            return false;
        }
        let mut placement = self.placement(group).clone();
        placement.preferred = Some(replica);
        self.changes.insert(group, placement);
        true
    }
}
