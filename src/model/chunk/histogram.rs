//! Native histogram encoding: each sample is stored as a delta from its predecessor.
//!
//! The rules for counter reset hints follow Prometheus `tsdb/chunkenc/histogram_meta.go`. Unlike in Prometheus, new
//! buckets do not recode the chunk: a sample with a different layout stores its own spans.
//!
//! *Terms:*
//! - *layout*: the positive and negative spans of a histogram.
//! - *count encoding*: integer deltas or float XORs.
//!
//! *Flow:*
//! 1. The caller checks [`HistogramEncoder::accepts`], and finishes the chunk if that returns `false`.
//! 2. [`HistogramEncoder::push`] appends the sample. The first sample also writes the payload header.
//!
//! *Invariants:*
//! - All samples of a chunk share schema, zero threshold, custom bounds, gauge flag and count encoding.
//! - No count decreases within a counter chunk, and only the last sample may be a stale marker.
//! - A reader can therefore derive hints: `Unknown` for the first sample of a counter chunk, `NotReset` for the rest.
//!
//! *Not here:* the chunk header (`packed`), cutting chunks at the end of a 2 h window (`head`).

use std::sync::Arc;

use super::bits::{
    BitReader, FreeBits, push_bits, push_dod, push_signed, push_varint, push_zigzag, read_dod, read_each_signed,
    read_signed, take_varint, take_zigzag,
};
use super::packed::HEADER_LEN;
use super::{Chunk, ChunkKind, Error, StartRuns};
use crate::histogram::runs::HistogramView;
use crate::simd::vectorised;
use crate::{Histogram, ResetHint, Span, TimeRange};

/// Payload flag: the chunk holds gauge histograms.
const GAUGE: u8 = 1;
/// Payload flag: the sender's counts were integers.
const INTEGER: u8 = 2;
/// Limit on the decoded heap size of one chunk. Encoders stay far below it.
const MAX_DECODED_BYTES: usize = 64 << 20;
/// Decoded heap size at which an encoder cuts the chunk.
const TARGET_DECODED_BYTES: usize = 4 << 20;
const MAX_SAMPLES: usize = 128;

/// An open histogram chunk.
#[derive(Debug, Clone, Default)]
pub struct HistogramEncoder {
    buf: Vec<u8>,
    /// The unused bits in the last byte of `buf`.
    free: FreeBits,
    count: u16,
    /// Whether the chunk encodes counts as integer deltas.
    integer: bool,
    /// The newest timestamp.
    t: i64,
    /// The distance between the two newest timestamps, the base of the next delta-of-delta (`dod`).
    delta: u32,
    decoded_bytes: usize,
    last: Option<Arc<Histogram>>,
}

