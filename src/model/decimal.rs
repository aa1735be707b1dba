//! Encodes values as exact decimals: integers scaled by a power of ten and a common divisor.
//!
//! *Invariants:* [`split`] succeeds only if [`Decimal::value`] restores every value bit for bit.
//!
//! *Not here:* stale markers, which blocks store as nulls (`block::samples`).

use crate::simd::{INTEGER_BIAS, vectorised};

/// Highest exponent of ten. The power must be exact as a double; powers up to 10²² are.
const MAX_SCALE: usize = 18;

/// Largest scaled integer accepted: 2⁵³, up to which a double holds every integer exactly.
const MAX_SCALED: f64 = 9_007_199_254_740_992.0;

/// Largest unscaled integer accepted, so that multiplying by the common divisor never overflows.
const MAX_INTEGER: i64 = 1 << 62;

/// The number of values from which the scale of all is guessed.
const SCALE_PROBES: usize = 8;

const POW10: [f64; MAX_SCALE + 1] =
    [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15, 1e16, 1e17, 1e18];

/// Parameters that convert stored integers to values: `integer × mul ÷ 10^scale`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Decimal {
    /// Power of ten, 0..=18.
    pub scale: u8,
    /// The common divisor that was factored out, at least 1.
    pub mul: i64,
}

impl Decimal {
    /// The parameters of plain integers.
    pub const INTEGER: Self = Self { scale: 0, mul: 1 };

    /// Validates stored parameters; returns `None` if they are out of range.
    #[inline]
    pub fn from_stored(scale: i64, mul: i64) -> Option<Self> {
        let scale = u8::try_from(scale).ok().filter(|s| usize::from(*s) <= MAX_SCALE)?;
        (mul >= 1).then_some(Self { scale, mul })
    }

    /// The value of a stored integer.
    #[inline]
    pub fn value(self, integer: i64) -> f64 {
        integer.wrapping_mul(self.mul) as f64 / POW10[usize::from(self.scale)]
    }

    /// Appends the values of stored integers to `out`.
    #[inline]
    pub fn append_values(self, integers: &[i64], out: &mut Vec<f64>) {
        append_quotients(integers, self.mul, POW10[usize::from(self.scale)], out);
    }

    /// The integer whose value is `v`, if there is one.
    #[inline]
    pub fn integer(self, v: f64) -> Option<i64> {
        let scaled = to_scaled_integer(v, usize::from(self.scale))?;
        (scaled % self.mul == 0).then_some(scaled / self.mul)
    }
}

/// Appends `integer × mul ÷ divisor` of each integer to `out`. `mul` is at least 1.
pub(crate) fn append_quotients(integers: &[i64], mul: i64, divisor: f64, out: &mut Vec<f64>) {
    let start = out.len();
    out.resize(start + integers.len(), 0.0);
    let values = &mut out[start..];
    let is_exact = vectorised(
        #[inline(always)]
        || convert_small(integers, mul, divisor, values),
    );
    if !is_exact {
        values.iter_mut().zip(integers).for_each(|(v, n)| *v = n.wrapping_mul(mul) as f64 / divisor);
    }
}

/// Computes quotients without converting or multiplying 64-bit integers, for which AVX2 has no instructions. Returns
/// `false`, and leaves `values` unspecified, unless all products with `mul` are below 2⁵¹ and so exact.
#[inline(always)]
fn convert_small(integers: &[i64], mul: i64, divisor: f64, values: &mut [f64]) -> bool {
    let limit = (1u64 << 51) >> (u64::BITS - (mul as u64 - 1).leading_zeros());
    let mut offsets = 0;
    for (v, n) in values.iter_mut().zip(integers) {
        offsets |= (*n as u64).wrapping_add(limit);
        *v = f64::from_bits(INTEGER_BIAS.to_bits().wrapping_add(*n as u64)) - INTEGER_BIAS;
    }
    if mul != 1 || divisor != 1.0 {
        for v in values {
            *v = *v * mul as f64 / divisor;
        }
    }
    offsets < 2 * limit
}

