//! Tests of scraping by zone. Of the five nodes, 3 is alone in `z0`, 1 and 4 are in `z1`, and 2 and 5 in `z2`.
//!
//! *Not here:* the shares of many targets (`scrape::homes`).

#![allow(clippy::unwrap_used, reason = "tests")]

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::memory_tests::Used;
use super::scraping::{Cluster, job, wait};
use super::world::NODES;
use metrolith_env::memory::Memory;
use metrolith_net::discovery::ZONE_LABEL;

const ZONES: u64 = 3;
const TARGETS: usize = 30;
const ONLY_NODE_OF_Z0: u64 = 3;

fn list_targets(file: &Path, zone_of: impl Fn(usize) -> usize) {
    let group = |n: usize| json!({"targets": [format!("t{n}")], "labels": {ZONE_LABEL: format!("z{}", zone_of(n))}});
    std::fs::write(file, Value::from_iter((0..TARGETS).map(group)).to_string()).unwrap();
}

async fn start(file: &Path, memory: Memory) -> Cluster {
    let cluster = Cluster::in_zones(ZONES, memory).await;
    cluster.reload(job(&format!("file_sd_configs: [{{files: [{file:?}], refresh_interval: 1s}}]")));
    wait(10).await;
    cluster
}

/// Two of five targets are in each zone with two nodes.
fn balanced(n: usize) -> usize {
    (n % 5).div_ceil(2)
}

/// The number of targets that are scraped from their own zone.
async fn local_targets(cluster: &Cluster) -> usize {
    let targets = cluster.targets().await.active;
    let zone_of = |node: &str| format!("z{}", node[1..].parse::<u64>().unwrap() % ZONES);
    targets.iter().filter(|it| zone_of(it.node.as_ref().unwrap()) == it.discovered_labels.get(ZONE_LABEL)).count()
}

pub async fn targets_leave_their_zone_with_its_last_node_and_return_with_it() {
    let file = tempfile::tempdir().unwrap();
    let file = file.path().join("targets.json");
    list_targets(&file, balanced);
    let cluster = start(&file, Memory::default()).await;
    assert_eq!(local_targets(&cluster).await, TARGETS);
    cluster.world.crash(ONLY_NODE_OF_Z0, true, Duration::from_secs(13), "test");
    cluster.next_generation();
    wait(12).await;
    assert_eq!(local_targets(&cluster).await, TARGETS - TARGETS / 5);
    cluster.check(TARGETS, 1).await;
    wait(12).await;
    assert_eq!(local_targets(&cluster).await, TARGETS);
    cluster.check(TARGETS, 1).await;
}

pub async fn targets_that_change_their_zone_miss_no_scrape() {
    let file = tempfile::tempdir().unwrap();
    let file = file.path().join("targets.json");
    let cluster = start(&file, Memory::default()).await;
    // A node copies the list once a second, counted from its start. So they learn of each change at different times.
    for node in 1..=NODES {
        cluster.world.crash(node, false, Duration::ZERO, "test");
        sleep(Duration::from_millis(3200)).await;
    }
    wait(5).await;
    list_targets(&file, balanced);
    wait(9).await;
    // The counts of the zones stay the same.
    for shift in 1..=12 {
        list_targets(&file, |n| balanced(n + 2 * shift));
        wait(4).await;
        assert_eq!(local_targets(&cluster).await, TARGETS);
    }
    wait(4).await;
    cluster.check(TARGETS, 0).await;
}

pub async fn a_crowded_zone_shares_its_targets_and_more_of_them_without_memory() {
    let (file, used) = (tempfile::tempdir().unwrap(), Arc::new(Used::default()));
    let file = file.path().join("targets.json");
    list_targets(&file, |_| 0);
    let memory = Memory::new(256 << 20, used.clone());
    let cluster = start(&file, memory.clone()).await;
    let share = cluster.share_of(ONLY_NODE_OF_Z0).await;
    assert!((TARGETS / 5..TARGETS / 2).contains(&share), "{share}");

    // Room for targets, but not for new series.
    used.0.store(200 << 20, Ordering::Relaxed);
    memory.refresh();
    wait(3).await;
    used.0.store(0, Ordering::Relaxed);
    wait(9).await;
    assert!(cluster.share_of(ONLY_NODE_OF_Z0).await < share);
    cluster.check(TARGETS, 0).await;
}
