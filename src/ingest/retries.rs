//! Remembers how failed requests with old samples were judged, so that they do not become late before their retry.
//!
//! *Invariants:* memory is bounded. A request that was forgotten is judged like a new one. The node that judged a
//! request remembers it even if it cannot tell the others, because the cluster may be what failed.
//!
//! *Not here:* judging lateness (`backfill`), replication (`alerting::replicated::failed_writes`).

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use xxhash_rust::xxh3::Xxh3;

use metrolith_formats::proto::ingest::FailedWrite;
use metrolith_model::Batch;
use metrolith_model::error::{Error, Kind};
use metrolith_raft::peers::Timing;

/// A sender retries one request per connection, so this is enough for hundreds of senders. Replicas must agree on it.
const CAPACITY: usize = 8192;
/// How long a failed request waits for the other nodes to learn of it.
const SHARE_TIMEOUT: Duration = Duration::from_secs(2);

/// Identifies a request by its tenant, series and timestamps.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct RequestId(pub u64);

impl RequestId {
    pub(crate) fn of(batch: &Batch) -> Self {
        let mut hasher = Xxh3::new();
        for row in &batch.series {
            hasher.update(&row.hash.to_le_bytes());
            batch.times_of(row).for_each(|t| hasher.update(&t.to_le_bytes()));
        }
        Self(hasher.digest())
    }
}

/// The latest failed requests, newest first.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct FailedWrites(pub VecDeque<FailedWrite>);

impl FailedWrites {
    pub fn get(&self, request: RequestId) -> Option<FailedWrite> {
        self.0.iter().find(|failed| failed.request == request.0).copied()
    }

    /// Adds a request, unless an earlier attempt is known.
    pub fn insert(&mut self, failed: FailedWrite) {
        if self.get(RequestId(failed.request)).is_none() {
            self.0.truncate(CAPACITY - 1);
            self.0.push_front(failed);
        }
    }
}

/// The [`FailedWrites`] of the whole cluster.
pub trait SharedFailedWrites: Send + Sync {
    /// Sees every request that was shared before the call.
    fn find(&self, request: RequestId) -> BoxFuture<'_, Result<Option<FailedWrite>, Error>>;

    fn share(&self, failed: FailedWrite) -> BoxFuture<'_, Result<(), Error>>;

    /// Like `find`, as of its last call or later.
    fn knows(&self, request: RequestId) -> bool;
}

/// The requests that failed on this node or another.
#[derive(Default)]
pub struct ExpectedRetries {
    local: Mutex<FailedWrites>,
    shared: OnceLock<Arc<dyn SharedFailedWrites>>,
}

impl ExpectedRetries {
    pub fn share_through(&self, shared: Arc<dyn SharedFailedWrites>) {
        self.shared.get_or_init(|| shared);
    }

    /// Whether a verdict is remembered, as of the last [`Self::newest_for`] or later.
    pub(crate) fn knows(&self, request: RequestId) -> bool {
        self.local.lock().get(request).is_some() || self.shared.get().is_some_and(|shared| shared.knows(request))
    }

    /// The time to judge a request by: that of its first attempt, or else `newest`.
    pub(crate) async fn newest_for(&self, request: RequestId, newest: Option<i64>) -> Result<Option<i64>, Error> {
        let mut first = self.local.lock().get(request);
        if let (None, Some(shared)) = (first, self.shared.get()) {
            first = shared.find(request).await?;
        }
        Ok(first.map_or(newest, |first| newest.min(first.newest_ms)))
    }

    pub(crate) async fn record_failure(&self, request: RequestId, newest_ms: Option<i64>, timing: &Timing) {
        let failed = FailedWrite { request: request.0, newest_ms };
        self.local.lock().insert(failed);
        let Some(shared) = self.shared.get() else { return };
        let limit = timing.deadline(SHARE_TIMEOUT);
        let timed_out = |_| Err(Error::new(Kind::Unavailable, format!("timed out after {limit:.1?}")));
        if let Err(e) = tokio::time::timeout(limit, shared.share(failed)).await.unwrap_or_else(timed_out) {
            tracing::warn!(error = %e, "cannot tell other nodes of a failed write: they may reject its retry as late");
        }
    }
}
