//! Socket wrapper that records I/O activity and extracts query strings that hyper would reject.
//!
//! hyper rejects very long request targets and some unescaped characters. `Framing` cuts such a query string out of the
//! request line before hyper reads it, and the handler receives it separately.
//!
//! *Invariants:* buffered request heads are limited across all connections ([`MAX_BUFFERED_BYTES`]).
//!
//! *Not here:* which connections are closed (`server::activity`), where requests begin (`server::framing`).

use std::borrow::Cow;
use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::activity::ConnectionActivity;
use super::framing::{CutQuery, Framing};

/// Maximum total size of incomplete request heads across all connections.
const MAX_BUFFERED_BYTES: usize = 64 << 20;

/// Query strings that were cut out of the requests of one connection, in order.
pub(super) type CutQueries = Arc<Mutex<VecDeque<CutQuery>>>;

/// A socket that is read by hyper.
pub(super) struct HttpStream<S> {
    socket: S,
    framing: Framing,
    /// Bytes not yet delivered to hyper, and the read offset into them.
    pending: (Vec<u8>, usize),
    queries: CutQueries,
    activity: Arc<ConnectionActivity>,
    buffered: BufferedShare,
}

/// This connection's share of the total buffered bytes.
struct BufferedShare {
    bytes: usize,
    total: Arc<AtomicUsize>,
}

impl BufferedShare {
    /// Updates the share. Returns `false` if it grew while the total was at the limit.
    fn set(&mut self, bytes: usize) -> bool {
        let before = self.total.fetch_add(bytes, Ordering::Relaxed);
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
        let grows = bytes > self.bytes;
        self.bytes = bytes;
        !grows || before < MAX_BUFFERED_BYTES
    }
}

impl Drop for BufferedShare {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl<S> HttpStream<S> {
    /// `buffered` counts the bytes buffered by all connections.
    pub(super) fn new(
        socket: S,
        queries: CutQueries,
        activity: Arc<ConnectionActivity>,
        buffered: Arc<AtomicUsize>,
    ) -> Self {
        let buffered = BufferedShare { bytes: 0, total: buffered };
        Self { socket, framing: Framing::default(), pending: (Vec::new(), 0), queries, activity, buffered }
    }

    /// Copies pending bytes into `buffer`, and returns whether there were any.
    fn copy_pending(&mut self, buffer: &mut ReadBuf<'_>) -> bool {
        let (bytes, offset) = &mut self.pending;
        let rest = &bytes[*offset..];
        if rest.is_empty() {
            return false;
        }
        let chunk = &rest[..rest.len().min(buffer.remaining())];
        buffer.put_slice(chunk);
        *offset += chunk.len();
        if *offset == bytes.len() {
            self.pending = (Vec::new(), 0);
        }
        true
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for HttpStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.copy_pending(buffer) {
            return Poll::Ready(Ok(()));
        }
        loop {
            let before = buffer.filled().len();
            let poll = Pin::new(&mut this.socket).poll_read(cx, buffer);
            if poll.is_pending() && this.framing.awaits_body() {
                this.activity.record_body_wait();
            }
            ready!(poll)?;
            let read = &buffer.filled()[before..];
            if read.is_empty() {
                return Poll::Ready(Ok(()));
            }
            let mut cut = Vec::new();
            let forwarded = this.framing.process(read, &mut cut);
            if !cut.is_empty() {
                this.queries.lock().extend(cut);
            }
            this.activity.record_read(this.framing.awaits_head());
            if !this.buffered.set(this.framing.buffered_bytes()) {
                let problem = "too many requests with long query strings at once";
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::OutOfMemory, problem)));
            }
            if let Cow::Owned(bytes) = forwarded {
                buffer.set_filled(before);
                this.pending = (bytes, 0);
                if !this.copy_pending(buffer) {
                    // The head is incomplete. Keep reading: hyper would treat an empty read as EOF.
                    continue;
                }
            }
            return Poll::Ready(Ok(()));
        }
    }
}

impl<S: AsyncWrite + Unpin> HttpStream<S> {
    fn record_write<T>(&self, outcome: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        self.activity.record_write(outcome.is_ready());
        outcome
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for HttpStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.socket).poll_write(cx, bytes);
        self.record_write(outcome)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.socket).poll_write_vectored(cx, parts);
        self.record_write(outcome)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
