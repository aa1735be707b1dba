//! The columnar encoding of finished float chunks: a column of values and one of timestamps, both as integers.
//!
//! It needs all samples in advance, so open chunks cannot use it. It is smaller than `float`'s encoding for most
//! series, and decodes without a branch per sample.
//!
//! *Terms:* a column has the shorter of two layouts (`format.md`).
//! - *grid*: a constant step, with a list of *exceptions*. It suits the times of scrapes and values that rarely change.
//! - *groups*: bit-packed deltas, with one width per group. It suits busy counters and gauges.
//!
//! *Invariants:* every value round-trips bit for bit. Values that are neither exact decimals nor quotients of one divisor
//! are stored by their bits. The arithmetic wraps, so any integers can be stored.
//!
//! *Not here:* the header and start timestamps (`packed`), when a chunk is converted (`head::repack`).

use super::bits::{push_varint, push_zigzag, take_varint, take_zigzag};
use super::{Error, quotient};
use crate::Columns;
use crate::decimal::{self, Decimal};
use crate::simd::vectorised;
use crate::unpack::{Sums, unpack};

/// The number of deltas that share a width.
const GROUP_LEN: usize = 64;

/// About this many deltas choose the step of a grid.
const VOTERS: usize = 32;

/// In place of a scale, says that the integers are the bits of the values.
const RAW_BITS: u8 = u8::MAX;

/// In place of a scale, says that the values are the integers divided by the number that follows.
const QUOTIENTS: u8 = u8::MAX - 1;

/// The meaning of the integers in a column of values.
#[derive(Clone, Copy)]
enum ValueForm {
    Decimal(Decimal),
    Quotient { divisor: u64 },
    RawBits,
}

impl ValueForm {
    /// Chooses the form of `values`, and appends their integers to `out`.
    fn split(values: &[f64], out: &mut Vec<i64>) -> Self {
        if let Some(decimal) = decimal::split(values, out) {
            Self::Decimal(decimal)
        } else if let Some(divisor) = quotient::split(values, out) {
            Self::Quotient { divisor }
        } else {
            out.extend(values.iter().map(|v| v.to_bits() as i64));
            Self::RawBits
        }
    }

    fn append_values(self, integers: &[i64], out: &mut Vec<f64>) {
        match self {
            Self::Decimal(decimal) => decimal.append_values(integers, out),
            Self::Quotient { divisor } => decimal::append_quotients(integers, 1, divisor as f64, out),
            Self::RawBits => out.extend(integers.iter().map(|bits| f64::from_bits(*bits as u64))),
        }
    }

    fn write(self, out: &mut Vec<u8>) {
        let (tag, parameter) = match self {
            Self::Decimal(Decimal { scale, mul }) => (scale, mul as u64),
            Self::Quotient { divisor } => (QUOTIENTS, divisor),
            Self::RawBits => return out.push(RAW_BITS),
        };
        out.push(tag);
        push_varint(out, parameter);
    }

    fn take(data: &mut &[u8]) -> Result<Self, Error> {
        let form = match *data.split_off_first().ok_or(Error::Truncated { len: 0, part: "the scale" })? {
            RAW_BITS => Some(Self::RawBits),
            QUOTIENTS => Some(take_varint(data)?).filter(quotient::is_valid).map(|divisor| Self::Quotient { divisor }),
            scale => Decimal::from_stored(scale.into(), take_varint(data)? as i64).map(Self::Decimal),
        };
        form.ok_or(Error::Malformed("the scale, factor or divisor of the values is out of range"))
    }
}

/// The number of samples that a columnar chunk may have. A few bytes can stand for any number, so their length cannot
/// limit the memory of decoding.
pub(super) const MAX_SAMPLES: usize = 4096;

