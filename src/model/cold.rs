//! Sorting and collecting that compile to little code, for collections that are small or seldom built.
//!
//! The standard library compiles a whole sort for each call of `sort_by`, and for each `collect` into a B-tree. That is
//! fast at run time, but hundreds of copies take minutes to build.
//!
//! *Invariants:* the results equal those of the standard library's stable sorts and of `collect`.
//!
//! *Not here:* hot loops and large trees, which use the standard library. Its bulk load also packs a tree more densely.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

/// Like `FromIterator`, but inserts the items one by one.
pub trait Tree<T> {
    fn of(items: impl IntoIterator<Item = T>) -> Self;
}

impl<T: Ord> Tree<T> for BTreeSet<T> {
    fn of(items: impl IntoIterator<Item = T>) -> Self {
        let mut set = Self::new();
        set.extend(items);
        set
    }
}

impl<K: Ord, V> Tree<(K, V)> for BTreeMap<K, V> {
    fn of(items: impl IntoIterator<Item = (K, V)>) -> Self {
        let mut map = Self::new();
        map.extend(items);
        map
    }
}

impl<T, E, C: Tree<T>> Tree<Result<T, E>> for Result<C, E> {
    fn of(items: impl IntoIterator<Item = Result<T, E>>) -> Self {
        let mut failure = None;
        let tree = C::of(items.into_iter().map_while(|item| item.map_err(|e| failure = Some(e)).ok()));
        failure.map_or(Ok(tree), Err)
    }
}

pub trait CollectTree: Iterator + Sized {
    /// Like `collect`, for a [`Tree`].
    fn collect_tree<C: Tree<Self::Item>>(self) -> C {
        C::of(self)
    }
}

impl<I: Iterator> CollectTree for I {}

/// Stable sorts that share one copy of the algorithm. They allocate, and each comparison is an indirect call.
pub trait ColdSort<T> {
    fn cold_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    fn cold_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.cold_sort_by(|a, b| key(a).cmp(&key(b)));
    }

    fn cold_sort(&mut self)
    where
        T: Ord,
    {
        self.cold_sort_by(T::cmp);
    }
}

impl<T> ColdSort<T> for [T] {
    fn cold_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let swaps = sorting_swaps(self.len(), &mut |a, b| compare(&self[a], &self[b]));
        for (a, b) in swaps {
            self.swap(a, b);
        }
    }
}

/// The swaps that sort `len` items, which `compare` knows by their positions.
fn sorting_swaps(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<(usize, usize)> {
    let mut sources = Vec::from_iter(0..len);
    sources.sort_by(|a, b| compare(*a, *b));
    let mut swaps = Vec::new();
    // Follows each cycle of the permutation. A position that holds its item becomes its own source.
    for start in 0..len {
        let mut at = start;
        loop {
            let source = std::mem::replace(&mut sources[at], at);
            if source == start {
                break;
            }
            swaps.push((at, source));
            at = source;
        }
    }
    swaps
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn results_equal_those_of_the_standard_library(pairs: Vec<(u8, u16)>) {
            let (mut cold, mut expected) = (pairs.clone(), pairs.clone());
            cold.cold_sort_by_key(|(key, _)| key % 8);
            expected.sort_by_key(|(key, _)| key % 8);
            prop_assert_eq!(cold, expected);
            prop_assert_eq!(BTreeMap::of(pairs.clone()), BTreeMap::from_iter(pairs.clone()));
            prop_assert_eq!(BTreeSet::of(pairs.clone()), BTreeSet::from_iter(pairs));
        }
    }

    #[test]
    fn collecting_ends_at_the_first_error() {
        let mut items = [Ok(1), Err("first"), Err("second"), Ok(2)].into_iter();
        assert_eq!(items.by_ref().collect_tree::<Result<BTreeSet<u8>, _>>(), Err("first"));
        assert_eq!(items.len(), 2);
    }
}
