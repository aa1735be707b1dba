//! Deterministic simulation of a cluster in one process. Nodes run their real components (meta, shards, flushes,
//! compactions, queries) on simulated disks, clocks, network and bucket.
//!
//! *Terms:*
//! - *world*: all state of one simulation.
//! - *process*: one incarnation of a node, from start to crash.
//! - *trace*: a hash of all events.
//! - *planted mistake*: a deliberate bug that an invariant must detect.
//! - *candidacy*: a Raft term together with one of its candidates.
//! - *fault phase*: the part of a run in which faults are injected. *Healing* ends it.
//! - *conditions*: the round trips, bandwidth and fsync time of a world. Healing does not change them.
//! - *compared clocks*: a mode in which wall clocks run at normal speed, nodes compare them as real nodes do, and rules
//!   are evaluated. A third of the seeds use it. With the other seeds, wall clocks advance by an hour per simulated
//!   second, so that head windows close.
//!
//! *Flow:*
//! 1. Bootstrap the cluster and start the clients.
//! 2. Inject faults, checking invariants after each.
//! 3. Heal, and check that all nodes serve writes and reads; with compared clocks, under the seed's conditions.
//! 4. Under fast conditions, wait for convergence and run the final checks.
//!
//! *Invariants:*
//! - Equal seeds give equal traces, given one seed per OS process and a single-threaded tokio runtime with paused time.
//! - A crashed node has no outside effect: its disk and bucket operations fail, and its messages are lost.
//!
//! *Not here:* real connections, HTTP and query threads; the multi-seed runner (`tests/simulate/`).

pub mod alertmanager_tests;
mod bootstrap;
mod bucket;
mod clock;
pub mod compaction_tests;
mod conditions;
mod deleting;
pub mod delta_tests;
pub mod disaster_tests;
mod disk;
pub mod distance_tests;
mod expiring;
mod faults;
mod history;
pub mod idle_tests;
mod imports;
mod invariants;
pub mod lone_tests;
pub mod memory_tests;
mod network;
mod node;
mod operator;
mod pairs;
mod planted;
pub mod repair_tests;
mod rules;
pub mod scale_tests;
pub mod scrape_tests;
mod scraping;
mod trace;
mod workload;
mod world;
pub mod write_tests;
pub mod zone_tests;

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::Instant;

use self::conditions::Conditions;
use metrolith_catalog::meta::{META, shard_of_group};
use metrolith_env::rng;

/// The time for in-flight messages to drain after a fault begins.
const DRAIN_TIME: Duration = Duration::from_secs(10);
/// How long a shard is unavailable in [`without_a_shard`].
const OUTAGE: Duration = Duration::from_secs(300);

/// A deliberate bug that an invariant must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Planted {
    /// The log reports entries as durable before they are synced.
    AckBeforeSync,
    /// Reads skip the read index.
    SkippedReadIndex,
    /// Votes are not synced until the next write.
    VoteNotSynced,
    /// The catalog lists files before they are in the bucket.
    CommitBeforeUpload,
    /// A new leader repeats, under another transaction id, flushes that its predecessor may have committed.
    DuplicateFlush,
    /// Rule results are written before they are decided.
    WrittenBeforeDecided,
    /// A rule group's new owner does not rewrite the results of the last decision.
    NotWrittenAgain,
    /// Rule owners schedule evaluations by their local clock.
    SlotsByOwnClock,
    /// A rule marks a series as stale although its group still produces that series.
    LivingSeriesEnded,
    /// A node expires samples by its own clock alone, without checking the bucket's clock.
    ExpiredByOneClock,
    /// A delete is acknowledged before the shards have applied it.
    DeleteSkipsHeads,
}

