//! Sorts many label sets without comparing their text.
//!
//! *Terms:* a *pair* is a label name with a value. Its *rank* is its position among the distinct pairs of all sets,
//! counted from 1. A *row* is the ranks that stand for one set; 0 sorts before any pair.
//!
//! *Flow:* number the distinct pairs, sort only those, replace each set by its row, and sort the rows as integers.
//!
//! *Invariants:* the orders equal those of `Labels::cmp` and of [`order::compare`](super::order::compare).
//!
//! *Not here:* the definition of block order (`order`).

use std::ops::Range;

use hashbrown::HashMap;

use super::order::{BOUND_LABEL, Key, LEADING, bound_of};
use metrolith_model::Labels;
use metrolith_model::labels::LabelIter;

/// Returns the indexes of `sets` in label order.
pub fn label_order(sets: &[&Labels]) -> Vec<u32> {
    RankedLabels::new(sets).map_or_else(|| sorted_indexes(sets), |ranked| ranked.label_order())
}

/// Returns the indexes of `sets` in label order, and in block order.
pub fn label_and_block_order(sets: &[&Labels]) -> (Vec<u32>, Vec<u32>) {
    if let [_] = sets {
        return (vec![0], vec![0]);
    }
    match RankedLabels::new(sets) {
        Some(ranked) => (ranked.label_order(), ranked.block_order()),
        None => (sorted_indexes(sets), sorted_indexes(&sets.iter().map(|labels| Key::new(labels)).collect::<Vec<_>>())),
    }
}

fn sorted_indexes(keys: &[impl Ord]) -> Vec<u32> {
    let mut indexes: Vec<u32> = (0..keys.len() as u32).collect();
    indexes.sort_by_key(|at| &keys[*at as usize]);
    indexes
}

/// Label sets, each reduced to the ranks of its pairs.
struct RankedLabels<'a> {
    rows: Rows,
    /// The distinct pairs in ascending order.
    pairs: Vec<(&'a str, &'a str)>,
}

/// The part that a pair plays in block order.
#[derive(Clone, Copy)]
enum Role {
    /// Its name is at this index of `LEADING`.
    Leading(u8),
    Other,
    /// A bucket bound, with its rank among the bounds.
    Bound(u32),
}

impl<'a> RankedLabels<'a> {
    /// Returns `None` if the sets share too few pairs. Sorting the pairs would then take more time and memory than
    /// sorting the sets.
    fn new(sets: &[&'a Labels]) -> Option<Self> {
        let max_pairs = sets.len() + 1024;
        let (mut rows, mut numbers, mut pairs) = (Rows::default(), HashMap::<&str, u32>::new(), Vec::new());
        // The canonical form and number of the pair last seen at each position. Neighbours share most of their pairs.
        let mut recent: Vec<(&str, u32)> = Vec::new();
        for labels in sets {
            let mut rest = labels.canonical();
            for position in 0.. {
                if recent.get(position).is_none_or(|(text, _)| !rest.starts_with(text)) {
                    let mut after = LabelIter::over(rest);
                    let Some(pair) = after.next() else { break };
                    let text = &rest[..rest.len() - after.rest().len()];
                    let number = *numbers.entry(text).or_insert_with(|| {
                        pairs.push((pair, pairs.len()));
                        pairs.len() as u32 - 1
                    });
                    recent.resize(recent.len().max(position + 1), (text, number));
                    recent[position] = (text, number);
                }
                let (text, number) = recent[position];
                rows.ranks.push(number);
                rest = &rest[text.len()..];
            }
            rows.end_row();
            if pairs.len() > max_pairs {
                return None;
            }
        }
        pairs.sort_unstable();
        let mut ranks = vec![0; pairs.len()];
        (1..).zip(&pairs).for_each(|(rank, (_, number))| ranks[*number] = rank);
        rows.ranks.iter_mut().for_each(|number| *number = ranks[*number as usize]);
        Some(Self { rows, pairs: pairs.into_iter().map(|(pair, _)| pair).collect() })
    }

    /// The indexes of the sets, in label order.
    fn label_order(&self) -> Vec<u32> {
        self.rows.sorted(self.pairs.len())
    }

    /// The indexes of the sets, in block order.
    fn block_order(&self) -> Vec<u32> {
        let (roles, mut rows) = (self.roles(), Rows::default());
        for row in 0..self.rows.ends.len() {
            let (start, mut bound) = (rows.ranks.len(), 0);
            rows.ranks.extend([0; LEADING.len()]);
            for rank in self.rows.row(row) {
                match roles[*rank as usize - 1] {
                    Role::Leading(at) => rows.ranks[start + usize::from(at)] = *rank,
                    Role::Other => rows.ranks.push(*rank),
                    Role::Bound(rank) => bound = rank,
                }
            }
            rows.ranks.extend([0, bound]);
            rows.end_row();
        }
        rows.sorted(self.pairs.len())
    }

    fn roles(&self) -> Vec<Role> {
        let role = |name| LEADING.iter().position(|l| *l == name).map_or(Role::Other, |at| Role::Leading(at as u8));
        let mut roles: Vec<Role> = self.pairs.iter().map(|(name, _)| role(*name)).collect();
        let bounds = self.pairs.iter().enumerate().filter(|(_, (name, _))| *name == BOUND_LABEL);
        let mut bounds: Vec<(f64, usize)> = bounds.map(|(at, (_, value))| (bound_of(value), at)).collect();
        // The sort is stable, so the text breaks ties.
        bounds.sort_by(|(a, _), (b, _)| a.total_cmp(b));
        (1..).zip(bounds).for_each(|(rank, (_, at))| roles[at] = Role::Bound(rank));
        roles
    }
}

/// Rows of ranks, back to back.
#[derive(Default)]
struct Rows {
    ranks: Vec<u32>,
    ends: Vec<usize>,
}

impl Rows {
    fn end_row(&mut self) {
        self.ends.push(self.ranks.len());
    }

