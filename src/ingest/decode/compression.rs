//! Decompresses the body of a write request, whatever its format.
//!
//! *Invariants:* the buffer is reserved before it is allocated, and never exceeds the limit. A length that the body
//! declares is only the first guess: if the content does not fit, the buffer doubles and decompression starts again.
//! zstd uses that buffer as its window, so the window size of a frame costs no memory.
//!
//! *Not here:* dumps, which have no size limit and are streamed (`transfer::compression`).

use std::cell::RefCell;
use std::io::{self, Read};

use zstd::zstd_safe::zstd_sys::ZSTD_ErrorCode;
use zstd::zstd_safe::{self, DCtx, MAGIC_SKIPPABLE_MASK, MAGIC_SKIPPABLE_START, MAGICNUMBER};

use super::{DecodeError, UnsupportedMedia};
use metrolith_env::long_work;

/// The encodings of [`Compression::of_header`], as the value of `Accept-Encoding`.
pub const ACCEPTED_ENCODINGS: &str = "zstd, gzip, deflate, snappy";

const SNAPPY_STREAM_MAGIC: &[u8] = b"\xff\x06\x00\x00sNaPpY";
/// Three bytes of snappy expand to at most 64.
const MAX_SNAPPY_RATIO: usize = 22;
const MAX_DEFLATE_RATIO: usize = 1032;
/// The first guess for a body that declares no length.
const USUAL_RATIO: usize = 16;
/// Filling a buffer of this size holds an async worker for a few milliseconds.
const MAX_INLINE_BYTES: usize = 4 << 20;

thread_local! {
    // Reused, because creating a context costs as much as decompressing a small request.
    static ZSTD: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    Snappy,
    Zstd,
    Gzip,
    Deflate,
}

impl Compression {
    /// Reads a `Content-Encoding` that is present and not `identity`.
    pub fn of_header(encoding: &str) -> Result<Self, UnsupportedMedia> {
        match encoding.trim().to_ascii_lowercase().as_str() {
            "snappy" | "x-snappy-framed" => Ok(Self::Snappy),
            "zstd" => Ok(Self::Zstd),
            "gzip" | "x-gzip" => Ok(Self::Gzip),
            "deflate" | "zlib" => Ok(Self::Deflate),
            _ => Err(UnsupportedMedia::Encoding(encoding.to_owned())),
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Snappy => "snappy",
            Self::Zstd => "zstd",
            Self::Gzip => "gzip",
            Self::Deflate => "deflate",
        }
    }
}

#[derive(Clone, Copy)]
enum Format {
    SnappyBlock,
    SnappyStream,
    Zstd,
    Gzip,
    Zlib,
}

impl Format {
    /// The content decides between snappy and zstd: older vmagents label their whole disk queue with the encoding that
    /// they negotiated last. No valid snappy block begins with one of the magic numbers.
    fn of(announced: Compression, body: &[u8]) -> Self {
        let magic = body.first_chunk().copied().map_or(0, u32::from_le_bytes);
        let is_zstd = magic == MAGICNUMBER || magic & MAGIC_SKIPPABLE_MASK == MAGIC_SKIPPABLE_START;
        match announced {
            Compression::Gzip => Self::Gzip,
            Compression::Deflate => Self::Zlib,
            Compression::Snappy | Compression::Zstd if is_zstd => Self::Zstd,
            Compression::Snappy | Compression::Zstd if body.starts_with(SNAPPY_STREAM_MAGIC) => Self::SnappyStream,
            Compression::Snappy | Compression::Zstd => Self::SnappyBlock,
        }
    }
}

/// A compressed body whose declared length, if it has one, is within the limit.
pub struct Compressed<'a> {
    announced: Compression,
    format: Format,
    body: &'a [u8],
    expected_len: usize,
    limit: usize,
}

