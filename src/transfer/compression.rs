//! Transparent decompression of dumps.

use std::io::{self, BufRead, BufReader, Cursor, Read};

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
const BUFFER_BYTES: usize = 256 << 10;

/// Decompresses a stream that starts with the magic number of gzip or zstd, and passes any other through. No
/// uncompressed dump starts with either number.
pub fn decompressed<'a>(mut input: impl Read + 'a) -> io::Result<Box<dyn BufRead + 'a>> {
    let mut start = Vec::new();
    input.by_ref().take(ZSTD_MAGIC.len() as u64).read_to_end(&mut start)?;
    let (is_gzip, is_zstd) = (start.starts_with(&GZIP_MAGIC), start == ZSTD_MAGIC);
    let input = Cursor::new(start).chain(input);
    let plain: Box<dyn Read + 'a> = match () {
        () if is_gzip => Box::new(flate2::read::MultiGzDecoder::new(input)),
        () if is_zstd => Box::new(zstd::Decoder::new(input)?),
        () => Box::new(input),
    };
    Ok(Box::new(BufReader::with_capacity(BUFFER_BYTES, plain)))
}
