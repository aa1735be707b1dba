//! The state of a simulation: nodes, network, the record of client operations, and violations.
//!
//! *Invariants:* all randomness derives from the seed and is drawn in event order.
//!
//! *Not here:* fault injection (`faults`), the checks (`invariants`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::bootstrap;
use super::bucket::SimBucket;
use super::clock::SimClock;
use super::conditions::Conditions;
use super::expiring;
use super::history::History;
use super::invariants::{
    Decisions, EqualHeads, FlushedBlocks, Leaders, Promises, SERIES_LIMIT, limited_tenant, settled_reads_repeat,
};
use super::network::{HEALTHY_LINKS, LinkQuality, Network};
use super::node::{SimNode, SimProcess, StartMore};
use super::pairs;
use super::rules::{self, SimAlertmanagers};
use super::trace::Trace;
use super::workload::{OUT_OF_ORDER, dir, tenant};
use super::{Options, Planted, SimOutcome};
use metrolith_catalog::meta::{self, shard_group};
use metrolith_catalog::store::{TableSnapshot, Tables};
use metrolith_config::{ByteSize, Config, Limits, LiveConfig};
use metrolith_env::{Clock, Rng, SeededRng};
use metrolith_ingest::shard::ingester::Shard;
use metrolith_model::{Epoch, ShardId};
use metrolith_raft::{Group, GroupId};

pub(super) const NODES: u64 = 5;
/// The initial number of replicas per shard.
pub(super) const REPLICAS: u64 = 3;
/// Shards of the first epoch.
pub(super) const INITIAL_SHARDS: u32 = 2;
pub(super) const EPOCH: Epoch = Epoch(1);
/// This many clocks, a minority, start with a skew of up to `SKEW_MS` milliseconds.
const SKEWED_CLOCKS: usize = NODES as usize / 2;
const SKEW_MS: u64 = 4_000;
/// The number of writing clients, each with one series.
pub(super) const CLIENTS: u64 = 6;

/// The latency scale of a healthy disk, in microseconds.
pub(super) const DISK_LATENCY_US: u64 = 400;

