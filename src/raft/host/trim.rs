//! Shortens the log, and the part of it that a start replays.
//!
//! *Terms:* a group *pins* the segments that hold its unpurged entries; *carrying over* rewrites those entries at the
//! log's end.
//!
//! *Flow:* after each new segment, the groups that pin segments due for deletion are snapshotted and purged. Entries
//! that cannot be purged are carried over. In between, a group whose entries far outweigh its snapshot gets a new one.
//! That purges nothing, so a follower or the archive that is behind still finds the entries.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use futures::{StreamExt, stream};

use super::{Host, HostInner};
use crate::error::RaftError;
use crate::group::Group;
use crate::index::GroupLog;
use crate::log_limit::replay_limit;

/// Maximum number of groups snapshotted concurrently.
const SNAPSHOT_CONCURRENCY: usize = 4;
/// Larger snapshots wait for the processor rather than the disk. They go one at a time, and leave cores for requests.
const MAX_CONCURRENT_SNAPSHOT_BYTES: u64 = 16 << 20;

/// Takes the snapshots that are due, until the host is dropped.
pub(super) async fn run(host: Weak<HostInner>) {
    let mut has_new_segment = true;
    while let Some(inner) = host.upgrade() {
        let shared = inner.shared.clone();
        match has_new_segment {
            true => Host { inner }.trim().await,
            false => Host { inner }.shorten_a_replay().await,
        }
        has_new_segment = tokio::select! {
            biased;
            () = shared.segment_started.notified() => true,
            () = shared.replay_grown.notified() => false,
        };
    }
}

impl Host {
    /// Marks all current segments for erasure. `trim` then snapshots their groups in the background, so that the writer
    /// can delete the files.
    pub async fn erase_log(&self) -> Result<(), RaftError> {
        self.inner.has_kept_entries.store(false, Ordering::Relaxed);
        self.inner.log.rotate().await.map_err(RaftError::fatal)
    }

    /// Whether some entries could not be purged since the last call of `erase_log`.
    pub fn has_kept_entries(&self) -> bool {
        self.inner.has_kept_entries.load(Ordering::Relaxed)
    }

    pub(crate) fn has_long_replay(&self, group: &Group) -> bool {
        let log = &group.inner.log;
        let limit = replay_limit(self.inner.options.snapshot_log_bytes, log.snapshot_bytes.load(Ordering::Relaxed));
        log.replay_bytes.load(Ordering::Relaxed) > limit
    }

    /// Snapshots the group that is most overdue. The others follow at later heartbeats, which spreads the work.
    async fn shorten_a_replay(&self) {
        let due = self.groups().into_iter().filter(|group| self.has_long_replay(group));
        let Some(group) = due.max_by_key(|group| group.inner.log.replay_bytes.load(Ordering::Relaxed)) else { return };
        // A group that has failed must not take every turn.
        group.inner.log.replay_bytes.store(0, Ordering::Relaxed);
        if let Err(e) = group.snapshot().await {
            tracing::warn!(group = group.id().0, error = %e, "could not take a snapshot");
        }
    }

    /// Releases the oldest segments if the log exceeds its size limit, or if they are to be erased.
    pub(super) async fn trim(&self) {
        let Some(trim_up_to) = self.inner.shared.usage().trim_up_to else { return };
        let pinning_groups =
            || self.groups().into_iter().filter(|group| group.inner.log.oldest_segment() <= trim_up_to);
        let largest = pinning_groups().map(|group| group.inner.log.snapshot_bytes.load(Ordering::Relaxed)).max();
        let concurrency = if largest > Some(MAX_CONCURRENT_SNAPSHOT_BYTES) { 1 } else { SNAPSHOT_CONCURRENCY };
        stream::iter(pinning_groups())
            .for_each_concurrent(concurrency, async |group| {
                let release_result = match group.snapshot_now().await {
                    // A snapshot keeps some entries for slow followers. `release_log` purges those too.
                    Ok(_) if group.inner.log.oldest_segment() <= trim_up_to => group.release_log().await,
                    result => result,
                };
                if let Err(e) = release_result {
                    tracing::warn!(group = group.id().0, error = %e, "could not shorten the log");
                }
            })
            .await;
        let pinning_logs: Vec<_> = pinning_groups().map(|group| group.inner.log.clone()).collect();
        self.inner.has_kept_entries.fetch_or(!pinning_logs.is_empty(), Ordering::Relaxed);
        if let Err(e) = self.carry_over(&pinning_logs, trim_up_to).await {
            tracing::warn!(error = %e, "could not shorten the log");
        }
    }

    /// Rewrites entries that could not be purged (no quorum, or a slow follower still reads them) at the end of the
    /// log, oldest first. Moves at most half a segment per new segment, so that it cannot keep triggering itself.
    async fn carry_over(&self, pinning_logs: &[Arc<GroupLog>], trim_up_to: u64) -> io::Result<()> {
        let mut budget = self.inner.options.segment_bytes / 2;
        while let Some(oldest) =
            pinning_logs.iter().map(|log| log.oldest_segment()).min().filter(|oldest| *oldest <= trim_up_to)
        {
            let before = budget;
            for log in pinning_logs {
                while budget > 0 {
                    match self.inner.log.carry_over(log, oldest, budget).await? {
                        0 => break,
                        bytes => budget = budget.saturating_sub(bytes),
                    }
                }
            }
            if budget == 0 || budget == before {
                break;
            }
        }
        Ok(())
    }
}
