//! One tenant's inverted index: interned (name, value) pairs and their postings.
//!
//! *Terms:* a pair's *postings* are the ids of the series that have it. A *label list* is the pair ids of one series,
//! in order of name. The *canonical form* is the encoding of a label set as one string.
//!
//! *Invariants:* a pair exists as long as some series has it; its id may be reused afterwards. Names are not removed.
//!
//! *Not here:* evaluating matchers (`matching`), label lists of series (`arena`).

use hashbrown::HashTable;
use roaring::RoaringBitmap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::by_labels::GOLDEN_RATIO;
use super::label_values::{LabelValues, push_sparingly};
use super::postings::{Postings, push_id};
use super::reader::ITEMS_PER_SLICE;
use metrolith_model::labels::{LabelIter, push_canonical};
use metrolith_model::{METRIC_NAME, prefetch};

/// The place of a pair that no series has any more.
const REMOVED: u32 = u32::MAX;

/// A label name and the pairs that have it.
#[derive(Debug)]
pub(super) struct InternedName {
    pub(super) text: Box<str>,
    pub(super) values: LabelValues,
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

/// A label value under its name.
#[derive(Debug)]
pub(super) struct InternedPair {
    pub(super) postings: Postings,
    pub(super) name: u32,
    /// In [`InternedName::values`], or [`REMOVED`].
    place: u32,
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
    /// Heap bytes of names and postings (the latter estimated).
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

    #[inline]
    pub(super) fn name_text(&self, id: u32) -> &str {
        &self.names[id as usize].text
    }

    /// The name and the value of a pair that is in use.
    #[inline]
    pub(super) fn texts_of(&self, pair: &InternedPair) -> (&str, &str) {
        let name = &self.names[pair.name as usize];
        (&name.text, name.values.get(pair.place as usize))
    }

    /// One more than the highest pair id.
    pub(super) fn pair_ids(&self) -> usize {
        self.pairs.len()
    }

    #[inline]
    pub(super) fn pair(&self, id: u32) -> &InternedPair {
        &self.pairs[id as usize]
    }

    /// Requests the postings of the pairs that a slice of a scan of `ids` visits, so that its cache misses overlap.
    pub(super) fn prefetch_postings(&self, ids: &[u32]) {
        for pair in ids.iter().take(ITEMS_PER_SLICE).map(|id| self.pair(*id)) {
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
            pair.name == name && self.texts_of(pair).1 == value
        };
        self.by_pair.find(widen(pair_hash(name, value)), is_match).map(|(id, _)| *id)
    }

    /// Whether a label list equals a label set in canonical form.
    pub(super) fn equals_canonical(&self, list: &[u32], canonical: &str) -> bool {
        let mut labels = LabelIter::over(canonical);
        self.pairs_in(list).all(|pair| labels.next() == Some(pair)) && labels.next().is_none()
    }

    /// Appends the canonical form of a label list.
    pub(super) fn write_canonical(&self, list: &[u32], out: &mut String) {
        self.pairs_in(list).for_each(|(name, value)| push_canonical(out, name, value));
    }

    /// The names and values of a label list.
    pub(super) fn pairs_in<'a>(&'a self, list: &[u32]) -> impl Iterator<Item = (&'a str, &'a str)> {
        list.iter().map(|id| self.texts_of(self.pair(*id)))
    }

    /// Like [`Self::pairs_in`], for the names that pass a test. Reads no other value.
    pub(super) fn pairs_named<'a>(
        &'a self,
        list: &[u32],
        is_wanted: impl Fn(&str) -> bool,
    ) -> impl Iterator<Item = (&'a str, &'a str)> {
        let pairs = list.iter().map(|id| self.pair(*id));
        pairs.filter(move |pair| is_wanted(self.name_text(pair.name))).map(|pair| self.texts_of(pair))
    }

    /// The value of a label in a label list, `""` when absent.
    pub(super) fn value_in(&self, list: &[u32], name: &str) -> &str {
        self.pairs_named(list, |found| found == name).next().map_or("", |(_, value)| value)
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
        self.pairs.get(id as usize).is_some_and(|pair| pair.place != REMOVED && self.texts_of(pair) == (name, value))
    }

    fn intern(&mut self, name: &str, value: &str) -> u32 {
        let name = self.name_id(name).unwrap_or_else(|| self.add_name(name));
        if let Some(id) = self.find_id(name, value) {
            return id;
        }
        let id = self.free.pop().unwrap_or(self.pairs.len() as u32);
        let place = self.names[name as usize].values.push(value, id);
        let pair = InternedPair { postings: Postings::default(), name, place };
        match self.pairs.get_mut(id as usize) {
            Some(unused) => *unused = pair,
            None => push_sparingly(&mut self.pairs, pair),
        }
        let hash = pair_hash(name, value);
        self.by_pair.insert_unique(widen(hash), (id, hash), |(_, hash)| widen(*hash));
        id
    }

    fn add_name(&mut self, name: &str) -> u32 {
        let id = self.names.len() as u32;
        self.names.push(InternedName {
            text: Box::from(name),
            values: LabelValues::default(),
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
        let mut has_lost_values = vec![false; self.names.len()];
        for (id, series) in (0..).zip(series_of_pairs).filter(|(_, series)| *series > 0) {
            let postings = &mut self.pairs[id as usize].postings;
            // Most pairs leave with all their series, as those of a pod do, and need no operation on sets.
            if postings.len() == u64::from(series) {
                self.bytes -= std::mem::take(postings).estimated_bytes();
                self.remove_pair(id);
                has_lost_values[self.pair(id).name as usize] = true;
            } else {
                self.bytes -= postings.estimated_bytes();
                postings.remove_all(&removed);
                self.bytes += postings.estimated_bytes();
            }
        }
        for (name, _) in self.names.iter_mut().zip(has_lost_values).filter(|(_, has_lost)| *has_lost) {
            name.values.retain(|id, place| {
                let pair = &mut self.pairs[id as usize];
                if pair.place != REMOVED {
                    pair.place = place;
                }
                pair.place != REMOVED
            });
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
        for name in old.names.iter().filter(|name| !name.values.pairs().is_empty()) {
            let name_id = self.add_name(&name.text);
            self.names[name_id as usize].series = name.series.clone();
            self.names[name_id as usize].metrics = name.metrics;
            for old_id in name.values.pairs() {
                let pair = old.pair(*old_id);
                let id = self.intern(&name.text, old.texts_of(pair).1);
                self.pairs[id as usize].postings = pair.postings.clone();
                self.bytes += pair.postings.estimated_bytes();
                new_ids[*old_id as usize] = id;
            }
        }
        new_ids
    }

    /// Leaves the value in the list of its name.
    fn remove_pair(&mut self, id: u32) {
        let pair = &self.pairs[id as usize];
        let hash = pair_hash(pair.name, self.texts_of(pair).1);
        if let Ok(entry) = self.by_pair.find_entry(widen(hash), |(other, _)| *other == id) {
            entry.remove();
        }
        self.pairs[id as usize].place = REMOVED;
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
                .map(|n| size_of::<InternedName>() + n.values.heap_bytes() + n.series.bitmap_bytes())
                .sum::<usize>()
            + self.by_name.allocation_size()
            + self.by_pair.allocation_size()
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
}