impl HistogramEncoder {
    /// The number of samples in the open chunk.
    pub fn len(&self) -> usize {
        usize::from(self.count)
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Encoded size of the open chunk.
    pub fn bytes(&self) -> usize {
        self.buf.len()
    }

    /// Heap usage, including the newest histogram.
    #[inline]
    pub fn heap_bytes(&self) -> usize {
        self.buf.capacity() + self.last.as_ref().map_or(0, |h| h.heap_bytes() + 16)
    }

    /// Timestamp of the oldest sample, if any.
    pub fn first_t(&self) -> Option<i64> {
        self.buf.get(8..HEADER_LEN).and_then(|b| b.first_chunk::<8>()).map(|b| i64::from_le_bytes(*b))
    }

    pub fn last(&self) -> Option<&Arc<Histogram>> {
        self.last.as_ref()
    }

    /// Whether `h` may follow the newest sample in the same chunk.
    pub fn accepts(&self, h: &Histogram) -> bool {
        let Some(last) = &self.last else { return true };
        if self.len() >= MAX_SAMPLES || self.decoded_bytes >= TARGET_DECODED_BYTES || last.is_stale() {
            return false;
        }
        if h.is_stale() {
            return true;
        }
        let is_gauge = h.reset_hint == ResetHint::Gauge;
        h.integer == last.integer
            && counts_are_integers(h) == self.integer
            && is_gauge == (last.reset_hint == ResetHint::Gauge)
            && h.schema == last.schema
            && h.zero_threshold.to_bits() == last.zero_threshold.to_bits()
            && h.custom_values == last.custom_values
            && (is_gauge || (h.reset_hint != ResetHint::Reset && !is_counter_reset(last, h)))
    }

    /// Appends a sample that passed [`HistogramEncoder::accepts`]. The caller must keep `t` increasing and the chunk's
    /// time range below 2³² ms.
    pub fn push(&mut self, t: i64, h: Arc<Histogram>) {
        let empty = Histogram::default();
        let is_stale = h.is_stale();
        self.decoded_bytes += decoded_size(&h);
        if self.count == 0 {
            self.integer = counts_are_integers(&h);
            self.push_header(t, &h);
            self.push_values(&empty, &h, true);
        } else {
            let delta = (t - self.t) as u32;
            push_dod(&mut self.buf, &mut self.free, i64::from(delta) - i64::from(self.delta));
            self.delta = delta;
            let last = self.last.take().unwrap_or_default();
            if is_stale {
                // A stale marker is identified by its sum, so its buckets are dropped.
                self.push_values(&last, &Histogram { sum: h.sum, ..empty }, false);
            } else {
                self.push_values(&last, &h, false);
            }
        }
        self.t = t;
        self.count += 1;
        self.last = Some(h);
    }

    fn push_header(&mut self, t: i64, h: &Histogram) {
        let flag = |is_set: bool, bit: u8| if is_set { bit } else { 0 };
        self.buf.clear();
        self.buf.extend_from_slice(&[0; 8]);
        self.buf.extend_from_slice(&t.to_le_bytes());
        self.buf.push(flag(h.reset_hint == ResetHint::Gauge, GAUGE) | flag(h.integer, INTEGER));
        push_zigzag(&mut self.buf, i64::from(h.schema));
        self.buf.extend_from_slice(&h.zero_threshold.to_bits().to_le_bytes());
        push_varint(&mut self.buf, h.custom_values.len() as u64);
        for bound in &h.custom_values {
            self.buf.extend_from_slice(&bound.to_bits().to_le_bytes());
        }
        self.free = FreeBits::default();
    }

    /// Appends layout, counts and sum relative to `last`. After a layout change, buckets are relative to 0.
    fn push_values(&mut self, last: &Histogram, h: &Histogram, is_first: bool) {
        let same_layout =
            !is_first && h.positive_spans == last.positive_spans && h.negative_spans == last.negative_spans;
        push_bits(&mut self.buf, &mut self.free, u64::from(!same_layout), 1);
        if !same_layout {
            self.push_spans(&h.positive_spans);
            self.push_spans(&h.negative_spans);
        }
        self.push_number(last.count, h.count);
        self.push_number(last.zero_count, h.zero_count);
        push_xor(&mut self.buf, &mut self.free, last.sum, h.sum);
        for (before, current) in [(&last.positive, &h.positive), (&last.negative, &h.negative)] {
            for (i, n) in current.iter().enumerate() {
                let from = if same_layout { before.get(i).copied().unwrap_or(0.0) } else { 0.0 };
                self.push_number(from, *n);
            }
        }
    }

    fn push_spans(&mut self, spans: &[Span]) {
        push_signed(&mut self.buf, &mut self.free, spans.len() as i64);
        for span in spans {
            push_signed(&mut self.buf, &mut self.free, i64::from(span.offset));
            push_signed(&mut self.buf, &mut self.free, i64::from(span.length));
        }
    }

    fn push_number(&mut self, last: f64, current: f64) {
        if self.integer {
            push_signed(&mut self.buf, &mut self.free, (current as i64).wrapping_sub(last as i64));
        } else {
            push_xor(&mut self.buf, &mut self.free, last, current);
        }
    }

    /// Copies the samples into a finished chunk. Returns `None` if the encoder is empty.
    #[inline]
    pub fn snapshot(&self, starts: Option<&StartRuns>) -> Option<Chunk> {
        let kind = if self.integer { ChunkKind::IntegerHistogram } else { ChunkKind::FloatHistogram };
        (self.count > 0).then(|| Chunk::from_encoder(kind, self.count, self.t, &self.buf, starts))
    }

    /// Finishes the chunk and resets the encoder.
    pub fn finish(&mut self, starts: Option<&StartRuns>) -> Option<Chunk> {
        let chunk = self.snapshot(starts);
        *self = Self::default();
        chunk
    }
}

/// Heap size of a decoded histogram, from its vectors' lengths. Their capacities differ between replicas, and all
/// replicas must cut chunks at the same samples.
fn decoded_size(h: &Histogram) -> usize {
    let spans = h.positive_spans.len() + h.negative_spans.len();
    size_of::<Histogram>() + 8 * (spans + h.positive.len() + h.negative.len() + h.custom_values.len())
}

/// Whether every count round-trips through `i64`, as the integer encoding requires.
fn counts_are_integers(h: &Histogram) -> bool {
    let is_integer = |c: &f64| (*c as i64 as f64).to_bits() == c.to_bits();
    h.integer
        && is_integer(&h.count)
        && is_integer(&h.zero_count)
        && h.positive.iter().all(is_integer)
        && h.negative.iter().all(is_integer)
}

/// Whether any count decreased from `last` to `current`.
fn is_counter_reset(last: &Histogram, current: &Histogram) -> bool {
    current.count < last.count
        || current.zero_count < last.zero_count
        || any_bucket_decreased((&last.positive_spans, &last.positive), (&current.positive_spans, &current.positive))
        || any_bucket_decreased((&last.negative_spans, &last.negative), (&current.negative_spans, &current.negative))
}

fn any_bucket_decreased(last: (&[Span], &[f64]), current: (&[Span], &[f64])) -> bool {
    if last.0 == current.0 {
        return last.1.iter().zip(current.1).any(|(l, n)| n < l);
    }
    let mut current_buckets = buckets(current).peekable();
    buckets(last).filter(|(_, count)| *count > 0.0).any(|(index, count)| {
        while current_buckets.next_if(|(i, _)| *i < index).is_some() {}
        current_buckets.next_if(|(i, _)| *i == index).is_none_or(|(_, n)| n < count)
    })
}

/// Bucket indices with their counts.
fn buckets<'a>((spans, counts): (&'a [Span], &'a [f64])) -> impl Iterator<Item = (i64, f64)> + 'a {
    let mut next = 0i64;
    let indices = spans.iter().flat_map(move |span| {
        let from = next + i64::from(span.offset);
        next = from + i64::from(span.length);
        from..next
    });
    indices.zip(counts.iter().copied())
}

/// Writes `0` for equal bits; otherwise `1`, the leading zeros (6 bits), length − 1 (6 bits) and the significant bits.
fn push_xor(buf: &mut Vec<u8>, free: &mut FreeBits, last: f64, current: f64) {
    let xor = last.to_bits() ^ current.to_bits();
    if xor == 0 {
        return push_bits(buf, free, 0, 1);
    }
    let (leading, trailing) = (xor.leading_zeros(), xor.trailing_zeros());
    let bits = 64 - leading - trailing;
    push_bits(buf, free, (1 << 12) | (u64::from(leading) << 6) | u64::from(bits - 1), 13);
    push_bits(buf, free, xor >> trailing, bits);
}

#[inline(always)]
fn read_xor(r: &mut BitReader<'_>, last: f64) -> Result<f64, Error> {
    if !r.read_bit() {
        return Ok(last);
    }
    let (leading, bits) = (r.read(6) as u32, r.read(6) as u32 + 1);
    if leading + bits > 64 {
        return Err(Error::Malformed("an XOR has more than 64 bits"));
    }
    Ok(f64::from_bits(last.to_bits() ^ (r.read(bits) << (64 - leading - bits))))
}

#[inline(always)]
fn with_delta(count: f64, delta: i64) -> f64 {
    // Below 2⁵², both ways are exact.
    if count.abs() < 4e15 && i32::try_from(delta).is_ok() {
        count + delta as f64
    } else {
        (count as i64).wrapping_add(delta) as f64
    }
}

struct HistogramDecoder<'a> {
    r: BitReader<'a>,
    integer: bool,
    /// The previous sample; initialised from the payload header.
    last: Histogram,
}

