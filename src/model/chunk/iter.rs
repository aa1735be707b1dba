//! Reads the chunks of one series in time order, merging overlapping chunks.
//!
//! *Invariants:* output timestamps increase strictly. For duplicate timestamps, the chunk listed first wins. A
//! histogram loses its `NotReset` hint if merging gives it a different predecessor.
//!
//! *Not here:* decoding one chunk (`float_decoder`, `histogram`).

use std::sync::Arc;

use smallvec::SmallVec;

use super::{Chunk, ChunkKind, Error};
use crate::histogram::runs::HistogramRuns;
use crate::{Columns, ResetHint, TimeRange, prefetch};

/// Yields the samples within a time range, one chunk (or group of overlapping chunks) at a time.
#[derive(Debug, Clone)]
pub struct ChunkCursor(Unread);

#[derive(Debug, Clone)]
enum Unread {
    /// Chunks with their indexes in the input, and the range to read. Sorted by descending first timestamp, so `pop`
    /// returns the next.
    Chunks(SmallVec<(usize, Chunk), 1>, TimeRange),
    /// A few floats, which take less time to copy than their chunk.
    Floats(SmallVec<(i64, f64), 2>),
}

impl ChunkCursor {
    /// Creates a cursor. `chunks` must be in the order of their writes, because the first wins a duplicate timestamp.
    pub fn new(chunks: impl IntoIterator<Item = Chunk>, range: TimeRange) -> Self {
        let mut remaining: SmallVec<(usize, Chunk), 1> =
            chunks.into_iter().enumerate().filter(|(_, c)| c.range().overlaps(&range)).collect();
        remaining.sort_by_key(|(input_index, chunk)| std::cmp::Reverse((chunk.first_t(), *input_index)));
        Self(Unread::Chunks(remaining, range))
    }

    /// Creates a cursor over decoded floats, whose timestamps must increase strictly.
    pub fn of_floats(timestamps: &[i64], values: &[f64]) -> Self {
        // `collect` would round the capacity up to a power of two.
        let mut floats = SmallVec::with_capacity(values.len());
        floats.extend(timestamps.iter().copied().zip(values.iter().copied()));
        Self(Unread::Floats(floats))
    }

    /// Whether all chunks have been read. `false` does not guarantee more samples in the range.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.chunks().next().is_none() && self.floats().is_empty()
    }

    /// The unread chunks, last first. They may have samples outside the range.
    #[inline]
    pub fn chunks(&self) -> impl Iterator<Item = &Chunk> {
        let chunks: &[(usize, Chunk)] = if let Unread::Chunks(chunks, _) = &self.0 { chunks } else { &[] };
        chunks.iter().map(|(_, chunk)| chunk)
    }

    #[inline]
    fn floats(&self) -> &[(i64, f64)] {
        if let Unread::Floats(floats) = &self.0 { floats } else { &[] }
    }

    /// Prefetches the next samples.
    #[inline]
    pub fn prefetch(&self) {
        prefetch(self.floats());
        self.chunks().last().inspect(|chunk| prefetch(chunk.bytes()));
    }

    /// First and last timestamp of the unread chunks or floats.
    pub fn bounds(&self) -> Option<TimeRange> {
        if let Some((first, last)) = self.floats().first().zip(self.floats().last()) {
            return Some(TimeRange::new(first.0, last.0));
        }
        self.chunks().map(Chunk::range).reduce(|a, b| TimeRange::new(a.start.min(b.start), a.end.max(b.end)))
    }

    /// Upper bound on the number of unread samples.
    #[inline]
    pub fn samples(&self) -> usize {
        self.chunks().map(Chunk::len).sum::<usize>() + self.floats().len()
    }

    /// Upper bound on the heap bytes held, including shared chunks.
    #[inline]
    pub fn heap_bytes(&self) -> usize {
        let chunks: usize = self.chunks().map(|chunk| chunk.heap_bytes() + size_of::<(usize, Chunk)>()).sum();
        chunks + size_of_val(self.floats())
    }

    /// Replaces the contents of `out` with the next samples. Returns `false` at the end.
    pub fn next(&mut self, out: &mut Columns) -> Result<bool, Error> {
        out.clear();
        while out.is_empty() && !self.is_empty() {
            self.append_next(out)?;
        }
        Ok(!out.is_empty())
    }

    /// Appends all remaining samples to `out`, which must end before them.
    #[inline]
    pub fn read_into(&mut self, out: &mut Columns) -> Result<(), Error> {
        while !self.is_empty() {
            self.append_next(out)?;
        }
        Ok(())
    }

    /// Whether [`ChunkCursor::read_runs`] can read the rest: it has only histograms, in chunks that do not overlap.
    #[inline]
    pub fn has_runs(&self) -> bool {
        self.floats().is_empty()
            && self.chunks().all(|chunk| chunk.kind() != ChunkKind::Float)
            && self.has_no_overlaps()
    }

    /// Whether the unread samples are exactly those of [`ChunkCursor::chunks`], and all are floats.
    pub fn is_whole_float_chunks(&self) -> bool {
        let Unread::Chunks(_, range) = &self.0 else { return false };
        let is_whole = |chunk: &Chunk| range.contains(chunk.first_t()) && range.contains(chunk.last_t());
        self.chunks().all(|chunk| chunk.kind() == ChunkKind::Float && is_whole(chunk)) && self.has_no_overlaps()
    }

    #[inline]
    fn has_no_overlaps(&self) -> bool {
        self.chunks().is_sorted_by(|later, earlier| later.first_t() > earlier.last_t())
    }

    /// Like [`ChunkCursor::read_into`], for a cursor that [has runs](ChunkCursor::has_runs).
    pub fn read_runs(&mut self, out: &mut HistogramRuns) -> Result<(), Error> {
        assert!(self.has_runs(), "BUG: floats or overlapping chunks are read as runs of histograms");
        let Unread::Chunks(remaining, range) = &mut self.0 else { return Ok(()) };
        remaining.drain(..).rev().try_for_each(|(_, chunk)| chunk.decode_runs(*range, out))
    }

    /// Appends the samples of the next chunk, and of all chunks that overlap it.
    fn append_next(&mut self, out: &mut Columns) -> Result<(), Error> {
        let (remaining, range) = match &mut self.0 {
            Unread::Chunks(remaining, range) => (remaining, *range),
            Unread::Floats(floats) => {
                out.timestamps.extend(floats.iter().map(|(t, _)| t));
                out.values.extend(floats.iter().map(|(_, v)| v));
                floats.clear();
                if !out.starts.is_empty() {
                    out.starts.resize(out.len(), 0);
                }
                return Ok(());
            }
        };
        let Some((input_index, chunk)) = remaining.pop() else { return Ok(()) };
        let (start, mut end, mut group) = (out.len(), chunk.last_t(), Vec::new());
        while remaining.last().is_some_and(|(_, next)| next.first_t() <= end) {
            group.extend(remaining.pop().inspect(|(_, next)| end = end.max(next.last_t())));
        }
        // A chunk ends before the processor recognises the sequential read.
        prefetch(chunk.bytes());
        remaining.last().inspect(|(_, next)| prefetch(next.bytes()));
        if group.is_empty() {
            chunk.decode_covering(range, out)?;
        } else {
            group.push((input_index, chunk));
            group.sort_by_key(|(input_index, _)| *input_index);
            out.append(&merge_chunks(&group)?);
        }
        if end > range.end || out.timestamps.get(start).is_some_and(|t| *t < range.start) {
            trim_to_range(out, start, range);
        }
        Ok(())
    }
}

