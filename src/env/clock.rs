//! Clocks: wall time for timestamps, a monotonic one for durations.
//!
//! *Invariants:* the monotonic clock never goes back. Wall time may jump; nothing that must be ordered relies on it.
//!
//! *Terms:*
//! - *machine time*: this host's wall clock.
//! - *cluster time*: the time the nodes agree on, as an interval from the earliest to the latest plausible value.
//!
//! *Flow:*
//! 1. A [`ClusterClock`] starts on machine time.
//! 2. After a comparison with other nodes, it adds the agreed offsets to the monotonic clock.
//!
//! *Not here:* agreeing on the time with other nodes (`node::clocks`).

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::machine;

/// Maximum offset from the other nodes' clocks before a clock counts as wrong, in milliseconds.
pub const CLOCK_TOLERANCE_MS: i64 = 10_000;

/// The time until the next multiple of `period`. Periodic checks that wait for it wake the process together, and waking
/// is most of the cost of an idle node.
pub fn until_next(period: Duration, clock: &dyn Clock) -> Duration {
    let period_ms = (period.as_millis() as i64).max(1);
    Duration::from_millis((period_ms - clock.now_ms().rem_euclid(period_ms)).unsigned_abs())
}

/// A source of time.
pub trait Clock: Send + Sync + 'static {
    /// Wall time, milliseconds since the Unix epoch. A [`ClusterClock`] returns the earliest plausible time.
    fn now_ms(&self) -> i64;
    /// Time since some fixed moment of this process.
    fn monotonic(&self) -> Duration;
    /// The latest plausible wall time. It is after [`Self::now_ms`] if the nodes' clocks disagree. A sample counts as
    /// being in the future only if it is after this time.
    fn latest_ms(&self) -> i64 {
        self.now_ms()
    }
    /// The time on this machine's own wall clock, milliseconds since the Unix epoch.
    fn machine_ms(&self) -> i64 {
        self.now_ms()
    }
    /// Signed distance of `ms` from the interval of plausible current times, in milliseconds; 0 inside it.
    fn deviation_ms(&self, ms: i64) -> i64 {
        let (now, latest) = (self.now_ms(), self.latest_ms());
        if ms < now { ms - now } else { (ms - latest).max(0) }
    }
    /// Whether the time can be trusted. A cluster node must first compare its clock with the other nodes.
    fn is_synchronised(&self) -> bool {
        true
    }
    /// CPU time used by this thread so far, if available.
    fn thread_cpu(&self) -> Option<Duration> {
        None
    }
}

/// The machine's clock.
pub struct SystemClock {
    origin: Instant,
}

impl SystemClock {
    /// Creates a clock whose monotonic time starts now.
    #[expect(clippy::disallowed_methods, reason = "the one place that reads the machine's clock")]
    pub fn new() -> Self {
        Self { origin: Instant::now() }
    }
}

impl Default for SystemClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for SystemClock {
    #[expect(clippy::disallowed_methods, reason = "the one place that reads the machine's clock")]
    fn now_ms(&self) -> i64 {
        if let Some(machine) = machine::current() {
            return machine.now_ms();
        }
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_millis() as i64)
    }

    fn monotonic(&self) -> Duration {
        machine::current().map_or_else(|| self.origin.elapsed(), |machine| machine.monotonic())
    }

    fn thread_cpu(&self) -> Option<Duration> {
        if let Some(machine) = machine::current() {
            return machine.thread_cpu();
        }
        let used = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
        Duration::try_from(used).ok()
    }
}

/// The time that the cluster's nodes agree on: this machine's monotonic clock plus offsets derived from the nodes' wall
/// clocks. Returns machine time until the offsets are set.
pub struct ClusterClock {
    machine: Arc<dyn Clock>,
    /// Offsets from monotonic time to the earliest and the latest plausible time, in milliseconds.
    offset_ms: [AtomicI64; 2],
}

/// Marks an offset that no clock comparison has set yet.
const UNKNOWN: i64 = i64::MIN;

impl ClusterClock {
    /// Creates a clock that returns machine time until [`Self::set_offsets`] is called.
    pub fn new(machine: Arc<dyn Clock>) -> Self {
        Self { machine, offset_ms: [AtomicI64::new(UNKNOWN), AtomicI64::new(UNKNOWN)] }
    }

    /// Sets the minimum and maximum offset of cluster time from this machine's monotonic clock.
    pub fn set_offsets(&self, [earliest, latest]: [i64; 2]) {
        self.offset_ms[0].store(earliest, Ordering::Relaxed);
        self.offset_ms[1].store(latest, Ordering::Relaxed);
    }

    /// The offsets last passed to [`Self::set_offsets`].
    pub fn offsets(&self) -> Option<[i64; 2]> {
        let offsets = [0, 1].map(|side| self.offset_ms[side].load(Ordering::Relaxed));
        (!offsets.contains(&UNKNOWN)).then_some(offsets)
    }

    fn time_with_offset(&self, offset_ms: &AtomicI64) -> i64 {
        match offset_ms.load(Ordering::Relaxed) {
            UNKNOWN => self.machine.now_ms(),
            offset => self.machine.monotonic().as_millis() as i64 + offset,
        }
    }
}

impl Clock for ClusterClock {
    fn now_ms(&self) -> i64 {
        self.time_with_offset(&self.offset_ms[0])
    }

    fn monotonic(&self) -> Duration {
        self.machine.monotonic()
    }

    fn latest_ms(&self) -> i64 {
        self.time_with_offset(&self.offset_ms[1])
    }

    fn machine_ms(&self) -> i64 {
        self.machine.machine_ms()
    }

    fn is_synchronised(&self) -> bool {
        self.offset_ms[0].load(Ordering::Relaxed) != UNKNOWN
    }

    fn thread_cpu(&self) -> Option<Duration> {
        self.machine.thread_cpu()
    }
}

/// A clock that only moves when it is set.
#[derive(Default)]
pub struct ManualClock {
    now_ms: AtomicI64,
}

impl ManualClock {
    pub fn at(now_ms: i64) -> Self {
        Self { now_ms: AtomicI64::new(now_ms) }
    }

    /// Moves the clock to `now_ms`.
    pub fn set(&self, now_ms: i64) {
        self.now_ms.store(now_ms, Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn now_ms(&self) -> i64 {
        self.now_ms.load(Ordering::SeqCst)
    }

    fn monotonic(&self) -> Duration {
        Duration::from_millis(self.now_ms().max(0) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periods_end_together_and_never_at_once() {
        let clock = ManualClock::default();
        for (passed_ms, left_ms) in [(0, [250, 500]), (260, [240, 240]), (501, [249, 499])] {
            clock.set(passed_ms);
            assert_eq!([250, 500].map(|ms| until_next(Duration::from_millis(ms), &clock).as_millis()), left_ms);
        }
    }
}
