//! An LRU cache with a capacity in bytes.
//!
//! *Invariants:* the total size of the entries, including keys and map overhead, never exceeds the capacity.
//!
//! *Not here:* locking, the contents of entries.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::sync::Arc;

/// Overhead per entry: its space in both maps, assuming that they are half full.
pub const ENTRY_BYTES: usize = 256;

#[derive(Debug)]
pub struct Lru<K, V> {
    capacity: usize,
    bytes: usize,
    /// Logical clock, incremented on every use.
    clock: u64,
    /// The clock at the last [`Lru::release_unused`].
    released_at: u64,
    entries: HashMap<Arc<K>, LruEntry<V>>,
    /// Keys ordered by last use.
    last_use: BTreeMap<u64, Arc<K>>,
}

#[derive(Debug)]
struct LruEntry<V> {
    value: V,
    bytes: usize,
    last_use: u64,
}

impl<K: Hash + Eq, V: Clone> Lru<K, V> {
    /// Creates an empty cache of `capacity` bytes.
    pub fn new(capacity: usize) -> Self {
        Self { capacity, bytes: 0, clock: 0, released_at: 0, entries: HashMap::new(), last_use: BTreeMap::new() }
    }

    /// Bytes of all entries.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Maximum total size in bytes.
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Returns the value of `key` and marks it as most recently used.
    pub fn get(&mut self, key: &K) -> Option<V> {
        let (key, entry) = self.entries.get_key_value(key)?;
        let (key, last, value) = (Arc::clone(key), entry.last_use, entry.value.clone());
        self.last_use.remove(&last);
        self.touch(key);
        Some(value)
    }

    fn touch(&mut self, key: Arc<K>) {
        self.clock += 1;
        if let Some(entry) = self.entries.get_mut(&key) {
            entry.last_use = self.clock;
        }
        self.last_use.insert(self.clock, key);
    }

    /// Inserts or replaces an entry of size `bytes`. Returns the removed values, for the caller to drop outside its
    /// lock, and the number of evictions. The replaced value comes first, then the evicted ones, least recently used
    /// first.
    pub fn insert(&mut self, key: K, value: V, bytes: usize) -> (Vec<V>, u64) {
        let mut removed: Vec<V> = self.remove(&key).into_iter().collect();
        let bytes = bytes + ENTRY_BYTES;
        if bytes > self.capacity {
            return (removed, 0);
        }
        let mut evicted = 0;
        while self.bytes + bytes > self.capacity {
            let Some((_, oldest)) = self.last_use.first_key_value() else { break };
            let oldest = Arc::clone(oldest);
            removed.extend(self.remove(&oldest));
            evicted += 1;
        }
        let key = Arc::new(key);
        self.bytes += bytes;
        self.entries.insert(Arc::clone(&key), LruEntry { value, bytes, last_use: 0 });
        self.touch(key);
        (removed, evicted)
    }

    /// Removes and returns the values that were not used since the last call.
    pub(crate) fn release_unused(&mut self) -> Vec<V> {
        let since = std::mem::replace(&mut self.released_at, self.clock);
        let unused = Vec::from_iter(self.last_use.range(..=since).map(|(_, key)| Arc::clone(key)));
        unused.iter().filter_map(|key| self.remove(key)).collect()
    }

    fn remove(&mut self, key: &K) -> Option<V> {
        let entry = self.entries.remove(key)?;
        self.last_use.remove(&entry.last_use);
        self.bytes -= entry.bytes;
        Some(entry.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_entry_is_evicted_first() {
        let mut lru = Lru::new(3 * (ENTRY_BYTES + 10));
        for (key, value) in [("a", 1), ("b", 2), ("c", 3)] {
            assert_eq!(lru.insert(key, value, 10), (vec![], 0));
        }
        assert_eq!(lru.get(&"a"), Some(1));
        assert_eq!(lru.insert("d", 4, 10), (vec![2], 1));
        assert_eq!((lru.get(&"b"), lru.get(&"a"), lru.get(&"c")), (None, Some(1), Some(3)));
        assert_eq!(lru.insert("e", 5, 10 + 10 + ENTRY_BYTES), (vec![4, 1], 2));
        assert_eq!(lru.bytes(), lru.capacity());
    }

    #[test]
    fn insert_replaces_an_existing_entry() {
        let mut lru = Lru::new(1000);
        lru.insert("a", 1, 10);
        assert_eq!(lru.insert("a", 2, 20), (vec![1], 0));
        assert_eq!((lru.get(&"a"), lru.bytes()), (Some(2), ENTRY_BYTES + 20));
        assert_eq!(lru.insert("a", 3, 1001), (vec![2], 0), "the stale value is removed");
        assert_eq!((lru.get(&"a"), lru.bytes(), lru.last_use.len()), (None, 0, 0));
    }

    #[test]
    fn entries_that_were_not_used_since_the_last_release_are_released() {
        let mut cache = Lru::new(1 << 20);
        (0..3).for_each(|n| drop(cache.insert(n, n, 0)));
        assert!(cache.release_unused().is_empty());
        cache.get(&1);
        assert_eq!((cache.release_unused(), cache.bytes()), (vec![0, 2], ENTRY_BYTES));
    }
}
