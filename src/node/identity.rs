//! The node's persistent identity, which lets it find its cluster after a restart.
//!
//! *Invariants:* the file is written atomically, and a joining node writes it before any other cluster state. The
//! identity belongs to the data directory: a node that loses the directory is a new node.
//!
//! *Not here:* the cluster's record of the node (`meta`).

use std::path::Path;

use anyhow::Context;
use serde::{Deserialize, Serialize};

use metrolith_config::{Role, RoleSet};
use metrolith_env::StateFile;
use metrolith_model::NodeId;
use metrolith_raft::ReplicaId;

/// Name of the file in the data directory.
pub(super) const FILE: &str = "node.json";

/// Whether a node has started in `dir`.
pub(crate) fn is_data_dir(dir: &Path) -> bool {
    dir.join(FILE).exists()
}

/// The contents of `node.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeIdentity {
    /// The cluster's id.
    pub cluster: String,
    /// The node's id, or 0 while its join request is pending.
    pub node: u64,
    /// The id of the node's meta replica, in hexadecimal.
    meta_replica: String,
    /// The URL of the cluster's bucket.
    pub bucket: String,
    /// Whether the node joined without the role `ingest`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stateless: bool,
    /// Whether the node has learned that the cluster has removed it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_removed: bool,
}

impl NodeIdentity {
    pub(crate) fn new(cluster: String, node: NodeId, meta_replica: ReplicaId, bucket: String) -> Self {
        Self {
            cluster,
            node: node.0,
            meta_replica: meta_replica.to_string(),
            bucket,
            is_stateless: false,
            is_removed: false,
        }
    }

    /// The roles in effect. A node that joined with `ingest` keeps it, because groups may rely on its log.
    pub(crate) fn roles(&self, configured: RoleSet) -> RoleSet {
        if self.is_stateless { configured } else { configured.with(Role::Ingest) }
    }

    pub(crate) fn node(&self) -> NodeId {
        NodeId(self.node)
    }

    pub(crate) fn meta_replica(&self) -> anyhow::Result<ReplicaId> {
        let id = u64::from_str_radix(&self.meta_replica, 16);
        id.map(ReplicaId).with_context(|| format!("{FILE}: replica {:?} is not a number", self.meta_replica))
    }

    fn file(dir: &Path) -> StateFile<Self> {
        StateFile::pretty_json(dir.join(FILE))
    }

    /// Reads the identity from a data directory. Returns `None` if there is no identity file.
    pub(crate) fn read(dir: &Path) -> anyhow::Result<Option<Self>> {
        Self::file(dir).read().with_context(|| format!("read {}", dir.join(FILE).display()))
    }

    /// Whether the cluster has assigned an id. Until then the identity only records a pending join request.
    pub(crate) fn is_member(&self) -> bool {
        self.node != 0
    }

    /// Durably removes the identity from a data directory.
    pub(crate) fn remove(dir: &Path) -> anyhow::Result<()> {
        Self::file(dir).remove().with_context(|| format!("remove {}", dir.join(FILE).display()))
    }

    /// Durably writes the identity to a data directory.
    pub(crate) fn write(&self, dir: &Path) -> anyhow::Result<()> {
        Self::file(dir).write(self).with_context(|| format!("write {}", dir.join(FILE).display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_round_trips_and_a_damaged_file_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(NodeIdentity::read(dir.path()).unwrap(), None);
        let me = NodeIdentity::new("c".into(), NodeId(3), ReplicaId(u64::MAX), "file:///b".into());
        me.write(dir.path()).unwrap();
        let restored = NodeIdentity::read(dir.path()).unwrap().unwrap();
        assert_eq!((restored.meta_replica().unwrap(), &restored), (ReplicaId(u64::MAX), &me));
        NodeIdentity::remove(dir.path()).unwrap();
        assert_eq!(NodeIdentity::read(dir.path()).unwrap(), None);
        std::fs::write(dir.path().join(FILE), "{").unwrap();
        assert!(NodeIdentity::read(dir.path()).is_err());
    }
}
