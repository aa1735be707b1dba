//! The result of one attempt to deliver rows to a shard, and its RPC encoding.
//!
//! *Invariants:* the encoding preserves the stored and rejected counts of a `WriteOutcome`, and its first rejection.
//! Retryable failures are distinguished from permanent ones.
//!
//! *Not here:* choosing a node (`ingest::forward::route`), sending (`ingest::forward::distributor`), the row encoding
//! (`ingest::forward::rows`).

use crate::IngestError;
use crate::metrics::RetryReason;
use crate::outcome::{Reason, Rejections, WriteOutcome};
use metrolith_formats::proto::v1::failure::Kind as FailureKind;
use metrolith_formats::proto::v1::{AppendReply, Failure, Rejected};
use metrolith_model::codec::Malformed;
use metrolith_model::error::HasKind;
use metrolith_model::{NodeId, ShardId};
use metrolith_raft::RaftError;
use metrolith_raft::peers::PeerError;

/// The result of one attempt to append to a replica, local or remote.
#[derive(Debug)]
pub(crate) enum AttemptResult {
    /// All rows are durable or counted as rejected.
    Stored(WriteOutcome),
    /// The rows were routed with an outdated shard map.
    StaleEpoch,
    /// Likewise, but the epoch goes on.
    Split,
    /// Retry later or on another replica. Resending does not store any row twice.
    Retry {
        retry_reason: RetryReason,
        /// The leader, if the replica named one.
        leader: Option<NodeId>,
        message: String,
    },
    /// An immediate retry would fail too.
    Failed(IngestError),
}

impl AttemptResult {
    /// Classifies the result of an append to the local replica.
    pub(crate) fn from_local(result: Result<WriteOutcome, IngestError>) -> Self {
        let e = match result {
            Ok(outcome) => return Self::Stored(outcome),
            Err(IngestError::Raft(e)) => e,
            Err(IngestError::Sealed) => return Self::StaleEpoch,
            Err(IngestError::Split) => return Self::Split,
            Err(e) => return Self::Failed(e),
        };
        let (retry_reason, leader) = match &e {
            RaftError::NotLeader { leader, .. } => (RetryReason::NotLeader, leader.map(|(_, peer)| peer.node)),
            RaftError::Unavailable { .. } | RaftError::NoSuchGroup { .. } => (RetryReason::Unavailable, None),
            // The leader changed during the proposal, so the rows may or may not be stored.
            RaftError::Unknown { .. } => (RetryReason::Unknown, None),
            _ => return Self::Failed(e.into()),
        };
        Self::Retry { retry_reason, leader, message: e.to_string() }
    }

    /// Classifies the response from `node`, or the transport error.
    pub(crate) fn from_remote(shard: ShardId, node: NodeId, result: Result<AppendReply, PeerError>) -> Self {
        let retry = |retry_reason, leader, message| Self::Retry { retry_reason, leader, message };
        let response = match result {
            Ok(response) => response,
            Err(e) => return retry(RetryReason::Unreachable, None, e.reason()),
        };
        let Some(failure) = response.failure else {
            return decode_outcome(&response).map_or_else(|e| Self::Failed(IngestError::Reply(e)), Self::Stored);
        };
        let message = failure.message;
        match FailureKind::try_from(failure.kind) {
            Ok(FailureKind::NotLeader) => {
                let leader = (failure.leader_node != 0).then_some(NodeId(failure.leader_node));
                retry(RetryReason::NotLeader, leader, message)
            }
            Ok(FailureKind::StaleEpoch) => Self::StaleEpoch,
            Ok(FailureKind::Split) => Self::Split,
            Ok(FailureKind::Invalid) => Self::Failed(IngestError::Refused { shard, node, reason: message }),
            // The leader is overloaded, so an immediate retry would not help.
            Ok(FailureKind::Limited) => Self::Failed(IngestError::Overloaded(format!("node {node}: {message}"))),
            Ok(FailureKind::Unknown) => retry(RetryReason::Unknown, None, message),
            // An internal error is retryable too: a broken node gives up its shards.
            Ok(FailureKind::Unavailable | FailureKind::NotFound | FailureKind::Internal) | Err(_) => {
                retry(RetryReason::Unavailable, None, message)
            }
        }
    }
}

