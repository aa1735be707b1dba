//! Looks up a series by label set, without reading the series itself.
//!
//! *Terms:*
//! - *fingerprint*: a second hash of a label set, beside the stable series hash, with a seed private to this process.
//! - *tag*: 32 bits derived from the series hash.
//! - *record*: the fingerprint, tag and id of one series. Records are kept in order of creation.
//!
//! *Flow:* senders repeat their series in the same order, so a look-up first tries the records after the previous
//! match. Only then does it use the hash table, which is far larger than the processor's caches.
//!
//! *Invariants:*
//! - [`SeriesLookup::find_all`] returns the wrong series only if tag and fingerprint collide: one chance in 2⁶⁴ for
//!   label sets crafted to have equal series hashes, and one in 2⁹⁶ otherwise.
//! - Replicated state does not depend on fingerprints: replicas compare labels ([`SeriesLookup::find_exact`]).
//! - Every record has an entry in the table, also after its series is removed. The table uses linear probing, and at
//!   least a fifth of it is vacant.
//!
//! *Not here:* the labels (`index`, `arena`).

use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::LazyLock;

use foldhash::SharedSeed;
use foldhash::fast::FoldHasher;

use metrolith_model::prefetch;

/// The number of records after a match that are tried first. A sender may skip series that have no new sample.
const GUESSES: usize = 4;

/// How many keys ahead the table is prefetched, once a guess has failed.
const PREFETCH_DISTANCE: usize = 4;

/// Marks a removed record and a vacant entry. Series ids are below the head's next id, so none has this value.
const NONE: u32 = u32::MAX;

/// Nothing observable depends on this seed, so it does not come from the simulation's random numbers.
static FINGERPRINT_SEED: LazyLock<SharedSeed> = LazyLock::new(|| SharedSeed::from_u64(RandomState::new().hash_one(0)));

/// The hashes by which any head of this process finds a label set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SeriesKey {
    hash: u64,
    fingerprint: u64,
}

impl SeriesKey {
    /// `hash` is the series hash of tenant and labels.
    #[inline]
    pub fn new(hash: u64, canonical: &str) -> Self {
        let mut hasher = FoldHasher::with_seed(canonical.len() as u64, &FINGERPRINT_SEED);
        hasher.write(canonical.as_bytes());
        Self { hash, fingerprint: hasher.finish() }
    }
}

#[derive(Debug, Clone, Copy)]
struct SeriesRecord {
    fingerprint: u64,
    tag: u32,
    id: u32,
}

#[derive(Debug, Clone, Copy)]
struct TableEntry {
    tag: u32,
    /// Index into the records.
    record: u32,
}

const VACANT: TableEntry = TableEntry { tag: 0, record: NONE };

/// Maps label sets to series, for all tenants of a head.
#[derive(Debug)]
pub(super) struct SeriesLookup {
    records: Vec<SeriesRecord>,
    /// Number of records of removed series.
    removed: usize,
    table: Vec<TableEntry>,
    seed: u64,
}

impl SeriesLookup {
    pub(super) fn new(seed: u64) -> Self {
        Self { records: Vec::new(), removed: 0, table: vec![VACANT], seed }
    }

    pub(super) fn seed(&self) -> u64 {
        self.seed
    }

    /// The high bits of a series hash choose the shard, so they are nearly equal within a head. The tag mixes in all
    /// others, and the seed keeps clients from choosing neighbouring entries.
    #[inline]
    fn tag(&self, hash: u64) -> u32 {
        let product = u128::from(hash ^ self.seed) * u128::from(GOLDEN_RATIO);
        (((product >> 64) as u64 ^ product as u64) >> 32) as u32
    }

    /// The entry at which the search for a tag begins.
    #[inline]
    fn home(&self, tag: u32) -> usize {
        ((u64::from(tag) * self.table.len() as u64) >> 32) as usize
    }

    /// The position of the first entry that satisfies `is_match`, from the home of `tag` on, or else of a vacant one.
    #[inline]
    fn probe(&self, tag: u32, is_match: impl Fn(TableEntry) -> bool) -> usize {
        let mut position = self.home(tag);
        while self.table[position].record != NONE && !is_match(self.table[position]) {
            position = if position + 1 == self.table.len() { 0 } else { position + 1 };
        }
        position
    }

    /// The index of the record of an existing series that has this tag and satisfies `is_match`.
    #[inline]
    fn find(&self, tag: u32, is_match: impl Fn(&SeriesRecord) -> bool) -> Option<usize> {
        let is_wanted = |record: &SeriesRecord| record.id != NONE && is_match(record);
        let position = self.probe(tag, |entry| entry.tag == tag && is_wanted(&self.records[entry.record as usize]));
        Some(self.table[position].record).filter(|record| *record != NONE).map(|record| record as usize)
    }

    /// The ids of a tenant's series, in the order of `keys`.
    pub(super) fn find_all(&self, tenant: u32, keys: &[SeriesKey]) -> impl Iterator<Item = Option<u32>> {
        let mut next = 0;
        keys.iter().enumerate().map(move |(at, key)| {
            let (tag, fingerprint) = (self.tag(key.hash), fingerprint_in(tenant, key));
            let is_match = |r: &SeriesRecord| r.fingerprint == fingerprint && r.tag == tag && r.id != NONE;
            let guessed = self.records[next..].iter().take(GUESSES).position(is_match).map(|skipped| next + skipped);
            let record = guessed.or_else(|| {
                keys.get(at + PREFETCH_DISTANCE)
                    .inspect(|later| prefetch(&self.table[self.home(self.tag(later.hash))]));
                self.find(tag, is_match)
            })?;
            next = record + 1;
            Some(self.records[record].id)
        })
    }

