//! A simulated node: a persistent disk and successive processes built from the real components.
//!
//! *Invariants:* at most one process per node is alive. A crashed process loses all outside effect immediately, before
//! its tasks are aborted.
//!
//! *Not here:* the crash schedule (`faults`), cluster bootstrap (`bootstrap`).

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::clock::SimClock;
use super::disk::NodeDisk;
use super::network::{Listener, Port};
use super::planted::flush_duplicates;
use super::world::{DISK_LATENCY_US, NODES, World};
use super::{Planted, bootstrap, bucket, rules};
use crate::node::components::{Components, Metrics};
use crate::node::identity::NodeIdentity;
use crate::node::roles::RunningRoles;
use metrolith_alerting::ruler::group_task::RulerContext;
use metrolith_api::grpc;
use metrolith_catalog::meta::{self, META};
use metrolith_env::{Clock, ClusterClock, Rng, SeededRng, SimDisk};
use metrolith_ingest::compact::Compactor;
use metrolith_ingest::{Ingest, Shards};
use metrolith_model::NodeId;
use metrolith_query::Queries;
use metrolith_raft::peers::{self, Peers};
use metrolith_raft::{Bootstrap, Host, HostOptions, Router};

/// The time limit for stopping the tasks of a dead process.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a process checks its disk for a power loss. Without the check, a process that writes nothing would keep
/// running.
const POWER_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum and maximum back-off after a failure to copy a catalog version to the bucket.
const COPIER_BACKOFF: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(4));

/// Starts what only one test needs in each process.
pub(super) type StartMore = Box<dyn Fn(&Port, &Components, &Arc<RulerContext>, &mut JoinSet<()>) + Send + Sync>;

/// The state that survives a process.
pub(super) struct SimNode {
    pub(super) disk: SimDisk,
    pub(super) clock: Arc<SimClock>,
    pub(super) latency_us: Arc<AtomicU64>,
    pub(super) fsync_ms: Arc<AtomicU64>,
    pub(super) syncs: Arc<AtomicU64>,
    /// The process is paused until this time.
    paused_until: Arc<Mutex<Instant>>,
    pub(super) process: Mutex<Option<SimProcess>>,
    rng: SeededRng,
    incarnations: AtomicU64,
}

/// One running incarnation of a node.
#[derive(Clone)]
pub(super) struct SimProcess {
    pub(super) alive: Arc<AtomicBool>,
    pub(super) host: Host,
    pub(super) meta: meta::Client,
    pub(super) shards: Shards,
    pub(super) ingest: Arc<Ingest>,
    pub(super) compactor: Arc<Compactor>,
    pub(super) queries: Arc<Queries>,
    /// The rule evaluation components; `None` unless nodes compare clocks.
    pub(super) rules: Option<Arc<RulerContext>>,
    /// The number of quiesced groups.
    pub(super) quiesced: Gauge,
    pub(super) log_entries: Counter,
    tasks: Arc<Mutex<JoinSet<()>>>,
}

impl SimNode {
    pub(super) fn new(seed: u64, latency_us: u64, clock: SimClock) -> Self {
        Self {
            disk: SimDisk::new(seed),
            clock: Arc::new(clock),
            latency_us: Arc::new(AtomicU64::new(latency_us)),
            paused_until: Arc::new(Mutex::new(Instant::now())),
            fsync_ms: Arc::default(),
            syncs: Arc::default(),
            process: Mutex::default(),
            rng: SeededRng::new(!seed),
            incarnations: AtomicU64::new(0),
        }
    }

    /// Restores normal disk latency and ends any pause.
    pub(super) fn heal(&self) {
        self.latency_us.store(DISK_LATENCY_US, Ordering::Relaxed);
        *self.paused_until.lock() = Instant::now();
    }

    pub(super) fn is_paused(&self) -> bool {
        *self.paused_until.lock() > Instant::now()
    }

    pub(super) async fn wait_while_paused(&self) {
        let until = *self.paused_until.lock();
        if until > Instant::now() {
            tokio::time::sleep_until(until).await;
        }
    }
}

impl World {
    /// Pauses a node's process: it sends no messages and completes no disk operations.
    pub(super) fn pause(&self, id: u64, duration: Duration) {
        if !self.is_healed() {
            self.trace.event(|| format!("node {id} is paused for {} ms", duration.as_millis()));
            self.count("process paused");
            *self.nodes[&id].paused_until.lock() = Instant::now() + duration;
        }
    }