pub(super) struct World {
    pub(super) options: Options,
    pub(super) trace: Trace,
    pub(super) network: Network,
    pub(super) nodes: BTreeMap<u64, SimNode>,
    /// Shards of the first epoch.
    pub(super) shards: u32,
    /// Nodes are assigned to so many zones in turn; with 0 they have none.
    pub(super) zones: u64,
    pub(super) bucket: SimBucket,
    /// Fault-free access to the tables.
    tables: Tables,
    /// Settings of all nodes, except those that [`World::config_of`] gives a wrong file.
    pub(super) config: LiveConfig,
    /// Whether nodes compare their clocks; if so, the wall clock runs at normal speed.
    pub(super) compares_clocks: bool,
    /// Whether the client with a short retention runs (`expiring`).
    pub(super) has_expiring_client: bool,
    pub(super) start_more: Option<StartMore>,
    pub(super) cluster: meta::ClusterId,
    /// Whether nodes write the archive, and check the owner marker.
    pub(super) has_archive: bool,
    /// The reference clock, without skew.
    pub(super) clock: SimClock,
    /// The record of the clients' writes and reads (not history in the sense of old samples).
    pub(super) history: Mutex<History>,
    /// The leader seen in each term of each group.
    pub(super) leaders: Mutex<Leaders>,
    /// The highest vote that each replica has cast.
    pub(super) promises: Mutex<Promises>,
    /// Digests of the heads by log index, for comparing a shard's replicas.
    pub(super) heads: Mutex<EqualHeads>,
    /// The blocks seen in the catalog.
    pub(super) flushed: Mutex<FlushedBlocks>,
    /// Earlier reads of settled time ranges, which later reads must repeat.
    pub(super) settled: Mutex<settled_reads_repeat::SettledReads>,
    pub(super) decisions: Mutex<Decisions>,
    pub(super) alertmanagers: SimAlertmanagers,
    /// The chance per thousand that `faults::maybe_crash` crashes a node, multiplied by the weight that the caller
    /// passes. The chance of a process pause also depends on it.
    pub(super) crash_rate: u64,
    pub(super) healed: AtomicBool,
    stopped: AtomicBool,
    reads: AtomicU64,
    /// The time of the last acknowledgement, by client and node.
    pub(super) last_acked: Mutex<BTreeMap<(u64, u64), Instant>>,
    /// How often each fault or other counted event happened.
    faults: Mutex<BTreeMap<&'static str, u64>>,
    violations: Mutex<Vec<(&'static str, String)>>,
    /// Clients are idle until this time.
    pub(super) idle_period: Mutex<Instant>,
    /// The shared generator, drawn from in event order.
    pub(super) rng: SeededRng,
    /// The generator for process pauses.
    pub(super) pause_rng: SeededRng,
}

/// The groups of the first epoch's shards.
pub(super) fn initial_groups() -> impl Iterator<Item = GroupId> {
    (0..INITIAL_SHARDS).map(|shard| shard_group(EPOCH, ShardId(shard)))
}

/// Whether a seed's clocks run at normal speed and are compared, as on real nodes.
pub(super) fn has_compared_clocks(seed: u64) -> bool {
    SeededRng::new(seed ^ 0xC10C).below(3) == 0
}

fn config(seed: u64, compares_clocks: bool, has_expiring_client: bool) -> Config {
    let mut config = Config { replace_after: Duration::from_secs(8), ..Config::default() };
    config.write.timeout = Duration::from_secs(5);
    config.alerting = rules::alerting();
    // Quiescing hides timer-driven behaviour, so only some seeds enable it.
    let quiesces = SeededRng::new(seed ^ 0x511E47).below(3) == 0;
    config.raft.quiesce_after = if quiesces { Duration::from_secs(1) } else { Duration::ZERO };
    config.flush.check_interval = Duration::from_millis(500);
    config.flush.late_interval = Duration::ZERO;
    config.compaction.check_interval = Duration::from_secs(2);
    let jobs = SeededRng::new(seed ^ 0x10B5);
    config.compaction.concurrency = 1 + jobs.below(3) as usize;
    if jobs.below(2) == 0 {
        config.compaction.part_series = 2;
    }
    config.store.gc_interval = Duration::from_secs(5);
    config.query.threads = 1;
    config.query.results_cache_bytes = ByteSize(0);
    config.store.cache_memory_bytes = ByteSize::mib(4);
    config.limits.out_of_order_time_window = OUT_OF_ORDER;
    if !compares_clocks {
        // Simulated clock skew exceeds the default grace period, so valid samples would be rejected as too new.
        config.limits.creation_grace_period = Duration::from_secs(24 * 3600);
    }
    let limited = Limits { max_global_series_per_user: SERIES_LIMIT, ..config.limits.clone() };
    config.overrides.insert(limited_tenant(), limited);
    config.overrides.insert(pairs::tenant(), Limits { accept_ha_samples: true, ..config.limits.clone() });
    let expiring = has_expiring_client.then(|| expiring::limits(&config.limits)).flatten();
    config.overrides.extend(expiring);
    config
}

impl World {
    pub(super) fn new(options: Options) -> Arc<Self> {
        let rng = SeededRng::new(options.seed ^ 0x5EED);
        let network = Network::new(rng.next_u64());
        let disk_latency_us = if rng.below(3) == 0 { 20_000 } else { DISK_LATENCY_US };
        let breaks_rules = options.planted.is_some_and(Planted::requires_rules);
        let expires_early = options.planted == Some(Planted::ExpiredByOneClock);
        let compares_clocks = (has_compared_clocks(options.seed) && !expires_early) || breaks_rules;
        let has_expiring_client = expiring::is_enabled(options.seed) || expires_early;
        let clock = || SimClock::new(compares_clocks);
        let nodes: BTreeMap<u64, SimNode> =
            (1..=NODES).map(|id| (id, SimNode::new(rng.next_u64(), disk_latency_us, clock()))).collect();
        if compares_clocks {
            let skews = SeededRng::new(options.seed ^ 0x5CE3);
            let apply_skew = |node: &SimNode| node.clock.set_skew(skews.below(2 * SKEW_MS) as i64 - SKEW_MS as i64);
            if options.planted == Some(Planted::SlotsByOwnClock) {
                // This mistake shows only if the clock of a rule group's owner is ahead.
                let skewed = nodes.values().cycle().skip((options.seed % NODES) as usize).take(SKEWED_CLOCKS);
                skewed.for_each(|node| node.clock.set_skew(SKEW_MS as i64));
            } else {
                nodes.values().take(SKEWED_CLOCKS).for_each(apply_skew);
            }
        }
        if expires_early {
            nodes.values().for_each(|node| node.clock.set_skew(expiring::PLANTED_SKEW_MS));
        }
        let crash_rate = [0, 2, 20][rng.below(3) as usize].max(if breaks_rules { 20 } else { 0 });
        let bucket = SimBucket::new();
        let tables = bucket.tables();
        Arc::new(Self {
            options,
            trace: Trace::new(options.print),
            network,
            nodes,
            shards: INITIAL_SHARDS,
            zones: 0,
            bucket,
            tables,
            config: config(options.seed, compares_clocks, has_expiring_client).into(),
            compares_clocks,
            has_expiring_client,
            start_more: None,
            cluster: bootstrap::CLUSTER,
            has_archive: false,
            clock: clock(),
            history: Mutex::default(),
            leaders: Mutex::default(),
            promises: Mutex::default(),
            heads: Mutex::default(),
            flushed: Mutex::default(),
            settled: Mutex::default(),
            decisions: Mutex::default(),
            alertmanagers: SimAlertmanagers::default(),
            crash_rate,
            healed: AtomicBool::new(false),
            stopped: AtomicBool::new(false),
            reads: AtomicU64::new(0),
            last_acked: Mutex::default(),
            faults: Mutex::default(),
            violations: Mutex::default(),
            idle_period: Mutex::new(Instant::now()),
            rng,
            pause_rng: SeededRng::new(options.seed ^ 0x9A05E),
        })
    }

