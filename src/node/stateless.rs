//! The membership of a stateless node (`meta::roles`), which lasts as long as its process.
//!
//! *Flow:* the node joins under a new id at every start, and removes itself when it stops. If it dies or is cut off,
//! meta's leader removes it. A node that outlives its removal exits, so that it is restarted and joins again.
//!
//! *Invariants:* a log is discarded only if its node joined as a stateless one, whatever the settings say now.
//!
//! *Not here:* admission (`meta::admission`), timing unreachable nodes (`reconciler`).

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;

use super::identity::NodeIdentity;
use super::startup::RAFT_DIR;
use metrolith_catalog::meta::{self, Command, MetaReply};
use metrolith_model::NodeId;

/// How long a stateless node may be unreachable, unless `replace_after` is shorter.
pub(super) const REMOVE_AFTER: Duration = Duration::from_secs(60);
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Discards the identity and the log that a stateless node has left. Its cache stays.
pub(super) fn discard_membership(data_dir: &Path) -> anyhow::Result<()> {
    if !NodeIdentity::read(data_dir)?.is_some_and(|stored| stored.is_stateless) {
        return Ok(());
    }
    // The identity goes last, so that the next start finishes an interrupted removal.
    let log = data_dir.join(RAFT_DIR);
    match std::fs::remove_dir_all(&log) {
        Err(e) if e.kind() != ErrorKind::NotFound => Err(e).with_context(|| format!("remove {}", log.display())),
        _ => NodeIdentity::remove(data_dir),
    }
}

/// Removes a stateless node from the cluster. After a failure, meta's leader tries again.
pub(super) async fn remove(meta: &meta::Client, node: NodeId) {
    let limit = meta.deadline(REMOVAL_TIMEOUT);
    match tokio::time::timeout(limit, meta.propose(Command::RemoveNode { node, force: false })).await {
        Ok(Ok(MetaReply::Done)) => tracing::info!(%node, "removed a stateless node from the cluster"),
        outcome => tracing::warn!(%node, ?outcome, "cannot remove a stateless node from the cluster yet"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_config::{Role, RoleSet};
    use metrolith_raft::ReplicaId;

    #[test]
    fn a_node_that_joined_with_ingest_keeps_the_role_and_its_log() {
        for is_stateless in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let mut me = NodeIdentity::new("c".into(), NodeId(3), ReplicaId(1), String::new());
            me.is_stateless = is_stateless;
            me.write(dir.path()).unwrap();
            std::fs::create_dir(dir.path().join(RAFT_DIR)).unwrap();
            discard_membership(dir.path()).unwrap();
            let has_ingest = me.roles(RoleSet::of_names(["query"])).has(Role::Ingest);
            let has_identity = NodeIdentity::read(dir.path()).unwrap().is_some();
            assert_eq!([has_ingest, has_identity, dir.path().join(RAFT_DIR).exists()], [!is_stateless; 3]);
        }
    }
}
