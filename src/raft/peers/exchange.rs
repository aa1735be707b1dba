//! Multiplexes requests to one node over a single bidirectional stream.
//!
//! *Flow:* a caller registers an id and queues its request; a background task routes each response to its caller by id.
//!
//! *Invariants:*
//! - Every request completes once, with a response or an error.
//! - When the stream ends, all pending requests fail immediately, and the next request opens a new exchange.
//! - At most [`MAX_QUEUED`] requests wait to be sent. tonic sends all queued requests in one write.
//! - The queue holds only ids. If a caller gives up before its turn, its request is freed at once and never sent, so
//!   the limits of the callers bound the queued bytes.
//!
//! *Not here:* node addresses (`peers`), the server side (`api::grpc`).

use std::collections::HashMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::stream::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};
use tonic::Status;

use super::{Client, compression};
use metrolith_env::work::spawn;
use metrolith_formats::proto::v1::{ExchangeRequest, ExchangeResponse, RequestPayload, ResponsePayload};

/// Capacity of the send queue; further callers wait.
const MAX_QUEUED: usize = 1024;

/// A response, or the reason for the failure.
type ExchangeResult = Result<ExchangeResponse, Status>;

/// A stream to one node.
pub(super) struct Exchange {
    requests: mpsc::Sender<u64>,
    next_id: AtomicU64,
    pending: Arc<PendingRequests>,
}

/// The stream of outgoing requests.
pub(super) struct RequestStream {
    queued: mpsc::Receiver<u64>,
    pending: Arc<PendingRequests>,
}

struct PendingRequest {
    unsent: Option<ExchangeRequest>,
    caller: oneshot::Sender<ExchangeResult>,
}

/// The waiting callers by request id, or the status with which the stream ended.
struct PendingRequests(Mutex<Result<HashMap<u64, PendingRequest>, Status>>);

/// Unregisters a request when its caller is cancelled.
struct PendingRequestGuard<'a> {
    pending: &'a PendingRequests,
    id: u64,
}

impl Exchange {
    /// Starts an exchange. `open` turns the request stream into the response stream; requests can be queued meanwhile.
    /// `closed` is notified when the stream ends.
    pub(super) fn start<F, A>(open: impl FnOnce(RequestStream) -> F, closed: Arc<Notify>) -> Arc<Self>
    where
        F: Future<Output = Result<A, Status>> + Send + 'static,
        A: Stream<Item = Result<ExchangeResponse, Status>> + Send + Unpin + 'static,
    {
        let (requests, queued) = mpsc::channel(MAX_QUEUED);
        let pending = Arc::new(PendingRequests(Mutex::new(Ok(HashMap::new()))));
        let (connection, dispatcher) =
            (open(RequestStream { queued, pending: Arc::clone(&pending) }), Arc::clone(&pending));
        spawn(async move {
            let end_status = match connection.await {
                Ok(responses) => dispatcher.dispatch_all(responses).await,
                Err(status) => status,
            };
            dispatcher.end(&end_status);
            closed.notify_one();
        });
        Arc::new(Self { requests, next_id: AtomicU64::new(0), pending })
    }

    /// Whether the stream has ended.
    pub(super) fn is_closed(&self) -> bool {
        self.pending.0.lock().is_err()
    }

    /// Sends a request and awaits the response. `timeout` is only passed to the peer; the caller must enforce it.
    pub(super) async fn call(&self, payload: RequestPayload, timeout: Duration) -> ExchangeResult {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (caller, receiver) = oneshot::channel();
        let (timeout_ms, payload) = (timeout_ms(timeout), compression::compress_request(payload));
        let unsent = Some(ExchangeRequest { id, timeout_ms, payload: Some(payload) });
        match &mut *self.pending.0.lock() {
            Ok(pending) => pending.insert(id, PendingRequest { unsent, caller }),
            Err(end_status) => return Err(end_status.clone()),
        };
        let _guard = PendingRequestGuard { pending: &self.pending, id };
        // If the stream has ended, the receiver below reports the error.
        let _ = self.requests.send(id).await;
        receiver.await.unwrap_or_else(|_| Err(Status::unavailable("the stream was dropped")))
    }
}