    /// Starts all nodes and bootstraps the cluster.
    pub(super) async fn start_cluster(self: &Arc<Self>) {
        for id in self.nodes.keys() {
            self.start(*id).await;
        }
        bootstrap::bootstrap(self).await;
    }

    /// Whether the cluster has more nodes than faults and invariants know of.
    pub(super) fn is_large(&self) -> bool {
        self.nodes.len() as u64 > NODES
    }

    /// Ends the fault phase. Crashed nodes restart by themselves.
    pub(super) fn heal(&self) {
        self.trace.event(|| "all faults end".into());
        self.healed.store(true, Ordering::Relaxed);
        self.network.heal();
        self.network.set_quality(HEALTHY_LINKS);
        self.bucket.heal();
        self.alertmanagers.heal();
        self.nodes.values().for_each(SimNode::heal);
    }

    pub(super) fn set_conditions(&self, conditions: Conditions) {
        self.trace.event(|| format!("{conditions:?}"));
        self.network.set_conditions(conditions);
        self.nodes.values().for_each(|node| node.fsync_ms.store(conditions.fsync_ms, Ordering::Relaxed));
    }

    pub(super) fn set_link_quality(&self, quality: LinkQuality) {
        self.network.set_quality(quality);
    }

    pub(super) fn is_healed(&self) -> bool {
        self.healed.load(Ordering::Relaxed)
    }

    pub(super) fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }

    pub(super) fn planted(&self, mistake: Planted) -> bool {
        self.options.planted == Some(mistake)
    }

    /// Whether rules run. They need clocks at normal speed.
    pub(super) fn has_rules(&self) -> bool {
        self.compares_clocks
    }

    /// Waits for the clients' idle period to end.
    pub(super) async fn wait_while_idle(&self) {
        let until = *self.idle_period.lock();
        if !self.is_healed() {
            tokio::time::sleep_until(until).await;
        }
    }

    /// Records an invariant violation.
    pub(super) fn record_violation(&self, invariant: &'static str, details: String) {
        self.trace.event(|| format!("VIOLATION {invariant}: {details}"));
        self.violations.lock().push((invariant, details));
    }

