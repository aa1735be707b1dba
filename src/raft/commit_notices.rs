//! Lets the next entry tell a follower that the previous one is committed.
//!
//! *Terms:* a *notice* is the request without entries that openraft sends after each commit. It costs nearly as much as
//! a small entry.
//!
//! *Invariants:* entries, heartbeats and the first request of a stream never wait. A notice is dropped only for a later
//! request, whose commit index is at least as high.
//!
//! *Not here:* reads, which fetch the commit index themselves (`replica_status`).

use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;

use super::types::TypeConfig;

const MAX_DELAY: Duration = Duration::from_millis(200);
/// With fewer replicas on a node, entries are large and notices cost little. They spare a read the wait for an apply.
pub(super) const MIN_REPLICAS: usize = 40;

type Request = AppendEntriesRequest<TypeConfig>;

/// While `is_enabled`, delays each notice, and drops it if another request follows in time.
pub(super) fn piggyback(
    requests: impl Stream<Item = Request> + Unpin,
    is_enabled: impl Fn() -> bool,
) -> impl Stream<Item = Request> {
    stream::unfold((requests.fuse(), is_enabled, false), |(mut requests, is_enabled, follows_entries)| async move {
        let mut request = requests.next().await?;
        if follows_entries
            && request.entries.is_empty()
            && is_enabled()
            && let Ok(Some(next)) = tokio::time::timeout(MAX_DELAY, requests.next()).await
        {
            request = next;
        }
        let has_entries = !request.entries.is_empty();
        Some((request, (requests, is_enabled, has_entries)))
    })
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep_until};

    use super::*;
    use crate::raft::types::{Entry, LogId, Payload, Vote};

    /// Takes the time and the number of entries of each request, and returns those that are sent.
    async fn sent(requests: &[(u64, u64)], is_enabled: bool) -> Vec<(u64, u64)> {
        let (start, vote) = (Instant::now(), Vote::new_committed(1, 1));
        let requests = stream::iter(requests.to_vec()).then(|(ms, entries)| async move {
            sleep_until(start + Duration::from_millis(ms)).await;
            let entry = |index| Entry { log_id: LogId::new(vote.leader_id, index), payload: Payload::Blank };
            Request { vote, prev_log_id: None, entries: (0..entries).map(entry).collect(), leader_commit: None }
        });
        let describe = |request: Request| (start.elapsed().as_millis() as u64, request.entries.len() as u64);
        piggyback(Box::pin(requests), || is_enabled).map(describe).collect().await
    }

    #[tokio::test(start_paused = true)]
    async fn a_notice_is_sent_only_if_no_entry_follows_in_time() {
        let requests = [(0, 0), (10, 1), (15, 0), (60, 2), (65, 0), (900, 3), (905, 0)];
        assert_eq!(sent(&requests, true).await, [(0, 0), (10, 1), (60, 2), (265, 0), (900, 3), (905, 0)]);
        assert_eq!(sent(&requests, false).await, requests);
    }
}
