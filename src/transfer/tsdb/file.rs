//! Positioned, buffered reads from a file, and the byte-aligned fields of the TSDB formats.
//!
//! *Invariants:* lengths and offsets come from outside, so each is checked against the size of the file before use.
//!
//! *Not here:* the bit stream inside a chunk (`codes`).

use std::fmt::Display;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::Error;
use metrolith_model::chunk::bits::{take_varint, take_zigzag};

pub(super) const CRC_BYTES: u64 = 4;
pub(super) const MAX_VARINT_BYTES: u64 = 10;

/// A file of a block or a head.
#[derive(Debug)]
pub(super) struct Input {
    /// Names the file in errors.
    place: String,
    len: u64,
    content: Content,
}

#[derive(Debug)]
enum Content {
    File(File),
    #[cfg(any(test, feature = "testkit"))]
    Memory(Vec<u8>),
}

impl Input {
    pub(super) fn open(path: &Path) -> Result<Self, Error> {
        let place = path.display().to_string();
        let failed = |source| Error::io(format!("open {place}"), source);
        let file = File::open(path).map_err(failed)?;
        let len = file.metadata().map_err(failed)?.len();
        Ok(Self { place, len, content: Content::File(file) })
    }

    #[cfg(any(test, feature = "testkit"))]
    pub(super) fn in_memory(bytes: &[u8]) -> Self {
        Self { place: "memory".into(), len: bytes.len() as u64, content: Content::Memory(bytes.to_vec()) }
    }

    pub(super) fn place(&self) -> &str {
        &self.place
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// The error for malformed content.
    pub(super) fn damaged(&self, reason: impl Display) -> Error {
        damaged(&self.place, reason)
    }

    /// The error for a format version that is not known.
    pub(super) fn unsupported(&self, version: u8) -> Error {
        Error::invalid(&self.place, format!("format version {version} is not supported; remove the block"))
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        match &self.content {
            Content::File(file) => file.read_exact_at(buf, offset),
            #[cfg(any(test, feature = "testkit"))]
            Content::Memory(bytes) => io::Read::read_exact(&mut bytes.get(offset as usize..).unwrap_or_default(), buf),
        }
    }
}

/// The error for malformed content in the file `place`.
pub(super) fn damaged(place: impl Display, reason: impl Display) -> Error {
    Error::invalid(place, format!("{reason}; copy the file again or remove the block"))
}

/// The part of one [`Input`] that was read last.
#[derive(Debug, Default)]
pub(super) struct Buffer {
    /// The least number of bytes to read when the buffer does not hold what is asked for.
    pub(super) read_ahead: u64,
    offset: u64,
    bytes: Vec<u8>,
}

impl Buffer {
    pub(super) fn new(read_ahead: u64) -> Self {
        Self { read_ahead, ..Self::default() }
    }

    /// Returns `len` bytes from `offset`, or fewer if the file ends before. Never allocates more than the file holds.
    pub(super) fn read(&mut self, input: &Input, offset: u64, len: u64) -> Result<&[u8], Error> {
        let available = input.len.saturating_sub(offset);
        let len = len.min(available);
        if len == 0 {
            return Ok(&[]);
        }
        if offset < self.offset || offset + len > self.offset + self.bytes.len() as u64 {
            self.offset = offset;
            self.bytes.resize(len.max(self.read_ahead).min(available) as usize, 0);
            if let Err(source) = input.read_at(&mut self.bytes, offset) {
                self.bytes.clear();
                return Err(Error::io(format!("read {} at offset {offset}", input.place), source));
            }
        }
        Ok(&self.bytes[(offset - self.offset) as usize..][..len as usize])
    }

    /// Reads a uvarint and returns it with the offset that follows it.
    pub(super) fn uvarint(&mut self, input: &Input, offset: u64) -> Result<Option<(u64, u64)>, Error> {
        let bytes = self.read(input, offset, MAX_VARINT_BYTES)?;
        let mut fields = Fields(bytes);
        Ok(fields.uvarint().map(|n| (n, offset + (bytes.len() - fields.0.len()) as u64)))
    }

    /// Returns `len` bytes from `offset` if they are all there and followed by their CRC.
    pub(super) fn read_crc_checked(&mut self, input: &Input, offset: u64, len: u64) -> Result<Option<&[u8]>, Error> {
        match len.checked_add(CRC_BYTES).filter(|total| *total <= input.len.saturating_sub(offset)) {
            Some(total) => Ok(strip_crc(self.read(input, offset, total)?)),
            None => Ok(None),
        }
    }
}

/// Returns `bytes` without the CRC-32C at their end, if it is right.
pub(super) fn strip_crc(bytes: &[u8]) -> Option<&[u8]> {
    let (content, crc) = bytes.split_last_chunk()?;
    (crc32c::crc32c(content) == u32::from_be_bytes(*crc)).then_some(content)
}

/// Consumes fields from the front of a slice. `None` means that the field is truncated or malformed.
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Fields<'a> {
    pub(super) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (first, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*first)
    }

    pub(super) fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub(super) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    pub(super) fn uvarint(&mut self) -> Option<u64> {
        take_varint(&mut self.0).ok()
    }

    pub(super) fn varint(&mut self) -> Option<i64> {
        take_zigzag(&mut self.0).ok()
    }

    /// A uvarint length and that many bytes.
    pub(super) fn string(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.uvarint()?).ok()?;
        self.0.split_off(..len)
    }
}
