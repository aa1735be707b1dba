//! Compares a recorded series with its query, asked after all samples have arrived.
//!
//! *Invariants:* each slot has the query's value or is counted as missed, and there is no sample between slots.
//!
//! *Not here:* the requests (`run`).

use std::collections::BTreeMap;

/// The order in which series are summed can change the last bits.
const RELATIVE_TOLERANCE: f64 = 1e-12;

#[derive(Debug, Default)]
pub struct Comparison {
    pub equal: usize,
    pub skipped: usize,
    pub violations: Vec<String>,
}

/// `asked` has the query's value at every slot, and `missed` is the number of slots that the group reports as missed.
pub fn compare(stored: &[(i64, f64)], asked: &[(i64, f64)], missed: usize) -> Comparison {
    let (mut unrecorded, mut violations) = (asked.iter().copied().collect::<BTreeMap<_, _>>(), Vec::new());
    for (t, value) in stored {
        match unrecorded.remove(t) {
            Some(expected) if (value - expected).abs() <= expected.abs() * RELATIVE_TOLERANCE => {}
            Some(expected) => violations.push(format!("{value} was recorded at {t}, but the query gives {expected}")),
            None => violations.push(format!("{value} was recorded at {t}, which is no slot")),
        }
    }
    let equal = stored.len() - violations.len();
    if stored.is_empty() {
        violations.push("nothing was recorded".to_owned());
    } else if unrecorded.len() > missed {
        violations.push(format!("nothing was recorded at {:?}, but {missed} slots count as missed", unrecorded.keys()));
    }
    Comparison { equal, skipped: unrecorded.len(), violations }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_values_extra_samples_and_uncounted_gaps_are_violations() {
        let violations =
            |stored: &[(i64, f64)], missed| compare(stored, &[(5, 0.3), (10, 2.0)], missed).violations.len();
        assert_eq!(violations(&[(5, 0.1 + 0.2), (10, 2.0)], 0), 0);
        assert_eq!(violations(&[(5, 0.3), (10, 1.999)], 1), 1, "samples had not arrived");
        assert_eq!(violations(&[(5, f64::NAN), (10, 2.0)], 0), 1);
        assert_eq!(violations(&[(5, 0.3), (6, 0.3), (10, 2.0)], 0), 1, "a slot was doubled");
        assert_eq!(violations(&[(10, 2.0)], 0), 1, "a slot was lost silently");
        assert_eq!(violations(&[(10, 2.0)], 1), 0);
        assert_eq!(violations(&[], 2), 1);
    }
}
