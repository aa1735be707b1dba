//! Gets samples and settings out of a stopped data directory, and makes a new cluster of it.
//!
//! *Flow* of a recovery:
//! 1. Depose the former cluster in the bucket, and save the directory's shards and settings to the archive.
//! 2. Create a single-node cluster in `recovering/`, with the alerts and what waits to be sent (`successor`). Its first
//!    start replays the archive.
//! 3. Claim the bucket, move the former log to `former-<cluster>/`, and the new one into its place.
//!
//! *Invariants:* the former log is never changed. While `recovering/` exists, the node does not start, and the
//! recovery can be repeated. Former members have another cluster id, so they reach neither nodes nor the bucket.
//!
//! *Not here:* reading the log (`repair`), replaying (`recovery`).

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;

use super::data_dir::DataDirLock;
use super::identity::{FILE as IDENTITY_FILE, NodeIdentity};
use super::repair::{self, GroupRecovery, StoppedLog};
use super::startup::{self, RAFT_DIR};
use super::successor::Successor;
use metrolith_alerting::AlertingStateHandle;
use metrolith_catalog::meta::{META, State};
use metrolith_catalog::store::generation::{Generation, Marker};
use metrolith_catalog::store::{Bucket, DEPOSED};
use metrolith_env::{Disk, StateFile, SystemDisk, SystemRng, crash};
use metrolith_formats::proto::compressed::compress;
use metrolith_raft::peers::Peers;
use metrolith_raft::peers::tls::Tls;
use metrolith_raft::{GroupId, Host, HostOptions, LogMark, SnapshotWriter, StateMachine};
use metrolith_recovery::messages::Settings;
use metrolith_recovery::objects::{OBJECT_BYTES, Object, Source};
use metrolith_recovery::{restored, shard_ahead_of, versions};
use metrolith_scrape::sending::Handover;

pub(super) const RECOVERING_DIR: &str = "recovering";
const RECEIVERS_FILE: &str = "receivers";

/// Hands the receivers to the new cluster, because the bucket takes them only with a key.
pub(super) fn receivers_file(dir: &Path) -> StateFile<Settings> {
    StateFile::protobuf(dir.join(RECEIVERS_FILE))
}

pub(crate) struct Survivor {
    log: StoppedLog,
    data_dir: PathBuf,
    pub identity: NodeIdentity,
}

/// A shard with all entries of its log, since any may have been acknowledged.
pub(crate) struct SavedShard {
    /// Its samples, as objects of the archive.
    pub objects: Vec<(Object, Bytes)>,
    pub recovery: GroupRecovery,
    /// The objects lack these queues, which a replay would count as lost.
    unsent: Handover,
}

impl Survivor {
    pub(crate) fn is_data_dir(path: &Path) -> bool {
        path.join(RAFT_DIR).join("log").is_dir()
    }

    pub(crate) fn open(data_dir: &Path) -> anyhow::Result<Self> {
        let log = StoppedLog::open(data_dir)?;
        let identity = NodeIdentity::read(data_dir)?.filter(NodeIdentity::is_member);
        let identity =
            identity.with_context(|| format!("{} has no {IDENTITY_FILE} that names a cluster", data_dir.display()))?;
        Ok(Self { log, data_dir: data_dir.to_owned(), identity })
    }

    pub(crate) fn state(&self) -> &State {
        &self.log.state
    }

    /// The restored copy that the node ran on, if any.
    pub(crate) fn generation(&self) -> anyhow::Result<Option<Generation>> {
        let file = super::bucket::generation_file(&self.data_dir);
        let saved = file.read().with_context(|| format!("read {}", file.path().display()))?;
        Ok(saved.filter(|(cluster, _)| *cluster == self.identity.cluster).map(|(_, generation)| generation))
    }

    pub(crate) fn shards(&self) -> Vec<GroupId> {
        self.log.salvage.groups().into_iter().filter(|group| group.shard().is_some()).collect()
    }

