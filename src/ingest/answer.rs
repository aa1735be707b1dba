//! The result of one attempt to deliver rows to a shard, and its RPC encoding.
//!
//! *Invariants:* an outcome is the same on both sides of the wire. Retryable failures are distinguished from permanent
//! ones.
//!
//! *Not here:* choosing a node (`ingest::route`), sending (`ingest::distributor`), the row encoding (`ingest::rows`).

use super::IngestError;
use super::codec::Malformed;
use super::metrics::Setback;
use super::outcome::{Reason, Rejections, WriteOutcome};
use crate::error::{HasKind, Kind};
use crate::model::{NodeId, ShardId};
use crate::peers::PeerError;
use crate::proto::v1::failure::Kind as Wire;
use crate::proto::v1::{AppendReply, Failure, Rejected};
use crate::raft::RaftError;

/// The result of one attempt to append to a replica, local or remote.
#[derive(Debug)]
pub enum Answer {
    /// All rows are durable or counted as rejected.
    Stored(WriteOutcome),
    /// The rows were routed with an outdated shard map.
    StaleEpoch,
    /// Retry later or on another replica. Resending does not store any row twice.
    NotNow {
        setback: Setback,
        /// The leader, if the replica named one.
        leader: Option<NodeId>,
        why: String,
    },
    /// An immediate retry would fail too.
    Failed(IngestError),
}

impl Answer {
    /// Classifies the result of an append to the local replica.
    pub fn here(appended: Result<WriteOutcome, IngestError>) -> Self {
        let e = match appended {
            Ok(outcome) => return Self::Stored(outcome),
            Err(IngestError::Raft(e)) => e,
            Err(IngestError::Ended) => return Self::StaleEpoch,
            Err(e) => return Self::Failed(e),
        };
        let (setback, leader) = match &e {
            RaftError::NotLeader { leader, .. } => (Setback::NotLeader, leader.map(|(_, peer)| peer.node)),
            RaftError::Unavailable { .. } | RaftError::NoSuchGroup { .. } => (Setback::Unavailable, None),
            RaftError::Unknown { .. } => (Setback::Unknown, None),
            _ => return Self::Failed(e.into()),
        };
        Self::NotNow { setback, leader, why: e.to_string() }
    }

    /// Classifies the response from `node`, or the transport error.
    pub fn of(shard: ShardId, node: NodeId, replied: Result<AppendReply, PeerError>) -> Self {
        let not_now = |setback, leader, why| Self::NotNow { setback, leader, why };
        let reply = match replied {
            Ok(reply) => reply,
            Err(e) => return not_now(Setback::Unreachable, None, e.reason()),
        };
        let Some(failure) = reply.failure else {
            return outcome_of(&reply).map_or_else(|e| Self::Failed(IngestError::Reply(e)), Self::Stored);
        };
        let why = failure.message;
        match Wire::try_from(failure.kind) {
            Ok(Wire::NotLeader) => {
                let leader = (failure.leader_node != 0).then_some(NodeId(failure.leader_node));
                not_now(Setback::NotLeader, leader, why)
            }
            Ok(Wire::StaleEpoch) => Self::StaleEpoch,
            Ok(Wire::Invalid) => Self::Failed(IngestError::Refused { shard, node, reason: why }),
            // The leader is overloaded, so an immediate retry would not help.
            Ok(Wire::Limited) => Self::Failed(IngestError::Overloaded(format!("node {node}: {why}"))),
            Ok(Wire::Unknown) => not_now(Setback::Unknown, None, why),
            // An internal error is retryable too: a broken node gives up its shards.
            Ok(Wire::Unavailable | Wire::NotFound | Wire::Internal) | Err(_) => {
                not_now(Setback::Unavailable, None, why)
            }
        }
    }
}

/// Encodes an outcome as an RPC response.
pub fn reply(outcome: &WriteOutcome) -> AppendReply {
    let rejected =
        outcome.rejected.iter().map(|(reason, samples)| Rejected { reason: reason.as_str().into(), samples });
    let first = outcome.rejected.first();
    AppendReply {
        failure: None,
        samples: outcome.samples,
        histograms: outcome.histograms,
        exemplars: outcome.exemplars,
        rejected: rejected.collect(),
        example: first.map(|(_, example)| example.to_owned()).unwrap_or_default(),
        example_reason: first.map(|(reason, _)| reason.as_str().to_owned()).unwrap_or_default(),
        ..AppendReply::default()
    }
}

