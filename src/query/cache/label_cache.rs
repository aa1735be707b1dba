//! Caches the labels and the order of the series that a selector last matched in the heads.
//!
//! Rules and dashboards repeat their selectors, and mostly match the same series again. Copying and sorting the labels
//! of a series takes longer than evaluating its last five minutes.
//!
//! *Terms:* a series' *rank* is its position in label order, and its *place* is its position in block order.
//!
//! *Flow:*
//! 1. The heads evaluate the matchers and copy the samples, as always. A series that is in the cached list takes its
//!    labels from there ([`ListCursor`]).
//! 2. If the heads returned exactly the listed series, they are arranged by the list. Otherwise they are sorted, and a
//!    new list replaces the old one.
//!
//! *Invariants:* a list never decides which series a query finds, so it needs no invalidation. It relies only on a
//! series id keeping its labels within a head.
//!
//! *Not here:* which series match (`query::cache::match_cache`), selections that overlap blocks
//! (`query::cache::flushed`), results (`query::results_cache`).

use std::sync::Arc;

use parking_lot::Mutex;

use super::match_cache::MatchCache;
use crate::results_cache::lru::Lru;
use crate::storage::gather::HeadSampleCursor;
use metrolith_model::{Labels, MatchOp, Matcher, TenantId, prefetch};
use metrolith_promql::source::SelectedSeries;
use metrolith_raft::GroupId;
use metrolith_storage::block::ranks::label_and_block_order;
use metrolith_storage::head::{Extract, HeadMatches, HeadReader, HeadSeries, HeadToken};

/// Enough for about 120,000 series of ten labels.
const CAPACITY_BYTES: usize = 32 << 20;

/// Shorter lists are not cached, because they are as quickly made as found.
const MIN_SERIES: usize = 8;

/// How many series ahead their labels are prefetched.
const PREFETCH_DISTANCE: usize = 4;

/// A tenant's selector, and the shards that it reads.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct SelectorKey {
    tenant: TenantId,
    matchers: Vec<(Arc<str>, MatchOp, Arc<str>)>,
    shards: Vec<GroupId>,
}

impl SelectorKey {
    pub(crate) fn new(tenant: &TenantId, matchers: &[Matcher], shards: Vec<GroupId>) -> Self {
        let matchers = matchers.iter().map(|m| (Arc::clone(&m.name), m.op, Arc::clone(&m.value))).collect();
        Self { tenant: tenant.clone(), matchers, shards }
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        let text: usize = self.matchers.iter().map(|(name, _, value)| name.len() + value.len()).sum();
        text + size_of_val(&*self.matchers) + size_of_val(&*self.shards)
    }
}

/// The series that one head returned.
pub(crate) struct HeadSelection {
    token: HeadToken,
    /// The ids of `series`, ascending.
    ids: Vec<u32>,
    pub(crate) series: Vec<HeadSeries>,
}

impl HeadSelection {
    /// Like [`HeadReader::select_series`].
    pub(crate) fn read<E>(
        head: &mut HeadReader<'_>,
        (matches, extract): (&HeadMatches, Extract<'_>),
        mut known_labels: impl FnMut(u32) -> Option<Labels>,
        admit: impl FnMut(&HeadSeries) -> Result<(), E>,
    ) -> Result<Self, E> {
        let (token, mut ids) = (head.token(), Vec::new());
        let note_id = |id| {
            ids.push(id);
            known_labels(id)
        };
        let series = head.select_series(matches, extract, note_id, admit)?;
        Ok(Self { token, ids, series })
    }
}

struct ListedSeries {
    labels: Labels,
    id: u32,
    rank: u32,
    place: u32,
}

/// The series of a selection, head by head.
#[derive(Default)]
pub(crate) struct SeriesList {
    heads: Vec<(HeadToken, Vec<ListedSeries>)>,
}

impl SeriesList {
    /// Sorts the series of `heads`, which must all have different labels.
    fn of(heads: &[HeadSelection]) -> Self {
        let labels: Vec<&Labels> = heads.iter().flat_map(|head| &head.series).map(|series| &series.labels).collect();
        let (label_order, block_order) = label_and_block_order(&labels);
        let mut positions = vec![(0, 0); labels.len()];
        (0..).zip(label_order).for_each(|(rank, at)| positions[at as usize].0 = rank);
        (0..).zip(block_order).for_each(|(place, at)| positions[at as usize].1 = place);
        let mut positions = positions.into_iter();
        let list_head = |head: &HeadSelection| {
            let listed = head.series.iter().zip(&head.ids).zip(&mut positions);
            let listed = listed.map(|((series, id), (rank, place))| ListedSeries {
                labels: series.labels.clone(),
                id: *id,
                rank,
                place,
            });
            (head.token.clone(), listed.collect())
        };
        Self { heads: heads.iter().map(list_head).collect() }
    }