impl<'a> Compressed<'a> {
    /// `limit` is `write.max_body_bytes`.
    pub fn new(announced: Compression, body: &'a [u8], limit: usize) -> Result<Self, DecodeError> {
        let format = Format::of(announced, body);
        let declared = declared_len(format, body).map_err(|error| DecodeError::Corrupt { announced, error })?;
        if declared.is_some_and(|declared| declared > limit as u64) {
            return Err(DecodeError::TooLarge { limit });
        }
        let expected_len = declared.map_or_else(|| guessed_len(format, body).min(limit), |declared| declared as usize);
        if matches!(format, Format::SnappyBlock) && expected_len / MAX_SNAPPY_RATIO > body.len() {
            let reason = format!("{} bytes of snappy cannot expand to the declared {expected_len} bytes", body.len());
            return Err(DecodeError::Corrupt { announced, error: io::Error::other(reason) });
        }
        Ok(Self { announced, format, body, expected_len, limit })
    }

    /// The bytes that the caller must reserve before [`Self::decompress`].
    pub fn expected_len(&self) -> usize {
        self.expected_len
    }

    /// Decompresses into the front of `buffer`, and returns the length. `reserve` is asked for any bytes beyond the
    /// expected ones. The buffer never shrinks, so a reused one is not zeroed for every request.
    pub fn decompress<E: From<DecodeError>>(
        &self,
        buffer: &mut Vec<u8>,
        mut reserve: impl FnMut(usize) -> Result<(), E>,
    ) -> Result<usize, E> {
        let mut room = self.expected_len;
        loop {
            if buffer.len() < room {
                // Freed first, and not grown, so that the old and the new buffer never exist together.
                drop(std::mem::take(buffer));
                *buffer = vec![0; room];
            }
            let mut fill = || self.fill(&mut buffer[..room]);
            let filled = if room > MAX_INLINE_BYTES { long_work::run(fill) } else { fill() };
            if let Some(length) = filled.map_err(|error| DecodeError::Corrupt { announced: self.announced, error })? {
                return Ok(length);
            }
            if room == self.limit {
                return Err(DecodeError::TooLarge { limit: self.limit }.into());
            }
            let more = room.max(USUAL_RATIO * self.body.len()).min(self.limit - room);
            reserve(more)?;
            room += more;
        }
    }

    /// Returns `None` if the content does not fit.
    fn fill(&self, out: &mut [u8]) -> io::Result<Option<usize>> {
        match self.format {
            Format::SnappyBlock => Ok(Some(snap::raw::Decoder::new().decompress(self.body, out)?)),
            Format::SnappyStream => fill_from(snap::read::FrameDecoder::new(self.body), out),
            Format::Gzip => fill_from(flate2::bufread::MultiGzDecoder::new(self.body), out),
            Format::Zlib => fill_from(flate2::bufread::ZlibDecoder::new(self.body), out),
            Format::Zstd => match ZSTD.with_borrow_mut(|zstd| zstd.decompress(out, self.body)) {
                Ok(length) => Ok(Some(length)),
                Err(code) if code.wrapping_neg() == ZSTD_ErrorCode::ZSTD_error_dstSize_tooSmall as usize => Ok(None),
                Err(code) => Err(io::Error::other(zstd_safe::get_error_name(code))),
            },
        }
    }
}

/// For zstd, this is the length of the first frame.
fn declared_len(format: Format, body: &[u8]) -> io::Result<Option<u64>> {
    match format {
        Format::SnappyBlock => Ok(Some(snap::raw::decompress_len(body)? as u64)),
        Format::Zstd => zstd_safe::get_frame_content_size(body).map_err(|_| io::Error::other("invalid frame header")),
        Format::SnappyStream | Format::Gzip | Format::Zlib => Ok(None),
    }
}

fn guessed_len(format: Format, body: &[u8]) -> usize {
    match (format, body.last_chunk()) {
        // gzip ends with the length of its last member, unless the body is cut short.
        (Format::Gzip, Some(end)) => (u32::from_le_bytes(*end) as usize).min(MAX_DEFLATE_RATIO * body.len()),
        _ => USUAL_RATIO * body.len(),
    }
}

/// Returns `None` if `input` has more than fits.
fn fill_from(mut input: impl Read, out: &mut [u8]) -> io::Result<Option<usize>> {
    let mut length = 0;
    while length < out.len() {
        match input.read(&mut out[length..])? {
            0 => return Ok(Some(length)),
            read => length += read,
        }
    }
    let has_ended = input.read(&mut [0])? == 0;
    Ok(has_ended.then_some(length))
}

#[cfg(test)]
mod tests;
