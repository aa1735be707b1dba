//! Plain and compensated scalar accumulators.
//!
//! *Invariants:* plain cells use ordinary `f64` arithmetic. Compensated cells use Neumaier summation, in the same order
//! of operations as Prometheus' `util/kahansum`.

use crate::hours::compensated_add;

/// A running sum.
pub trait Cell: Copy {
    /// A cell that holds `v`.
    fn of(v: f64) -> Self;

    /// Adds `sign` times another cell; `sign` is 1 or −1.
    fn absorb(&mut self, other: Self, sign: f64);

    /// Applies a scaling function to the sum and its compensation.
    fn map(self, f: impl Fn(f64) -> f64) -> Self;

    /// The sum without its compensation.
    fn raw(self) -> f64;

    /// The sum including its compensation.
    fn value(self) -> f64;

    #[inline(always)]
    fn add(&mut self, v: f64) {
        self.absorb(Self::of(v), 1.0);
    }
}

impl Cell for f64 {
    #[inline(always)]
    fn of(v: f64) -> Self {
        v
    }

    #[inline(always)]
    fn absorb(&mut self, other: Self, sign: f64) {
        *self += sign * other;
    }

    fn map(self, f: impl Fn(f64) -> f64) -> Self {
        f(self)
    }

    fn raw(self) -> f64 {
        self
    }

    fn value(self) -> f64 {
        self
    }
}

/// A compensated sum.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Compensated {
    sum: f64,
    /// The compensation: the rounding error that `sum` has accumulated.
    c: f64,
}

impl Cell for Compensated {
    #[inline(always)]
    fn of(v: f64) -> Self {
        Self { sum: v, c: 0.0 }
    }

    #[inline(always)]
    fn absorb(&mut self, other: Self, sign: f64) {
        (self.sum, self.c) = compensated_add(sign * other.sum, self.sum, self.c);
        if other.c != 0.0 {
            (self.sum, self.c) = compensated_add(sign * other.c, self.sum, self.c);
        }
    }

    fn map(self, f: impl Fn(f64) -> f64) -> Self {
        Self { sum: f(self.sum), c: f(self.c) }
    }

    fn raw(self) -> f64 {
        self.sum
    }

    fn value(self) -> f64 {
        self.sum + self.c
    }
}
