//! Finds a divisor that turns values into integers, for ratios such as used ÷ total, averages and `irate`.
//!
//! Such values have a random-looking mantissa, but their dividends are as regular as any gauge.
//!
//! *Invariants:* [`split`] succeeds only if dividing its integers by its divisor restores every value bit for bit.
//!
//! *Not here:* powers of ten (`model::decimal`), storing the integers (`columnar`).

use crate::decimal::{append_dividends, dividend, gcd};

/// Any single double is some quotient. Above this, the divisor is a coincidence or saves little.
const MAX_DIVISOR: u64 = 1 << 32;

/// Appends the dividends of `values` to `out` and returns their divisor. Returns `None`, with `out` unchanged, if they
/// have no common one.
pub(super) fn split(values: &[f64], out: &mut Vec<i64>) -> Option<u64> {
    let mut divisor = 1;
    // Each round at least doubles the divisor.
    while !append_dividends(values, divisor as f64, out) {
        let own = divisor_of(*values.iter().find(|v| !restores(divisor, **v))?)?;
        let common = (divisor / gcd(divisor, own)).checked_mul(own);
        divisor = common.filter(|common| *common > divisor && is_valid(common))?;
    }
    Some(divisor)
}

pub(super) fn is_valid(divisor: &u64) -> bool {
    (1..=MAX_DIVISOR).contains(divisor)
}

fn restores(divisor: u64, v: f64) -> bool {
    dividend(v, divisor as f64).1
}

/// The first denominator in the continued fraction of `v` that restores it.
fn divisor_of(v: f64) -> Option<u64> {
    // The fractional part as an exact ratio of integers. A value with lower bits is less than 1 / MAX_DIVISOR.
    const ONE: u128 = 1 << 96;
    let (mut numerator, mut denominator) = ((v.abs().fract() * ONE as f64) as u128, ONE);
    let (mut previous, mut divisor) = (0u64, 1u64);
    while !restores(divisor, v) {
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