/// Sends a request on its own stream, so that a simulated network can drop requests individually.
pub(super) async fn call_on_new_stream(
    mut client: Client,
    payload: RequestPayload,
    timeout: Duration,
) -> ExchangeResult {
    let exchange_request = ExchangeRequest { id: 0, timeout_ms: timeout_ms(timeout), payload: Some(payload) };
    let response = client.exchange(futures::stream::iter([exchange_request])).await?.into_inner().next().await;
    response.unwrap_or_else(|| Err(Status::unavailable("the node ended the stream")))
}

fn timeout_ms(timeout: Duration) -> u32 {
    u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX)
}

/// Converts rejections and unknown response kinds into errors.
pub(super) fn response_result(response: ExchangeResponse) -> ExchangeResult {
    match response.payload {
        Some(ResponsePayload::Refusal(reason)) => Err(Status::unavailable(reason)),
        Some(_) => Ok(response),
        None => Err(Status::unavailable("unknown response type: does the node run a later release?")),
    }
}

impl Stream for RequestStream {
    type Item = ExchangeRequest;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<ExchangeRequest>> {
        while let Some(id) = ready!(self.queued.poll_recv(cx)) {
            let request = self.pending.0.lock().as_mut().ok().and_then(|pending| pending.get_mut(&id)?.unsent.take());
            if request.is_some() {
                return Poll::Ready(request);
            }
        }
        Poll::Ready(None)
    }
}

impl PendingRequests {
    /// Dispatches responses until the stream ends, and returns its final status.
    async fn dispatch_all(
        &self,
        mut responses: impl Stream<Item = Result<ExchangeResponse, Status>> + Unpin,
    ) -> Status {
        while let Some(response) = responses.next().await {
            match response {
                Ok(response) => self.dispatch(response),
                Err(status) => return status,
            }
        }
        Status::unavailable("the node ended the stream")
    }

    fn dispatch(&self, response: ExchangeResponse) {
        let waiter = self.0.lock().as_mut().ok().and_then(|pending| pending.remove(&response.id));
        let Some(waiter) = waiter else { return };
        // The caller may have been cancelled.
        let _ = waiter.caller.send(Ok(response));
    }

    fn end(&self, status: &Status) {
        let waiters = std::mem::replace(&mut *self.0.lock(), Err(status.clone()));
        for waiter in waiters.into_iter().flatten().map(|(_, waiter)| waiter) {
            let _ = waiter.caller.send(Err(status.clone()));
        }
    }
}

