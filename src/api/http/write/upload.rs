//! The body of an import, for a decoder that reads it on a thread that may block.
//!
//! *Invariants:* a body that breaks off gives its bytes first, and then the error.
//!
//! *Not here:* bodies with a size limit (`body`), decoding and storing (`dumps`).

use std::io::{self, BufRead, Read};
use std::time::Duration;

use axum::body::{Body, BodyDataStream, Bytes, HttpBody};
use bytes::{Buf, BytesMut};
use futures::StreamExt;
use tokio::runtime::Handle;

use metrolith_env::work::WaitFor;

/// So much is received before a thread takes over. Most pushes are shorter, and their thread then never waits.
const READ_AHEAD_BYTES: usize = 1 << 20;
/// How long the sender may pause.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Upload {
    received: Bytes,
    rest: Rest,
    runtime: Handle,
}

enum Rest {
    Pending(BodyDataStream),
    Failed(io::Error),
    None,
}

impl Upload {
    /// Receives the start of a body.
    pub(super) async fn begin(body: Body) -> Self {
        let mut received = BytesMut::with_capacity(body.size_hint().lower().min(READ_AHEAD_BYTES as u64) as usize);
        let mut rest = Rest::Pending(body.into_data_stream());
        while received.len() < READ_AHEAD_BYTES
            && let Some(chunk) = rest.next_chunk().await
        {
            received.extend_from_slice(&chunk);
        }
        Self { received: received.freeze(), rest, runtime: Handle::current() }
    }

    /// The bytes that can be read without waiting.
    pub(super) fn received(&self) -> &[u8] {
        &self.received
    }

    /// Whether reading may have to wait for the sender.
    pub(super) fn is_pending(&self) -> bool {
        matches!(self.rest, Rest::Pending(_))
    }
}

impl Rest {
    async fn next_chunk(&mut self) -> Option<Bytes> {
        let Self::Pending(chunks) = self else { return None };
        *self = match tokio::time::timeout(IDLE_TIMEOUT, chunks.next()).await {
            Ok(Some(Ok(chunk))) => return Some(chunk),
            Ok(Some(Err(e))) => Self::Failed(io::Error::other(e)),
            Ok(None) => Self::None,
            Err(_) => Self::Failed(io::ErrorKind::TimedOut.into()),
        };
        None
    }
}

impl BufRead for Upload {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.received.is_empty() && self.is_pending() {
            self.received = self.runtime.wait_for(self.rest.next_chunk()).unwrap_or_default();
        }
        match &self.rest {
            Rest::Failed(e) if self.received.is_empty() => Err(io::Error::new(e.kind(), e.to_string())),
            _ => Ok(&self.received),
        }
    }

    fn consume(&mut self, amount: usize) {
        self.received.advance(amount);
    }
}

impl Read for Upload {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let length = self.fill_buf()?.read(out)?;
        self.consume(length);
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use metrolith_env::work::run_blocking;

    use super::*;

    #[tokio::test]
    async fn gives_all_bytes_before_the_end_or_the_error_and_waits_only_for_a_long_body() {
        for (chunks, is_broken) in [(0, false), (2, false), (2, true), (9, false), (9, true)] {
            let items = (0..chunks).map(|n| Ok(vec![n; READ_AHEAD_BYTES / 3]));
            let whole: Vec<u8> = items.clone().flat_map(Result::unwrap).collect();
            let items = items.chain(is_broken.then(|| Err(io::Error::other("reset"))));
            let mut upload = Upload::begin(Body::from_stream(futures::stream::iter(items))).await;
            assert_eq!(upload.is_pending(), chunks == 9);
            let mut bytes = Vec::new();
            let (result, bytes) = run_blocking(move || (upload.read_to_end(&mut bytes), bytes)).await.unwrap();
            assert!(bytes == whole);
            assert_eq!(result.err().map(|e| e.to_string()), is_broken.then(|| "reset".to_owned()));
        }
    }
}