/// Appends the payload of 2 to [`MAX_SAMPLES`] samples.
pub(super) fn encode(timestamps: &[i64], values: &[f64], out: &mut Vec<u8>) {
    let mut integers = Vec::with_capacity(values.len());
    ValueForm::split(values, &mut integers).write(out);
    push_zigzag(out, integers[0]);
    push_column(&integers, out);
    push_column(timestamps, out);
}

/// Appends all integers but the first.
fn push_column(integers: &[i64], out: &mut Vec<u8>) {
    if let Some(step) = constant_step(integers) {
        return push_grid(&[], step, out);
    }
    let mut deltas = vec![0; integers.len() - 1];
    let (step, irregular) = vectorised(
        #[inline(always)]
        || {
            for (delta, (earlier, later)) in deltas.iter_mut().zip(integers.iter().zip(&integers[1..])) {
                *delta = later.wrapping_sub(*earlier);
            }
            let step = usual_delta(&deltas);
            (step, deltas.iter().map(|delta| usize::from(*delta != step)).sum::<usize>())
        },
    );
    let start = out.len();
    out.push(0);
    deltas.chunks(GROUP_LEN).for_each(|group| push_group(group, out));
    let end = out.len();
    // A grid takes at least a byte per irregular delta, and hardly ever wins if three quarters are irregular.
    if irregular < (end - start).min(deltas.len() - deltas.len() / 4) {
        push_grid(&deltas, step, out);
        let longer = if out.len() - end <= end - start { start..end } else { end..out.len() };
        out.drain(longer);
    }
}

/// The difference between neighbours, if all have the same.
fn constant_step(integers: &[i64]) -> Option<i64> {
    let (step, last) = (integers[1].wrapping_sub(integers[0]), integers.len() - 1);
    let ends_on_grid = integers[last].wrapping_sub(integers[0]) == step.wrapping_mul(last as i64);
    let is_constant = ends_on_grid
        && vectorised(
            #[inline(always)]
            || integers.iter().zip(&integers[1..]).fold(true, |all, (a, b)| all & (b.wrapping_sub(*a) == step)),
        );
    is_constant.then_some(step)
}

/// Boyer and Moore's majority vote among some of the deltas. Without a majority, a grid is long whatever its step.
#[inline(always)]
fn usual_delta(deltas: &[i64]) -> i64 {
    let vote = |(candidate, lead): (i64, u32), delta: &i64| match lead {
        0 => (*delta, 1),
        _ if *delta == candidate => (candidate, lead + 1),
        _ => (candidate, lead - 1),
    };
    // An odd distance does not fall into step with a value that changes every second or fourth time.
    deltas.iter().step_by((deltas.len() / VOTERS) | 1).fold((0, 0), vote).0
}

fn push_grid(deltas: &[i64], step: i64, out: &mut Vec<u8>) {
    let (mut exceptions, mut count, mut offset, mut regular) = (Vec::new(), 0, 0i64, 0);
    for (at, delta) in deltas.iter().enumerate() {
        offset = offset.wrapping_add(delta.wrapping_sub(step));
        if offset == 0 {
            regular += 1;
            continue;
        }
        let moves_grid = deltas.get(at + 1) == Some(&step);
        push_varint(&mut exceptions, regular << 1 | u64::from(moves_grid));
        push_zigzag(&mut exceptions, offset);
        (count, regular, offset) = (count + 1, 0, if moves_grid { 0 } else { offset });
    }
    push_varint(out, count + 1);
    push_zigzag(out, step);
    out.append(&mut exceptions);
}

