//! Marks the queries of live rules. They have slots and memory of their own, and give up on an unavailable bucket.
//!
//! *Invariants:* the mark follows a query to its thread and to the nodes that it asks.
//!
//! *Not here:* the slots (`query::jobs::slots`), the memory (`query::jobs::budget`), the bucket
//! (`storage::bucket_probe`).

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tonic::Request;

use crate::jobs::accounts::JobAccount;

/// The gRPC header that marks a request. Its value is the bucket timeout in milliseconds.
const HEADER: &str = "metrolith-rule";

tokio::task_local! {
    static CURRENT: Option<Arc<RuleQuery>>;
    static LONGEST_WORK: Cell<Duration>;
}

/// The mark of one query or batch.
#[derive(Debug)]
pub struct RuleQuery {
    /// A read of the bucket fails once the bucket has been silent for this long.
    pub(crate) bucket_timeout: Duration,
    has_outside_failure: AtomicBool,
    is_lone: AtomicBool,
}

impl RuleQuery {
    pub fn new(bucket_timeout: Duration) -> Arc<Self> {
        Arc::new(Self { bucket_timeout, has_outside_failure: AtomicBool::new(false), is_lone: AtomicBool::new(false) })
    }

    /// The mark of the running query; `None` if it is not a rule's.
    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Clone::clone).ok().flatten()
    }

    /// The mark of another node's request.
    pub fn of_request<T>(request: &Request<T>) -> Option<Arc<Self>> {
        let timeout_ms = request.metadata().get(HEADER)?.to_str().ok()?.parse().ok()?;
        Some(Self::new(Duration::from_millis(timeout_ms)))
    }

    pub(crate) fn record_outside_failure(&self) {
        self.has_outside_failure.store(true, Ordering::Relaxed);
    }

    /// Whether a read has found the bucket or another server unavailable since the last call.
    pub fn take_outside_failure(&self) -> bool {
        self.has_outside_failure.swap(false, Ordering::Relaxed)
    }
}

/// Lets the running query of a rule read what this node has, if it is stranded.
pub fn mark_as_lone() {
    RuleQuery::current().inspect(|rule| rule.is_lone.store(true, Ordering::Relaxed));
}

pub(crate) fn is_lone() -> bool {
    RuleQuery::current().is_some_and(|rule| rule.is_lone.load(Ordering::Relaxed))
}

/// Runs `future` and marks the queries that it starts.
pub fn with_rule<F: Future>(rule: Option<Arc<RuleQuery>>, future: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(rule, future)
}

/// Like [`with_rule`], for a function.
pub fn call_with_rule<T>(rule: Option<Arc<RuleQuery>>, work: impl FnOnce() -> T) -> T {
    CURRENT.sync_scope(rule, work)
}

/// Runs `future`, and returns the longest time that one of its queries spent computing on this node.
pub async fn measure_work<F: Future>(future: F) -> (F::Output, Duration) {
    LONGEST_WORK.scope(Cell::default(), async { (future.await, LONGEST_WORK.with(Cell::get)) }).await
}

/// Has no effect outside [`measure_work`].
pub(crate) fn record_work(work: Duration) {
    LONGEST_WORK.try_with(|longest| longest.set(longest.get().max(work))).unwrap_or_default();
}

/// Builds a request to another node with the mark and the origin of the running query.
pub(crate) fn marked_request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(job) = JobAccount::running() {
        job.origin.add_to(&mut request);
    }
    if let Some(rule) = RuleQuery::current() {
        // If the other node gives up, this one still needs time to try the bucket itself.
        let timeout_ms = rule.bucket_timeout.as_millis() as u64 / 2;
        request.metadata_mut().insert(HEADER, timeout_ms.into());
    }
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_requests_of_rules_are_marked() {
        assert!(RuleQuery::of_request(&marked_request(())).is_none());
        let request = call_with_rule(Some(RuleQuery::new(Duration::from_secs(4))), || marked_request(()));
        assert_eq!(RuleQuery::of_request(&request).unwrap().bucket_timeout, Duration::from_secs(2));
    }
}
