//! Selects samples, label sets and exemplars by matchers and time range.
//!
//! *Terms:* a long read works in *slices* and yields to writers between them; `SERIES_WORK` is the share of a slice
//! that one series uses.
//!
//! *Invariants:* results own their memory, so they outlive the lock.
//!
//! *Not here:* evaluating matchers (`matching`), copying samples (`selected`), label names and values
//! (`label_lookup`), merging with blocks (`query::querier`).

use std::collections::BTreeMap;

use roaring::RoaringBitmap;
use smallvec::SmallVec;

use super::core::{Head, HeadTenant};
use super::exemplars::{ExemplarEntry, SeriesExemplars};
use super::label_test::{LabelTest, Verdicts};
use super::matching::{HeadMatches, infallible};
use super::reader::{HeadReader, SERIES_WORK};
use super::selected::HeadSeries;
use super::series::MemSeries;
use metrolith_model::{
    Columns, Exemplar, Labels, MatchOp, Matcher, SampleSelection, SeriesHashes, TenantId, TimeRange,
};

/// What to copy of the matching series.
#[derive(Clone, Copy)]
pub struct Extract<'a> {
    pub selection: SampleSelection,
    pub is_wanted: &'a dyn Fn(SeriesHashes) -> bool,
    pub label_test: Option<&'a dyn LabelTest>,
    /// The names of the labels, unless all are needed.
    pub labels: Option<&'a [&'a str]>,
}

impl Extract<'_> {
    pub fn all(selection: SampleSelection) -> Self {
        Self { selection, is_wanted: &|_| true, label_test: None, labels: None }
    }
}

/// Copies some labels of each series.
struct Projection<'a> {
    names: &'a [&'a str],
    /// A bit for the length of each name, which rules out most others.
    lengths: u64,
    /// Series that were created together mostly differ in other labels, and can share the copy.
    last: Labels,
}

impl<'a> Projection<'a> {
    fn new(names: &'a [&'a str]) -> Self {
        Self { names, lengths: names.iter().fold(0, |bits, name| bits | 1 << (name.len() % 64)), last: Labels::empty() }
    }

    fn labels_of(&mut self, head: &Head, series: &MemSeries) -> Labels {
        if !self.names.is_empty() {
            let is_wanted = |name: &str| self.lengths >> (name.len() % 64) & 1 == 1 && self.names.contains(&name);
            let list = head.labels.get(series.labels_at, series.label_count);
            let mut pairs = SmallVec::<(&str, &str), 8>::new();
            pairs.extend(head.tenants[series.tenant as usize].index.pairs_named(list, is_wanted));
            if !self.last.iter().eq(pairs.iter().copied()) {
                self.last = Labels::from_sorted(pairs.iter().copied());
            }
        }
        self.last.clone()
    }
}

impl HeadMatches {
    pub fn count(&self) -> u64 {
        self.ids.len()
    }
}

impl HeadReader<'_> {
    /// An upper bound on the number of matching series, from the sizes of postings alone.
    pub fn most_series(&self, matchers: &[Matcher]) -> u64 {
        let Some((_, tenant)) = self.current() else { return 0 };
        let equal = matchers.iter().filter(|m| m.op == MatchOp::Equal && !m.value.is_empty());
        let sizes = equal.map(|m| tenant.index.find(&m.name, &m.value).map_or(0, |pair| pair.postings.len()));
        sizes.min().unwrap_or_else(|| tenant.index.all.len())
    }

    /// Returns the matching series that may have samples the query needs, in id order.
    pub fn select(&mut self, matchers: &[Matcher], selection: impl Into<SampleSelection>) -> Vec<HeadSeries> {
        infallible(self.select_within(matchers, selection.into(), |_| Ok::<(), !>(())))
    }

    /// Like [`HeadReader::select`]. `admit` receives each series before the next is built, and can abort with an error.
    pub fn select_within<E>(
        &mut self,
        matchers: &[Matcher],
        selection: SampleSelection,
        admit: impl FnMut(&HeadSeries) -> Result<(), E>,
    ) -> Result<Vec<HeadSeries>, E> {
        let matches = self.matches(matchers, None);
        self.select_series(&matches, Extract::all(selection), |_| None, admit)
    }

    /// Like [`HeadReader::select_within`]. `known_labels` receives the id of each returned series, and may supply its
    /// labels.
    pub fn select_series<E>(
        &mut self,
        HeadMatches { ids, .. }: &HeadMatches,
        Extract { selection, is_wanted, label_test, labels }: Extract<'_>,
        mut known_labels: impl FnMut(u32) -> Option<Labels>,
        mut admit: impl FnMut(&HeadSeries) -> Result<(), E>,
    ) -> Result<Vec<HeadSeries>, E> {
        let (mut out, mut scratch, mut projection) = (Vec::new(), Columns::default(), labels.map(Projection::new));
        let mut verdicts = label_test.map(Verdicts::new);
        self.for_each_series_in(ids, selection, |head, _, series| {
            if !is_wanted(series.hashes()) || verdicts.as_mut().is_some_and(|verdicts| !verdicts.accepts(head, series))
            {
                return Ok(());
            }
            let cursor = series.cursor(selection, &mut scratch);
            if !cursor.is_empty() {
                let labels = known_labels(series.id).unwrap_or_else(|| match &mut projection {
                    Some(projection) => projection.labels_of(head, series),
                    None => head.labels_of(series),
                });
                let found = HeadSeries { labels, hash: series.hash, key: series.key, cursor };
                admit(&found)?;
                if out.is_empty() {
                    // Usually all series are in the range. Pages that stay unused take no memory.
                    out.reserve_exact(ids.len() as usize);
                }
                out.push(found);
            }
            Ok(())
        })?;
        Ok(out)
    }

    /// Calls `visit` with the label set of every series that `select` would return. An error from `visit` aborts.
    pub fn series_labels<E>(
        &mut self,
        matchers: &[Matcher],
        range: TimeRange,
        mut visit: impl FnMut(Labels) -> Result<(), E>,
    ) -> Result<(), E> {
        let ids = self.matching_in(matchers, range);
        self.for_each_series(&ids, |head, _, series| visit(head.labels_of(series)).map(|()| SERIES_WORK))
    }

    /// Exemplars of the matching series within the range.
    pub fn exemplars(&mut self, matchers: &[Matcher], range: TimeRange) -> Vec<SeriesExemplars> {
        let ids = self.matching(matchers);
        // This scan does not yield to writers: it is short, because `HeadOptions` limits the number of exemplars.
        let found =
            self.current().map(|(head, tenant)| head.exemplars_where(tenant, range, |e| ids.contains(e.series)));
        found.unwrap_or_default()
    }

    /// Like [`HeadReader::matching`], restricted to series with a chunk that overlaps the range.
    pub(super) fn matching_in(&mut self, matchers: &[Matcher], range: TimeRange) -> RoaringBitmap {
        let ids = self.matching(matchers);
        if self.head().is_within(range) {
            return ids;
        }
        let mut in_range = RoaringBitmap::new();
        infallible(self.for_each_series(&ids, |_, _, series| {
            if series.has_chunks_in(range) {
                in_range.insert(series.id);
            }
            Ok(SERIES_WORK)
        }));
        in_range
    }
}

