//! Checks the log of a stopped node, and repairs the log of a single-node cluster.
//!
//! *Invariants:* a repair writes a new log next to the damaged one, swaps them atomically, and keeps the damaged log.
//! A repair is refused if meta has lost a table version, or if the cluster has other nodes.
//!
//! *Not here:* reading the intact entries (`raft::salvage`), shards with gaps (`ingest::shard::machine`).

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use prometheus_client::registry::Registry;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::PermanentFailure;
use super::data_dir::DataDirLock;
use super::identity::NodeIdentity;
use super::startup::RAFT_DIR;
use metrolith_catalog::meta::{self, META, State};
use metrolith_catalog::store::catalog::tables::newest_version;
use metrolith_catalog::store::layout::{self, flush_app_id};
use metrolith_catalog::store::{self, Bucket, Tables};
use metrolith_env::{Clock, Disk, Rng, SystemClock, SystemDisk, SystemRng};
use metrolith_ingest::shard::machine::SalvagedShard;
use metrolith_raft::{
    Damage, GroupId, GroupKind, Metrics, NewLog, RaftError, ReplayStep, ReplaySummary, Salvage, SnapshotWriter,
    StateMachine,
};

/// Directory in which the new log is written.
const NEW_LOG_DIR: &str = "raft.new";
/// Directory of the damaged log after a repair.
const DAMAGED_LOG_DIR: &str = "raft.damaged";

/// The log of a stopped node.
pub(crate) struct StoppedLog {
    /// The intact entries of the log, and the list of its damaged parts.
    pub(super) salvage: Salvage,
    data_dir: PathBuf,
    /// Meta's state, as far as it can be recovered from the log.
    pub(super) state: Arc<State>,
    /// Meta's state machine after the replay, and the numbers of entries that were replayed and lost.
    meta: (meta::MetaMachine, ReplaySummary),
    _lock: DataDirLock,
}

/// The recovered and lost data of one group.
#[derive(Debug, Clone, Default)]
pub(crate) struct GroupRecovery {
    pub group: String,
    /// Intact entries since the last snapshot.
    pub entries: u64,
    /// Number of lost entries.
    pub lost: u64,
    /// Intact samples that are lost because their series were created in or after the first lost entry.
    pub lost_samples: u64,
}

pub(super) fn disk() -> Arc<dyn Disk> {
    Arc::new(SystemDisk)
}

pub(super) fn clock() -> Arc<dyn Clock> {
    Arc::new(SystemClock::new())
}

pub(super) fn metrics() -> Metrics {
    Metrics::register(&mut Registry::default())
}

impl StoppedLog {
    /// Locks a data directory and reads its log.
    pub(crate) fn open(data_dir: &Path) -> anyhow::Result<Self> {
        let dir = data_dir.join(RAFT_DIR);
        if !dir.join("log").is_dir() {
            bail!("{} is not a data directory: it has no log", data_dir.display());
        }
        let lock = DataDirLock::acquire(data_dir)?;
        let mut salvage = Salvage::read(disk(), dir, clock(), metrics())?;
        let (mut machine, views) = meta::MetaMachine::new();
        let summary = replay(&mut salvage, META, &mut machine)?;
        let data_dir = data_dir.to_owned();
        Ok(Self { salvage, data_dir, state: views.current(), meta: (machine, summary), _lock: lock })
    }

    pub(crate) fn segments(&self) -> usize {
        self.salvage.segments
    }

    /// The unreadable parts of the log.
    pub(crate) fn damage(&self) -> &[Damage] {
        &self.salvage.damage
    }

    /// Number of stateful nodes in the cluster.
    pub(crate) fn nodes(&self) -> usize {
        self.state.stateful_nodes().count()
    }

    /// Size of an incomplete write at the end of the log, caused by a crash or by corruption.
    pub(crate) fn torn_bytes(&self) -> u64 {
        self.salvage.torn_bytes
    }

