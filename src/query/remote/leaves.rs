//! Divides the shards of a large aggregation among nodes.
//!
//! *Terms:* a *leaf* is a node that evaluates fragments over some shards, its *share*. It needs no replica of them.
//!
//! *Invariants:* each shard is in one share. A query goes to the same leaves whichever node is asked, so that their
//! caches stay warm.
//!
//! *Not here:* the size of a query (`estimate`), calling the leaves (`dispatch`).

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::heads_client::nodes_of;
use crate::config::Role;
use crate::meta::{self, NodeStatus, ShardMap};
use crate::model::{NodeId, ShardId};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Share<W = Vec<ShardId>> {
    pub(super) leaf: NodeId,
    /// Shards, unless the query is divided by its steps.
    pub(super) work: W,
}

/// The nodes that can be leaves of `query`, best first: stateless ones, then by rendezvous hashing.
pub(super) fn candidates(state: &meta::State, query: &str, avoided: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let active = state.nodes.values().filter(|node| node.status == NodeStatus::Active && !node.grpc.is_empty());
    let mut nodes: Vec<_> = active.filter(|node| node.plays(Role::Query) && !avoided.contains(&node.id)).collect();
    nodes.sort_by_cached_key(|node| (!node.is_stateless(), xxh3_64_with_seed(query.as_bytes(), node.id.0)));
    nodes.iter().map(|node| node.id).collect()
}

/// Divides the shards among `leaves`, which must not be empty. Adjacent shards stay together, because they may lie in
/// one stripe of a block. The last leaves stay unused if they would not make the largest share smaller.
pub(super) fn adjacent_shares(map: ShardMap, leaves: &[NodeId]) -> Vec<Share> {
    let shards: Vec<ShardId> = map.ids().collect();
    let count = shards.len().div_ceil(shards.len().div_ceil(leaves.len()));
    // Sorted, so that all queries with the same leaves read the same stripes on each.
    let leaves: BTreeSet<NodeId> = leaves[..count].iter().copied().collect();
    let edge = |n: usize| n * shards.len() / count;
    leaves
        .into_iter()
        .enumerate()
        .map(|(n, leaf)| Share { leaf, work: shards[edge(n)..edge(n + 1)].to_vec() })
        .collect()
}

/// Divides the shards among about `leaves` nodes that hold their replicas, so that no head crosses the network.
/// Returns `None` if all replicas of a shard are avoided.
pub(super) fn replica_shares(
    state: &meta::State,
    map: ShardMap,
    leaves: usize,
    avoided: &BTreeSet<NodeId>,
) -> Option<Vec<Share>> {
    let quota = (map.shards as usize).div_ceil(leaves);
    let mut shares: BTreeMap<NodeId, Vec<ShardId>> = BTreeMap::new();
    for shard in map.ids() {
        let replicas = nodes_of(state, meta::shard_group(map.epoch, shard), false);
        // Fill a share before beginning another.
        let leaf = replicas.into_iter().filter(|node| !avoided.contains(node)).min_by_key(|node| {
            let load = shares.get(node).map_or(0, Vec::len);
            (load >= quota, load == 0, load)
        })?;
        shares.entry(leaf).or_default().push(shard);
    }
    Some(shares.into_iter().map(|(leaf, work)| Share { leaf, work }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::{Node, Placement};
    use crate::model::Epoch;
    use crate::raft::ReplicaId;

    const MAP: ShardMap = ShardMap { epoch: Epoch(1), shards: 12 };

    /// A cluster with three replicas of each shard.
    fn cluster(nodes: u64) -> meta::State {
        let mut state = meta::State::default();
        for id in (0..nodes).map(NodeId) {
            state.nodes.insert(id, Node { id, grpc: format!("node-{id}:1"), ..Node::default() });
        }
        for shard in MAP.ids() {
            let replicas = (0..3).map(|n| (ReplicaId(n), NodeId((u64::from(shard.0) + n) % nodes))).collect();
            state.groups.insert(meta::shard_group(MAP.epoch, shard), Placement { replicas, ..Placement::default() });
        }
        state
    }

    fn sizes(shares: &[Share]) -> Vec<usize> {
        shares.iter().map(|share| share.work.len()).collect()
    }

    #[test]
    fn shares_are_even_runs_of_shards() {
        for (shards, leaves, expected) in
            [(12, 3, vec![4; 3]), (12, 5, vec![3; 4]), (16, 3, vec![5, 5, 6]), (2, 6, vec![1; 2])]
        {
            let map = ShardMap { shards, ..MAP };
            let shares = adjacent_shares(map, &(0..leaves).map(NodeId).collect::<Vec<_>>());
            assert_eq!(sizes(&shares), expected);
            assert!(shares.into_iter().flat_map(|share| share.work).eq(map.ids()));
        }
    }

    #[test]
    fn queries_spread_over_the_usable_nodes() {
        let (mut state, avoided) = (cluster(5), BTreeSet::from([NodeId(0)]));
        state.nodes.get_mut(&NodeId(1)).unwrap().status = NodeStatus::Draining;
        let first: BTreeSet<u64> = (0..30).map(|n| candidates(&state, &format!("sum(m{n})"), &avoided)[0].0).collect();
        assert_eq!(first, BTreeSet::from([2, 3, 4]));
    }

    #[test]
    fn history_goes_to_queriers_and_first_to_stateless_ones() {
        let mut state = cluster(4);
        for (node, roles) in state.nodes.values_mut().zip(["ingest-query", "ingest", "query", "compact"]) {
            node.version = format!("0.1.0+level.11.roles.{roles}");
        }
        for n in 0..10 {
            assert_eq!(candidates(&state, &format!("sum(m{n})"), &BTreeSet::new()), [NodeId(2), NodeId(0)]);
        }
    }

    #[test]
    fn recent_data_is_evaluated_by_its_replicas() {
        assert_eq!(sizes(&replica_shares(&cluster(3), MAP, 3, &BTreeSet::new()).unwrap()), [4; 3]);
        let (state, avoided) = (cluster(6), BTreeSet::from([NodeId(2)]));
        for Share { leaf, work: shards } in replica_shares(&state, MAP, 5, &avoided).unwrap() {
            let is_held =
                |shard: &ShardId| nodes_of(&state, meta::shard_group(MAP.epoch, *shard), false).contains(&leaf);
            assert!(leaf != NodeId(2) && shards.len() <= 4 && shards.iter().all(is_held), "{leaf}: {shards:?}");
        }
        assert_eq!(replica_shares(&state, MAP, 3, &(0..3).map(NodeId).collect()), None);
    }
}