/// Helpers, and reads that never pause for writers. Use those reads only if no writer shares the head.
impl Head {
    #[inline]
    pub(super) fn series_by_id(&self, id: u32) -> Option<&MemSeries> {
        self.slab.get(self.ids.get(id)?)
    }

    /// Prefetches the start of a series' label list, where its metric name is.
    #[inline]
    pub(super) fn prefetch_first_label(&self, series: &MemSeries) {
        self.labels.get(series.labels_at, series.label_count).first().inspect(|pair| metrolith_model::prefetch(*pair));
    }

    pub(super) fn labels_of(&self, series: &MemSeries) -> Labels {
        Labels::from_sorted(self.pairs_of(series))
    }

    fn pairs_of(&self, series: &MemSeries) -> impl Iterator<Item = (&str, &str)> {
        self.tenants[series.tenant as usize].index.pairs_in(self.labels.get(series.labels_at, series.label_count))
    }

    pub fn labels(&self, id: metrolith_model::SeriesId) -> Option<Labels> {
        self.series_by_id(id.0).map(|s| self.labels_of(s))
    }

    /// [`HeadReader::select`]
    pub fn select(
        &self,
        tenant: &TenantId,
        matchers: &[Matcher],
        selection: impl Into<SampleSelection>,
    ) -> Vec<HeadSeries> {
        HeadReader::new(&mut &*self, tenant).select(matchers, selection)
    }

    /// [`HeadReader::label_names`], sorted.
    pub fn label_names(&self, tenant: &TenantId, matchers: &[Matcher], range: TimeRange) -> Vec<String> {
        let mut names = HeadReader::new(&mut &*self, tenant).label_names(matchers, range);
        names.sort_unstable();
        names
    }

    /// [`HeadReader::exemplars`]
    pub fn exemplars(&self, tenant: &TenantId, matchers: &[Matcher], range: TimeRange) -> Vec<SeriesExemplars> {
        HeadReader::new(&mut &*self, tenant).exemplars(matchers, range)
    }

    pub(super) fn exemplars_where(
        &self,
        tenant: &HeadTenant,
        range: TimeRange,
        keep: impl Fn(&ExemplarEntry) -> bool,
    ) -> Vec<SeriesExemplars> {
        let mut found = BTreeMap::<u32, Vec<Exemplar>>::new();
        for e in tenant.exemplars.iter().filter(|e| range.contains(e.exemplar.t) && keep(e)) {
            found.entry(e.series).or_default().push(e.exemplar.clone());
        }
        let with_labels = |(id, exemplars)| {
            let series = self.series_by_id(id)?;
            Some(SeriesExemplars { labels: self.labels_of(series), hash: series.hash, exemplars })
        };
        found.into_iter().filter_map(with_labels).collect()
    }

    /// Whether all samples of the head are within the range.
    pub(super) fn is_within(&self, range: TimeRange) -> bool {
        self.windows.list().iter().all(|w| range.start <= w.min_t && w.max_t <= range.end)
    }
}
