//! Computes gaps and availability from the times of successful requests.
//!
//! *Invariants:* times are milliseconds since the run began, in order.
//!
//! *Not here:* response contents (`check`).

/// The longest time without a success between `from` and `to`. Gaps are clipped to that range, so an earlier outage is
/// not blamed on this period and an ongoing one still counts.
pub fn longest(successes: &[u64], from: u64, to: u64) -> u64 {
    let begin = successes.partition_point(|t| *t < from);
    let end = successes.partition_point(|t| *t <= to);
    let mut last = from;
    let mut max_gap = 0;
    for t in successes.get(begin..end).unwrap_or_default().iter().copied().chain([to]) {
        max_gap = max_gap.max(t.saturating_sub(last));
        last = t;
    }
    max_gap
}

/// The percentage of seconds between `from` and `to` with at least one success.
pub fn availability(successes: &[u64], from: u64, to: u64) -> f64 {
    let seconds = (to.saturating_sub(from) / 1000).max(1);
    let available_seconds = (0..seconds).filter(|second| {
        let begin = from + second * 1000;
        let at = successes.partition_point(|t| *t < begin);
        successes.get(at).is_some_and(|t| *t < begin + 1000)
    });
    available_seconds.count() as f64 * 100.0 / seconds as f64
}

/// The `percent` percentile of `values`; 0 if there are none.
pub fn percentile(values: &mut [u64], percent: usize) -> u64 {
    values.sort_unstable();
    let rank = (values.len() * percent).div_ceil(100).max(1) - 1;
    values.get(rank).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_are_clipped_to_the_range() {
        let successes = [0, 100, 1_000, 1_100, 5_000];
        assert_eq!(longest(&successes, 100, 1_100), 900);
        assert_eq!(longest(&successes, 500, 1_100), 500);
        assert_eq!(longest(&successes, 1_050, 4_000), 2_900);
        assert_eq!(longest(&successes, 6_000, 9_000), 3_000);
        assert_eq!(longest(&[], 0, 10), 10);
    }

    #[test]
    fn availability_counts_seconds() {
        assert_eq!(availability(&[100, 1_900, 3_500], 0, 4_000), 75.0);
        assert_eq!(availability(&[], 0, 4_000), 0.0);
    }

    #[test]
    fn a_percentile_is_one_of_the_values() {
        assert_eq!(percentile(&mut [5, 1, 3], 50), 3);
        assert_eq!(percentile(&mut [5, 1, 3], 99), 5);
        assert_eq!(percentile(&mut [], 99), 0);
    }
}
