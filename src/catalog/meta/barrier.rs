//! A best-effort read barrier on meta, mainly so that a query does not miss acknowledged samples in a newer epoch.
//!
//! *Invariants:* if [`MetaBarrier::catch_up`] succeeds, this node's views include everything that meta acknowledged
//! before the read began. If meta is unavailable, it returns `false` and the read continues with the last view. A query
//! that has missed a reshard still notices it, because it finds the old epoch's shards sealed (`query::storage::heads`).
//!
//! *Not here:* the views (`machine`), read indexes (`raft`).

use std::time::Duration;

use parking_lot::Mutex;

use super::client::Client;
use metrolith_raft::{Group, ReplicaStatuses};

/// How long a read waits for meta, and how long reads skip meta after a failure.
const BARRIER_TIMEOUT: Duration = Duration::from_millis(500);
const FAILURE_BACKOFF: Duration = Duration::from_secs(5);

/// Catches up with meta before a read, backing off while meta is unavailable.
pub struct MetaBarrier {
    meta: Client,
    /// Reads skip meta until this monotonic time.
    retry_at: Mutex<Duration>,
}

impl MetaBarrier {
    pub fn new(meta: Client) -> Self {
        Self { meta, retry_at: Mutex::default() }
    }

    /// Meta's group; `None` while backing off.
    pub fn group(&self) -> Option<&Group> {
        (self.meta.clock.monotonic() >= *self.retry_at.lock()).then_some(&self.meta.group)
    }

    /// Waits until this node has applied everything meta committed before `statuses` were requested. Returns `false` if
    /// meta is unavailable.
    pub async fn catch_up(&self, statuses: &ReplicaStatuses) -> bool {
        let Some(group) = self.group() else { return false };
        let reason =
            match tokio::time::timeout(self.meta.deadline(BARRIER_TIMEOUT), group.read_index_from(statuses)).await {
                Ok(Ok(_)) => return true,
                Ok(Err(e)) => e.to_string(),
                Err(_) => "timed out".to_owned(),
            };
        tracing::warn!(reason = reason, "meta is unavailable, reads continue with this node's last known state");
        *self.retry_at.lock() = self.meta.clock.monotonic() + FAILURE_BACKOFF;
        false
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use prometheus_client::registry::Registry;

    use super::*;
    use crate::meta::{self, META};
    use metrolith_env::{Clock, SeededRng, SimDisk, SystemClock};
    use metrolith_model::NodeId;
    use metrolith_raft::peers::Peers;
    use metrolith_raft::{Bootstrap, Host, HostOptions};

    #[tokio::test]
    async fn reads_back_off_while_meta_is_unavailable() {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let metrics = metrolith_raft::Metrics::register(&mut Registry::default());
        let (options, disk) = (HostOptions::new("/node", NodeId(1)), Arc::new(SimDisk::new(1)));
        let read_indexes = metrics.read_indexes.clone();
        let host = Host::open(options, disk, Arc::clone(&clock), Arc::new(SeededRng::new(3)), metrics).await.unwrap();
        let (machine, views) = meta::MetaMachine::new();
        let group = host.start_group(META, Box::new(machine), Bootstrap::SingleVoter).await.unwrap();
        let barrier = MetaBarrier::new(Client { group, views, peers: Peers::default(), clock });
        let no_statuses = ReplicaStatuses::default();
        assert!(barrier.catch_up(&no_statuses).await);
        let before = read_indexes.get();

        host.shutdown().await;
        assert!(!barrier.catch_up(&no_statuses).await && !barrier.catch_up(&no_statuses).await);
        assert_eq!(read_indexes.get(), before + 1, "the second read skipped meta");
        *barrier.retry_at.lock() = Duration::ZERO;
        assert!(!barrier.catch_up(&no_statuses).await);
        assert_eq!(read_indexes.get(), before + 2);
    }
}