    pub(crate) fn shard(&mut self, id: GroupId) -> anyhow::Result<SavedShard> {
        let ((recovery, summary, shard), mut snapshot) = (self.log.replay_shard(id)?, Vec::new());
        let unsent = Handover::take(&shard.state, summary.last_index() + 1)?;
        shard.finish(0)?(&mut snapshot)?;
        let (last, crc) = (LogMark { index: summary.last_index(), fingerprint: 0 }, crc32fast::hash(&snapshot).into());
        let parts = snapshot.len().div_ceil(OBJECT_BYTES) as u64;
        let object = |(bytes, part)| anyhow::Ok((Object::Snapshot { last, crc, part, parts }, compress(bytes)?));
        let objects = snapshot.chunks(OBJECT_BYTES).zip(0..).map(object).collect::<Result<_, _>>()?;
        Ok(SavedShard { objects, recovery, unsent })
    }

    pub(crate) fn settings(&mut self) -> anyhow::Result<Settings> {
        let (state, ..) = self.alerting()?;
        Ok(Settings::of(self.state(), &state))
    }

    /// The alerting group's state and machine, and the index of its last entry.
    fn alerting(&mut self) -> anyhow::Result<(AlertingStateHandle, metrolith_alerting::Machine, u64)> {
        let state = AlertingStateHandle::default();
        let mut machine = metrolith_alerting::Machine::new(state.clone());
        let summary = repair::replay(&mut self.log.salvage, GroupId::ALERTING, &mut machine)?;
        Ok((state, machine, summary.last_index()))
    }

    /// Saves the shards as a source, which the owner of the bucket replays. Returns their queues.
    pub(super) async fn save_shards(
        &mut self,
        bucket: &Bucket,
        report: &mut (dyn FnMut(&GroupRecovery) + Send),
    ) -> anyhow::Result<BTreeMap<GroupId, Handover>> {
        let mut queues = BTreeMap::new();
        let source = Source::new(bucket, &self.identity.cluster).sibling(self.identity.meta_replica()?);
        for id in self.shards() {
            let SavedShard { objects, recovery, unsent } = self.shard(id)?;
            for (object, bytes) in objects {
                source.put(id, object, bytes).await?;
            }
            report(&recovery);
            queues.insert(id, unsent);
        }
        versions::archive(&source, META, self.state()).await?;
        source.mark(Object::Complete).await?;
        Ok(queues)
    }

    /// The names of the other members that answer.
    pub(crate) async fn running_members(&self) -> anyhow::Result<Vec<String>> {
        let (peers, mut running) = (Peers::default(), Vec::new());
        startup::set_peer_identity(&peers, &self.identity);
        for node in self.state().stateful_nodes().filter(|node| node.id != self.identity.node()) {
            peers.set_address(node.id, Some(node.grpc.clone()));
            if peers.answers_ping(node.id).await || Tls::is_spoken_at(&node.grpc).await? {
                running.push(node.name.clone());
            }
        }
        Ok(running)
    }

    /// Returns the cluster's `bucket`, unless another cluster has it by now.
    pub(crate) async fn if_owned(&self, bucket: Bucket) -> anyhow::Result<Bucket> {
        let cluster = &self.identity.cluster;
        match bucket.owner().await.with_context(|| format!("read the owner of bucket {}", bucket.url()))? {
            Some(owner) if owner.trim_start_matches(DEPOSED) == cluster => Ok(bucket),
            Some(owner) if self.fits_copy(&owner) => Ok(bucket),
            Some(owner) => bail!(super::bucket::taken_over(&bucket, &format!("cluster {owner}"), cluster)),
            None => bail!("{} has no owner marker: mount it, or fill it with `metrolith restore`", bucket.url()),
        }
    }

    /// Whether `marker` is that of a restored copy, and would not silence a live cluster.
    fn fits_copy(&self, marker: &str) -> bool {
        matches!(Marker::parse(marker), Marker::Copy { is_drill, .. } if !is_drill || self.state().is_drill())
    }

