//! Encodes chunks in the Prometheus TSDB format, for remote read and for exports. The decoder is in `tsdb`.
//!
//! *Invariants:*
//! - A chunk holds at most [`MAX_SAMPLES`] samples of one kind.
//! - Readers assume no counter reset within a histogram chunk, so every possible reset starts a new chunk.
//! - All histograms are encoded with float counts, which also represent integer counts.
//!
//! *Not here:* Metrolith's own encodings (`float`, `histogram`), remote read messages (`query::lookups::read`).
//!
//! Source: Prometheus `tsdb/docs/format/chunks.md`.

use super::bits::{FreeBits, push_bits};
use crate::codec::zigzag;
use crate::{Histogram, ResetHint, Span};

/// The number of samples at which Prometheus cuts a chunk.
pub const MAX_SAMPLES: u16 = 120;

/// Exponents (for a mantissa in `[0.5, 1)`) of the zero thresholds that can be encoded in one byte.
const THRESHOLD_EXPONENTS: std::ops::RangeInclusive<i32> = -242..=11;
/// A custom bucket bound is encoded as a whole number of thousandths only up to this number.
const MAX_THOUSANDTHS: f64 = 33_554_430.0;

/// The encoding of a chunk. The discriminant is the wire value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Encoding {
    /// The encoding for float samples.
    Xor = 1,
    /// Histograms with float counts.
    FloatHistogram = 3,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrometheusChunk {
    pub min_t: i64,
    pub max_t: i64,
    pub encoding: Encoding,
    pub bytes: Vec<u8>,
}

/// Encodes the samples of one series, which must arrive in time order.
#[derive(Debug, Default)]
pub struct PrometheusEncoder {
    open: Option<OpenPrometheusChunk>,
}

#[derive(Debug)]
struct OpenPrometheusChunk {
    out: BitWriter,
    samples: u16,
    min_t: i64,
    t: i64,
    delta: i64,
    state: ValueState,
}

#[derive(Debug)]
enum ValueState {
    Floats(Xor),
    Histograms(Box<HistogramState>),
}

/// A chunk's first histogram, whose spans all others share, and the XOR state of count, zero count, sum and buckets.
#[derive(Debug)]
struct HistogramState {
    first: Histogram,
    values: Vec<Xor>,
}

impl PrometheusEncoder {
    /// Appends a float. Returns the previous chunk if this sample starts a new one.
    pub fn push_float(&mut self, t: i64, v: f64) -> Option<PrometheusChunk> {
        if let Some(open) = &mut self.open
            && open.samples < MAX_SAMPLES
            && let ValueState::Floats(last) = &mut open.state
        {
            let (delta, samples) = (t - open.t, open.samples);
            match samples {
                1 => open.out.uvarint(delta as u64),
                _ => open.out.dod(delta - open.delta),
            }
            last.push(&mut open.out, v);
            open.record_sample(t, delta);
            return None;
        }
        let finished = self.finish();
        let mut out = BitWriter::with_header(2);
        out.uvarint(zigzag(t));
        out.bits(v.to_bits(), 64);
        self.open = Some(OpenPrometheusChunk::new(out, t, ValueState::Floats(Xor::new(v))));
        finished
    }

    /// Appends a histogram. Returns the previous chunk if this sample starts a new one.
    pub fn push_histogram(&mut self, t: i64, h: &Histogram) -> Option<PrometheusChunk> {
        if let Some(open) = &mut self.open
            && open.samples < MAX_SAMPLES
            && let ValueState::Histograms(layout) = &mut open.state
            && layout.accepts(h)
        {
            let delta = t - open.t;
            open.out.varbit(delta - open.delta);
            let values = [h.count, h.zero_count, h.sum];
            let values = values.iter().chain(&h.positive).chain(&h.negative);
            layout.values.iter_mut().zip(values).for_each(|(last, v)| last.push(&mut open.out, *v));
            open.record_sample(t, delta);
            return None;
        }
        let finished = self.finish();
        let stale = Histogram { sum: h.sum, ..Histogram::default() };
        self.open = Some(OpenPrometheusChunk::with_histogram(t, if h.is_stale() { &stale } else { h }));
        finished
    }

