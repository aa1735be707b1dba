//! One tenant's inverted index: interned (name, value) pairs and their postings.
//!
//! *Terms:* a pair's *postings* are the ids of the series that have it. A *label list* is the pair ids of one series,
//! in order of name. The *canonical form* is the encoding of a label set as one string.
//!
//! *Invariants:* a pair exists as long as some series has it; its id may be reused afterwards. Names are not removed.
//!
//! *Not here:* evaluating matchers (`matching`), label lists of series (`arena`).

use std::ops::Range;

use hashbrown::HashTable;
use roaring::RoaringBitmap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::by_labels::GOLDEN_RATIO;
use super::postings::{Postings, push_id};
use super::reader::ITEMS_PER_SLICE;
use metrolith_model::labels::{LabelIter, push_canonical};
use metrolith_model::{METRIC_NAME, prefetch};

/// A label name and the pairs that have it.
#[derive(Debug)]
pub(super) struct InternedName {
    pub(super) text: Box<str>,
    pub(super) pairs: Vec<u32>,
    /// The first bytes of each pair's value, side by side: a scan of them does not wait for memory.
    initials: Vec<u64>,
    /// The series that have the label.
    pub(super) series: Postings,
    /// Includes every metric that has had the label.
    pub(super) metrics: MetricSet,
}

/// A Bloom filter of metric names, with one bit for each.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct MetricSet([u64; 8]);

/// The word and the bit of a metric in a [`MetricSet`].
#[derive(Clone, Copy)]
pub(super) struct MetricBit(usize, u64);

impl MetricBit {
    pub(super) fn of(metric: &str) -> Self {
        let hash = name_hash(metric);
        Self((hash / 64 % 8) as usize, 1 << (hash % 64))
    }
}

impl MetricSet {
    fn insert(&mut self, MetricBit(word, bit): MetricBit) {
        self.0[word] |= bit;
    }

    pub(super) fn may_have(&self, MetricBit(word, bit): MetricBit) -> bool {
        self.0[word] & bit != 0
    }
}

impl InternedName {
    /// The first of `places` in `pairs` whose value may begin with `prefix`.
    pub(super) fn find_prefix(&self, prefix: &str, places: Range<usize>) -> Option<usize> {
        let (wanted, mask) = (initials(prefix), !u64::MAX.unbounded_shl(8 * prefix.len().min(8) as u32));
        self.initials[places.clone()].iter().position(|found| found & mask == wanted).map(|at| places.start + at)
    }
}

fn initials(text: &str) -> u64 {
    text.bytes().take(8).rev().fold(0, |word, byte| word << 8 | u64::from(byte))
}

/// A label value under its name.
#[derive(Debug)]
pub(super) struct InternedPair {
    pub(super) value: Box<str>,
    pub(super) postings: Postings,
    pub(super) name: u32,
    /// Index of this pair in [`InternedName::pairs`].
    at: u32,
}

#[derive(Debug, Default)]
pub(super) struct InvertedIndex {
    names: Vec<InternedName>,
    by_name: HashTable<u32>,
    pairs: Vec<InternedPair>,
    /// Ids of removed pairs, for reuse.
    free: Vec<u32>,
    /// Ids with their [`pair_hash`], so that the table grows without a cache miss for each pair.
    by_pair: HashTable<(u32, u32)>,
    /// All series of the tenant.
    pub(super) all: RoaringBitmap,
    /// Heap bytes of strings and postings (the latter estimated).
    bytes: usize,
}

/// Series that leave an index together.
#[derive(Clone, Default)]
pub(super) struct Removal {
    ids: Vec<u32>,
    /// By pair id, how many of them have the pair.
    series_of_pairs: Vec<u32>,
}

impl Removal {
    pub(super) fn add(&mut self, index: &InvertedIndex, id: u32, list: &[u32]) {
        if self.ids.is_empty() {
            self.series_of_pairs = vec![0; index.pair_ids()];
        }
        self.ids.push(id);
        list.iter().for_each(|pair| self.series_of_pairs[*pair as usize] += 1);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }
}

