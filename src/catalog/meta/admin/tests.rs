//! Tests of operators' changes to the cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::meta::{ClusterId, Init, META, MetaMachine};
use metrolith_env::{Clock, SeededRng, SimDisk, SystemClock};
use metrolith_raft::{Bootstrap, Host, HostOptions};

#[test]
fn node_is_removed_only_if_no_group_depends_on_it() {
    let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
    // Columns: the group's voters (empty if it does not respond), reachable nodes, force, expected objection.
    for (voters, reachable, force, expected) in [
        (&[2, 3, 4][..], &[2, 3, 4][..], false, None),
        (&[1, 2, 3], &[1, 2, 3], false, Some("1 groups still have replicas")),
        (&[], &[1, 2, 3], false, Some("1 groups do not answer")),
        (&[1, 2, 3], &[2, 3], true, None),
        (&[1, 2, 3], &[1, 2], true, Some("no majority without")),
        (&[1], &[1, 2], true, Some("the only replica")),
        (&[], &[2, 3], true, Some("lose_data")),
    ] {
        let members =
            Members { voters: voters.iter().map(|n| (ReplicaId(*n), NodeId(*n))).collect(), ..Members::default() };
        let groups = [(!voters.is_empty()).then_some(members)];
        let objection = NodeDependence::on(&nodes(&[1]), &groups, &nodes(reachable)).objection("node 1", force);
        assert_eq!(objection.is_some(), expected.is_some(), "{voters:?} {reachable:?}: {objection:?}");
        assert!(objection.unwrap_or_default().contains(expected.unwrap_or_default()), "{expected:?}");
    }
}

/// A cluster of node 1, whose only shard has no replica running.
async fn cluster() -> (Host, Client) {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let metrics = metrolith_raft::Metrics::register(&mut Default::default());
    let (options, disk) = (HostOptions::new("/node", NodeId(1)), Arc::new(SimDisk::new(1)));
    let host = Host::open(options, disk, Arc::clone(&clock), Arc::new(SeededRng::new(3)), metrics).await.unwrap();
    let (machine, views) = MetaMachine::new();
    let group = host.start_group(META, Box::new(machine), Bootstrap::SingleVoter).await.unwrap();
    let meta = Client { group, views, peers: Default::default(), clock };
    let init = Init {
        cluster: ClusterId(uuid::Uuid::from_u128(7)),
        node: Node { id: NodeId(1), name: "one".into(), grpc: "one:1".into(), ..Node::default() },
        bucket: "memory://".into(),
        replication: 1,
        shards: 1,
        shard_replicas: vec![ReplicaId(10)],
        epoch: Epoch(1),
        tables: Vec::new(),
    };
    meta.propose(Command::Init(init)).await.unwrap();
    (host, meta)
}

#[tokio::test]
async fn the_removal_of_a_drained_node_waits_for_an_election() {
    let ((host, meta), lookups) = (cluster().await, AtomicUsize::new(0));
    let elected_later = |_| (lookups.fetch_add(1, Ordering::Relaxed) >= 2).then(|| meta.group.clone());
    let admin = ClusterAdmin { meta: &meta, local_replica: Box::new(elected_later), rng: &SeededRng::new(1) };
    admin.check_removal(&[NodeId(2)].into(), false).await.unwrap();
    // A node that is not drained is refused after one look at each group.
    let before = lookups.load(Ordering::Relaxed);
    assert!(admin.check_removal(&[NodeId(1)].into(), false).await.is_err());
    assert_eq!(lookups.load(Ordering::Relaxed) - before, meta.views.current().groups.len());
    host.shutdown().await;
}

#[tokio::test]
async fn a_repeated_reshard_succeeds_but_a_concurrent_one_conflicts() {
    let (host, meta) = cluster().await;
    let before = meta.views.current();
    // The same seed gives the same command, like a retry after a lost reply.
    for (seed, succeeds) in [(1, true), (1, true), (2, false)] {
        let admin = ClusterAdmin { meta: &meta, local_replica: Box::new(|_| None), rng: &SeededRng::new(seed) };
        let outcome = admin.begin_epoch(&before, (2, None), &|_| true).await;
        assert_eq!(outcome.is_ok(), succeeds, "{outcome:?}");
    }
    host.shutdown().await;
}
