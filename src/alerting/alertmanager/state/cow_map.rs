//! An ordered map whose clones share their entries, so that readers keep a snapshot while entries are applied.
//!
//! *Invariants:* a write copies at most one of 256 chunks, and only while a clone shares it. No chunk is empty.

use std::collections::BTreeMap;
use std::sync::Arc;

/// A hash or a random number.
pub trait Key: Ord + Copy {
    /// The most significant byte.
    fn chunk(&self) -> u8;
}

impl Key for u64 {
    fn chunk(&self) -> u8 {
        self.to_be_bytes()[0]
    }
}

impl Key for uuid::Uuid {
    fn chunk(&self) -> u8 {
        self.as_bytes()[0]
    }
}

#[derive(Debug, Clone, PartialEq)]
pub struct CowMap<K, V> {
    chunks: BTreeMap<u8, Arc<BTreeMap<K, V>>>,
    len: usize,
}

impl<K, V> Default for CowMap<K, V> {
    fn default() -> Self {
        Self { chunks: BTreeMap::new(), len: 0 }
    }
}

impl<K: Key, V: Clone> CowMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn get(&self, key: &K) -> Option<&V> {
        self.chunks.get(&key.chunk())?.get(key)
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.chunks.values().flat_map(|chunk| chunk.iter())
    }

    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let old = Arc::make_mut(self.chunks.entry(key.chunk()).or_default()).insert(key, value);
        self.len += usize::from(old.is_none());
        old
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let chunk = self.chunks.get_mut(&key.chunk())?;
        let old = Arc::make_mut(chunk).remove(key)?;
        if chunk.is_empty() {
            self.chunks.remove(&key.chunk());
        }
        self.len -= 1;
        Some(old)
    }
}