    /// Starts a process on a node, retrying if power is lost during start-up.
    pub(super) async fn start(self: &Arc<Self>, id: u64) {
        let node = &self.nodes[&id];
        loop {
            let alive = Arc::new(AtomicBool::new(true));
            match self.open(id, alive.clone()).await {
                Ok(process) => {
                    *node.process.lock() = Some(process.clone());
                    self.trace.event(|| format!("node {id} is up"));
                    tokio::spawn(crash_on_disk_failure(self.clone(), id, process));
                    return;
                }
                Err(e) => {
                    alive.store(false, Ordering::Relaxed);
                    self.network.remove_listener(id);
                    if !node.disk.is_down() {
                        self.record_violation("nodes_stay_up", format!("node {id} cannot start: {e:#}"));
                        return;
                    }
                    self.trace.event(|| format!("node {id} lost power while it started"));
                    self.count("power lost while starting");
                    node.disk.crash();
                }
            }
        }
    }

    async fn open(self: &Arc<Self>, id: u64, alive: Arc<AtomicBool>) -> anyhow::Result<SimProcess> {
        let (node, metrics) = (&self.nodes[&id], Metrics::register(&mut Registry::default()));
        let incarnation = node.incarnations.fetch_add(1, Ordering::Relaxed);
        let port = Port { world: self.clone(), node: id, incarnation, alive: alive.clone() };
        let disk = NodeDisk {
            disk: node.disk.clone(),
            alive: alive.clone(),
            rng: Arc::new(SeededRng::new(node.rng.next_u64())),
            latency_us: node.latency_us.clone(),
            fsync_ms: node.fsync_ms.clone(),
            is_log_dirty: Arc::default(),
            paused_until: node.paused_until.clone(),
            syncs: node.syncs.clone(),
            planted: self.options.planted,
            deferred_sync: Arc::default(),
        };
        let mut options = HostOptions::new(PathBuf::from("/data"), NodeId(id));
        // Clusters of other sizes measure costs and times, which depend on these settings.
        if self.nodes.len() as u64 == NODES {
            (options.segment_bytes, options.snapshot_log_bytes, options.cache_bytes) = (16 << 10, 64 << 10, 4 << 10);
        }
        let rng = Arc::new(SeededRng::new(node.rng.next_u64()));
        let peers = Peers::simulated(port.transport());
        peers.identify(peers::Identity { cluster: self.cluster.to_string(), node: NodeId(id) });
        let router = Arc::new(Router::over(peers.clone()));
        let raft = metrics.raft.clone();
        let cluster_clock = self.compares_clocks.then(|| Arc::new(ClusterClock::new(node.clock.clone())));
        let clock: Arc<dyn Clock> = match &cluster_clock {
            Some(clock) => clock.clone(),
            None => node.clock.clone(),
        };
        let host = Host::open_with_router(options, Arc::new(disk), clock.clone(), rng, raft, router).await?;
        // Check that the restart has lost no vote that this node sent before it crashed.
        for group in &host.stored_groups() {
            self.promises.lock().check_recovered(self, *group, host.stored_replica(*group), host.stored_vote(*group));
        }
        let result = self.build(id, host.clone(), (port, peers), metrics, (clock, cluster_clock)).await;
        if result.is_err() {
            alive.store(false, Ordering::Relaxed);
            host.shutdown().await;
        }
        result
    }