    #[inline(always)]
    fn row(&self, row: usize) -> &[u32] {
        &self.ranks[row.checked_sub(1).map_or(0, |previous| self.ends[previous])..self.ends[row]]
    }

    /// The indexes of the rows in lexicographic order, as if padded with zeros. Each round packs the next ranks of a
    /// row into one integer, and sorts the rows that were equal so far by it.
    fn sorted(&self, max_rank: usize) -> Vec<u32> {
        let rank_bits = (usize::BITS - max_rank.leading_zeros()).max(1);
        let ranks_per_key = (u64::BITS / rank_bits) as usize;
        let mut keyed: Vec<(u64, u32)> = (0..self.ends.len() as u32).map(|row| (0, row)).collect();
        let mut ties: Vec<(Range<usize>, usize)> = vec![(0..keyed.len(), 0)];
        while let Some((tie, depth)) = ties.pop() {
            let (mut start, mut has_more) = (tie.start, false);
            let tie = &mut keyed[tie];
            for (key, row) in tie.iter_mut() {
                let rest = self.row(*row as usize).get(depth..).unwrap_or_default();
                let ranks = &rest[..rest.len().min(ranks_per_key)];
                *key = (1..).zip(ranks).fold(0, |key, (n, rank)| key | u64::from(*rank) << (u64::BITS - n * rank_bits));
                has_more |= rest.len() > ranks_per_key;
            }
            tie.sort_unstable_by_key(|(key, _)| *key);
            for equal in tie.chunk_by(|(a, _), (b, _)| a == b) {
                if has_more && equal.len() > 1 {
                    ties.push((start..start + equal.len(), depth + ranks_per_key));
                }
                start += equal.len();
            }
        }
        keyed.into_iter().map(|(_, row)| row).collect()
    }
}

/// Rearranges `items` so that the item at `order[i]` comes `i`-th. Drops the items that `order` does not list.
pub fn arrange<T>(items: Vec<T>, order: &[u32]) -> Vec<T> {
    let mut items: Vec<Option<T>> = items.into_iter().map(Some).collect();
    let mut arranged = Vec::with_capacity(order.len());
    arranged.extend(order.iter().filter_map(|at| items[*at as usize].take()));
    arranged
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::block::order;

    fn label_sets() -> impl Strategy<Value = Vec<Labels>> {
        let name = select(vec!["A", "__name__", "a", "ab", "b", "cluster", "instance", "job", "le", "le", "pod", "z"]);
        let values = ["1", "1.0", "10", "2", "-0", "0", "+Inf", "-Inf", "NaN", "x", "x\0", "xy", "é"].map(String::from);
        let value = prop_oneof![9 => select(values.to_vec()), 1 => (126usize..129).prop_map(|n| "x".repeat(n))];
        let pairs = || prop::collection::vec((name.clone(), value.clone()), 0..12);
        // Shared labels make rows tie for several rounds.
        (pairs(), 0usize..30, prop::collection::vec((pairs(), 0usize..12), 0..60)).prop_map(|(shared, padding, own)| {
            let padding = (0..padding).map(|i| (format!("B{i}"), "1".to_owned()));
            let set = |(own, len): &(Vec<(&str, String)>, usize)| {
                let pairs = shared.iter().chain(own.iter().take(*len)).map(|(n, v)| (n.to_string(), v.clone()));
                Labels::from_pairs(pairs.chain(padding.clone()))
            };
            own.iter().map(set).collect()
        })
    }

    fn assert_sorts_like_text(sets: &[Labels]) {
        let (references, mut expected): (Vec<&Labels>, _) = (sets.iter().collect(), sets.to_vec());
        let (by_labels, by_block) = label_and_block_order(&references);
        expected.sort();
        assert_eq!(arrange(sets.to_vec(), &by_labels), expected);
        assert_eq!(arrange(sets.to_vec(), &label_order(&references)), expected);
        expected.sort_by(order::compare);
        assert_eq!(arrange(sets.to_vec(), &by_block), expected);
    }

    #[test]
    fn sets_that_share_no_pairs_are_sorted_as_text() {
        let set = |i: usize| {
            Labels::from_pairs([("a", i * 7 % 900), ("b", i), ("job", i * 11 % 900)].map(|(n, v)| (n, v.to_string())))
        };
        let sets: Vec<Labels> = (0..900).map(set).collect();
        assert!(RankedLabels::new(&sets.iter().collect::<Vec<_>>()).is_none());
        assert_sorts_like_text(&sets);
    }

    proptest! {
        #[test]
        fn ranks_sort_like_text(sets in label_sets()) {
            prop_assert!(RankedLabels::new(&sets.iter().collect::<Vec<_>>()).is_some());
            assert_sorts_like_text(&sets);
        }
    }
}
