//! A delay between attempts that grows up to a limit.
//!
//! *Not here:* waiting and jitter, which differ by caller.

use std::time::Duration;

#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    growth_percent: u32,
    next: Duration,
}

impl Backoff {
    pub const fn doubling(first: Duration, max: Duration) -> Self {
        Self::growing(100, first, max)
    }

    pub const fn growing(growth_percent: u32, first: Duration, max: Duration) -> Self {
        Self { first, max, growth_percent, next: first }
    }

    /// The delay after one more failure.
    pub fn next_delay(&mut self) -> Duration {
        let grown = self.next.saturating_mul(100 + self.growth_percent) / 100;
        std::mem::replace(&mut self.next, grown.min(self.max))
    }

    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_to_the_limit_until_a_reset() {
        let [first, max] = [4, 10].map(Duration::from_secs);
        for (mut backoff, expected) in
            [(Backoff::doubling(first, max), [4, 8, 10, 10]), (Backoff::growing(50, first, max), [4, 6, 9, 10])]
        {
            assert_eq!(expected.map(|_| backoff.next_delay()), expected.map(Duration::from_secs));
            backoff.reset();
            assert_eq!(backoff.next_delay(), first);
        }
    }
}