    /// Finishes and returns the open chunk, if any.
    pub fn finish(&mut self) -> Option<PrometheusChunk> {
        let mut open = self.open.take()?;
        open.out.buf[..2].copy_from_slice(&open.samples.to_be_bytes());
        let encoding = match open.state {
            ValueState::Floats(_) => Encoding::Xor,
            ValueState::Histograms(_) => Encoding::FloatHistogram,
        };
        Some(PrometheusChunk { min_t: open.min_t, max_t: open.t, encoding, bytes: open.out.buf })
    }
}

impl OpenPrometheusChunk {
    fn new(out: BitWriter, t: i64, state: ValueState) -> Self {
        Self { out, samples: 1, min_t: t, t, delta: 0, state }
    }

    fn record_sample(&mut self, t: i64, delta: i64) {
        (self.t, self.delta) = (t, delta);
        self.samples += 1;
    }

    fn with_histogram(t: i64, h: &Histogram) -> Self {
        let mut out = BitWriter::with_header(3);
        out.buf[2] = match h.reset_hint {
            ResetHint::Unknown => 0,
            ResetHint::NotReset => 0b0100_0000,
            ResetHint::Reset => 0b1000_0000,
            ResetHint::Gauge => 0b1100_0000,
        };
        out.zero_threshold(h.zero_threshold);
        out.varbit(i64::from(h.schema));
        out.spans(&h.positive_spans);
        out.spans(&h.negative_spans);
        if h.is_custom() {
            out.varbit_unsigned(h.custom_values.len() as u64);
            h.custom_values.iter().for_each(|bound| out.custom_bound(*bound));
        }
        out.varbit(t);
        let values = [h.count, h.zero_count, h.sum];
        let values: Vec<Xor> = values.iter().chain(&h.positive).chain(&h.negative).map(|v| Xor::new(*v)).collect();
        values.iter().for_each(|v| out.bits(v.bits, 64));
        Self::new(out, t, ValueState::Histograms(Box::new(HistogramState { first: h.clone(), values })))
    }
}

impl HistogramState {
    /// Whether a histogram can follow in the same chunk.
    fn accepts(&self, h: &Histogram) -> bool {
        let is_gauge = |h: &Histogram| h.reset_hint == ResetHint::Gauge;
        let bits_equal = |a: &[f64], b: &[f64]| a.iter().map(|v| v.to_bits()).eq(b.iter().map(|v| v.to_bits()));
        !h.is_stale()
            && !self.first.is_stale()
            && is_gauge(h) == is_gauge(&self.first)
            && (is_gauge(h) || h.reset_hint == ResetHint::NotReset)
            && h.schema == self.first.schema
            && h.zero_threshold == self.first.zero_threshold
            && h.positive_spans == self.first.positive_spans
            && h.negative_spans == self.first.negative_spans
            && bits_equal(&h.custom_values, &self.first.custom_values)
    }
}

/// Encodes each float of a sequence as the XOR with its predecessor.
#[derive(Debug, Clone, Copy)]
pub struct Xor {
    bits: u64,
    /// The leading and trailing zeros of the last XOR that was written with its own counts. Later XORs reuse these
    /// counts while their set bits fit between them.
    window: Option<(u32, u32)>,
}

impl Xor {
    fn new(v: f64) -> Self {
        Self { bits: v.to_bits(), window: None }
    }

    fn push(&mut self, out: &mut BitWriter, v: f64) {
        let xor = self.bits ^ v.to_bits();
        self.bits = v.to_bits();
        if xor == 0 {
            return out.bits(0, 1);
        }
        // Five bits hold the number of leading zeros.
        let (leading, trailing) = (xor.leading_zeros().min(31), xor.trailing_zeros());
        if let Some((l, t)) = self.window
            && leading >= l
            && trailing >= t
        {
            out.bits(0b10, 2);
            return out.bits(xor >> t, 64 - l - t);
        }
        self.window = Some((leading, trailing));
        let width = 64 - leading - trailing;
        out.bits(0b11, 2);
        out.bits(u64::from(leading), 5);
        // A width of 64 does not fit in 6 bits and is written as 0, which is never a real width.
        out.bits(u64::from(width % 64), 6);
        out.bits(xor >> trailing, width);
    }
}

