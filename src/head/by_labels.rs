//! Looks up a series by label set, with one table entry per series and without reading the series itself.
//!
//! *Invariants:*
//! - Every series has one entry, keyed by its series hash: the stable hash of tenant and labels (`model::labels`).
//! - The fingerprint of a label set is a second hash, with a seed private to this process. [`SeriesLookup::find`]
//!   returns the wrong series only if both hashes collide: one chance in 2⁶⁴ for label sets crafted to have equal
//!   series hashes, and one in 2¹²⁸ otherwise.
//! - Replicated state does not depend on fingerprints: replicas compare labels ([`SeriesLookup::find_exact`]).
//!
//! *Not here:* the labels (`index`, `arena`).

use hashbrown::HashTable;
use xxhash_rust::xxh3::{xxh3_64_with_secret, xxh3_64_with_seed};

#[derive(Debug)]
struct LookupEntry {
    fingerprint: u64,
    id: u32,
    /// The position of the series in the slab, the head's array of series.
    slot: u32,
}

/// The hash under which the table files a series. The table tells neighbouring entries apart by the top seven bits,
/// but those of a series hash choose the shard, so they are nearly equal within a head.
#[inline]
fn table_hash(series_hash: u64) -> u64 {
    series_hash.rotate_right(8)
}

/// Maps label sets to series, for all tenants of a head.
#[derive(Debug)]
pub(super) struct SeriesLookup {
    table: HashTable<LookupEntry>,
    seed: u64,
    /// Derived from `seed` once; hashing a long label set with a seed would derive it every time.
    secret: [[u8; 8]; 24],
}

impl SeriesLookup {
    pub(super) fn new(seed: u64) -> Self {
        let secret = std::array::from_fn(|i| xxh3_64_with_seed(&[i as u8], seed).to_le_bytes());
        Self { table: HashTable::new(), seed, secret }
    }

    pub(super) fn seed(&self) -> u64 {
        self.seed
    }

    /// The second hash of a label set.
    #[inline]
    pub(super) fn fingerprint(&self, tenant: u32, canonical: &str) -> u64 {
        // The multiplication spreads the small index of a tenant over all bits.
        let tenant = u64::from(tenant).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        xxh3_64_with_secret(canonical.as_bytes(), self.secret.as_flattened()) ^ tenant
    }

    /// Id of the series with this series hash and this fingerprint.
    #[inline]
    pub(super) fn find(&self, hash: u64, fingerprint: u64) -> Option<u32> {
        self.table.find(table_hash(hash), |e| e.fingerprint == fingerprint).map(|e| e.id)
    }

    /// Like [`SeriesLookup::find`], for many pairs of series hash and fingerprint.
    ///
    /// The table is far larger than the CPU caches, and a lookup has two dependent misses: its tags, then its entry.
    /// With a short loop for each, the misses of many lookups overlap.
    pub(super) fn find_all(&self, keys: Vec<(u64, u64)>) -> Vec<Option<u32>> {
        let candidates: Vec<_> = keys.iter().map(|(hash, _)| self.table.iter_hash(table_hash(*hash)).next()).collect();
        let verify = |(candidate, (hash, fingerprint)): (Option<&LookupEntry>, (u64, u64))| match candidate? {
            entry if entry.fingerprint == fingerprint => Some(entry.id),
            _ => self.find(hash, fingerprint),
        };
        candidates.into_iter().zip(keys).map(verify).collect()
    }

    /// Id of the series with this hash whose slot (its position in the slab) satisfies `is_match`.
    pub(super) fn find_exact(&self, hash: u64, is_match: impl Fn(u32) -> bool) -> Option<u32> {
        self.table.find(table_hash(hash), |e| is_match(e.slot)).map(|e| e.id)
    }

    /// Adds a series. `hash_of` returns the series hash of a slot.
    pub(super) fn insert(
        &mut self,
        (tenant, hash, canonical): (u32, u64, &str),
        (id, slot): (u32, u32),
        hash_of: impl Fn(u32) -> u64,
    ) {
        let fingerprint = self.fingerprint(tenant, canonical);
        self.table
            .insert_unique(table_hash(hash), LookupEntry { fingerprint, id, slot }, |e| table_hash(hash_of(e.slot)));
    }

    pub(super) fn remove(&mut self, hash: u64, id: u32) {
        if let Ok(entry) = self.table.find_entry(table_hash(hash), |e| e.id == id) {
            entry.remove();
        }
    }

    /// Updates the slot of every series and releases spare capacity.
    pub(super) fn move_slots(&mut self, slot_of: impl Fn(u32) -> Option<u32>, hash_of: impl Fn(u32) -> u64) {
        for entry in self.table.iter_mut() {
            entry.slot = slot_of(entry.id).unwrap_or(entry.slot);
        }
        self.table.shrink_to_fit(|entry| table_hash(hash_of(entry.slot)));
    }

    pub(super) fn heap_bytes(&self) -> usize {
        // Each hash bucket holds an entry and one control byte; the capacity is 7/8 of the buckets.
        self.table.capacity() * 8 / 7 * (size_of::<LookupEntry>() + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_sets_with_equal_series_hashes_are_distinguished() {
        let mut table = SeriesLookup::new(7);
        table.insert((0, 42, "a"), (1, 0), |_| 42);
        table.insert((0, 42, "b"), (2, 1), |_| 42);
        let find = |table: &SeriesLookup, labels| table.find(42, table.fingerprint(0, labels));
        assert_eq!(["a", "b", "c"].map(|l| find(&table, l)), [Some(1), Some(2), None]);
        assert_eq!(table.find(42, table.fingerprint(1, "a")), None, "another tenant");
        assert_eq!(table.find_exact(42, |slot| slot == 1), Some(2));
        table.remove(42, 1);
        assert_eq!(["a", "b"].map(|l| find(&table, l)), [None, Some(2)]);
    }
}