    /// Reports the losses of each group.
    pub(crate) fn check(&mut self) -> anyhow::Result<Vec<GroupRecovery>> {
        let all = self.salvage.groups();
        let recovery = |id| {
            let summary = self.salvage.replay(id, &mut |_| Ok(()))?;
            match id.kind() {
                GroupKind::Shard(..) if summary.lost > 0 => Ok(self.replay_shard(id)?.0),
                _ => Ok(GroupRecovery::of(id, &summary)),
            }
        };
        all.into_iter().map(recovery).collect()
    }

    /// If the log cannot be repaired, returns the reason and how to recover instead.
    pub(crate) fn repair_blocker(&self) -> Option<String> {
        match self.nodes() {
            1 => None,
            0 => Some(format!("the cluster's metadata in the log is lost. {}", self.bucket_recovery_hint())),
            nodes => Some(format!("the other nodes of its cluster of {nodes} have copies: {PEER_RECOVERY_HINT}")),
        }
    }

    /// Replaces the damaged log. Returns a report per group and the new path of the damaged log.
    pub(crate) async fn repair(mut self) -> anyhow::Result<(Vec<GroupRecovery>, PathBuf)> {
        if let Some(repair_blocker) = self.repair_blocker() {
            bail!("{repair_blocker}");
        }
        let new_dir = self.data_dir.join(NEW_LOG_DIR);
        if new_dir.exists() {
            fs::remove_dir_all(&new_dir)
                .with_context(|| format!("remove {}, left by an earlier repair", new_dir.display()))?;
        }
        let node = self.state.stateful_nodes().next().map(|node| node.id).unwrap_or_default();
        let log = NewLog::create(disk(), (new_dir.clone(), node), clock(), metrics())?;
        let mut recoveries = vec![GroupRecovery::of(META, &self.meta.1)];
        log.add(&self.salvage, META, &self.meta.1, self.meta.0.snapshot()?).await?;
        if self.meta.1.lost > 0 {
            self.compare_with_bucket().await?;
        }
        for id in self.salvage.groups().into_iter().filter(|id| *id != META) {
            let (recovery, summary, state) = self.replay_group(id)?;
            log.add(&self.salvage, id, &summary, state).await?;
            recoveries.push(recovery);
        }
        log.finish()?;
        Ok((recoveries, self.swap_logs(&new_dir)?))
    }

    pub(super) fn replay_shard(
        &mut self,
        id: GroupId,
    ) -> anyhow::Result<(GroupRecovery, ReplaySummary, SalvagedShard)> {
        let mut salvaged = SalvagedShard::new(SystemRng.next_u64());
        let summary = self.salvage.replay(id, &mut |step| {
            match step {
                ReplayStep::Restore(from) => salvaged.restore(from)?,
                ReplayStep::Entry(index, entry) => salvaged.apply(index, entry),
                ReplayStep::Lost(_) => salvaged.mark_gap(),
            }
            Ok(())
        })?;
        Ok((
            GroupRecovery { lost_samples: salvaged.lost_samples, ..GroupRecovery::of(id, &summary) },
            summary,
            salvaged,
        ))
    }

    fn replay_group(&mut self, id: GroupId) -> anyhow::Result<(GroupRecovery, ReplaySummary, SnapshotWriter)> {
        let GroupKind::Shard(epoch, shard) = id.kind() else {
            let mut machine = metrolith_alerting::Machine::new(metrolith_alerting::AlertingStateHandle::default());
            let summary = replay(&mut self.salvage, id, &mut machine)?;
            return Ok((GroupRecovery::of(id, &summary), summary, machine.snapshot()?));
        };
        let (recovery, summary, salvaged) = self.replay_shard(id)?;
        let version = |tenant: &str| {
            let table = self.state.tables.iter().find(|(known, _)| known.as_str() == tenant);
            table.and_then(|(_, table)| table.version)
        };
        if let Some((tenant, _)) = salvaged.tables().iter().find(|(tenant, flushed)| version(tenant) < Some(*flushed)) {
            bail!("the log has lost a version of the table of tenant {tenant}. {}", self.bucket_recovery_hint());
        }
        // The sequence number of the shard's last flush that meta has committed.
        let flushed = self.state.applications.get(&flush_app_id(epoch, shard)).copied().unwrap_or(0);
        Ok((recovery, summary, salvaged.finish(flushed)?))
    }

