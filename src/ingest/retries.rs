//! Remembers how failed requests with old samples were judged, so that they do not become late before their retry.
//!
//! *Invariants:* memory is bounded. A request that was forgotten is judged like a new one.
//!
//! *Not here:* judging lateness (`backfill`).

use std::collections::VecDeque;

use parking_lot::Mutex;
use xxhash_rust::xxh3::Xxh3;

use crate::model::Batch;

/// A sender retries one request per connection, so this is enough for hundreds of senders.
const CAPACITY: usize = 8192;

/// Identifies a request by its tenant, series and timestamps.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RequestId(u64);

impl RequestId {
    pub(super) fn of(batch: &Batch) -> Self {
        let mut hasher = Xxh3::new();
        for row in &batch.series {
            hasher.update(&row.hash.to_le_bytes());
            batch.times_of(row).for_each(|t| hasher.update(&t.to_le_bytes()));
        }
        Self(hasher.digest())
    }
}

/// Failed requests, each with the time of the tenant's newest sample that it was judged by, if there was one.
#[derive(Default)]
pub(super) struct ExpectedRetries(Mutex<VecDeque<(RequestId, Option<i64>)>>);

impl ExpectedRetries {
    /// The time to judge a request by: that of its first attempt, or else `newest`.
    pub(super) fn newest_for(&self, request: RequestId, newest: Option<i64>) -> Option<i64> {
        self.0.lock().iter().find(|(failed, _)| *failed == request).map_or(newest, |(_, first)| newest.min(*first))
    }

    pub(super) fn record_attempt(&self, request: RequestId, newest: Option<i64>, has_failed: bool) {
        let mut requests = self.0.lock();
        requests.retain(|(failed, _)| *failed != request);
        if has_failed {
            requests.truncate(CAPACITY - 1);
            requests.push_front((request, newest));
        }
    }
}
