//! Float encoding: delta-of-delta timestamps, and each value as a repeat, a decimal step or an XOR, whichever is
//! shortest.
//!
//! This is Gorilla (Pelkonen et al., VLDB 2015) plus decimal steps. Most real values are short decimals (counts, bytes,
//! hundredths of seconds), which have a long XOR but a small decimal step.
//!
//! *Terms:*
//! - *scale*: a power of ten that turns a short decimal into an integer.
//! - *decimal step*: the integer difference between two consecutive scaled values.
//! - *XOR window*: the bits of an XOR between its leading and trailing zeros; later values can reuse it.
//!
//! *Flow:*
//! 1. [`FloatEncoder::push`] stores the first sample uncompressed, and each later one relative to its predecessor.
//! 2. [`FloatEncoder::finish`] returns a [`Chunk`] and resets the encoder.
//!
//! *Invariants:* every value round-trips bit for bit, including NaN payloads: the encoder verifies each decimal step
//! before writing it. A chunk spans less than 2³² ms.
//!
//! *Not here:* decoding (`float_decoder`), the header (`packed`), when to cut a new chunk (`head`).

use super::bits::{FreeBits, copy_bits, fits, push_bits, push_dod};
use super::packed::HEADER_LEN;
use super::{Chunk, ChunkKind, Error, StartRuns, float_decoder};
use crate::{Columns, prefetch};

/// The scales available for decimal steps.
pub(super) const SCALES: [f64; 8] = [1.0, 10.0, 100.0, 1e3, 1e4, 1e5, 1e6, 1e9];
/// The possible bit widths of a decimal step. A step's *class* is its index in this array.
pub(super) const STEP_BITS: [u32; 4] = [5, 10, 18, 34];
/// 2⁵², above which a double has no fractional bits. This limit keeps scaled values exact.
const DECIMAL_MAX: f64 = 4_503_599_627_370_496.0;

/// The offset of the bit stream, which follows the header and the first value.
const BITS_AT: usize = HEADER_LEN + 8;

/// An open float chunk, with the state needed to append the next sample.
#[derive(Debug, Clone)]
pub struct FloatEncoder {
    buf: Vec<u8>,
    t: i64,
    v: f64,
    delta: u32,
    count: u16,
    /// The number of unused bits in the last byte of `buf`.
    free: FreeBits,
    /// Leading zeros of the current XOR window; above 64 if there is no window yet.
    leading: u8,
    trailing: u8,
    scale: u8,
}

impl Default for FloatEncoder {
    fn default() -> Self {
        Self {
            buf: Vec::new(),
            t: i64::MIN,
            v: 0.0,
            delta: 0,
            count: 0,
            free: FreeBits::default(),
            leading: u8::MAX,
            trailing: 0,
            scale: 0,
        }
    }
}

impl FloatEncoder {
    /// The encoder whose [snapshot](FloatEncoder::snapshot) is `chunk`, without its start timestamps. Replaces
    /// `samples` with the chunk's. The chunk must [have such floats](Chunk::is_row_floats).
    pub fn resume(chunk: &Chunk, samples: &mut Columns) -> Result<Self, Error> {
        let (payload, _) = chunk.split()?;
        samples.clear();
        let end = float_decoder::decode_to_end(payload, chunk.first_t(), chunk.len(), samples)?;
        if samples.len() != chunk.len() || samples.timestamps[chunk.len() - 1] != chunk.last_t() {
            return Err(Error::Malformed("the last timestamp does not match the header"));
        }
        let mut this = Self::default();
        this.push_first(chunk.first_t(), samples.values[0]);
        this.free = copy_bits(&mut this.buf, &payload[BITS_AT - HEADER_LEN..], end.bits);
        if let Some((leading, width)) = end.window {
            (this.leading, this.trailing) = (leading as u8, (64 - leading - width) as u8);
        }
        this.scale = SCALES.iter().take_while(|scale| **scale < end.scale).count() as u8;
        let (t, v) = (chunk.last_t(), samples.values[chunk.len() - 1]);
        Ok(Self { t, v, delta: end.delta as u32, count: chunk.len() as u16, ..this })
    }

