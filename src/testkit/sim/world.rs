//! Everything there is in a simulation: nodes, the network, the clients' history, what was broken.
//!
//! *Invariants:* everything random is drawn in the order of events, from the seed.
//!
//! *Not here:* what happens to it (`faults`), what must hold (`invariants`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::bucket::SimBucket;
use super::clock::SimClock;
use super::expiring;
use super::founding;
use super::history::History;
use super::invariants::{
    Decisions, EqualHeads, Flushed, Leaders, Promises, SERIES_LIMIT, limited_tenant, settled_stays,
};
use super::network::{CALM, Network, Weather};
use super::node::{Node, Running};
use super::rules::{self, Receivers};
use super::trace::Trace;
use super::workload::{OUT_OF_ORDER, dir, tenant};
use super::{Options, Outcome, Planted};
use crate::config::{ByteSize, Config, Limits, LiveConfig};
use crate::env::{Clock, Rng, SeededRng};
use crate::ingest::ingester::Shard;
use crate::meta::{self, shard_group};
use crate::model::{Epoch, ShardId};
use crate::raft::{Group, GroupId};
use crate::store::{TableSnapshot, Tables};

/// Nodes, and how many of them have a replica of every group at first.
pub(super) const NODES: u64 = 5;
pub(super) const REPLICAS: u64 = 3;
/// Shards of the first epoch.
pub(super) const GROUPS: u32 = 2;
pub(super) const EPOCH: Epoch = Epoch(1);
/// So many clocks are a little wrong from the start, by up to this, milliseconds: most are right.
const SKEWED: usize = NODES as usize / 2;
const SKEW_MS: u64 = 4_000;
/// Clients that write; each has a series.
pub(super) const CLIENTS: u64 = 6;

/// Longest time of a disk's operation, microseconds, unless it is slow.
pub(super) const DISK_US: u64 = 400;

