//! Counts what the writes of `docs/sizing.md` cost each node of a large cluster.
//!
//! *Invariants:* time is paused, so the counts do not depend on the machine. A message is one request to a peer; on a
//! real connection, those that are ready together share a write.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Options;
use super::clock::SimClock;
use super::node::SimNode;
use super::workload::tenant;
use super::world::{DISK_LATENCY_US, World, has_compared_clocks};
use metrolith_config::Config;
use metrolith_env::rng;
use metrolith_ingest::decode::exposition::push;
use metrolith_ingest::outcome::Rejections;
use metrolith_model::{Batch, Labels, SampleRow};

/// With so many requests a second, a node receives a million series every 15 s.
const REQUESTS: u64 = 33;
const SAMPLES: u64 = 2000;

async fn start(nodes: u64, shards: u32) -> Arc<World> {
    let seed = (0..100).find(|seed| has_compared_clocks(*seed)).unwrap();
    rng::seed_thread(seed);
    let mut world = World::new(Options { seed, seconds: 0, planted: None, print: false });
    let (settings, mut config) = (Arc::get_mut(&mut world).unwrap(), Config::default());
    (config.query.threads, config.limits.max_global_series_per_user) = (1, 0);
    (settings.config, settings.has_expiring_client, settings.shards) = (config.into(), false, shards);
    settings.nodes = (1..=nodes).map(|id| (id, SimNode::new(id, DISK_LATENCY_US, SimClock::new(true)))).collect();
    world.heal();
    world.start_cluster().await;
    // Meta adds two learners a second.
    sleep(Duration::from_secs(nodes.max(30))).await;
    world
}

/// Sends each node `requests` within a second. Returns the messages, entries and fsyncs of the average node.
async fn second_of(world: &World, requests: u64) -> [u64; 3] {
    let processes = Vec::from_iter(world.nodes.keys().map(|id| world.process(*id).unwrap()));
    let totals = || {
        let entries = processes.iter().map(|process| process.log_entries.get()).sum();
        let syncs = world.nodes.values().map(|node| node.syncs.load(Ordering::Relaxed)).sum();
        [world.network.requests.load(Ordering::Relaxed), entries, syncs]
    };
    let (before, nodes, mut writes) = (totals(), processes.len() as u64, JoinSet::new());
    for (turn, process) in (0..requests * nodes).zip(processes.iter().cycle()) {
        let ingest = Arc::clone(&process.ingest);
        writes.spawn(async move {
            sleep(Duration::from_millis(1000 * turn / (requests * nodes))).await;
            let (mut batch, sample) = (Batch::default(), SampleRow { t: ingest.clock.now_ms(), v: 1.0, start: 0 });
            for n in 0..SAMPLES {
                let labels = Labels::from_pairs([("__name__", &*format!("m{}_{n}", turn % nodes))]);
                push(&mut batch, &tenant(), &labels, sample);
            }
            assert_eq!(ingest.store(&tenant(), &mut batch, Rejections::default()).await.unwrap().samples, SAMPLES);
        });
    }
    tokio::join!(sleep(Duration::from_secs(1)), writes.join_all());
    std::array::from_fn(|at| (totals()[at] - before[at]) / nodes)
}

pub async fn the_entries_and_fsyncs_of_a_node_do_not_grow_with_the_cluster() {
    for nodes in std::env::var("METROLITH_SIM_NODES").unwrap_or("10".into()).split(' ') {
        let nodes: u32 = nodes.parse().unwrap();
        let shards = (2 * nodes).next_multiple_of(12);
        let world = start(nodes.into(), shards).await;
        second_of(&world, 1).await;
        let (idle, busy) = (second_of(&world, 0).await, second_of(&world, REQUESTS).await);
        println!("{nodes} nodes, {shards} shards: messages, entries and fsyncs are {idle:?} idle and {busy:?} busy");
        assert!(busy[1..].iter().all(|count| (1..450).contains(count)), "a replica takes an entry every 20 ms");
        assert!(busy[0] < REQUESTS * u64::from(shards) + 1000, "a request takes a message for each shard");
        world.nodes.keys().for_each(|id| world.crash(*id, false, Duration::from_secs(86_400), "at the end"));
    }
}
