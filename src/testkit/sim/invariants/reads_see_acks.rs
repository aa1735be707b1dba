//! Reads are linearizable. On any node, a read returns every sample that was acknowledged or read before it began,
//! whether in heads or in blocks, or else fails as unavailable.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::super::workload::select;
use super::super::world::World;
use metrolith_model::TimeRange;
use metrolith_model::error::Kind;

const READ_TIMEOUT: Duration = Duration::from_secs(20);

/// Reads a client's samples from a node and checks them. `Err` gives the reason why the read did not complete.
pub(in super::super) async fn check(
    world: &Arc<World>,
    node: u64,
    client: u64,
    range: TimeRange,
) -> Result<(), String> {
    let process = world.process(node).ok_or("node is down")?;
    let required = world.history.lock().required(client, range);
    let result = tokio::time::timeout(READ_TIMEOUT, select(&process, client, range)).await;
    if !process.alive.load(Ordering::Relaxed) {
        // A node that crashed meanwhile could not have responded.
        return Err("node crashed".to_owned());
    }
    let read = match result.map_err(|_| "read timed out")? {
        Ok(read) => read,
        Err(e) if matches!(e.kind, Kind::Unavailable | Kind::Cancelled) => return Err(e.message),
        Err(e) => {
            world.record_violation("reads_see_acks", format!("node {node}, client {client}: {e}"));
            return Err(e.message);
        }
    };
    world.count_read();
    let missing = required.iter().filter(|t| read.binary_search_by_key(*t, |(t, _)| *t).is_err());
    let missing: Vec<i64> = missing.copied().collect();
    if let Some(first) = missing.first() {
        let (n, total) = (missing.len(), required.len());
        world.record_violation(
            "reads_see_acks",
            format!("node {node}, client {client}: {n} of {total} not seen, first {first}"),
        );
    }
    let mut history = world.history.lock();
    if let Some(details) = history.find_anomaly(client, &read) {
        world.record_violation("nothing_twice_or_unwritten", format!("node {node}: {details}"));
    }
    history.read(client, &read);
    Ok(())
}
