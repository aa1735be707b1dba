//! Injects the scheduled faults into a cluster and heals them.
//!
//! *Invariants:*
//! - When a fault's function returns, the fault is healed and every node is ready.
//! - A fault only counts if it returns evidence that it took effect.
//! - Only a minority of nodes ever loses its disk, and only while the cluster is stable.
//!
//! *Terms:*
//! - *victim*: the node that a fault targets.
//! - *hold*: how long a fault lasts.
//!
//! *Flow:*
//! 1. Pick a victim, preferring nodes that lead a group.
//! 2. Inject the fault, hold it, collect evidence and heal it.
//!
//! *Not here:* timing (`schedule`), the effect on clients (`load`).

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use tokio::process::Command;

use crate::broken;
use crate::bucket::BucketFault;
use crate::cluster::Cluster;
use crate::delay::Delay;
use crate::hosts::run;
use crate::schedule::{FaultKind, ScheduledFault};

/// Share of a node's packets that are lost.
const LOSS_PER_CENT: u32 = 30;
/// How long a node may take to notice that its clock is off.
const SKEW_DETECTION_TIME: Duration = Duration::from_secs(5);
/// Disk capacity of the node used for the disk-full fault.
pub const DISK_MIB: u64 = 2048;
/// How long a node may take to exit once its fsync fails.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Allows shards to end up with fewer copies, which removing nodes from these small clusters requires.
const FEWER_COPIES: (&str, &str) = ("fewer_copies", "true");

#[derive(Debug, Clone)]
pub struct FaultOutcome {
    pub kind: FaultKind,
    /// The affected nodes, formatted for the report.
    pub victims: String,
    /// Number of groups that the affected nodes led.
    pub groups_led: usize,
    /// Evidence that the fault took effect; `None` if it did not.
    pub evidence: Option<String>,
}

/// Injects one fault and heals it.
pub async fn inject(cluster: &mut Cluster, step: ScheduledFault, rng: &mut StdRng) -> Result<FaultOutcome> {
    let leads = cluster.leader_counts().await;
    let slots = cluster.slots();
    let leading: Vec<usize> = slots.iter().copied().filter(|slot| leads.contains_key(slot)).collect();
    let victim = *leading.choose(rng).or(slots.choose(rng)).context("there is no node")?;
    let hold = Duration::from_millis(step.hold_ms);
    let (hit, evidence) = match step.kind {
        FaultKind::KillLeader => kill(cluster, vec![victim], hold).await?,
        FaultKind::KillMajority => {
            let mut hit = slots.clone();
            hit.shuffle(rng);
            hit.truncate(slots.len() / 2 + 1);
            kill(cluster, hit, hold).await?
        }
        FaultKind::KillAll => kill(cluster, slots, hold).await?,
        FaultKind::Pause => pause(cluster, victim, hold).await?,
        FaultKind::Cut | FaultKind::CutOneWay => cut(cluster, step, victim, rng).await?,
        FaultKind::Loss => {
            cluster.setup.hosts.drop_packets(victim, LOSS_PER_CENT).await?;
            tokio::time::sleep(hold).await;
            (vec![victim], heal_network(cluster).await?)
        }
        FaultKind::Delay => {
            let delay = Delay::begin(victim).await?;
            tokio::time::sleep(hold).await;
            let frames = delay.end().await?;
            (vec![victim], (frames > 0).then(|| format!("{frames} frames delayed")))
        }
        FaultKind::DiskFull => disk_full(cluster, hold).await?,
        FaultKind::SyncFails => sync_fails(cluster, victim).await?,
        FaultKind::Rolling => rolling(cluster).await?,
        FaultKind::Replace => replace(cluster, victim, hold, rng.random()).await?,
        FaultKind::Grow => grow(cluster).await?,
        FaultKind::Shrink => shrink(cluster, rng).await?,
        FaultKind::Upgrade | FaultKind::Downgrade => switch_release(cluster, step.kind).await?,
        FaultKind::JoinNewer | FaultKind::JoinOlder => join(cluster, step.kind).await?,
        FaultKind::BucketUnavailable => bucket(cluster, BucketFault::Unavailable, hold).await?,
        FaultKind::BucketSlow => bucket(cluster, BucketFault::Slow, hold).await?,
        FaultKind::BucketFails => bucket(cluster, BucketFault::Failing, hold).await?,
        FaultKind::Skew => {
            skew(cluster, victim, hold, if rng.random() { 1 } else { -1 } * rng.random_range(60..=300)).await?
        }
    };
    let groups_led = hit.iter().filter_map(|slot| leads.get(slot)).sum();
    Ok(FaultOutcome { kind: step.kind, victims: format!("{hit:?}"), groups_led, evidence })
}

