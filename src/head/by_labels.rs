//! Looks up a series by label set, with one table entry per series and without reading the series itself.
//!
//! *Invariants:*
//! - Every series has one entry. Its *tag* is derived from the series hash: the stable hash of tenant and labels
//!   (`model::labels`).
//! - The fingerprint of a label set is a second hash, with a seed private to this process. [`SeriesLookup::find_all`]
//!   returns the wrong series only if tag and fingerprint collide: one chance in 2⁶⁴ for label sets crafted to have
//!   equal series hashes, and one in 2⁹⁶ otherwise.
//! - Replicated state does not depend on fingerprints: replicas compare labels ([`SeriesLookup::find_exact`]).
//! - The table uses linear probing: no vacant entry lies between an entry and its *home*, the position that its tag
//!   selects. At least a fifth of the entries are vacant.
//!
//! *Not here:* the labels (`index`, `arena`).
//!
//! Every written sample takes a look-up, in a table far larger than the processor's caches. A general hash table has two
//! dependent cache misses per look-up and does not reveal their addresses. This one has one, which can be prefetched.

use xxhash_rust::xxh3::{xxh3_64_with_secret, xxh3_64_with_seed};

use crate::model::prefetch;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LookupEntry {
    fingerprint: u64,
    tag: u32,
    id: u32,
}

/// No series has the highest id, because ids are below the head's next id.
const VACANT: LookupEntry = LookupEntry { fingerprint: 0, tag: 0, id: u32::MAX };

impl LookupEntry {
    fn is_vacant(&self) -> bool {
        self.id == VACANT.id
    }
}

/// Maps label sets to series, for all tenants of a head.
#[derive(Debug)]
pub(super) struct SeriesLookup {
    entries: Vec<LookupEntry>,
    len: usize,
    seed: u64,
    /// Derived from `seed` once; hashing a long label set with a seed would derive it every time.
    secret: [[u8; 8]; 24],
}

impl SeriesLookup {
    pub(super) fn new(seed: u64) -> Self {
        let secret = std::array::from_fn(|i| xxh3_64_with_seed(&[i as u8], seed).to_le_bytes());
        Self { entries: vec![VACANT], len: 0, seed, secret }
    }

    pub(super) fn seed(&self) -> u64 {
        self.seed
    }

    /// The second hash of a label set.
    #[inline]
    fn fingerprint(&self, tenant: u32, canonical: &str) -> u64 {
        // The multiplication spreads the small index of a tenant over all bits.
        let tenant = u64::from(tenant).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        xxh3_64_with_secret(canonical.as_bytes(), self.secret.as_flattened()) ^ tenant
    }

    /// The high bits of a series hash choose the shard, so they are nearly equal within a head. The private factor
    /// mixes in all others, and keeps clients from choosing neighbouring homes.
    #[inline]
    fn tag(&self, hash: u64) -> u32 {
        let product = u128::from(hash) * u128::from(u64::from_le_bytes(self.secret[0]) | 1);
        (((product >> 64) as u64 ^ product as u64) >> 32) as u32
    }

    #[inline]
    fn home(&self, tag: u32) -> usize {
        ((u64::from(tag) * self.entries.len() as u64) >> 32) as usize
    }

    #[inline]
    fn after(&self, position: usize) -> usize {
        if position + 1 == self.entries.len() { 0 } else { position + 1 }
    }

    /// The position of the first entry with this tag that satisfies `is_match`, or else of the next vacant entry.
    #[inline]
    fn probe(&self, tag: u32, is_match: impl Fn(&LookupEntry) -> bool) -> usize {
        let mut position = self.home(tag);
        loop {
            let entry = &self.entries[position];
            if entry.is_vacant() || (entry.tag == tag && is_match(entry)) {
                return position;
            }
            position = self.after(position);
        }
    }

    #[inline]
    fn find(&self, tag: u32, is_match: impl Fn(&LookupEntry) -> bool) -> Option<u32> {
        Some(&self.entries[self.probe(tag, is_match)]).filter(|entry| !entry.is_vacant()).map(|entry| entry.id)
    }

