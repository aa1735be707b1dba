//! Converts Raft errors to and from their wire form.
//!
//! *Invariants:* the cases that callers must distinguish survive the round trip: not leader (with the leader hint),
//! unavailable, outcome unknown.
//!
//! *Not here:* the errors themselves (`error`).

use crate::error::RaftError;
use crate::types::{GroupId, Peer, ReplicaId};
use metrolith_formats::proto::v1::Failure;
use metrolith_formats::proto::v1::failure::Kind as WireKind;
use metrolith_model::NodeId;
use metrolith_model::error::HasKind;

impl From<&RaftError> for Failure {
    fn from(e: &RaftError) -> Self {
        let (kind, leader) = match e {
            RaftError::NotLeader { leader, .. } => (WireKind::NotLeader, *leader),
            RaftError::Unknown { .. } => (WireKind::Unknown, None),
            RaftError::NoSuchGroup { .. } => (WireKind::NotFound, None),
            other => (other.kind().into(), None),
        };
        let (leader_replica, leader_node) = leader.map_or((0, 0), |(replica, peer)| (replica.0, peer.node.0));
        Self { kind: kind.into(), message: e.to_string(), leader_replica, leader_node }
    }
}

impl RaftError {
    /// Rebuilds the error that another node returned for `group`.
    pub fn from_failure(group: GroupId, failure: Failure) -> Self {
        let reason = failure.message;
        match WireKind::try_from(failure.kind) {
            Ok(WireKind::NotLeader) => {
                let peer = Peer { node: NodeId(failure.leader_node) };
                let leader = (failure.leader_node != 0).then_some((ReplicaId(failure.leader_replica), peer));
                Self::NotLeader { group, leader }
            }
            Ok(WireKind::Unknown) => Self::Unknown { group },
            Ok(WireKind::NotFound) => Self::NoSuchGroup { group, reason },
            _ => {
                // The remote message already names the group; avoid repeating that prefix.
                let prefix = Self::Unavailable { group, reason: String::new() }.to_string();
                let reason = reason.strip_prefix(&prefix).map(str::to_owned).unwrap_or(reason);
                Self::Unavailable { group, reason }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_kinds_survive_the_round_trip() {
        let group = GroupId(7);
        let leader = Some((ReplicaId(3), Peer { node: NodeId(2) }));
        for e in [
            RaftError::NotLeader { group, leader },
            RaftError::NotLeader { group, leader: None },
            RaftError::Unknown { group },
        ] {
            let decoded = RaftError::from_failure(group, Failure::from(&e));
            assert_eq!(format!("{decoded:?}"), format!("{e:?}"));
        }
        let e = RaftError::Unavailable { group, reason: "no disk".into() };
        let decoded = RaftError::from_failure(group, Failure::from(&e));
        assert_eq!(decoded.to_string(), e.to_string());
    }
}
