//! What a node does once its cluster has removed it: it is not ready, and with `rejoin_after_removal` it starts anew.
//!
//! *Invariants:*
//! - Only meta's word counts as a removal. A node that is cut off or drained keeps its identity.
//! - A node joins again only when it starts, so `cluster remove` is not undone while the process runs.
//! - The former identity and WAL are moved, not deleted: after `--lose-data`, they may hold the only copy of samples.
//!
//! *Not here:* asking meta (`announce`), stateless nodes, which join anew at every start (`stateless`).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tokio::sync::SetOnce;

use super::identity::NodeIdentity;
use super::startup::RAFT_DIR;
use metrolith_api::http::Readiness;
use metrolith_catalog::meta::{self, META, Placement, Views};
use metrolith_config::Config;
use metrolith_env::work::run_blocking;
use metrolith_env::{Disk, SystemDisk};
use metrolith_model::NodeId;

/// Advice for the operator of a node that is not a member of the cluster.
pub(super) const REJOIN_HINT: &str = "To join as a new node, start with an empty data directory";

const MEMBERSHIP_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Resolves once meta's leader does not list this node's replica. A removed node gets no more entries, so its own view
/// may never show the removal.
pub(super) async fn until_unlisted(meta: &meta::Client) {
    let me = meta.group.replica();
    loop {
        tokio::time::sleep(MEMBERSHIP_CHECK_INTERVAL).await;
        let voters = meta.views.current().groups.get(&META).map(Placement::voting_nodes).unwrap_or_default();
        let members = meta.fetch_members(META, voters).await;
        if members.is_some_and(|members| !members.learners.contains_key(&me) && !members.voters.contains_key(&me)) {
            return;
        }
    }
}

/// Marks the identity in `data_dir` as removed.
pub(super) async fn record(data_dir: &Path) {
    let dir = data_dir.to_owned();
    let mark = move || match NodeIdentity::read(&dir)? {
        Some(mut me) => {
            me.is_removed = true;
            me.write(&dir)
        }
        None => Ok(()),
    };
    if let Err(e) = run_blocking(mark).await.map_err(anyhow::Error::from).flatten() {
        tracing::warn!(error = format!("{e:#}"), "cannot record this node's removal, the next start tries again");
    }
}

/// Reports the node as not ready once its view of meta or `removed` says that it is no member. On Kubernetes, that
/// allows fewer replicas.
pub(super) async fn end_readiness(me: NodeId, mut views: Views, removed: Arc<SetOnce<()>>, ready: Arc<Readiness>) {
    while views.current().has_node(me) && !removed.initialized() {
        tokio::select! {
            Some(_) = views.changed() => {}
            _ = removed.wait() => {}
        }
    }
    ready.set_stopping();
    std::future::pending().await
}

/// Says why a removed node does not start.
pub(super) fn explain(config: &Config, node: NodeId) -> String {
    let hint = if rejoins(config) { "It joins as a new node at its next start" } else { REJOIN_HINT };
    format!("the cluster does not take this node back: node {node} was removed. {hint}")
}

fn rejoins(config: &Config) -> bool {
    config.rejoin_after_removal && !config.join.is_empty() && !config.read_only
}

/// Moves the identity and the WAL of a removed node into `removed-ID/`, if the node is to join again.
pub(super) fn set_aside(config: &Config) -> anyhow::Result<()> {
    let data_dir = &config.data_dir;
    if !rejoins(config) {
        return Ok(());
    }
    let Some(former) = NodeIdentity::read(data_dir)?.filter(|me| me.is_removed && !me.is_stateless) else {
        return Ok(());
    };
    let aside = data_dir.join(format!("removed-{}", former.node));
    std::fs::create_dir_all(&aside).with_context(|| format!("create {}", aside.display()))?;
    former.write(&aside)?;
    let wal = data_dir.join(RAFT_DIR);
    if wal.exists() {
        std::fs::rename(&wal, aside.join(RAFT_DIR)).with_context(|| format!("move {}", wal.display()))?;
    }
    for dir in [&aside, data_dir] {
        SystemDisk.sync_dir(dir).with_context(|| format!("sync {}", dir.display()))?;
    }
    // The identity goes last, so that the next start finishes an interrupted move.
    NodeIdentity::remove(data_dir)?;
    tracing::info!(former = %aside.display(), "this node was removed, and joins as a new one");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_raft::ReplicaId;

    #[tokio::test]
    async fn only_a_removed_node_that_may_rejoin_gives_up_its_identity() {
        for (is_removed, rejoin_after_removal, join, starts_anew) in [
            (true, true, "a:9095", true),
            (false, true, "a:9095", false),
            (true, false, "a:9095", false),
            // It would create a second cluster.
            (true, true, "", false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let data_dir = dir.path().to_owned();
            NodeIdentity::new("c".into(), NodeId(4), ReplicaId(1), String::new()).write(&data_dir).unwrap();
            std::fs::create_dir(data_dir.join("raft")).unwrap();
            if is_removed {
                record(&data_dir).await;
            }
            let config = Config { data_dir, rejoin_after_removal, join: join.into(), ..Config::default() };
            set_aside(&config).unwrap();
            for name in ["node.json", "raft"] {
                assert_eq!(dir.path().join(name).exists(), !starts_anew, "{name}");
                assert_eq!(dir.path().join("removed-4").join(name).exists(), starts_anew, "{name}");
            }
        }
    }
}
