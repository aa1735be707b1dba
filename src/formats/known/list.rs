//! The texts of series in the order of a body, and an index that finds them in any other order.
//!
//! *Not here:* what is remembered of a text, and for how long (`cache`, `scrape::scraper::cache`).

use std::hash::{BuildHasher, Hash};
use std::sync::LazyLock;

use foldhash::fast::RandomState;
use hashbrown::HashTable;

/// Texts of less than 4 GiB in all, each with a value.
#[derive(PartialEq, Eq, Hash)]
pub struct TextList<T> {
    /// A text starts where the previous one ends.
    entries: Vec<(u32, T)>,
    texts: Vec<u8>,
}

impl<T> Default for TextList<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> TextList<T> {
    pub const fn new() -> Self {
        Self { entries: Vec::new(), texts: Vec::new() }
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Without what the values own.
    pub fn bytes(&self) -> usize {
        size_of_val(&self.entries[..]) + self.texts.len()
    }

    /// The text at a position, or nothing beyond the last.
    #[inline]
    pub fn text(&self, at: usize) -> &[u8] {
        self.entries.get(at).map_or(&[], |(end, _)| &self.texts[self.start_of(at)..*end as usize])
    }

    #[inline]
    pub fn value(&self, at: usize) -> &T {
        &self.entries[at].1
    }

    #[inline]
    fn start_of(&self, at: usize) -> usize {
        at.checked_sub(1).map_or(0, |before| self.entries[before].0 as usize)
    }

    pub fn push(&mut self, text: &[u8], value: T) {
        self.texts.extend_from_slice(text);
        self.entries.push((self.texts.len() as u32, value));
    }

    /// Copies the first `count` texts.
    pub fn prefix(&self, count: usize) -> Self
    where
        T: Clone,
    {
        Self { entries: self.entries[..count].to_vec(), texts: self.texts[..self.start_of(count)].to_vec() }
    }

    pub fn shrink_to_fit(&mut self) {
        self.entries.shrink_to_fit();
        self.texts.shrink_to_fit();
    }
}

/// The hash of a text, and of whatever else decides its labels. It holds only within this process.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct TextHash(u32);

impl TextHash {
    #[inline]
    pub fn of(key: impl Hash) -> Self {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::default);
        Self(HASHER.hash_one(key) as u32)
    }

    /// The table uses both ends of a hash.
    fn widened(self) -> u64 {
        u64::from(self.0) << 32 | u64::from(self.0)
    }
}

/// The places of texts. It keeps their hashes, so that it grows without reading them.
pub struct TextIndex<P>(HashTable<(TextHash, P)>);

impl<P> Default for TextIndex<P> {
    fn default() -> Self {
        Self(HashTable::new())
    }
}

impl<P: Copy> TextIndex<P> {
    /// The most that a place takes: a table is at least 7/16 full, and has a control byte for each slot.
    pub(super) const PLACE_BYTES: usize = (size_of::<(TextHash, P)>() + 1) * 16 / 7;

    pub fn with_capacity(places: usize) -> Self {
        Self(HashTable::with_capacity(places))
    }

    /// Hashes collide, so `has_text` must compare the text at a place.
    #[inline]
    pub fn find(&self, hash: TextHash, mut has_text: impl FnMut(P) -> bool) -> Option<P> {
        self.0.find(hash.widened(), |(own, place)| *own == hash && has_text(*place)).map(|(_, place)| *place)
    }

    /// Adds the place of a text that [`Self::find`] does not find.
    pub fn insert(&mut self, hash: TextHash, place: P) {
        self.0.insert_unique(hash.widened(), (hash, place), |(hash, _)| hash.widened());
    }

    /// Removes the place that `is_meant`, if there is one.
    pub(super) fn remove(&mut self, hash: TextHash, is_meant: impl Fn(P) -> bool) {
        if let Ok(entry) = self.0.find_entry(hash.widened(), |(own, place)| *own == hash && is_meant(*place)) {
            entry.remove();
        }
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.0.shrink_to_fit(|(hash, _)| hash.widened());
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}
