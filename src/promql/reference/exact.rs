//! Sums, means and variances of a group's floats, computed with big integers.
//!
//! *Invariants:* results do not depend on the order of the values.
//!
//! *Not here:* sums over time (`running`).

use num_bigint::{BigInt, Sign};

/// Every finite float is a whole multiple of two to this power.
const UNIT: i64 = -1074;

pub(crate) fn sum(values: &[f64]) -> f64 {
    non_finite_sum(values).unwrap_or_else(|| quotient(&total(values), 1.0, UNIT))
}

/// Divides the rounded sum and its rounding error separately, as Prometheus does.
pub(crate) fn mean(values: &[f64], count: f64) -> f64 {
    non_finite_sum(values).unwrap_or_else(|| {
        let shift: i64 = if sum(values).is_finite() { 0 } else { 64 };
        let rounded = quotient(&total(values), 1.0, UNIT - shift);
        let error = quotient(&(total(values) - (units(rounded) << shift)), 1.0, UNIT - shift);
        ((rounded / count + error / count) * (1u128 << shift) as f64).clamp(f64::MIN, f64::MAX)
    })
}

pub(crate) fn variance(values: &[f64]) -> f64 {
    if non_finite_sum(values).is_some() {
        return f64::NAN;
    }
    let squares: BigInt = values.iter().map(|v| units(*v).pow(2)).sum();
    quotient(&(squares * values.len() - total(values).pow(2)), values.len().pow(2) as f64, 2 * UNIT)
}

fn non_finite_sum(values: &[f64]) -> Option<f64> {
    let sum = values.iter().copied().filter(|v| !v.is_finite()).reduce(|a, b| a + b)?;
    Some(if sum.is_nan() { f64::NAN } else { sum })
}

fn total(values: &[f64]) -> BigInt {
    values.iter().map(|v| units(*v)).sum()
}

fn units(v: f64) -> BigInt {
    let bits = v.abs().to_bits();
    let shift = (bits >> 52).saturating_sub(1);
    let magnitude = BigInt::from(bits - (shift << 52)) << shift;
    if v < 0.0 { -magnitude } else { magnitude }
}

/// Rounds `n` to 53 bits, divides it, and multiplies it by 2^`exponent`.
fn quotient(n: &BigInt, divisor: f64, exponent: i64) -> f64 {
    let dropped = n.bits().saturating_sub(64);
    let leading = (n.magnitude() >> dropped).iter_u64_digits().next().unwrap_or(0);
    let is_inexact = n.trailing_zeros().is_some_and(|zeros| zeros < dropped);
    let exponent = (exponent + dropped as i64).clamp(-1500, 1500);
    let [a, b] = [exponent / 2, exponent - exponent / 2].map(|half| f64::from_bits(((half + 1023) as u64) << 52));
    let magnitude = (leading | u64::from(is_inexact)) as f64 / divisor * a * b;
    if n.sign() == Sign::Minus { -magnitude } else { magnitude }
}
