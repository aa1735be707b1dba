//! A node's wall and monotonic clocks. Both follow simulated time, and the wall clock may jump. For most seeds the wall
//! clock advances one hour per simulated second, so that windows close during the run. For the other seeds it runs at
//! normal speed, and nodes compare their clocks.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use metrolith_env::Clock;

/// The wall time at the start of a simulation, in milliseconds: half an hour before a window ends.
pub(super) const START_MS: i64 = 1_700_004_600_000;
/// The speed-up of the wall clock when nodes do not compare clocks.
const SPEED: i64 = 3_600;

pub(super) struct SimClock {
    origin: Instant,
    speed: i64,
    skew_ms: AtomicI64,
}

impl SimClock {
    pub(super) fn new(compares_clocks: bool) -> Self {
        let speed = if compares_clocks { 1 } else { SPEED };
        Self { origin: Instant::now(), speed, skew_ms: AtomicI64::new(0) }
    }

    pub(super) fn skew_ms(&self) -> i64 {
        self.skew_ms.load(Ordering::Relaxed)
    }

    /// Sets the wall clock's offset from the true time.
    pub(super) fn set_skew(&self, ms: i64) {
        self.skew_ms.store(ms, Ordering::Relaxed);
    }
}

impl Clock for SimClock {
    fn now_ms(&self) -> i64 {
        START_MS + self.origin.elapsed().as_millis() as i64 * self.speed + self.skew_ms.load(Ordering::Relaxed)
    }

    fn monotonic(&self) -> Duration {
        self.origin.elapsed()
    }
}