/// Appends the integer form of `values` to `out`. Returns `None`, with `out` unchanged, if any value has no exact form.
pub fn split(values: &[f64], out: &mut Vec<i64>) -> Option<Decimal> {
    let from = out.len();
    let is_integers = append_dividends(values, 1.0, out) || try_integers(values, out);
    let scale = if is_integers { Some(0) } else { try_scaled(values, out, from) };
    let Some(scale) = scale else {
        out.truncate(from);
        return None;
    };
    let mul = divide_by_gcd(&mut out[from..]);
    Some(Decimal { scale: scale as u8, mul })
}

/// Appends for each value the integer, below 2⁵⁰, that restores it when divided by `divisor`. Returns `false`, with
/// `out` unchanged, if one has none.
pub(crate) fn append_dividends(values: &[f64], divisor: f64, out: &mut Vec<i64>) -> bool {
    if values.first().is_some_and(|first| !dividend(*first, divisor).1) {
        return false;
    }
    let from = out.len();
    out.resize(from + values.len(), 0);
    let integers = &mut out[from..];
    let are_exact = vectorised(
        #[inline(always)]
        || {
            let mut are_exact = true;
            for (integer, v) in integers.iter_mut().zip(values) {
                let (n, is_exact) = dividend(*v, divisor);
                (*integer, are_exact) = (n, are_exact & is_exact);
            }
            are_exact
        },
    );
    if !are_exact {
        out.truncate(from);
    }
    are_exact
}

/// The integer nearest to `v × divisor`, and whether it is below 2⁵⁰ and restores `v`.
#[inline(always)]
pub(crate) fn dividend(v: f64, divisor: f64) -> (i64, bool) {
    let biased = v * divisor + INTEGER_BIAS;
    let rounded = biased - INTEGER_BIAS;
    let is_exact = (rounded.abs() < (1u64 << 50) as f64) & ((rounded / divisor).to_bits() == v.to_bits());
    (biased.to_bits().wrapping_sub(INTEGER_BIAS.to_bits()) as i64, is_exact)
}

/// Handles integers of any size. Leaves partial output in `out` on failure.
fn try_integers(values: &[f64], out: &mut Vec<i64>) -> bool {
    for &v in values {
        let n = v as i64;
        if (n as f64).to_bits() != v.to_bits() || n.unsigned_abs() > MAX_INTEGER as u64 {
            return false;
        }
        out.push(n);
    }
    true
}

/// Finds the smallest scale that makes every value an integer, and writes the integers to `out[from..]`.
fn try_scaled(values: &[f64], out: &mut Vec<i64>, from: usize) -> Option<usize> {
    let mut scale = 1;
    out.truncate(from);
    for (at, &v) in values.iter().enumerate() {
        // The first few values usually reveal the scale.
        if at == SCALE_PROBES && append_dividends(values, POW10[scale], out) {
            return Some(scale);
        }
        while to_scaled_integer(v, scale).is_none() {
            scale += 1;
            if scale > MAX_SCALE || (v * POW10[scale]).abs() > MAX_SCALED || !v.is_finite() {
                return None;
            }
        }
    }
    for &v in values {
        out.push(to_scaled_integer(v, scale)?);
    }
    Some(scale)
}

#[inline]
fn to_scaled_integer(v: f64, scale: usize) -> Option<i64> {
    let x = v * POW10[scale];
    // Adding and then subtracting the bias rounds to an integer without a call into libm.
    let n = if x.abs() < INTEGER_BIAS / 4.0 { ((x + INTEGER_BIAS) - INTEGER_BIAS) as i64 } else { x.round() as i64 };
    let exact = (n as f64 / POW10[scale]).to_bits() == v.to_bits() && x.abs() <= MAX_SCALED;
    exact.then_some(n)
}

