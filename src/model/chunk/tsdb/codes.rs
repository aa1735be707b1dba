//! The codes in the bit stream of a chunk: varints, varbits, XOR values and start timestamps.
//!
//! *Terms:*
//! - *varbit*: Prometheus' integer code of variable bit width: a unary prefix selects the width of the bits after it.
//! - *window*: here, the range of bits in which a float differs from its predecessor, as in Gorilla compression.
//!
//! *Invariants:* all arithmetic wraps, as it does in the encoder. Reading past the end yields zeros, so a decoder must
//! call [`check_end`] before it trusts what it has read.
//!
//! *Not here:* the order of these codes in a chunk (`floats`, `histograms`).

use crate::chunk::bits::BitReader;
use crate::codec::{read_varint, unzigzag};

/// The result of decoding. The error says what is wrong with the chunk.
pub type Decoded<T> = Result<T, String>;

/// The width of a varbit, by the number of ones in its prefix.
const VARBIT_WIDTHS: [u32; 9] = [0, 3, 6, 9, 12, 18, 25, 56, 64];

/// Fails if the reader has passed the end of the chunk.
pub(super) fn check_end(r: &BitReader<'_>) -> Decoded<()> {
    r.check_overrun("the samples").map_err(|_| truncated())
}

/// Checks a count of items, each of at least one bit, before memory is reserved for them.
pub(super) fn check_count(r: &BitReader<'_>, count: u64) -> Decoded<usize> {
    usize::try_from(count).ok().filter(|count| *count <= r.remaining()).ok_or_else(truncated)
}

fn truncated() -> String {
    "the data ends before its last sample".into()
}

/// Reads a unary code and returns its number of 1 bits. The code ends with a 0 bit, or after `limit` 1 bits.
#[inline]
pub(super) fn unary(r: &mut BitReader<'_>, limit: u32) -> u32 {
    let ones = r.peek().leading_ones().min(limit);
    r.skip((ones + 1).min(limit));
    ones
}

pub(super) fn uvarint(r: &mut BitReader<'_>) -> Decoded<u64> {
    read_varint(|| Some(r.read(8) as u8)).map_err(|_| "a varint has more than 64 bits".into())
}

pub(super) fn varint(r: &mut BitReader<'_>) -> Decoded<i64> {
    uvarint(r).map(unzigzag)
}

/// Reads a number in `-(2ʷ⁻¹ - 1)..=2ʷ⁻¹`. Unlike in two's complement, the pattern `100…0` is positive.
#[inline]
pub(super) fn signed(r: &mut BitReader<'_>, width: u32) -> i64 {
    let bits = r.read(width);
    if width < 64 && bits > 1 << (width - 1) { bits as i64 - (1 << width) } else { bits as i64 }
}

pub(super) fn varbit(r: &mut BitReader<'_>) -> i64 {
    match VARBIT_WIDTHS[unary(r, 8) as usize] {
        0 => 0,
        width => signed(r, width),
    }
}

pub(super) fn varbit_unsigned(r: &mut BitReader<'_>) -> u64 {
    match VARBIT_WIDTHS[unary(r, 8) as usize] {
        0 => 0,
        width => r.read(width),
    }
}

/// A sequence of floats, each stored as the XOR with its predecessor within a window of bits.
#[derive(Debug, Clone, Copy)]
pub(super) struct Xor {
    bits: u64,
    width: u32,
    trailing: u32,
}

impl Xor {
    pub(super) fn new(bits: u64) -> Self {
        Self { bits, width: 64, trailing: 0 }
    }

    #[inline]
    pub(super) fn value(&self) -> f64 {
        f64::from_bits(self.bits)
    }

    /// Reads the next value: `0` for the same, `10` for a change in the last window, `11` for one in a new window.
    #[inline(always)]
    pub(super) fn advance(&mut self, r: &mut BitReader<'_>) -> Decoded<f64> {
        match r.peek() >> 62 {
            0 | 1 => {
                r.skip(1);
                Ok(self.value())
            }
            code => {
                r.skip(2);
                self.change(r, code == 0b11)
            }
        }
    }

    /// Reads a change of the value, preceded by its window if that is new.
    #[inline(always)]
    pub(super) fn change(&mut self, r: &mut BitReader<'_>, has_new_window: bool) -> Decoded<f64> {
        if has_new_window {
            let window = r.read(11) as u32;
            // Six bits cannot hold 64, which is written as 0.
            self.width = if window & 63 == 0 { 64 } else { window & 63 };
            self.trailing = (64 - self.width).checked_sub(window >> 6).ok_or("an XOR window is wider than 64 bits")?;
        }
        self.bits ^= r.read(self.width) << self.trailing;
        Ok(self.value())
    }
}

/// The start timestamps in a chunk of encoding 4, 5 or 6. The default stands for a chunk without any.
#[derive(Debug, Default)]
pub(super) struct Starts {
    is_in_first_sample: bool,
    /// The index from which every sample carries a start timestamp; 0 for never.
    first_change: usize,
    start: i64,
    /// The previous sample's time minus the start timestamp.
    distance: i64,
    previous_t: i64,
}

impl Starts {
    pub(super) fn read_header(r: &mut BitReader<'_>) -> Self {
        Self { is_in_first_sample: r.read_bit(), first_change: r.read(7) as usize, ..Self::default() }
    }

    /// Reads the start timestamp code, if any, that follows sample `index` at time `t`. Returns the start, or 0.
    pub(super) fn advance(&mut self, r: &mut BitReader<'_>, index: usize, t: i64) -> Decoded<i64> {
        if index == 0 && self.is_in_first_sample {
            self.start = t.wrapping_sub(varint(r)?);
        } else if (1..=index).contains(&self.first_change) {
            self.distance = self.distance.wrapping_add(varbit(r));
            self.start = self.previous_t.wrapping_sub(self.distance);
        }
        self.previous_t = t;
        Ok(self.start)
    }
}
