//! Finds shards that can be neither read nor written because no majority of their replicas is reachable.
//!
//! *Invariants:* the result depends only on the placements and the reachable nodes. Nodes and shards are named as in
//! the cluster status.
//!
//! *Not here:* probing nodes (`client`), how long a query waits (`query::remote::quorum`).

use std::collections::BTreeSet;

use super::state::State;
use metrolith_model::NodeId;
use metrolith_model::cold::CollectTree;
use metrolith_raft::GroupId;

/// Maximum number of nodes listed in a message.
const MAX_LISTED_NODES: usize = 5;

impl State {
    /// The shards that have no majority of replicas on `reachable` nodes.
    pub fn shards_without_majority(&self, reachable: &BTreeSet<NodeId>) -> BTreeSet<GroupId> {
        // An emptied shard belongs to an old epoch and holds no samples, so it needs no majority.
        let shards = self.groups.iter().filter(|(group, _)| group.shard().is_some() && !self.emptied.contains(group));
        let affected = shards.filter(|(_, placement)| {
            let available = placement.replicas.values().filter(|node| reachable.contains(node)).count();
            available * 2 <= placement.replicas.len()
        });
        affected.map(|(group, _)| *group).collect_tree()
    }

    /// Describes the shards in `groups` and their unreachable nodes; `None` if `groups` is empty.
    pub fn describe_quorum_loss(&self, groups: &BTreeSet<GroupId>, reachable: &BTreeSet<NodeId>) -> Option<String> {
        let (first, more) = (groups.first()?.name(), groups.len() - 1);
        let placements = groups.iter().filter_map(|group| self.groups.get(group));
        let nodes: BTreeSet<NodeId> = placements.flat_map(|placement| placement.voting_nodes()).collect_tree();
        let unreachable: Vec<String> = nodes.difference(reachable).map(|node| self.name_of(*node)).collect();
        let names = match unreachable.len().saturating_sub(MAX_LISTED_NODES) {
            0 => unreachable.join(", "),
            others => format!("{} and {others} others", unreachable[..MAX_LISTED_NODES].join(", ")),
        };
        let verb = if unreachable.len() == 1 { "does" } else { "do" };
        Some(match more {
            0 => format!("{first}: no majority of its replicas answers ({names} {verb} not)"),
            more => format!("{first} and {more} more: no majority of their replicas answers ({names} {verb} not)"),
        })
    }

    /// The node's name for use in messages.
    pub fn name_of(&self, node: NodeId) -> String {
        let known = self.nodes.get(&node).filter(|node| !node.name.is_empty());
        known.map_or_else(|| format!("node {node}"), |node| node.name.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::{Node, Placement, shard_group};
    use metrolith_model::{Epoch, ShardId};
    use metrolith_raft::ReplicaId;

    /// Builds a state from the nodes of each shard; node `n` is named `n<n>`.
    fn state(shard_nodes: &[&[u64]]) -> State {
        let mut state = State::default();
        for (shard, nodes) in (0..).zip(shard_nodes) {
            let replicas = nodes.iter().map(|n| (ReplicaId(*n), NodeId(*n))).collect();
            let group = shard_group(Epoch(1), ShardId(shard));
            state.groups.insert(group, Placement { replicas, ..Placement::default() });
            for n in *nodes {
                let node = Node { id: NodeId(*n), name: format!("n{n}"), ..Node::default() };
                state.nodes.insert(NodeId(*n), node);
            }
        }
        state
    }

    fn describe(shard_nodes: &[&[u64]], reachable: &[u64]) -> Option<String> {
        let (state, reachable) = (state(shard_nodes), reachable.iter().copied().map(NodeId).collect());
        state.describe_quorum_loss(&state.shards_without_majority(&reachable), &reachable)
    }

    #[test]
    fn quorum_loss_names_shards_and_unreachable_nodes() {
        let shard_nodes: [&[u64]; 3] = [&[1, 2, 4], &[1, 2, 3], &[2, 3, 4]];
        assert_eq!(describe(&shard_nodes, &[1, 2, 3, 4]), None);
        assert_eq!(describe(&shard_nodes, &[1, 2, 4]), None, "two of three are enough");
        let one = "shard 1: no majority of its replicas answers (n2, n3 do not)";
        assert_eq!(describe(&shard_nodes[..2], &[1, 4]).as_deref(), Some(one));
        let all = "shard 0 and 2 more: no majority of their replicas answers (n2, n3, n4 do not)";
        assert_eq!(describe(&shard_nodes, &[1]).as_deref(), Some(all));
        let even = "shard 0: no majority of its replicas answers (n2 does not)";
        assert_eq!(describe(&[&[1, 2]], &[1]).as_deref(), Some(even), "one of two is no majority");
    }
}
