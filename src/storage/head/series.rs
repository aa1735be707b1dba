//! One series: its open chunk, its sealed chunks and its optional state.
//!
//! *Invariants:* the open chunk is in either the float encoder or the histogram encoder, never in both. The float
//! encoder tracks the newest in-order timestamp for both. An open chunk whose generation is closed has only floats
//! without start timestamps, and behaves like a sealed one.
//!
//! *Not here:* labels as text (`index`), deciding whether to accept a sample (`append`).

use super::ooo::OooBuffer;
use metrolith_model::chunk::{Chunk, FloatEncoder, HistogramEncoder, StartRuns};
use metrolith_model::{SeriesHashes, ShardKey, TimeRange};

/// A sealed chunk and its window generation.
#[derive(Debug, Clone)]
pub(super) struct HeadChunk {
    pub(super) chunk: Chunk,
    pub(super) generation: u32,
    /// [`coarse_time`] of the last sample. With it, a read of recent samples skips the chunk without a cache miss.
    coarse_end: i32,
}

/// A timestamp in units of about a minute. Preserves the order of timestamps, but may make them equal.
fn coarse_time(t: i64) -> i32 {
    (t >> 16).clamp(i32::MIN.into(), i32::MAX.into()) as i32
}

impl HeadChunk {
    /// Like [`HeadChunk::is_in`], but does not read the chunk, and so has false positives.
    #[inline]
    pub(super) fn may_be_in(&self, range: TimeRange) -> bool {
        self.coarse_end >= coarse_time(range.start)
    }

    /// Whether the last sample is in the range. Does not read the chunk, and so has false negatives.
    pub(super) fn surely_ends_in(&self, range: TimeRange) -> bool {
        coarse_time(range.start) < self.coarse_end && self.coarse_end < coarse_time(range.end)
    }

    pub(super) fn is_in(&self, range: TimeRange) -> bool {
        self.may_be_in(range) && self.chunk.range().overlaps(&range)
    }

    /// Whether the chunk belongs to `generation` and overlaps `range`, which must lie within one window.
    pub(super) fn overlaps(&self, range: TimeRange, generation: u32) -> bool {
        self.generation == generation && self.is_in(range)
    }
}

/// State that most series do not need.
#[derive(Debug, Clone, Default)]
pub(super) struct SeriesExtra {
    pub(super) histograms: Option<Box<HistogramEncoder>>,
    /// The start (created) timestamps of the samples in the open chunk.
    pub(super) starts: StartRuns,
    /// Buffers of out-of-order samples.
    pub(super) ooo: Vec<OooBuffer>,
}

#[derive(Debug, Clone)]
pub(super) struct MemSeries {
    pub(super) hash: u64,
    pub(super) key: ShardKey,
    pub(super) floats: FloatEncoder,
    pub(super) sealed: Vec<HeadChunk>,
    pub(super) extra: Option<Box<SeriesExtra>>,
    pub(super) id: u32,
    pub(super) tenant: u32,
    /// Position of the series' labels in the head's label arena, which stores them as ids of (name, value) pairs.
    pub(super) labels_at: u32,
    pub(super) label_count: u16,
    /// The value of the head's minute counter when the last sample arrived, for counting active series.
    pub(super) last_sample_minute: u16,
    /// Window of the open in-order chunk, counting 2 h spans from the Unix epoch.
    pub(super) window: i32,
    /// Generation of the open in-order chunk.
    pub(super) generation: u32,
    /// Whether that generation is closed. The next sample seals the chunk, so that a close need not copy them all.
    pub(super) is_closed: bool,
}

// Every write touches its series, which should not take a third cache line.
const _: () = assert!(size_of::<Option<MemSeries>>() <= 128);

