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

use super::{Client, long};
use crate::proto::v1::{Answer, Question, answer, question};

/// Capacity of the send queue; further callers wait.
const QUEUED: usize = 1024;

/// A successful response, or the reason for the failure.
type Told = Result<Answer, Status>;

/// A stream to one node.
pub(super) struct Exchange {
    questions: mpsc::Sender<Question>,
    numbers: AtomicU64,
    waiting: Arc<Waiting>,
}

/// The stream of outgoing requests.
pub(super) struct Questions(mpsc::Receiver<Question>);

/// Yields once to other runnable tasks before passing on a burst of items. Messages of many groups thus share one
/// write, without a timer.
pub struct Together<S: Stream> {
    inner: S,
    /// The first item of a burst, held while yielding.
    first: Option<S::Item>,
    flows: bool,
}

/// The waiting callers by request id, or the status with which the stream ended.
struct Waiting(Mutex<Result<HashMap<u64, oneshot::Sender<Told>>, Status>>);

/// Unregisters a request when its caller is cancelled.
struct Asked<'a> {
    waiting: &'a Waiting,
    number: u64,
}

impl Exchange {
    /// Starts an exchange. `open` turns the request stream into the response stream; requests can be queued meanwhile.
    /// `closed` is notified when the stream ends.
    pub(super) fn begin<F, A>(open: impl FnOnce(Together<Questions>) -> F, over: Arc<Notify>) -> Arc<Self>
    where
        F: Future<Output = Result<A, Status>> + Send + 'static,
        A: Stream<Item = Result<Answer, Status>> + Send + Unpin + 'static,
    {
        let (questions, queued) = mpsc::channel(QUEUED);
        let waiting = Arc::new(Waiting(Mutex::new(Ok(HashMap::new()))));
        let (opened, listening) = (open(Together::new(Questions(queued))), Arc::clone(&waiting));
        tokio::spawn(async move {
            let ended = match opened.await {
                Ok(answers) => listening.listen(answers).await,
                Err(status) => status,
            };
            listening.end(&ended);
            over.notify_one();
        });
        Arc::new(Self { questions, numbers: AtomicU64::new(0), waiting })
    }

    /// Whether the stream has ended.
    pub(super) fn is_over(&self) -> bool {
        self.waiting.0.lock().is_err()
    }

    /// Sends a request and awaits the response. `timeout` is only passed to the peer; the caller must enforce it.
    pub(super) async fn ask(&self, what: question::What, patience: Duration) -> Told {
        let number = self.numbers.fetch_add(1, Ordering::Relaxed);
        let (tell, told) = oneshot::channel();
        match &mut *self.waiting.0.lock() {
            Ok(waiting) => waiting.insert(number, tell),
            Err(ended) => return Err(ended.clone()),
        };
        let _asked = Asked { waiting: &self.waiting, number };
        let (patience_ms, what) = (patience_ms(patience), long::pack(what));
        // If the stream has ended, the receiver below reports the error.
        let _ = self.questions.send(Question { number, patience_ms, what: Some(what) }).await;
        told.await.unwrap_or_else(|_| Err(Status::unavailable("the stream was dropped")))
    }
}

/// Sends a request on its own stream, so that a simulated network can drop requests individually.
pub(super) async fn ask_alone(mut client: Client, what: question::What, patience: Duration) -> Told {
    let question = Question { number: 0, patience_ms: patience_ms(patience), what: Some(what) };
    let answers = client.exchange(futures::stream::iter([question])).await?.into_inner().next().await;
    answers.unwrap_or_else(|| Err(Status::unavailable("the node ended the stream"))).and_then(told)
}

fn patience_ms(patience: Duration) -> u32 {
    u32::try_from(patience.as_millis()).unwrap_or(u32::MAX)
}

/// Converts rejections and unknown response kinds into errors.
fn told(answer: Answer) -> Told {
    match answer.what {
        Some(answer::What::Refusal(why)) => Err(Status::unavailable(why)),
        Some(_) => Ok(answer),
        None => Err(Status::unavailable("unknown response type: does the node run a later release?")),
    }
}

impl Stream for Questions {
    type Item = Question;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Question>> {
        self.0.poll_recv(cx)
    }
}

impl<S: Stream> Together<S> {
    pub fn new(inner: S) -> Self {
        Self { inner, first: None, flows: false }
    }
}

impl<S: Stream<Item: Unpin> + Unpin> Stream for Together<S> {
    type Item = S::Item;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Item>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(first));
        }
        let next = self.inner.poll_next_unpin(cx);
        let flowed = std::mem::replace(&mut self.flows, next.is_ready());
        match next {
            Poll::Ready(Some(first)) if !flowed => {
                self.first = Some(first);
                // A task that wakes itself runs again after those that are ready.
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            next => next,
        }
    }
}

impl Waiting {
    /// Dispatches responses until the stream ends, and returns its final status.
    async fn listen(&self, mut answers: impl Stream<Item = Result<Answer, Status>> + Unpin) -> Status {
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(answer) => self.tell(answer),
                Err(status) => return status,
            }
        }
        Status::unavailable("the node ended the stream")
    }

    fn tell(&self, answer: Answer) {
        let waits = self.0.lock().as_mut().ok().and_then(|waiting| waiting.remove(&answer.number));
        let Some(waits) = waits else { return };
        // The caller may have been cancelled.
        let _ = waits.send(told(answer));
    }

    fn end(&self, ended: &Status) {
        let before = std::mem::replace(&mut *self.0.lock(), Err(ended.clone()));
        for waits in before.into_iter().flatten().map(|(_, waits)| waits) {
            let _ = waits.send(Err(ended.clone()));
        }
    }
}

