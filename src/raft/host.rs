//! Hosts all groups of a node: opens the log, starts groups on it and limits its size.
//!
//! *Invariants:* the log never grows much beyond the larger of its limit (`log_limit`) and twice the size
//! of the entries that cannot be purged. A log failure is fatal for the node: [`Host::fatal`] resolves.
//!
//! *Not here:* which groups a node has (`meta`).

mod export;
mod options;
mod trim;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::metrics::WaitError;
use openraft::{Config, ServerState};
use parking_lot::Mutex;
use tokio::sync::{RwLock, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::context::LogContext;
use crate::error::RaftError;
use crate::group::{self, Group};
use crate::heartbeat::{self, is_sole_voter};
use crate::index::GroupLog;
use crate::log::Log;
use crate::machine::MachineAdapter;
use crate::metrics::Metrics;
use crate::peers::Timing;
use crate::snapshot::{self, Snapshots};
use crate::state_machine::StateMachine;
use crate::store::LogStore;
use crate::transport::{LinkFactory, Raft, Router};
use crate::types::{GroupId, Peer, ReplicaId};
use crate::writer::LogWriterOptions;
pub use export::{EntryRun, LogMark, StoredSnapshot};
use metrolith_env::clock::until_next;
use metrolith_env::disk::{self, Disk};
use metrolith_env::work::{cores, offload, spawn};
use metrolith_env::{Clock, Rng};
use metrolith_formats::proto::v1::SnapshotProgress;
use metrolith_model::cold::{CollectTree, Tree};
pub use options::HostOptions;
use options::raft_config;

/// How often a group that is electing itself checks whether the node is stopping.
const STOP_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How a replica is started.
#[derive(Debug, Clone)]
pub enum Bootstrap {
    /// The only replica of a group: resumed if it is in the log, otherwise created.
    SingleVoter,
    /// An initial member of a group. All initial members are started with the same `members`.
    Members { replica: ReplicaId, members: BTreeMap<ReplicaId, Peer> },
    /// A replica that is already in the log.
    Resume,
    /// A replica that the leader adds or has added; it waits for the leader to contact it.
    Joining { replica: ReplicaId },
}

/// All groups of a node; clones share it.
#[derive(Clone, metrolith_macros::SendSync)]
pub struct Host {
    inner: Arc<HostInner>,
}

struct HostInner {
    options: HostOptions,
    config: Arc<Config>,
    disk: Arc<dyn Disk>,
    rng: Arc<dyn Rng>,
    router: Arc<Router>,
    log: Arc<Log>,
    shared: Arc<LogContext>,
    groups: Mutex<BTreeMap<GroupId, Group>>,
    /// Held while a group starts, because shutting it down halfway would raise a spurious failure.
    starting: RwLock<()>,
    /// One permit for each core.
    restoring: Semaphore,
    inflight: Arc<Semaphore>,
    /// The task that trims the log: it snapshots groups so that old segments can be deleted.
    trimmer: Mutex<Option<JoinHandle<()>>>,
    accepts_leadership: AtomicBool,
    /// Whether some entries could not be purged since the last `erase_log`.
    has_kept_entries: AtomicBool,
}

impl Host {
    /// Opens a node's log, without a transport to other nodes.
    pub async fn open(
        options: HostOptions,
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        rng: Arc<dyn Rng>,
        metrics: Metrics,
    ) -> Result<Self, RaftError> {
        Self::open_with_router(options, disk, clock, rng, metrics, Arc::default()).await
    }

    /// Opens a node's log; other replicas are reached through `router`.
    #[metrolith_macros::boxed]
    pub async fn open_with_router(
        options: HostOptions,
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        rng: Arc<dyn Rng>,
        metrics: Metrics,
        router: Arc<Router>,
    ) -> Result<Self, RaftError> {
        let config = Arc::new(raft_config(&options)?);
        let shared = LogContext::measuring(clock, metrics, router.timing.clone());
        let writer = LogWriterOptions {
            segment_bytes: options.segment_bytes,
            log_bytes: options.snapshot_log_bytes,
            cache_bytes: options.cache_bytes,
            recycle: true,
        };
        let (log_disk, context, dir) = (disk.clone(), shared.clone(), options.dir.clone());
        let open = move || {
            let create_result = log_disk.create_dir(&dir.join("snapshots"));
            create_result.map_err(RaftError::disk(format!("create snapshot directory in {}", dir.display())))?;
            let cleanup_result = snapshot::remove_leftovers(&*log_disk, &dir.join("snapshots"));
            cleanup_result.map_err(RaftError::disk(format!("remove unfinished snapshots in {}", dir.display())))?;
            let log = Log::open(Arc::clone(&log_disk), dir.join("log"), writer, context)?;
            // An empty log may mean that its files were lost, so keep the snapshots in that case.
            if !log.groups().is_empty() {
                let exists = |id| log.group(id).is_some();
                let remove_result = snapshot::remove_for_deleted_groups(&*log_disk, &dir.join("snapshots"), exists);
                remove_result.map_err(RaftError::disk(format!("remove old snapshots in {}", dir.display())))?;
            }
            Ok(log)
        };
        let log = disk::blocking(&*disk, open).await.map_err(RaftError::fatal)??;
        let inflight = Arc::new(Semaphore::new(options.inflight_bytes));
        let (groups, trimmer, accepts_leadership) = (Mutex::default(), Mutex::new(None), AtomicBool::new(false));
        let host = Self {
            inner: Arc::new(HostInner {
                options,
                config,
                disk,
                rng,
                router,
                log,
                shared,
                groups,
                starting: RwLock::default(),
                restoring: Semaphore::new(cores()),
                inflight,
                trimmer,
                accepts_leadership,
                has_kept_entries: AtomicBool::new(false),
            }),
        };
        let weak = Arc::downgrade(&host.inner);
        let groups = move || Some(Self { inner: weak.upgrade()? }.tick());
        let interval = Duration::from_millis(host.inner.options.heartbeat_ms);
        // The task may start late, which must not shift all its beats away from the other periodic work.
        let first_beat = Instant::now() + until_next(interval, &*host.inner.shared.clock);
        spawn(heartbeat::run(interval, first_beat, groups));
        *host.inner.trimmer.lock() = Some(spawn(trim::run(Arc::downgrade(&host.inner))));
        Ok(host)
    }

    /// Looks after the log once per heartbeat. Returns the started groups.
    fn tick(&self) -> Vec<Group> {
        let groups = self.groups();
        self.inner.shared.watch_writer(Duration::from_millis(self.inner.options.heartbeat_ms));
        let replicated = groups.iter().filter(|group| group.id().shard().is_some() && !group.is_sole_replica());
        replicated.for_each(|group| self.inner.log.flush_idle_commit(&group.inner.log));
        if groups.iter().any(|group| self.has_long_replay(group)) {
            self.inner.shared.replay_grown.notify_one();
        }
        groups
    }

    /// The groups in the log, sorted by id.
    pub fn stored_groups(&self) -> Vec<GroupId> {
        self.inner.log.groups().iter().map(|g| g.id).collect()
    }

    /// Starts a group. On return, a single-replica group has elected itself and applied its entire log.
    pub async fn start_group(
        &self,
        id: GroupId,
        machine: Box<dyn StateMachine>,
        bootstrap: Bootstrap,
    ) -> Result<Group, RaftError> {
        self.starting_group(id, machine, bootstrap).await
    }

    /// Boxed, so that it is not compiled again for each caller.
    fn starting_group(
        &self,
        id: GroupId,
        machine: Box<dyn StateMachine>,
        bootstrap: Bootstrap,
    ) -> BoxFuture<'_, Result<Group, RaftError>> {
        Box::pin(async move {
            let inner = &*self.inner;
            let _starting = inner.starting.read().await;
            if inner.shared.stopping.load(Ordering::Relaxed) {
                return Err(RaftError::Unavailable { group: id, reason: "this node is stopping".into() });
            }
            if inner.groups.lock().contains_key(&id) {
                return Err(RaftError::NoSuchGroup { group: id, reason: "is already started".into() });
            }
            let (log, members) = self.prepare_log(id, bootstrap).await?;
            let snapshots = self.snapshots(id);
            let newest = {
                let snapshots = snapshots.clone();
                disk::blocking(&*inner.disk, move || snapshots.newest()).await.map_err(RaftError::fatal)??
            };
            match newest.as_ref().and_then(|snapshot| snapshot.meta.last_log_id) {
                Some(last) => inner.log.align_with_snapshot(&log, last).map_err(RaftError::fatal)?,
                None if log.state.lock().purged.is_some() => {
                    let dir = inner.options.dir.join("snapshots");
                    return Err(RaftError::corrupt(dir.display(), format!("the snapshot of {} is missing", id.name())));
                }
                None => {}
            }
            let machine = MachineAdapter::new(machine, log.clone(), inner.shared.clone(), snapshots.clone(), newest);
            let applied = machine.applied();
            let links = LinkFactory { router: inner.router.clone(), log: log.clone(), snapshots };
            let store = LogStore { log: inner.log.clone(), group: log.clone() };
            let raft = self.restore(links, store, machine).await?;
            inner.router.register(id, log.replica, raft.clone());
            let group = Group {
                inner: Arc::new(group::GroupInner {
                    server_metrics: raft.server_metrics(),
                    data_metrics: raft.data_metrics(),
                    raft,
                    log,
                    shared: inner.shared.clone(),
                    applied,
                    vote_requests: AtomicU64::new(0),
                    timers_enabled: AtomicBool::new(true),
                    is_transferring: AtomicBool::new(false),
                    router: inner.router.clone(),
                    inflight: inner.inflight.clone(),
                    inflight_limit: inner.options.inflight_bytes,
                    barrier: Mutex::default(),
                    acknowledged: Mutex::default(),
                }),
            };
            inner.groups.lock().insert(id, group.clone());
            if let Err(e) = activate(&group, members).await {
                // Unregister the group so that the start can be retried.
                inner.groups.lock().remove(&id);
                group.shutdown().await;
                return Err(e);
            }
            Ok(group)
        })
    }

    /// Loads a replica's snapshot and replays its log, on a thread of its own.
    async fn restore(&self, links: LinkFactory, store: LogStore, machine: MachineAdapter) -> Result<Raft, RaftError> {
        let (id, replica) = (store.group.id, store.group.replica);
        let start_error = |e: &dyn std::fmt::Display| RaftError::fatal(format!("start group {id}: {e}"));
        let _core = self.inner.restoring.acquire().await.map_err(|e| start_error(&e))?;
        let restored = offload(Raft::new(replica, self.inner.config.clone(), links, store, machine)).await;
        restored.map_err(|e| start_error(&e))?.map_err(|e| start_error(&e))
    }

    /// Returns the group's log, and the initial members to use if the group is uninitialised.
    async fn prepare_log(
        &self,
        id: GroupId,
        bootstrap: Bootstrap,
    ) -> Result<(Arc<GroupLog>, Option<BTreeMap<u64, Peer>>), RaftError> {
        let inner = &*self.inner;
        let (replica, members) = match bootstrap {
            Bootstrap::Resume => {
                let not_found =
                    || RaftError::NoSuchGroup { group: id, reason: "is not in the log of this node".into() };
                return Ok((inner.log.group(id).ok_or_else(not_found)?, None));
            }
            Bootstrap::Members { replica, members } => {
                (replica.0, members.into_iter().map(|(replica, peer)| (replica.0, peer)).collect_tree())
            }
            Bootstrap::Joining { replica } => {
                return Ok((self.open_group_log(id, replica.0).await?, None));
            }
            Bootstrap::SingleVoter => {
                let stored_replica = inner.log.group(id).map(|log| log.replica);
                let replica = stored_replica.unwrap_or_else(|| inner.rng.next_u64().max(1));
                (replica, BTreeMap::of([(replica, Peer { node: inner.options.node })]))
            }
        };
        Ok((self.open_group_log(id, replica).await?, Some(members)))
    }

    /// Returns a replica's log, creating it if necessary.
    pub(crate) async fn open_group_log(&self, id: GroupId, replica: u64) -> Result<Arc<GroupLog>, RaftError> {
        match self.inner.log.group(id) {
            Some(log) if log.replica == replica => Ok(log),
            Some(log) => {
                let reason = format!("is in the log as replica {}, not {}", ReplicaId(log.replica), ReplicaId(replica));
                Err(RaftError::NoSuchGroup { group: id, reason })
            }
            None => self.inner.log.create_group(id, replica).await.map_err(RaftError::fatal),
        }
    }

    /// The id of the group's replica in this node's log.
    pub fn stored_replica(&self, id: GroupId) -> Option<ReplicaId> {
        self.inner.log.group(id).map(|log| ReplicaId(log.replica))
    }

    /// The durable vote of the group's replica in this node's log.
    #[cfg(any(test, feature = "testkit"))]
    pub fn stored_vote(&self, id: GroupId) -> Option<crate::Candidacy> {
        let vote = self.inner.log.group(id)?.state.lock().vote?;
        Some((vote.leader_id.term, vote.leader_id.node_id))
    }

    pub(crate) fn replica(&self, group: GroupId, replica: u64) -> Result<Raft, RaftError> {
        // The other replicas may hold acknowledged entries too, without knowing it.
        if self.inner.shared.divergence.initialized() {
            return Err(RaftError::Unavailable {
                group,
                reason: "this node has diverged, and keeps its log as it is".into(),
            });
        }
        let not_found = || {
            let reason = format!("replica {} is not on this node", ReplicaId(replica));
            RaftError::NoSuchGroup { group, reason }
        };
        self.inner.router.replica(group, replica).ok_or_else(not_found)
    }

    pub(crate) fn snapshots(&self, id: GroupId) -> Snapshots {
        let (disk, shared) = (self.inner.disk.clone(), self.inner.shared.clone());
        Snapshots::new(disk, shared, self.inner.options.dir.join("snapshots"), id)
    }

    /// Returns all started groups, sorted by id.
    pub fn groups(&self) -> Vec<Group> {
        self.inner.groups.lock().values().cloned().collect()
    }

    /// Looks up a started group.
    pub fn group(&self, id: GroupId) -> Option<Group> {
        self.inner.groups.lock().get(&id).cloned()
    }

    /// Stops a group and deletes its data from this node. Its replica id must never be used again.
    #[metrolith_macros::boxed]
    pub async fn delete_group(&self, id: GroupId) -> Result<(), RaftError> {
        let inner = &*self.inner;
        let running_group = inner.groups.lock().remove(&id);
        if let Some(group) = running_group {
            group.shutdown().await;
        }
        if let Some(log) = inner.log.group(id) {
            inner.log.delete_group(&log).await.map_err(RaftError::fatal)?;
        }
        self.snapshots(id).remove_all().map_err(RaftError::disk(format!("remove snapshots of group {id}")))
    }

    /// Bytes in all segments of the log.
    pub fn log_bytes(&self) -> u64 {
        self.inner.shared.usage().live_bytes
    }

    /// The snapshots that this node is sending to other nodes.
    pub fn snapshots_in_transit(&self) -> Vec<SnapshotProgress> {
        self.inner.router.transfers.list()
    }

    /// This machine's own clock, not corrected by other nodes' clocks, in milliseconds since the Unix epoch.
    pub fn machine_ms(&self) -> i64 {
        self.inner.shared.clock.machine_ms()
    }

    /// The measurements of this node, which give deadlines.
    pub fn timing(&self) -> &Timing {
        &self.inner.router.timing
    }

    /// Whether a write to the log does not return.
    pub fn is_hung(&self) -> bool {
        self.inner.shared.is_hung()
    }

    /// The disk of the log.
    pub fn disk(&self) -> Arc<dyn Disk> {
        Arc::clone(&self.inner.disk)
    }

    /// Whether the log is waiting for a full or hung disk: reads work, proposals are rejected.
    pub fn is_stalled(&self) -> bool {
        self.inner.shared.is_stalled()
    }

    /// Resolves with the cause when the log or a state machine has failed and the node must stop.
    pub async fn fatal(&self) -> RaftError {
        RaftError::fatal(self.inner.shared.failed().await)
    }

    /// Resolves with the proof once a replica turns out to have lost what it had acknowledged. The node must then stop
    /// for good.
    pub async fn amnesia(&self) -> String {
        self.inner.shared.amnesia.wait().await.clone()
    }

    /// Like [`Self::amnesia`], once a leader turns out to lack entries that a replica on this node has committed.
    pub async fn divergence(&self) -> String {
        self.inner.shared.divergence.wait().await.clone()
    }

    /// Whether leadership may be transferred to this node: true once the node accepts writes, until it stops.
    pub fn accepts_leadership(&self) -> bool {
        self.inner.accepts_leadership.load(Ordering::Relaxed)
    }

    /// Sets [`Host::accepts_leadership`], which is initially false.
    pub fn set_accepts_leadership(&self, accepts: bool) {
        self.inner.accepts_leadership.store(accepts, Ordering::Relaxed);
    }

    /// Stops all groups and closes the log.
    #[metrolith_macros::boxed]
    pub async fn shutdown(&self) {
        // Otherwise a replica that is waiting for disk space would never stop.
        self.inner.shared.stopping.store(true, Ordering::Relaxed);
        if let Some(trimmer) = self.inner.trimmer.lock().take() {
            trimmer.abort();
        }
        self.inner.inflight.close();
        drop(self.inner.starting.write().await);
        let groups: Vec<Group> = std::mem::take(&mut *self.inner.groups.lock()).into_values().collect();
        for group in groups {
            group.shutdown().await;
        }
        let log = self.inner.log.clone();
        if disk::blocking(&*self.inner.disk, move || log.close()).await.is_err() {
            self.inner.shared.fail("BUG: closing the log panicked".into());
        }
    }
}