impl Drop for PendingRequestGuard<'_> {
    fn drop(&mut self) {
        if let Ok(pending) = &mut *self.pending.0.lock() {
            pending.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use prost::Message;

    use super::*;
    use metrolith_fixtures::golden::golden;
    use metrolith_formats::proto::v1::{AppendReply, AppendRequest, RaftMessage};

    const TIMEOUT: Duration = Duration::from_secs(60);

    type ServerEnd = (RequestStream, mpsc::UnboundedSender<Result<ExchangeResponse, Status>>);

    /// Creates an exchange and its server end.
    async fn exchange() -> (Arc<Exchange>, ServerEnd) {
        let (sender, server_end) = oneshot::channel();
        let open = move |requests| async move {
            let (response_sender, mut responses) = mpsc::unbounded_channel();
            assert!(sender.send((requests, response_sender)).is_ok());
            Ok(futures::stream::poll_fn(move |cx| responses.poll_recv(cx)))
        };
        let exchange = Exchange::start(open, Arc::default());
        (exchange, server_end.await.unwrap())
    }

    fn message(group: u64) -> RaftMessage {
        RaftMessage { group, to: 9, body: vec![1, 2, 3].into(), ..RaftMessage::default() }
    }

    fn call(exchange: &Arc<Exchange>, group: u64) -> tokio::task::JoinHandle<ExchangeResult> {
        let exchange = Arc::clone(exchange);
        tokio::spawn(async move {
            exchange.call(RequestPayload::Raft(message(group)), TIMEOUT).await.and_then(response_result)
        })
    }

    #[tokio::test]
    async fn responses_reach_their_callers_in_any_order() {
        let (exchange, (mut requests, responses)) = exchange().await;
        let calls: Vec<_> = (0..3).map(|group| call(&exchange, group)).collect();
        let mut received = Vec::new();
        for _ in 0..3 {
            received.push(requests.next().await.unwrap());
        }
        for ExchangeRequest { id, payload, .. } in received.into_iter().rev() {
            let Some(RequestPayload::Raft(message)) = payload else { panic!("{payload:?}") };
            let payload = match message.group {
                1 => ResponsePayload::Refusal("no".into()),
                _ => ResponsePayload::Raft(message),
            };
            responses.send(Ok(ExchangeResponse { id, payload: Some(payload), wall_ms: 0, fsync_us: 0 })).unwrap();
        }
        for (group, handle) in calls.into_iter().enumerate() {
            match handle.await.unwrap() {
                Ok(ExchangeResponse { payload: Some(ResponsePayload::Raft(reply)), .. }) => {
                    assert_eq!(reply, message(group as u64))
                }
                other => assert!(group == 1 && other.is_err(), "{group}: {other:?}"),
            }
        }
    }

    #[tokio::test]
    async fn broken_stream_fails_pending_and_later_requests() {
        let (exchange, (mut requests, responses)) = exchange().await;
        let calls = [call(&exchange, 1), call(&exchange, 2)];
        requests.next().await.unwrap();
        requests.next().await.unwrap();
        assert!(!exchange.is_closed());
        responses.send(Err(Status::unavailable("cut"))).unwrap();
        for handle in calls {
            assert_eq!(handle.await.unwrap().unwrap_err().message(), "cut");
        }
        assert!(exchange.is_closed());
        assert!(call(&exchange, 3).await.unwrap().is_err());
    }

    #[tokio::test]
    async fn cancelled_request_is_unregistered() {
        let (exchange, (mut requests, _responses)) = exchange().await;
        let handle = call(&exchange, 1);
        requests.next().await.unwrap();
        let pending = || exchange.pending.0.lock().as_ref().unwrap().len();
        assert_eq!(pending(), 1);
        handle.abort();
        assert!(handle.await.is_err());
        assert_eq!(pending(), 0);
    }

    #[tokio::test]
    async fn abandoned_request_is_not_sent() {
        let (exchange, (mut requests, _responses)) = exchange().await;
        assert!(exchange.call(RequestPayload::Raft(message(1)), TIMEOUT).now_or_never().is_none());
        let _waiting = call(&exchange, 2);
        assert_eq!(requests.next().await.unwrap().payload, Some(RequestPayload::Raft(message(2))));
    }

    #[test]
    fn wire_format_is_stable() {
        let append = AppendRequest { group: 7, shards: 12, section: vec![4, 5].into(), ..AppendRequest::default() };
        let append_reply = AppendReply { samples: 5, section_reply: vec![6].into(), ..AppendReply::default() };
        let requests = [RequestPayload::Raft(message(3)), RequestPayload::Append(append)];
        let responses = [
            ResponsePayload::Raft(message(3)),
            ResponsePayload::Append(append_reply),
            ResponsePayload::Refusal("why".into()),
        ];
        let mut bytes = Vec::new();
        for (id, payload) in (1..).zip(requests) {
            let exchange_request = ExchangeRequest { id, timeout_ms: 250, payload: Some(payload) };
            exchange_request.encode_length_delimited(&mut bytes).unwrap();
        }
        for (id, payload) in (1..).zip(responses) {
            ExchangeResponse { id, payload: Some(payload), wall_ms: 0, fsync_us: 0 }
                .encode_length_delimited(&mut bytes)
                .unwrap();
        }
        golden("exchange_1.bin", &bytes);
    }
}