    /// The listed series of the `position`th head, if that is still the head of `token`.
    pub(crate) fn cursor(&self, position: usize, token: &HeadToken) -> ListCursor<'_> {
        let head = self.heads.get(position).filter(|(listed, _)| listed == token);
        ListCursor(head.map_or(&[], |(_, series)| series))
    }

    fn has_exactly(&self, heads: &[HeadSelection]) -> bool {
        self.heads.len() == heads.len()
            && self.heads.iter().zip(heads).all(|((token, listed), head)| {
                *token == head.token && listed.iter().map(|series| &series.id).eq(&head.ids)
            })
    }

    fn series(&self) -> impl Iterator<Item = &ListedSeries> {
        self.heads.iter().flat_map(|(_, series)| series)
    }

    fn len(&self) -> usize {
        self.heads.iter().map(|(_, series)| series.len()).sum()
    }

    fn heap_bytes(&self) -> usize {
        let series: usize = self.series().map(|series| size_of::<ListedSeries>() + series.labels.heap_bytes()).sum();
        series + size_of_val(&*self.heads)
    }

    /// Returns the series of `heads`, which must be the listed ones, in label order.
    fn arrange(&self, heads: Vec<HeadSelection>) -> Vec<SelectedSeries> {
        let mut arranged: Vec<Option<SelectedSeries>> = Vec::new();
        arranged.resize_with(self.len(), || None);
        for (series, listed) in heads.into_iter().flat_map(|head| head.series).zip(self.series()) {
            let (labels, cursor) = series.into_parts();
            let cursor = Box::new(HeadSampleCursor(cursor));
            arranged[listed.rank as usize] = Some(SelectedSeries { labels, place: listed.place, batch: 0, cursor });
        }
        // Unlike `flatten`, this reuses the allocation.
        arranged.into_iter().map_while(|series| series).collect()
    }
}

/// Looks up the labels of one head's series, by ascending id.
pub(crate) struct ListCursor<'a>(&'a [ListedSeries]);

impl ListCursor<'_> {
    pub(crate) fn labels_of(&mut self, id: u32) -> Option<Labels> {
        while let Some((listed, rest)) = self.0.split_first().filter(|(listed, _)| listed.id <= id) {
            self.0 = rest;
            if listed.id == id {
                rest.get(PREFETCH_DISTANCE).inspect(|later| prefetch(later.labels.canonical()));
                return Some(listed.labels.clone());
            }
        }
        None
    }
}

/// The most recently used series lists of a node.
pub(crate) struct LabelCache {
    lists: Mutex<Lru<SelectorKey, Arc<SeriesList>>>,
    pub(crate) matches: MatchCache,
}

impl Default for LabelCache {
    fn default() -> Self {
        Self { lists: Mutex::new(Lru::new(CAPACITY_BYTES)), matches: MatchCache::default() }
    }
}

impl LabelCache {
    /// Drops what was not used since the last call.
    pub(crate) fn release_unused(&self) {
        let unused = (self.lists.lock().release_unused(), self.matches.0.lock().release_unused());
        // Free them outside the locks.
        drop(unused);
    }

    /// Starts a selection.
    pub(crate) fn entry(&self, key: SelectorKey) -> LabelCacheEntry<'_> {
        let list = self.lists.lock().get(&key).unwrap_or_default();
        LabelCacheEntry { cache: self, key, list }
    }
}

/// A selector's place in the cache.
pub(crate) struct LabelCacheEntry<'a> {
    cache: &'a LabelCache,
    key: SelectorKey,
    /// Empty if the selector is not cached.
    pub(crate) list: Arc<SeriesList>,
}