/// The affected address slots, and the evidence.
type FaultEffect = (Vec<usize>, Option<String>);

async fn kill(cluster: &mut Cluster, hit: Vec<usize>, hold: Duration) -> Result<FaultEffect> {
    cluster.kill(&hit).await?;
    tokio::time::sleep(hold).await;
    cluster.start(&hit).await?;
    let evidence = format!("{} processes ended by signal 9", hit.len());
    Ok((hit, Some(evidence)))
}

async fn pause(cluster: &mut Cluster, victim: usize, hold: Duration) -> Result<FaultEffect> {
    cluster.signal(&[victim], "STOP").await?;
    tokio::time::sleep(hold).await;
    let pid = cluster.node(victim)?.pid().unwrap_or_default();
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let stopped = stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('T'));
    cluster.signal(&[victim], "CONT").await?;
    cluster.ready(victim).await?;
    Ok((vec![victim], stopped.then(|| format!("process {pid} was stopped"))))
}

/// Cuts the links of one node, or those between two, in one or both directions.
async fn cut(cluster: &mut Cluster, step: ScheduledFault, victim: usize, rng: &mut StdRng) -> Result<FaultEffect> {
    let mut others: Vec<usize> = cluster.slots().into_iter().filter(|slot| *slot != victim).collect();
    if rng.random_bool(0.4) {
        others.shuffle(rng);
        others.truncate(1);
    }
    let mut links: Vec<(usize, usize)> = others.iter().map(|other| (victim, *other)).collect();
    let back: Vec<(usize, usize)> = links.iter().map(|(a, b)| (*b, *a)).collect();
    match step.kind {
        FaultKind::CutOneWay if rng.random() => links = back,
        FaultKind::CutOneWay => {}
        _ => links.extend(back),
    }
    cluster.setup.hosts.cut(&links).await?;
    tokio::time::sleep(Duration::from_millis(step.hold_ms)).await;
    let evidence = heal_network(cluster).await?.map(|text| format!("{links:?}: {text}"));
    Ok((vec![victim], evidence))
}

/// Heals the network and returns evidence of dropped packets.
async fn heal_network(cluster: &Cluster) -> Result<Option<String>> {
    let packets = cluster.setup.hosts.heal().await?;
    Ok((packets > 0).then(|| format!("{packets} packets dropped")))
}

/// Mounts a tmpfs on a node's directory.
pub async fn mount(dir: &Path) -> Result<()> {
    std::fs::create_dir_all(dir)?;
    let size = format!("size={DISK_MIB}m");
    run(Command::new("mount").args(["-t", "tmpfs", "-o", &size, "chaos"]).arg(dir), None).await.map(drop)
}

