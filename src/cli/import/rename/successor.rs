//! Compares an old series with the one that has its new labels.
//!
//! *Terms:* the *successor* is what the new series has besides copies of the old one's samples. An old sample is
//! *superseded* if the successor has a sample at its time, or two close ones around it. One is not enough: it may be the
//! last copy of an earlier rename, whose original is gone.
//!
//! *Invariants:* copying the missing samples changes neither the successor nor what it supersedes, so a rename can be
//! repeated from any point.
//!
//! *Not here:* reading the series (`pass`).

use metrolith_model::time::{HOUR_MS, LOOKBACK_MS};
use metrolith_model::{Columns, Histogram, ResetHint, TimeRange, is_stale};

/// How much of both series around a period tells whether the successor is current at its ends.
pub(super) const MARGIN_MS: i64 = HOUR_MS;

#[derive(Debug, Default, PartialEq)]
pub(super) struct Comparison {
    /// The times of the old samples that are neither copied nor superseded.
    pub missing: Vec<i64>,
    pub superseded: u64,
}

/// Judges the samples of `old` in `period`.
pub(super) fn compare(old: &Columns, new: &Columns, period: TimeRange) -> Comparison {
    let (mut is_copied, mut successor, mut at) = (vec![false; old.len()], Vec::new(), 0);
    for (row, &t) in new.timestamps.iter().enumerate() {
        at += old.timestamps[at..].iter().take_while(|own| **own < t).count();
        if old.timestamps.get(at) == Some(&t) && is_same((old, at), (new, row)) {
            is_copied[at] = true;
        } else {
            successor.push((t, is_stale(new.values[row])));
        }
    }
    let mut found = Comparison::default();
    for (at, &t) in old.timestamps.iter().enumerate().filter(|(at, t)| !is_copied[*at] && period.contains(**t)) {
        let (before, after) = successor.split_at(successor.partition_point(|(own, _)| *own < t));
        let is_superseded = match (before.last(), after.first()) {
            (_, Some((next, _))) if *next == t => true,
            (Some((previous, has_ended)), Some((next, _))) => !has_ended && next - previous <= longest_gap(old, at),
            _ => false,
        };
        match is_superseded {
            true => found.superseded += 1,
            false => found.missing.push(t),
        }
    }
    found
}

/// How far apart two samples of a successor may be: a query's lookback, or one and a half intervals if that is longer.
fn longest_gap(old: &Columns, at: usize) -> i64 {
    let neighbours = &old.timestamps[at.saturating_sub(1)..old.len().min(at + 2)];
    let interval = neighbours.windows(2).map(|pair| pair[1] - pair[0]).min().unwrap_or(0);
    (interval.min(MARGIN_MS) * 3 / 2).max(LOOKBACK_MS)
}

fn is_same((a, i): (&Columns, usize), (b, j): (&Columns, usize)) -> bool {
    // The value is the sum. A merge with other samples changes the hints of counters.
    let counts = |h: &Histogram| {
        let reset_hint = if h.reset_hint == ResetHint::Gauge { ResetHint::Gauge } else { ResetHint::Unknown };
        Histogram { sum: 0.0, reset_hint, ..h.clone() }
    };
    a.values[i].to_bits() == b.values[j].to_bits()
        && a.start(i) == b.start(j)
        && a.histogram(i).map(|h| counts(h)) == b.histogram(j).map(|h| counts(h))
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::stale_nan;
    use metrolith_transfer::tsdb::merge_samples;

    const MINUTE: i64 = 60_000;

    fn series(samples: impl IntoIterator<Item = (i64, f64)>) -> Columns {
        let mut columns = Columns::default();
        samples.into_iter().for_each(|(minute, value)| columns.push_float(minute * MINUTE, value));
        columns
    }

    #[test]
    fn an_old_series_is_cut_only_where_its_successor_is_current() {
        let (dense, hourly) = ([0, 2, 4, 6, 8, 10, 12], [0, 60, 120, 180]);
        for (case, old, new, missing) in [
            ("no successor", &dense[..], vec![], &dense[..]),
            ("a successor", &dense, vec![(5, 9.0), (8, 9.0), (13, 9.0)], &[0, 2, 4]),
            ("a rollback", &dense, vec![(3, 9.0), (5, stale_nan())], &[0, 2, 6, 8, 10, 12]),
            ("a rollback without a marker", &dense, vec![(3, 9.0), (5, 9.0)], &[0, 2, 6, 8, 10, 12]),
            ("the rest of an earlier rename", &dense, vec![(-4, 1.0), (-2, 1.0)], &dense),
            ("both names in one scrape", &dense, vec![(10, 1.0), (12, 1.0)], &[0, 2, 4, 6, 8]),
            ("rare samples", &hourly, vec![(90, 9.0), (151, 9.0)], &[0, 60, 180]),
        ] {
            let (old, mut new) = (series(old.iter().map(|minute| (*minute, 1.0))), series(new));
            let found = compare(&old, &new, TimeRange::all());
            assert_eq!(Vec::from_iter(found.missing.iter().map(|t| t / MINUTE)), missing, "{case}");
            merge_samples(&mut new, &series(missing.iter().map(|minute| (*minute, 1.0))));
            let again = compare(&old, &new, TimeRange::all());
            assert_eq!(again, Comparison { missing: Vec::new(), ..found }, "{case}, after the copy");
        }
    }
}
