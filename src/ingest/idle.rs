//! Tells whether a node is *idle*: for a minute, nothing but its own metrics has been written through it. An idle node
//! polls the bucket less often, because each request costs money.
//!
//! *Invariants:* the start counts as a write, and so does a write that fails. A write never precedes a poll by more
//! than the poller's normal interval.
//!
//! *Not here:* the polls (`health::bucket`, `recovery`).

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(60);

/// The time of the last write.
pub struct Idleness(Mutex<Instant>);

impl Default for Idleness {
    fn default() -> Self {
        Self(Mutex::new(Instant::now()))
    }
}

impl Idleness {
    pub(crate) fn note_write(&self) {
        *self.0.lock() = Instant::now();
    }

    pub fn has_written_since(&self, time: Instant) -> bool {
        *self.0.lock() >= time
    }

    /// Whether to leave out a poll that is due by its normal interval.
    pub fn skips_poll(&self, last_poll: Instant) -> bool {
        self.0.lock().elapsed() >= IDLE_POLL_INTERVAL && last_poll.elapsed() < IDLE_POLL_INTERVAL
    }

    /// Waits from one poll to the next.
    pub async fn pause(&self, interval: Duration) {
        let last_poll = Instant::now();
        sleep(interval).await;
        while self.skips_poll(last_poll) {
            sleep(interval).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn polls_are_rare_until_the_next_write() {
        let (idleness, start, mut polls) = (Idleness::default(), Instant::now(), Vec::new());
        let poll = async {
            for _ in 0..9 {
                idleness.pause(Duration::from_secs(10)).await;
                polls.push(start.elapsed().as_secs());
            }
        };
        let write = async {
            sleep(Duration::from_secs(185)).await;
            idleness.note_write();
        };
        tokio::join!(poll, write);
        assert_eq!(polls, [10, 20, 30, 40, 50, 110, 170, 190, 200]);
    }
}