impl Planted {
    /// Every planted mistake with its name.
    pub const ALL: [(&str, Self); 11] = [
        ("ack-before-sync", Self::AckBeforeSync),
        ("skipped-read-index", Self::SkippedReadIndex),
        ("vote-not-synced", Self::VoteNotSynced),
        ("commit-before-upload", Self::CommitBeforeUpload),
        ("duplicate-flush", Self::DuplicateFlush),
        ("written-before-decided", Self::WrittenBeforeDecided),
        ("not-written-again", Self::NotWrittenAgain),
        ("slots-by-own-clock", Self::SlotsByOwnClock),
        ("living-series-ended", Self::LivingSeriesEnded),
        ("expired-by-one-clock", Self::ExpiredByOneClock),
        ("delete-skips-heads", Self::DeleteSkipsHeads),
    ];

    /// Whether detecting this mistake requires rules.
    fn requires_rules(self) -> bool {
        use Planted::{LivingSeriesEnded, NotWrittenAgain, SlotsByOwnClock, WrittenBeforeDecided};
        matches!(self, LivingSeriesEnded | NotWrittenAgain | SlotsByOwnClock | WrittenBeforeDecided)
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Determines every random choice.
    pub seed: u64,
    /// The length of the fault phase in simulated seconds; healing follows it.
    pub seconds: u64,
    pub planted: Option<Planted>,
    /// Whether to print the trace events.
    pub print: bool,
}

/// The result of one simulation.
#[derive(Debug, Clone, Default)]
pub struct SimOutcome {
    /// The name and details of each violated invariant.
    pub violations: Vec<(&'static str, String)>,
    /// A hash of all events, which differs if two runs diverge.
    pub trace: u64,
    /// The number of acknowledged samples.
    pub acked: usize,
    /// The number of distinct blocks seen in the catalog.
    pub blocks: usize,
    /// The number of checked reads.
    pub reads: u64,
    /// How often each kind of fault or other counted event happened.
    pub faults: Vec<(&'static str, u64)>,
}

/// Starts a cluster without faults.
async fn healthy_cluster(seed: u64) -> Arc<world::World> {
    rng::seed_thread(seed);
    let world = world::World::new(Options { seed, seconds: 0, planted: None, print: false });
    world.start_cluster().await;
    world.heal();
    world
}

/// Checks that rules resume after a shard had no quorum for five minutes, and that no alert resolves in Alertmanager
/// meanwhile. Requires a single-threaded runtime with paused time.
pub async fn without_a_shard(seed: u64) -> SimOutcome {
    let world = healthy_cluster(seed).await;
    let mut clients = rules::clients(&world);
    let started_at = Instant::now();
    while world.alertmanagers.firing(&world).is_empty() && started_at.elapsed() < OUTAGE {
        tokio::time::sleep(DRAIN_TIME).await;
    }
    let shard = world.groups().into_iter().find(|group| shard_of_group(*group).is_some());
    world.network.isolate(shard);
    tokio::time::sleep(DRAIN_TIME).await;
    let firing = world.alertmanagers.firing(&world);
    if firing.is_empty() {
        world.record_violation("alertmanagers_are_notified", "no alert fires, so the test proves nothing".into());
    }
    tokio::time::sleep(OUTAGE).await;
    for replica in (1..=world::NODES).filter_map(|id| world.process(id)?.host.group(shard?)) {
        if let Ok(Ok(index)) = tokio::time::timeout(DRAIN_TIME, replica.read_index()).await {
            world.record_violation("shard_is_unavailable", format!("the shard returned read index {index}"));
        }
    }
    let still_firing = world.alertmanagers.firing(&world);
    if !firing.is_subset(&still_firing) {
        world.record_violation(
            "alertmanagers_are_notified",
            format!("{firing:?} fired, but Alertmanagers have only {still_firing:?}"),
        );
    }
    world.network.isolate(None);
    clients.extend(workload::start(&world));
    invariants::liveness::check(&world).await;
    finish(&world, clients).await
}

/// Checks that the cluster serves clients while meta's replicas cannot reach each other. Requires a single-threaded
/// runtime with paused time.
pub async fn without_meta(seed: u64) -> SimOutcome {
    let world = healthy_cluster(seed).await;
    let mut clients = workload::start(&world);
    clients.extend(rules::clients(&world));
    invariants::liveness::check(&world).await;
    world.network.isolate(Some(META));
    tokio::time::sleep(Duration::from_secs(30)).await;
    if let Some(process) = world.process(1)
        && process.meta.barrier().await.is_ok()
    {
        world.record_violation("meta_is_unavailable", "meta still serves reads".into());
    }
    let reads = world.outcome().reads;
    invariants::liveness::check(&world).await;
    if world.outcome().reads == reads {
        world.record_violation("liveness", "no read succeeds while meta is unavailable".into());
    }
    world.network.isolate(None);
    finish(&world, clients).await
}

/// Returns the peak size in bytes of a table with two hours of retention, catalog included, for each of `days` days.
/// Requires a single-threaded runtime with paused time.
pub async fn peak_table_sizes(days: usize) -> (SimOutcome, Vec<u64>) {
    let seed = (1..).find(|seed| expiring::is_enabled(*seed) && !world::has_compared_clocks(*seed));
    let seed = seed.unwrap_or_default();
    rng::seed_thread(seed);
    let world = world::World::new(Options { seed, seconds: 0, planted: None, print: false });
    // A node that crashed during the start could return with another retention, and nothing would expire.
    world.heal();
    world.start_cluster().await;
    let client = tokio::spawn(expiring::run(world.clone()));
    let (started_ms, mut peaks) = (world.now_ms(), vec![0; days]);
    while let Some(peak) = peaks.get_mut(((world.now_ms() - started_ms) / 86_400_000) as usize) {
        *peak = expiring::size(&world).await.max(*peak);
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    (finish(&world, vec![client]).await, peaks)
}

/// Stops the clients and runs the final checks.
async fn finish(world: &Arc<world::World>, tasks: Vec<JoinHandle<()>>) -> SimOutcome {
    world.stop();
    for task in tasks {
        // A task that panicked has already printed its message.
        drop(task.await);
    }
    invariants::run_final_checks(world).await;
    world.outcome()
}

/// Runs one seed. Requires a single-threaded runtime with paused time.
pub async fn run(options: Options) -> SimOutcome {
    rng::seed_thread(options.seed);
    let world = world::World::new(options);
    world.start_cluster().await;
    // A planted mistake needs many events to show.
    let drawn = if options.planted.is_some() { Conditions::FAST } else { Conditions::of_seed(options.seed) };
    match drawn.overridden() {
        Ok(conditions) => world.set_conditions(conditions),
        Err(reason) => world.record_violation("conditions_are_valid", reason),
    }
    let mut tasks = workload::start(&world);
    tasks.push(tokio::spawn(operator::run(world.clone())));
    tasks.push(tokio::spawn(operator::reshard(world.clone())));
    tasks.push(tokio::spawn(faults::idle_periods(world.clone())));
    tasks.extend(rules::clients(&world));
    if world.compares_clocks && options.planted.is_none() {
        tasks.push(tokio::spawn(pairs::run(world.clone())));
    }
    if world.has_expiring_client {
        tasks.push(tokio::spawn(expiring::run(world.clone())));
    }
    let has_deletes = deleting::is_enabled(options.seed);
    if has_deletes || world.planted(Planted::DeleteSkipsHeads) {
        tasks.push(tokio::spawn(deleting::run(world.clone())));
    }
    faults::run(&world, Duration::from_secs(options.seconds)).await;
    world.heal();
    if !world.compares_clocks {
        // Unlike real nodes, these run no prober, so their deadlines cannot follow the conditions.
        world.set_conditions(Conditions::FAST);
    }
    tokio::join!(invariants::liveness::check(&world), invariants::liveness::check_reads(&world));
    // No slow cluster keeps up with rules that are due every second.
    world.set_conditions(Conditions::FAST);
    finish(&world, tasks).await
}