fn pair_hash(name: u32, value: &str) -> u32 {
    xxh3_64_with_seed(value.as_bytes(), u64::from(name)) as u32
}

/// A hash table uses both the lowest and the highest bits of a hash.
fn widen(hash: u32) -> u64 {
    u64::from(hash).wrapping_mul(GOLDEN_RATIO)
}

fn name_hash(name: &str) -> u64 {
    xxh3_64_with_seed(name.as_bytes(), 0)
}

/// Allocated size of a short string.
fn text_bytes(len: usize) -> usize {
    len.next_multiple_of(if len <= 128 { 16 } else { 64 })
}

impl InvertedIndex {
    #[inline]
    pub(super) fn name(&self, name: &str) -> Option<&InternedName> {
        self.name_id(name).map(|id| &self.names[id as usize])
    }

    fn name_id(&self, name: &str) -> Option<u32> {
        self.by_name.find(name_hash(name), |id| *self.names[*id as usize].text == *name).copied()
    }

    /// Up to `max` names from index `start`, including names that no series uses any more.
    #[inline]
    pub(super) fn names_from(&self, start: usize, max: usize) -> &[InternedName] {
        let rest = self.names.get(start..).unwrap_or_default();
        &rest[..max.min(rest.len())]
    }

    pub(super) fn name_text(&self, id: u32) -> &str {
        &self.names[id as usize].text
    }

    /// One more than the highest pair id.
    pub(super) fn pair_ids(&self) -> usize {
        self.pairs.len()
    }

    pub(super) fn pair(&self, id: u32) -> &InternedPair {
        &self.pairs[id as usize]
    }

    /// Requests the memory of the pairs that a slice of a scan of `ids` visits, so that its cache misses overlap.
    pub(super) fn prefetch_pairs(&self, ids: &[u32]) {
        for pair in ids.iter().take(ITEMS_PER_SLICE).map(|id| self.pair(*id)) {
            pair.value.as_bytes().first().inspect(|byte| prefetch(*byte));
            if let Postings::Bitmap(bitmap) = &pair.postings {
                prefetch(&**bitmap);
            }
        }
    }

    /// The pair of a name and a value, if some series has it.
    pub(super) fn find(&self, name: &str, value: &str) -> Option<&InternedPair> {
        let name = self.name_id(name)?;
        self.find_id(name, value).map(|id| &self.pairs[id as usize])
    }

    fn find_id(&self, name: u32, value: &str) -> Option<u32> {
        let is_match = |(id, _): &(u32, u32)| {
            let pair = &self.pairs[*id as usize];
            pair.name == name && *pair.value == *value
        };
        self.by_pair.find(widen(pair_hash(name, value)), is_match).map(|(id, _)| *id)
    }

    /// Whether a label list equals a label set in canonical form.
    pub(super) fn equals_canonical(&self, list: &[u32], canonical: &str) -> bool {
        let mut labels = LabelIter::over(canonical);
        let is_prefix = list.iter().all(|id| {
            let pair = &self.pairs[*id as usize];
            labels.next().is_some_and(|(n, v)| *pair.value == *v && *self.names[pair.name as usize].text == *n)
        });
        is_prefix && labels.next().is_none()
    }

    /// Appends the canonical form of a label list.
    pub(super) fn write_canonical(&self, list: &[u32], out: &mut String) {
        self.pairs_in(list).for_each(|(name, value)| push_canonical(out, name, value));
    }

