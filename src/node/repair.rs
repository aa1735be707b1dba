//! Checks the log of a node that does not run, and repairs that of a node that is alone.
//!
//! *Invariants:* a repair writes a new log beside the damaged one and puts it in its place at the end, in one step; the damaged one stays.
//! Nothing is repaired whose catalog would differ from the bucket, nor on a node that others have copies of.
//!
//! *Not here:* reading what is whole (`raft::salvage`), shards with gaps (`ingest::shard`).

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use prometheus_client::registry::Registry;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::Refused;
use super::data_dir::Lock;
use super::identity::Identity;
use super::membership::LOG;
use crate::alerting;
use crate::env::{Clock, Disk, Rng, SystemClock, SystemDisk, SystemRng};
use crate::ingest::shard::Remains;
use crate::meta::{self, META, State};
use crate::raft::{
    Damage, GroupId, GroupKind, Metrics, NewLog, RaftError, Replayed, Salvage, SnapshotWriter, StateMachine, Step,
};
use crate::store::catalog::tables::newest_version;
use crate::store::layout::{self, app_of};
use crate::store::{self, Bucket, Tables};

/// Where the new log is written.
const NEW: &str = "raft.new";
/// What the damaged one is called afterwards.
const DAMAGED: &str = "raft.damaged";

/// The log of a node that does not run.
pub struct StoppedLog {
    salvage: Salvage,
    data_dir: PathBuf,
    /// What its cluster was, as far as the log says.
    state: Arc<State>,
    meta: (meta::Machine, Replayed),
    _lock: Lock,
}

/// What became of a group.
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    /// The group.
    pub group: String,
    /// Entries since its last snapshot that are whole.
    pub entries: u64,
    /// Entries that are lost.
    pub lost: u64,
    /// Samples that are whole, of series that began after the first lost entry: which series they are of is lost.
    pub lost_samples: u64,
}

fn disk() -> Arc<dyn Disk> {
    Arc::new(SystemDisk)
}

fn clock() -> Arc<dyn Clock> {
    Arc::new(SystemClock::new())
}

fn metrics() -> Metrics {
    Metrics::register(&mut Registry::default())
}

impl StoppedLog {
    /// Claims a data directory and reads its log.
    pub fn open(data_dir: &Path) -> anyhow::Result<Self> {
        let dir = data_dir.join(LOG);
        if !dir.join("log").is_dir() {
            bail!("{} is no data directory of a node: it has no log", data_dir.display());
        }
        let lock = Lock::take(data_dir)?;
        let mut salvage = Salvage::read(disk(), dir, clock(), metrics())?;
        let (mut machine, views) = meta::Machine::new();
        let replayed = replay(&mut salvage, META, &mut machine)?;
        let data_dir = data_dir.to_owned();
        Ok(Self { salvage, data_dir, state: views.current(), meta: (machine, replayed), _lock: lock })
    }

    /// Number of its segments.
    pub fn segments(&self) -> usize {
        self.salvage.segments
    }

    /// What cannot be read.
    pub fn damage(&self) -> &[Damage] {
        &self.salvage.damage
    }

    /// Nodes of the cluster.
    pub fn nodes(&self) -> usize {
        self.state.nodes.len()
    }

    /// Bytes of a write at the end of the log that is not whole: the node was killed then, or they are damaged.
    pub fn torn_bytes(&self) -> u64 {
        self.salvage.torn_bytes
    }

    /// What is lost of each group.
    pub fn check(&mut self) -> anyhow::Result<Vec<Outcome>> {
        let all = self.salvage.groups();
        let outcome = |id| {
            let replayed = self.salvage.replay(id, &mut |_| Ok(()))?;
            match id.kind() {
                GroupKind::Shard(..) if replayed.lost > 0 => Ok(self.replay_shard(id)?.0),
                _ => Ok(Outcome::of(id, &replayed)),
            }
        };
        all.into_iter().map(outcome).collect()
    }

