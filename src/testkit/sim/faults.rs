//! Fault injection, driven by the seed.
//!
//! *Invariants:* every fault except clock skew heals, either by itself or when the fault phase ends.
//!
//! *Not here:* the effects of a crash (`node`, `env::disk::sim`), message delivery (`network`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::bucket::NORMAL_LATENCY_US;
use super::invariants;
use super::network::{HEALTHY_LINKS, LinkQuality};
use super::world::{DISK_LATENCY_US, NODES, World};
use metrolith_catalog::meta::META;
use metrolith_env::Rng;
use metrolith_raft::GroupId;

const HOUR_MS: i64 = 3_600_000;
const MAX_BLACKOUTS: u64 = 3;

/// Injects faults until `duration` has elapsed.
pub(super) async fn run(world: &Arc<World>, duration: Duration) {
    kill_compactors(world);
    let end = Instant::now() + duration;
    let max_interval = Duration::from_millis([300, 1500, 4000][world.rng.below(3) as usize]);
    while Instant::now() < end {
        tokio::time::sleep(world.random_duration(max_interval).min(end - Instant::now())).await;
        inject_one(world);
        invariants::observe(world).await;
    }
}

/// Lets every step of a compaction job crash its node.
fn kill_compactors(world: &Arc<World>) {
    let world = Arc::downgrade(world);
    metrolith_env::crash::observe(move |node, step| {
        world.upgrade().iter().for_each(|world| maybe_crash(world, node.0, 4, step))
    });
}

/// Pauses the clients now and then so that groups quiesce, if quiescing is enabled.
pub(super) async fn idle_periods(world: Arc<World>) {
    while !world.is_healed() && !world.config.raft.quiesce_after.is_zero() {
        tokio::time::sleep(world.random_duration(Duration::from_secs(6))).await;
        let until = Instant::now() + world.random_duration(Duration::from_secs(15));
        *world.idle_period.lock() = until;
        tokio::time::sleep_until(until).await;
        if (1..=NODES).filter_map(|id| world.process(id)).any(|process| process.quiesced.get() > 0) {
            world.count("groups quiesced");
        }
    }
}

fn node(world: &World) -> u64 {
    1 + world.rng.below(NODES)
}

/// Picks a random shard group or meta.
fn group(world: &World) -> GroupId {
    let groups = world.groups();
    groups.get(world.rng.below(1 + groups.len() as u64) as usize).copied().unwrap_or(META)
}

fn inject_one(world: &Arc<World>) {
    let downtime = world.random_duration(Duration::from_millis([50, 1000, 6000][world.rng.below(3) as usize]));
    let fault = world.rng.below(18);
    match fault {
        0 | 1 => crash(world, node(world), true, downtime, "power lost"),
        2 => crash(world, node(world), false, downtime, "process killed"),
        3 | 4 => {
            let leader = world.group_leader(group(world)).map(|(id, _)| id);
            leader.into_iter().for_each(|id| crash(world, id, true, downtime, "leader lost power"));
        }
        5 if world.rng.below(3) > 0 => heal(world),
        5 => (1..=NODES).for_each(|id| crash(world, id, true, world.random_duration(downtime), "all lost power")),
        6 => {
            let id = node(world);
            world.count("power loss scheduled");
            world.nodes[&id].disk.crash_at(1 + world.rng.below(20));
        }
        7 => partition(world),
        8..=10 => heal(world),
        11 => degrade_network(world),
        12 => {
            let latency_us = [DISK_LATENCY_US, 5_000, 60_000, 400_000][world.rng.below(4) as usize];
            world.count("disk slowed");
            world.nodes[&node(world)].latency_us.store(latency_us, Ordering::Relaxed);
        }
        13 => {
            // When nodes compare clocks, a majority of clocks must stay correct.
            let (max, nodes) = if world.compares_clocks { (8 * HOUR_MS, 2) } else { (HOUR_MS, NODES) };
            // Cover small skews too.
            let max = if world.rng.below(2) == 0 { max } else { max.min(9_000) };
            let skew_ms = world.rng.below(2 * max as u64) as i64 - max;
            world.count("clock jumped");
            world.nodes[&(1 + world.rng.below(nodes))].clock.set_skew(skew_ms);
        }
        14 => trigger_snapshot(world),
        15 | 16 => bucket(world),
        _ => transfer_leadership(world),
    }
}