    /// The id of the series with this hash that satisfies `is_match`.
    pub(super) fn find_exact(&self, hash: u64, is_match: impl Fn(u32) -> bool) -> Option<u32> {
        self.find(self.tag(hash), |record| is_match(record.id)).map(|record| self.records[record].id)
    }

    pub(super) fn insert(&mut self, tenant: u32, key: &SeriesKey, id: u32) {
        if self.records.len() == self.records.capacity() {
            // Doubling would waste too much memory.
            self.records.reserve_exact(self.records.len() / 8 + 4);
        }
        self.records.push(SeriesRecord { fingerprint: fingerprint_in(tenant, key), tag: self.tag(key.hash), id });
        if 5 * self.records.len() > 4 * self.table.len() {
            self.rebuild();
        } else {
            self.add_entry(self.records.len() - 1);
        }
    }

    fn add_entry(&mut self, record: usize) {
        let tag = self.records[record].tag;
        let position = self.probe(tag, |_| false);
        self.table[position] = TableEntry { tag, record: record as u32 };
    }

    pub(super) fn remove(&mut self, hash: u64, id: u32) {
        if let Some(record) = self.find(self.tag(hash), |record| record.id == id) {
            self.records[record].id = NONE;
            self.removed += 1;
        }
    }

    /// Drops the records of removed series, if they are more than a quarter.
    pub(super) fn shrink(&mut self) {
        if 4 * self.removed > self.records.len() {
            self.rebuild();
            self.records.shrink_to_fit();
        }
    }

    /// Drops the records of removed series, and builds a table that is about half full.
    fn rebuild(&mut self) {
        self.records.retain(|record| record.id != NONE);
        // A tenant's shards grow alike. With equal tables they would all rebuild at once, and a write would wait for all.
        let stagger = self.records.len() * (self.seed % 64) as usize / 256;
        (self.removed, self.table) = (0, vec![VACANT; 2 * self.records.len() + 4 - stagger]);
        (0..self.records.len()).for_each(|record| self.add_entry(record));
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.records.capacity() * size_of::<SeriesRecord>() + size_of_val(&*self.table)
    }
}

/// 2⁶⁴ divided by the golden ratio. Multiplying by it spreads a number over all bits.
pub(super) const GOLDEN_RATIO: u64 = 0x9E37_79B9_7F4A_7C15;

/// The fingerprint of a label set of the tenant with this index.
#[inline]
fn fingerprint_in(tenant: u32, key: &SeriesKey) -> u64 {
    key.fingerprint ^ u64::from(tenant).wrapping_mul(GOLDEN_RATIO)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use xxhash_rust::xxh3::xxh3_64_with_seed;

    use super::*;

    #[test]
    fn label_sets_with_equal_series_hashes_are_distinguished() {
        let (mut table, keys) = (SeriesLookup::new(7), ["a", "b", "c"].map(|labels| SeriesKey::new(42, labels)));
        table.insert(0, &keys[0], 1);
        table.insert(0, &keys[1], 2);
        let find = |table: &SeriesLookup, tenant| table.find_all(tenant, &keys).collect::<Vec<_>>();
        assert_eq!(find(&table, 0), [Some(1), Some(2), None]);
        assert_eq!(find(&table, 1), [None; 3], "another tenant");
        assert_eq!(table.find_exact(42, |id| id == 2), Some(2));
        table.remove(42, 1);
        assert_eq!(find(&table, 0), [None, Some(2), None]);
    }

    #[test]
    fn heads_that_grow_alike_rebuild_their_tables_at_different_sizes() {
        let [first, second] = [7, 40].map(|seed| {
            let mut table = SeriesLookup::new(seed);
            let mut rebuilds = |id: &u32| {
                let before = table.table.len();
                table.insert(0, &SeriesKey::new((*id).into(), ""), *id);
                table.table.len() > before
            };
            Vec::from_iter((0..20_000).filter(&mut rebuilds).filter(|id| *id > 1000))
        });
        assert!(!first.is_empty() && first.iter().all(|size| !second.contains(size)), "{first:?} {second:?}");
    }

    #[test]
    fn exactly_the_existing_series_are_found_in_any_order_while_others_come_and_go() {
        // Small tables, in which probes wrap around often, and three series per hash.
        for (seed, count) in (0..30).zip([3, 10, 60].into_iter().cycle()) {
            let random = |n: u32| xxh3_64_with_seed(&n.to_le_bytes(), seed);
            let key = |series: u32| SeriesKey::new(random(series / 3), &series.to_string());
            let (mut table, mut ids) = (SeriesLookup::new(seed), BTreeMap::new());
            for step in 0..300 {
                let series = (random(!step) % u64::from(count)) as u32;
                if let Some(id) = ids.remove(&series) {
                    table.remove(key(series).hash, id);
                    table.shrink();
                } else {
                    table.insert(0, &key(series), step);
                    ids.insert(series, step);
                }
                let mut in_creation_order: Vec<u32> = (0..count).collect();
                in_creation_order.sort_by_key(|series| ids.get(series));
                for order in [(0..count).collect(), in_creation_order] {
                    let keys: Vec<SeriesKey> = order.iter().map(|series| key(*series)).collect();
                    let expected = order.iter().map(|series| ids.get(series).copied());
                    assert!(table.find_all(0, &keys).eq(expected), "seed {seed}, step {step}");
                }
            }
        }
    }
}