/// The simulation.
pub(super) struct World {
    pub(super) options: Options,
    pub(super) trace: Trace,
    pub(super) network: Network,
    pub(super) nodes: BTreeMap<u64, Node>,
    pub(super) bucket: SimBucket,
    /// The tables, read where nothing fails.
    tables: Tables,
    /// Settings of all nodes.
    pub(super) config: LiveConfig,
    /// Whether nodes compare their clocks; then time passes on the wall as it does elsewhere.
    pub(super) compares_clocks: bool,
    /// Whether samples of a tenant expire.
    pub(super) has_expiring: bool,
    /// A clock that is never wrong.
    clock: SimClock,
    pub(super) history: Mutex<History>,
    pub(super) leaders: Mutex<Leaders>,
    pub(super) promises: Mutex<Promises>,
    pub(super) heads: Mutex<EqualHeads>,
    pub(super) flushed: Mutex<Flushed>,
    pub(super) settled: Mutex<settled_stays::Said>,
    pub(super) decisions: Mutex<Decisions>,
    /// Who is told of alerts.
    pub(super) receivers: Receivers,
    /// Of a thousand moments that are worth a crash.
    pub(super) aim: u64,
    pub(super) calm: AtomicBool,
    stopped: AtomicBool,
    reads: AtomicU64,
    /// When each client was last answered by each node.
    pub(super) answered: Mutex<BTreeMap<(u64, u64), Instant>>,
    faults: Mutex<BTreeMap<&'static str, u64>>,
    violations: Mutex<Vec<(&'static str, String)>>,
    /// Until then no client asks for anything.
    pub(super) lull: Mutex<Instant>,
    /// For whoever draws in the order of events.
    pub(super) rng: SeededRng,
    /// Says when processes stand still.
    pub(super) pauses: SeededRng,
}

/// The groups of the first epoch's shards.
pub(super) fn first_groups() -> impl Iterator<Item = GroupId> {
    (0..GROUPS).map(|shard| shard_group(EPOCH, ShardId(shard)))
}

/// Whether the clocks of a seed are those of real nodes.
pub(super) fn has_compared_clocks(seed: u64) -> bool {
    SeededRng::new(seed ^ 0xC10C).below(3) == 0
}

fn config(seed: u64, compares_clocks: bool, has_expiring: bool) -> Config {
    let mut config = Config { replace_after: Duration::from_secs(8), ..Config::default() };
    config.write.timeout = Duration::from_secs(5);
    config.alerting = rules::alerting();
    // Silent groups hide what their clocks bring about, so only some seeds have them.
    let silent = SeededRng::new(seed ^ 0x511E47).below(3) == 0;
    config.raft.quiesce_after = if silent { Duration::from_secs(1) } else { Duration::ZERO };
    config.flush.check_interval = Duration::from_millis(500);
    config.flush.late_interval = Duration::ZERO;
    config.compaction.check_interval = Duration::from_secs(2);
    config.query.threads = 1;
    config.query.results_cache_bytes = ByteSize(0);
    config.store.cache_memory_bytes = ByteSize::mib(4);
    config.limits.out_of_order_time_window = OUT_OF_ORDER;
    if !compares_clocks {
        // They are wrong by more than the default.
        config.limits.creation_grace_period = Duration::from_secs(24 * 3600);
    }
    let limited = Limits { max_global_series_per_user: SERIES_LIMIT, ..config.limits.clone() };
    config.overrides.insert(limited_tenant(), limited);
    let expiring = has_expiring.then(|| expiring::limits(&config.limits)).flatten();
    config.overrides.extend(expiring);
    config
}

impl World {
    pub(super) fn new(options: Options) -> Arc<Self> {
        let rng = SeededRng::new(options.seed ^ 0x5EED);
        let network = Network::new(rng.next_u64());
        let slowness = if rng.below(3) == 0 { 20_000 } else { DISK_US };
        let breaks_rules = options.planted.is_some_and(Planted::is_about_rules);
        let expires_early = options.planted == Some(Planted::ExpiredByOneClock);
        let compares_clocks = (has_compared_clocks(options.seed) && !expires_early) || breaks_rules;
        let has_expiring = expiring::is_in(options.seed) || expires_early;
        let clock = || SimClock::new(compares_clocks);
        let nodes: BTreeMap<u64, Node> =
            (1..=NODES).map(|id| (id, Node::new(rng.next_u64(), slowness, clock()))).collect();
        if compares_clocks {
            let skews = SeededRng::new(options.seed ^ 0x5CE3);
            let skew = |node: &Node| node.clock.skew(skews.below(2 * SKEW_MS) as i64 - SKEW_MS as i64);
            nodes.values().take(SKEWED).for_each(skew);
        }
        if expires_early {
            nodes.values().for_each(|node| node.clock.skew(expiring::AHEAD_MS));
        }
        let aim = [0, 2, 20][rng.below(3) as usize].max(if breaks_rules { 20 } else { 0 });
        let bucket = SimBucket::new();
        let tables = bucket.tables();
        Arc::new(Self {
            options,
            trace: Trace::new(options.print),
            network,
            nodes,
            bucket,
            tables,
            config: config(options.seed, compares_clocks, has_expiring).into(),
            compares_clocks,
            has_expiring,
            clock: clock(),
            history: Mutex::default(),
            leaders: Mutex::default(),
            promises: Mutex::default(),
            heads: Mutex::default(),
            flushed: Mutex::default(),
            settled: Mutex::default(),
            decisions: Mutex::default(),
            receivers: Receivers::default(),
            aim,
            calm: AtomicBool::new(false),
            stopped: AtomicBool::new(false),
            reads: AtomicU64::new(0),
            answered: Mutex::default(),
            faults: Mutex::default(),
            violations: Mutex::default(),
            lull: Mutex::new(Instant::now()),
            rng,
            pauses: SeededRng::new(options.seed ^ 0x9A05E),
        })
    }

    /// Starts all nodes and makes them a cluster.
    pub(super) async fn begin(self: &Arc<Self>) {
        for id in 1..=NODES {
            self.start(id).await;
        }
        founding::found(self).await;
    }

    /// Ends all faults; what is down comes back by itself.
    pub(super) fn heal(&self) {
        self.trace.event(|| "all faults end".into());
        self.calm.store(true, Ordering::Relaxed);
        self.network.heal();
        self.network.set_weather(CALM);
        self.bucket.heal();
        self.receivers.heal();
        self.nodes.values().for_each(Node::heal);
    }