fn crash(world: &Arc<World>, node: u64, loses_power: bool, downtime: Duration, reason: &'static str) {
    if world.process(node).is_some() {
        world.count(reason);
        world.crash(node, loses_power, downtime, reason);
    }
}

/// May crash a node at a critical moment. `weight` multiplies the probability, and is higher for rarer moments.
pub(super) fn maybe_crash(world: &Arc<World>, node: u64, weight: u64, reason: &'static str) {
    if !world.is_healed() && world.rng.below(1000) < weight * world.crash_rate {
        let downtime = world.random_duration(Duration::from_millis(500));
        crash(world, node, true, downtime, reason);
    }
}

/// May cut the power of all nodes at the moment of an acknowledgement, when only its sync protects a sample. That
/// happens a few times in every second seed, so that the others make more progress.
pub(super) fn maybe_black_out(world: &Arc<World>) {
    const REASON: &str = "all lost power after an acknowledgement";
    let is_due = world.options.seed % 2 == 1 && !world.is_healed() && world.counted(REASON) < MAX_BLACKOUTS * NODES;
    if is_due && world.rng.below(1 + world.options.seconds) == 0 {
        (1..=NODES).for_each(|id| crash(world, id, true, world.random_duration(Duration::from_millis(300)), REASON));
    }
}

/// May pause a process just before it sends a message. Applies only to simulations in which nodes compare clocks,
/// because only those evaluate rules.
pub(super) fn maybe_pause(world: &World, node: u64) {
    if world.compares_clocks && !world.is_healed() && world.pause_rng.below(100_000) < world.crash_rate {
        world.pause(node, Duration::from_millis(100 + world.pause_rng.below(6_000)));
    }
}

fn partition(world: &World) {
    let side = world.rng.below(1 << NODES);
    let is_on_side = |node: u64| side >> (node - 1) & 1 == 1;
    let one_way = world.rng.below(2) == 0;
    let all_links = (1..=NODES).flat_map(|a| (1..=NODES).map(move |b| (a, b)));
    let links = all_links
        .filter(|(a, b)| if one_way { is_on_side(*a) && !is_on_side(*b) } else { is_on_side(*a) != is_on_side(*b) });
    world.network.cut(links);
    world.count(if one_way { "cut one way" } else { "cut" });
    world.trace.event(|| format!("cut {side:05b}{}", if one_way { ", one way" } else { "" }));
}

fn heal(world: &World) {
    world.trace.event(|| "network and bucket healed".into());
    world.network.heal();
    world.set_link_quality(HEALTHY_LINKS);
    world.bucket.heal();
}

/// Gives the bucket a random failure rate and latency.
fn bucket(world: &World) {
    let failures_per_mille = [0, 100, 500, 1000][world.rng.below(4) as usize];
    let latency = [NORMAL_LATENCY_US, 100_000, 1_000_000][world.rng.below(3) as usize];
    world.count("bucket slow or failing");
    world.trace.event(|| format!("the bucket fails {failures_per_mille} of 1000 requests, latency up to {latency} us"));
    world.bucket.failures_per_mille.store(failures_per_mille, Ordering::Relaxed);
    world.bucket.latency_us.store(latency, Ordering::Relaxed);
}

fn degrade_network(world: &World) {
    let loss_per_mille = [0, 10, 100, 300][world.rng.below(4) as usize];
    let max_delay_us = [1_000, 20_000, 300_000][world.rng.below(3) as usize];
    world.count("network degraded");
    world.trace.event(|| format!("{loss_per_mille} of 1000 messages are lost, delays up to {max_delay_us} us"));
    world.set_link_quality(LinkQuality { lost: loss_per_mille, delay_us: (100, max_delay_us) });
}

/// Makes a random replica write a snapshot and truncate its log.
fn trigger_snapshot(world: &Arc<World>) {
    let process = world.process(node(world));
    if let Some(replica) = process.and_then(|process| process.host.group(group(world))) {
        world.count("snapshot");
        // The snapshot fails if the node crashes.
        tokio::spawn(async move { drop(replica.snapshot_now().await) });
    }
}

fn transfer_leadership(world: &Arc<World>) {
    let Some((_, leader)) = world.group_leader(group(world)) else { return };
    let voters: Vec<_> = leader.members().voters.into_keys().collect();
    if let Some(to) = voters.get(world.rng.below(voters.len() as u64) as usize).copied() {
        world.count("leader transferred");
        // The transfer is allowed to fail.
        tokio::spawn(async move { drop(leader.transfer_leader(to).await) });
    }
}
