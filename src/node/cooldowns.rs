//! Spaces out a remedy, and further each time that it does not last.
//!
//! Nodes that are short of CPU look hung. Moving their leaderships away and back only makes them busier.
//! So each cooldown is twice the last, up to five minutes. That delays neither Raft's own elections nor the failover
//! from a node whose port refuses connections.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use metrolith_env::Backoff;

const MAX_COOLDOWN: Duration = Duration::from_secs(300);
/// A remedy has lasted if it is not needed for this long after its cooldown.
const CALM: Duration = Duration::from_secs(60);

pub(super) struct Cooldowns<K> {
    first: Duration,
    /// The end of each cooldown, and the next ones.
    running: Mutex<BTreeMap<K, (Duration, Backoff)>>,
}

impl<K: Ord> Cooldowns<K> {
    pub(super) fn new(first: Duration) -> Self {
        Self { first, running: Mutex::default() }
    }

    /// Returns whether the remedy for `key` is allowed now, and records it if so.
    pub(super) fn try_acquire(&self, key: K, now: Duration) -> bool {
        let mut running = self.running.lock();
        running.retain(|_, (end, _)| now < *end + CALM);
        let (end, backoff) = running.entry(key).or_insert((now, Backoff::doubling(self.first, MAX_COOLDOWN)));
        let is_allowed = now >= *end;
        if is_allowed {
            *end = now + backoff.next_delay();
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cooldown_doubles_until_its_remedy_lasts() {
        let cooldowns = Cooldowns::new(Duration::from_secs(5));
        let allowed = |key, seconds: std::ops::Range<u64>| {
            Vec::from_iter(seconds.filter(|at| cooldowns.try_acquire(key, Duration::from_secs(*at))))
        };
        assert_eq!(allowed(1, 0..1000), [0, 5, 15, 35, 75, 155, 315, 615, 915]);
        assert_eq!(allowed(2, 1000..1010), [1000, 1005]);
        assert_eq!(allowed(1, 1275..1285), [1275, 1280]);
    }
}