    /// Increments the counter for an event.
    pub(super) fn count(&self, event: &'static str) {
        *self.faults.lock().entry(event).or_default() += 1;
    }

    pub(super) fn counted(&self, event: &str) -> u64 {
        self.faults.lock().get(event).copied().unwrap_or(0)
    }

    pub(super) fn count_read(&self) {
        self.reads.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a node's process, or `None` if it is down.
    pub(super) fn process(&self, node: u64) -> Option<SimProcess> {
        self.nodes.get(&node)?.process.lock().clone()
    }

    /// A node's replica of a shard.
    pub(super) fn shard(&self, node: u64, group: GroupId) -> Option<Arc<Shard>> {
        self.process(node)?.shards.get(group)
    }

    /// Returns a node whose replica of a shard is in the leader state, possibly deposed.
    pub(super) fn leader(&self, group: GroupId) -> Option<(u64, Arc<Shard>)> {
        (1..=NODES).find_map(|id| Some((id, self.shard(id, group).filter(|shard| shard.group.is_leader())?)))
    }

    /// Like `leader`, for any group including meta.
    pub(super) fn group_leader(&self, group: GroupId) -> Option<(u64, Group)> {
        let group_leader = |id| Some((id, self.process(id)?.host.group(group).filter(Group::is_leader)?));
        (1..=NODES).find_map(group_leader)
    }

    /// Returns the newest meta state on any running node.
    pub(super) fn meta_state(&self) -> Arc<meta::State> {
        let states = (1..=NODES).filter_map(|id| Some(self.process(id)?.meta.views.current()));
        states.max_by_key(|state| state.applied).unwrap_or_default()
    }

    /// Returns the groups of all shards that meta lists, including those of old epochs.
    pub(super) fn groups(&self) -> Vec<GroupId> {
        self.meta_state().groups.keys().copied().filter(|group| group.shard().is_some()).collect()
    }

    /// Returns the clients' table at the version committed in meta; `None` while it has no version.
    pub(super) async fn table(&self) -> Option<Arc<TableSnapshot>> {
        let table = self.meta_state().tables.get(&tenant()).cloned()?;
        let read = self.tables.at(&dir(), Some(table.version?), |version| table.pending_at(version)).await;
        read.map_err(|e| self.record_violation("catalog_and_heads_cover_once", e.to_string())).ok()
    }

    /// Returns the newest version of the clients' table in the bucket, without consulting meta.
    pub(super) async fn table_in_bucket(&self) -> Option<Arc<TableSnapshot>> {
        let read = self.bucket.tables().latest(&dir()).await;
        read.map_err(|e| self.record_violation("catalog_and_heads_cover_once", e.to_string())).ok()
    }

    /// The settings of a process. Every second process of a minority of nodes has too short a retention, as during a
    /// rollout of a wrong file.
    pub(super) fn config_of(&self, node: u64, incarnation: u64) -> LiveConfig {
        if !self.has_expiring_client || node > NODES / 2 || incarnation.is_multiple_of(2) {
            return self.config.clone();
        }
        self.count("started with a short retention");
        let mut config = config(self.options.seed, self.compares_clocks, true);
        config.overrides.values_mut().for_each(|limits| limits.retention /= 8);
        config.into()
    }

    /// The true wall time in milliseconds.
    pub(super) fn now_ms(&self) -> i64 {
        self.clock.now_ms()
    }

    /// Returns a random duration up to `max`.
    pub(super) fn random_duration(&self, max: Duration) -> Duration {
        Duration::from_micros(self.rng.below(max.as_micros() as u64 + 1))
    }

    pub(super) fn outcome(&self) -> SimOutcome {
        SimOutcome {
            violations: self.violations.lock().clone(),
            trace: self.trace.digest(),
            acked: self.history.lock().count(),
            blocks: self.flushed.lock().count(),
            reads: self.reads.load(Ordering::Relaxed),
            faults: self.faults.lock().iter().map(|(event, n)| (*event, *n)).collect(),
        }
    }
}
