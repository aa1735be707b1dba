//! Sorts many label sets without comparing their text.
//!
//! *Terms:* a *pair* is a label name with a value. Its *rank* is its position among the distinct pairs of all sets,
//! counted from 1. A *row* is the ranks that stand for one set; 0 sorts before any pair.
//!
//! *Flow:* number the distinct pairs, sort only those, replace each set by its row, and sort the rows as integers.
//!
//! *Invariants:* the order equals that of `Labels::cmp`. Equal sets keep their order.
//!
//! *Not here:* the order of series in a block (`storage::block::ranks`).

use std::ops::Range;

use hashbrown::HashMap;

use crate::labels::{LabelIter, Labels};
use crate::work_limit;

/// Returns the indexes of `sets` in label order.
pub fn label_order(sets: &[&Labels]) -> Vec<u32> {
    RankedLabels::new(sets).map_or_else(|| sorted_indexes(sets), |ranked| ranked.label_order())
}

/// Returns the indexes of `keys` in their order.
pub fn sorted_indexes(keys: &[impl Ord]) -> Vec<u32> {
    let mut indexes: Vec<u32> = (0..keys.len() as u32).collect();
    indexes.sort_by_key(|at| &keys[*at as usize]);
    indexes
}

/// Label sets, each reduced to the ranks of its pairs.
pub struct RankedLabels<'a> {
    pub rows: Rows,
    /// The distinct pairs in ascending order.
    pub pairs: Vec<(&'a str, &'a str)>,
}

impl<'a> RankedLabels<'a> {
    /// Returns `None` if the sets share too few pairs. Sorting the pairs would then take more time and memory than
    /// sorting the sets.
    pub fn new(sets: &[&'a Labels]) -> Option<Self> {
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
            work_limit::spend(recent.len());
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
    pub fn label_order(&self) -> Vec<u32> {
        self.rows.sorted(self.pairs.len())
    }
}

/// Rows of ranks, back to back.
#[derive(Default)]
pub struct Rows {
    pub ranks: Vec<u32>,
    ends: Vec<usize>,
}

impl Rows {
    #[inline]
    pub fn end_row(&mut self) {
        self.ends.push(self.ranks.len());
    }

    pub fn count(&self) -> usize {
        self.ends.len()
    }

    #[inline(always)]
    pub fn row(&self, row: usize) -> &[u32] {
        &self.ranks[row.checked_sub(1).map_or(0, |previous| self.ends[previous])..self.ends[row]]
    }

    /// The indexes of the rows in lexicographic order, as if padded with zeros. Each round packs the next ranks of a
    /// row into one integer, and sorts the rows that were equal so far by it.
    pub fn sorted(&self, max_rank: usize) -> Vec<u32> {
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
            work_limit::spend(tie.len());
            tie.sort_unstable();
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