/// Encodes an outcome as an RPC response.
pub(crate) fn response(outcome: &WriteOutcome) -> AppendReply {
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

pub(super) fn decode_outcome(response: &AppendReply) -> Result<WriteOutcome, Malformed> {
    let reason = |name: &str| Reason::from_name(name).ok_or(Malformed { what: "rejection reason", at: 0 });
    let mut rejected = Rejections::default();
    if !response.rejected.is_empty() {
        // Add the example first, with a count of zero, so that it is kept regardless of the order of the counts.
        rejected.add(reason(&response.example_reason)?, 0, || response.example.clone());
    }
    for rejection in &response.rejected {
        rejected.add(reason(&rejection.reason)?, rejection.samples, String::new);
    }
    let (samples, histograms, exemplars) = (response.samples, response.histograms, response.exemplars);
    Ok(WriteOutcome { samples, histograms, exemplars, rejected, ..WriteOutcome::default() })
}

/// Encodes an error as an RPC failure.
pub(crate) fn failure(e: &IngestError) -> Failure {
    let kind = match e {
        IngestError::Raft(e) => return Failure::from(e),
        IngestError::Overloaded(_) => FailureKind::Limited,
        IngestError::Sealed => FailureKind::StaleEpoch,
        IngestError::Split => FailureKind::Split,
        e => e.kind().into(),
    };
    Failure::new(kind, e.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::error::Kind;
    use metrolith_raft::{GroupId, Peer, ReplicaId};

    #[test]
    fn an_outcome_round_trips() {
        let mut outcome = WriteOutcome { samples: 5, histograms: 4, exemplars: 3, ..WriteOutcome::default() };
        let round_trip =
            |outcome: &WriteOutcome| match AttemptResult::from_remote(ShardId(0), NodeId(2), Ok(response(outcome))) {
                AttemptResult::Stored(outcome) => outcome,
                other => panic!("{other:?}"),
            };
        assert_eq!(round_trip(&outcome), outcome);
        outcome.rejected.add(Reason::SampleTooOld, 2, || "up at 3".into());
        outcome.rejected.add(Reason::NewValueForTimestamp, 1, String::new);
        assert_eq!(round_trip(&outcome), outcome);
        let unknown_reason =
            AppendReply { rejected: vec![Rejected { reason: "x".into(), samples: 1 }], ..response(&outcome) };
        assert!(
            matches!(AttemptResult::from_remote(ShardId(0), NodeId(2), Ok(unknown_reason)), AttemptResult::Failed(_)),
            "an unknown rejection reason fails the attempt"
        );
    }

    #[test]
    fn local_and_remote_errors_are_classified_alike() {
        let group = GroupId(1);
        let leader = Some((ReplicaId(9), Peer { node: NodeId(3) }));
        let cases = [
            (IngestError::Raft(RaftError::NotLeader { group, leader }), Ok((RetryReason::NotLeader, Some(NodeId(3))))),
            (IngestError::Raft(RaftError::NotLeader { group, leader: None }), Ok((RetryReason::NotLeader, None))),
            (IngestError::Raft(RaftError::Unknown { group }), Ok((RetryReason::Unknown, None))),
            (
                IngestError::Raft(RaftError::Unavailable { group, reason: "disk".into() }),
                Ok((RetryReason::Unavailable, None)),
            ),
            (IngestError::Raft(RaftError::TooLarge { group, bytes: 2, limit: 1 }), Err(Kind::Invalid)),
            (IngestError::Overloaded("full".into()), Err(Kind::Unavailable)),
        ];
        let classify = |result| match result {
            AttemptResult::Retry { retry_reason, leader, .. } => Ok((retry_reason, leader)),
            AttemptResult::Failed(e) => Err(e.kind()),
            other => panic!("{other:?}"),
        };
        for (e, want) in cases {
            let response = AppendReply { failure: Some(failure(&e)), ..AppendReply::default() };
            assert_eq!(classify(AttemptResult::from_remote(ShardId(0), NodeId(2), Ok(response))), want, "remote: {e}");
            assert_eq!(classify(AttemptResult::from_local(Err(e.clone()))), want, "local: {e}");
        }
    }
}
