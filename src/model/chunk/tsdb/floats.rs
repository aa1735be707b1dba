//! Decodes the float chunks of a TSDB block: XOR (encoding 1) and XOR2 (encoding 4).
//!
//! *Terms:* a *window* is the range of bits in which a float differs from its predecessor, as in Gorilla compression.

use super::codes::{Decoded, Starts, Xor, check_count, check_end, signed, unary, uvarint, varint};
use crate::chunk::bits::{BitReader, sign_extend};
use crate::{Columns, is_stale, stale_nan};

/// Decodes an XOR chunk into `out`, which must be empty. Nearly all the time of reading a block is spent here.
pub(super) fn decode_xor(data: &[u8], out: &mut Columns) -> Decoded<()> {
    let r = &mut BitReader::new(data);
    let count = r.read(16);
    let count = check_count(r, count)?;
    // Filling the columns first keeps capacity checks out of the loop.
    out.timestamps.resize(count, 0);
    out.values.resize(count, 0.0);
    let mut slots = out.timestamps.iter_mut().zip(&mut out.values);
    let Some(first) = slots.next() else { return check_end(r) };
    let mut t = varint(r)?;
    let mut value = Xor::new(r.read(64));
    (*first.0, *first.1) = (t, value.value());
    let Some(second) = slots.next() else { return check_end(r) };
    let mut delta = uvarint(r)? as i64;
    t = t.wrapping_add(delta);
    (*second.0, *second.1) = (t, value.advance(r)?);
    for slot in slots {
        // Scrapes are regular, so the delta rarely changes.
        if r.peek() >> 63 == 0 {
            r.skip(1);
        } else {
            let width = [14, 17, 20, 64][unary(r, 4) as usize - 1];
            delta = delta.wrapping_add(signed(r, width));
        }
        t = t.wrapping_add(delta);
        (*slot.0, *slot.1) = (t, value.advance(r)?);
    }
    check_end(r)
}

/// Decodes an XOR2 chunk into `out`, which must be empty.
pub(super) fn decode_xor2(data: &[u8], out: &mut Columns) -> Decoded<()> {
    let r = &mut BitReader::new(data);
    let count = r.read(16);
    // Unlike XOR, XOR2 can store each sample's start timestamp: the time at which its counter was created.
    let mut starts = Starts::read_header(r);
    // `base` is the last value that was not a stale marker.
    let (mut t, mut delta, mut base) = (0i64, 0i64, Xor::new(0));
    for index in 0..check_count(r, count)? {
        let value = match index {
            0 => {
                t = varint(r)?;
                let first = Xor::new(r.read(64));
                if !is_stale(first.value()) {
                    base = first;
                }
                first.value()
            }
            1 => {
                delta = uvarint(r)? as i64;
                read_value(r, &mut base)?
            }
            _ => read_delta_and_value(r, &mut delta, &mut base)?,
        };
        t = t.wrapping_add(delta);
        out.push_float(t, value);
        out.set_last_start(starts.advance(r, index, t)?);
    }
    check_end(r)
}

/// From the third sample on, one prefix covers both the change of the time delta and the kind of value.
#[inline]
fn read_delta_and_value(r: &mut BitReader<'_>, delta: &mut i64, base: &mut Xor) -> Decoded<f64> {
    match unary(r, 5) {
        0 => Ok(base.value()),
        1 => {
            let has_new_window = r.read_bit();
            base.change(r, has_new_window)
        }
        5 => Ok(stale_nan()),
        ones => {
            let width = [13, 20, 64][ones as usize - 2];
            *delta = delta.wrapping_add(sign_extend(r.read(width), width));
            read_value(r, base)
        }
    }
}

fn read_value(r: &mut BitReader<'_>, base: &mut Xor) -> Decoded<f64> {
    match unary(r, 3) {
        0 => Ok(base.value()),
        3 => Ok(stale_nan()),
        ones => base.change(r, ones == 2),
    }
}