    pub(super) fn weather(&self, weather: Weather) {
        self.network.set_weather(weather);
    }

    pub(super) fn is_calm(&self) -> bool {
        self.calm.load(Ordering::Relaxed)
    }

    pub(super) fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }

    pub(super) fn planted(&self, what: Planted) -> bool {
        self.options.planted == Some(what)
    }

    /// Whether there are rules: not where an hour passes in a second, nor among nodes of a release that knows none.
    pub(super) fn has_rules(&self) -> bool {
        self.compares_clocks && !self.planted(Planted::JudgedByShards)
    }

    /// Waits while no client asks for anything.
    pub(super) async fn lull(&self) {
        let until = *self.lull.lock();
        if !self.is_calm() {
            tokio::time::sleep_until(until).await;
        }
    }

    /// An invariant does not hold.
    pub(super) fn violated(&self, invariant: &'static str, how: String) {
        self.trace.event(|| format!("VIOLATION {invariant}: {how}"));
        self.violations.lock().push((invariant, how));
    }

    /// Something worth counting happened.
    pub(super) fn count(&self, what: &'static str) {
        *self.faults.lock().entry(what).or_default() += 1;
    }

    pub(super) fn count_read(&self) {
        self.reads.fetch_add(1, Ordering::Relaxed);
    }

    /// What runs on a node.
    pub(super) fn running(&self, node: u64) -> Option<Running> {
        self.nodes.get(&node)?.running.lock().clone()
    }

    /// A node's replica of a shard.
    pub(super) fn shard(&self, node: u64, group: GroupId) -> Option<Arc<Shard>> {
        self.running(node)?.shards.get(group)
    }

    /// A node whose replica of a shard believes it leads.
    pub(super) fn leader(&self, group: GroupId) -> Option<(u64, Arc<Shard>)> {
        (1..=NODES).find_map(|id| Some((id, self.shard(id, group).filter(|shard| shard.group.is_leader())?)))
    }

    /// The replicas of a group, of meta too, that believe they lead.
    pub(super) fn led(&self, group: GroupId) -> Option<(u64, Group)> {
        let led = |id| Some((id, self.running(id)?.host.group(group).filter(Group::is_leader)?));
        (1..=NODES).find_map(led)
    }

    /// The newest state of meta that any node knows.
    pub(super) fn decided(&self) -> Arc<meta::State> {
        let known = (1..=NODES).filter_map(|id| Some(self.running(id)?.meta.views.current()));
        known.max_by_key(|state| state.applied).unwrap_or_default()
    }

    /// The groups of all shards there are.
    pub(super) fn groups(&self) -> Vec<GroupId> {
        self.decided().groups.keys().copied().filter(|group| group.shard().is_some()).collect()
    }

    /// The clients' table as it is decided; `None` while it has no version.
    pub(super) async fn table(&self) -> Option<Arc<TableSnapshot>> {
        let table = self.decided().tables.get(&tenant()).cloned()?;
        let read = self.tables.at(&dir(), Some(table.version?), |version| table.pending_at(version)).await;
        read.map_err(|e| self.violated("catalog_and_heads_cover_once", e.to_string())).ok()
    }

    /// The clients' table as the bucket alone shows it.
    pub(super) async fn table_in_bucket(&self) -> Option<Arc<TableSnapshot>> {
        let read = self.bucket.tables().latest(&dir()).await;
        read.map_err(|e| self.violated("catalog_and_heads_cover_once", e.to_string())).ok()
    }

    /// The time on the wall, milliseconds.
    pub(super) fn now_ms(&self) -> i64 {
        self.clock.now_ms()
    }

    /// A time up to `most`.
    pub(super) fn draw(&self, most: Duration) -> Duration {
        Duration::from_micros(self.rng.below(most.as_micros() as u64 + 1))
    }

    pub(super) fn outcome(&self) -> Outcome {
        Outcome {
            violations: self.violations.lock().clone(),
            trace: self.trace.digest(),
            acked: self.history.lock().count(),
            blocks: self.flushed.lock().count(),
            reads: self.reads.load(Ordering::Relaxed),
            faults: self.faults.lock().iter().map(|(what, n)| (*what, *n)).collect(),
        }
    }
}
