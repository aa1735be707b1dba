//! Tests of faults that do not heal: lost majorities, old copies, a former owner, and a disk that hangs.
//!
//! *Invariants:* a cluster that follows another is a world of its own on the same bucket.
//!
//! *Not here:* data directories and the commands of operators (`tests/e2e`).

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;

use super::history::value;
use super::workload::{self, labels_of, select, tenant};
use super::world::{CLIENTS, NODES, World, has_compared_clocks};
use super::{Options, faults};
use metrolith_catalog::meta::ClusterId;
use metrolith_catalog::meta::admin::{ClusterAdmin, Removal};
use metrolith_config::Config;
use metrolith_env::rng;
use metrolith_ingest::decode::exposition::push;
use metrolith_model::{Batch, SampleRow, TimeRange};

const INTERVAL: Duration = Duration::from_secs(1);
const FOR_GOOD: Duration = Duration::from_secs(1 << 30);

fn world(seed: u64, before: Option<&World>) -> Arc<World> {
    rng::seed_thread(seed);
    let mut world = World::new(Options { seed, seconds: 0, planted: None, print: false });
    let settings = Arc::get_mut(&mut world).unwrap();
    let mut config = Config::clone(&settings.config);
    (config.archive.interval, config.replace_after) = (INTERVAL, FOR_GOOD);
    (settings.config, settings.has_archive, settings.has_expiring_client) = (config.into(), true, false);
    before.inspect(|before| settings.bucket.store = Arc::clone(&before.bucket.store));
    world
}

/// A cluster whose clocks run at normal speed, so that nothing is flushed.
async fn quiet_cluster() -> Arc<World> {
    let world = world((0..100).find(|seed| has_compared_clocks(*seed)).unwrap(), None);
    world.heal();
    world.start_cluster().await;
    sleep(10 * INTERVAL).await;
    world
}

/// Stores one more sample of each client.
async fn write(world: &World, node: u64) {
    for client in 0..CLIENTS {
        let (t, mut batch) = (world.history.lock().next(client, world.now_ms()), Batch::default());
        push(&mut batch, &tenant(), &labels_of(client), SampleRow { t, v: value(client, t), start: 0 });
        let ingest = world.process(node).unwrap().ingest;
        assert_eq!(ingest.store(&tenant(), &mut batch, Default::default()).await.unwrap().samples, 1);
        world.history.lock().acked(client, t);
    }
}

fn acknowledged(world: &World) -> Vec<BTreeSet<i64>> {
    (0..CLIENTS).map(|client| world.history.lock().required(client, TimeRange::all())).collect()
}

/// Checks that a node has the `required` samples, and only such as were sent to `origin`.
async fn check((world, node): (&World, u64), origin: &World, required: &[BTreeSet<i64>]) {
    for (client, required) in (0..).zip(required) {
        let stored = select(&world.process(node).unwrap(), client, TimeRange::all()).await.unwrap();
        assert_eq!(origin.history.lock().find_anomaly(client, &stored), None);
        let lost = required - &stored.iter().map(|(t, _)| *t).collect();
        assert!(!required.is_empty() && lost.is_empty(), "seed {}, client {client}: {lost:?}", world.options.seed);
    }
}

fn lose_all(world: &Arc<World>) {
    (1..=NODES).for_each(|node| world.crash(node, true, FOR_GOOD, "lost"));
}

pub async fn a_take_over_after_random_faults_keeps_what_was_archived_and_fences_the_former_owner() {
    // With compared clocks, rules run. Without, windows are flushed all the time.
    for seed in [true, false].map(|compares| (1..100).find(|seed| has_compared_clocks(*seed) == compares).unwrap()) {
        let former = world(seed, None);
        let mut next = world(seed, Some(&former));
        Arc::get_mut(&mut next).unwrap().cluster = ClusterId(uuid::Uuid::from_u128(0x52));
        former.start_cluster().await;
        let clients = workload::start(&former);
        faults::run(&former, 8 * INTERVAL).await;
        former.heal();
        sleep(12 * INTERVAL).await;
        let required = acknowledged(&former);
        sleep(2 * INTERVAL).await;
        clients.iter().for_each(|client| client.abort());
        assert_eq!(former.outcome().violations, []);
        former.bucket.failures_per_mille.store(1000, Ordering::Relaxed);

        next.heal();
        next.start_cluster().await;
        former.bucket.heal();
        write(&former, 1).await;
        sleep(10 * INTERVAL).await;
        let mut refusals = Vec::new();
        for node in (1..=NODES).filter_map(|node| former.process(node)) {
            refusals.extend(node.ingest.flush_now().await.err().map(|e| e.to_string()));
        }
        assert!(refusals.iter().any(|refusal| refusal.contains("has taken over")), "{refusals:?}");
        check((&next, 1), &former, &required).await;
        let archive = format!("_metrolith/archive/{}", former.cluster);
        assert_eq!(next.bucket.size(&archive.into()).await.unwrap(), 0);
        [former, next].iter().for_each(lose_all);
    }
}