    /// Fails if the bucket has catalog versions that meta has lost, because new commits would reuse their numbers.
    async fn compare_with_bucket(&self) -> anyhow::Result<()> {
        let identity = NodeIdentity::read(&self.data_dir)?.context("cannot find the bucket: node.json is missing")?;
        let bucket = Bucket::open_for_command(&identity.bucket)?;
        let tables = Tables::new(bucket.clone(), store::Metrics::default());
        for dir in tables.all().await? {
            let known = self.state.tables.get(dir.tenant()).and_then(|table| table.version);
            if newest_version(&bucket, &dir).await? > known {
                bail!(
                    "the log has lost a version of the table of tenant {}. {}",
                    dir.tenant(),
                    self.bucket_recovery_hint()
                );
            }
        }
        Ok(())
    }

    /// Recovery instructions for a log that has lost too much.
    fn bucket_recovery_hint(&self) -> String {
        format!(
            "Start again from the data flushed to the bucket: move raft/ and node.json out of {}, remove the object \
             {} from the bucket, and start the node",
            self.data_dir.display(),
            layout::OWNER
        )
    }

    /// Swaps the new log into place, and returns the new path of the damaged log.
    fn swap_logs(&self, new: &Path) -> anyhow::Result<PathBuf> {
        let old = self.data_dir.join(RAFT_DIR);
        let names = std::iter::once(DAMAGED_LOG_DIR.to_owned()).chain((2..).map(|n| format!("{DAMAGED_LOG_DIR}-{n}")));
        let damaged_path = names.map(|name| self.data_dir.join(name)).find(|path| !path.exists());
        let damaged_path = damaged_path.context("BUG: no unused name for the damaged log")?;
        // The swap must be atomic: a node that finds no log starts as a new node.
        let result = renameat_with(CWD, new, CWD, &old, RenameFlags::EXCHANGE);
        result.with_context(|| format!("exchange {} and {}", new.display(), old.display()))?;
        fs::rename(new, &damaged_path)
            .with_context(|| format!("rename {} to {}", new.display(), damaged_path.display()))?;
        SystemDisk.sync_dir(&self.data_dir).with_context(|| format!("sync {}", self.data_dir.display()))?;
        Ok(damaged_path)
    }
}

/// Turns a start-up error caused by log corruption into a permanent failure with advice. A restart would not help.
pub(crate) fn explain_corruption(data_dir: &Path, e: anyhow::Error) -> anyhow::Error {
    let is_damage = |cause: &(dyn std::error::Error + 'static)| {
        matches!(cause.downcast_ref::<RaftError>(), Some(RaftError::Corrupt { .. }))
    };
    if !e.chain().any(is_damage) {
        return e;
    }
    let dir = data_dir.display();
    PermanentFailure(format!("{e:#}. `metrolith log check --data-dir {dir}` shows what is lost and what to do")).into()
}

/// Recovery instructions for a damaged node in a multi-node cluster.
const PEER_RECOVERY_HINT: &str =
    "move its data directory away, and start it with join set to another node (see docs/backup.md)";

impl GroupRecovery {
    fn of(id: GroupId, summary: &ReplaySummary) -> Self {
        Self { group: id.name(), entries: summary.entries, lost: summary.lost, lost_samples: 0 }
    }
}

/// Replays a group, skipping lost entries. This works for meta and alerting, whose commands use explicit keys. A shard
/// needs `replay_shard`, because its entries refer to series ids that earlier entries assigned.
pub(super) fn replay(
    salvage: &mut Salvage,
    id: GroupId,
    machine: &mut dyn StateMachine,
) -> anyhow::Result<ReplaySummary> {
    let summary = salvage.replay(id, &mut |step| {
        match step {
            ReplayStep::Restore(from) => machine.restore(from)?,
            ReplayStep::Entry(index, entry) => drop(machine.apply(index, entry)),
            ReplayStep::Lost(_) => {}
        }
        Ok(())
    });
    Ok(summary?)
}
