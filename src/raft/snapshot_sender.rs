//! Streams a snapshot to a replica on another node.
//!
//! *Invariants:* at most [`READ_AHEAD_CHUNKS`] chunks are queued in memory. A read error or checksum mismatch aborts
//! the stream; the receiver accepts only a stream that ends with an empty chunk.
//!
//! *Not here:* receiving (`delivery`).

use std::io::Read;
use std::sync::Arc;

use bytes::Bytes;
use openraft::errors::Unreachable;
use openraft::raft::SnapshotResponse;
use tokio::sync::mpsc;

use super::machine::Snapshot;
use super::transport::{Link, RemoteTransport};
use super::types::{TypeConfig, Vote};
use super::wire::{self, RaftResponse};
use crate::model::NodeId;
use crate::peers::Peers;
use crate::proto::v1::{RaftMessage, SnapshotPiece};

const CHUNK_BYTES: usize = 256 << 10;
const READ_AHEAD_CHUNKS: usize = 4;

/// Sends a snapshot and returns the receiver's response.
pub(crate) async fn send_snapshot(
    link: &Link,
    node: NodeId,
    transport: &RemoteTransport,
    vote: Vote,
    snapshot: Snapshot,
) -> Result<SnapshotResponse<TypeConfig>, Unreachable<TypeConfig>> {
    let body = wire::put_snapshot_head(&vote, &snapshot.meta);
    let head = RaftMessage { group: link.group.0, to: link.to, body, uncompressed_bytes: 0 };
    let reply = match transport {
        RemoteTransport::Peers(peers) => stream(link, node, peers, head, snapshot).await?,
        RemoteTransport::Simulated(simulated) => {
            let mut body = Vec::new();
            let read = snapshot.snapshot.reader().read_to_end(&mut body);
            read.map_err(|e| replace_unreadable(link, &e))?;
            simulated.snapshot(node, head, body.into()).await.map_err(|reason| link.unreachable(&reason))?
        }
    };
    match RaftResponse::decode(&reply.body) {
        Some(RaftResponse::Snapshot(reply)) => Ok(reply),
        _ => Err(link.unreachable("cannot decode its response")),
    }
}

async fn stream(
    link: &Link,
    node: NodeId,
    peers: &Peers,
    head: RaftMessage,
    snapshot: Snapshot,
) -> Result<RaftMessage, Unreachable<TypeConfig>> {
    let mut client = peers.client(node).map_err(|e| link.unreachable(&e.to_string()))?;
    let (sender, receiver) = mpsc::channel(READ_AHEAD_CHUNKS);
    let reading = tokio::task::spawn_blocking(move || read_chunks(head, &snapshot, &sender));
    let router = Arc::clone(&link.router);
    let chunks = futures::stream::unfold((receiver, router), async |(mut receiver, router)| {
        let chunk = receiver.recv().await?;
        router.throttle.acquire(chunk.data.len()).await;
        Some((chunk, (receiver, router)))
    });
    let reply = client.install_snapshot(chunks).await.map_err(|status| link.unreachable(status.message()));
    match reading.await {
        Ok(Err(e)) => Err(replace_unreadable(link, &e)),
        Err(e) => Err(link.unreachable(&format!("read the snapshot: {e}"))),
        Ok(Ok(())) => Ok(reply?.into_inner()),
    }
}

/// Triggers a new snapshot to replace an unreadable one, which would otherwise be retried for ever.
fn replace_unreadable(link: &Link, e: &std::io::Error) -> Unreachable<TypeConfig> {
    tracing::error!(group = %link.group, error = %e, "cannot read the local snapshot, creating a new one");
    link.renew_snapshot();
    link.unreachable(&format!("read the snapshot: {e}"))
}

/// Reads the file into the channel, stopping early if the receiver is dropped. An empty chunk marks the end; a stream
/// without it is truncated.
fn read_chunks(head: RaftMessage, snapshot: &Snapshot, chunks: &mpsc::Sender<SnapshotPiece>) -> std::io::Result<()> {
    let send = |chunk| chunks.blocking_send(chunk).is_ok();
    if !send(SnapshotPiece { head: Some(head), data: Bytes::new() }) {
        return Ok(());
    }
    let mut body = snapshot.snapshot.reader();
    loop {
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut len = 0;
        while len < CHUNK_BYTES {
            match body.read(&mut chunk[len..])? {
                0 => break,
                n => len += n,
            }
        }
        chunk.truncate(len);
        let last = len == 0;
        if !send(SnapshotPiece { head: None, data: chunk.into() }) || last {
            return Ok(());
        }
    }
}
