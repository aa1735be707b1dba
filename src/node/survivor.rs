//! Gets samples and settings out of a stopped data directory, and makes a new cluster of it.
//!
//! *Flow* of a recovery:
//! 1. Depose the former cluster in the bucket, and save the directory's shards and settings to the archive.
//! 2. Create a single-node cluster in `recovering/`, as a take-over does. Its first start replays the archive.
//! 3. Claim the bucket, move the former log to `former-<cluster>/`, and the new one into its place.
//!
//! *Invariants:* the former log is never changed. While `recovering/` exists, the node does not start, and the
//! recovery can be repeated. Former members have another cluster id, so they reach neither nodes nor the bucket.
//!
//! *Not here:* reading the log (`repair`), replaying (`recovery`).

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use prost::Message;

use super::data_dir::DataDirLock;
use super::identity::{FILE as IDENTITY_FILE, NodeIdentity};
use super::repair::{self, GroupRecovery, StoppedLog};
use super::startup::{self, RAFT_DIR};
use crate::alerting::{self, AlertingStateHandle};
use crate::config::Config;
use crate::env::{Disk, SystemDisk, SystemRng, crash};
use crate::meta::{META, State};
use crate::peers::Peers;
use crate::proto::archive::Settings;
use crate::raft::{GroupId, Host, HostOptions, LogMark};
use crate::recovery::objects::{OBJECT_BYTES, Object, Source, compress};
use crate::recovery::versions;
use crate::store::{self, Bucket, DEPOSED, Tables};

pub(super) const RECOVERING_DIR: &str = "recovering";
/// Hands the receivers to the new cluster, because the bucket takes them only with a key.
pub(super) const RECEIVERS_FILE: &str = "receivers";

pub(crate) struct Survivor {
    log: StoppedLog,
    data_dir: PathBuf,
    pub identity: NodeIdentity,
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

    pub(crate) fn shards(&self) -> Vec<GroupId> {
        self.log.salvage.groups().into_iter().filter(|group| group.shard().is_some()).collect()
    }

    /// A shard as objects of the archive. It has all entries of the log, since any may have been acknowledged.
    pub(crate) fn shard(&mut self, id: GroupId) -> anyhow::Result<(Vec<(Object, Bytes)>, GroupRecovery)> {
        let ((recovery, summary, shard), mut snapshot) = (self.log.replay_shard(id)?, Vec::new());
        shard.finish(0)?(&mut snapshot)?;
        let (last, crc) = (LogMark { index: summary.last_index(), fingerprint: 0 }, crc32fast::hash(&snapshot).into());
        let parts = snapshot.len().div_ceil(OBJECT_BYTES) as u64;
        let object = |(bytes, part)| anyhow::Ok((Object::Snapshot { last, crc, part, parts }, compress(bytes)?));
        Ok((snapshot.chunks(OBJECT_BYTES).zip(0..).map(object).collect::<Result<_, _>>()?, recovery))
    }

    /// The tenants' settings, and their index in the alerting group's log.
    pub(crate) fn settings(&mut self) -> anyhow::Result<(Settings, u64)> {
        let state = AlertingStateHandle::default();
        let summary =
            repair::replay(&mut self.log.salvage, GroupId::ALERTING, &mut alerting::Machine::new(state.clone()))?;
        Ok((Settings::of(self.state(), &state), summary.last_index()))
    }

    /// Saves the shards as a source, which the owner of the bucket replays.
    pub(super) async fn save_shards(
        &mut self,
        bucket: &Bucket,
        report: &mut (dyn FnMut(&GroupRecovery) + Send),
    ) -> anyhow::Result<()> {
        let source = Source::new(bucket, &self.identity.cluster).sibling(self.identity.meta_replica()?);
        for id in self.shards() {
            let (objects, recovery) = self.shard(id)?;
            for (object, bytes) in objects {
                source.put(id, object, bytes).await?;
            }
            report(&recovery);
        }
        versions::archive(&source, META, self.state()).await?;
        Ok(source.mark(Object::Complete).await?)
    }

    /// The names of the other members that answer without TLS.
    pub(crate) async fn running_members(&self) -> Vec<String> {
        let (peers, mut running) = (Peers::default(), Vec::new());
        startup::set_peer_identity(&peers, &self.identity);
        for node in self.state().stateful_nodes().filter(|node| node.id != self.identity.node()) {
            peers.set_address(node.id, Some(node.grpc.clone()));
            running.extend(peers.answers_ping(node.id).await.then(|| node.name.clone()));
        }
        running
    }

    /// Opens the cluster's bucket, unless another cluster has it by now.
    pub(crate) async fn bucket(&self) -> anyhow::Result<Bucket> {
        let (bucket, cluster) = (Bucket::open(&self.identity.bucket)?, &self.identity.cluster);
        match bucket.owner().await.with_context(|| format!("read the owner of bucket {}", bucket.url()))? {
            Some(owner) if owner.trim_start_matches(DEPOSED) == cluster => Ok(bucket),
            Some(owner) => bail!(super::bucket::taken_over(&bucket, &format!("cluster {owner}"), cluster)),
            None => bail!("{} has no owner marker: mount it, or fill it with `metrolith restore`", bucket.url()),
        }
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
        bucket.depose(&self.identity.cluster).await?;
        self.save_shards(bucket, report).await?;
        let ((settings, index), source) = (self.settings()?, Source::new(bucket, &self.identity.cluster));
        let mut receivers = File::create(dir.join(RECEIVERS_FILE))?;
        receivers.write_all(&settings.only_receivers().encode_to_vec()).and_then(|()| receivers.sync_all())?;
        // The higher index counts. On a tie the directory has the limits that were set last.
        settings.write(&source, index + 1, None).await?;
        crash::point("recover-saved");
        let config = Config {
            node_name: node.name.clone(),
            zone: node.zone.clone(),
            bucket: self.identity.bucket.clone(),
            replication: state.replication,
            shards: state.shard_map.shards,
            ..Config::default()
        };
        let options = HostOptions::new(dir.join(RAFT_DIR), startup::node_of(None));
        let host = Host::open(options, repair::disk(), repair::clock(), Arc::new(SystemRng), repair::metrics()).await?;
        let (meta, views) = startup::start_meta(&host, None).await?;
        let tables = Tables::without_fail_fast(bucket.clone(), store::Metrics::default());
        let created = startup::bootstrap_cluster(&config, &node.grpc, &meta, &views, &tables).await;
        host.shutdown().await;
        created?;
        startup::first_identity(&config, &meta, &views)?.write(&dir)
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
    super::bucket::succeed(&Bucket::open(&new.bucket)?, &new.cluster).await?;
    let former = data_dir.join(format!("former-{}", old.cluster));
    let shift = |name: &str, from: &Path, to: &Path| {
        if from.join(name).exists() {
            fs::rename(from.join(name), to.join(name))?;
        }
        SystemDisk.sync_dir(to).and_then(|()| SystemDisk.sync_dir(from))
    };
    repair::copy_ownership(data_dir, &dir, &data_dir.join(IDENTITY_FILE))?;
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