fn push_group(deltas: &[i64], out: &mut Vec<u8>) {
    let (min, max) = vectorised(
        #[inline(always)]
        || deltas.iter().fold((i64::MAX, i64::MIN), |(min, max), delta| (min.min(*delta), max.max(*delta))),
    );
    let width = u64::BITS - max.abs_diff(min).leading_zeros();
    out.push(width as u8);
    push_zigzag(out, min);
    // Every delta stores the current word, which saves a branch that the processor cannot predict.
    let (mut words, mut word, mut position) = ([[0; 8]; GROUP_LEN + 1], 0u64, 0);
    for offset in deltas.iter().map(|delta| delta.abs_diff(min)) {
        let shift = position % u64::BITS;
        word |= offset << shift;
        words[(position / u64::BITS) as usize] = word.to_le_bytes();
        word = if shift + width >= u64::BITS { offset >> 1 >> (u64::BITS - 1 - shift) } else { word };
        position += width;
    }
    words[(position / u64::BITS) as usize] = word.to_le_bytes();
    out.extend_from_slice(&words.as_flattened()[..position.div_ceil(8) as usize]);
}

/// Appends the `count` samples of a payload to `out`; `count` is at least 1.
pub(super) fn decode(payload: &[u8], first_t: i64, count: usize, out: &mut Columns) -> Result<(), Error> {
    if count > MAX_SAMPLES {
        return Err(Error::Malformed("a columnar chunk has too many samples"));
    }
    let mut rest = payload;
    let form = ValueForm::take(&mut rest)?;
    let start = out.len();
    out.timestamps.resize(start + count, 0);
    // The integers of the values borrow the space of the timestamps.
    let column = &mut out.timestamps[start..];
    read_column(take_zigzag(&mut rest)?, &mut rest, column)?;
    form.append_values(column, &mut out.values);
    read_column(first_t, &mut rest, column)?;
    let is_increasing = vectorised(
        #[inline(always)]
        || column.iter().zip(&column[1..]).fold(true, |is_increasing, (a, b)| is_increasing & (a < b)),
    );
    if is_increasing { Ok(()) } else { Err(Error::Malformed("timestamps are not strictly increasing")) }
}

fn read_column(first: i64, data: &mut &[u8], column: &mut [i64]) -> Result<(), Error> {
    column[0] = first;
    match take_varint(data)?.checked_sub(1) {
        Some(exceptions) => vectorised(
            #[inline(always)]
            || read_grid(first, exceptions, data, &mut column[1..]),
        ),
        None => read_groups(first, data, &mut column[1..]),
    }
}

#[inline(always)]
fn read_grid(mut last: i64, exceptions: u64, data: &mut &[u8], mut rest: &mut [i64]) -> Result<(), Error> {
    let step = take_zigzag(data)?;
    for _ in 0..exceptions {
        let (position, offset) = (take_varint(data)?, take_zigzag(data)?);
        let len = usize::try_from((position >> 1) + 1).unwrap_or(usize::MAX);
        let (run, later) = rest.split_at_mut_checked(len).ok_or(Error::Malformed("an exception is past the end"))?;
        last = fill_steps(last, step, run);
        run[len - 1] = last.wrapping_add(offset);
        (last, rest) = (if position & 1 == 1 { run[len - 1] } else { last }, later);
    }
    fill_steps(last, step, rest);
    Ok(())
}

/// Continues from `last` in equal steps, and returns the last integer.
#[inline(always)]
fn fill_steps(mut last: i64, step: i64, run: &mut [i64]) -> i64 {
    for integer in run {
        last = last.wrapping_add(step);
        *integer = last;
    }
    last
}

fn read_groups(mut last: i64, data: &mut &[u8], rest: &mut [i64]) -> Result<(), Error> {
    for group in rest.chunks_mut(GROUP_LEN) {
        let truncated = Error::Truncated { len: data.len(), part: "a group of deltas" };
        let Some((width, mut packed)) = data.split_first() else { return Err(truncated) };
        let (width, min) = (usize::from(*width), take_zigzag(&mut packed)?);
        if width > 64 {
            return Err(Error::Malformed("a delta has more than 64 bits"));
        }
        *data = packed.get((group.len() * width).div_ceil(8)..).ok_or(truncated)?;
        // Pass the following bytes too, because deltas are loaded a word at a time.
        unpack(packed, width, Sums::new(last, min), group);
        last = group[group.len() - 1];
    }
    Ok(())
}
