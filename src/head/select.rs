//! Selects samples, labels and exemplars by matchers and time range.
//!
//! *Terms:* a *pair* is an interned label name and value, with the postings of its series. A long read works in
//! *slices* and yields to writers between them; `SERIES_WORK` is the share of a slice that one series uses. `ooo` means
//! out of order. A series' `floats` encoder tracks its newest timestamp, even for histograms.
//!
//! *Invariants:* results own their memory (sealed chunks are shared, open ones copied), so decoding happens outside the
//! lock.
//!
//! *Not here:* evaluating matchers (`matching`), merging with blocks (`query::querier`).

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use roaring::RoaringBitmap;
use smallvec::SmallVec;

use super::core::{Head, HeadTenant};
use super::exemplars::{ExemplarEntry, SeriesExemplars};
use super::index::InternedName;
use super::matching::infallible;
use super::ooo::OooBuffer;
use super::reader::{HeadReader, ITEMS_PER_SLICE, LayoutChanged, SERIES_WORK};
use super::series::MemSeries;
use crate::chunk::{Chunk, ChunkCursor, ChunkKind, FloatEncoder, StartRuns};
use crate::model::{Columns, Exemplar, Labels, Matcher, SampleSelection, TenantId, TimeRange};

/// A selected series with its chunks that overlap the range.
#[derive(Debug, Clone)]
pub struct HeadSeries {
    pub labels: Labels,
    /// [`series_hash`](crate::model::labels::series_hash) of tenant and labels.
    pub hash: u64,
    chunks: SmallVec<[Chunk; 2]>,
    range: TimeRange,
}

impl HeadSeries {
    /// Reads the samples in the range, chunk by chunk, ascending.
    pub fn cursor(&self) -> ChunkCursor {
        ChunkCursor::new(self.chunks.iter().cloned(), self.range)
    }

    /// Like [`HeadSeries::cursor`], without copying.
    pub fn into_cursor(self) -> ChunkCursor {
        self.into_parts().1
    }

    /// Like [`HeadSeries::into_cursor`], and returns the labels too.
    pub(crate) fn into_parts(self) -> (Labels, ChunkCursor) {
        (self.labels, ChunkCursor::new(self.chunks, self.range))
    }

    /// First and last timestamp of the chunks, regardless of the selected range.
    pub fn bounds(&self) -> TimeRange {
        let ranges = self.chunks.iter().map(Chunk::range);
        ranges.reduce(|a, b| TimeRange::new(a.start.min(b.start), a.end.max(b.end))).unwrap_or(TimeRange::new(0, -1))
    }

    /// The chunks that overlap the range. They may have samples outside it.
    pub(crate) fn chunks(&self) -> &[Chunk] {
        &self.chunks
    }

    pub fn has_histograms(&self) -> bool {
        self.chunks.iter().any(|chunk| chunk.kind() != ChunkKind::Float)
    }

    /// Upper bound on the number of samples in the range.
    pub fn samples(&self) -> usize {
        self.chunks.iter().map(Chunk::len).sum()
    }

    /// Memory use in bytes, including the chunks and a cursor.
    pub fn bytes(&self) -> usize {
        let chunks: usize = self.chunks.iter().map(|c| c.heap_bytes() + size_of::<(usize, Chunk)>()).sum();
        size_of::<Self>() + size_of::<ChunkCursor>() + self.labels.heap_bytes() + chunks
    }
}

impl MemSeries {
    /// Chunks that overlap a range: sealed chunks, then the open chunk, then out-of-order samples.
    pub(super) fn chunks_in(&self, range: TimeRange) -> SmallVec<[Chunk; 2]> {
        let mut out = SmallVec::new();
        out.extend(self.sealed_in(range).cloned());
        if self.is_open_in(range) {
            out.extend(self.open_chunk());
        }
        for buffer in self.ooo_buffers_in(range) {
            out.extend(buffer.pack().into_iter().filter(|c| c.range().overlaps(&range)));
        }
        out
    }

    /// Whether a chunk or an out-of-order buffer overlaps the range. It may have no sample inside the range.
    pub(super) fn has_chunks_in(&self, range: TimeRange) -> bool {
        self.is_open_in(range) || self.sealed_in(range).next().is_some() || self.ooo_buffers_in(range).next().is_some()
    }

