//! The speed of a world's network and disks. Unlike a fault, it must not keep the cluster from working.

use std::time::Duration;

use metrolith_env::{Rng, SeededRng};

/// Overrides the conditions that it names, as in `round_trip_ms=400 fsync_ms=0`.
const VARIABLE: &str = "METROLITH_SIM_CONDITIONS";
pub(super) const FAR_NODE: u64 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Conditions {
    /// Between any two nodes.
    pub(super) round_trip_ms: u64,
    /// Between [`FAR_NODE`] and the others, if it is the longer one.
    pub(super) far_ms: u64,
    /// What each node can receive in a second; 0 is unlimited.
    pub(super) megabits: u64,
    /// Added to each sync of the log.
    pub(super) fsync_ms: u64,
}

impl Conditions {
    pub(super) const FAST: Self = Self { round_trip_ms: 0, far_ms: 0, megabits: 0, fsync_ms: 0 };

    /// A quarter of the seeds are slow. The others fit more events into a second, and so find more races.
    pub(super) fn of_seed(seed: u64) -> Self {
        let rng = SeededRng::new(seed ^ 0x1D0A);
        if rng.below(4) > 0 {
            return Self::FAST;
        }
        let pick = |values: [u64; 4]| values[rng.below(4) as usize];
        let (round_trip_ms, far_ms) = (pick([2, 20, 80, 400]), pick([0, 0, 150, 400]));
        // The longest round trip and the longest sync together would exceed the timeouts of the clients.
        let longest_fsync_ms = if round_trip_ms.max(far_ms) < 400 { 1000 } else { 250 };
        Self {
            round_trip_ms,
            far_ms,
            megabits: pick([0, 1000, 100, 20]),
            fsync_ms: pick([0, 10, 100, longest_fsync_ms]),
        }
    }

    /// Applies the overrides of the environment.
    pub(super) fn overridden(mut self) -> Result<Self, String> {
        for setting in std::env::var(VARIABLE).unwrap_or_default().split_whitespace() {
            let (field, value) = match setting.split_once('=') {
                Some(("round_trip_ms", value)) => (&mut self.round_trip_ms, value),
                Some(("far_ms", value)) => (&mut self.far_ms, value),
                Some(("megabits", value)) => (&mut self.megabits, value),
                Some(("fsync_ms", value)) => (&mut self.fsync_ms, value),
                _ => return Err(format!("{VARIABLE}: {setting:?} sets no field of {self:?}")),
            };
            *field = value.parse().map_err(|e| format!("{VARIABLE}: {setting:?}: {e}"))?;
        }
        Ok(self)
    }

    /// Half a round trip.
    pub(super) fn latency(self, from: u64, to: u64) -> Duration {
        let far_ms = if [from, to].contains(&FAR_NODE) { self.far_ms } else { 0 };
        if from == to { Duration::ZERO } else { Duration::from_millis(self.round_trip_ms.max(far_ms)) / 2 }
    }
}
