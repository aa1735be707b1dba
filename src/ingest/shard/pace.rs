//! Lets the shards of a node propose together, and less often the more of them are written to.
//!
//! A request has rows for nearly every shard, and an entry costs as much as dozens of samples. Shards that propose at
//! common *beats* gather more requests in an entry, and share syncs and messages.
//!
//! *Invariants:* a few shards never wait, and none waits longer than [`MAX_PERIOD_MS`].

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The period grows by [`STEP_MS`] for so many replicas of written shards.
const REPLICAS_PER_STEP: u64 = 40;
const STEP_MS: u64 = 10;
const MAX_PERIOD_MS: u64 = 50;

/// How long work for so many replicas is gathered.
pub(crate) fn period_ms(replicas: u64) -> u64 {
    (replicas / REPLICAS_PER_STEP * STEP_MS).min(MAX_PERIOD_MS)
}

pub struct Pace {
    origin: Instant,
    /// A second since `origin`, and the replicas that were written to in the one before and in it.
    written: Mutex<(u64, [u64; 2])>,
}

impl Default for Pace {
    fn default() -> Self {
        Self { origin: Instant::now(), written: Mutex::default() }
    }
}

impl Pace {
    /// When a shard may propose; `None` means at once. `counted_in` is the shard's note of its last second.
    pub(super) fn next_beat(&self, replicas: u64, counted_in: &mut Option<u64>) -> Option<Instant> {
        let (second, counts) = &mut *self.written.lock();
        let now = self.origin.elapsed();
        match now.as_secs() - std::mem::replace(second, now.as_secs()) {
            0 => {}
            1 => *counts = [counts[1], 0],
            _ => *counts = [0, 0],
        }
        if counted_in.replace(*second) != Some(*second) {
            counts[1] += replicas;
        }
        let period_ms = period_ms(counts[0]);
        Some(self.origin + Duration::from_millis((now.as_millis() as u64 + 1).checked_next_multiple_of(period_ms)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_wait_follows_the_shards_of_the_last_second() {
        for (shards, replicas, wait_ms) in [(12, 3, None), (48, 1, Some(7)), (68, 3, Some(47)), (4096, 3, Some(47))] {
            let pace = Pace::default();
            for mut counted_in in vec![None; shards] {
                assert_eq!([(); 2].map(|()| pace.next_beat(replicas, &mut counted_in)), [None; 2]);
            }
            for expected in [wait_ms, None] {
                tokio::time::advance(Duration::from_millis(1003)).await;
                assert_eq!(pace.next_beat(1, &mut None).map(|beat| (beat - Instant::now()).as_millis()), expected);
            }
        }
    }
}
