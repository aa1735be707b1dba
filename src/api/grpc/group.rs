//! RPCs for this node's Raft groups.
//!
//! *Invariants:* `propose` and `read_index` report errors in the response's `failure`. Only `install_snapshot` fails
//! the call itself.
//!
//! *Not here:* processing the messages (`raft`).

use std::io;

use futures::StreamExt;
use tonic::{Status, Streaming};

use metrolith_catalog::meta::amendment::Amendment;
use metrolith_catalog::meta::{Command, META};
use metrolith_formats::proto::v1::{
    Failure, InstallSnapshotRequest, Member, ProposeReply, ProposeRequest, RaftMessage, ReadIndexReply,
    ReadIndexRequest,
};
use metrolith_model::NodeId;
use metrolith_model::error::{HasKind, Kind};
use metrolith_raft::{Group, GroupId, Host, RaftError, ReplicaId};

/// Receives a streamed snapshot, which is complete only if it ends with an empty chunk.
pub(super) async fn install_snapshot(
    host: &Host,
    mut requests: Streaming<InstallSnapshotRequest>,
) -> Result<RaftMessage, Status> {
    let first = requests.message().await?;
    let Some(header) = first.and_then(|request| request.head) else {
        return Err(Status::invalid_argument("the first message of a snapshot must carry its header"));
    };
    let chunks = futures::stream::try_unfold(requests, async |mut requests| match requests.message().await {
        Ok(Some(request)) => Ok((!request.data.is_empty()).then_some((request.data, requests))),
        Ok(None) => Err(io::Error::other("the stream ended early")),
        Err(status) => Err(io::Error::other(status.message().to_owned())),
    });
    host.install(header, chunks.boxed()).await.map_err(|e| status(&e))
}

/// Proposes an entry to a group led by this node. Rejects an entry for meta or the alerting group that this release
/// cannot decode, because it could not be applied once it is in the log.
pub(super) async fn propose(host: &Host, request: ProposeRequest) -> ProposeReply {
    let proposal = async {
        let group = group(host, request.group)?;
        if group.id() == META
            && let Err(e) = Command::decode(&request.entry)
            && Amendment::decode(&request.entry).is_err()
        {
            let reason = format!("its leader cannot read the entry ({e}): is it running an older release?");
            return Err(RaftError::Unavailable { group: META, reason });
        }
        if group.id() == GroupId::ALERTING && !metrolith_alerting::replicated::dispatch::is_known(&request.entry) {
            let reason = "its leader cannot read the entry: is it running an older release?".to_owned();
            return Err(RaftError::Unavailable { group: GroupId::ALERTING, reason });
        }
        group.propose(request.entry).await
    };
    match proposal.await {
        Ok(applied) => ProposeReply { index: applied.index, reply: applied.reply, failure: None },
        Err(e) => ProposeReply { failure: Some(Failure::from(&e)), ..ProposeReply::default() },
    }
}

/// Returns a read index of a group led by this node, and on request its members. If the request names a replica (not
/// 0), fails unless that replica is a member.
pub(super) async fn read_index(host: &Host, request: ReadIndexRequest) -> ReadIndexReply {
    let result = async {
        let group = group(host, request.group)?;
        let index = group.leader_read_index().await?;
        if request.replica != 0 && !group.has_member(ReplicaId(request.replica)) {
            let reason = format!("replica {} is not a member", ReplicaId(request.replica));
            return Err(RaftError::NoSuchGroup { group: group.id(), reason });
        }
        let mut members = Vec::new();
        if request.with_members {
            let committed = group.committed_members().ok_or_else(|| {
                let reason = "its members are being changed".to_owned();
                RaftError::Unavailable { group: group.id(), reason }
            })?;
            let member = |is_voter| {
                move |(replica, node): (&ReplicaId, &NodeId)| Member { replica: replica.0, node: node.0, is_voter }
            };
            members.extend(committed.voters.iter().map(member(true)));
            members.extend(committed.learners.iter().map(member(false)));
        }
        Ok(ReadIndexReply { index, failure: None, members })
    };
    result
        .await
        .unwrap_or_else(|e: RaftError| ReadIndexReply { failure: Some(Failure::from(&e)), ..Default::default() })
}

fn group(host: &Host, id: u64) -> Result<Group, RaftError> {
    let not_found = || RaftError::NoSuchGroup { group: GroupId(id), reason: "is not on this node".into() };
    host.group(GroupId(id)).ok_or_else(not_found)
}

fn status(e: &RaftError) -> Status {
    match e.kind() {
        Kind::NotFound => Status::not_found(e.to_string()),
        Kind::Invalid => Status::invalid_argument(e.to_string()),
        _ => Status::unavailable(e.to_string()),
    }
}