fn merge_chunks(group: &[(usize, Chunk)]) -> Result<Columns, Error> {
    let mut columns = Vec::with_capacity(group.len());
    for (_, chunk) in group {
        let mut out = Columns::default();
        chunk.decode(&mut out)?;
        columns.push(out);
    }
    Ok(merge(&columns))
}

/// Merges `sources` in time order. For duplicate timestamps, the source listed first wins.
pub fn merge(sources: &[Columns]) -> Columns {
    let mut out = Columns::default();
    let mut positions = vec![0usize; sources.len()];
    let mut previous_source = usize::MAX;
    loop {
        let cursors = sources.iter().zip(&positions).enumerate();
        let next = cursors.filter_map(|(s, (c, i))| c.timestamps.get(*i).map(|t| (*t, s))).min();
        let Some((t, s)) = next else { return out };
        let (source, i) = (&sources[s], positions[s]);
        // Whether the sample has the same predecessor in the output as in its source.
        let same_predecessor = previous_source == s;
        match source.histogram(i) {
            Some(h) if h.reset_hint == ResetHint::NotReset && !same_predecessor => {
                let mut unknown = (**h).clone();
                unknown.reset_hint = ResetHint::Unknown;
                out.push_histogram(t, Arc::new(unknown));
            }
            Some(h) => out.push_histogram(t, Arc::clone(h)),
            None => out.push_float(t, source.values[i]),
        }
        out.set_last_start(source.start(i));
        previous_source = s;
        for (c, i) in sources.iter().zip(&mut positions) {
            if c.timestamps.get(*i) == Some(&t) {
                *i += 1;
            }
        }
    }
}

/// Drops the samples from index `start` on that are outside of `range`.
fn trim_to_range(out: &mut Columns, start: usize, range: TimeRange) {
    let from = start + out.timestamps[start..].partition_point(|t| *t < range.start);
    let to = from + out.timestamps[from..].partition_point(|t| *t <= range.end);
    if to < out.len() {
        out.timestamps.truncate(to);
        out.values.truncate(to);
        out.starts.truncate(to);
        out.histograms.retain(|(i, _)| (*i as usize) < to);
    }
    if from > start {
        out.timestamps.drain(start..from);
        out.values.drain(start..from);
        if !out.starts.is_empty() {
            out.starts.drain(start..from);
        }
        out.histograms.retain(|(i, _)| !(start..from).contains(&(*i as usize)));
        out.histograms.iter_mut().filter(|(i, _)| *i as usize >= from).for_each(|(i, _)| *i -= (from - start) as u32);
    }
}