async fn disk_full(cluster: &mut Cluster, hold: Duration) -> Result<FaultEffect> {
    let mounts = std::fs::read_to_string("/proc/self/mounts")?;
    let on = |slot: &usize| {
        let dir = cluster.setup.dir.join(format!("n{slot}"));
        mounts.lines().any(|line| line.split(' ').nth(1) == dir.to_str())
    };
    let Some(victim) = cluster.slots().into_iter().find(on) else { return Ok((Vec::new(), None)) };
    let setup = cluster.setup.clone();
    cluster.node(victim)?.check_running()?;
    let dir = cluster.node(victim)?.dir(&setup);
    let df = |column: &'static str| {
        let mut df = Command::new("df");
        df.args(["-k", &format!("--output={column}")]).arg(&dir);
        df
    };
    let number = |text: String| text.lines().nth(1).and_then(|line| line.trim().parse::<u64>().ok());
    let used = number(run(&mut df("used"), None).await?).context("cannot parse the output of df")?;
    let resize = |kib: u64| {
        let mut mount = Command::new("mount");
        mount.args(["-o", &format!("remount,size={kib}k")]).arg(&dir);
        mount
    };
    // Leave only one free page.
    run(&mut resize(used + 4), None).await?;
    tokio::time::sleep(hold).await;
    let left = number(run(&mut df("avail"), None).await?);
    run(&mut resize(DISK_MIB * 1024), None).await?;
    let ended = cluster.node(victim)?.exit_status();
    let mut evidence = (left == Some(0)).then(|| "no byte left".to_owned());
    if let Some(status) = ended {
        evidence = Some(format!("exited with {status}"));
        cluster.node(victim)?.wait(EXIT_TIMEOUT).await?;
        cluster.start(&[victim]).await?;
    }
    cluster.ready(victim).await?;
    Ok((vec![victim], evidence))
}

/// Makes every fsync of a node fail. The node must exit, because the state of its disk is then unknown.
async fn sync_fails(cluster: &mut Cluster, victim: usize) -> Result<FaultEffect> {
    let node = cluster.node(victim)?;
    node.check_running()?;
    let pid = node.pid().context("the node is not running")?.to_string();
    let mut strace = Command::new("strace")
        .args(["-f", "-qq", "-o", "/dev/null", "-e", "trace=fsync,fdatasync", "-p", &pid])
        .args(["-e", "inject=fsync,fdatasync:error=EIO"])
        .stdin(std::process::Stdio::null())
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .context("starting strace")?;
    let ended = node.wait(EXIT_TIMEOUT).await;
    strace.start_kill().context("stopping strace")?;
    strace.wait().await?;
    let name = node.name.clone();
    let Ok(status) = ended else {
        return Err(broken!("{name} is still running {EXIT_TIMEOUT:?} after its fsync began to fail"));
    };
    cluster.start(&[victim]).await?;
    Ok((vec![victim], Some(format!("exited with {status}"))))
}

/// Injects a bucket fault while the nodes flush.
async fn bucket(cluster: &Cluster, fault: BucketFault, hold: Duration) -> Result<FaultEffect> {
    cluster.setup.bucket.set(Some(fault));
    // The flush may fail: the data is flushed again and checked at the end of the run.
    let _ = tokio::time::timeout(hold, cluster.flush()).await;
    let hit = cluster.setup.bucket.set(None);
    Ok((Vec::new(), (hit > 0).then(|| format!("{hit} requests affected"))))
}

async fn rolling(cluster: &mut Cluster) -> Result<FaultEffect> {
    let slots = cluster.slots();
    for slot in &slots {
        cluster.stop(*slot).await?;
        cluster.start(&[*slot]).await?;
    }
    Ok((slots, Some("all stopped gracefully".to_owned())))
}

async fn replace(cluster: &mut Cluster, victim: usize, hold: Duration, first_remove: bool) -> Result<FaultEffect> {
    if cluster.slots().len() < 3 {
        bail!("the last copy of a sample may be on the node that is replaced");
    }
    cluster.wait_until_stable().await?;
    let setup = cluster.setup.clone();
    cluster.kill(&[victim]).await?;
    let old = cluster.node(victim)?.name.clone();
    for entry in std::fs::read_dir(cluster.node(victim)?.dir(&setup))? {
        std::fs::remove_dir_all(entry?.path())?;
    }
    tokio::time::sleep(hold).await;
    let fresh = cluster.new_node(victim);
    let name = fresh.name.clone();
    cluster.nodes.insert(victim, fresh);
    let form = [("node", old.as_str()), ("force", "true"), FEWER_COPIES];
    if first_remove {
        cluster.change("remove", &form).await?;
        cluster.start(&[victim]).await?;
    } else {
        cluster.start(&[victim]).await?;
        cluster.change("remove", &form).await?;
    }
    cluster.wait_until_stable().await?;
    Ok((vec![victim], Some(format!("{old} became {name}"))))
}

