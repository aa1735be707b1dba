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

/// I/O progress of one connection. Times are milliseconds since it was opened; 0 means unset.
#[derive(Debug)]
pub(super) struct ConnectionActivity {
    opened: Instant,
    /// Number of requests in flight.
    requests: AtomicUsize,
    /// Time of the last read or finished request.
    last_active: AtomicU64,
    /// Start of the wait for a complete request head.
    head: AtomicU64,
    /// Start of the wait for more of the request body.
    body: AtomicU64,
    /// Time at which writes began to block.
    blocked_since: AtomicU64,
}

impl ConnectionActivity {
    pub(super) fn new() -> Self {
        let [last_active, head, body, blocked_since] = [0, 1, 0, 0].map(AtomicU64::new);
        Self { opened: Instant::now(), requests: AtomicUsize::new(0), last_active, head, body, blocked_since }
    }

    fn now(&self) -> u64 {
        (self.opened.elapsed().as_millis() as u64).max(1)
    }

    /// Records a read; `awaits_head` is true if it ended inside a request head.
    pub(super) fn read(&self, awaits_head: bool) {
        self.last_active.store(self.now(), Ordering::Relaxed);
        self.body.store(0, Ordering::Relaxed);
        // Trickling bytes do not extend the head timeout.
        self.mark(&self.head, awaits_head);
    }

    /// Records that reading the request body would block.
    pub(super) fn awaits_body(&self) {
        self.mark(&self.body, true);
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
        if has_timed_out(&self.body, BODY_TIMEOUT) {
            return Some("timed out reading the request body");
        }
        if self.requests.load(Ordering::Relaxed) > 0 {
            return None;
        }
        match () {
            () if has_timed_out(&self.head, HEAD_TIMEOUT) => Some("timed out reading the request head"),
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
        let trickles = ConnectionActivity::new();
        for _ in 0..30 {
            advance(SECOND).await;
            trickles.read(true);
            assert_eq!((silent.close_reason(false), trickles.close_reason(false)), (None, None));
        }
        advance(SECOND).await;
        assert!(silent.close_reason(false).is_some() && trickles.close_reason(false).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_waits_longer_unless_there_are_many() {
        let one = ConnectionActivity::new();
        one.read(false);
        one.begin();
        advance(SECOND * 3600).await;
        assert_eq!(one.close_reason(true), None, "a request is in flight");
        one.end();
        advance(SECOND * 6).await;
        assert_eq!((one.close_reason(false), one.close_reason(true).is_some()), (None, true));
        advance(IDLE_TIMEOUT).await;
        assert!(one.close_reason(false).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_stops_reading_times_out() {
        let one = ConnectionActivity::new();
        one.read(false);
        one.begin();
        one.record_write(false);
        advance(WRITE_TIMEOUT).await;
        one.record_write(true);
        one.record_write(false);
        advance(WRITE_TIMEOUT).await;
        assert_eq!(one.close_reason(false), None);
        advance(SECOND).await;
        assert!(one.close_reason(false).is_some());
    }
}
