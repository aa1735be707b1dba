//! Lets the next entry tell a follower that the previous one is committed.
//!
//! *Terms:* a *notice* is the request without entries that openraft sends after each commit. It costs nearly as much as
//! a small entry.
//!
//! *Invariants:* entries, heartbeats and the first request of a stream never wait. A notice is dropped only for a later
//! request, whose commit index is at least as high. It waits only while entries keep coming, and at most [`MAX_DELAY`].
//!
//! *Not here:* reads, which fetch the commit index themselves (`replica_status`).

use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, timeout};

use crate::frame::entry_size;
use crate::types::TypeConfig;
use metrolith_env::durations::MAX_COMMIT_NOTICE_DELAY as MAX_DELAY;

/// The next entry is expected within so many times the gap between the last two.
const EXPECTED_GAPS: u32 = 3;
/// Beside so many bytes of entries, a notice costs little. They may also hold a burst of new series, which the limits
/// must see on all replicas.
const LARGE_BYTES: usize = 6 << 10;

type Request = AppendEntriesRequest<TypeConfig>;

/// If `is_enabled`, delays each notice while another entry is expected, and drops it if a request follows in time.
pub(crate) fn piggyback(
    requests: impl Stream<Item = Request> + Unpin,
    is_enabled: bool,
) -> impl Stream<Item = Request> {
    let start = (requests.fuse(), None::<Instant>, None::<Duration>);
    stream::unfold(start, move |(mut requests, mut entries_at, mut gap)| async move {
        let mut request = requests.next().await?;
        if let Some(gap) = gap.take().filter(|gap| is_enabled && *gap < MAX_DELAY)
            && request.entries.is_empty()
            && let Ok(Some(next)) = timeout(MAX_DELAY.min(gap * EXPECTED_GAPS), requests.next()).await
        {
            request = next;
        }
        if !request.entries.is_empty() {
            let now = Instant::now();
            let is_small = request.entries.iter().map(entry_size).sum::<usize>() < LARGE_BYTES;
            gap = entries_at.replace(now).filter(|_| is_small).map(|earlier| now - earlier);
        }
        Some((request, (requests, entries_at, gap)))
    })
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep_until;

    use super::*;
    use crate::types::{Entry, LogId, Payload, Vote};

    /// Takes the time and the number of entries of each request, and returns those that are sent.
    async fn sent(requests: &[(u64, u64)], is_enabled: bool) -> Vec<(u64, u64)> {
        let (start, vote) = (Instant::now(), Vote::new_committed(1, 1));
        let requests = stream::iter(requests.to_vec()).then(|(ms, entries)| async move {
            sleep_until(start + Duration::from_millis(ms)).await;
            let entry = |index| Entry { log_id: LogId::new(vote.leader_id, index), payload: Payload::Blank };
            Request { vote, prev_log_id: None, entries: (0..entries).map(entry).collect(), leader_commit: None }
        });
        let describe = |request: Request| (start.elapsed().as_millis() as u64, request.entries.len() as u64);
        piggyback(Box::pin(requests), is_enabled).map(describe).collect().await
    }

    #[tokio::test(start_paused = true)]
    async fn a_notice_is_sent_only_if_no_entry_follows_in_time() {
        let burst = [(0, 0), (10, 1), (15, 0), (60, 2), (65, 0), (110, 3), (115, 0), (5000, 4)];
        assert_eq!(sent(&burst, true).await, [(0, 0), (10, 1), (15, 0), (60, 2), (110, 3), (265, 0), (5000, 4)]);
        assert_eq!(sent(&burst, false).await, burst);
        let steady = [(0, 1), (600, 2), (605, 0), (1200, 3), (1205, 0), (5000, 4)];
        assert_eq!(sent(&steady, true).await, [(0, 1), (600, 2), (1200, 3), (2205, 0), (5000, 4)]);
        let large = [(0, 1), (50, 1000), (55, 0), (100, 1)];
        assert_eq!(sent(&large, true).await, large);
        let rare = [(0, 1), (5, 0), (1500, 2), (1505, 0), (3000, 3)];
        assert_eq!(sent(&rare, true).await, rare);
    }
}
