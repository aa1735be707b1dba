//! Collects the distinct results of a look-up, or only the first of them in sort order.
//!
//! *Invariants:* a result is charged to the query's budget before the search continues. With a limit, memory grows with
//! the limit and not with the number of matches.
//!
//! *Not here:* searching heads and blocks (`lookup`).

use std::borrow::Borrow;
use std::hash::{BuildHasher, Hash};

use foldhash::fast::RandomState;
use hashbrown::HashTable;

use crate::jobs::budget::{BatchedCharge, QueryBudget};
use metrolith_model::Labels;
use metrolith_model::error::Error;
use metrolith_model::label_ranks::{arrange, label_order};
use metrolith_model::work_limit;

/// Approximate overhead per entry of a set or map.
const ENTRY_OVERHEAD_BYTES: usize = 32;

/// Results beyond a limit are dropped at least this many at a time, so that a small limit does not mean many sorts.
const MIN_SURPLUS: usize = 256;

/// One result of a look-up.
pub(crate) trait LookupItem: Ord + Hash + Sized {
    /// Heap bytes, including the overhead of its collection entry.
    fn bytes(&self) -> usize;

    fn sorted(items: Vec<Self>) -> Vec<Self>;
}

impl LookupItem for Labels {
    fn bytes(&self) -> usize {
        ENTRY_OVERHEAD_BYTES + self.heap_bytes()
    }

    fn sorted(items: Vec<Self>) -> Vec<Self> {
        let order = label_order(&items.iter().collect::<Vec<_>>());
        arrange(items, &order)
    }
}

impl LookupItem for String {
    fn bytes(&self) -> usize {
        ENTRY_OVERHEAD_BYTES + self.capacity()
    }

    fn sorted(mut items: Vec<Self>) -> Vec<Self> {
        items.sort_unstable();
        items
    }
}

/// The distinct results found so far.
pub(crate) struct LookupResults<'a, T> {
    /// In order of arrival, which is the order of their memory, and in which neighbours share most labels. Label sets
    /// take several times as long to sort from the order of a hash set.
    items: Vec<T>,
    /// The hash of each item, and its index in `items`.
    index: HashTable<(u64, usize)>,
    hasher: RandomState,
    /// The index after that of the last item that was found again. Heads and blocks mostly repeat each other's order.
    expected: usize,
    limit: usize,
    /// Whether the first `limit` items are sorted. The last of them then rules out all greater ones.
    is_truncated: bool,
    /// Bytes of dropped items. They stay charged, and pay for later ones.
    freed_bytes: usize,
    charges: BatchedCharge<'a>,
}

impl<'a, T: LookupItem> LookupResults<'a, T> {
    /// Keeps the first `limit` results in sort order.
    pub(crate) fn new(limit: usize, budget: &'a QueryBudget) -> Self {
        Self {
            items: Vec::new(),
            index: HashTable::new(),
            hasher: RandomState::default(),
            expected: 0,
            limit,
            is_truncated: false,
            freed_bytes: 0,
            charges: BatchedCharge::new(budget),
        }
    }

    pub(crate) fn extend(&mut self, items: impl IntoIterator<Item = T>) -> Result<(), Error> {
        items.into_iter().try_for_each(|item| {
            work_limit::spend(1);
            let bytes = self.insert(item);
            let reused = bytes.min(self.freed_bytes);
            self.freed_bytes -= reused;
            // Charging zero bytes still checks for cancellation.
            self.charges.charge((bytes - reused) as u64)?;
            if self.items.len().saturating_sub(self.limit) >= self.limit.max(MIN_SURPLUS) {
                self.truncate();
            }
            Ok(())
        })
    }

    /// No greater item can be among the first.
    pub(crate) fn last(&self) -> Option<&T> {
        self.items.get(self.limit.checked_sub(1)?).filter(|_| self.is_truncated)
    }

    /// Returns the bytes that the item adds: 0 if it is a duplicate or beyond the limit.
    fn insert(&mut self, item: T) -> usize {
        if self.limit == 0 || self.last().is_some_and(|last| item >= *last) {
            return 0;
        }
        let Some(hash) = self.hash_if_new(&item) else { return 0 };
        let bytes = item.bytes();
        self.index.insert_unique(hash, (hash, self.items.len()), |(hash, _)| *hash);
        self.items.push(item);
        bytes
    }

    #[inline]
    fn hash_if_new<K: Hash + Eq + ?Sized>(&mut self, key: &K) -> Option<u64>
    where
        T: Borrow<K>,
    {
        if self.items.get(self.expected).is_none_or(|item| item.borrow() != key) {
            let hash = self.hasher.hash_one(key);
            let found = self.index.find(hash, |(other, at)| *other == hash && self.items[*at].borrow() == key);
            let Some((_, at)) = found else { return Some(hash) };
            self.expected = *at;
        }
        self.expected += 1;
        None
    }

    fn truncate(&mut self) {
        self.items = T::sorted(std::mem::take(&mut self.items));
        self.freed_bytes += self.items.drain(self.limit..).map(|item| item.bytes()).sum::<usize>();
        self.is_truncated = true;
        self.index.clear();
        for (at, item) in self.items.iter().enumerate() {
            let hash = self.hasher.hash_one(item);
            self.index.insert_unique(hash, (hash, at), |(hash, _)| *hash);
        }
    }

    pub(crate) fn into_sorted(self) -> Vec<T> {
        drop(self.index);
        let mut items = T::sorted(self.items);
        items.truncate(self.limit);
        items
    }
}

impl LookupResults<'_, String> {
    pub(crate) fn contains(&mut self, text: &str) -> bool {
        self.hash_if_new(text).is_none()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::jobs::budget::NodeBudget;
    use metrolith_model::error::Kind;

    fn first_series(numbers: &[u32], limit: usize, max_bytes: u64) -> Result<Vec<Labels>, Error> {
        let budget = QueryBudget::new(NodeBudget::new(u64::MAX), max_bytes, Default::default());
        let mut results = LookupResults::new(limit, &budget);
        results.extend(numbers.iter().map(series))?;
        Ok(results.into_sorted())
    }

    fn series(number: &u32) -> Labels {
        Labels::from_pairs([("a", (number / 100).to_string()), ("b", (number % 100).to_string())])
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn the_results_are_the_first_of_a_sorted_set(
            numbers in prop::collection::vec(0u32..20_000, 0..30_000),
            limit in prop_oneof![0usize..3, 3usize..6000, Just(usize::MAX)],
        ) {
            let expected = numbers.iter().map(series).collect::<BTreeSet<_>>().into_iter().take(limit);
            prop_assert_eq!(first_series(&numbers, limit, u64::MAX).unwrap(), expected.collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_limit_bounds_the_charged_memory() {
        // Each series sorts before all earlier ones, so none is ruled out on arrival.
        let mut numbers: Vec<u32> = (0..40_000).collect();
        numbers.sort_by_cached_key(|number| std::cmp::Reverse(series(number)));
        assert_eq!(first_series(&numbers, 2, 1 << 20).unwrap(), [series(&0), series(&1)]);
        assert_eq!(first_series(&numbers, usize::MAX, 1 << 20).unwrap_err().kind, Kind::Limited);
    }
}
