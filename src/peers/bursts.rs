//! Lets the messages of one moment share a socket write.
//!
//! tokio runs a woken task next, so a connection would send each group's message before the next group has made its
//! own, and wake the peer for each.
//!
//! *Invariants:* order is kept. A message waits only for tasks that are ready to run, never for a timer. On a
//! busy node even that takes long, so nothing on the control lane waits.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::task::AtomicWaker;
use futures::{Stream, StreamExt, stream};

use super::Lane;

/// Holds back the first message after a pause until the other tasks of this thread have run.
pub(crate) fn in_bursts<T>(mut messages: impl Stream<Item = T> + Unpin, lane: Lane) -> impl Stream<Item = T> {
    let (turn, mut first, mut is_paused) = (Arc::new(Turn::default()), None, false);
    stream::poll_fn(move |context| {
        if first.is_none() {
            let next = messages.poll_next_unpin(context);
            match (std::mem::replace(&mut is_paused, next.is_pending()), next) {
                (true, Poll::Ready(Some(message))) if lane == Lane::Bulk => first = Some(message),
                (_, next) => return next,
            }
            let waker = Waker::from(Arc::clone(&turn));
            if pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker)).is_ready() {
                waker.wake();
            }
        }
        turn.task.register(context.waker());
        if turn.has_come.swap(false, Ordering::SeqCst) { Poll::Ready(first.take()) } else { Poll::Pending }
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
    use futures::FutureExt;

    use super::*;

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
