//! Random numbers, from the system or from a seed.
//!
//! *Invariants:* equal seeds give equal sequences.
//!
//! *Not here:* secrets. These generators are not used for cryptography.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

/// A source of random numbers.
pub trait Rng: Send + Sync + 'static {
    /// Returns 64 uniformly distributed bits.
    fn next_u64(&self) -> u64;

    /// A number in `0..n`; 0 when `n` is 0.
    fn below(&self, n: u64) -> u64 {
        ((u128::from(self.next_u64()) * u128::from(n)) >> 64) as u64
    }
}

#[derive(Default)]
pub struct SystemRng;

impl Rng for SystemRng {
    fn next_u64(&self) -> u64 {
        random_u64()
    }
}

thread_local! {
    static SEEDED_STATE: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Makes [`random_u64`] on this thread return the sequence of `seed`. A simulation runs on one thread.
pub fn seed_thread(seed: u64) {
    SEEDED_STATE.set(Some(seed));
}

/// Whether this thread is seeded, and therefore runs a simulation.
pub fn is_seeded() -> bool {
    SEEDED_STATE.get().is_some()
}

/// Returns a system random number, or the next in the sequence if the thread is seeded.
pub fn random_u64() -> u64 {
    let Some(state) = SEEDED_STATE.get() else { return rand::random() };
    let sequence = SeededRng::new(state);
    let next = sequence.next_u64();
    SEEDED_STATE.set(Some(sequence.state.into_inner()));
    next
}

/// SplitMix64: a sequence fixed by its seed.
pub struct SeededRng {
    state: AtomicU64,
}

impl SeededRng {
    pub fn new(seed: u64) -> Self {
        Self { state: AtomicU64::new(seed) }
    }
}

impl Rng for SeededRng {
    fn next_u64(&self) -> u64 {
        const STEP: u64 = 0x9E37_79B9_7F4A_7C15;
        let mut z = self.state.fetch_add(STEP, Ordering::Relaxed).wrapping_add(STEP);
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_seeds_give_equal_sequences() {
        let (a, b, c) = (SeededRng::new(7), SeededRng::new(7), SeededRng::new(8));
        let draw = |r: &SeededRng| (0..8).map(|_| r.next_u64()).collect::<Vec<_>>();
        let first = draw(&a);
        assert_eq!(first, draw(&b));
        assert_ne!(first, draw(&c));
    }

    #[test]
    fn stays_below_the_bound() {
        let r = SeededRng::new(1);
        assert!((0..1000).all(|_| r.below(3) < 3));
        assert_eq!(r.below(0), 0);
    }
}
