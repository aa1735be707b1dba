//! Lets the messages of one moment share a socket write.
//!
//! tokio runs a woken task next, so a connection would send each group's message before the next group has made its
//! own, and wake the peer for each.
//!
//! *Terms:* a *wave* is the messages that end a silence, mostly those of one write request.
//!
//! *Invariants:* order is kept. A message of a wave waits at most [`HOLD`], any other only for tasks that are ready to
//! run. On a busy node even that takes long, so nothing on the control lane waits.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::task::AtomicWaker;
use futures::{FutureExt, Stream, StreamExt, stream};
use tokio::time::{Instant, sleep};

use super::Lane;

/// The least silence before a wave, and the length of one.
const WAVE: Duration = Duration::from_millis(100);
/// On a calm node a yield ends at once: an idle thread sends each message while another is still making the next.
const HOLD: Duration = Duration::from_millis(2);

/// Holds back the first message after a pause, so that others can join it.
pub fn in_bursts<T>(mut messages: impl Stream<Item = T> + Unpin, lane: Lane) -> impl Stream<Item = T> {
    let (mut waves, mut is_paused) = (Waves::default(), false);
    let mut held = None::<(T, BoxFuture<'static, ()>)>;
    stream::poll_fn(move |context| {
        if held.is_none() {
            let next = messages.poll_next_unpin(context);
            let first = match (std::mem::replace(&mut is_paused, next.is_pending()), next) {
                (true, Poll::Ready(Some(message))) if lane == Lane::Bulk => message,
                (_, next) => return next,
            };
            held = Some((first, if waves.add_burst() { sleep(HOLD).boxed() } else { after_ready_tasks().boxed() }));
        }
        if let Some((_, wait)) = &mut held {
            ready!(wait.poll_unpin(context));
        }
        Poll::Ready(held.take().map(|(message, _)| message))
    })
}

#[derive(Default)]
struct Waves {
    last_burst: Option<Instant>,
    last_wave: Option<Instant>,
}

impl Waves {
    /// Returns whether the burst is part of a wave.
    fn add_burst(&mut self) -> bool {
        let now = Instant::now();
        if self.last_burst.replace(now).is_some_and(|last| now - last >= WAVE) {
            self.last_wave = Some(now);
        }
        self.last_wave.is_some_and(|start| now - start < WAVE)
    }
}

/// Ends once the other tasks of this thread have run.
fn after_ready_tasks() -> impl Future<Output = ()> {
    let turn = Arc::new(Turn::default());
    let waker = Waker::from(Arc::clone(&turn));
    if pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker)).is_ready() {
        waker.wake();
    }
    poll_fn(move |context| {
        turn.task.register(context.waker());
        if turn.has_come.load(Ordering::SeqCst) { Poll::Ready(()) } else { Poll::Pending }
    })
}

/// Tells the end of a yield from other wake-ups: a plain yield would end as soon as the second message wakes the task.
#[derive(Default)]
struct Turn {
    has_come: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Turn {
    fn wake(self: Arc<Self>) {
        self.has_come.store(true, Ordering::SeqCst);
        self.task.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_messages_after_a_silence_wait_for_later_ones() {
        let ((sender, receiver), start) = (futures::channel::mpsc::unbounded(), Instant::now());
        tokio::spawn(async move {
            for ms in [10, 500, 501, 560, 561, 620, 621] {
                tokio::time::sleep_until(start + Duration::from_millis(ms)).await;
                sender.unbounded_send(()).unwrap();
            }
        });
        let sent_at = in_bursts(receiver, Lane::Bulk).map(|()| start.elapsed().as_millis());
        assert_eq!(sent_at.collect::<Vec<_>>().await, [10, 502, 502, 562, 562, 620, 621]);
    }

    #[tokio::test]
    async fn a_probe_is_not_held_back() {
        let (sender, receiver) = futures::channel::mpsc::unbounded();
        let mut messages = in_bursts(receiver, Lane::Control);
        assert_eq!(messages.next().now_or_never(), None);
        sender.unbounded_send(1).unwrap();
        assert_eq!(messages.next().now_or_never(), Some(Some(1)));
    }

    #[tokio::test]
    async fn the_messages_of_ready_tasks_come_together() {
        let (sender, receiver) = futures::channel::mpsc::unbounded();
        let mut writes = in_bursts(receiver, Lane::Bulk).ready_chunks(10);
        assert_eq!(writes.next().now_or_never(), None);
        sender.unbounded_send(1).unwrap();
        assert_eq!(writes.next().now_or_never(), None);
        sender.unbounded_send(2).unwrap();
        assert_eq!(writes.next().now_or_never(), None);
        tokio::spawn(async move { sender.unbounded_send(3).unwrap() });
        assert_eq!(writes.collect::<Vec<_>>().await, [[1, 2, 3]]);
    }
}
