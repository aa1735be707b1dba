//! Decides when a read that has stalled is sent again.
//!
//! *Invariants:* apart from a small reserve, at most one read in [`READS_PER_REPEAT`] is repeated, so a bucket that is
//! slow for all gets hardly more load.
//!
//! *Not here:* repeating, and giving up (`fail_fast`).

use std::time::Duration;

use parking_lot::Mutex;

/// A read lags once it has taken this many times as long as the others.
const LAG_FACTOR: u32 = 10;
/// Shorter waits would spend the budget on the ordinary tail. Amazon advises a second request after 2 s.
const MIN_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(2);
const READS_PER_REPEAT: u32 = 64;
/// The repeats that can be saved up, because a server that fails stalls all its connections at once.
const MAX_SAVED_REPEATS: u32 = 16;
/// The weight of the past in the mean latency.
const SMOOTHING: u32 = 16;

#[derive(Debug)]
pub(super) struct Hedging(Mutex<State>);

#[derive(Debug)]
struct State {
    /// The mean time until a response begins.
    latency: Duration,
    /// Each read adds one.
    credit: u32,
}

impl Default for Hedging {
    fn default() -> Self {
        Self(Mutex::new(State { latency: MAX_DELAY / LAG_FACTOR, credit: MAX_SAVED_REPEATS * READS_PER_REPEAT }))
    }
}

impl Hedging {
    pub(super) fn record_response(&self, latency: Duration) {
        let mut state = self.0.lock();
        state.latency = (state.latency * (SMOOTHING - 1) + latency) / SMOOTHING;
        state.credit = (state.credit + 1).min(MAX_SAVED_REPEATS * READS_PER_REPEAT);
    }

    /// How long a read may receive nothing before it is repeated.
    pub(super) fn delay(&self) -> Duration {
        (LAG_FACTOR * self.0.lock().latency).clamp(MIN_DELAY, MAX_DELAY)
    }

    /// Takes one repeat from the budget, unless that is used up.
    pub(super) fn take_repeat(&self) -> bool {
        let mut state = self.0.lock();
        let rest = state.credit.checked_sub(READS_PER_REPEAT);
        state.credit = rest.unwrap_or(state.credit);
        rest.is_some()
    }
}