/// Whether `v` fits in `n` bits in the Prometheus encoding, whose range is `-(2ⁿ⁻¹ - 1)..=2ⁿ⁻¹`.
fn fits(v: i64, n: u32) -> bool {
    let half = 1i64 << (n - 1);
    (1 - half..=half).contains(&v)
}

#[derive(Debug)]
struct BitWriter {
    buf: Vec<u8>,
    free: FreeBits,
}

impl BitWriter {
    fn with_header(bytes: usize) -> Self {
        let mut buf = Vec::with_capacity(128);
        buf.resize(bytes, 0);
        Self { buf, free: FreeBits::default() }
    }

    fn bits(&mut self, value: u64, n: u32) {
        push_bits(&mut self.buf, &mut self.free, value, n);
    }

    fn signed(&mut self, v: i64, n: u32) {
        self.bits(v as u64 & (u64::MAX >> (64 - n)), n);
    }

    fn uvarint(&mut self, mut v: u64) {
        while v >= 0x80 {
            self.bits(v & 0x7f | 0x80, 8);
            v >>= 7;
        }
        self.bits(v, 8);
    }

    /// Writes a timestamp delta-of-delta of a float chunk.
    fn dod(&mut self, v: i64) {
        if v == 0 {
            return self.bits(0, 1);
        }
        for (prefix, prefix_bits, n) in [(0b10, 2, 14), (0b110, 3, 17), (0b1110, 4, 20)] {
            if fits(v, n) {
                self.bits(prefix, prefix_bits);
                return self.signed(v, n);
            }
        }
        self.bits(0b1111, 4);
        self.bits(v as u64, 64);
    }

    /// Writes a signed number of a histogram chunk.
    fn varbit(&mut self, v: i64) {
        match VARBIT.iter().position(|n| if *n == 0 { v == 0 } else { fits(v, *n) }) {
            Some(class) => self.class(class, v as u64),
            None => self.class(VARBIT.len(), v as u64),
        }
    }

    /// Writes an unsigned number of a histogram chunk.
    fn varbit_unsigned(&mut self, v: u64) {
        let class = VARBIT.iter().position(|n| v.checked_shr(*n) == Some(0)).unwrap_or(VARBIT.len());
        self.class(class, v);
    }

    /// Writes `class` in unary, then the value. The last class has no terminating zero bit.
    fn class(&mut self, class: usize, v: u64) {
        match VARBIT.get(class) {
            Some(0) => self.bits(0, 1),
            Some(n) => {
                self.bits((1 << (class + 1)) - 2, class as u32 + 1);
                self.bits(v & (u64::MAX >> (64 - n)), *n);
            }
            None => {
                self.bits(0xff, 8);
                self.bits(v, 64);
            }
        }
    }

    fn spans(&mut self, spans: &[Span]) {
        self.varbit_unsigned(spans.len() as u64);
        for span in spans {
            self.varbit_unsigned(u64::from(span.length));
            self.varbit(i64::from(span.offset));
        }
    }

    /// Writes a zero threshold. Nearly all thresholds are powers of two, which need only one byte.
    fn zero_threshold(&mut self, threshold: f64) {
        const FRACTION: u64 = (1 << 52) - 1;
        // The exponent for a mantissa in [0.5, 1).
        let exponent = (threshold.to_bits() >> 52) as i32 - 1022;
        if threshold == 0.0 {
            self.bits(0, 8);
        } else if threshold.to_bits() & FRACTION == 0 && THRESHOLD_EXPONENTS.contains(&exponent) {
            self.bits((exponent + 243) as u64, 8);
        } else {
            self.bits(255, 8);
            self.bits(threshold.to_bits(), 64);
        }
    }

    /// Writes a custom bound, as an integer number of thousandths if possible.
    fn custom_bound(&mut self, bound: f64) {
        let thousandths = (bound * 1000.0).round();
        if (0.0..=MAX_THOUSANDTHS).contains(&thousandths) && thousandths / 1000.0 == bound {
            return self.varbit_unsigned(thousandths as u64 + 1);
        }
        self.bits(0, 1);
        self.bits(bound.to_bits(), 64);
    }
}

/// The bit width of each class of varbit, Prometheus' integer code in which a unary prefix selects the width.
const VARBIT: [u32; 8] = [0, 3, 6, 9, 12, 18, 25, 56];

#[cfg(test)]
mod tests;
