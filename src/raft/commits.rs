//! Briefly delays commit index updates so that they can piggyback on the next entries.
//!
//! *Invariants:* a commit index is delayed by at most [`LINGER`]. Requests with entries are never delayed, and carry
//! the newest commit index too. Order is preserved.
//!
//! *Not here:* follower reads, which are not delayed: a read index request triggers a heartbeat that carries the commit
//! index.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::stream::{Fuse, Stream, StreamExt};
use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, Sleep};

use super::types::TypeConfig;

/// Matches the time for which a busy shard batches samples into its next entry.
pub(crate) const LINGER: Duration = Duration::from_millis(20);

type Request = AppendEntriesRequest<TypeConfig>;

/// Yields the requests of `inner`, dropping commit-only requests that the next request supersedes.
pub(crate) struct CommitCoalescer<S> {
    inner: Fuse<S>,
    /// A delayed request that carries only a commit index.
    delayed: Option<Request>,
    /// The deadline of `delayed`; allocated when a request is first delayed.
    timer: Option<Pin<Box<Sleep>>>,
    is_timer_armed: bool,
}

impl<S: Stream<Item = Request>> CommitCoalescer<S> {
    pub(crate) fn new(inner: S) -> Self {
        Self { inner: inner.fuse(), delayed: None, timer: None, is_timer_armed: false }
    }
}

impl<S: Stream<Item = Request> + Unpin> Stream for CommitCoalescer<S> {
    type Item = Request;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Request>> {
        let this = &mut *self;
        loop {
            match this.inner.poll_next_unpin(cx) {
                Poll::Ready(Some(next)) if next.entries.is_empty() => this.delayed = Some(next),
                Poll::Ready(next) => {
                    let delayed = this.delayed.take();
                    this.is_timer_armed = false;
                    return Poll::Ready(next.or(delayed));
                }
                Poll::Pending if this.delayed.is_none() => return Poll::Pending,
                Poll::Pending => break,
            }
        }
        let timer = this.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(LINGER)));
        if !std::mem::replace(&mut this.is_timer_armed, true) {
            timer.as_mut().reset(Instant::now() + LINGER);
        }
        std::task::ready!(timer.as_mut().poll(cx));
        this.is_timer_armed = false;
        Poll::Ready(this.delayed.take())
    }
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry;
    use tokio::sync::mpsc;

    use super::*;
    use crate::raft::codec::log_id;
    use crate::raft::types::{Entry, LeaderId, Vote};

    fn request(committed: u64, entries: &[u64]) -> Request {
        Request {
            vote: Vote { leader_id: LeaderId { term: 1, node_id: 1 }, committed: true },
            prev_log_id: None,
            entries: entries.iter().map(|index| Entry::new_blank(log_id(1, 1, *index))).collect(),
            leader_commit: Some(log_id(1, 1, committed)),
        }
    }

    fn coalescer() -> (mpsc::UnboundedSender<Request>, impl Stream<Item = (u64, usize)> + Unpin) {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let requests = CommitCoalescer::new(futures::stream::poll_fn(move |cx| receiver.poll_recv(cx)));
        let commit_and_entry_count = |r: Request| (r.leader_commit.map_or(0, |id| id.index()), r.entries.len());
        (sender, requests.map(commit_and_entry_count))
    }

    #[tokio::test(start_paused = true)]
    async fn commit_index_piggybacks_on_entries_or_is_sent_after_linger() {
        let (sender, mut requests) = coalescer();
        let started_at = Instant::now();
        sender.send(request(1, &[])).unwrap();
        sender.send(request(2, &[])).unwrap();
        sender.send(request(2, &[3, 4])).unwrap();
        assert_eq!(requests.next().await, Some((2, 2)));
        assert_eq!(started_at.elapsed(), Duration::ZERO, "entries do not wait");
        for committed in [3, 4] {
            sender.send(request(committed, &[])).unwrap();
            let started_at = Instant::now();
            assert_eq!(requests.next().await, Some((committed, 0)));
            let delay = started_at.elapsed();
            assert!(delay >= LINGER && delay < LINGER * 2, "{delay:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_heartbeat_does_not_wait() {
        let (sender, mut requests) = coalescer();
        sender.send(request(1, &[])).unwrap();
        drop(sender);
        let started_at = Instant::now();
        assert_eq!((requests.next().await, requests.next().await), (Some((1, 0)), None));
        assert_eq!(started_at.elapsed(), Duration::ZERO);
    }
}
