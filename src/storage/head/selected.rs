//! Copies the samples that a read needs out of one series.
//!
//! *Terms:* `ooo` means out of order. A series' `floats` encoder tracks its newest timestamp, even for histograms.
//!
//! *Invariants:* results own their memory: sealed chunks are shared and open ones copied, so they are decoded outside
//! the lock. Only the last minutes of a series are decoded at once, which is faster than copying its open chunk.
//!
//! *Not here:* finding the series (`select`).

use smallvec::SmallVec;

use super::ooo::OooBuffer;
use super::reduced::ChunkSpan;
use super::series::MemSeries;
use metrolith_model::chunk::{Chunk, ChunkCursor, ChunkKind, FloatEncoder, StartRuns};
use metrolith_model::{Columns, Labels, SampleSelection, SeriesHashes, ShardKey, TimeRange, prefetch};

/// Reads that start at most this long before the newest sample of a series are decoded at once.
const RECENT_MS: i64 = 10 * 60_000;

/// A selected series with its samples.
#[derive(Debug, Clone)]
pub struct HeadSeries {
    pub labels: Labels,
    /// [`series_hash`](metrolith_model::labels::series_hash) of tenant and labels.
    pub hash: u64,
    pub key: ShardKey,
    pub(super) cursor: ChunkCursor,
}

impl HeadSeries {
    #[inline]
    pub fn hashes(&self) -> SeriesHashes {
        SeriesHashes { hash: self.hash, key: self.key }
    }

    /// Reads the samples in the range, chunk by chunk, ascending.
    pub fn cursor(&self) -> ChunkCursor {
        self.cursor.clone()
    }

    /// Like [`HeadSeries::cursor`], without copying.
    #[inline]
    pub fn into_cursor(self) -> ChunkCursor {
        self.cursor
    }

    /// Like [`HeadSeries::into_cursor`], and returns the labels too.
    pub fn into_parts(self) -> (Labels, ChunkCursor) {
        (self.labels, self.cursor)
    }

    /// A time range that contains the samples. It may extend beyond the selected range.
    #[inline]
    pub fn bounds(&self) -> TimeRange {
        self.cursor.bounds().unwrap_or(TimeRange::new(0, -1))
    }

    #[inline]
    pub fn has_histograms(&self) -> bool {
        self.cursor.chunks().any(|chunk| chunk.kind() != ChunkKind::Float)
    }

    /// Upper bound on the number of samples in the range.
    pub fn samples(&self) -> usize {
        self.cursor.samples()
    }

    /// Memory use in bytes, including the samples and a second cursor.
    #[inline]
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + size_of::<ChunkCursor>() + self.labels.heap_bytes() + self.cursor.heap_bytes()
    }
}

impl MemSeries {
    /// Prefetches the open chunk and the list of sealed chunks.
    #[inline]
    pub(super) fn prefetch_recent(&self) {
        self.floats.prefetch();
        prefetch(self.sealed.as_slice());
    }

    /// Prefetches the sealed chunks that may be in the range: their headers, or all that is decoded at once.
    #[inline]
    pub(super) fn prefetch_sealed(&self, range: TimeRange) {
        for sealed in self.sealed.iter().filter(|sealed| sealed.may_be_in(range)) {
            if self.is_recent(range.start) { prefetch(sealed.chunk.bytes()) } else { sealed.chunk.prefetch_header() }
        }
    }

    /// Whether `selection` reads only the value that the encoder holds.
    #[inline]
    pub(super) fn needs_no_chunk(&self, selection: SampleSelection) -> bool {
        let is_plain = self.extra.is_none() && !self.floats.is_empty();
        is_plain && selection.is_newest_only() && selection.range.contains(self.floats.last_t())
    }

    #[inline]
    fn is_recent(&self, t: i64) -> bool {
        (self.floats.last_t().saturating_sub(RECENT_MS)..=self.floats.last_t()).contains(&t)
    }

    /// A cursor over the samples that `selection` may read. `scratch` is a buffer for decoding.
    pub(super) fn cursor(&self, selection: SampleSelection, scratch: &mut Columns) -> ChunkCursor {
        if self.needs_no_chunk(selection) {
            return ChunkCursor::of_floats(&[self.floats.last_t()], &[self.floats.last_v()]);
        }
        let (range, is_newest_only) = (selection.range, selection.is_newest_only());
        self.recent_floats(range, is_newest_only, scratch).unwrap_or_else(|| {
            ChunkCursor::new(if is_newest_only { self.newest_in(range) } else { self.chunks_in(range) }, range)
        })
    }