    /// Like [`MemSeries::chunks_in`], but returns only the newest sample if all samples are floats.
    fn newest_in(&self, range: TimeRange) -> SmallVec<[Chunk; 2]> {
        let has_histograms = (self.histograms().is_some() && self.is_open_in(range))
            || self.ooo_buffers_in(range).any(OooBuffer::has_histograms)
            || self.sealed_in(range).any(|chunk| chunk.kind() != ChunkKind::Float);
        if has_histograms {
            return self.chunks_in(range);
        }
        if range.contains(self.floats.last_t())
            && let Some(newest) = self.floats.newest(self.extra.as_ref().map(|e| &e.starts))
        {
            return SmallVec::from_iter([newest]);
        }
        // The newest sample in the range is not older than the last chunk start in the range, so skip earlier chunks.
        let chunk_starts = self.sealed_in(range).map(Chunk::first_t).chain(self.floats.first_t());
        let from = chunk_starts.filter(|t| range.contains(*t)).max().unwrap_or(range.start);
        let chunks = self.chunks_in(TimeRange::new(from, range.end));
        newest_float(&chunks, range).map_or(chunks, |newest| SmallVec::from_iter([newest]))
    }

    fn sealed_in(&self, range: TimeRange) -> impl Iterator<Item = &Chunk> {
        self.sealed.iter().map(|c| &c.chunk).filter(move |c| c.range().overlaps(&range))
    }

    fn is_open_in(&self, range: TimeRange) -> bool {
        let from = self.floats.first_t().or_else(|| self.histograms()?.first_t());
        from.is_some_and(|from| from <= range.end && range.start <= self.floats.last_t())
    }

    fn ooo_buffers_in(&self, range: TimeRange) -> impl Iterator<Item = &OooBuffer> {
        self.extra.iter().flat_map(|e| &e.ooo).filter(move |buffer| buffer.range().overlaps(&range))
    }
}

/// The newest float in the range, as a chunk. Returns `None` if there is none or decoding fails; the error then
/// surfaces when the original chunks are read.
fn newest_float(chunks: &[Chunk], range: TimeRange) -> Option<Chunk> {
    let (mut cursor, mut part, mut newest) =
        (ChunkCursor::new(chunks.iter().cloned(), range), Columns::default(), None);
    while cursor.next(&mut part).ok()? {
        newest = part.len().checked_sub(1).map(|at| (part.timestamps[at], part.values[at], part.start(at))).or(newest);
    }
    let ((t, v, start), mut encoder, mut starts) = (newest?, FloatEncoder::default(), StartRuns::default());
    encoder.push(t, v);
    starts.push(0, start);
    encoder.finish(Some(&starts))
}