pub async fn the_last_replica_of_an_abandoned_shard_keeps_what_the_archive_lacks() {
    let world = quiet_cluster().await;
    world.bucket.failures_per_mille.store(1000, Ordering::Relaxed);
    write(&world, 1).await;
    sleep(INTERVAL).await;
    let mut lost = world.meta_state().groups[&world.groups()[0]].voting_nodes();
    let leader = world.leader(world.groups()[0]).unwrap().0;
    let survivor = lost.iter().map(|node| node.0).find(|node| *node != leader).unwrap();
    lost.retain(|node| node.0 != survivor);
    lost.iter().for_each(|node| world.crash(node.0, true, FOR_GOOD, "lost"));
    world.bucket.heal();
    sleep(5 * INTERVAL).await;
    let node = world.process(survivor).unwrap();
    let admin = ClusterAdmin { meta: &node.meta, local_replica: Box::new(|id| node.host.group(id)), rng: &world.rng };
    admin.remove(&lost, Removal::LosingData, true).await.unwrap();
    sleep(20 * INTERVAL).await;
    check((&world, survivor), &world, &acknowledged(&world)).await;
}

pub async fn a_cluster_on_old_copies_gets_the_later_writes_from_the_archive() {
    // Without the bucket at first, the copies' logs outgrow the archive.
    for later_writes in [0, 5] {
        let original = quiet_cluster().await;
        write(&original, 1).await;
        let mut copy = world(original.options.seed, Some(&original));
        Arc::get_mut(&mut copy)
            .unwrap()
            .nodes
            .iter_mut()
            .for_each(|(id, node)| node.disk = original.nodes[id].disk.fork(*id));
        write(&original, 2).await;
        sleep(2 * INTERVAL).await;
        lose_all(&original);
        *copy.history.lock() = std::mem::take(&mut original.history.lock());
        copy.heal();
        copy.bucket.failures_per_mille.store(1000, Ordering::Relaxed);
        for node in 1..=NODES {
            copy.start(node).await;
        }
        sleep(5 * INTERVAL).await;
        for _ in 0..later_writes {
            write(&copy, 3).await;
        }
        copy.bucket.heal();
        sleep(10 * INTERVAL).await;
        check((&copy, 1), &copy, &acknowledged(&copy)).await;
        lose_all(&copy);
    }
}

pub async fn a_leader_whose_disk_hangs_steps_aside_and_returns() {
    let world = quiet_cluster().await;
    let (group, hung) = (world.groups()[0], world.leader(world.groups()[0]).unwrap().0);
    let (host, other) = (world.process(hung).unwrap().host, hung % NODES + 1);
    world.nodes[&hung].latency_us.store(120_000_000, Ordering::Relaxed);
    write(&world, other).await;
    sleep(25 * INTERVAL).await;
    assert!(host.is_hung());
    assert!(
        (1..=NODES).any(|node| node != hung && world.shard(node, group).is_some_and(|shard| shard.group.is_leader()))
    );
    write(&world, other).await;
    world.heal();
    while host.is_stalled() {
        sleep(5 * INTERVAL).await;
    }
    write(&world, hung).await;
    check((&world, hung), &world, &acknowledged(&world)).await;
}

pub async fn a_member_notices_that_old_copies_have_lost_the_last_writes_that_it_logged() {
    let original = quiet_cluster().await;
    let (mut copy, witness) = (world(original.options.seed, None), original.leader(original.groups()[0]).unwrap().0);
    let nodes = &mut Arc::get_mut(&mut copy).unwrap().nodes;
    nodes.iter_mut().for_each(|(id, node)| node.disk = original.nodes[id].disk.fork(*id));
    let entry = metrolith_ingest::shard::entry::close_entry(0);
    original.leader(original.groups()[0]).unwrap().1.group.propose(entry).await.unwrap();
    sleep(2 * INTERVAL).await;
    lose_all(&original);
    nodes.get_mut(&witness).unwrap().disk = original.nodes[&witness].disk.fork(0);
    copy.heal();
    for node in (1..=NODES).filter(|node| *node != witness) {
        copy.start(node).await;
    }
    sleep(5 * INTERVAL).await;
    copy.start(witness).await;
    sleep(3 * INTERVAL).await;
    let violations = copy.outcome().violations;
    assert!(violations.iter().any(|(_, reason)| reason.contains("lacks the committed entry")), "{violations:?}");
}
