//! Once the faults have ended, a flush moves all samples that were already old on arrival from the heads to the table.

use std::time::Duration;

use super::super::clock::START_MS;
use super::super::world::{NODES, World};

/// How long before the start of the run a window may begin, in milliseconds: the age at which samples become history
/// (24 h), the margin that shard leaders add to it (4 h), and the maximum skew before clocks are compared (8 h).
const MAX_WINDOW_AGE_MS: i64 = (24 + 4 + 8) * 3_600_000;
const ATTEMPTS: usize = 120;

pub(super) async fn check(world: &World) {
    let mut last_error = None;
    for _ in 0..ATTEMPTS {
        if find_history(world).is_none() {
            return;
        }
        for process in (1..=NODES).filter_map(|node| world.process(node)) {
            last_error = process.ingest.flusher.flush_history().await.err().or(last_error);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    if let Some(details) = find_history(world) {
        world.record_violation("history_leaves_heads", format!("{details}; the last error was {last_error:?}"));
    }
}

fn find_history(world: &World) -> Option<String> {
    world.groups().into_iter().find_map(|group| {
        (1..=NODES).find_map(|node| {
            let oldest = world.shard(node, group)?.state.read().head.windows().first()?.start;
            let hours = (START_MS - oldest) / 3_600_000;
            (oldest < START_MS - MAX_WINDOW_AGE_MS)
                .then(|| format!("group {group}, node {node}: a window is {hours} h older than the start of the run"))
        })
    })
}
