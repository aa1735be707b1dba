//! Within a bounded time after faults end, every client and every node completes a write, replicas match their
//! placement and each other, and the bucket holds all committed catalog versions. Then every node serves all samples.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;

use super::super::world::{CLIENTS, NODES, World};
use super::reads_see_acks;
use metrolith_catalog::meta::State;
use metrolith_catalog::meta::membership::attainable;
use metrolith_env::CLOCK_TOLERANCE_MS;
use metrolith_ingest::shard::ingester::Shard;
use metrolith_model::TimeRange;
use metrolith_raft::GroupId;

/// The time limit for each stage: serving all clients, converging, reading.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until every client and every node has completed a write.
pub(in super::super) async fn check(world: &Arc<World>) {
    let healed_at = Instant::now();
    loop {
        let last_acked = world.last_acked.lock().clone();
        let (clients, nodes): (BTreeSet<u64>, BTreeSet<u64>) = last_acked
            .into_iter()
            .filter(|(_, at)| *at > healed_at)
            .map(|(client_and_node, _)| client_and_node)
            .unzip();
        let unserved_clients: Vec<u64> = (0..CLIENTS).filter(|client| !clients.contains(client)).collect();
        let idle_nodes: Vec<u64> = (1..=NODES).filter(|node| !nodes.contains(node)).collect();
        if unserved_clients.is_empty() && idle_nodes.is_empty() {
            return;
        }
        if healed_at.elapsed() > TIMEOUT {
            world.record_violation(
                "liveness",
                format!("clients {unserved_clients:?} are not served, nodes {idle_nodes:?} serve none"),
            );
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until all replicas match their placement and have caught up, and returns them; `None` on timeout.
pub(super) async fn wait_for_convergence(world: &Arc<World>) -> Option<Vec<(u64, Arc<Shard>)>> {
    let start = Instant::now();
    loop {
        let state = world.meta_state();
        let replicas: Result<Vec<_>, String> =
            world.groups().into_iter().map(|group| converged_replicas(world, group, &state)).collect();
        let reason = match replicas {
            Ok(_) if state.epochs.len() > 1 => "an old epoch has not been retired".to_owned(),
            Ok(_) if state.backlog().0 > 0 => "the catalog is not in the bucket".to_owned(),
            Ok(replicas) => return Some(replicas.into_iter().flatten().collect()),
            Err(reason) => reason,
        };
        if start.elapsed() > TIMEOUT {
            world.record_violation("liveness", reason);
            return None;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the replicas of a group, or the reason why it has not converged.
fn converged_replicas(world: &World, group: GroupId, state: &State) -> Result<Vec<(u64, Arc<Shard>)>, String> {
    let describe = |problem: &str| format!("group {group}: {problem}");
    let placement = state.groups.get(&group).ok_or_else(|| describe("has no placement"))?;
    let (node, leader) = world.leader(group).ok_or_else(|| describe("has no leader"))?;
    if world.compares_clocks && world.nodes[&node].clock.skew_ms().abs() > CLOCK_TOLERANCE_MS {
        return Err(describe("its leader's clock is skewed"));
    }
    let members = leader.group.members();
    // `attainable` is the placement, except that a voter already on a desired node keeps its replica id.
    if members.is_joint() || members.voters != attainable(placement, &members).replicas || !members.learners.is_empty()
    {
        let placement = &placement.replicas;
        return Err(describe(&format!("its members do not match the placement: {members:?} instead of {placement:?}")));
    }
    let replicas = members.voters.values().map(|node| Some((node.0, world.shard(node.0, group)?)));
    let replicas: Vec<_> = replicas.collect::<Option<_>>().ok_or_else(|| describe("a replica is down"))?;
    if replicas.iter().any(|(_, shard)| shard.group.applied_index() != leader.group.applied_index()) {
        return Err(describe("its replicas do not converge"));
    }
    match leader.state.read().ledger.closed.is_empty() {
        true => Ok(replicas),
        false => Err(describe("a closed window is not flushed")),
    }
}

/// Waits until every node has completed a read.
pub(in super::super) async fn check_reads(world: &Arc<World>) {
    let start = Instant::now();
    join_all((1..=NODES).map(|node| read(world, node, node % CLIENTS, start))).await;
}

/// Reads every client's samples through every node.
pub(super) async fn read_from_every_node(world: &Arc<World>) {
    let start = Instant::now();
    for (node, client) in (1..=NODES).flat_map(|node| (0..CLIENTS).map(move |client| (node, client))) {
        if !read(world, node, client, start).await {
            return;
        }
    }
}

/// Retries a read, and returns whether it succeeded within the time limit of the stage that began at `start`.
async fn read(world: &Arc<World>, node: u64, client: u64, start: Instant) -> bool {
    while let Err(reason) = reads_see_acks::check(world, node, client, TimeRange::all()).await {
        if start.elapsed() > TIMEOUT {
            world.record_violation("liveness", format!("node {node} cannot serve a read: {reason}"));
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}