    /// Decodes the samples in the range, if there are any, and all are recent, plain floats.
    fn recent_floats(&self, range: TimeRange, is_newest_only: bool, scratch: &mut Columns) -> Option<ChunkCursor> {
        if self.extra.is_some() || !self.is_recent(range.start) {
            return None;
        }
        let first_t = self.floats.first_t()?;
        scratch.clear();
        let mut sealed = self.sealed_in(range);
        if let Some(chunk) = sealed.next() {
            let is_plain = chunk.kind() == ChunkKind::Float && !chunk.has_starts();
            if !is_plain || chunk.last_t() >= first_t || sealed.next().is_some() {
                return None;
            }
            // A decoding error surfaces when the caller reads the chunks instead.
            chunk.decode_until(range.end, scratch).ok()?;
        }
        self.floats.decode_until(range.end, scratch).ok()?;
        let end = scratch.timestamps.partition_point(|t| *t <= range.end);
        let start = scratch.timestamps.partition_point(|t| *t < range.start);
        let start = if is_newest_only { start.max(end.saturating_sub(1)) } else { start };
        (start < end).then(|| ChunkCursor::of_floats(&scratch.timestamps[start..end], &scratch.values[start..end]))
    }

    /// Chunks that overlap a range: sealed chunks, then the open chunk, then out-of-order samples.
    pub(super) fn chunks_in(&self, range: TimeRange) -> SmallVec<Chunk, 2> {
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

    /// Appends the sizes of [`MemSeries::chunks_in`]. Copies no chunk of plain floats.
    pub(super) fn spans_in(&self, range: TimeRange, out: &mut Vec<ChunkSpan>) {
        if self.extra.is_some() {
            return out.extend(self.chunks_in(range).iter().map(ChunkSpan::of));
        }
        out.extend(self.sealed_in(range).map(ChunkSpan::of));
        if let Some(first_t) = self.floats.first_t().filter(|_| !self.floats.is_empty() && self.is_open_in(range)) {
            let range = TimeRange::new(first_t, self.floats.last_t());
            out.push(ChunkSpan { range, samples: self.floats.len() as u64, bytes: self.floats.bytes() as u64 });
        }
    }

    /// Whether a chunk or an out-of-order buffer overlaps the range. It may have no sample inside the range.
    pub(super) fn has_chunks_in(&self, range: TimeRange) -> bool {
        // These two tests decide for most series, without the cache miss of a chunk's header.
        (!self.floats.is_empty() && range.contains(self.floats.last_t()))
            || self.sealed.iter().rev().any(|sealed| sealed.surely_ends_in(range))
            || self.is_open_in(range)
            || self.sealed_in(range).next().is_some()
            || self.ooo_buffers_in(range).next().is_some()
    }

    /// Like [`MemSeries::chunks_in`], but returns only the newest sample if that is a float.
    fn newest_in(&self, range: TimeRange) -> SmallVec<Chunk, 2> {
        let has_histograms = (self.histograms().is_some() && self.is_open_in(range))
            || self.ooo_buffers_in(range).any(OooBuffer::has_histograms)
            || self.sealed_in(range).any(|chunk| chunk.kind() != ChunkKind::Float);
        if has_histograms {
            let chunks = self.chunks_in(range);
            let has_floats = chunks.iter().any(|chunk| chunk.kind() == ChunkKind::Float);
            let newest = has_floats.then(|| newest_float(&chunks, range)).flatten();
            return newest.map_or(chunks, |newest| SmallVec::from_iter([newest]));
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
        self.sealed.iter().filter(move |sealed| sealed.is_in(range)).map(|sealed| &sealed.chunk)
    }

    fn is_open_in(&self, range: TimeRange) -> bool {
        let from = || self.floats.first_t().or_else(|| self.histograms()?.first_t());
        range.start <= self.floats.last_t() && from().is_some_and(|from| from <= range.end)
    }

    fn ooo_buffers_in(&self, range: TimeRange) -> impl Iterator<Item = &OooBuffer> {
        self.extra.iter().flat_map(|e| &e.ooo).filter(move |buffer| buffer.range().overlaps(&range))
    }
}

/// The newest sample in the range, as a chunk. Returns `None` if it is no float or decoding fails; the error then
/// surfaces when the original chunks are read.
fn newest_float(chunks: &[Chunk], range: TimeRange) -> Option<Chunk> {
    let (mut cursor, mut part, mut newest) =
        (ChunkCursor::new(chunks.iter().cloned(), range), Columns::default(), None);
    while cursor.next(&mut part).ok()? {
        if let Some(at) = part.len().checked_sub(1) {
            newest = part.histogram(at).is_none().then(|| (part.timestamps[at], part.values[at], part.start(at)));
        }
    }
    let ((t, v, start), mut encoder, mut starts) = (newest?, FloatEncoder::default(), StartRuns::default());
    encoder.push(t, v);
    starts.push(0, start);
    encoder.finish(Some(&starts))
}
