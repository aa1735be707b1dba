//! Limits the pushed requests that a node works on at once, while it is short of CPU time.
//!
//! All tasks share the runtime's queues. Behind a flood, heartbeats and pulses would wait there for seconds, and nodes
//! would take each other for dead. Pushes wait here instead, where they cost no CPU time.
//!
//! *Terms:* the *delay* is how late a timer's task runs on busy workers. The *window* is the bytes of pushes that may
//! have a turn.
//!
//! *Invariants:*
//! - There is no window until two delays in a row are long. One pause, or a slow disk, link or bucket, sets none.
//! - Waiting pushes get their turns in order, and one always has a turn, whatever its size.
//! - A push that is stuck leaves the workers idle, so the window grows past it.
//!
//! *Not here:* measuring the delay (`node::background`), limits of memory (`gate`).

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Above the 100 ms for which a container's CPU limit stops a process, and well below the silence that causes a failover.
const MAX_DELAY_MS: u64 = 150;
/// About 1,000 samples with their labels, so that small requests still share log entries.
const MIN_WINDOW_BYTES: u64 = 512 << 10;

#[derive(Default)]
pub(super) struct PushWindow {
    state: Mutex<State>,
    /// Held by the first of the waiting pushes.
    line: tokio::sync::Mutex<()>,
    more_room: Notify,
}

#[derive(Default)]
struct State {
    window: Option<u64>,
    /// The bytes of the pushes that have a turn.
    active: u64,
    last_delay_ms: u64,
}

/// Counts against the window until it is dropped.
pub(super) struct Turn<'a> {
    of: &'a PushWindow,
    bytes: u64,
}

impl PushWindow {
    /// Returns `None` if no turn has come within `timeout`.
    pub(super) async fn turn(&self, bytes: u64, timeout: Duration) -> Option<Turn<'_>> {
        if let Some(turn) = self.turn_if(bytes, |state| state.window.is_none()) {
            return Some(turn);
        }
        let fits = |state: &State| state.active == 0 || state.window.is_none_or(|max| state.active + bytes <= max);
        let wait = async {
            let _first = self.line.lock().await;
            loop {
                if let Some(turn) = self.turn_if(bytes, fits) {
                    return turn;
                }
                self.more_room.notified().await;
            }
        };
        // Boxed to keep the future of every write small.
        Box::pin(tokio::time::timeout(timeout, wait)).await.ok()
    }

    fn turn_if(&self, bytes: u64, condition: impl FnOnce(&State) -> bool) -> Option<Turn<'_>> {
        let mut state = self.state.lock();
        condition(&state).then(|| {
            state.active += bytes;
            Turn { of: self, bytes }
        })
    }

    /// Adapts the window, about once a second. It ends when it has grown to `max_bytes`.
    pub(super) fn observe(&self, delay: Duration, max_bytes: u64) {
        let (mut state, delay_ms) = (self.state.lock(), delay.as_millis() as u64);
        let last_ms = std::mem::replace(&mut state.last_delay_ms, delay_ms);
        if delay_ms.min(last_ms) > MAX_DELAY_MS {
            // The delay grows with the work under way. This aims at half the limit.
            let bytes = state.active.min(state.window.unwrap_or(u64::MAX));
            state.window = Some((bytes * MAX_DELAY_MS / 2 / delay_ms.min(last_ms)).max(MIN_WINDOW_BYTES));
        } else if delay_ms <= MAX_DELAY_MS {
            state.window = state.window.map(|bytes| bytes + bytes / 4).filter(|bytes| *bytes < max_bytes);
            self.more_room.notify_one();
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.of.state.lock().active -= self.bytes;
        self.of.more_room.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const MIB: u64 = 1 << 20;
    const TIMEOUT: Duration = Duration::from_secs(10);

    fn observe(pushes: &PushWindow, delays_ms: &[u64]) -> Option<u64> {
        for ms in delays_ms {
            pushes.observe(Duration::from_millis(*ms), 256 * MIB);
        }
        pushes.state.lock().window
    }

    #[tokio::test(start_paused = true)]
    async fn only_lasting_delays_set_a_window_and_it_ends_after_them() {
        let pushes = PushWindow::default();
        let _flood = pushes.turn(32 * MIB, TIMEOUT).await.unwrap();
        assert_eq!(observe(&pushes, &[100, 100, 100]), None, "a container at its CPU limit");
        assert_eq!(observe(&pushes, &[30_000, 0, 900, 0]), None, "pauses");
        assert_eq!(observe(&pushes, &[600, 900]), Some(4 * MIB));
        assert_eq!(observe(&pushes, &[900, 900]), Some(MIN_WINDOW_BYTES));
        assert_eq!(observe(&pushes, &[0, 900].repeat(30)), None);
    }

    #[tokio::test(start_paused = true)]
    async fn pushes_wait_in_order_for_an_ended_turn_or_a_wider_window() {
        let pushes = PushWindow::default();
        observe(&pushes, &[900, 900]);
        let first = pushes.turn(1, TIMEOUT).await.unwrap();
        let (mut large, mut small) = (pushes.turn(MIB, TIMEOUT).boxed(), pushes.turn(1, TIMEOUT).boxed());
        assert!((&mut large).now_or_never().is_none() && (&mut small).now_or_never().is_none());
        drop(first);
        let _stuck = large.await.unwrap();
        assert!((&mut small).now_or_never().is_none());
        observe(&pushes, &[0; 4]);
        assert!(small.await.is_some());
        assert!(pushes.turn(MIB, TIMEOUT).await.is_none());
        assert_eq!(pushes.state.lock().active, MIB);
    }
}