    /// Why this log cannot be repaired and what to do instead, if so.
    pub fn hindrance(&self) -> Option<String> {
        match self.nodes() {
            1 => None,
            0 => Some(format!("what the log says of the cluster is lost. {}", self.from_bucket())),
            nodes => Some(format!("the node is one of {nodes}, and the others have copies: {FROM_OTHERS}")),
        }
    }

    /// Puts a new log in the place of the damaged one; what became of each group, and where the damaged one is.
    pub async fn repair(mut self) -> anyhow::Result<(Vec<Outcome>, PathBuf)> {
        if let Some(hindrance) = self.hindrance() {
            bail!("{hindrance}");
        }
        let new = self.data_dir.join(NEW);
        if new.exists() {
            fs::remove_dir_all(&new).with_context(|| format!("remove {}, left by an earlier repair", new.display()))?;
        }
        let node = self.state.nodes.keys().next().copied().unwrap_or_default();
        let log = NewLog::create(disk(), (new.clone(), node), clock(), metrics())?;
        let mut outcomes = vec![Outcome::of(META, &self.meta.1)];
        log.add(&self.salvage, META, &self.meta.1, self.meta.0.snapshot()?).await?;
        if self.meta.1.lost > 0 {
            self.compare_with_bucket().await?;
        }
        for id in self.salvage.groups().into_iter().filter(|id| *id != META) {
            let (outcome, replayed, state) = self.replay_group(id)?;
            log.add(&self.salvage, id, &replayed, state).await?;
            outcomes.push(outcome);
        }
        log.finish()?;
        Ok((outcomes, self.exchange(&new)?))
    }

    fn replay_shard(&mut self, id: GroupId) -> anyhow::Result<(Outcome, Replayed, Remains)> {
        let mut remains = Remains::new(SystemRng.next_u64());
        let replayed = self.salvage.replay(id, &mut |step| {
            match step {
                Step::Restore(from) => remains.restore(from)?,
                Step::Entry(index, entry) => remains.apply(index, entry),
                Step::Lost(_) => remains.lose(),
            }
            Ok(())
        })?;
        Ok((Outcome { lost_samples: remains.lost_samples, ..Outcome::of(id, &replayed) }, replayed, remains))
    }

    fn replay_group(&mut self, id: GroupId) -> anyhow::Result<(Outcome, Replayed, SnapshotWriter)> {
        let GroupKind::Shard(epoch, shard) = id.kind() else {
            let mut machine = alerting::Machine::new(alerting::Shared::default());
            let replayed = replay(&mut self.salvage, id, &mut machine)?;
            return Ok((Outcome::of(id, &replayed), replayed, machine.snapshot()?));
        };
        let (outcome, replayed, remains) = self.replay_shard(id)?;
        let version = |tenant: &str| {
            let table = self.state.tables.iter().find(|(known, _)| known.as_str() == tenant);
            table.and_then(|(_, table)| table.version)
        };
        if let Some((tenant, _)) = remains.tables().iter().find(|(tenant, flushed)| version(tenant) < Some(*flushed)) {
            bail!("the log has lost a version of the table of tenant {tenant}. {}", self.from_bucket());
        }
        let flushed = self.state.applications.get(&app_of(epoch, shard)).copied().unwrap_or(0);
        Ok((outcome, replayed, remains.finish(flushed)?))
    }

    /// Refuses a catalog that lacks versions which the bucket has: the next ones would get their numbers.
    async fn compare_with_bucket(&self) -> anyhow::Result<()> {
        let identity =
            Identity::read(&self.data_dir)?.context("the data directory does not say which bucket it has")?;
        let bucket = Bucket::open(&identity.bucket)?;
        let tables = Tables::new(bucket.clone(), store::Metrics::default());
        for dir in tables.all().await? {
            let known = self.state.tables.get(dir.tenant()).and_then(|table| table.version);
            if newest_version(&bucket, &dir).await? > known {
                bail!("the log has lost a version of the table of tenant {}. {}", dir.tenant(), self.from_bucket());
            }
        }
        Ok(())
    }