impl HeadReader<'_> {
    /// Returns the matching series that may have samples the query needs, in id order.
    pub fn select(&mut self, matchers: &[Matcher], selection: impl Into<SampleSelection>) -> Vec<HeadSeries> {
        infallible(self.select_within(matchers, selection.into(), |_| Ok::<(), Infallible>(())))
    }

    /// Like [`HeadReader::select`]. `admit` receives each series before the next is built, and can abort with an error.
    pub fn select_within<E>(
        &mut self,
        matchers: &[Matcher],
        selection: SampleSelection,
        mut admit: impl FnMut(&HeadSeries) -> Result<(), E>,
    ) -> Result<Vec<HeadSeries>, E> {
        let mut out = Vec::new();
        self.for_each_selected(matchers, selection, |found| admit(&found).map(|()| out.push(found)))?;
        Ok(out)
    }

    /// Calls `visit` with every series that `select` would return. An error from `visit` aborts.
    pub(crate) fn for_each_selected<E>(
        &mut self,
        matchers: &[Matcher],
        selection: SampleSelection,
        mut visit: impl FnMut(HeadSeries) -> Result<(), E>,
    ) -> Result<(), E> {
        let ids = self.matching(matchers);
        let (range, newest_only) = (selection.range, selection.is_newest_only());
        self.for_each_series(&ids, |head, _, series| {
            let chunks = if newest_only { series.newest_in(range) } else { series.chunks_in(range) };
            if !chunks.is_empty() {
                visit(HeadSeries { labels: head.labels_of(series), hash: series.hash, chunks, range })?;
            }
            Ok(SERIES_WORK)
        })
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

    /// Distinct label names of the matching series in the range, unsorted.
    pub fn label_names(&mut self, matchers: &[Matcher], range: TimeRange) -> Vec<String> {
        if matchers.is_empty() && self.head().is_within(range) {
            return self.all_names();
        }
        let ids = self.matching_in(matchers, range);
        loop {
            // Retry if a flush or a delete renumbered the label pairs during the read.
            if let Ok(names) = self.names_of(&ids) {
                return names;
            }
        }
    }

    fn all_names(&mut self) -> Vec<String> {
        // Ignore series that writers create during the scan.
        let first_new_id = self.head().next_id;
        let (_, names) = infallible(self.scan_index(<(usize, Vec<String>)>::default, |tenant, (next, names)| {
            let slice = tenant.index.names_from(*next, ITEMS_PER_SLICE);
            *next += slice.len();
            let is_used = |name: &&InternedName| {
                name.pairs.iter().any(|id| tenant.index.pair(*id).postings.has_below(first_new_id))
            };
            names.extend(slice.iter().filter(is_used).map(|name| name.text.to_string()));
            Ok(slice.len() == ITEMS_PER_SLICE)
        }));
        names
    }

    /// Label names of the given series.
    fn names_of(&mut self, ids: &RoaringBitmap) -> Result<Vec<String>, LayoutChanged> {
        let layout_token = Arc::clone(&self.head().layout_token);
        let check_layout =
            |head: &Head| if Arc::ptr_eq(&layout_token, &head.layout_token) { Ok(()) } else { Err(LayoutChanged) };
        let (mut pairs, mut names) = (RoaringBitmap::new(), RoaringBitmap::new());
        self.for_each_series(ids, |head, _, series| {
            check_layout(head)?;
            pairs.extend(head.labels.get(series.labels_at, series.label_count).iter().copied());
            Ok(SERIES_WORK)
        })?;
        let mut pairs = pairs.into_iter();
        while pairs.len() > 0 {
            let Some((head, tenant)) = self.current() else { return Ok(Vec::new()) };
            check_layout(head)?;
            names.extend(pairs.by_ref().take(ITEMS_PER_SLICE).map(|pair| tenant.index.pair(pair).name));
            self.pause();
        }
        let (mut names, mut texts) = (names.into_iter(), Vec::new());
        while names.len() > 0 {
            let Some((head, tenant)) = self.current() else { return Ok(Vec::new()) };
            check_layout(head)?;
            texts.extend(names.by_ref().take(ITEMS_PER_SLICE).map(|name| tenant.index.name_text(name).to_owned()));
            self.pause();
        }
        Ok(texts)
    }

    /// Calls `visit` with the values of one label of the matching series in the range, unsorted and possibly repeated.
    pub fn label_values<E>(
        &mut self,
        name: &str,
        matchers: &[Matcher],
        range: TimeRange,
        mut visit: impl FnMut(&str) -> Result<(), E>,
    ) -> Result<(), E> {
        let first_new_id = self.head().next_id;
        let selects_all = matchers.is_empty() && self.head().is_within(range);
        let ids = (!selects_all).then(|| self.matching_in(matchers, range));
        let result = self.scan_index(usize::default, |tenant, next| {
            let Some(name) = tenant.index.name(name) else { return Ok(false) };
            let slice = &name.pairs[*next..name.pairs.len().min(*next + ITEMS_PER_SLICE)];
            *next += slice.len();
            for pair in slice.iter().map(|id| tenant.index.pair(*id)) {
                if ids
                    .as_ref()
                    .map_or_else(|| pair.postings.has_below(first_new_id), |ids| pair.postings.intersects(ids))
                {
                    visit(&pair.value)?;
                }
            }
            Ok(slice.len() == ITEMS_PER_SLICE)
        });
        result.map(drop)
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
    pub(super) fn series_by_id(&self, id: u32) -> Option<&MemSeries> {
        self.slab.get(self.ids.get(id)?)
    }

    pub(super) fn labels_of(&self, series: &MemSeries) -> Labels {
        let list = self.labels.get(series.labels_at, series.label_count);
        Labels::from_sorted(self.tenants[series.tenant as usize].index.pairs_in(list))
    }

    pub fn labels(&self, id: crate::model::SeriesId) -> Option<Labels> {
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
    fn is_within(&self, range: TimeRange) -> bool {
        self.windows.list().iter().all(|w| range.start <= w.min_t && w.max_t <= range.end)
    }
}
