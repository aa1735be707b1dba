//! Streams a snapshot to a replica on another node.
//!
//! *Invariants:* at most [`READ_AHEAD_CHUNKS`] chunks are queued in memory. A read error or checksum mismatch aborts
//! the stream; the receiver accepts only a stream that ends with an empty chunk.
//!
//! *Not here:* receiving (`delivery`).

use std::io::{self, Read};

use bytes::Bytes;
use openraft::raft::SnapshotResponse;
use tokio::sync::mpsc;

use crate::peers::Client;
use crate::snapshot::{SnapshotReader, Snapshots};
use crate::throttle::ByteThrottle;
use crate::transfers::Transfer;
use crate::types::TypeConfig;
use crate::wire::RaftResponse;
use metrolith_formats::proto::v1::{InstallSnapshotRequest, RaftMessage};

const CHUNK_BYTES: usize = 256 << 10;
const READ_AHEAD_CHUNKS: usize = 4;

pub(crate) enum SendError {
    /// The local snapshot file cannot be read.
    Unreadable(io::Error),
    /// The receiver is unreachable or rejected the snapshot.
    Transfer(String),
}

/// One transfer of a snapshot.
pub(crate) struct SnapshotSender<'a> {
    /// Used only to run the blocking reads of `body`.
    pub(crate) snapshots: &'a Snapshots,
    pub(crate) throttle: &'a ByteThrottle,
    pub(crate) transfer: &'a Transfer,
    /// The first message of the stream: the receiving replica, the sender's vote and the snapshot's metadata.
    pub(crate) head: RaftMessage,
    pub(crate) body: SnapshotReader,
}

impl SnapshotSender<'_> {
    /// Sends the snapshot and returns the receiver's response.
    pub(crate) async fn send(self, mut client: Client) -> Result<SnapshotResponse<TypeConfig>, SendError> {
        let (sender, mut receiver) = mpsc::channel(READ_AHEAD_CHUNKS);
        let requests = futures::stream::poll_fn(move |cx| receiver.poll_recv(cx));
        let (read, reply) = tokio::join!(self.read_into(sender), client.install_snapshot(requests));
        read.map_err(SendError::Unreadable)?;
        let reply = reply.map_err(|status| SendError::Transfer(status.message().to_owned()))?;
        match RaftResponse::decode(&reply.get_ref().body) {
            Some(RaftResponse::Snapshot(reply)) => Ok(reply),
            _ => Err(SendError::Transfer("cannot decode its response".to_owned())),
        }
    }

    /// Reads the file into the channel, stopping early if the channel closes. An empty chunk marks the end; the other
    /// node rejects a stream without it as incomplete.
    async fn read_into(self, requests: mpsc::Sender<InstallSnapshotRequest>) -> io::Result<()> {
        let Self { snapshots, throttle, transfer, head, mut body } = self;
        let (mut request, mut is_last) = (InstallSnapshotRequest { head: Some(head), data: Bytes::new() }, false);
        while requests.send(request).await.is_ok() && !is_last {
            let data;
            (data, body) = snapshots.blocking(move || read_chunk(body)).await?;
            throttle.acquire(data.len()).await;
            transfer.record_sent(data.len());
            is_last = data.is_empty();
            request = InstallSnapshotRequest { head: None, data };
        }
        Ok(())
    }
}

fn read_chunk(mut body: SnapshotReader) -> io::Result<(Bytes, SnapshotReader)> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    body.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
    Ok((chunk.into(), body))
}
