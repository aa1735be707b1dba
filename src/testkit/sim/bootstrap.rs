//! Cluster bootstrap: all nodes start as meta voters, then the nodes and initial placements are registered with meta.
//!
//! *Invariants:* the resulting state is the one that joining nodes would converge to, reached without the wait.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::world::{EPOCH, NODES, REPLICAS, World};
use metrolith_catalog::meta::rebuild::{RestoredBucket, restore};
use metrolith_catalog::meta::{
    ClusterId, Command, Init, JoinDetails, META, MetaReply, Node, Placement, protocol, shard_group,
};
use metrolith_model::{NodeId, ShardId};
use metrolith_raft::{GroupId, Peer, ReplicaId};
use metrolith_recovery::versions::prepare_take_over;

pub(super) const CLUSTER: ClusterId = ClusterId(uuid::Uuid::from_u128(0x51));
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A node's replica of meta.
pub(super) fn meta_replica(node: u64) -> ReplicaId {
    ReplicaId(node)
}

pub(super) fn initial_members(world: &World) -> BTreeMap<ReplicaId, Peer> {
    (1..=NODES.min(world.nodes.len() as u64)).map(|node| (meta_replica(node), Peer { node: NodeId(node) })).collect()
}

/// Returns the initial placement of a group.
fn placement(group: GroupId, nodes: impl Iterator<Item = u64>) -> Placement {
    let replicas = nodes.map(|node| (ReplicaId(group.0 << 32 | node), NodeId(node))).collect();
    Placement { replicas, ..Placement::default() }
}

pub(super) async fn bootstrap(world: &Arc<World>) {
    let name = |node: u64| format!("n{node}");
    let zone = |node: u64| node.checked_rem(world.zones).map(|zone| format!("z{zone}")).unwrap_or_default();
    let first = Node {
        id: NodeId(1),
        name: name(1),
        zone: zone(1),
        grpc: name(1),
        version: protocol::announced_version(),
        meta_replica: Some(meta_replica(1)),
        ..Node::default()
    };
    let RestoredBucket { epoch, tables } = match take_over(world).await {
        Ok(restored) => restored,
        Err(e) => return world.record_violation("cluster_bootstraps", e.to_string()),
    };
    let init = Init {
        cluster: world.cluster,
        node: first,
        bucket: String::new(),
        replication: REPLICAS as u32,
        shards: world.shards,
        shard_replicas: Vec::new(),
        epoch,
        tables,
    };
    propose_until_applied(world, Command::Init(init)).await;
    let nodes = world.nodes.len() as u64;
    for node in 2..=nodes {
        let meta_replica = Some(meta_replica(node));
        let join = JoinDetails {
            name: name(node),
            zone: zone(node),
            grpc: name(node),
            version: protocol::announced_version(),
            meta_replica,
            ..JoinDetails::default()
        };
        propose_until_applied(world, Command::Join(join)).await;
    }
    let shards = (0..world.shards).map(|shard| {
        let (group, first) =
            (shard_group(epoch, ShardId(shard)), if world.is_large() { u64::from(shard) * REPLICAS } else { 0 });
        (group, placement(group, (first..first + REPLICAS).map(|n| n % nodes + 1)))
    });
    let changes = shards.chain([(META, placement(META, 1..=NODES.min(nodes)))]).collect();
    // `based_on` is the log index that the placements were computed from. With the maximum they are never outdated.
    propose_until_applied(world, Command::Place { changes, based_on: u64::MAX }).await;
}

async fn take_over(world: &World) -> anyhow::Result<RestoredBucket> {
    if !world.has_archive {
        return Ok(RestoredBucket { epoch: EPOCH, tables: Vec::new() });
    }
    let tables = world.bucket.tables();
    if let Some(owner) = tables.bucket().owner().await? {
        tables.bucket().depose(&owner).await?;
    }
    let (epoch, restored) = (prepare_take_over(tables.bucket()).await?, restore(&tables, 0).await?);
    tables.bucket().set_owner(&world.cluster.to_string()).await?;
    Ok(RestoredBucket { epoch: epoch.max(restored.epoch), ..restored })
}

async fn propose_until_applied(world: &World, command: Command) {
    loop {
        if let Some(process) = world.process(1) {
            match process.meta.propose(command.clone()).await {
                Ok(MetaReply::Refused(refusal)) => {
                    return world.record_violation("cluster_bootstraps", refusal.to_string());
                }
                Ok(_) => return,
                Err(e) => world.trace.event(|| format!("the cluster is not bootstrapped yet: {e}")),
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
