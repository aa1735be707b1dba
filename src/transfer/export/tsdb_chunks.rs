//! The segment files of a TSDB block, and the choice of samples that go into them.
//!
//! ```text
//! segment: u32 magic | u8 version | 3 zero bytes | chunks
//! chunk:   uvarint length of data | u8 encoding | data | CRC-32C of encoding and data
//! ```
//!
//! *Not here:* the encoding of a chunk's data (`chunk::prometheus`).

use std::borrow::Cow;

use super::Summary;
use super::tsdb_index::{ChunkMeta, put_crc};
use metrolith_model::chunk::prometheus::{PrometheusChunk, PrometheusEncoder};
use metrolith_model::codec::put_varint;
use metrolith_model::{Columns, Histogram, ResetHint};

pub(super) const MAX_SEGMENT_BYTES: usize = 512 << 20;

const SEGMENT_HEADER: [u8; 8] = [0x85, 0xbd, 0x40, 0xdd, 1, 0, 0, 0];
/// The most that length, encoding and CRC add to a chunk's data.
const MAX_FRAME_BYTES: usize = 5 + 1 + 4;

const CUSTOM_BUCKETS: &str = "native histogram samples with custom buckets (Prometheus 2 cannot read them)";

/// The segment files of one block.
pub(super) struct Segments {
    max_bytes: usize,
    full: Vec<Vec<u8>>,
    open: Vec<u8>,
}

impl Segments {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self { max_bytes, full: Vec::new(), open: SEGMENT_HEADER.to_vec() }
    }

    fn push(&mut self, chunk: PrometheusChunk) -> ChunkMeta {
        if self.open.len() + chunk.bytes.len() + MAX_FRAME_BYTES > self.max_bytes {
            self.full.push(std::mem::replace(&mut self.open, SEGMENT_HEADER.to_vec()));
        }
        let reference = ((self.full.len() as u64) << 32) | self.open.len() as u64;
        put_varint(&mut self.open, chunk.bytes.len() as u64);
        let checked_from = self.open.len();
        self.open.push(chunk.encoding as u8);
        self.open.extend_from_slice(&chunk.bytes);
        put_crc(&mut self.open, checked_from);
        ChunkMeta { min_t: chunk.min_t, max_t: chunk.max_t, reference }
    }

    /// Each segment's path within the block, and its content.
    pub(super) fn into_files(self) -> impl Iterator<Item = (String, Vec<u8>)> {
        let segments = self.full.into_iter().chain([self.open]);
        segments.enumerate().map(|(i, bytes)| (format!("chunks/{:06}", i + 1), bytes))
    }
}

/// Adds the samples of one series to `segments` and counts them in `summary`.
pub(super) fn encode_samples(samples: &Columns, segments: &mut Segments, summary: &mut Summary) -> Vec<ChunkMeta> {
    let mut encoder = PrometheusEncoder::default();
    let mut chunks = Vec::new();
    let mut previous = None;
    for (i, (&t, &value)) in samples.timestamps.iter().zip(&samples.values).enumerate() {
        let histogram = samples.histogram(i).map(|h| &**h);
        let finished = match histogram {
            Some(h) if h.is_custom() && !h.is_stale() => {
                summary.leave_out(CUSTOM_BUCKETS, 1);
                continue;
            }
            Some(h) => encoder.push_histogram(t, &with_known_hint(previous, h)),
            None => encoder.push_float(t, value),
        };
        previous = histogram;
        // Count the sample as written, and its start timestamp, if it has one, as left out.
        summary.count_without_start(samples.start(i));
        chunks.extend(finished.map(|chunk| segments.push(chunk)));
    }
    chunks.extend(encoder.finish().map(|chunk| segments.push(chunk)));
    chunks
}

/// Marks a histogram as "no reset" if it has the layout of its predecessor and no count has fallen. Most senders give
/// no hint, and the encoder would start a chunk for each such sample.
fn with_known_hint<'a>(previous: Option<&Histogram>, h: &'a Histogram) -> Cow<'a, Histogram> {
    fn counts(h: &Histogram) -> impl Iterator<Item = &f64> {
        [&h.count, &h.zero_count].into_iter().chain(&h.positive).chain(&h.negative)
    }
    let continues = |before: &Histogram| {
        !before.is_stale()
            && (before.schema, before.zero_threshold) == (h.schema, h.zero_threshold)
            && (&before.positive_spans, &before.negative_spans) == (&h.positive_spans, &h.negative_spans)
            && counts(before).zip(counts(h)).all(|(before, now)| before <= now)
    };
    if h.reset_hint == ResetHint::Unknown && previous.is_some_and(continues) {
        Cow::Owned(Histogram { reset_hint: ResetHint::NotReset, ..h.clone() })
    } else {
        Cow::Borrowed(h)
    }
}
