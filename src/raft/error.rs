//! Errors of the replicated log.
//!
//! *Invariants:* a proposal that returns an error has no effect, with two exceptions: it may still be applied if the
//! error is [`RaftError::Unknown`], or if its replica stopped or failed while it was in flight. [`RaftError::Fatal`]
//! means that this node must stop.

use std::io;

use crate::types::{GroupId, Peer, ReplicaId};
use metrolith_model::error::{HasKind, Kind};

/// The failure of an operation on a group.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RaftError {
    /// This replica is not the leader; the proposal was not appended.
    #[error("{} {}", .group.name(), led_by(.leader.as_ref()))]
    NotLeader {
        group: GroupId,
        /// The last known leader.
        leader: Option<(ReplicaId, Peer)>,
    },
    /// The group cannot serve requests now. Nothing was appended, unless the replica stopped during the proposal.
    #[error("{} is unavailable: {reason}", .group.name())]
    Unavailable { group: GroupId, reason: String },
    /// The leader changed while the proposal was in flight; it may or may not be applied.
    #[error("{} lost its leader while committing, outcome unknown", .group.name())]
    Unknown { group: GroupId },
    /// The proposal exceeds the maximum entry size.
    #[error("propose to {}: entry has {bytes} bytes, at most {limit} are allowed", .group.name())]
    TooLarge {
        group: GroupId,
        bytes: usize,
        /// Maximum entry size in bytes.
        limit: usize,
    },
    /// The group or replica is not on this node. Also returned for starting a group that is already started.
    #[error("{}: {reason}", .group.name())]
    NoSuchGroup { group: GroupId, reason: String },
    /// Stored data failed verification.
    #[error("read {what}: {reason}")]
    Corrupt {
        /// The affected file or directory.
        what: String,
        /// The position and nature of the corruption.
        reason: String,
    },
    /// A disk operation failed while opening the log or snapshots.
    #[error("{what}: {reason}")]
    Disk {
        /// The failed operation.
        what: String,
        reason: String,
    },
    /// The log or a state machine failed: this node must stop.
    #[error("raft stopped: {reason}")]
    Fatal {
        /// The first failure that occurred.
        reason: String,
    },
}

fn led_by(leader: Option<&(ReplicaId, Peer)>) -> String {
    leader.map_or_else(|| "has no leader now".to_owned(), |(_, peer)| format!("is led by node {}", peer.node))
}

impl HasKind for RaftError {
    fn kind(&self) -> Kind {
        match self {
            RaftError::NotLeader { .. } | RaftError::Unavailable { .. } | RaftError::Unknown { .. } => {
                Kind::Unavailable
            }
            RaftError::TooLarge { .. } => Kind::Invalid,
            RaftError::NoSuchGroup { .. } => Kind::NotFound,
            RaftError::Corrupt { .. } => Kind::Corrupt,
            RaftError::Disk { .. } | RaftError::Fatal { .. } => Kind::Internal,
        }
    }
}

impl RaftError {
    pub(crate) fn corrupt(what: impl ToString, reason: impl ToString) -> Self {
        Self::Corrupt { what: what.to_string(), reason: reason.to_string() }
    }

    pub(crate) fn fatal(reason: impl ToString) -> Self {
        Self::Fatal { reason: reason.to_string() }
    }

    /// For `map_err`: wraps an I/O error of the operation `what`.
    pub(crate) fn disk(what: impl ToString) -> impl FnOnce(io::Error) -> Self {
        move |e| Self::Disk { what: what.to_string(), reason: e.to_string() }
    }
}

impl From<RaftError> for io::Error {
    fn from(e: RaftError) -> Self {
        let kind =
            if matches!(e, RaftError::Corrupt { .. }) { io::ErrorKind::InvalidData } else { io::ErrorKind::Other };
        io::Error::new(kind, e)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::{Epoch, NodeId, ShardId};

    #[test]
    fn messages_use_the_names_of_the_cluster_status() {
        let group = GroupId::of_shard(Epoch(1), ShardId(9));
        let leader = Some((ReplicaId(0xfeed), Peer { node: NodeId(2) }));
        assert_eq!(RaftError::NotLeader { group, leader }.to_string(), "shard 9 is led by node 2");
        assert_eq!(RaftError::NotLeader { group, leader: None }.to_string(), "shard 9 has no leader now");
        let group = GroupId::of_shard(Epoch(2), ShardId(0));
        let e = RaftError::Unavailable { group, reason: "no disk".into() };
        assert_eq!(e.to_string(), "shard 0 of epoch 2 is unavailable: no disk");
        assert_eq!(GroupId(0).name(), "meta");
    }
}
