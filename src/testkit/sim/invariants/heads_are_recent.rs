//! No head holds samples that were already old on arrival: history goes directly into the table.

use super::super::clock::START_MS;
use super::super::world::{NODES, World};

/// How long before the start of the run a window may begin, in milliseconds: the age at which samples become history
/// (24 h), the margin that shard leaders add to it (4 h), and the maximum skew before clocks are compared (8 h).
const MAX_WINDOW_AGE_MS: i64 = (24 + 4 + 8) * 3_600_000;

/// Checks the oldest window of every head.
pub(super) fn observe(world: &World) {
    for group in world.groups() {
        for (node, shard) in (1..=NODES).filter_map(|node| Some((node, world.shard(node, group)?))) {
            let oldest = shard.state.read().head.windows().iter().map(|window| window.start).min();
            if let Some(oldest) = oldest.filter(|start| *start < START_MS - MAX_WINDOW_AGE_MS) {
                let hours = (START_MS - oldest) / 3_600_000;
                let details =
                    format!("group {group}, node {node}: a window is {hours} h older than the start of the run");
                world.record_violation("heads_are_recent", details);
            }
        }
    }
}