    /// The names and values of a label list.
    pub(super) fn pairs_in<'a>(&'a self, list: &[u32]) -> impl Iterator<Item = (&'a str, &'a str)> {
        let pairs = list.iter().map(|id| &self.pairs[*id as usize]);
        pairs.map(|pair| (&*self.names[pair.name as usize].text, &*pair.value))
    }

    /// The value of a label in a label list, `""` when absent.
    pub(super) fn value_in(&self, list: &[u32], name: &str) -> &str {
        self.pairs_in(list).find(|(found, _)| *found == name).map_or("", |(_, value)| value)
    }

    /// Interns the labels of a new series and writes their pair ids to `list`. `id` must be the highest so far. The
    /// earlier contents of `list` serve as guesses, because series that arrive together share most of their labels.
    pub(super) fn add_series(&mut self, id: u32, canonical: &str, list: &mut Vec<u32>) {
        push_id(&mut self.all, id);
        // A roaring bitmap takes about two bytes per id.
        self.bytes += 2;
        let metric = LabelIter::over(canonical).find(|(name, _)| *name == METRIC_NAME);
        let (metric, mut len) = (MetricBit::of(metric.map_or("", |(_, value)| value)), 0);
        for (name, value) in LabelIter::over(canonical) {
            if len == list.len() {
                list.push(self.intern(name, value));
            } else if !self.is_pair(list[len], name, value) {
                list[len] = self.intern(name, value);
            }
            let pair = &mut self.pairs[list[len] as usize];
            self.bytes += pair.postings.push(id);
            let name = &mut self.names[pair.name as usize];
            name.series.push(id);
            name.metrics.insert(metric);
            len += 1;
        }
        list.truncate(len);
    }

    /// Whether `id`, which may be any number, is that of a pair in use with this name and value.
    fn is_pair(&self, id: u32, name: &str, value: &str) -> bool {
        // A removed pair has an empty value.
        self.pairs
            .get(id as usize)
            .is_some_and(|pair| !value.is_empty() && *pair.value == *value && self.name_text(pair.name) == name)
    }

    fn intern(&mut self, name: &str, value: &str) -> u32 {
        let name = self.name_id(name).unwrap_or_else(|| self.add_name(name));
        if let Some(id) = self.find_id(name, value) {
            return id;
        }
        let at = self.names[name as usize].pairs.len() as u32;
        let pair = InternedPair { value: Box::from(value), postings: Postings::default(), name, at };
        self.bytes += text_bytes(value.len());
        let id = match self.free.pop() {
            Some(id) => {
                self.pairs[id as usize] = pair;
                id
            }
            None => {
                grow_by_an_eighth(&mut self.pairs);
                self.pairs.push(pair);
                self.pairs.len() as u32 - 1
            }
        };
        let lists = &mut self.names[name as usize];
        grow_by_an_eighth(&mut lists.pairs);
        lists.pairs.push(id);
        grow_by_an_eighth(&mut lists.initials);
        lists.initials.push(initials(value));
        let hash = pair_hash(name, value);
        self.by_pair.insert_unique(widen(hash), (id, hash), |(_, hash)| widen(*hash));
        id
    }

    fn add_name(&mut self, name: &str) -> u32 {
        let id = self.names.len() as u32;
        self.names.push(InternedName {
            text: Box::from(name),
            pairs: Vec::new(),
            initials: Vec::new(),
            series: Postings::default(),
            metrics: MetricSet::default(),
        });
        self.bytes += text_bytes(name.len());
        let names = &self.names;
        self.by_name.insert_unique(name_hash(name), id, |id| name_hash(&names[*id as usize].text));
        id
    }

    /// Removes series from all postings, and returns their ids.
    pub(super) fn remove_series(&mut self, Removal { mut ids, series_of_pairs }: Removal) -> RoaringBitmap {
        ids.sort_unstable();
        let removed = RoaringBitmap::from_iter(ids);
        self.bytes -= 2 * self.all.intersection_len(&removed) as usize;
        self.all -= &removed;
        for name in &mut self.names {
            name.series.remove_all(&removed);
        }
        for (id, series) in (0..).zip(series_of_pairs).filter(|(_, series)| *series > 0) {
            let postings = &mut self.pairs[id as usize].postings;
            // Most pairs leave with all their series, as those of a pod do, and need no operation on sets.
            if postings.len() == u64::from(series) {
                self.bytes -= std::mem::take(postings).estimated_bytes();
                self.remove_pair(id);
            } else {
                self.bytes -= postings.remove_all(&removed);
            }
        }
        removed
    }

    /// Releases the memory of unused pairs and names. Returns the new id of each pair by its former one.
    pub(super) fn compact(&mut self) -> Vec<u32> {
        let old = std::mem::take(self);
        let mut new_ids = vec![0; old.pairs.len()];
        // Clones have no spare capacity.
        self.all = old.all.clone();
        self.bytes += 2 * self.all.len() as usize;
        for name in old.names.iter().filter(|name| !name.pairs.is_empty()) {
            let name_id = self.add_name(&name.text);
            self.names[name_id as usize].series = name.series.clone();
            self.names[name_id as usize].metrics = name.metrics;
            for old_id in &name.pairs {
                let pair = old.pair(*old_id);
                let id = self.intern(&name.text, &pair.value);
                self.pairs[id as usize].postings = pair.postings.clone();
                self.bytes += pair.postings.estimated_bytes();
                new_ids[*old_id as usize] = id;
            }
        }
        new_ids
    }

    fn remove_pair(&mut self, id: u32) {
        let pair = &mut self.pairs[id as usize];
        let (name, at, value) = (pair.name, pair.at, std::mem::take(&mut pair.value));
        if let Ok(entry) = self.by_pair.find_entry(widen(pair_hash(name, &value)), |(other, _)| *other == id) {
            entry.remove();
        }
        self.bytes -= text_bytes(value.len());
        self.names[name as usize].initials.swap_remove(at as usize);
        let list = &mut self.names[name as usize].pairs;
        list.swap_remove(at as usize);
        if let Some(moved) = list.get(at as usize) {
            self.pairs[*moved as usize].at = at;
        }
        self.free.push(id);
    }

    /// Whether the index is large and more than three quarters of its pairs are unused.
    pub(super) fn is_sparse(&self) -> bool {
        // A tenant without series may have left for good, so even a small index is released.
        (self.pairs.len() > 1024 || self.all.is_empty()) && (self.pairs.len() - self.free.len()) * 4 < self.pairs.len()
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.bytes
            + self.pairs.capacity() * size_of::<InternedPair>()
            + self.free.capacity() * 4
            + self
                .names
                .iter()
                .map(|n| size_of::<InternedName>() + n.pairs.capacity() * 12 + n.series.bitmap_bytes())
                .sum::<usize>()
            + self.by_name.allocation_size()
            + self.by_pair.allocation_size()
    }
}

