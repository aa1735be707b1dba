//! A segment of a log: pages of 32 KiB that hold fragments `flags u8 | length u16 | CRC | data` of records.
//!
//! *Invariants:* no fragment crosses a page, so damage costs the rest of its page and the records that touch it.
//!
//! *Not here:* the content of records (`records`).

use std::io::Read;

use super::files::SCAN_BYTES;
use crate::Error;
use crate::tsdb::file::{Buffer, Fields, Input};
use metrolith_model::chunk::tsdb::Decoded;

pub(super) const PAGE_BYTES: u64 = 32 << 10;
/// Bounds decompression. A record holds one scrape or request.
const MAX_RECORD_BYTES: usize = 1 << 30;
/// Snappy encodes at most 64 bytes in 3.
const MAX_SNAPPY_RATIO: usize = 22;

const POSITION: u8 = 0b111;
const WHOLE: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
const SNAPPY: u8 = 1 << 3;
const ZSTD: u8 = 1 << 4;

/// Calls `each` with every record, and returns descriptions of the damage. The `is_newest` segment of a log may end
/// within a record: Prometheus was writing it, and had not acknowledged it.
pub(super) fn read_segment(
    input: &Input,
    is_newest: bool,
    each: &mut dyn FnMut(&[u8]) -> Decoded<()>,
) -> Result<Vec<String>, Error> {
    let (mut buffer, mut damage) = (Buffer::new(SCAN_BYTES), Vec::new());
    // The fragments of the current record.
    let mut partial: Option<Vec<u8>> = None;
    for offset in (0..input.len()).step_by(PAGE_BYTES as usize) {
        let mut page = Fields(buffer.read(input, offset, PAGE_BYTES)?);
        let mut report = |reason: &str| damage.push(format!("{}, page at offset {offset}: {reason}", input.place()));
        // Zeros pad a page.
        while page.0.iter().any(|byte| *byte != 0) {
            let used = input.len().min(offset + PAGE_BYTES) - offset - page.0.len() as u64;
            let (flags, data) = match fragment(&mut page, PAGE_BYTES - used) {
                Ok(Some(fragment)) => fragment,
                Ok(None) => {
                    partial.get_or_insert_default();
                    break;
                }
                Err(reason) => {
                    partial = None;
                    report(&reason);
                    break;
                }
            };
            if matches!(flags & POSITION, WHOLE | FIRST) && partial.replace(Vec::new()).is_some() {
                report("a record lacks its end");
            }
            match &mut partial {
                Some(record) => record.extend_from_slice(data),
                None => report("a record lacks its start"),
            }
            if let Some(record) = partial.take_if(|_| matches!(flags & POSITION, WHOLE | LAST))
                && let Err(reason) = decompress(flags, record).and_then(|record| each(&record))
            {
                report(&reason);
            }
        }
    }
    if partial.is_some() && !is_newest {
        damage.push(format!("{}: the file ends within a record", input.place()));
    }
    Ok(damage)
}

/// Reads the flags and data of a fragment, for which the page has `room`. `None` if the file ends within it.
fn fragment<'a>(page: &mut Fields<'a>, room: u64) -> Decoded<Option<(u8, &'a [u8])>> {
    let Some(header @ [flags, high, low, crc @ ..]) = page.array::<7>() else {
        return if room < 7 { Err("the padding is not zero".into()) } else { Ok(None) };
    };
    let len = usize::from(u16::from_be_bytes([high, low]));
    if !matches!(flags & POSITION, WHOLE | FIRST | MIDDLE | LAST) || (header.len() + len) as u64 > room {
        return Err("a fragment has an invalid header".into());
    }
    match page.0.split_off(..len) {
        Some(data) if crc32c::crc32c(data) != u32::from_be_bytes(crc) => Err("a fragment has a wrong CRC".into()),
        data => Ok(data.map(|data| (flags, data))),
    }
}

fn decompress(flags: u8, record: Vec<u8>) -> Decoded<Vec<u8>> {
    let too_large = || Err("a compressed record is too large".into());
    match flags & !POSITION {
        _ if record.is_empty() => Ok(record),
        0 => Ok(record),
        SNAPPY if snap::raw::decompress_len(&record).is_ok_and(|len| len > record.len() * MAX_SNAPPY_RATIO) => {
            too_large()
        }
        SNAPPY => snap::raw::Decoder::new().decompress_vec(&record).map_err(|e| e.to_string()),
        ZSTD => {
            let mut plain = Vec::new();
            zstd::Decoder::with_buffer(&record[..])
                .and_then(|decoder| decoder.take(MAX_RECORD_BYTES as u64).read_to_end(&mut plain))
                .map_err(|e| format!("zstd: {e}"))?;
            if plain.len() < MAX_RECORD_BYTES { Ok(plain) } else { too_large() }
        }
        other => Err(format!("compression {other:#x} is not supported")),
    }
}