impl MemSeries {
    pub(super) fn new(
        id: u32,
        tenant: u32,
        SeriesHashes { hash, key }: SeriesHashes,
        labels_at: u32,
        label_count: u16,
    ) -> Self {
        Self {
            hash,
            key,
            floats: FloatEncoder::default(),
            sealed: Vec::new(),
            extra: None,
            id,
            tenant,
            labels_at,
            label_count,
            last_sample_minute: 0,
            window: 0,
            generation: 0,
            is_closed: false,
        }
    }

    #[inline]
    pub(super) fn hashes(&self) -> SeriesHashes {
        SeriesHashes { hash: self.hash, key: self.key }
    }

    /// Returns the optional state, allocating it if necessary.
    pub(super) fn extra(&mut self) -> &mut SeriesExtra {
        self.extra.get_or_insert_default()
    }

    pub(super) fn histograms(&self) -> Option<&HistogramEncoder> {
        self.extra.as_ref()?.histograms.as_deref()
    }

    /// Whether the series holds at most one float sample and nothing else.
    pub(super) fn has_at_most_one_sample(&self) -> bool {
        self.sealed.is_empty() && self.extra.is_none() && self.floats.len() <= 1
    }

    /// Whether an in-order chunk is open.
    pub(super) fn is_open(&self) -> bool {
        !self.floats.is_empty() || self.histograms().is_some()
    }

    /// Number of chunks, counting each out-of-order buffer as one.
    pub(super) fn chunks(&self) -> u64 {
        let ooo_buffers = self.extra.as_ref().map_or(0, |e| e.ooo.len());
        self.sealed.len() as u64 + u64::from(self.is_open()) + ooo_buffers as u64
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.is_open() && self.sealed.is_empty() && self.extra.as_ref().is_none_or(|e| e.ooo.is_empty())
    }

    /// A copy of the open in-order chunk.
    pub(super) fn open_chunk(&self) -> Option<Chunk> {
        let starts = self.extra.as_ref().map(|e| &e.starts);
        self.floats.snapshot(starts).or_else(|| self.histograms()?.snapshot(starts))
    }

    /// Finishes the open in-order chunk, if there is one.
    pub(super) fn seal(&mut self) {
        self.is_closed = false;
        let starts = self.extra.as_ref().map(|e| &e.starts);
        let chunk = match self.floats.finish(starts) {
            Some(chunk) => Some(chunk),
            None => self.extra.as_mut().and_then(|e| e.histograms.take()?.finish(Some(&e.starts))),
        };
        if let Some(extra) = &mut self.extra {
            extra.starts = StartRuns::default();
        }
        if let Some(chunk) = chunk {
            self.push_sealed(chunk, self.generation);
        }
        self.drop_unused_extra();
    }

    /// Drops the open chunk, which must be closed.
    pub(super) fn drop_closed_chunk(&mut self) {
        let last_t = self.floats.last_t();
        self.floats = FloatEncoder::default();
        self.floats.set_last_t(last_t);
        self.is_closed = false;
    }

    pub(super) fn push_sealed(&mut self, chunk: Chunk, generation: u32) {
        self.sealed.reserve_exact(1);
        self.sealed.push(HeadChunk { coarse_end: coarse_time(chunk.last_t()), chunk, generation });
    }

    /// Frees `extra` if it is unused.
    pub(super) fn drop_unused_extra(&mut self) {
        if self.extra.as_ref().is_some_and(|e| e.histograms.is_none() && e.starts.is_empty() && e.ooo.is_empty()) {
            self.extra = None;
        }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let sealed: usize = self.sealed.iter().map(|c| c.chunk.heap_bytes()).sum();
        let extra = self.extra.as_ref().map_or(0, |e| {
            size_of::<SeriesExtra>()
                + e.starts.heap_bytes()
                + e.histograms.as_ref().map_or(0, |h| size_of::<HistogramEncoder>() + h.heap_bytes())
                + e.ooo.iter().map(OooBuffer::heap_bytes).sum::<usize>()
        });
        self.floats.heap_bytes() + self.sealed.capacity() * size_of::<HeadChunk>() + sealed + extra
    }
}