/// Grows a full list by an eighth (at least 4 items), because doubling a large list would waste too much memory.
fn grow_by_an_eighth<T>(list: &mut Vec<T>) {
    if list.len() == list.capacity() {
        list.reserve_exact((list.len() / 8).max(4));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_knows_its_metrics_also_after_compaction() {
        let mut index = InvertedIndex::default();
        for (id, (metric, label)) in (0..).zip([("a", "le"), ("b", "mode"), ("b", "A")]) {
            let labels = metrolith_model::Labels::from_pairs([(METRIC_NAME, metric), (label, "1")]);
            index.add_series(id, labels.canonical(), &mut Vec::new());
        }
        index.compact();
        let metrics =
            |label| ["a", "b"].map(|metric| index.name(label).unwrap().metrics.may_have(MetricBit::of(metric)));
        assert_eq!(["le", "mode", "A"].map(metrics), [[true, false], [false, true], [false, true]]);
    }

    #[test]
    fn a_prefix_finds_its_values_after_others_were_removed() {
        let mut index = InvertedIndex::default();
        let ids = ["gone", "db-1", "d", "web-frontend-1", "é-1", "db-2"].map(|value| index.intern("pod", value));
        index.remove_pair(ids[0]);
        let name = index.name("pod").unwrap();
        for (prefix, expected) in [("db-", "db-2 db-1"), ("web-frontend", "web-frontend-1"), ("é", "é-1"), ("gone", "")]
        {
            let places =
                std::iter::successors(name.find_prefix(prefix, 0..5), |at| name.find_prefix(prefix, at + 1..5));
            assert_eq!(Vec::from_iter(places.map(|at| &*index.pair(name.pairs[at]).value)).join(" "), expected);
        }
        assert_eq!(name.find_prefix("", 3..5), Some(3));
    }
}
