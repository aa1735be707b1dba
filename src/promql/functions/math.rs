//! Functions of one float, and the arithmetic of binary operators.
//!
//! *Invariants:* all functions are pure, and treat NaN as Go does.
//!
//! *Not here:* calendars (`functions::time`), histograms (`model::histogram`).

use std::f64::consts::{LN_2, PI};

use crate::operator::BinaryOp;
use crate::signature::FunctionName;

/// Returns the implementation of `name` if it is a unary float function.
pub fn unary(name: FunctionName) -> Option<fn(f64) -> f64> {
    use FunctionName as F;
    Some(match name {
        F::Abs => f64::abs,
        F::Ceil => f64::ceil,
        F::Floor => f64::floor,
        F::Exp => f64::exp,
        F::Sqrt => f64::sqrt,
        F::Ln => f64::ln,
        F::Log2 => f64::log2,
        F::Log10 => f64::log10,
        F::Sin => f64::sin,
        F::Cos => f64::cos,
        F::Tan => f64::tan,
        F::Asin => f64::asin,
        F::Acos => f64::acos,
        F::Atan => f64::atan,
        F::Sinh => sinh,
        F::Cosh => cosh,
        F::Tanh => f64::tanh,
        F::Asinh => asinh,
        F::Acosh => acosh,
        F::Atanh => f64::atanh,
        F::Deg => |v| v * 180.0 / PI,
        F::Rad => |v| v * PI / 180.0,
        F::Sgn => |v| {
            if v < 0.0 {
                -1.0
            } else if v > 0.0 {
                1.0
            } else {
                v
            }
        },
        _ => return None,
    })
}

/// Above this, Go's `Sinh` and `Cosh` compute `exp(x) / 2`, so they overflow when `exp` does, as in `cosh(710)`.
const EXP_THRESHOLD: f64 = 21.0;
/// Above this, Go's `Asinh` and `Acosh` compute `ln(x) + ln(2)`. Rust's versions overflow when `2 * x` does.
const LOG_THRESHOLD: f64 = (1u64 << 28) as f64;

fn sinh(v: f64) -> f64 {
    if v.abs() > EXP_THRESHOLD { (v.abs().exp() * 0.5).copysign(v) } else { v.sinh() }
}

fn cosh(v: f64) -> f64 {
    if v.abs() > EXP_THRESHOLD { v.abs().exp() * 0.5 } else { v.cosh() }
}

/// `f64::asinh` loses all precision for large negative arguments.
fn asinh(v: f64) -> f64 {
    let size = v.abs();
    if size > LOG_THRESHOLD { size.ln() + LN_2 } else { size.asinh() }.copysign(v)
}

fn acosh(v: f64) -> f64 {
    if v > LOG_THRESHOLD { v.ln() + LN_2 } else { v.acosh() }
}

/// `round(v, to)`: ties round up. Like Prometheus, it uses the inverse of `to` to reduce floating-point error.
#[inline(always)]
pub fn round(v: f64, to: f64) -> f64 {
    let inverse = 1.0 / to;
    (v * inverse + 0.5).floor() / inverse
}

/// `clamp(v, min, max)` for `min <= max`; propagates NaN.
#[inline(always)]
pub fn clamp(v: f64, min: f64, max: f64) -> f64 {
    go_max(min, go_min(max, v))
}

/// Go's `math.Max`: NaN propagates unless the other operand is +Inf, and +0 is greater than −0.
pub fn go_max(a: f64, b: f64) -> f64 {
    if a.is_nan() || b.is_nan() {
        return if a == f64::INFINITY || b == f64::INFINITY { f64::INFINITY } else { f64::NAN };
    }
    if a == b && a == 0.0 { if a.is_sign_negative() { b } else { a } } else { a.max(b) }
}

/// Go's `math.Min`: NaN propagates unless the other operand is −Inf, and −0 is less than +0.
pub fn go_min(a: f64, b: f64) -> f64 {
    if a.is_nan() || b.is_nan() {
        return if a == f64::NEG_INFINITY || b == f64::NEG_INFINITY { f64::NEG_INFINITY } else { f64::NAN };
    }
    if a == b && a == 0.0 { if a.is_sign_negative() { a } else { b } } else { a.min(b) }
}

/// Applies a binary operator to two floats. Comparisons return 1 or 0; set and trim operators return NaN.
#[inline(always)]
pub fn arithmetic(op: BinaryOp, a: f64, b: f64) -> f64 {
    match op {
        BinaryOp::Add => a + b,
        BinaryOp::Sub => a - b,
        BinaryOp::Mul => a * b,
        BinaryOp::Div => a / b,
        BinaryOp::Mod => a % b,
        BinaryOp::Pow => a.powf(b),
        BinaryOp::Atan2 => a.atan2(b),
        op if op.is_comparison() => f64::from(compare(op, a, b)),
        _ => f64::NAN,
    }
}

/// A comparison of two floats.
#[inline(always)]
pub fn compare(op: BinaryOp, a: f64, b: f64) -> bool {
    match op {
        BinaryOp::Eq => a == b,
        BinaryOp::Ne => a != b,
        BinaryOp::Gt => a > b,
        BinaryOp::Lt => a < b,
        BinaryOp::Ge => a >= b,
        BinaryOp::Le => a <= b,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_ties_up() {
        assert_eq!([round(-0.5, 1.0), round(0.5, 1.0), round(7.0, 5.0)], [0.0, 1.0, 5.0]);
        assert_eq!(round(0.45, 0.1), 0.5);
    }

    #[test]
    fn clamps_but_keeps_nan() {
        assert_eq!(clamp(5.0, 1.0, 3.0), 3.0);
        assert!(clamp(f64::NAN, 1.0, 3.0).is_nan());
        assert!(clamp(2.0, f64::NAN, 3.0).is_nan());
    }

    #[test]
    fn asinh_is_odd() {
        assert_eq!(asinh(-1e10), -asinh(1e10));
    }

    /// Expected values follow Go's `math` (sinh.go, asinh.go, acosh.go).
    #[test]
    fn hyperbolic_functions_overflow_as_in_go() {
        assert_eq!(
            [cosh(710.0), cosh(-710.0), sinh(710.0), sinh(-710.0)],
            [1.0, 1.0, 1.0, -1.0].map(|s| s * f64::INFINITY)
        );
        assert!(cosh(709.7).is_finite() && sinh(-709.7).is_finite() && cosh(f64::NAN).is_nan());
        for v in [acosh(f64::MAX), asinh(f64::MAX), -asinh(f64::MIN)] {
            assert!((v - 710.475_860_073_943_9).abs() < 1e-9, "{v}");
        }
        for v in [22.0, 1e9] {
            assert!((asinh(v) / v.asinh() - 1.0).abs() < 1e-15 && (acosh(v) / v.acosh() - 1.0).abs() < 1e-15);
        }
        assert!((cosh(22.0) / 22f64.cosh() - 1.0).abs() < 1e-15 && (sinh(-22.0) / -22f64.sinh() - 1.0).abs() < 1e-15);
    }
}