async fn grow(cluster: &mut Cluster) -> Result<FaultEffect> {
    let slot = cluster.free_slot();
    cluster.add(slot).await?;
    cluster.wait_until_stable().await?;
    Ok((vec![slot], Some(format!("{} nodes", cluster.slots().len()))))
}

/// Restarts one node with the other release.
async fn switch_release(cluster: &mut Cluster, kind: FaultKind) -> Result<FaultEffect> {
    let (newer, older) = cluster.releases()?;
    let (from, to) = if kind == FaultKind::Upgrade { (older, newer) } else { (newer, older) };
    let found = cluster.nodes.values().find(|node| node.binary == from).map(|node| node.slot);
    let slot = found.with_context(|| format!("no node runs {}", from.display()))?;
    // Follow the documented procedure: one node at a time, starting from a stable cluster.
    cluster.wait_until_stable().await?;
    cluster.stop(slot).await?;
    cluster.node(slot)?.binary = to;
    cluster.start(&[slot]).await?;
    cluster.wait_until_stable().await?;
    let levels = cluster.protocol_levels().await?;
    Ok((vec![slot], Some(format!("stopped gracefully, protocol levels are {levels:?}"))))
}

/// Joins a node of the given release to a cluster that may run both.
async fn join(cluster: &mut Cluster, kind: FaultKind) -> Result<FaultEffect> {
    let (newer, older) = cluster.releases()?;
    let slot = cluster.free_slot();
    let mut node = cluster.new_node(slot);
    node.binary = if kind == FaultKind::JoinNewer { newer } else { older };
    cluster.nodes.insert(slot, node);
    cluster.start(&[slot]).await?;
    cluster.publish();
    cluster.wait_until_stable().await?;
    let levels = cluster.protocol_levels().await?;
    Ok((vec![slot], Some(format!("{} nodes, protocol levels are {levels:?}", cluster.slots().len()))))
}

async fn shrink(cluster: &mut Cluster, rng: &mut StdRng) -> Result<FaultEffect> {
    cluster.wait_until_stable().await?;
    let slots = cluster.slots();
    let victim = *slots.choose(rng).context("there is no node")?;
    let setup = cluster.setup.clone();
    let name = cluster.node(victim)?.name.clone();
    cluster.change("drain", &[("node", &name), FEWER_COPIES]).await?;
    cluster.wait_until_drained(&name).await?;
    // Direct clients to the other nodes before removing this one.
    let mut gone = cluster.nodes.remove(&victim).context("the node is not in the cluster")?;
    cluster.publish();
    tokio::time::sleep(Duration::from_secs(6)).await;
    let removed = cluster.change("remove", &[("node", &name)]).await;
    if removed.is_ok() {
        crate::node::signal(&mut [&mut gone], "TERM").await?;
        gone.wait(EXIT_TIMEOUT * 3).await?;
        std::fs::remove_dir_all(gone.dir(&setup).join("data"))?;
    }
    removed?;
    cluster.wait_until_stable().await?;
    Ok((vec![victim], Some(format!("{} nodes", slots.len() - 1))))
}

async fn skew(cluster: &mut Cluster, victim: usize, hold: Duration, seconds: i32) -> Result<FaultEffect> {
    let setup = cluster.setup.clone();
    let file = cluster.node(victim)?.clock(&setup);
    std::fs::write(&file, format!("{seconds:+}s\n"))?;
    // libfaketime rereads the file once a second; then the node must compare clocks with its peers.
    tokio::time::sleep(hold.max(SKEW_DETECTION_TIME)).await;
    let offset = cluster.clock_offset(victim).await;
    std::fs::write(&file, "+0s\n")?;
    let offset = offset?;
    let seen = (offset - f64::from(seconds)).abs() < 10.0;
    Ok((vec![victim], seen.then(|| format!("its clock was {offset:+.0} s off"))))
}
