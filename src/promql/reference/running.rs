//! Compensated (Neumaier) sums, means and variances of floats, and their quantiles.
//!
//! *Invariants:* the order of operations is that of Prometheus' `kahansum`, so that results agree to the last bit.
//!
//! *Not here:* native histograms (`native`).

/// A running sum with its accumulated rounding error.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct CompensatedSum {
    pub value: f64,
    pub compensation: f64,
}

impl CompensatedSum {
    pub(super) fn add(self, v: f64) -> Self {
        let value = self.value + v;
        if value.is_infinite() {
            return Self { value, compensation: 0.0 };
        }
        let compensation =
            if self.value.abs() >= v.abs() { (self.value - value) + v } else { (v - value) + self.value };
        Self { value, compensation: self.compensation + compensation }
    }

    pub(super) fn total(self) -> f64 {
        self.value + self.compensation
    }
}

/// Returns the sum divided by the count, switching to an incremental mean if the sum overflows.
pub(super) fn mean(values: &[f64]) -> f64 {
    let mut sum = CompensatedSum { value: values.first().copied().unwrap_or(f64::NAN), compensation: 0.0 };
    let mut running_mean: Option<CompensatedSum> = None;
    for (i, v) in values.iter().enumerate().skip(1) {
        let count = (i + 1) as f64;
        let mean = match running_mean {
            Some(mean) => mean,
            None => {
                let next = sum.add(*v);
                if !next.value.is_infinite() {
                    sum = next;
                    continue;
                }
                CompensatedSum { value: sum.value / (count - 1.0), compensation: sum.compensation / (count - 1.0) }
            }
        };
        let q = (count - 1.0) / count;
        running_mean =
            Some(CompensatedSum { value: q * mean.value, compensation: q * mean.compensation }.add(v / count));
    }
    let count = values.len() as f64;
    running_mean.map_or(sum.value / count + sum.compensation / count, CompensatedSum::total)
}

/// Welford's variance, with compensated summation.
pub(super) fn variance(values: &[f64]) -> f64 {
    let (mut mean, mut squares) = (CompensatedSum::default(), CompensatedSum::default());
    for (i, v) in values.iter().enumerate() {
        let delta = v - mean.total();
        mean = mean.add(delta / (i + 1) as f64);
        squares = squares.add(delta * (v - mean.total()));
    }
    squares.total() / values.len() as f64
}

/// Returns the `q`-quantile, interpolated between the two nearest sorted values. NaN sorts first.
pub(super) fn quantile(q: f64, values: &[f64]) -> f64 {
    if values.is_empty() || q.is_nan() {
        return f64::NAN;
    }
    if !(0.0..=1.0).contains(&q) {
        return if q < 0.0 { f64::NEG_INFINITY } else { f64::INFINITY };
    }
    let mut sorted: Vec<f64> = values.iter().copied().filter(|v| v.is_nan()).collect();
    let mut numbers: Vec<f64> = values.iter().copied().filter(|v| !v.is_nan()).collect();
    numbers.sort_by(f64::total_cmp);
    sorted.extend(numbers);
    let last = (sorted.len() - 1) as f64;
    let rank = q * last;
    let lower = rank.floor().max(0.0);
    let upper = (lower + 1.0).min(last);
    let weight = rank - rank.floor();
    sorted[lower as usize] * (1.0 - weight) + sorted[upper as usize] * weight
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_keep_precision_and_means_do_not_overflow() {
        let sum = [1.0, 1e100, 1.0, -1e100].into_iter().fold(CompensatedSum::default(), CompensatedSum::add);
        assert_eq!(sum.total(), 2.0);
        assert_eq!(mean(&[f64::MAX, f64::MAX]), f64::MAX);
    }

    #[test]
    fn quantiles_are_interpolated() {
        assert_eq!(quantile(0.5, &[3.0, 1.0]), 2.0);
        assert_eq!(quantile(1.5, &[3.0]), f64::INFINITY);
        assert!(quantile(0.0, &[1.0, f64::NAN]).is_nan());
    }
}
