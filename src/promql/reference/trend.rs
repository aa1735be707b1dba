//! `deriv`, `predict_linear`, `double_exponential_smoothing`.
//!
//! *Invariants:* at least two floats are needed; native histograms are skipped.
//!
//! *Not here:* rates (`rate`).

use super::annotations;
use super::data::FloatPoint;
use super::evaluator::Evaluator;
use super::range_call::WindowCall;
use super::running::CompensatedSum;
use super::value::Sample;
use crate::exec::error::Error;
use crate::signature::FunctionName;

impl Evaluator<'_> {
    pub(super) fn trend(&mut self, call: &WindowCall<'_>) -> Result<Option<Sample>, Error> {
        let floats = &call.window.floats;
        if call.function == FunctionName::DoubleExponentialSmoothing {
            check_factor("smoothing", "sf", call.params[0])?;
            check_factor("trend", "tf", call.params[1])?;
        }
        if call.window.is_mixed() {
            self.annotations.info(call.span, annotations::ignored_in_range(call.metric));
        }
        if floats.len() < 2 {
            return Ok(None);
        }
        Ok(Some(Sample::Float(match call.function {
            // An origin near the samples keeps the products small.
            FunctionName::Deriv => least_squares(floats, floats[0].t).0,
            FunctionName::PredictLinear => {
                let (slope, intercept) = least_squares(floats, call.t);
                slope * call.params[0] + intercept
            }
            _ => holt_smoothing(floats, call.params[0], call.params[1]),
        })))
    }
}

fn check_factor(name: &str, abbreviation: &str, v: f64) -> Result<(), Error> {
    if v <= 0.0 || v >= 1.0 {
        // Format the value as Go's `%f` does.
        let v = if v.is_infinite() { format!("{}Inf", if v > 0.0 { "+" } else { "-" }) } else { format!("{v:.6}") };
        return Err(Error::query(format!("invalid {name} factor. Expected: 0 < {abbreviation} < 1, got: {v}")));
    }
    Ok(())
}

/// Slope per second of the least-squares line, and its value at `origin`.
fn least_squares(points: &[FloatPoint], origin: i64) -> (f64, f64) {
    let first = points[0].v;
    if points[1..].iter().all(|p| p.v == first) {
        return if first.is_infinite() { (f64::NAN, f64::NAN) } else { (0.0, first) };
    }
    let x = |p: &FloatPoint| (p.t - origin) as f64 / 1000.0;
    let sum =
        |f: &dyn Fn(&FloatPoint) -> f64| points.iter().fold(CompensatedSum::default(), |sum, p| sum.add(f(p))).total();
    let n = points.len() as f64;
    let (sum_x, sum_y) = (sum(&x), sum(&|p| p.v));
    let (sum_xy, sum_xx) = (sum(&|p| x(p) * p.v), sum(&|p| x(p) * x(p)));
    let covariance = sum_xy - sum_x * sum_y / n;
    let variance = sum_xx - sum_x * sum_x / n;
    let slope = covariance / variance;
    (slope, sum_y / n - slope * sum_x / n)
}

/// Holt's linear smoothing: each sample moves the level and the trend by their respective factors.
fn holt_smoothing(points: &[FloatPoint], smoothing: f64, trend_factor: f64) -> f64 {
    let mut previous = 0.0;
    let mut value = points[0].v;
    let mut trend = points[1].v - points[0].v;
    for (i, p) in points.iter().enumerate().skip(1) {
        let x = smoothing * p.v;
        if i > 1 {
            trend = trend_factor * (value - previous) + (1.0 - trend_factor) * trend;
        }
        let y = (1.0 - smoothing) * (value + trend);
        (previous, value) = (value, x + y);
    }
    value
}
