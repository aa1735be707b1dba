//! Decodes the samples that `float` encodes.
//!
//! *Terms:* a *regular* sample has the same timestamp delta as its predecessor. Its value is a repeat, or a decimal
//! step at the current scale. Nearly all samples of counters are regular.
//!
//! *Invariants:* the loop for regular samples returns the same bits as the general one, for any input.
//!
//! *Not here:* the header and start timestamps (`packed`).

use super::Error;
use super::bits::{BitReader, read_dod, sign_extend};
use super::float::{SCALES, STEP_BITS, scaled};
use crate::Columns;
use crate::simd::{INTEGER_BIAS, vectorised};

/// Below 2⁵⁰, `scaled` restores the integer that a value was divided from. All steps of a chunk add less than 2⁴⁹.
const MAX_TRACKED_INTEGER: u64 = 1 << 48;

/// The length in bits of a regular sample, by its first five bits; 0 if the sample is not regular.
const REGULAR_LENGTHS: [u8; 32] = {
    let mut lengths = [0; 32];
    let mut code = 0;
    while code < 12 {
        lengths[code] = if code < 8 { REPEAT_LENGTH as u8 } else { 5 + STEP_BITS[code - 8] as u8 };
        code += 1;
    }
    lengths
};

const REPEAT_LENGTH: u32 = 2;

/// The number of samples between two attempts to read equal steps. A failed attempt costs a mispredicted branch.
const MIXED_SAMPLES: usize = 16;

/// The number of repeats that fill the valid bits of a word.
const REPEATS_PER_WORD: usize = 28;

struct FloatDecoder<'a> {
    r: BitReader<'a>,
    t: i64,
    delta: i64,
    v: f64,
    /// `v` times `scale`, if `v` came from a step. Adding to it saves a multiplication and two conversions, for which
    /// the next sample would have to wait.
    integer: Option<i64>,
    /// Leading zeros of the current XOR window.
    leading: u32,
    /// Width of the current XOR window; 0 if there is no window yet.
    bits: u32,
    scale: f64,
}

/// Appends the samples of a float payload to `out`. May stop once it has decoded a sample at or after `until`.
pub(super) fn decode(payload: &[u8], first_t: i64, count: usize, until: i64, out: &mut Columns) -> Result<(), Error> {
    start(payload, first_t, count)?.append_to(count, until, out, |_| ())
}

/// What the encoder knew after the last sample of a payload, besides that sample.
pub(super) struct EndState {
    /// The length of the bit stream.
    pub bits: usize,
    pub delta: i64,
    /// The leading zeros and the width of the XOR window.
    pub window: Option<(u32, u32)>,
    pub scale: f64,
}

/// Like [`decode`], for all samples.
pub(super) fn decode_to_end(payload: &[u8], first_t: i64, count: usize, out: &mut Columns) -> Result<EndState, Error> {
    start(payload, first_t, count)?.append_to(count, i64::MAX, out, |d| EndState {
        bits: d.r.position(),
        delta: d.delta,
        window: (d.bits > 0).then_some((d.leading, d.bits)),
        scale: d.scale,
    })
}

#[inline(always)]
fn start(payload: &[u8], first_t: i64, count: usize) -> Result<FloatDecoder<'_>, Error> {
    let Some((first, rest)) = payload.split_first_chunk::<8>() else {
        return Err(Error::Truncated { len: payload.len(), part: "the first value" });
    };
    let v = f64::from_bits(u64::from_le_bytes(*first));
    let r = BitReader::new(rest);
    if count - 1 > r.remaining() / 2 {
        return Err(Error::Truncated { len: payload.len(), part: "the samples" });
    }
    Ok(FloatDecoder { r, t: first_t, delta: 0, v, integer: None, leading: 0, bits: 0, scale: SCALES[0] })
}

