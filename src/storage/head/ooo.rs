//! Buffers the out-of-order samples of one series, for one generation of one window.
//!
//! *Invariants:* samples are sorted and their timestamps unique. The buffer is checked every [`MIN_PACK_SAMPLES`]
//! samples. It is *packed* (encoded into chunks) if it holds at least a quarter as many samples as the sealed chunks it
//! overlaps, or at least [`MAX_BUFFERED_SAMPLES`]. Packing re-encodes those chunks, so the ratio limits that work.
//!
//! *Not here:* verdicts (`late`), merging on read (`chunk::iter`).

use std::sync::Arc;

use super::append::{MAX_CHUNK_BYTES, MAX_CHUNK_SAMPLES};
use metrolith_model::chunk::{Chunk, FloatEncoder, HistogramEncoder, StartRuns};
use metrolith_model::{Columns, Histogram, ResetHint, TimeRange};

/// Packing is considered each time the buffer grows by this many samples.
const MIN_PACK_SAMPLES: usize = 96;
/// From this size on, the buffer is packed regardless of the chunks it overlaps.
const MAX_BUFFERED_SAMPLES: usize = 4096;
/// The buffer is packed when the sealed chunks it overlaps hold at most this many times its samples.
const PACK_RATIO: usize = 4;

#[derive(Debug, Clone)]
pub(super) enum OooValue {
    Float(f64),
    Histogram(Arc<Histogram>),
}

#[derive(Debug, Clone)]
pub(super) struct OooSample {
    pub(super) t: i64,
    /// The start (created) timestamp; 0 means none.
    pub(super) start: i64,
    pub(super) value: OooValue,
}

#[derive(Debug, Clone)]
pub(super) struct OooBuffer {
    /// The window's number: its start time divided by its length.
    pub(super) window: i32,
    pub(super) generation: u32,
    samples: Vec<OooSample>,
    /// Heap bytes of histograms.
    histogram_bytes: usize,
}

impl OooBuffer {
    pub(super) fn new(window: i32, generation: u32) -> Self {
        Self { window, generation, samples: Vec::new(), histogram_bytes: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.samples.len()
    }

    /// Adds samples whose timestamps are not in the buffer yet.
    pub(super) fn extend(&mut self, samples: impl Iterator<Item = OooSample>) {
        let before = self.samples.len();
        for sample in samples {
            self.push(sample);
        }
        if self.samples.len() == before + 1 {
            let at = self.samples[..before].partition_point(|other| other.t < self.samples[before].t);
            self.samples[at..].rotate_right(1);
        } else {
            self.sort();
        }
    }

    /// Adds all samples of a decoded chunk without sorting. Call [`Self::sort`] afterwards.
    pub(super) fn add_columns(&mut self, columns: &Columns) {
        for_each_sample(columns, |sample| self.push(sample));
    }

    fn push(&mut self, sample: OooSample) {
        if let OooValue::Histogram(histogram) = &sample.value {
            self.histogram_bytes += histogram.heap_bytes();
        }
        self.samples.push(sample);
    }

    pub(super) fn sort(&mut self) {
        self.samples.sort_by_key(|sample| sample.t);
    }

    /// Whether to pack the buffer now that it has grown from `before` samples. `overlapping` counts the samples in
    /// overlapping sealed chunks; it is slow, so it is called only if needed.
    pub(super) fn should_pack(&self, before: usize, overlapping: impl FnOnce() -> usize) -> bool {
        let len_now = self.samples.len();
        len_now / MIN_PACK_SAMPLES > before / MIN_PACK_SAMPLES
            && (len_now >= MAX_BUFFERED_SAMPLES || len_now * PACK_RATIO >= overlapping())
    }

    /// From the first to the last sample.
    pub(super) fn range(&self) -> TimeRange {
        let time = |sample: Option<&OooSample>| sample.map_or(0, |sample| sample.t);
        TimeRange::new(time(self.samples.first()), time(self.samples.last()))
    }

    pub(super) fn value_at(&self, t: i64) -> Option<&OooValue> {
        let at = self.samples.binary_search_by_key(&t, |sample| sample.t).ok()?;
        Some(&self.samples[at].value)
    }

    /// Encodes the samples into chunks, with floats and histograms in separate ones.
    pub(super) fn pack(&self) -> Vec<Chunk> {
        let mut out = Vec::new();
        let (mut floats, mut float_starts) = (FloatEncoder::default(), StartRuns::default());
        let (mut histograms, mut histogram_starts) = (HistogramEncoder::default(), StartRuns::default());
        for sample in &self.samples {
            match &sample.value {
                OooValue::Float(v) => {
                    if floats.len() >= MAX_CHUNK_SAMPLES || floats.bytes() >= MAX_CHUNK_BYTES {
                        out.extend(floats.finish(Some(&float_starts)));
                        float_starts.clear();
                    }
                    float_starts.push(floats.len(), sample.start);
                    floats.push(sample.t, *v);
                }
                OooValue::Histogram(h) => {
                    if !histograms.accepts(h) || histograms.bytes() >= 2 * MAX_CHUNK_BYTES {
                        out.extend(histograms.finish(Some(&histogram_starts)));
                        histogram_starts.clear();
                    }
                    histogram_starts.push(histograms.len(), sample.start);
                    histograms.push(sample.t, Arc::clone(h));
                }
            }
        }
        out.extend(floats.finish(Some(&float_starts)));
        out.extend(histograms.finish(Some(&histogram_starts)));
        out
    }

    pub(super) fn has_histograms(&self) -> bool {
        self.histogram_bytes > 0
    }

    pub(super) fn heap_bytes(&self) -> usize {
        size_of::<Self>() + self.samples.capacity() * size_of::<OooSample>() + self.histogram_bytes
    }
}

/// Calls `visit` with each sample of a decoded chunk.
pub(super) fn for_each_sample(columns: &Columns, mut visit: impl FnMut(OooSample)) {
    let mut histograms = columns.histograms.iter().peekable();
    for (i, (t, v)) in columns.timestamps.iter().zip(&columns.values).enumerate() {
        let value = match histograms.next_if(|(at, _)| *at as usize == i) {
            Some((_, h)) => OooValue::Histogram(clear_hint(h)),
            None => OooValue::Float(*v),
        };
        visit(OooSample { t: *t, start: columns.start(i), value });
    }
}

/// Clears a `NotReset` hint, which is only valid for the sample's position in the chunk it was decoded from.
fn clear_hint(h: &Arc<Histogram>) -> Arc<Histogram> {
    if h.reset_hint != ResetHint::NotReset {
        return Arc::clone(h);
    }
    Arc::new(Histogram { reset_hint: ResetHint::Unknown, ..(**h).clone() })
}