    /// The number of samples in the open chunk.
    pub fn len(&self) -> usize {
        usize::from(self.count)
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Timestamp of the newest sample ever appended, including finished chunks; initially `i64::MIN`.
    pub fn last_t(&self) -> i64 {
        self.t
    }

    /// Sets the timestamp that `last_t` returns. The encoder must be empty.
    pub fn set_last_t(&mut self, t: i64) {
        #[cfg(any(test, feature = "testkit"))]
        assert!(self.is_empty(), "BUG: set_last_t called on a non-empty encoder");
        self.t = t;
    }

    /// Value of the newest sample; meaningless while empty.
    pub fn last_v(&self) -> f64 {
        self.v
    }

    /// Timestamp of the oldest sample, if any.
    pub fn first_t(&self) -> Option<i64> {
        self.buf.get(8..HEADER_LEN).and_then(|b| b.first_chunk::<8>()).map(|b| i64::from_le_bytes(*b))
    }

    /// Encoded size of the open chunk.
    pub fn bytes(&self) -> usize {
        self.buf.len()
    }

    pub fn heap_bytes(&self) -> usize {
        self.buf.capacity()
    }

    /// Appends a sample. The caller must keep `t` above [`FloatEncoder::last_t`], the chunk's span below 2³² ms and the
    /// sample count within `u16`.
    #[inline]
    pub fn push(&mut self, t: i64, v: f64) {
        if self.count == 0 {
            return self.push_first(t, v);
        }
        let delta = (t - self.t) as u32;
        let dod = i64::from(delta) - i64::from(self.delta);
        let is_unchanged = v.to_bits() == self.v.to_bits();
        self.count += 1;
        self.t = t;
        self.delta = delta;
        // A regular timestamp is a single zero bit, which is written together with the value.
        let zeros = u32::from(dod == 0);
        if dod != 0 {
            push_dod(&mut self.buf, &mut self.free, dod);
        }
        if is_unchanged {
            push_bits(&mut self.buf, &mut self.free, 0, zeros + 1);
        } else {
            self.push_value(zeros, v);
            self.v = v;
        }
    }

    #[cold]
    fn push_first(&mut self, t: i64, v: f64) {
        self.buf.clear();
        if self.buf.capacity() == 0 {
            self.buf.reserve_exact(HEADER_LEN + 16);
        }
        self.buf.extend_from_slice(&[0; 8]);
        self.buf.extend_from_slice(&t.to_le_bytes());
        self.buf.extend_from_slice(&v.to_bits().to_le_bytes());
        *self = Self { buf: std::mem::take(&mut self.buf), t, v, count: 1, ..Self::default() };
    }

    /// Prefetches the memory that the next sample is written to.
    #[inline]
    pub fn prefetch_last_byte(&self) {
        self.buf.last().inspect(|byte| prefetch(*byte));
    }

    /// Prefetches the memory that [`FloatEncoder::decode_until`] reads.
    #[inline]
    pub fn prefetch(&self) {
        prefetch(self.buf.as_slice());
    }

    /// Appends to `out` the samples up to `until`, and possibly later ones.
    #[inline]
    pub fn decode_until(&self, until: i64, out: &mut Columns) -> Result<(), Error> {
        let Some(first_t) = self.first_t() else { return Ok(()) };
        float_decoder::decode(&self.buf[HEADER_LEN..], first_t, self.len(), until, out)
    }

    /// Appends so many zero bits, and a changed value.
    fn push_value(&mut self, zeros: u32, v: f64) {
        let xor = v.to_bits() ^ self.v.to_bits();
        // The count of leading zeros is stored in 5 bits.
        let (leading, trailing) = (xor.leading_zeros().min(31), xor.trailing_zeros());
        let fits_window = u32::from(self.leading) <= leading && u32::from(self.trailing) <= trailing;
        // Costs are in bits, prefix included: 15 for a new window, 3 for a reused one, 4 for a decimal step, and 9 for
        // a step that changes the scale.
        let new_window_cost = 15 + 64 - leading - trailing;
        let xor_cost = if fits_window {
            new_window_cost.min(3 + 64 - u32::from(self.leading) - u32::from(self.trailing))
        } else {
            new_window_cost
        };
        if let Some(step) = decimal_step(self.v, v, self.scale) {
            let class = STEP_BITS.iter().position(|bits| fits(step, *bits)).unwrap_or(3);
            if STEP_BITS[class] + 4 <= xor_cost {
                return self.push_step((0b10, zeros + 2), step, class);
            }
        } else if xor_cost > 24
            && let Some((scale, step, class)) = self.find_other_scale(v)
            && STEP_BITS[class] + 9 <= xor_cost
        {
            self.scale = scale;
            return self.push_step(((0b1111 << 3) | u64::from(scale), zeros + 7), step, class);
        }
        if xor_cost < new_window_cost {
            let bits = 64 - u32::from(self.leading) - u32::from(self.trailing);
            push_bits(&mut self.buf, &mut self.free, 0b110, zeros + 3);
            push_bits(&mut self.buf, &mut self.free, xor >> self.trailing, bits);
        } else {
            let bits = 64 - leading - trailing;
            let prefix = (0b1110 << 11) | (u64::from(leading) << 6) | u64::from(bits - 1);
            push_bits(&mut self.buf, &mut self.free, prefix, zeros + 15);
            push_bits(&mut self.buf, &mut self.free, xor >> trailing, bits);
            (self.leading, self.trailing) = (leading as u8, trailing as u8);
        }
    }

    fn push_step(&mut self, (prefix, prefix_bits): (u64, u32), step: i64, class: usize) {
        let bits = STEP_BITS[class];
        let low = step as u64 & ((1 << bits) - 1);
        let head = (prefix << 2) | class as u64;
        push_bits(&mut self.buf, &mut self.free, (head << bits) | low, prefix_bits + 2 + bits);
    }

    /// Finds the smallest other scale at which `v` can be encoded as a decimal step. Returns scale, step and class.
    #[cold]
    fn find_other_scale(&self, v: f64) -> Option<(u8, i64, usize)> {
        (0..SCALES.len() as u8).filter(|scale| *scale != self.scale).find_map(|scale| {
            let step = decimal_step(self.v, v, scale)?;
            let class = STEP_BITS.iter().position(|bits| fits(step, *bits))?;
            Some((scale, step, class))
        })
    }

    /// Copies the samples into a finished chunk. Returns `None` if the encoder is empty.
    #[inline]
    pub fn snapshot(&self, starts: Option<&StartRuns>) -> Option<Chunk> {
        (self.count > 0).then(|| Chunk::from_encoder(ChunkKind::Float, self.count, self.t, &self.buf, starts))
    }

    /// Returns a chunk with only the newest sample. `starts` covers all samples of the open chunk.
    pub fn newest(&self, starts: Option<&StartRuns>) -> Option<Chunk> {
        let mut payload = [0; BITS_AT];
        payload[8..HEADER_LEN].copy_from_slice(&self.t.to_le_bytes());
        payload[HEADER_LEN..].copy_from_slice(&self.v.to_bits().to_le_bytes());
        let mut start = StartRuns::default();
        start.push(0, starts.map_or(0, StartRuns::last));
        (self.count > 0).then(|| Chunk::from_encoder(ChunkKind::Float, 1, self.t, &payload, Some(&start)))
    }

    /// Finishes the chunk and resets the encoder, keeping the newest timestamp.
    #[inline]
    pub fn finish(&mut self, starts: Option<&StartRuns>) -> Option<Chunk> {
        let chunk = self.snapshot(starts)?;
        *self = Self { t: self.t, ..Self::default() };
        Some(chunk)
    }
}

/// Rounds `v * scale` to the nearest integer. An inexact result is harmless, because the encoder verifies each step.
#[inline]
pub(super) fn scaled(v: f64, scale: f64) -> i64 {
    let x = v * scale;
    (x + f64::copysign(0.5, x)) as i64
}

/// Decodes a decimal step.
#[inline]
fn apply_step(last: f64, step: i64, scale: f64) -> f64 {
    scaled(last, scale).wrapping_add(step) as f64 / scale
}

/// Returns the step from `last` to `v` at `scale`, if it decodes to exactly the bits of `v`.
#[inline]
fn decimal_step(last: f64, v: f64, scale: u8) -> Option<i64> {
    let scale = SCALES[usize::from(scale) & 7];
    let x = v * scale;
    // False for NaN too.
    let is_in_range = x.abs() < DECIMAL_MAX;
    if !is_in_range {
        return None;
    }
    let step = scaled(v, scale).wrapping_sub(scaled(last, scale));
    let is_exact = fits(step, STEP_BITS[3]) && apply_step(last, step, scale).to_bits() == v.to_bits();
    is_exact.then_some(step)
}