impl FloatDecoder<'_> {
    /// Appends `count` samples, of which the first is the decoder's current one, unless it reaches `until` first.
    /// Returns what `finish` makes of the decoder then.
    fn append_to<T>(
        self,
        count: usize,
        until: i64,
        out: &mut Columns,
        finish: impl FnOnce(Self) -> T,
    ) -> Result<T, Error> {
        let start = out.len();
        out.timestamps.resize(start + count, 0);
        out.values.resize(start + count, 0.0);
        let (timestamps, values) = (&mut out.timestamps[start..], &mut out.values[start..]);
        let (decoded, finished) = vectorised(
            #[inline(always)]
            || self.read_all(timestamps, values, until).map(|(decoded, decoder)| (decoded, finish(decoder))),
        )?;
        out.timestamps.truncate(start + decoded);
        out.values.truncate(start + decoded);
        Ok(finished)
    }

    /// Fills both slices, unless it reaches `until` first. Returns the number of samples.
    #[inline(always)]
    fn read_all(mut self, timestamps: &mut [i64], values: &mut [f64], until: i64) -> Result<(usize, Self), Error> {
        (timestamps[0], values[0]) = (self.t, self.v);
        let mut at = 1;
        while at < values.len() && self.t < until {
            let word = self.r.peek();
            let run = match self.integer {
                Some(integer) if word >> 61 == 0b010 => self.read_regular(integer, &mut values[at..]),
                _ if word >> 62 == 0 => self.read_repeats(word, &mut values[at..]),
                _ => {
                    self.delta += read_dod(&mut self.r, word);
                    self.read_value()?;
                    values[at] = self.v;
                    1
                }
            };
            if self.delta <= 0 {
                return Err(Error::Malformed("timestamps are not strictly increasing"));
            }
            for t in &mut timestamps[at..at + run] {
                self.t = self.t.wrapping_add(self.delta);
                *t = self.t;
            }
            at += run;
        }
        self.r.check_overrun("the samples").map(|()| (at, self))
    }

    /// Reads the repeats at the start of `word`, each a pair of zero bits. Returns their number.
    #[inline(always)]
    fn read_repeats(&mut self, word: u64, values: &mut [f64]) -> usize {
        let run = (word.leading_zeros() as usize / 2).min(REPEATS_PER_WORD).min(values.len());
        self.r.skip(2 * run as u32);
        values[..run].fill(self.v);
        run
    }

    /// Reads regular samples, the first of which is a step, up to a long run of repeats. Returns their number.
    #[inline(always)]
    fn read_regular(&mut self, integer: i64, values: &mut [f64]) -> usize {
        let (run, bits, integer) = read_integers(self.r.clone(), integer, values);
        self.r.skip(bits);
        for v in &mut values[..run] {
            *v = (*v - INTEGER_BIAS) / self.scale;
        }
        self.set_integer(integer);
        run
    }

    #[inline(always)]
    fn set_integer(&mut self, integer: i64) {
        self.v = integer as f64 / self.scale;
        self.integer = Some(integer).filter(|integer| integer.unsigned_abs() < MAX_TRACKED_INTEGER);
    }

    #[inline(always)]
    fn read_value(&mut self) -> Result<(), Error> {
        let word = self.r.peek();
        match word.leading_ones() {
            0 => self.r.skip(1),
            1 => self.read_step(word << 2, 2),
            2 => {
                if self.bits == 0 {
                    return Err(Error::Malformed("a value uses an undefined XOR window"));
                }
                self.r.skip(3);
                self.read_xor();
            }
            3 => {
                self.leading = (word << 4 >> 59) as u32;
                self.bits = (word << 9 >> 58) as u32 + 1;
                if self.leading + self.bits > 64 {
                    return Err(Error::Malformed("an XOR window has more than 64 bits"));
                }
                self.r.skip(15);
                self.read_xor();
            }
            _ => {
                (self.scale, self.integer) = (SCALES[(word << 4 >> 61) as usize], None);
                self.read_step(word << 7, 7);
            }
        }
        Ok(())
    }

    /// Reads class and step from the high bits of `word`, which starts `skipped` bits after the reader's position.
    #[inline(always)]
    fn read_step(&mut self, word: u64, skipped: u32) {
        let bits = STEP_BITS[(word >> 62) as usize];
        let step = sign_extend(word << 2 >> (64 - bits), bits);
        self.set_integer(self.integer.unwrap_or_else(|| scaled(self.v, self.scale)).wrapping_add(step));
        self.r.skip(skipped + 2 + bits);
    }

    #[inline(always)]
    fn read_xor(&mut self) {
        let xor = self.r.read(self.bits) << (64 - self.leading - self.bits);
        (self.v, self.integer) = (f64::from_bits(self.v.to_bits() ^ xor), None);
    }
}

/// Reads regular samples, and stores each one's integer plus [`INTEGER_BIAS`]. Returns the number of samples, their
/// length in bits, and the last integer. Inlined, its loops would not get enough registers.
#[inline(never)]
fn read_integers(mut r: BitReader<'_>, integer: i64, values: &mut [f64]) -> (usize, u32, i64) {
    vectorised(
        #[inline(always)]
        move || {
            let (start, mut biased) = (r.position(), INTEGER_BIAS.to_bits() as i64 + integer);
            let mut run = 0;
            loop {
                run += read_equal_steps(&mut r, &mut biased, &mut values[run..]);
                let end = values.len().min(run + MIXED_SAMPLES);
                let mixed = read_mixed(&mut r, &mut biased, &mut values[run..end]);
                run += mixed;
                if mixed < MIXED_SAMPLES {
                    return (run, (r.position() - start) as u32, biased - INTEGER_BIAS.to_bits() as i64);
                }
            }
        },
    )
}

/// Reads steps while they have the same class, as those of a busy counter do. Their positions are then known in
/// advance, so the processor reads several at once.
#[inline(always)]
fn read_equal_steps(r: &mut BitReader<'_>, biased: &mut i64, values: &mut [f64]) -> usize {
    let code = r.peek() >> 59;
    let length = u32::from(REGULAR_LENGTHS[code as usize]);
    if length <= REPEAT_LENGTH {
        return 0;
    }
    for (run, value) in values.iter_mut().enumerate() {
        let word = r.peek();
        if word >> 59 != code {
            return run;
        }
        *biased += (word << 5) as i64 >> (69 - length);
        *value = f64::from_bits(*biased as u64);
        r.skip(length);
    }
    values.len()
}

/// Reads any regular samples, up to a long run of repeats. The loop does not branch on the kind of a sample, because a
/// processor cannot predict when a slow counter changes.
#[inline(always)]
fn read_mixed(r: &mut BitReader<'_>, biased: &mut i64, values: &mut [f64]) -> usize {
    let mut word = r.peek();
    let mut length = u32::from(REGULAR_LENGTHS[(word >> 59) as usize]);
    for (run, value) in values.iter_mut().enumerate() {
        if length == 0 || word >> 8 == 0 {
            return run;
        }
        // The second bit is set for a step and clear for a repeat.
        let step_mask = (word << 1) as i64 >> 63;
        *biased += ((word << 5) as i64).wrapping_shr(69 - length) & step_mask;
        *value = f64::from_bits(*biased as u64);
        r.skip(length);
        // This word still has the start of the next sample, so its length need not wait for the next load.
        length = u32::from(REGULAR_LENGTHS[(word << length >> 59) as usize]);
        word = r.peek();
    }
    values.len()
}
