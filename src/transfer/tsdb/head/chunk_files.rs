//! The files in `chunks_head`: `magic u32 | version u8 | padding`, then
//! `{ reference u64 | min u64 | max u64 | encoding u8 | length | data | CRC }`, then zeros.

use super::files::SCAN_BYTES;
use crate::Error;
use crate::tsdb::file::{Buffer, CRC_BYTES, Fields, Input, MAX_VARINT_BYTES};
use metrolith_model::TimeRange;

/// The magic number and version 1.
pub(super) const HEADER: [u8; 8] = [0x01, 0x30, 0xbc, 0x91, 1, 0, 0, 0];
const MAX_PREFIX_BYTES: u64 = 25 + MAX_VARINT_BYTES;
const OUT_OF_ORDER: u8 = 0x80;

#[derive(Clone, Copy)]
pub(super) struct HeadChunk {
    pub range: TimeRange,
    /// The position of the file among all, and the place of the data in it.
    pub file: u32,
    pub offset: u32,
    pub len: u32,
    pub encoding: u8,
    pub is_out_of_order: bool,
}

/// Calls `each` with the chunks and the references of their series, up to the first that is not intact. That loses no
/// sample: Prometheus buffers its writes to these files, and recovers the rest from the logs too.
pub(super) fn scan(input: &Input, file: u32, each: &mut dyn FnMut(u64, HeadChunk)) -> Result<(), Error> {
    let (mut buffer, mut at) = (Buffer::new(SCAN_BYTES), HEADER.len() as u64);
    if buffer.read(input, 0, at)? != HEADER {
        return Ok(());
    }
    while let Some((reference, chunk)) = parse_prefix(buffer.read(input, at, MAX_PREFIX_BYTES)?, file, at) {
        let end = u64::from(chunk.offset) + u64::from(chunk.len);
        if buffer.read_crc_checked(input, at, end - at)?.is_none() {
            break;
        }
        each(reference, chunk);
        at = end + CRC_BYTES;
    }
    Ok(())
}

fn parse_prefix(bytes: &[u8], file: u32, at: u64) -> Option<(u64, HeadChunk)> {
    let mut fields = Fields(bytes);
    let (reference, range) = (fields.u64()?, TimeRange::new(fields.u64()? as i64, fields.u64()? as i64));
    let ([flags], len) = (fields.array()?, fields.uvarint()?.try_into().ok()?);
    let offset = (at + (bytes.len() - fields.0.len()) as u64).try_into().ok()?;
    let (encoding, is_out_of_order) = (flags & !OUT_OF_ORDER, flags & OUT_OF_ORDER != 0);
    Some((reference, HeadChunk { range, file, offset, len, encoding, is_out_of_order }))
}