    /// Starts meta and the roles as a real node does, but without sockets, files or an HTTP server.
    async fn build(
        self: &Arc<Self>,
        id: u64,
        host: Host,
        (port, peers): (Port, Peers),
        metrics: Metrics,
        (clock, cluster_clock): (Arc<dyn Clock>, Option<Arc<ClusterClock>>),
    ) -> anyhow::Result<SimProcess> {
        let alive = port.alive.clone();
        let (machine, views) = meta::MetaMachine::new();
        let replica = bootstrap::meta_replica(id);
        let initial = match bootstrap::initial_members(self) {
            members if members.contains_key(&replica) => Bootstrap::Members { replica, members },
            _ => Bootstrap::Joining { replica },
        };
        let bootstrap = if host.stored_replica(META).is_some() { Bootstrap::Resume } else { initial };
        let group = host.start_group(META, Box::new(machine), bootstrap).await?;
        let meta = meta::Client { group, views, peers, clock };
        let service = grpc::PeerService::new(host.clone(), meta.clone());
        self.network.add_listener(id, Listener { server: service.clone().server(), alive: alive.clone() });
        let identity =
            NodeIdentity::new(self.cluster.to_string(), NodeId(id), bootstrap::meta_replica(id), String::new());
        let (bucket, quiesced) = (bucket::for_process(self, alive.clone()), metrics.raft.quiesced_groups.clone());
        let bucket = if self.has_archive { bucket.fenced(&identity.cluster) } else { bucket };
        let mut tasks = JoinSet::new();
        let config = self.config_of(id, port.incarnation);
        let mut components = Components::new(config, identity, service, bucket, metrics, &mut tasks);
        components.copy_backoff = COPIER_BACKOFF;
        // Give each tenant a piece of its own and each series a step, so that leaders die between them.
        if self.options.planted.is_none() {
            components.commit_piece_bytes = 1;
            components.step_series = 1;
        }
        if let Some(clock) = cluster_clock {
            components.start_clock_sync(clock, &mut tasks);
        }
        let shards = components.start_shards(&mut tasks).await?;
        let RunningRoles { ingest, queries, compactor } = components.start_roles(&shards, None, &mut tasks)?;
        if self.has_archive {
            components.start_archive(&ingest, &mut tasks);
        }
        let roles = (&ingest, &queries, shards.clone());
        let rules = self.compares_clocks.then(|| rules::start(&port, &components, roles, &mut tasks)).transpose()?;
        if let (Some(start), Some(rules)) = (&self.start_more, &rules) {
            start(&port, &components, rules, &mut tasks);
        }
        if self.planted(Planted::DuplicateFlush) {
            tasks.spawn(flush_duplicates(ingest.flusher.clone()));
        }
        let (tasks, log_entries) = (Arc::new(Mutex::new(tasks)), components.metrics.raft.log_entries);
        Ok(SimProcess { alive, host, meta, shards, ingest, compactor, queries, rules, quiesced, log_entries, tasks })
    }

    /// Kills a node's process, with a power loss if `loses_power` is set, and restarts it after `downtime`.
    pub(super) fn crash(self: &Arc<Self>, id: u64, loses_power: bool, downtime: Duration, reason: &str) {
        let node = &self.nodes[&id];
        let Some(process) = node.process.lock().take() else { return };
        self.trace.event(|| format!("node {id} {}: {reason}", if loses_power { "loses power" } else { "is killed" }));
        process.alive.store(false, Ordering::Relaxed);
        self.network.remove_listener(id);
        if loses_power {
            node.disk.crash()
        } else {
            node.disk.restart()
        }
        process.tasks.lock().abort_all();
        let world = self.clone();
        tokio::spawn(async move {
            if tokio::time::timeout(SHUTDOWN_TIMEOUT, process.host.shutdown()).await.is_err() {
                world.record_violation("nodes_stay_up", format!("node {id} does not shut down after its disk failed"));
            }
            drop(process);
            tokio::time::sleep(downtime).await;
            if !world.is_healed() && world.rng.below(4) == 0 {
                world.nodes[&id].disk.crash_at(1 + world.rng.below(30));
            }
            world.start(id).await;
        });
    }
}

/// Crashes a process whose log has failed, as a real node would exit; any cause but a power loss is a violation. Also
/// polls the disk, because the log does not detect a power loss during a write to another file.
async fn crash_on_disk_failure(world: Arc<World>, id: u64, process: SimProcess) {
    let (host, alive) = (process.host.clone(), process.alive.clone());
    drop(process);
    let power_lost = async {
        while !world.nodes[&id].disk.is_down() {
            tokio::time::sleep(POWER_CHECK_INTERVAL).await;
        }
    };
    let reason = tokio::select! {
        reason = host.fatal() => reason.to_string(),
        proof = host.amnesia() => proof,
        proof = host.divergence() => proof,
        () = power_lost => "power lost".to_owned(),
    };
    drop(host);
    if alive.load(Ordering::Relaxed) {
        if !world.nodes[&id].disk.is_down() {
            world.record_violation("nodes_stay_up", format!("node {id} failed: {reason}"));
        }
        let downtime = world.random_duration(Duration::from_secs(2));
        world.crash(id, true, downtime, "disk failed");
    }
}