fn outcome_of(reply: &AppendReply) -> Result<WriteOutcome, Malformed> {
    let reason = |name: &str| Reason::named(name).ok_or(Malformed { what: "rejection reason", at: 0 });
    let mut rejected = Rejections::default();
    if !reply.rejected.is_empty() {
        // Add the example first, with a count of zero, so that it is kept regardless of the order of the counts.
        rejected.add(reason(&reply.example_reason)?, 0, || reply.example.clone());
    }
    for counted in &reply.rejected {
        rejected.add(reason(&counted.reason)?, counted.samples, String::new);
    }
    let (samples, histograms, exemplars) = (reply.samples, reply.histograms, reply.exemplars);
    Ok(WriteOutcome { samples, histograms, exemplars, rejected, ..WriteOutcome::default() })
}

/// Encodes an error as an RPC failure.
pub fn failure(e: &IngestError) -> Failure {
    let kind = match e {
        IngestError::Raft(e) => return Failure::from(e),
        IngestError::Overloaded(_) => Wire::Limited,
        IngestError::Ended => Wire::StaleEpoch,
        e => match e.kind() {
            Kind::Invalid => Wire::Invalid,
            Kind::Limited => Wire::Limited,
            Kind::Unavailable => Wire::Unavailable,
            _ => Wire::Internal,
        },
    };
    refusal(kind, e.to_string())
}

/// Builds an RPC failure without a leader hint.
pub fn refusal(kind: Wire, message: String) -> Failure {
    Failure { kind: kind.into(), message, leader_replica: 0, leader_node: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{GroupId, Peer, ReplicaId};

    #[test]
    fn an_outcome_is_the_same_on_the_other_side() {
        let mut outcome = WriteOutcome { samples: 5, histograms: 4, exemplars: 3, ..WriteOutcome::default() };
        let there = |outcome: &WriteOutcome| match Answer::of(ShardId(0), NodeId(2), Ok(reply(outcome))) {
            Answer::Stored(outcome) => outcome,
            other => panic!("{other:?}"),
        };
        assert_eq!(there(&outcome), outcome);
        outcome.rejected.add(Reason::SampleTooOld, 2, || "up at 3".into());
        outcome.rejected.add(Reason::NewValueForTimestamp, 1, String::new);
        assert_eq!(there(&outcome), outcome);
        let unheard = AppendReply { rejected: vec![Rejected { reason: "x".into(), samples: 1 }], ..reply(&outcome) };
        assert!(matches!(Answer::of(ShardId(0), NodeId(2), Ok(unheard)), Answer::Failed(_)), "nothing goes uncounted");
    }

    #[test]
    fn a_refusal_means_the_same_here_and_there() {
        let group = GroupId(1);
        let leader = Some((ReplicaId(9), Peer { node: NodeId(3) }));
        let refusals = [
            (IngestError::Raft(RaftError::NotLeader { group, leader }), Ok((Setback::NotLeader, Some(NodeId(3))))),
            (IngestError::Raft(RaftError::NotLeader { group, leader: None }), Ok((Setback::NotLeader, None))),
            (IngestError::Raft(RaftError::Unknown { group }), Ok((Setback::Unknown, None))),
            (
                IngestError::Raft(RaftError::Unavailable { group, reason: "disk".into() }),
                Ok((Setback::Unavailable, None)),
            ),
            (IngestError::Raft(RaftError::TooLarge { group, bytes: 2, limit: 1 }), Err(Kind::Invalid)),
            (IngestError::Overloaded("full".into()), Err(Kind::Unavailable)),
        ];
        let judged = |answer| match answer {
            Answer::NotNow { setback, leader, .. } => Ok((setback, leader)),
            Answer::Failed(e) => Err(e.kind()),
            other => panic!("{other:?}"),
        };
        for (e, want) in refusals {
            let reply = AppendReply { failure: Some(failure(&e)), ..AppendReply::default() };
            assert_eq!(judged(Answer::of(ShardId(0), NodeId(2), Ok(reply))), want, "{e} there");
            assert_eq!(judged(Answer::here(Err(e.clone()))), want, "{e} here");
        }
    }
}
