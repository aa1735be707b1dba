//! Computes how many series the heads of a cluster can hold, which is the default series limit.
//!
//! A node announces its `head.max_memory_bytes` in MiB in its version string, as in `0.1.0+level.12.heads.2048`.
//!
//! *Invariants:* all nodes compute the same number. It is 0 while a node has announced no budget.

use super::cluster::{Node, NodeStatus};
use super::protocol;
use super::state::State;

const IDENTIFIER: &str = "heads";
/// A series with three hours of samples and its share of those that ended, in heads that are three quarters full. So at
/// the limit, memory pressure flushes no window before it is due.
pub const BYTES_PER_SERIES: u64 = 1300;
/// People read the limit.
const ROUNDING: u64 = 100_000;

pub fn with_head_bytes(version: String, bytes: u64) -> String {
    format!("{version}.{IDENTIFIER}.{}", bytes >> 20)
}

impl State {
    fn nodes_with_heads(&self) -> impl Iterator<Item = &Node> {
        self.stateful_nodes().filter(|node| node.status == NodeStatus::Active)
    }

    /// The `head.max_memory_bytes` of the smallest node; 0 if that is not known.
    pub fn smallest_head_bytes(&self) -> u64 {
        let head_bytes = |node: &Node| u64::from(protocol::number_after(IDENTIFIER, &node.version)) << 20;
        self.nodes_with_heads().map(head_bytes).min().unwrap_or(0)
    }

    pub(super) fn series_capacity(&self) -> u64 {
        // Replicas are spread evenly, so the smallest node decides.
        let per_node = self.smallest_head_bytes() / BYTES_PER_SERIES;
        let shards = u64::from(self.shard_map.shards);
        let shards_per_node =
            (shards * u64::from(self.replication)).div_ceil(self.nodes_with_heads().count().max(1) as u64).min(shards);
        per_node * shards / shards_per_node.max(1) / ROUNDING * ROUNDING
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::NodeId;

    #[test]
    fn the_capacity_follows_the_smallest_node_and_its_share_of_the_shards() {
        for (gibs, series) in [
            (&[7][..], 5_700_000),
            (&[7, 9, 9], 5_700_000),
            (&[7; 6], 11_500_000),
            (&[7; 99], 69_300_000),
            (&[7, 0], 0),
        ] {
            let mut state = State { replication: 3, ..State::default() };
            state.shard_map.shards = 12;
            for (id, gib) in (1..).map(NodeId).zip(gibs) {
                let version = with_head_bytes(protocol::announced_version(), gib << 30);
                state.nodes.insert(id, Node { id, version, ..Node::default() });
            }
            assert_eq!(state.series_capacity(), series, "{gibs:?}");
        }
    }
}
