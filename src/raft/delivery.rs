//! Delivers Raft requests from other nodes to local replicas.
//!
//! *Invariants:* a message reaches only the replica whose id it names, never a later replica of the same group on this
//! node. An incoming snapshot reaches the replica only when complete: the sender sends the last chunk only after
//! verifying the checksum (`snapshot`).
//!
//! *Not here:* message encoding (`wire`), the server (`api::grpc`).

use std::io;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::stream::BoxStream;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse};

use super::error::RaftError;
use super::host::Host;
use super::machine::Snapshot;
use super::transport::{OpenraftError, Raft, handle_request};
use super::types::{GroupId, LogId, TypeConfig, Vote};
use super::wire::{self, RaftRequest, RaftResponse};
use crate::proto::v1::RaftMessage;

impl Host {
    /// Handles a message for a replica on this node.
    pub async fn deliver(&self, message: RaftMessage) -> Result<RaftMessage, RaftError> {
        let group = GroupId(message.group);
        let raft = self.replica(group, message.to)?;
        let request = RaftRequest::decode(&message.body).ok_or_else(|| decode_error(group))?;
        // Count vote and leadership transfer requests, because they must wake a quiesced replica (`activity`).
        if !matches!(request, RaftRequest::Append(_))
            && let Some(local_replica) = self.group(group)
        {
            local_replica.inner.vote_requests.fetch_add(1, Ordering::Relaxed);
        }
        let reply = handle_request(&raft, request).await.map_err(|e| self.replica_error(group, e))?;
        Ok(RaftMessage { body: reply.encode(), ..message })
    }

    /// Installs a snapshot on a local replica. `header` identifies the replica and the covered log; `chunks` are the
    /// body.
    pub async fn install(
        &self,
        header: RaftMessage,
        chunks: BoxStream<'_, io::Result<Bytes>>,
    ) -> Result<RaftMessage, RaftError> {
        let group = GroupId(header.group);
        let raft = self.replica(group, header.to)?;
        let (vote, meta) = wire::decode_snapshot_header(&header.body).ok_or_else(|| decode_error(group))?;
        let received = self.snapshots(group).receive(&meta, chunks).await;
        let received =
            received.map_err(|e| RaftError::Unavailable { group, reason: format!("receive a snapshot: {e}") })?;
        let snapshot = Snapshot { meta, snapshot: received };
        let reply =
            self.install_or_commit(&raft, group, vote, snapshot).await.map_err(|e| self.replica_error(group, e))?;
        Ok(RaftMessage { body: RaftResponse::Snapshot(reply).encode(), ..header })
    }

    /// Converts a replica's error. A fatal error stops the node; otherwise the group would run with one copy fewer,
    /// unnoticed.
    fn replica_error(&self, group: GroupId, e: OpenraftError) -> RaftError {
        match (e, self.group(group)) {
            (OpenraftError::Fatal(e), Some(local_replica)) => local_replica.fatal(&e),
            (e, _) => RaftError::Unavailable { group, reason: e.to_string() },
        }
    }

    /// Installs a snapshot, unless the replica has meanwhile received the last entry that the snapshot covers. In that
    /// case it is enough to mark that entry as committed. An install would make openraft treat the log as shorter than
    /// it is.
    async fn install_or_commit(
        &self,
        raft: &Raft,
        group: GroupId,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<TypeConfig>, OpenraftError> {
        let last = snapshot.meta.last_log_id;
        let has_entry = |last: &LogId| {
            self.group(group).is_some_and(|local_replica| {
                local_replica.inner.log.state.lock().id_at(last.index()).as_ref() == Some(last)
            })
        };
        if last.as_ref().is_some_and(has_entry) {
            let request = AppendEntriesRequest { vote, prev_log_id: last, entries: vec![], leader_commit: last };
            match raft.append_entries(request).await? {
                AppendEntriesResponse::Success => return Ok(SnapshotResponse::new(vote)),
                AppendEntriesResponse::HigherVote(higher) => return Ok(SnapshotResponse::new(higher)),
                AppendEntriesResponse::PartialSuccess(_) | AppendEntriesResponse::Conflict => {}
            }
        }
        raft.install_full_snapshot(vote, snapshot).await.map_err(OpenraftError::Fatal)
    }
}

fn decode_error(group: GroupId) -> RaftError {
    RaftError::Unavailable { group, reason: "cannot decode the message: does the sender run another release?".into() }
}
