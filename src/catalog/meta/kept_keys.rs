//! The set of keys that a shard keeps at a split.
//!
//! Each written row asks whether its key is kept, and the set is rarely in the processor's cache. Unlike a hash set,
//! this one can be prefetched.
//!
//! *Invariants:* the keys ascend strictly. Keys that crowd together cost at worst a binary search.
//!
//! *Not here:* which keys are kept, and their encoding (`split`).

use metrolith_model::{ShardKey, prefetch};

/// Keys are hashes, so equal ranges of keys have about so many each: half a cache line.
const KEYS_PER_RANGE: usize = 8;

#[derive(Clone, PartialEq, Eq, Default)]
pub struct KeptKeys {
    keys: Vec<ShardKey>,
    /// For each range of keys up to the last key's, the number of keys before it.
    starts: Vec<u32>,
    /// A key's range is its distance from the first key, shifted by this.
    shift: u32,
}

impl KeptKeys {
    pub fn as_slice(&self) -> &[ShardKey] {
        &self.keys
    }

    #[inline]
    pub fn contains(&self, key: ShardKey) -> bool {
        self.neighbours(key).is_some_and(|keys| keys.binary_search(&key).is_ok())
    }

    /// Prepares for [`Self::contains`].
    #[inline]
    pub fn prefetch(&self, key: ShardKey) {
        if let Some([first, .., last]) = self.neighbours(key) {
            prefetch(first);
            prefetch(last);
        }
    }

    /// The keys in the range of `key`.
    #[inline]
    fn neighbours(&self, key: ShardKey) -> Option<&[ShardKey]> {
        let range = (key.0.checked_sub(self.keys.first()?.0)? >> self.shift) as usize;
        let [start, end] = *self.starts.get(range..)?.first_chunk()?;
        self.keys.get(start as usize..end as usize)
    }
}

impl FromIterator<ShardKey> for KeptKeys {
    fn from_iter<I: IntoIterator<Item = ShardKey>>(keys: I) -> Self {
        let mut keys = Vec::from_iter(keys);
        keys.sort_unstable();
        keys.dedup();
        keys.shrink_to_fit();
        let (Some(first), Some(last)) = (keys.first(), keys.last()) else { return Self::default() };
        let span = last.0 - first.0;
        let shift = (span / keys.len().div_ceil(KEYS_PER_RANGE) as u32).max(1).ilog2();
        let keys_before = |range| keys.partition_point(|key| (key.0 - first.0) >> shift < range) as u32;
        let starts = (0..=span >> shift).map(keys_before).chain([keys.len() as u32]).collect();
        Self { keys, starts, shift }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn has_exactly_its_keys_however_they_are_spread(
            keys in proptest::collection::vec(prop_oneof![any::<u32>(), 0..40u32, Just(u32::MAX)], 0..100),
            (shift, offset) in (0..32u32, prop_oneof![Just(0), any::<u32>()]),
        ) {
            let keys = Vec::from_iter(keys.iter().map(|key| (key >> shift).saturating_add(offset)));
            let kept = KeptKeys::from_iter(keys.iter().copied().map(ShardKey));
            prop_assert!(kept.starts.len() <= keys.len() / 4 + 4);
            let nearby = keys.iter().flat_map(|key| [key.wrapping_sub(1), *key, key.wrapping_add(1)]);
            for key in nearby.chain([0, u32::MAX]) {
                prop_assert_eq!(kept.contains(ShardKey(key)), keys.contains(&key));
            }
        }
    }
}
