//! The times at which a target is scraped.
//!
//! *Invariants:* they depend only on the target's identity, so all its owners use the same ones.

use crate::target::Target;

#[derive(Clone, Copy)]
pub(crate) struct Ticks {
    pub interval_ms: i64,
    phase_ms: i64,
}

impl Ticks {
    pub(crate) fn of(target: &Target) -> Self {
        let interval_ms = (target.interval.as_millis() as u64).max(1);
        Self { interval_ms: interval_ms as i64, phase_ms: (target.hash % interval_ms) as i64 }
    }

    pub(crate) fn after(self, t: i64) -> i64 {
        t + self.interval_ms - (t - self.phase_ms).rem_euclid(self.interval_ms)
    }

    pub(crate) fn contains(self, t: i64) -> bool {
        t.rem_euclid(self.interval_ms) == self.phase_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_tick_is_strictly_later() {
        let ticks = Ticks { interval_ms: 10, phase_ms: 3 };
        assert_eq!([-8, 2, 3, 4].map(|t| ticks.after(t)), [-7, 3, 13, 13]);
        assert_eq!([-7, 13, 14].map(|t| ticks.contains(t)), [true, true, false]);
    }
}
