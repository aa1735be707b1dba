//! Multiplexes requests to one node over a single bidirectional stream.
//!
//! *Terms:* `Question` and `Answer` are the protobuf request and response; their `number` is the request id.
//!
//! *Flow:* a caller registers an id and queues its request; a background task routes each response to its caller by id.
//!
//! *Invariants:*
//! - Every request completes once, with a response or an error.
//! - When the stream ends, all pending requests fail immediately, and the next request opens a new exchange.
//! - At most [`MAX_QUEUED`] requests wait to be sent. Requests that are ready together share one write.
//!
//! *Not here:* node addresses (`peers`), the server side (`api::grpc`).

use std::collections::HashMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::stream::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};
use tonic::Status;

use super::{Client, compression};
use crate::proto::v1::{Answer, Question, answer, question};

/// Capacity of the send queue; further callers wait.
const MAX_QUEUED: usize = 1024;

/// A successful response, or the reason for the failure.
type ExchangeResult = Result<Answer, Status>;

/// A stream to one node.
pub(super) struct Exchange {
    requests: mpsc::Sender<Question>,
    next_id: AtomicU64,
    pending: Arc<PendingRequests>,
}

/// The stream of outgoing requests.
pub(super) struct RequestStream(mpsc::Receiver<Question>);

/// Yields once to other runnable tasks before passing on a burst of items. Messages of many groups thus share one
/// write, without a timer.
pub struct CoalescingStream<S: Stream> {
    inner: S,
    /// The first item of a burst, held while yielding.
    first: Option<S::Item>,
    in_burst: bool,
}

/// The waiting callers by request id, or the status with which the stream ended.
struct PendingRequests(Mutex<Result<HashMap<u64, oneshot::Sender<ExchangeResult>>, Status>>);

/// Unregisters a request when its caller is cancelled.
struct PendingRequestGuard<'a> {
    pending: &'a PendingRequests,
    number: u64,
}

impl Exchange {
    /// Starts an exchange. `open` turns the request stream into the response stream; requests can be queued meanwhile.
    /// `closed` is notified when the stream ends.
    pub(super) fn start<F, A>(open: impl FnOnce(CoalescingStream<RequestStream>) -> F, closed: Arc<Notify>) -> Arc<Self>
    where
        F: Future<Output = Result<A, Status>> + Send + 'static,
        A: Stream<Item = Result<Answer, Status>> + Send + Unpin + 'static,
    {
        let (requests, queued) = mpsc::channel(MAX_QUEUED);
        let pending = Arc::new(PendingRequests(Mutex::new(Ok(HashMap::new()))));
        let (connection, dispatcher) = (open(CoalescingStream::new(RequestStream(queued))), Arc::clone(&pending));
        tokio::spawn(async move {
            let ended = match connection.await {
                Ok(responses) => dispatcher.dispatch_all(responses).await,
                Err(status) => status,
            };
            dispatcher.end(&ended);
            closed.notify_one();
        });
        Arc::new(Self { requests, next_id: AtomicU64::new(0), pending })
    }

    /// Whether the stream has ended.
    pub(super) fn is_closed(&self) -> bool {
        self.pending.0.lock().is_err()
    }

    /// Sends a request and awaits the response. `timeout` is only passed to the peer; the caller must enforce it.
    pub(super) async fn call(&self, what: question::What, timeout: Duration) -> ExchangeResult {
        let number = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = oneshot::channel();
        match &mut *self.pending.0.lock() {
            Ok(pending) => pending.insert(number, sender),
            Err(ended) => return Err(ended.clone()),
        };
        let _guard = PendingRequestGuard { pending: &self.pending, number };
        let (patience_ms, what) = (patience_ms(timeout), compression::compress_request(what));
        // If the stream has ended, the receiver below reports the error.
        let _ = self.requests.send(Question { number, patience_ms, what: Some(what) }).await;
        receiver.await.unwrap_or_else(|_| Err(Status::unavailable("the stream was dropped")))
    }
}

/// Sends a request on its own stream, so that a simulated network can drop requests individually.
pub(super) async fn call_on_new_stream(mut client: Client, what: question::What, timeout: Duration) -> ExchangeResult {
    let question = Question { number: 0, patience_ms: patience_ms(timeout), what: Some(what) };
    let responses = client.exchange(futures::stream::iter([question])).await?.into_inner().next().await;
    responses.unwrap_or_else(|| Err(Status::unavailable("the node ended the stream"))).and_then(response_result)
}

fn patience_ms(timeout: Duration) -> u32 {
    u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX)
}

/// Converts rejections and unknown response kinds into errors.
fn response_result(answer: Answer) -> ExchangeResult {
    match answer.what {
        Some(answer::What::Refusal(reason)) => Err(Status::unavailable(reason)),
        Some(_) => Ok(answer),
        None => Err(Status::unavailable("unknown response type: does the node run a later release?")),
    }
}

impl Stream for RequestStream {
    type Item = Question;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Question>> {
        self.0.poll_recv(cx)
    }
}

impl<S: Stream> CoalescingStream<S> {
    pub fn new(inner: S) -> Self {
        Self { inner, first: None, in_burst: false }
    }
}

impl<S: Stream<Item: Unpin> + Unpin> Stream for CoalescingStream<S> {
    type Item = S::Item;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Item>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(first));
        }
        let next = self.inner.poll_next_unpin(cx);
        let was_in_burst = std::mem::replace(&mut self.in_burst, next.is_ready());
        match next {
            Poll::Ready(Some(first)) if !was_in_burst => {
                self.first = Some(first);
                // A task that wakes itself runs again after those that are ready.
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            next => next,
        }
    }
}

