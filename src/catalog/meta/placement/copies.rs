//! Predicts whether a cluster change would leave shards with fewer copies, that is, voting replicas.
//!
//! *Invariants:* the prediction is pure and uses the placement rules themselves, so the two cannot disagree.
//!
//! *Not here:* asking the operator for confirmation (`api::http::status::cluster`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::{PlacementPlan, round_down_to_odd};
use crate::meta::cluster::{Node, NodeStatus, shard_of_group};
use crate::meta::command::Command;
use crate::meta::state::State;
use metrolith_model::cold::CollectTree;
use metrolith_model::{Epoch, NodeId, ShardId};
use metrolith_raft::{GroupId, ReplicaId};

/// Copies per shard given enough nodes: `replication`, rounded down to an odd number.
pub fn desired(replication: u32) -> usize {
    round_down_to_odd(replication.max(1) as usize)
}

/// Shards that would lose copies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shortage {
    pub shards: BTreeSet<(Epoch, ShardId)>,
    /// The highest copy count among these shards before the change.
    pub count_before: usize,
    /// The lowest copy count among these shards after the change.
    pub count_after: usize,
    /// Additional nodes needed for full replication.
    pub missing_nodes: usize,
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { shards, count_before, count_after, missing_nodes } = self;
        let copies = if *count_after == 1 { "copy" } else { "copies" };
        write!(
            f,
            "{} would be left with {count_after} {copies} instead of {count_before}, because ",
            ShardRanges(shards)
        )?;
        match missing_nodes {
            1 => f.write_str("1 node is missing"),
            n => write!(f, "{n} nodes are missing"),
        }
    }
}

/// Formats a set of shards, as in `shards 0-3, 7 of epoch 2`.
pub struct ShardRanges<'a>(pub &'a BTreeSet<(Epoch, ShardId)>);

impl fmt::Display for ShardRanges<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut ranges_by_epoch: BTreeMap<Epoch, Vec<(u32, u32)>> = BTreeMap::new();
        for (epoch, shard) in self.0 {
            let ranges = ranges_by_epoch.entry(*epoch).or_default();
            match ranges.last_mut() {
                Some((_, last)) if *last + 1 == shard.0 => *last = shard.0,
                _ => ranges.push((shard.0, shard.0)),
            }
        }
        f.write_str(if self.0.len() == 1 { "shard " } else { "shards " })?;
        for (n, (epoch, ranges)) in ranges_by_epoch.iter().enumerate() {
            let range = |(first, last): &(u32, u32)| match first == last {
                true => first.to_string(),
                false => format!("{first}-{last}"),
            };
            let ranges: Vec<String> = ranges.iter().map(range).collect();
            let separator = if n == 0 { "" } else { " and " };
            write!(f, "{separator}{} of epoch {epoch}", ranges.join(", "))?;
        }
        Ok(())
    }
}

/// Finds the shards that would lose copies through `changes`. A shard is listed if its final count is below all of: its
/// current count, its final count without `changes`, and the desired count. Changes that meta would reject have no
/// effect. `live` reports node liveness.
pub(crate) fn shortage(state: &State, changes: &[Command], live: &dyn Fn(NodeId) -> bool) -> Option<Shortage> {
    let mut state_after = state.clone();
    for change in changes {
        state_after.apply(change.clone());
    }
    let (baseline_counts, counts_after) = (copies(state, live), copies(&state_after, live));
    let desired = desired(state.replication);
    let mut found = Shortage { shards: BTreeSet::new(), count_before: 0, count_after: desired, missing_nodes: 0 };
    for (group, count_after) in counts_after {
        let count_before = state.groups.get(&group).map_or(0, |placement| placement.replicas.len());
        let baseline = baseline_counts.get(&group).copied().unwrap_or_default();
        if count_after < count_before.min(baseline).min(desired)
            && let Some(shard) = shard_of_group(group)
        {
            found.shards.insert(shard);
            (found.count_before, found.count_after) =
                (found.count_before.max(count_before), found.count_after.min(count_after));
        }
    }
    let is_usable = |node: &&Node| node.status == NodeStatus::Active && !node.is_lost() && live(node.id);
    found.missing_nodes = desired.saturating_sub(state_after.stateful_nodes().filter(is_usable).count());
    (!found.shards.is_empty()).then_some(found)
}

