//! Finds a divisor that turns values into integers, for ratios such as used ÷ total, averages and `irate`.
//!
//! Such values have a random-looking mantissa, but their dividends are as regular as any gauge.
//!
//! *Invariants:* [`split`] succeeds only if dividing its integers by its divisor restores every value bit for bit.
//!
//! *Not here:* powers of ten (`model::decimal`), storing the integers (`columnar`).

use crate::model::decimal::gcd;
use crate::model::simd::INTEGER_BIAS;

/// Any single double is some quotient. Above this, the divisor is a coincidence or saves little.
const MAX_DIVISOR: u64 = 1 << 32;

/// Below this, [`INTEGER_BIAS`] rounds to an integer.
const MAX_DIVIDEND: f64 = (1u64 << 50) as f64;

/// Appends the dividends of `values` to `out` and returns their divisor. Returns `None`, with `out` unchanged, if they
/// have no common one.
pub(super) fn split(values: &[f64], out: &mut Vec<i64>) -> Option<u64> {
    let mut divisor = 1;
    for &v in values {
        if dividend(v, divisor).is_none() {
            let own = divisor_of(v)?;
            divisor = Some(divisor / gcd(divisor, own)).and_then(|d| d.checked_mul(own)).filter(is_valid)?;
        }
    }
    let (from, mut is_exact) = (out.len(), true);
    out.extend(values.iter().map(|v| {
        let dividend = dividend(*v, divisor);
        is_exact &= dividend.is_some();
        dividend.unwrap_or_default()
    }));
    if !is_exact {
        out.truncate(from);
    }
    is_exact.then_some(divisor)
}

pub(super) fn is_valid(divisor: &u64) -> bool {
    (1..=MAX_DIVISOR).contains(divisor)
}

#[inline]
fn dividend(v: f64, divisor: u64) -> Option<i64> {
    let divisor = divisor as i64 as f64;
    let rounded = (v * divisor + INTEGER_BIAS) - INTEGER_BIAS;
    (rounded.abs() < MAX_DIVIDEND && (rounded / divisor).to_bits() == v.to_bits()).then_some(rounded as i64)
}

/// The first denominator in the continued fraction of `v` that restores it.
fn divisor_of(v: f64) -> Option<u64> {
    // The fractional part as an exact ratio of integers. A value with lower bits is less than 1 / MAX_DIVISOR.
    const ONE: u128 = 1 << 96;
    let (mut numerator, mut denominator) = ((v.abs().fract() * ONE as f64) as u128, ONE);
    let (mut previous, mut divisor) = (0u64, 1u64);
    while dividend(v, divisor).is_none() {
        let term = denominator.checked_div(numerator)?;
        (numerator, denominator) = (denominator - term * numerator, numerator);
        let next = u64::try_from(term).ok()?.checked_mul(divisor)?.checked_add(previous);
        (previous, divisor) = (divisor, next.filter(is_valid)?);
    }
    Some(divisor)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn divisor_and_dividends(values: &[f64]) -> Option<(u64, Vec<i64>)> {
        let mut out = vec![7];
        let divisor = split(values, &mut out);
        assert_eq!(out.len(), if divisor.is_some() { 1 + values.len() } else { 1 });
        divisor.map(|divisor| (divisor, out.split_off(1)))
    }

    #[test]
    fn the_divisor_is_the_least_common_one() {
        assert_eq!(divisor_and_dividends(&[1.0 / 3.0, 0.0, -2.2, 4.0]), Some((15, vec![5, 0, -33, 60])));
        // The used share of 24 GiB, in pages.
        let used = [1_234_567, 1_234_570, 6_000_001];
        let shares = used.map(|pages| (4096 * pages) as f64 / (24u64 << 30) as f64);
        assert_eq!(divisor_and_dividends(&shares), Some((6 << 20, used.to_vec())));
    }

    #[test]
    fn other_values_have_no_divisor() {
        for v in [f64::NAN, f64::INFINITY, -0.0, 1e300, 5e-324, 1e-12] {
            assert_eq!(divisor_and_dividends(&[1.0 / 3.0, v]), None, "{v}");
        }
        assert_eq!(divisor_and_dividends(&[2f64.sqrt(), 3f64.sqrt(), 5f64.sqrt()]), None);
    }

    proptest! {
        #[test]
        fn quotients_are_found_and_restored(
            dividends in prop::collection::vec(-(1i64 << 30)..1 << 30, 1..40),
            divisor in 1u64..1 << 20,
        ) {
            let values: Vec<f64> = dividends.iter().map(|n| *n as f64 / divisor as f64).collect();
            let (found, integers) = divisor_and_dividends(&values).unwrap();
            prop_assert_eq!(divisor % found, 0);
            prop_assert_eq!(integers.iter().map(|n| *n as f64 / found as f64).collect::<Vec<_>>(), values);
        }
    }
}