    /// What to do where the log does not say enough.
    fn from_bucket(&self) -> String {
        format!(
            "Begin anew with what was flushed to the bucket: move raft/ and node.json out of {}, remove the object \
             {} from the bucket, and start the node",
            self.data_dir.display(),
            layout::OWNER
        )
    }

    /// Gives the new log the name of the damaged one; the name of that.
    fn exchange(&self, new: &Path) -> anyhow::Result<PathBuf> {
        let old = self.data_dir.join(LOG);
        let names = std::iter::once(DAMAGED.to_owned()).chain((2..).map(|n| format!("{DAMAGED}-{n}")));
        let kept = names.map(|name| self.data_dir.join(name)).find(|path| !path.exists());
        let kept = kept.context("BUG: names are infinite")?;
        give_to_owner(&self.data_dir, new, &old)?;
        // In one step: a node that finds no log takes itself for a new one.
        let exchanged = renameat_with(CWD, new, CWD, &old, RenameFlags::EXCHANGE);
        exchanged.with_context(|| format!("exchange {} and {}", new.display(), old.display()))?;
        fs::rename(new, &kept).with_context(|| format!("rename {} to {}", new.display(), kept.display()))?;
        SystemDisk.sync_dir(&self.data_dir).with_context(|| format!("sync {}", self.data_dir.display()))?;
        Ok(kept)
    }
}

/// Gives files the owner of the log that they replace: repairs are often made by root.
fn give_to_owner(data_dir: &Path, new: &Path, old: &Path) -> anyhow::Result<()> {
    let owner = fs::metadata(old).with_context(|| format!("look at {}", old.display()))?;
    let mut paths = vec![data_dir.join("lock"), new.to_owned()];
    while let Some(path) = paths.pop() {
        let given = std::os::unix::fs::chown(&path, Some(owner.uid()), Some(owner.gid()));
        given.with_context(|| format!("give {} to the owner of {}", path.display(), old.display()))?;
        if path.is_dir() {
            let inside =
                fs::read_dir(&path).and_then(|all| all.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>, _>>());
            paths.extend(inside.with_context(|| format!("list {}", path.display()))?);
        }
    }
    Ok(())
}

/// Why a node does not start. A damaged log will be damaged the next time, too: it has to be looked at.
pub fn explain(data_dir: &Path, e: anyhow::Error) -> anyhow::Error {
    let is_damage = |cause: &(dyn std::error::Error + 'static)| {
        matches!(cause.downcast_ref::<RaftError>(), Some(RaftError::Corrupt { .. }))
    };
    if !e.chain().any(is_damage) {
        return e;
    }
    let dir = data_dir.display();
    Refused(format!("{e:#}. `metrolith log check --data-dir {dir}` says what is lost and what to do")).into()
}

/// What to do with a damaged node of a cluster.
const FROM_OTHERS: &str = "move its data directory away and start it, it gets what they have \
                               (see \"Clusters\" in docs/operations.md)";

impl Outcome {
    fn of(id: GroupId, replayed: &Replayed) -> Self {
        Self { group: id.name(), entries: replayed.entries, lost: replayed.lost, lost_samples: 0 }
    }
}

/// Replays a group whose commands can do without those that are lost: they name what they change.
fn replay(salvage: &mut Salvage, id: GroupId, machine: &mut dyn StateMachine) -> anyhow::Result<Replayed> {
    let replayed = salvage.replay(id, &mut |step| {
        match step {
            Step::Restore(from) => machine.restore(from)?,
            Step::Entry(index, entry) => drop(machine.apply(index, entry)),
            Step::Lost(_) => {}
        }
        Ok(())
    });
    Ok(replayed?)
}