    /// Runs the first two steps of a recovery.
    pub(crate) async fn prepare_recovery(
        mut self,
        bucket: &Bucket,
        report: &mut (dyn FnMut(&GroupRecovery) + Send),
    ) -> anyhow::Result<()> {
        let (dir, state) = (self.data_dir.join(RECOVERING_DIR), Arc::clone(&self.log.state));
        let node = state
            .nodes
            .get(&self.identity.node())
            .context("the log does not list this node: use `metrolith import`")?;
        ensure!(!self.identity.is_stateless, "this node has no role ingest, and so no samples: recover another");
        if dir.join(RAFT_DIR).exists() {
            fs::remove_dir_all(dir.join(RAFT_DIR))?;
        }
        fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
        // In its own bucket the mark decides, because the survivor may have missed a promotion.
        if state.is_drill() && bucket.owner().await?.is_some_and(|marker| self.fits_copy(&marker)) {
            bucket.mark_as_drill().await?;
        }
        bucket.depose(&self.identity.cluster).await?;
        let (mut unsent, source) =
            (self.save_shards(bucket, report).await?, Source::new(bucket, &self.identity.cluster));
        for (group, objects) in source.list().await?.groups {
            let known = unsent.get(&group).map_or(0, |queues| queues.next_index);
            if let Some((shard, next_index)) = shard_ahead_of(known, &source, group, &objects).await? {
                unsent.insert(group, Handover::take(&shard, next_index)?);
            }
        }
        let (index, snapshot) = self.save_alerting(&source, &dir).await?;
        restored::remove_settings(bucket).await?;
        crash::point("recover-saved");
        let successor = Successor { bucket, identity: &self.identity, node, former: &state };
        let options = HostOptions::new(dir.join(RAFT_DIR), startup::node_of(None));
        let host = Host::open(options, repair::disk(), repair::clock(), Arc::new(SystemRng), repair::metrics()).await?;
        let created = successor.create(&host, (index, snapshot), unsent).await;
        host.shutdown().await;
        let identity = created?;
        source.mark(Object::QueuesKept).await?;
        source.forget_firing_before(index).await?;
        identity.write(&dir)
    }

    /// Saves the settings. Returns the new alerting group's first index and snapshot.
    async fn save_alerting(&mut self, source: &Source, dir: &Path) -> anyhow::Result<(u64, SnapshotWriter)> {
        let (state, mut machine, last_index) = self.alerting()?;
        // The higher index counts. On a tie the directory has the limits that were set last.
        let (settings, index) = (Settings::of(self.state(), &state), last_index + 1);
        receivers_file(dir).write(&settings.only_receivers())?;
        let own = settings.write(source, index, None).await?;
        let newer = source.objects(GroupId::ALERTING).await?.pop().filter(|newest| *newest != own);
        if let Some(newer) = newer {
            state.give_up_settings(index, source.read::<Settings>(GroupId::ALERTING, newer).await?.definitions()?);
        }
        state.keep_only_node(self.identity.node(), startup::node_of(None));
        Ok((index, machine.snapshot()?))
    }
}

pub(crate) fn is_recovery_prepared(data_dir: &Path) -> bool {
    data_dir.join(RECOVERING_DIR).join(IDENTITY_FILE).exists()
}

/// Runs the last step of a recovery. Returns the directory of the former log.
pub(crate) async fn finish_recovery(data_dir: &Path) -> anyhow::Result<PathBuf> {
    let (_lock, dir) = (DataDirLock::acquire(data_dir)?, data_dir.join(RECOVERING_DIR));
    let identity =
        |dir: &Path| NodeIdentity::read(dir)?.with_context(|| format!("{} has no {IDENTITY_FILE}", dir.display()));
    let (old, new) = (identity(data_dir)?, identity(&dir)?);
    super::bucket::succeed(&Bucket::open_for_command(&new.bucket)?, &new.cluster).await?;
    let former = data_dir.join(format!("former-{}", old.cluster));
    let shift = |name: &str, from: &Path, to: &Path| {
        if from.join(name).exists() {
            fs::rename(from.join(name), to.join(name))?;
        }
        SystemDisk.sync_dir(to).and_then(|()| SystemDisk.sync_dir(from))
    };
    if dir.join(RAFT_DIR).exists() {
        fs::create_dir_all(&former)?;
        old.write(&former)?;
        super::amnesia::MARK_FILES.iter().chain([&RAFT_DIR]).try_for_each(|name| shift(name, data_dir, &former))?;
    }
    crash::point("recover-moved");
    [RAFT_DIR, RECEIVERS_FILE, IDENTITY_FILE].iter().try_for_each(|name| shift(name, &dir, data_dir))?;
    fs::remove_dir(dir)?;
    Ok(former)
}
