//! Stops a member that has lost what it had acknowledged, usually because it runs on an old copy of its data directory.
//!
//! It must not catch up instead: it has forgotten its votes, and it may have the only replica of a shard. If its vote
//! has already elected a leader that lacks committed entries, the members that have them stop too.
//!
//! *Invariants:* the directory is marked, and never starts again. The proof may be gone by the next start, because only
//! a leader's memory holds it.
//!
//! *Not here:* Raft's proofs (`raft::delivery`), an entire cluster on old copies (`rollback`).

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use tokio::sync::SetOnce;
use tokio::task::JoinSet;

use super::PermanentFailure;
use super::components::Components;
use super::survivor::{RECOVERING_DIR, Survivor};
use metrolith_catalog::meta::{State, Views};
use metrolith_catalog::store::Bucket;
use metrolith_catalog::store::layout::flush_app_id;
use metrolith_env::work::SpawnBoxed;
use metrolith_env::{LongLock, StateFile};
use metrolith_ingest::Shards;
use metrolith_raft::Host;

/// A reason never to start on a data directory again.
struct Mark {
    /// The file in that directory which holds the proof.
    file: &'static str,
    problem: &'static str,
    remedy: &'static str,
}

const OUTDATED: Mark = Mark {
    file: "outdated",
    problem: "is an old copy, or its disk has lost writes",
    remedy: "Move it away, and start with the current one, or with an empty one and the setting join",
};

const DIVERGED: Mark = Mark {
    file: "diverged",
    problem: "has acknowledged writes that the cluster has lost, because another member ran on an old copy",
    remedy: "Keep it for `metrolith import`, and start with an empty one and the setting join",
};

pub(super) const MARK_FILES: [&str; 2] = [OUTDATED.file, DIVERGED.file];

impl Mark {
    fn explain(&self, data_dir: &Path, proof: &str) -> String {
        let Self { problem, remedy, .. } = self;
        format!(
            "data directory {} {problem}: {proof}. {remedy} (\"An old copy\" in docs/backup.md)",
            data_dir.display()
        )
    }
}

impl Components {
    /// Makes the node exit if one of its shards has forgotten a flush.
    pub(super) fn watch_flushes(&self, shards: &Shards, rejection: &Arc<SetOnce<String>>, tasks: &mut JoinSet<()>) {
        let proof = forgotten_flush(self.meta.views.clone(), shards.clone());
        tasks.spawn_boxed(exit_on(OUTDATED, proof, self.config.data_dir.clone(), Arc::clone(rejection)));
    }
}

/// Fails if an earlier process has marked the directory.
pub(super) fn refuse_marked(data_dir: &Path) -> anyhow::Result<()> {
    if fs::read_dir(data_dir.join(RECOVERING_DIR)).is_ok_and(|mut files| files.next().is_some()) {
        bail!(PermanentFailure(format!(
            "`metrolith cluster recover` was interrupted in {}: run it again",
            data_dir.display()
        )));
    }
    for mark in [OUTDATED, DIVERGED] {
        let file = StateFile::bytes(data_dir.join(mark.file));
        let Some(proof) = file.read().with_context(|| format!("read {}", file.path().display()))? else { continue };
        let proof = String::from_utf8_lossy(&proof);
        bail!(PermanentFailure(mark.explain(data_dir, &format!("{} (says the file {})", proof.trim(), mark.file))));
    }
    Ok(())
}

/// Marks the directory and sets `rejection_reason` once there is a proof. Runs until dropped.
async fn exit_on(
    mark: Mark,
    proof: impl Future<Output = String>,
    data_dir: PathBuf,
    rejection_reason: Arc<SetOnce<String>>,
) {
    let proof = proof.await;
    let file = StateFile::bytes(data_dir.join(mark.file));
    // A full disk may still take an empty file.
    if let Err(e) = file.write(&format!("{proof}\n").into_bytes()).or_else(|_| file.write(&Vec::new())) {
        tracing::warn!(error = %e, "cannot mark the data directory as {}: do not start it again", mark.file);
    }
    // If the cell is set, the node is exiting already.
    let _ = rejection_reason.set(mark.explain(&data_dir, &proof));
    std::future::pending().await
}

/// Makes the node exit on a proof from Raft.
pub(super) fn watch_replicas(host: &Host, data_dir: &Path, rejection: &Arc<SetOnce<String>>, tasks: &mut JoinSet<()>) {
    let (first, second) = (host.clone(), host.clone());
    tasks.spawn_boxed(exit_on(OUTDATED, async move { first.amnesia().await }, data_dir.into(), Arc::clone(rejection)));
    tasks.spawn_boxed(exit_on(
        DIVERGED,
        async move { second.divergence().await },
        data_dir.into(),
        Arc::clone(rejection),
    ));
}

/// Resolves with a proof if the only replica of a shard lacks a flush that meta has. No leader can notice that, and the
/// replica would drop its next windows as flushed already.
async fn forgotten_flush(mut views: Views, shards: Shards) -> String {
    loop {
        let state = views.current();
        if let Some(proof) = find_forgotten_flush(&state, &shards).await {
            return proof;
        }
        if views.changed().await.is_none() {
            return std::future::pending().await;
        }
    }
}

async fn find_forgotten_flush(state: &State, shards: &Shards) -> Option<String> {
    // A single node has meta and its shards in one log, and nothing to join.
    if state.has_single_stateful_node() {
        return None;
    }
    let mut shards = Vec::clone(&shards.all());
    shards.retain(|shard| shard.epoch == state.shard_map.epoch && shard.group.is_sole_replica());
    for shard in shards {
        let flushed = state.applications.get(&flush_app_id(shard.epoch, shard.id)).copied().unwrap_or(0);
        let is_behind = || shard.state.lock_read().ledger.last_sequence < flushed;
        // The shard numbers a flush before meta commits it, so after a barrier it must know all those of `state`.
        if is_behind() && shard.group.leader_read_index().await.is_ok() && is_behind() {
            return Some(format!("the only replica of {} lacks its flush {flushed}", shard.group.id().name()));
        }
    }
    None
}

pub(super) fn has_diverged(data_dir: &Path) -> bool {
    data_dir.join(DIVERGED.file).exists()
}

/// Hands the samples of a diverged directory to its cluster, which imports them.
pub(super) async fn save_diverged(data_dir: &Path) -> anyhow::Result<()> {
    let mut survivor = Survivor::open(data_dir)?;
    let bucket = survivor.if_owned(Bucket::open(&survivor.identity.bucket)?).await?.fenced(&survivor.identity.cluster);
    survivor
        .save_shards(&bucket, &mut |saved| tracing::info!(group = saved.group, "saved to the archive for the cluster"))
        .await
        .map(drop)
}