/// The copy count of each shard once placement has converged.
fn copies(state: &State, live: &dyn Fn(NodeId) -> bool) -> BTreeMap<GroupId, usize> {
    // Replicas are only counted, so their ids do not matter.
    let mut new_replica_id = || ReplicaId(0);
    let plan = PlacementPlan::new(state, live, &mut new_replica_id);
    let shards = state.groups.iter().filter(|(group, _)| group.shard().is_some());
    let counts = shards.map(|(group, placement)| {
        (*group, plan.choose(*group, &placement.voting_nodes(), plan.replication, true).len())
    });
    counts.collect_tree()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::placement::tests::World;

    fn drain(node: u64) -> Command {
        Command::SetNodeStatus(NodeId(node), NodeStatus::Draining)
    }

    fn remove(node: u64) -> Command {
        Command::RemoveNode { node: NodeId(node), force: true }
    }

    fn shortage_of(world: &World, changes: &[Command]) -> Option<String> {
        shortage(&world.state, changes, &|node| world.is_live(node)).map(|found| found.to_string())
    }

    #[test]
    fn removing_one_of_three_nodes_leaves_one_copy() {
        let mut world = World::with_nodes(3, 1);
        let expected = "shards 0-11 of epoch 1 would be left with 1 copy instead of 3, because 1 node is missing";
        assert_eq!(shortage_of(&world, &[drain(3)]).as_deref(), Some(expected));
        assert_eq!(shortage_of(&world, &[remove(2)]).as_deref(), Some(expected));
        world.dead.insert(NodeId(2));
        assert_eq!(shortage_of(&world, &[remove(2)]).as_deref(), Some(expected), "its copies may come back");
        assert_eq!(shortage_of(&world, &[drain(9)]), None, "there is no such node");
        // An accepted shortage is not reported again.
        world.dead.clear();
        world.apply(drain(3));
        assert_eq!(shortage_of(&world, &[drain(3)]), None);
        world.converge();
        assert_eq!(shortage_of(&world, &[remove(3)]), None);
    }

    #[test]
    fn no_shortage_if_other_nodes_can_take_the_replicas() {
        let mut world = World::with_nodes(4, 1);
        assert_eq!(shortage_of(&world, &[drain(4)]), None);
        assert_eq!(shortage_of(&world, &[remove(1)]), None);
        let both = shortage_of(&world, &[drain(4), drain(3)]).unwrap();
        assert!(both.ends_with("would be left with 1 copy instead of 3, because 1 node is missing"), "{both}");
        world.dead.insert(NodeId(4));
        assert!(shortage_of(&world, &[drain(3)]).is_some(), "no node can take over its replicas");
        assert_eq!(
            shortage_of(&World::with_nodes(2, 1), &[drain(2)]),
            None,
            "two nodes have one copy of each shard anyway"
        );
        assert_eq!(
            shortage_of(&World::with_nodes(1, 1), &[drain(1)]),
            None,
            "its copies stay until another node takes them"
        );
    }

    #[test]
    fn shards_are_named_in_ranges() {
        let shards = |all: &[(u64, u32)]| all.iter().map(|(e, s)| (Epoch(*e), ShardId(*s))).collect();
        assert_eq!(ShardRanges(&shards(&[(1, 4)])).to_string(), "shard 4 of epoch 1");
        let many = shards(&[(2, 0), (2, 1), (2, 2), (2, 5), (3, 7)]);
        assert_eq!(ShardRanges(&many).to_string(), "shards 0-2, 5 of epoch 2 and 7 of epoch 3");
    }
}
