//! Transparent decompression of dumps.

use std::io::{self, BufRead, BufReader, Cursor, Read};

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
const BUFFER_BYTES: usize = 256 << 10;
/// The longest header of a zstd frame.
const HEADER_BYTES: u64 = 18;
/// The window that any zstd frame in HTTP may have (RFC 9659), and the largest that zstd reads by default.
const WINDOW_BYTES: (u64, u64) = (8 << 20, 128 << 20);

/// Decompresses a stream that starts with the magic number of gzip or zstd, and passes any other through. No
/// uncompressed dump starts with either number.
pub fn decompressed<'a>(input: impl Read + 'a) -> io::Result<Box<dyn BufRead + 'a>> {
    open(BufReader::with_capacity(BUFFER_BYTES, input), WINDOW_BYTES.1)
}

/// Like [`decompressed`], for the body of a request. A zstd frame is refused if its window is larger than both the
/// body's [`window_bytes`] and 8 MiB.
pub fn decompressed_body<'a>(input: impl BufRead + 'a) -> io::Result<Box<dyn BufRead + 'a>> {
    open(input, WINDOW_BYTES.0)
}

/// The bytes that reading a stream with this start allocates for the window of its first zstd frame.
pub fn window_bytes(start: &[u8]) -> usize {
    if start.starts_with(&ZSTD_MAGIC) { window_of(start).min(WINDOW_BYTES.1) as usize } else { 0 }
}

fn open<'a>(mut input: impl BufRead + 'a, allowed_window: u64) -> io::Result<Box<dyn BufRead + 'a>> {
    let mut start = Vec::new();
    input.by_ref().take(HEADER_BYTES).read_to_end(&mut start)?;
    let (is_gzip, is_zstd) = (start.starts_with(&GZIP_MAGIC), start.starts_with(&ZSTD_MAGIC));
    let window = allowed_window.max(window_bytes(&start) as u64);
    let input = Cursor::new(start).chain(input);
    let plain: Box<dyn Read + 'a> = match () {
        () if is_gzip => Box::new(flate2::bufread::MultiGzDecoder::new(input)),
        () if is_zstd => {
            let mut decoder = zstd::Decoder::with_buffer(input)?;
            decoder.window_log_max(window.next_power_of_two().ilog2())?;
            Box::new(decoder)
        }
        () => return Ok(Box::new(input)),
    };
    Ok(Box::new(BufReader::with_capacity(BUFFER_BYTES, plain)))
}

/// The window size in a frame's header (RFC 8878, 3.1.1.1). The decoder reports a damaged header.
fn window_of(frame: &[u8]) -> u64 {
    const SINGLE_SEGMENT: u8 = 0x20;
    match *frame {
        [_, _, _, _, flags, window, ..] if flags & SINGLE_SEGMENT == 0 => {
            let base = 1 << (10 + (window >> 3));
            base + base / 8 * u64::from(window & 7)
        }
        _ => zstd::zstd_safe::get_frame_content_size(frame).ok().flatten().unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn frame(window_log: u32) -> Vec<u8> {
        let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
        encoder.window_log(window_log).unwrap();
        encoder.write_all(b"a 1\n").unwrap();
        encoder.flush().unwrap();
        encoder.finish().unwrap()
    }

    /// The length of the content if it can be read, and the reported window.
    fn read(frames: &[Vec<u8>]) -> (Option<usize>, usize) {
        let body = frames.concat();
        (decompressed_body(&body[..]).unwrap().read_to_end(&mut Vec::new()).ok(), window_bytes(&body))
    }

    #[test]
    fn a_request_cannot_hide_a_large_window_behind_a_small_one() {
        assert_eq!(read(&[zstd::bulk::compress(&[0; 5000], 1).unwrap()]), (Some(5000), 5000));
        assert_eq!(read(&[frame(10), frame(23)]), (Some(8), 1 << 10));
        assert_eq!(read(&[frame(25), frame(25)]), (Some(8), 32 << 20));
        assert_eq!(read(&[frame(10), frame(25)]), (None, 1 << 10));
    }
}
