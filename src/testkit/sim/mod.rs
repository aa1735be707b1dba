//! A cluster in one process, from a seed: nodes built of their real parts (meta, shards, flushes, compactions, queries), on
//! disks, clocks, a network and a bucket that are simulated.
//!
//! *Invariants:* one seed per process, on a tokio runtime of one thread whose time is paused: then equal seeds give equal
//! traces. Nothing of a node that crashed has an effect on anything outside of it: its disk and its bucket refuse, its messages are lost.
//!
//! *Not here:* connections, HTTP, threads and the evaluation of PromQL on them; the runner of many seeds (`tests/simulate.rs`).

mod bucket;
mod clock;
mod disk;
mod expiring;
mod faults;
mod founding;
mod history;
mod imports;
mod invariants;
mod network;
mod node;
mod operator;
mod planted;
mod rules;
mod trace;
mod workload;
mod world;

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::env::rng;
use crate::meta::{META, shard_of_group};

/// For what nodes were about to say when something was taken from them.
const IN_FLIGHT: Duration = Duration::from_secs(10);
/// How long a shard is away.
const OUTAGE: Duration = Duration::from_secs(300);

/// A mistake made on purpose, which an invariant must notice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Planted {
    /// The log says that entries are durable before they are.
    AckBeforeSync,
    /// Reads do not ask for a read index.
    SkippedReadIndex,
    /// Votes are not synced by themselves.
    VoteNotSynced,
    /// The catalog names files before they are in the bucket.
    CommitBeforeUpload,
    /// A new leader flushes again, as another transaction, what the one before it may have flushed.
    DuplicateFlush,
    /// Each shard judges by itself which samples are late.
    JudgedByShards,
    /// Results of rules are written before they are decided.
    WrittenBeforeDecided,
    /// A new owner of rules does not write the last decision again.
    NotWrittenAgain,
    /// Owners of rules evaluate when their own clock says so.
    SlotsByOwnClock,
    /// A rule ends a series that another one of its group gives.
    LivingSeriesEnded,
    /// Samples expire by the clock of one node.
    ExpiredByOneClock,
}

impl Planted {
    /// All of them, by name.
    pub const ALL: [(&str, Self); 11] = [
        ("ack-before-sync", Self::AckBeforeSync),
        ("skipped-read-index", Self::SkippedReadIndex),
        ("vote-not-synced", Self::VoteNotSynced),
        ("commit-before-upload", Self::CommitBeforeUpload),
        ("duplicate-flush", Self::DuplicateFlush),
        ("judged-by-shards", Self::JudgedByShards),
        ("written-before-decided", Self::WrittenBeforeDecided),
        ("not-written-again", Self::NotWrittenAgain),
        ("slots-by-own-clock", Self::SlotsByOwnClock),
        ("living-series-ended", Self::LivingSeriesEnded),
        ("expired-by-one-clock", Self::ExpiredByOneClock),
    ];

    /// Whether a cluster must have rules to notice it.
    fn is_about_rules(self) -> bool {
        use Planted::{LivingSeriesEnded, NotWrittenAgain, SlotsByOwnClock, WrittenBeforeDecided};
        matches!(self, LivingSeriesEnded | NotWrittenAgain | SlotsByOwnClock | WrittenBeforeDecided)
    }
}

/// What to simulate.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Decides everything.
    pub seed: u64,
    /// How long faults go on, in simulated seconds; healing comes after that.
    pub seconds: u64,
    /// A mistake to make.
    pub planted: Option<Planted>,
    /// Prints what happens.
    pub print: bool,
}

