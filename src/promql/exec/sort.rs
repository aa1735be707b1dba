//! Cancellable sorting.
//!
//! *Invariants:* the sort is stable. At most [`RUN_LEN`] elements are compared or merged between cancellation checks.
//!
//! *Not here:* the comparators (`functions::label`, `functions::quantile`).

use std::cmp::Ordering;

use super::control::Budget;
use super::error::Error;
use metrolith_model::Labels;
use metrolith_model::label_ranks::{RankedLabels, arrange};

/// Number of elements sorted between cancellation checks.
const RUN_LEN: usize = 8192;

/// Fewer label sets are compared faster than they are ranked.
const MIN_RANKED: usize = 256;
/// The ranks of fifteen labels, and the entries that sort them.
const RANKED_BYTES: usize = 96;

/// Like [`sorted`], by labels. Many are sorted by their ranks, which is several times as fast and is not interrupted.
pub fn sorted_by_labels<T>(items: Vec<T>, labels: fn(&T) -> &Labels, budget: &mut Budget) -> Result<Vec<T>, Error> {
    if items.is_sorted_by_key(labels) {
        return Ok(items);
    }
    if items.len() >= MIN_RANKED {
        budget.check()?;
        budget.check_fits(items.len() * (RANKED_BYTES + size_of::<Option<T>>()))?;
        let order = RankedLabels::new(&Vec::from_iter(items.iter().map(labels))).map(|ranked| ranked.label_order());
        if let Some(order) = order {
            return Ok(arrange(items, &order));
        }
    }
    sorted(items, |a, b| labels(a).cmp(labels(b)), budget)
}

/// Sorts `items`; fails early if the query is cancelled.
pub fn sorted<T>(
    mut items: Vec<T>,
    compare: impl Fn(&T, &T) -> Ordering,
    budget: &mut Budget,
) -> Result<Vec<T>, Error> {
    if items.len() <= RUN_LEN {
        items.sort_by(compare);
        return Ok(items);
    }
    // Two index lists, plus a second vector of the items.
    budget.check_fits(items.len() * (2 * size_of::<u32>() + size_of::<Option<T>>()))?;
    let by_index = |a: &u32, b: &u32| compare(&items[*a as usize], &items[*b as usize]);
    let mut indexes: Vec<u32> = (0..items.len() as u32).collect();
    for run in indexes.chunks_mut(RUN_LEN) {
        budget.check()?;
        run.sort_by(by_index);
    }
    let mut width = RUN_LEN;
    let mut merged = Vec::with_capacity(indexes.len());
    while width < indexes.len() {
        for pair in indexes.chunks(2 * width) {
            let (left, right) = pair.split_at(width.min(pair.len()));
            merge(left, right, by_index, &mut merged, budget)?;
        }
        std::mem::swap(&mut indexes, &mut merged);
        merged.clear();
        width *= 2;
    }
    let mut items: Vec<Option<T>> = items.into_iter().map(Some).collect();
    Ok(indexes.into_iter().filter_map(|index| items[index as usize].take()).collect())
}

/// Merges two sorted runs and appends them to `out`.
fn merge(
    mut left: &[u32],
    mut right: &[u32],
    compare: impl Fn(&u32, &u32) -> Ordering,
    out: &mut Vec<u32>,
    budget: &Budget,
) -> Result<(), Error> {
    while let ([a, after_a @ ..], [b, after_b @ ..]) = (left, right) {
        if out.len().is_multiple_of(RUN_LEN) {
            budget.check()?;
        }
        if compare(a, b).is_le() {
            out.push(*a);
            left = after_a;
        } else {
            out.push(*b);
            right = after_b;
        }
    }
    out.extend_from_slice(left);
    out.extend_from_slice(right);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::super::control::{CancelToken, Limits};
    use super::*;

    #[test]
    fn result_matches_a_stable_sort() {
        let mut budget = Budget::new(Limits::default(), &CancelToken::default(), None);
        for n in [0u64, 1, RUN_LEN as u64, RUN_LEN as u64 + 1, 5 * RUN_LEN as u64 + 3] {
            let items: Vec<(u64, u64)> = (0..n).map(|i| (i.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 54, i)).collect();
            let mut want = items.clone();
            want.sort_by_key(|i| i.0);
            assert_eq!(sorted(items, |a, b| a.0.cmp(&b.0), &mut budget).unwrap(), want);
        }
    }

    #[test]
    fn labels_sort_alike_by_ranks_and_by_text() {
        let mut budget = Budget::new(Limits::default(), &CancelToken::default(), None);
        // With 3,000 values in each label, too few pairs are shared for ranks.
        for (count, values) in [(MIN_RANKED - 1, 7), (3000, 7), (3000, 3000)] {
            let labels =
                |n: usize| [("a", n * 11 % values), ("b", n * 13 % (values + 1))].map(|(k, v)| (k, v.to_string()));
            let items = Vec::from_iter((0..count).map(|n| (Labels::from_pairs(labels(n)), n)));
            let mut expected = items.clone();
            expected.sort();
            assert_eq!(sorted_by_labels(items, |(labels, _)| labels, &mut budget).unwrap(), expected);
        }
    }

    #[test]
    fn a_cancelled_sort_stops_early() {
        let cancel = CancelToken::default();
        let mut budget = Budget::new(Limits::default(), &cancel, None);
        let (comparisons, cancel_at) = (Cell::new(0), 20 * RUN_LEN);
        let compare = |a: &u32, b: &u32| {
            comparisons.set(comparisons.get() + 1);
            if comparisons.get() == cancel_at {
                cancel.cancel();
            }
            b.cmp(a)
        };
        let items: Vec<u32> = (0..40 * RUN_LEN as u32).map(|i| i.wrapping_mul(0x9E37_79B9)).collect();
        assert!(matches!(sorted(items, compare, &mut budget), Err(Error::Cancelled)));
        assert!(comparisons.get() < cancel_at + 20 * RUN_LEN, "{}", comparisons.get());
    }
}
