//! The sort order of series in a block, chosen so that series queried together are adjacent.
//!
//! *Invariants:* a total order in which only equal label sets are equal: metric, cluster, namespace, job, pod,
//! instance, the remaining labels by name, and `le` last and by number, so that the buckets of one histogram are
//! neighbours.
//!
//! *Not here:* sorting the series of a query (`ranks`).

use std::cmp::Ordering;

use metrolith_model::labels::LabelIter;
use metrolith_model::{Labels, METRIC_NAME};

/// Labels compared before all others, most significant first.
pub(super) const LEADING: [&str; 6] = [METRIC_NAME, "cluster", "namespace", "job", "pod", "instance"];

/// The label that is compared last.
pub(super) const BOUND_LABEL: &str = "le";

/// A bucket bound as a number; +∞ if it is not numeric.
pub(super) fn bound_of(text: &str) -> f64 {
    text.parse().ok().filter(|bound: &f64| !bound.is_nan()).unwrap_or(f64::INFINITY)
}

/// A precomputed sort key for a label set. When sorting many series, build one key per series.
#[derive(Clone)]
pub struct Key<'a, P = LabelIter<'a>> {
    leading: [&'a str; LEADING.len()],
    pairs: P,
    le: &'a str,
    /// `le` as a number: -∞ if it is absent, +∞ if it is not numeric. The text breaks ties.
    bound: f64,
}

impl<'a> Key<'a> {
    pub fn new(labels: &'a Labels) -> Self {
        Self::of_pairs(labels.iter())
    }
}

impl<'a, P: Iterator<Item = (&'a str, &'a str)> + Clone> Key<'a, P> {
    /// The key of names and values that are in order of name.
    pub fn of_pairs(pairs: P) -> Self {
        let mut key = Self { leading: [""; LEADING.len()], pairs: pairs.clone(), le: "", bound: f64::NEG_INFINITY };
        for (name, value) in pairs {
            if let Some(at) = LEADING.iter().position(|l| *l == name) {
                key.leading[at] = value;
            } else if name == BOUND_LABEL {
                key.le = value;
                key.bound = bound_of(value);
            }
        }
        key
    }

    fn others(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.pairs.clone().filter(|(name, _)| *name != BOUND_LABEL && !LEADING.contains(name))
    }
}

impl<'a, P: Iterator<Item = (&'a str, &'a str)> + Clone> Ord for Key<'a, P> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.leading
            .cmp(&other.leading)
            .then_with(|| self.others().cmp(other.others()))
            .then_with(|| self.bound.total_cmp(&other.bound))
            .then_with(|| self.le.cmp(other.le))
    }
}

impl<'a, P: Iterator<Item = (&'a str, &'a str)> + Clone> PartialOrd for Key<'a, P> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<'a, P: Iterator<Item = (&'a str, &'a str)> + Clone> PartialEq for Key<'a, P> {
    fn eq(&self, other: &Self) -> bool {
        self.pairs.clone().eq(other.pairs.clone())
    }
}

impl<'a, P: Iterator<Item = (&'a str, &'a str)> + Clone> Eq for Key<'a, P> {}

/// Compares two label sets in block order. To sort many, prepare a [`Key`] for each.
pub fn compare(a: &Labels, b: &Labels) -> Ordering {
    // The inputs of a merge mostly stand at the same series.
    if a == b { Ordering::Equal } else { Key::new(a).cmp(&Key::new(b)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_labels(text: &str) -> Labels {
        Labels::from_pairs(text.split(' ').filter_map(|p| p.split_once('=')))
    }

    #[test]
    fn buckets_of_one_histogram_are_neighbours_by_number() {
        let sorted = [
            "__name__=a job=x le=0.5 path=/a",
            "__name__=a job=x le=2 path=/a",
            "__name__=a job=x le=10 path=/a",
            "__name__=a job=x le=+Inf path=/a",
            "__name__=a job=x le=1 path=/b",
            "__name__=a cluster=c job=a",
            "__name__=b",
        ]
        .map(parse_labels);
        for (i, a) in sorted.iter().enumerate() {
            for (j, b) in sorted.iter().enumerate() {
                assert_eq!(compare(a, b), i.cmp(&j), "{a} {b}");
            }
        }
    }

    #[test]
    fn only_equal_label_sets_are_equal() {
        for (a, b) in [("le=1", "le=1.0"), ("le=NaN", "le=+Inf"), ("le=x", "le=y"), ("le=-0", "le=0"), ("", "le=1")] {
            assert_ne!(compare(&parse_labels(a), &parse_labels(b)), Ordering::Equal, "{a} {b}");
            assert_eq!(
                compare(&parse_labels(a), &parse_labels(b)),
                compare(&parse_labels(b), &parse_labels(a)).reverse(),
                "{a} {b}"
            );
        }
    }
}
