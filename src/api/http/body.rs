//! Response bodies written in chunks, so that a large response is never buffered in full.
//!
//! *Invariants:* a chunk has about [`BODY_CHUNK_BYTES`], except that a `String` is written whole. At most two chunks
//! wait for the connection. A response stays charged to its query's budget until it is sent or aborted. It is aborted
//! if the client disconnects or is too slow, or if the query is cancelled. Encoding and compressing it is
//! work of the query, which takes turns with that of others.
//!
//! *Not here:* the content (`query::json`), compression (`compression`), clients that read nothing at all
//! (`api::http::server`).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::response::Response;
use futures::{FutureExt, stream};
use tokio::sync::mpsc;
use tokio::time::Instant;

use metrolith_env::work::spawn;
pub(super) use metrolith_query::chunked::{BODY_CHUNK_BYTES, ChunkedBody, Concatenation, JsonList};
use metrolith_query::{ActiveQuery, Claim};

/// Maximum wait for the client to read a chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum average read rate of a client, after a grace period of [`CHUNK_TIMEOUT`].
const MIN_BYTES_PER_SECOND: u64 = 16 << 10;

/// Builds a streamed response, or one with a known length if it fits in one chunk. `query` stays active while the body
/// is streamed, and its [`Claim`] becomes an extension of the response.
pub(super) fn response_of(mut chunks: impl ChunkedBody, query: impl Into<Option<Arc<ActiveQuery>>>) -> Response {
    let mut first = Vec::with_capacity(1024);
    if !chunks.fill(&mut first) {
        return Response::new(first.into());
    }
    let query: Option<Arc<ActiveQuery>> = query.into();
    let (sender, receiver) = mpsc::channel(1);
    let mut response = Response::new(received(receiver));
    if let Some(query) = &query {
        response.extensions_mut().insert(query.claim.clone());
    }
    spawn(send(first, Box::new(chunks), query, sender));
    response
}

/// Awaits `work`, which is a part of the query that has this claim, if there is one.
pub(super) async fn compute<T: Send + 'static>(
    claim: Option<&Claim>,
    work: impl Future<Output = T> + Send + 'static,
) -> io::Result<T> {
    match claim {
        Some(claim) => claim.compute(work.boxed()).await,
        None => Ok(work.await),
    }
}

fn received(receiver: mpsc::Receiver<BodyMessage>) -> Body {
    Body::from_stream(stream::unfold(receiver, |mut receiver| async move {
        match receiver.recv().await {
            Some(BodyMessage::Chunk(chunk)) => Some((Ok(chunk), receiver)),
            Some(BodyMessage::End) => None,
            None => Some((Err(io::Error::new(io::ErrorKind::Interrupted, "response aborted")), receiver)),
        }
    }))
}

/// A message to the body stream. If the channel closes without `End`, the response was aborted.
enum BodyMessage {
    Chunk(Bytes),
    End,
}

/// Sends `first`, then encodes and sends the remaining chunks as fast as the client reads them.
async fn send(
    first: Vec<u8>,
    mut chunks: Box<dyn ChunkedBody>,
    query: Option<Arc<ActiveQuery>>,
    client: mpsc::Sender<BodyMessage>,
) {
    let cancelled = async {
        match &query {
            Some(query) => query.cancelled().await,
            None => std::future::pending().await,
        }
    };
    let send_chunks = async {
        let (started_at, mut sent) = (Instant::now(), 0);
        // The time for which the node pauses the answer is not the client's fault.
        let wait = || query.as_ref().map_or(Duration::ZERO, |query| query.claim.account.wait());
        let wait_before = wait();
        let mut next = Some(first);
        let mut has_more = true;
        loop {
            let allowed = CHUNK_TIMEOUT + Duration::from_secs(sent / MIN_BYTES_PER_SECOND);
            let rate_deadline = started_at + allowed + wait().saturating_sub(wait_before);
            let deadline = rate_deadline.min(Instant::now() + CHUNK_TIMEOUT);
            let Ok(permit) = tokio::time::timeout_at(deadline, client.reserve()).await else {
                tracing::debug!(sent, "aborted a response: the client reads too slowly");
                return;
            };
            // The channel is closed if the client has disconnected.
            let Ok(permit) = permit else { return };
            let Some(chunk) = next.take() else {
                permit.send(BodyMessage::End);
                return;
            };
            sent += chunk.len() as u64;
            permit.send(BodyMessage::Chunk(chunk.into()));
            if has_more {
                let fill = async move {
                    let mut chunk = Vec::with_capacity(BODY_CHUNK_BYTES + BODY_CHUNK_BYTES / 8);
                    let has_more = chunks.fill(&mut chunk);
                    (chunks, Some(chunk), has_more)
                };
                match compute(query.as_ref().map(|query| &query.claim), fill).await {
                    Ok(filled) => (chunks, next, has_more) = filled,
                    Err(error) => return tracing::error!(%error, "cannot encode a response"),
                }
            }
        }
    };
    tokio::select! {
        () = send_chunks => {}
        () = cancelled => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_long_list_is_chunked_and_complete() {
        let write = |out: &mut Vec<u8>, n: u32| out.extend_from_slice(n.to_string().as_bytes());
        for n in [0u32, 1, 2, 30_000] {
            let mut list = JsonList::new(0..n, write);
            let (mut chunks, mut encoded, mut has_more) = (0, Vec::new(), true);
            while has_more {
                let mut chunk = Vec::new();
                has_more = list.fill(&mut chunk);
                assert!(chunk.len() < BODY_CHUNK_BYTES + 16);
                chunks += 1;
                encoded.extend(chunk);
            }
            assert!(chunks >= encoded.len() / (BODY_CHUNK_BYTES + 16));
            let parsed: Vec<u32> = serde_json::from_slice(&encoded).unwrap();
            assert_eq!(parsed, (0..n).collect::<Vec<_>>());
            let body = axum::body::to_bytes(response_of(JsonList::new(0..n, write), None).into_body(), usize::MAX)
                .await
                .unwrap();
            assert_eq!(body, encoded);
        }
    }
}