impl PendingRequests {
    /// Dispatches responses until the stream ends, and returns its final status.
    async fn dispatch_all(&self, mut responses: impl Stream<Item = Result<Answer, Status>> + Unpin) -> Status {
        while let Some(answer) = responses.next().await {
            match answer {
                Ok(answer) => self.dispatch(answer),
                Err(status) => return status,
            }
        }
        Status::unavailable("the node ended the stream")
    }

    fn dispatch(&self, answer: Answer) {
        let waiter = self.0.lock().as_mut().ok().and_then(|pending| pending.remove(&answer.number));
        let Some(waiter) = waiter else { return };
        // The caller may have been cancelled.
        let _ = waiter.send(response_result(answer));
    }

    fn end(&self, status: &Status) {
        let before = std::mem::replace(&mut *self.0.lock(), Err(status.clone()));
        for waiter in before.into_iter().flatten().map(|(_, waiter)| waiter) {
            let _ = waiter.send(Err(status.clone()));
        }
    }
}

impl Drop for PendingRequestGuard<'_> {
    fn drop(&mut self) {
        if let Ok(pending) = &mut *self.pending.0.lock() {
            pending.remove(&self.number);
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::proto::v1::{AppendReply, AppendRequest, RaftMessage};
    use crate::testkit::golden::golden;

    const TIMEOUT: Duration = Duration::from_secs(60);

    type ServerEnd = (CoalescingStream<RequestStream>, mpsc::UnboundedSender<Result<Answer, Status>>);

    /// Creates an exchange and its server end.
    async fn exchange() -> (Arc<Exchange>, ServerEnd) {
        let (sender, response_result) = oneshot::channel();
        let open = move |requests| async move {
            let (answer, mut responses) = mpsc::unbounded_channel();
            assert!(sender.send((requests, answer)).is_ok());
            Ok(futures::stream::poll_fn(move |cx| responses.poll_recv(cx)))
        };
        let exchange = Exchange::start(open, Arc::default());
        (exchange, response_result.await.unwrap())
    }

    fn message(group: u64) -> RaftMessage {
        RaftMessage { group, to: 9, body: vec![1, 2, 3].into(), ..RaftMessage::default() }
    }

    fn call(exchange: &Arc<Exchange>, group: u64) -> tokio::task::JoinHandle<ExchangeResult> {
        let exchange = Arc::clone(exchange);
        tokio::spawn(async move { exchange.call(question::What::Raft(message(group)), TIMEOUT).await })
    }

    #[tokio::test]
    async fn responses_reach_their_callers_in_any_order() {
        let (exchange, (mut requests, responses)) = exchange().await;
        let calls: Vec<_> = (0..3).map(|group| call(&exchange, group)).collect();
        let mut received = Vec::new();
        for _ in 0..3 {
            received.push(requests.next().await.unwrap());
        }
        for Question { number, what, .. } in received.into_iter().rev() {
            let Some(question::What::Raft(message)) = what else { panic!("{what:?}") };
            let what = match message.group {
                1 => answer::What::Refusal("no".into()),
                _ => answer::What::Raft(message),
            };
            responses.send(Ok(Answer { number, what: Some(what), wall_ms: 0 })).unwrap();
        }
        for (group, response_result) in calls.into_iter().enumerate() {
            match response_result.await.unwrap() {
                Ok(Answer { what: Some(answer::What::Raft(reply)), .. }) => assert_eq!(reply, message(group as u64)),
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
        for response_result in calls {
            assert_eq!(response_result.await.unwrap().unwrap_err().message(), "cut");
        }
        assert!(exchange.is_closed());
        assert!(call(&exchange, 3).await.unwrap().is_err());
    }

    #[tokio::test]
    async fn cancelled_request_is_unregistered() {
        let (exchange, (mut requests, _answers)) = exchange().await;
        let calls = call(&exchange, 1);
        requests.next().await.unwrap();
        let pending = || exchange.pending.0.lock().as_ref().unwrap().len();
        assert_eq!(pending(), 1);
        calls.abort();
        assert!(calls.await.is_err());
        assert_eq!(pending(), 0);
    }

    #[tokio::test]
    async fn concurrent_requests_are_coalesced() {
        let (send, requests) = mpsc::channel(9);
        let question = |number| Question { number, ..Question::default() };
        let sent = tokio::spawn(CoalescingStream::new(RequestStream(requests)).ready_chunks(9).into_future());
        tokio::task::yield_now().await;
        send.send(question(1)).await.unwrap();
        // Runs after the stream was woken.
        tokio::spawn(async move { send.send(question(2)).await.unwrap() });
        let (first, _rest) = sent.await.unwrap();
        assert_eq!(first.unwrap().len(), 2);
    }

    #[test]
    fn wire_format_is_stable() {
        let append = AppendRequest { group: 7, shards: 12, section: vec![4, 5].into(), ..AppendRequest::default() };
        let stored = AppendReply { samples: 5, section_reply: vec![6].into(), ..AppendReply::default() };
        let requests = [question::What::Raft(message(3)), question::What::Append(append)];
        let responses =
            [answer::What::Raft(message(3)), answer::What::Append(stored), answer::What::Refusal("why".into())];
        let mut bytes = Vec::new();
        for (number, what) in (1..).zip(requests) {
            let question = Question { number, patience_ms: 250, what: Some(what) };
            question.encode_length_delimited(&mut bytes).unwrap();
        }
        for (number, what) in (1..).zip(responses) {
            Answer { number, what: Some(what), wall_ms: 0 }.encode_length_delimited(&mut bytes).unwrap();
        }
        golden("exchange_1.bin", &bytes);
    }
}