    /// The ids of a tenant's series, given their series hashes and canonical labels.
    pub(super) fn find_all<'a>(
        &self,
        tenant: u32,
        keys: impl Iterator<Item = (u64, &'a str)>,
    ) -> impl Iterator<Item = Option<u32>> {
        let start_lookup = |(hash, canonical)| {
            let tag = self.tag(hash);
            // Most entries are at their home or just after it.
            let home = self.home(tag);
            prefetch(&self.entries[home..self.entries.len().min(home + 3)]);
            (tag, self.fingerprint(tenant, canonical))
        };
        let started: Vec<(u32, u64)> = keys.map(start_lookup).collect();
        started.into_iter().map(|(tag, fingerprint)| self.find(tag, |entry| entry.fingerprint == fingerprint))
    }

    /// The id of the series with this hash that satisfies `is_match`.
    pub(super) fn find_exact(&self, hash: u64, is_match: impl Fn(u32) -> bool) -> Option<u32> {
        self.find(self.tag(hash), |entry| is_match(entry.id))
    }

    pub(super) fn insert(&mut self, (tenant, hash, canonical): (u32, u64, &str), id: u32) {
        self.len += 1;
        if 5 * self.len > 4 * self.entries.len() {
            self.resize();
        }
        self.place(LookupEntry { fingerprint: self.fingerprint(tenant, canonical), tag: self.tag(hash), id });
    }

    fn place(&mut self, entry: LookupEntry) {
        let position = self.probe(entry.tag, |_| false);
        self.entries[position] = entry;
    }

    pub(super) fn remove(&mut self, hash: u64, id: u32) {
        let mut gap = self.probe(self.tag(hash), |entry| entry.id == id);
        if self.entries[gap].is_vacant() {
            return;
        }
        // Close the gap with each later entry whose probe would stop at it.
        let (capacity, mut position) = (self.entries.len(), self.after(gap));
        while !self.entries[position].is_vacant() {
            let distance = |from: usize| if from <= position { position - from } else { position + capacity - from };
            if distance(self.home(self.entries[position].tag)) >= distance(gap) {
                self.entries[gap] = self.entries[position];
                gap = position;
            }
            position = self.after(position);
        }
        self.entries[gap] = VACANT;
        self.len -= 1;
    }

    /// Grows or shrinks the table so that a little more than half of it is used.
    pub(super) fn resize(&mut self) {
        let old = std::mem::replace(&mut self.entries, vec![VACANT; self.len * 7 / 4 + 4]);
        old.into_iter().filter(|entry| !entry.is_vacant()).for_each(|entry| self.place(entry));
    }

    pub(super) fn heap_bytes(&self) -> usize {
        size_of_val(&*self.entries)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn find(table: &SeriesLookup, tenant: u32, hash: u64, labels: &str) -> Option<u32> {
        table.find_all(tenant, [(hash, labels)].into_iter()).next().unwrap()
    }

    #[test]
    fn label_sets_with_equal_series_hashes_are_distinguished() {
        let mut table = SeriesLookup::new(7);
        table.insert((0, 42, "a"), 1);
        table.insert((0, 42, "b"), 2);
        assert_eq!(["a", "b", "c"].map(|l| find(&table, 0, 42, l)), [Some(1), Some(2), None]);
        assert_eq!(find(&table, 1, 42, "a"), None, "another tenant");
        assert_eq!(table.find_exact(42, |id| id == 2), Some(2));
        table.remove(42, 1);
        assert_eq!(["a", "b"].map(|l| find(&table, 0, 42, l)), [None, Some(2)]);
    }

    #[test]
    fn exactly_the_inserted_series_are_found_while_others_come_and_go() {
        // Small tables, in which probes wrap around often, and three series per hash.
        for (seed, series) in (0..40).zip([3, 10, 60].into_iter().cycle()) {
            let (mut table, mut present) = (SeriesLookup::new(seed), BTreeSet::new());
            let hash = |id: u32| xxh3_64_with_seed(&(id / 3).to_le_bytes(), seed);
            for step in 0..300u32 {
                let id = (xxh3_64_with_seed(&step.to_le_bytes(), !seed) % series) as u32;
                if present.insert(id) {
                    table.insert((0, hash(id), &id.to_string()), id);
                } else {
                    present.remove(&id);
                    table.remove(hash(id), id);
                    table.remove(hash(id), id);
                }
                if step % 100 == 99 {
                    table.resize();
                }
                let found = (0..series as u32).filter_map(|id| find(&table, 0, hash(id), &id.to_string()));
                assert_eq!(found.collect::<BTreeSet<_>>(), present, "seed {seed}, step {step}");
                assert_eq!(table.len, present.len());
            }
        }
    }
}
