//! A simulated operator that proposes replica moves and resharding to meta at random times.

use std::sync::Arc;
use std::time::Duration;

use super::world::{NODES, REPLICAS, World};
use super::{pairs, workload};
use metrolith_catalog::meta::amendment::epoch_entry;
use metrolith_catalog::meta::placement::place_epoch;
use metrolith_catalog::meta::{Command, MetaReply};
use metrolith_env::{Rng, SeededRng};
use metrolith_model::{Epoch, NodeId};
use metrolith_raft::{GroupId, ReplicaId};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Moves replicas until the fault phase ends.
pub(super) async fn run(world: Arc<World>) {
    // Depending on the seed, replicas move never, rarely or often.
    let one_in = [0, 40, 8][world.rng.below(3) as usize];
    while one_in > 0 && !world.is_healed() {
        tokio::time::sleep(POLL_INTERVAL).await;
        for group in world.groups() {
            if world.rng.below(one_in) == 0 {
                move_replica(&world, group).await;
            }
        }
    }
}

/// Proposes moving one replica to another node.
async fn move_replica(world: &World, group: GroupId) {
    let Some(process) = world.process(1 + world.rng.below(NODES)) else { return };
    let state = process.meta.views.current();
    let Some(mut placement) = state.groups.get(&group).cloned() else { return };
    let free_nodes: Vec<u64> = (1..=NODES).filter(|node| placement.replica_on(NodeId(*node)).is_none()).collect();
    let from = placement.replicas.keys().copied().nth(world.rng.below(REPLICAS) as usize);
    let (Some(from), Some(to)) = (from, free_nodes.get(world.rng.below(free_nodes.len() as u64) as usize)) else {
        return;
    };
    placement.replicas.remove(&from);
    placement.preferred = placement.preferred.filter(|preferred| *preferred != from);
    placement.replicas.insert(ReplicaId(world.rng.next_u64()), NodeId(*to));
    let place = Command::Place { changes: vec![(group, placement)], based_on: state.applied };
    if let Ok(Ok(MetaReply::Done)) = tokio::time::timeout(PROPOSE_TIMEOUT, process.meta.propose(place)).await {
        world.trace.event(|| format!("group {group}: replica {from} is reassigned to node {to}"));
        world.count("replica moved");
    }
}

/// Starts new epochs until the fault phase ends, in half of the seeds.
pub(super) async fn reshard(world: Arc<World>) {
    let rng = SeededRng::new(world.options.seed ^ 0xE70C);
    let reshards = rng.below(2) == 0;
    while reshards && !world.is_healed() {
        tokio::time::sleep(Duration::from_millis(500 + rng.below(1000 * world.options.seconds.clamp(1, 20)))).await;
        let Some(process) = world.process(1 + rng.below(NODES)) else { continue };
        let state = process.meta.views.current();
        let epoch = Epoch(state.shard_map.epoch.0 + 1);
        let shards = place_epoch(&state, epoch, 1 + rng.below(4) as u32, &|_| true, &mut || ReplicaId(rng.next_u64()));
        let n = shards.len();
        let tenants = state.tables.keys().cloned().chain([workload::tenant(), pairs::tenant()]);
        let widths = tenants.map(|tenant| (tenant, 1 + rng.below(n as u64) as u32)).collect();
        let proposal = process.meta.propose_encoded(epoch_entry(epoch, shards, (rng.below(4) > 0).then_some(widths)));
        if let Ok(Ok(MetaReply::Done)) = tokio::time::timeout(PROPOSE_TIMEOUT, proposal).await {
            world.trace.event(|| format!("epoch {epoch} begins with {n} shards"));
            world.count("epoch begun");
        }
    }
}