/// What came of it.
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    /// What was broken: the invariant's name and the circumstances.
    pub violations: Vec<(&'static str, String)>,
    /// Differs when anything went another way.
    pub trace: u64,
    /// Samples acknowledged.
    pub acked: usize,
    /// Blocks in the catalog, at any time.
    pub blocks: usize,
    /// Reads checked.
    pub reads: u64,
    /// How often each kind of fault happened.
    pub faults: Vec<(&'static str, u64)>,
}

/// A cluster without faults.
async fn calm(seed: u64) -> Arc<world::World> {
    rng::fix(seed);
    let world = world::World::new(Options { seed, seconds: 0, planted: None, print: false });
    world.begin().await;
    world.heal();
    world
}

/// Has the rules of a cluster go on after one of its shards had no majority for five minutes. Until then Alertmanagers take no alert
/// for resolved. The runtime must be of one thread, its time paused.
pub async fn without_a_shard(seed: u64) -> Outcome {
    let world = calm(seed).await;
    let mut clients = rules::clients(&world);
    let began = Instant::now();
    while world.receivers.firing(&world).is_empty() && began.elapsed() < OUTAGE {
        tokio::time::sleep(IN_FLIGHT).await;
    }
    let shard = world.groups().into_iter().find(|group| shard_of_group(*group).is_some());
    world.network.silence(shard);
    tokio::time::sleep(IN_FLIGHT).await;
    let firing = world.receivers.firing(&world);
    if firing.is_empty() {
        world.violated("told", "no alert fires, so nothing is shown".into());
    }
    tokio::time::sleep(OUTAGE).await;
    for replica in (1..=world::NODES).filter_map(|id| world.running(id)?.host.group(shard?)) {
        if let Ok(Ok(index)) = tokio::time::timeout(IN_FLIGHT, replica.read_index()).await {
            world.violated("shard_is_away", format!("it answers with {index}"));
        }
    }
    let known = world.receivers.firing(&world);
    if !firing.is_subset(&known) {
        world.violated("told", format!("{firing:?} fired, and Alertmanagers know of {known:?} only"));
    }
    world.network.silence(None);
    clients.extend(workload::start(&world));
    invariants::liveness::check(&world).await;
    end(&world, clients).await
}

/// Has a cluster serve clients while no replica of meta hears of another. The runtime must be of one thread, its time paused.
pub async fn without_meta(seed: u64) -> Outcome {
    let world = calm(seed).await;
    let mut clients = workload::start(&world);
    clients.extend(rules::clients(&world));
    invariants::liveness::check(&world).await;
    world.network.silence(Some(META));
    tokio::time::sleep(Duration::from_secs(30)).await;
    if let Some(running) = world.running(1)
        && running.meta.barrier().await.is_ok()
    {
        world.violated("meta_is_away", "it answers".into());
    }
    let reads = world.outcome().reads;
    invariants::liveness::check(&world).await;
    if world.outcome().reads == reads {
        world.violated("liveness", "no read is answered while meta is away".into());
    }
    world.network.silence(None);
    end(&world, clients).await
}

/// How much of the bucket a tenant takes at most, bytes, on the third day and on the fifth. Its samples are kept for two hours, or for
/// good. The runtime must be of one thread, its time paused.
pub async fn sizes_over_days(expires: bool) -> (Outcome, [u64; 2]) {
    let seed = (1..).find(|seed| expiring::is_in(*seed) == expires && !world::has_compared_clocks(*seed));
    let world = calm(seed.unwrap_or_default()).await;
    let client = tokio::spawn(expiring::run(world.clone()));
    let mut sizes = [0; 2];
    let began = world.now_ms();
    loop {
        tokio::time::sleep(Duration::from_millis(250)).await;
        let day = (world.now_ms() - began) / 86_400_000;
        match (day, expiring::size(&world).await) {
            (5.., _) => return (end(&world, vec![client]).await, sizes),
            (2, size) => sizes[0] = size.max(sizes[0]),
            (4, size) => sizes[1] = size.max(sizes[1]),
            _ => {}
        }
    }
}

/// Ends what goes on, and looks at what is left.
async fn end(world: &Arc<world::World>, tasks: Vec<JoinHandle<()>>) -> Outcome {
    world.stop();
    for task in tasks {
        // One that panicked has said why.
        drop(task.await);
    }
    invariants::at_the_end(world).await;
    world.outcome()
}

/// Runs one seed. The runtime must be of one thread, its time paused.
pub async fn run(options: Options) -> Outcome {
    rng::fix(options.seed);
    let world = world::World::new(options);
    world.begin().await;
    let mut tasks = workload::start(&world);
    tasks.push(tokio::spawn(operator::run(world.clone())));
    tasks.push(tokio::spawn(operator::reshard(world.clone())));
    tasks.push(tokio::spawn(faults::lulls(world.clone())));
    tasks.extend(rules::clients(&world));
    if world.has_expiring {
        tasks.push(tokio::spawn(expiring::run(world.clone())));
    }
    faults::run(&world, Duration::from_secs(options.seconds)).await;
    world.heal();
    invariants::liveness::check(&world).await;
    end(&world, tasks).await
}