/// A decoded sample.
pub(super) struct DecodedSample<'a> {
    /// The position in the chunk.
    pub index: usize,
    pub t: i64,
    pub histogram: HistogramView<'a>,
    /// Whether the sample that was passed on before is of this chunk, and has the same layout.
    pub continues_run: bool,
}

/// Passes the samples of a histogram payload that lie in `range` to `each`. Returns the last timestamp of the payload,
/// unless that is after the range.
pub(super) fn decode(
    kind: ChunkKind,
    mut payload: &[u8],
    first_t: i64,
    count: usize,
    range: TimeRange,
    each: impl FnMut(DecodedSample<'_>),
) -> Result<Option<i64>, Error> {
    let last = read_header(&mut payload)?;
    let decoder = HistogramDecoder { r: BitReader::new(payload), integer: kind == ChunkKind::IntegerHistogram, last };
    vectorised(
        #[inline(always)]
        || decode_samples(decoder, first_t, count, range, each),
    )
}

#[inline(always)]
fn decode_samples(
    mut d: HistogramDecoder<'_>,
    first_t: i64,
    count: usize,
    range: TimeRange,
    mut each: impl FnMut(DecodedSample<'_>),
) -> Result<Option<i64>, Error> {
    let (mut t, mut delta, mut decoded_bytes) = (first_t, 0i64, 0usize);
    for i in 0..count {
        if i > 0 {
            let word = d.r.peek();
            delta += read_dod(&mut d.r, word);
            t = t.wrapping_add(delta);
            if delta <= 0 {
                return Err(Error::Malformed("timestamps are not strictly increasing"));
            }
        }
        if t > range.end {
            return Ok(None);
        }
        let has_new_layout = d.next()?;
        d.r.check_overrun("the histograms")?;
        if t < range.start {
            continue;
        }
        if i > 0 && d.last.reset_hint != ResetHint::Gauge {
            d.last.reset_hint = ResetHint::NotReset;
        }
        let continues_run = decoded_bytes > 0 && !has_new_layout;
        decoded_bytes += decoded_size(&d.last);
        if decoded_bytes > MAX_DECODED_BYTES {
            return Err(Error::Malformed("the decoded histograms exceed the size limit"));
        }
        each(DecodedSample { index: i, t, histogram: (&d.last).into(), continues_run });
    }
    Ok(Some(t))
}

fn read_header(payload: &mut &[u8]) -> Result<Histogram, Error> {
    let len = payload.len();
    let truncated = || Error::Truncated { len, part: "the histogram header" };
    let (flags, rest) = payload.split_first().ok_or_else(truncated)?;
    *payload = rest;
    let schema = i32::try_from(take_zigzag(payload)?).map_err(|_| Error::Malformed("the schema overflows i32"))?;
    let next_f64 = |payload: &mut &[u8]| {
        let (bytes, rest) = payload.split_first_chunk::<8>().ok_or_else(truncated)?;
        *payload = rest;
        Ok(f64::from_bits(u64::from_le_bytes(*bytes)))
    };
    let zero_threshold = next_f64(payload)?;
    let bounds = take_varint(payload)?;
    if bounds > (payload.len() / 8) as u64 {
        return Err(truncated());
    }
    let custom_values = (0..bounds).map(|_| next_f64(payload)).collect::<Result<Vec<f64>, Error>>()?;
    let reset_hint = if flags & GAUGE != 0 { ResetHint::Gauge } else { ResetHint::Unknown };
    Ok(Histogram {
        integer: flags & INTEGER != 0,
        schema,
        reset_hint,
        zero_threshold,
        custom_values,
        ..Histogram::default()
    })
}

impl HistogramDecoder<'_> {
    /// Decodes the next sample into `last`, and returns whether it has spans of its own.
    #[inline(always)]
    fn next(&mut self) -> Result<bool, Error> {
        let has_new_layout = self.r.read_bit();
        if has_new_layout {
            (self.last.positive_spans, self.last.positive) = self.read_spans()?;
            (self.last.negative_spans, self.last.negative) = self.read_spans()?;
        }
        self.last.count = self.read_number(self.last.count)?;
        self.last.zero_count = self.read_number(self.last.zero_count)?;
        self.last.sum = read_xor(&mut self.r, self.last.sum)?;
        let buckets = self.last.positive.len() + self.last.negative.len();
        if buckets > self.r.remaining() {
            return Err(Error::Malformed("more buckets than the remaining data can hold"));
        }
        for counts in [&mut self.last.positive, &mut self.last.negative] {
            if self.integer {
                read_each_signed(&mut self.r, counts, |count, delta| *count = with_delta(*count, delta));
            } else {
                counts.iter_mut().try_for_each(|count| read_xor(&mut self.r, *count).map(|next| *count = next))?;
            }
        }
        Ok(has_new_layout)
    }

    #[inline(always)]
    fn read_number(&mut self, last: f64) -> Result<f64, Error> {
        if self.integer {
            return Ok(with_delta(last, read_signed(&mut self.r)));
        }
        read_xor(&mut self.r, last)
    }

    /// Reads the positive or negative spans, and returns them with zeroed buckets.
    fn read_spans(&mut self) -> Result<(Vec<Span>, Vec<f64>), Error> {
        let too_many = Error::Malformed("more spans or buckets than the remaining data can hold");
        let spans = read_signed(&mut self.r);
        // A span needs at least two bits, and a bucket at least one.
        if spans < 0 || spans as u64 > self.r.remaining() as u64 / 2 {
            return Err(too_many);
        }
        let (mut out, mut buckets) = (Vec::with_capacity(spans as usize), 0u64);
        for _ in 0..spans {
            let (offset, length) = (read_signed(&mut self.r), read_signed(&mut self.r));
            let (Ok(offset), Ok(length)) = (i32::try_from(offset), u32::try_from(length)) else {
                return Err(Error::Malformed("a span is out of range"));
            };
            buckets += u64::from(length);
            out.push(Span { offset, length });
        }
        if buckets > self.r.remaining() as u64 {
            return Err(too_many);
        }
        Ok((out, vec![0.0; buckets as usize]))
    }
}
