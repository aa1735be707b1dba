//! Timeouts for connections whose client stops sending or reading.
//!
//! *Invariants:* a slow handler never closes a connection, because queries have their own timeout. Idle connections are
//! closed sooner while many are open, to leave capacity for new clients.
//!
//! *Not here:* clients that read a response too slowly (`api::http::body`).

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// Maximum wait for the first request head, or for the rest of a partly received one.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum wait for the next request; longer than clients keep idle connections.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Idle timeout while many connections are open.
const CROWDED_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum wait for the next byte of a request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum wait for the client to read the next byte of a response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// I/O progress of one connection. Times are milliseconds since `opened_at`; 0 means unset.
#[derive(Debug)]
pub(super) struct ConnectionActivity {
    opened_at: Instant,
    /// Number of requests in flight.
    requests: AtomicUsize,
    /// Time of the last read or finished request.
    last_active: AtomicU64,
    /// Start of the wait for a complete request head.
    head_wait_since: AtomicU64,
    /// Start of the wait for more of the request body.
    body_wait_since: AtomicU64,
    /// Time at which writes began to block.
    blocked_since: AtomicU64,
}

impl ConnectionActivity {
    pub(super) fn new() -> Self {
        // The wait for the first request head starts now; 1 is the earliest time, because 0 means unset.
        let [last_active, head_wait_since, body_wait_since, blocked_since] = [0, 1, 0, 0].map(AtomicU64::new);
        Self {
            opened_at: Instant::now(),
            requests: AtomicUsize::new(0),
            last_active,
            head_wait_since,
            body_wait_since,
            blocked_since,
        }
    }

    fn now(&self) -> u64 {
        (self.opened_at.elapsed().as_millis() as u64).max(1)
    }

    /// Records a read; `awaits_head` is true if the bytes read end inside a request's line or headers.
    pub(super) fn record_read(&self, awaits_head: bool) {
        self.last_active.store(self.now(), Ordering::Relaxed);
        self.body_wait_since.store(0, Ordering::Relaxed);
        // Trickling bytes do not extend the head timeout.
        self.mark(&self.head_wait_since, awaits_head);
    }

    /// Records that reading the request body would block.
    pub(super) fn record_body_wait(&self) {
        self.mark(&self.body_wait_since, true);
    }

    /// Sets `since` when a condition starts, and clears it when the condition ends.
    fn mark(&self, since: &AtomicU64, is_ongoing: bool) {
        match (is_ongoing, since.load(Ordering::Relaxed)) {
            (true, 0) => since.store(self.now(), Ordering::Relaxed),
            (true, _) | (false, 0) => {}
            (false, _) => since.store(0, Ordering::Relaxed),
        }
    }

    /// Records whether a write made progress or blocked.
    pub(super) fn record_write(&self, progressed: bool) {
        self.mark(&self.blocked_since, !progressed);
    }

    /// Records the start of a request.
    pub(super) fn begin(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Records the end of a response.
    pub(super) fn end(&self) {
        self.last_active.store(self.now(), Ordering::Relaxed);
        self.requests.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns the reason to close the connection now, if any.
    pub(super) fn close_reason(&self, crowded: bool) -> Option<&'static str> {
        let now = self.now();
        let has_timed_out = |since: &AtomicU64, timeout: Duration| {
            let since = since.load(Ordering::Relaxed);
            since > 0 && now.saturating_sub(since) > timeout.as_millis() as u64
        };
        let idle = if crowded { CROWDED_IDLE_TIMEOUT } else { IDLE_TIMEOUT };
        if has_timed_out(&self.blocked_since, WRITE_TIMEOUT) {
            return Some("timed out writing the response");
        }
        if has_timed_out(&self.body_wait_since, BODY_TIMEOUT) {
            return Some("timed out reading the request body");
        }
        if self.requests.load(Ordering::Relaxed) > 0 {
            return None;
        }
        match () {
            () if has_timed_out(&self.head_wait_since, HEAD_TIMEOUT) => Some("timed out reading the request head"),
            () if has_timed_out(&self.last_active, idle) => Some("idle timeout"),
            () => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn trickling_does_not_extend_the_head_timeout() {
        let silent = ConnectionActivity::new();
        let trickling = ConnectionActivity::new();
        for _ in 0..30 {
            advance(SECOND).await;
            trickling.record_read(true);
            assert_eq!((silent.close_reason(false), trickling.close_reason(false)), (None, None));
        }
        advance(SECOND).await;
        assert!(silent.close_reason(false).is_some() && trickling.close_reason(false).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn the_idle_timeout_is_shorter_when_crowded() {
        let activity = ConnectionActivity::new();
        activity.record_read(false);
        activity.begin();
        advance(SECOND * 3600).await;
        assert_eq!(activity.close_reason(true), None, "a request is in flight");
        activity.end();
        advance(SECOND * 6).await;
        assert_eq!((activity.close_reason(false), activity.close_reason(true).is_some()), (None, true));
        advance(IDLE_TIMEOUT).await;
        assert!(activity.close_reason(false).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_stops_reading_times_out() {
        let activity = ConnectionActivity::new();
        activity.record_read(false);
        activity.begin();
        activity.record_write(false);
        advance(WRITE_TIMEOUT).await;
        activity.record_write(true);
        activity.record_write(false);
        advance(WRITE_TIMEOUT).await;
        assert_eq!(activity.close_reason(false), None);
        advance(SECOND).await;
        assert!(activity.close_reason(false).is_some());
    }
}