impl LabelCacheEntry<'_> {
    /// Returns the series of `heads` in label order, and caches that order. No series may be in two heads.
    pub(crate) fn into_sorted(self, heads: Vec<HeadSelection>) -> Vec<SelectedSeries> {
        if self.list.has_exactly(&heads) {
            return self.list.arrange(heads);
        }
        let list = Arc::new(SeriesList::of(&heads));
        let bytes = list.heap_bytes() + self.key.heap_bytes();
        // One large selection must not evict all others.
        if list.len() >= MIN_SERIES && bytes <= CAPACITY_BYTES / 2 {
            let evicted = self.cache.lists.lock().insert(self.key, Arc::clone(&list), bytes);
            // Free their labels outside the lock.
            drop(evicted);
        }
        list.arrange(heads)
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::storage::gather::SeriesCollector;
    use metrolith_model::labels::series_hash;
    use metrolith_model::{Columns, TimeRange};
    use metrolith_storage::head::{Head, HeadOptions};

    /// Appends a sample whose value is the series' number. The `le` label makes block order differ from label order.
    fn append(heads: &mut [Head; 2], series: u32, t: i64) {
        let labels = Labels::from_pairs([("__name__", "m"), ("le", &series.to_string())]);
        let (head, tenant) = (&mut heads[series as usize % 2], TenantId::anonymous());
        let id = head.get_or_create(&tenant, series_hash(tenant.as_str(), labels.canonical()), labels.canonical());
        head.append_float(id, t, series.into(), 0, i64::MAX);
    }

    fn heads_with(series: impl Iterator<Item = u32>) -> [Head; 2] {
        let mut heads = [0, 1].map(|seed| Head::new(HeadOptions::default(), seed));
        series.for_each(|series| append(&mut heads, series, 10));
        heads
    }

    fn contents(series: Vec<SelectedSeries>) -> Vec<(Labels, u32, Vec<f64>)> {
        let read = |mut series: SelectedSeries| {
            let mut columns = Columns::default();
            series.cursor.read_into(&mut columns, &mut Columns::default()).unwrap();
            (series.labels, series.place, columns.values)
        };
        series.into_iter().map(read).collect()
    }

    /// Selects with and without the cache, and compares both. Returns the number of label sets that the cache had.
    fn select(cache: &LabelCache, heads: &[Head; 2], range: TimeRange) -> usize {
        let (tenant, mut hits) = (TenantId::anonymous(), 0);
        let entry = cache.entry(SelectorKey::new(&tenant, &[], Vec::new()));
        let select_head = |(position, mut head): (usize, &Head)| {
            let mut reader = HeadReader::new(&mut head, &tenant);
            let mut listed = entry.list.cursor(position, &reader.token());
            let known_labels = |id| listed.labels_of(id).inspect(|_| hits += 1);
            let matches = reader.matches(&[], None);
            HeadSelection::read(&mut reader, (&matches, Extract::all(range.into())), known_labels, |_| Ok::<_, !>(()))
                .unwrap()
        };
        let selected = heads.iter().enumerate().map(select_head).collect();
        let uncached = heads.iter().map(|head| (1, head.select(&tenant, &[], range))).collect();
        let expected = SeriesCollector::with_heads(uncached).into_sorted();
        assert_eq!(contents(entry.into_sorted(selected)), contents(expected));
        hits
    }

    #[test]
    fn a_selection_is_the_same_with_the_cache_while_series_come_and_go() {
        let (cache, mut heads, all) = (LabelCache::default(), heads_with(5..25), TimeRange::all());
        assert_eq!([select(&cache, &heads, all), select(&cache, &heads, all)], [0, 20]);
        append(&mut heads, 100, 10);
        assert_eq!([select(&cache, &heads, all), select(&cache, &heads, all)], [20, 21]);
        // As many series in each range, but not the same ones.
        (5..15).for_each(|series| append(&mut heads, series, 7_200_000));
        (9..19).for_each(|series| append(&mut heads, series, 14_400_000));
        assert_eq!(select(&cache, &heads, TimeRange::new(7_200_000, 7_200_000)), 10);
        assert_eq!(select(&cache, &heads, TimeRange::new(14_400_000, 14_400_000)), 6);
    }

    #[test]
    fn equal_ids_in_other_heads_do_not_share_labels() {
        let cache = LabelCache::default();
        select(&cache, &heads_with(0..20), TimeRange::all());
        assert_eq!(select(&cache, &heads_with(20..40), TimeRange::all()), 0);
    }
}
