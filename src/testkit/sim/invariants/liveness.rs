//! Within a bounded time after faults end, every client and every node completes a write, replicas match their
//! placement and each other, and the bucket holds all committed catalog versions. Then every node serves all samples.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::super::world::{CLIENTS, NODES, World};
use super::reads_see_acks;
use crate::env::CLOCK_TOLERANCE_MS;
use crate::ingest::shard::ingester::Shard;
use crate::meta::State;
use crate::meta::membership::attainable;
use crate::model::TimeRange;
use crate::raft::GroupId;

/// The time limit for each stage: serving all clients, converging, reading.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(100);

/// Waits until every client and every node has completed a write.
pub(in super::super) async fn check(world: &Arc<World>) {
    let healed = Instant::now();
    loop {
        let answered = world.last_acked.lock().clone();
        let (clients, nodes): (BTreeSet<u64>, BTreeSet<u64>) =
            answered.into_iter().filter(|(_, at)| *at > healed).map(|(who, _)| who).unzip();
        let waiting: Vec<u64> = (0..CLIENTS).filter(|client| !clients.contains(client)).collect();
        let idle: Vec<u64> = (1..=NODES).filter(|node| !nodes.contains(node)).collect();
        if waiting.is_empty() && idle.is_empty() {
            return;
        }
        if healed.elapsed() > TIMEOUT {
            world.violated("liveness", format!("clients {waiting:?} are not served, nodes {idle:?} serve none"));
            return;
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Waits until all replicas match their placement and have caught up, and returns them; `None` on timeout.
pub(super) async fn converged(world: &Arc<World>) -> Option<Vec<(u64, Arc<Shard>)>> {
    let began = Instant::now();
    loop {
        let state = world.decided();
        let all: Result<Vec<_>, String> =
            world.groups().into_iter().map(|group| of_group(world, group, &state)).collect();
        let reason = match all {
            Ok(_) if state.epochs.len() > 1 => "an ended epoch does not retire".to_owned(),
            Ok(_) if state.backlog().0 > 0 => "the catalog is not in the bucket".to_owned(),
            Ok(all) => return Some(all.into_iter().flatten().collect()),
            Err(reason) => reason,
        };
        if began.elapsed() > TIMEOUT {
            world.violated("liveness", reason);
            return None;
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Returns the replicas of a group, or the reason why it has not converged.
fn of_group(world: &World, group: GroupId, state: &State) -> Result<Vec<(u64, Arc<Shard>)>, String> {
    let not = |problem: &str| format!("group {group}: {problem}");
    let wanted = state.groups.get(&group).ok_or_else(|| not("has no placement"))?;
    let (node, leader) = world.leader(group).ok_or_else(|| not("has no leader"))?;
    if world.compares_clocks && world.nodes[&node].clock.skew_ms().abs() > CLOCK_TOLERANCE_MS {
        return Err(not("it is led by a node whose clock is wrong"));
    }
    let members = leader.group.members();
    if members.is_joint() || members.voters != attainable(wanted, &members).replicas || !members.learners.is_empty() {
        let wanted = &wanted.replicas;
        return Err(not(&format!("its members do not match the placement: {members:?} instead of {wanted:?}")));
    }
    let here = members.voters.values().map(|node| Some((node.0, world.shard(node.0, group)?)));
    let here: Vec<_> = here.collect::<Option<_>>().ok_or_else(|| not("a replica is down"))?;
    if here.iter().any(|(_, shard)| shard.group.applied_index() != leader.group.applied_index()) {
        return Err(not("its replicas do not converge"));
    }
    match leader.state.read().ledger.closed.is_empty() {
        true => Ok(here),
        false => Err(not("a closed window is not flushed")),
    }
}

/// Reads every client's samples through every node, retrying until each read succeeds.
pub(super) async fn read_from_every_node(world: &Arc<World>) {
    let began = Instant::now();
    for (node, client) in (1..=NODES).flat_map(|node| (0..CLIENTS).map(move |client| (node, client))) {
        while let Err(reason) = reads_see_acks::check(world, node, client, TimeRange::all()).await {
            if began.elapsed() > TIMEOUT {
                return world.violated("liveness", format!("node {node} cannot serve a read: {reason}"));
            }
            tokio::time::sleep(POLL).await;
        }
    }
}