impl Drop for Asked<'_> {
    fn drop(&mut self) {
        if let Ok(waiting) = &mut *self.waiting.0.lock() {
            waiting.remove(&self.number);
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::proto::v1::{AppendReply, AppendRequest, RaftMessage};
    use crate::testkit::golden::golden;

    const PATIENCE: Duration = Duration::from_secs(60);

    type Line = (Together<Questions>, mpsc::UnboundedSender<Result<Answer, Status>>);

    /// Creates an exchange and its server end.
    async fn exchange() -> (Arc<Exchange>, Line) {
        let (tell, told) = oneshot::channel();
        let open = move |questions| async move {
            let (answer, mut answers) = mpsc::unbounded_channel();
            assert!(tell.send((questions, answer)).is_ok());
            Ok(futures::stream::poll_fn(move |cx| answers.poll_recv(cx)))
        };
        let exchange = Exchange::begin(open, Arc::default());
        (exchange, told.await.unwrap())
    }

    fn message(group: u64) -> RaftMessage {
        RaftMessage { group, to: 9, body: vec![1, 2, 3].into(), ..RaftMessage::default() }
    }

    fn ask(exchange: &Arc<Exchange>, group: u64) -> tokio::task::JoinHandle<Told> {
        let exchange = Arc::clone(exchange);
        tokio::spawn(async move { exchange.ask(question::What::Raft(message(group)), PATIENCE).await })
    }

    #[tokio::test]
    async fn every_answer_finds_who_asked_in_whatever_order_they_come() {
        let (exchange, (mut questions, answers)) = exchange().await;
        let asked: Vec<_> = (0..3).map(|group| ask(&exchange, group)).collect();
        let mut heard = Vec::new();
        for _ in 0..3 {
            heard.push(questions.next().await.unwrap());
        }
        for Question { number, what, .. } in heard.into_iter().rev() {
            let Some(question::What::Raft(message)) = what else { panic!("{what:?}") };
            let what = match message.group {
                1 => answer::What::Refusal("no".into()),
                _ => answer::What::Raft(message),
            };
            answers.send(Ok(Answer { number, what: Some(what), wall_ms: 0 })).unwrap();
        }
        for (group, told) in asked.into_iter().enumerate() {
            match told.await.unwrap() {
                Ok(Answer { what: Some(answer::What::Raft(reply)), .. }) => assert_eq!(reply, message(group as u64)),
                other => assert!(group == 1 && other.is_err(), "{group}: {other:?}"),
            }
        }
    }

    #[tokio::test]
    async fn when_the_stream_breaks_everybody_is_told_and_nothing_more_is_asked() {
        let (exchange, (mut questions, answers)) = exchange().await;
        let asked = [ask(&exchange, 1), ask(&exchange, 2)];
        questions.next().await.unwrap();
        questions.next().await.unwrap();
        assert!(!exchange.is_over());
        answers.send(Err(Status::unavailable("cut"))).unwrap();
        for told in asked {
            assert_eq!(told.await.unwrap().unwrap_err().message(), "cut");
        }
        assert!(exchange.is_over());
        assert!(ask(&exchange, 3).await.unwrap().is_err());
    }

    #[tokio::test]
    async fn who_stops_waiting_is_forgotten() {
        let (exchange, (mut questions, _answers)) = exchange().await;
        let asked = ask(&exchange, 1);
        questions.next().await.unwrap();
        let waiting = || exchange.waiting.0.lock().as_ref().unwrap().len();
        assert_eq!(waiting(), 1);
        asked.abort();
        assert!(asked.await.is_err());
        assert_eq!(waiting(), 0);
    }

    #[tokio::test]
    async fn what_is_asked_in_one_turn_leaves_together() {
        let (send, questions) = mpsc::channel(9);
        let question = |number| Question { number, ..Question::default() };
        let sent = tokio::spawn(Together::new(Questions(questions)).ready_chunks(9).into_future());
        tokio::task::yield_now().await;
        send.send(question(1)).await.unwrap();
        // Runs after the stream was woken.
        tokio::spawn(async move { send.send(question(2)).await.unwrap() });
        let (first, _rest) = sent.await.unwrap();
        assert_eq!(first.unwrap().len(), 2);
    }

    #[test]
    fn questions_and_answers_are_written_as_ever() {
        let append = AppendRequest { group: 7, shards: 12, section: vec![4, 5].into(), ..AppendRequest::default() };
        let stored = AppendReply { samples: 5, section_reply: vec![6].into(), ..AppendReply::default() };
        let questions = [question::What::Raft(message(3)), question::What::Append(append)];
        let answers =
            [answer::What::Raft(message(3)), answer::What::Append(stored), answer::What::Refusal("why".into())];
        let mut bytes = Vec::new();
        for (number, what) in (1..).zip(questions) {
            let question = Question { number, patience_ms: 250, what: Some(what) };
            question.encode_length_delimited(&mut bytes).unwrap();
        }
        for (number, what) in (1..).zip(answers) {
            Answer { number, what: Some(what), wall_ms: 0 }.encode_length_delimited(&mut bytes).unwrap();
        }
        golden("exchange_1.bin", &bytes);
    }
}