/// Divides the integers by their greatest common divisor and returns the divisor.
fn divide_by_gcd(integers: &mut [i64]) -> i64 {
    let mut common = 0u64;
    for n in integers.iter() {
        common = gcd(n.unsigned_abs(), common);
        if common == 1 {
            return 1;
        }
    }
    if common == 0 {
        return 1;
    }
    let common = common as i64;
    for n in integers {
        *n /= common;
    }
    common
}

pub(crate) fn gcd(mut a: u64, mut b: u64) -> u64 {
    while b != 0 {
        (a, b) = (b, a % b);
    }
    a
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn round_trip(values: &[f64]) -> Option<(Decimal, Vec<i64>)> {
        let mut out = vec![7];
        let found = split(values, &mut out);
        assert_eq!(out[0], 7);
        let Some(decimal) = found else {
            assert_eq!(out.len(), 1);
            return None;
        };
        let decoded_bits: Vec<u64> = out[1..].iter().map(|n| decimal.value(*n).to_bits()).collect();
        assert_eq!(decoded_bits, values.iter().map(|v| v.to_bits()).collect::<Vec<_>>());
        Some((decimal, out[1..].to_vec()))
    }

    #[test]
    fn factors_out_scale_and_divisor() {
        let expected = |scale, mul, n: &[i64]| Some((Decimal { scale, mul }, n.to_vec()));
        assert_eq!(round_trip(&[4096.0, 8192.0, -4096.0]), expected(0, 4096, &[1, 2, -1]));
        assert_eq!(round_trip(&[0.25, 1.5]), expected(2, 25, &[1, 6]));
        assert_eq!(round_trip(&[0.0, 0.0]), expected(0, 1, &[0, 0]));
        assert_eq!(round_trip(&[1.7e18]), expected(0, 1_700_000_000_000_000_000, &[1]));
        assert_eq!(round_trip(&[]), expected(0, 1, &[]));
    }

    #[test]
    fn rejects_values_without_an_exact_decimal_form() {
        for v in [f64::NAN, f64::INFINITY, -0.0, 1e300, 5e-324, 9.3e18, 1e-19] {
            assert_eq!(round_trip(&[1.5, v]), None, "{v}");
            assert_eq!(round_trip(&[v]), None, "{v}");
        }
        // Each is a decimal alone; together they would need more digits than a double has.
        assert_eq!(round_trip(&[1.0 / 3.0, 1.5]), None);
    }

    proptest! {
        #[test]
        fn round_trips_exactly_or_returns_none(bits in proptest::collection::vec(any::<u64>(), 0..20)) {
            round_trip(&bits.into_iter().map(f64::from_bits).collect::<Vec<_>>());
        }

        #[test]
        fn finds_short_decimals(n in proptest::collection::vec(-1_000_000i64..1_000_000, 1..20), s in 0i32..6) {
            let values: Vec<f64> = n.iter().map(|n| *n as f64 / 10f64.powi(s)).collect();
            prop_assert!(round_trip(&values).is_some());
        }
    }

    #[test]
    fn lists_convert_like_single_integers() {
        let edges = [0, 1, 7, 1 << 20, 1 << 38, 1 << 39, 1 << 50, 1 << 51, 1 << 53, i64::MAX];
        let integers = edges.into_iter().flat_map(|n| [n, n - 1, -n, -n - 1]);
        for (scale, mul) in [(0, 1), (2, 1), (0, 4096), (3, 4097), (18, 5), (1, 1 << 51), (0, i64::MAX)] {
            let decimal = Decimal { scale, mul };
            for list in integers.clone().map(|n| [3, -4, 5, 6, 0, n, 8, 9, 10]) {
                let convert = || {
                    let mut values = vec![0.5];
                    decimal.append_values(&list, &mut values);
                    values[1..].iter().map(|v| v.to_bits()).collect::<Vec<_>>()
                };
                let expected = list.map(|n| decimal.value(n).to_bits());
                assert_eq!(convert(), expected, "{decimal:?} of {list:?}");
                assert_eq!(crate::simd::plain(convert), expected, "{decimal:?} of {list:?}");
            }
        }
    }
}