/// Initialises the group if necessary, then elects a sole replica or allows elections.
async fn activate(group: &Group, members: Option<BTreeMap<u64, Peer>>) -> Result<(), RaftError> {
    let (id, raft) = (group.id(), &group.inner.raft);
    let start_error = |e: &dyn std::fmt::Display| RaftError::fatal(format!("start group {id}: {e}"));
    let initialized = raft.is_initialized().await.map_err(|e| start_error(&e))?;
    let is_sole_replica = match members {
        Some(members) if !initialized => {
            let is_sole_replica = members.len() == 1;
            group.initialize(members).await?;
            is_sole_replica
        }
        _ => {
            let is_sole_replica = is_sole_voter(raft, group.inner.log.replica);
            if is_sole_replica {
                raft.trigger().elect(false).await.map_err(|e| start_error(&e))?;
            }
            is_sole_replica
        }
    };
    if !is_sole_replica {
        group.allow_elections(true);
        return Ok(());
    }
    // Nothing but a slow disk or processor can delay this election, so it has no deadline.
    while let Err(e) = raft.wait(Some(STOP_CHECK_INTERVAL)).state(ServerState::Leader, "become leader").await {
        if !matches!(e, WaitError::Timeout(..)) || group.inner.shared.is_stopping() {
            return Err(start_error(&e));
        }
    }
    group.read_index().await?;
    Ok(())
}
