//! A request body that is drained even if the handler responds without reading it.
//!
//! *Invariants:* within the drain limits, a client that sends its whole body before reading still receives the
//! response. Closing a connection with unread data would discard the response, and the client would retry a request
//! that can never succeed.
//!
//! *Not here:* body size limits (`api::http::write`, and the routes' own limits).

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Bytes;
use axum::http::{HeaderMap, header};
use futures::future::poll_fn;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};

/// Size and time limits for draining an unread body.
const MAX_DRAIN_BYTES: usize = 256 << 20;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct RequestBody {
    /// `None` only during drop.
    body: Option<Incoming>,
    /// The client sent `Expect` and may be waiting for `100 Continue`, so its body is not drained.
    expects_continue: bool,
}

impl RequestBody {
    pub(super) fn new(headers: &HeaderMap, body: Incoming) -> Self {
        Self { body: Some(body), expects_continue: headers.contains_key(header::EXPECT) }
    }
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        // The first poll sends `100 Continue`.
        self.expects_continue = false;
        self.body.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(cx))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(SizeHint::default, HttpBody::size_hint)
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let rest = self.body.take().filter(|body| !self.expects_continue && !body.is_end_stream());
        if let (Some(rest), Ok(runtime)) = (rest, tokio::runtime::Handle::try_current()) {
            runtime.spawn(tokio::time::timeout(DRAIN_TIMEOUT, drain(rest)));
        }
    }
}

/// Discards a body up to its end, an error or the size limit.
async fn drain(mut body: Incoming) {
    let mut remaining = MAX_DRAIN_BYTES;
    while let Some(Ok(frame)) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        match remaining.checked_sub(frame.data_ref().map_or(0, Bytes::len)) {
            Some(rest) => remaining = rest,
            None => return,
        }
    }
}
