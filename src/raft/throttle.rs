//! Throttles snapshot transfers so that they leave disk and network bandwidth for writes.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A limit on bytes per second, shared by all senders.
#[derive(Default)]
pub(crate) struct ByteThrottle {
    /// 0 means unlimited.
    bytes_per_second: u64,
    /// The earliest time at which the next sender may proceed.
    free_at: Mutex<Option<Instant>>,
}

impl ByteThrottle {
    pub(crate) fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second, free_at: Mutex::default() }
    }

    /// Reserves time for `bytes` and waits until all earlier reservations have elapsed.
    pub(crate) async fn acquire(&self, bytes: usize) {
        if self.bytes_per_second == 0 {
            return;
        }
        let start = {
            let mut free_at = self.free_at.lock();
            let start = free_at.map_or_else(Instant::now, |at| at.max(Instant::now()));
            *free_at = Some(start + Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64));
            start
        };
        tokio::time::sleep_until(start).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn senders_share_the_rate_limit() {
        let (throttle, started_at) = (ByteThrottle::new(1000), Instant::now());
        let send = async || {
            for _ in 0..5 {
                throttle.acquire(100).await;
            }
        };
        futures::join!(send(), send());
        // The last chunk waits for the nine before it.
        assert_eq!(started_at.elapsed().as_millis(), 900);
        tokio::time::sleep(Duration::from_secs(60)).await;
        let started_at = Instant::now();
        send().await;
        assert_eq!(started_at.elapsed().as_millis(), 400, "unused capacity does not accumulate");
    }
}
