//! The checksums of a file, and the seal that stores them in a file of version 2.
//!
//! ```text
//! file   body: "PAR1", pages, page indexes | seal | Parquet footer | footer length (4) | "PAR1"
//! seal   CRC of all that follows it (4) | CRC of each chunk of the body (4 each) | chunks (4) | "MLCS"
//! ```
//!
//! *Terms:* a *chunk* is an aligned range of [`CHUNK_BYTES`].
//!
//! *Invariants:* every byte of a sealed file is covered by a CRC-32. No offset points into or behind the seal, so other
//! Parquet readers never see it.
//!
//! *Not here:* fetching, and what follows a mismatch (`verified`).

use std::io::{self, Write};
use std::ops::Range;

use super::stored::Version;

/// Every read verifies the chunks that it touches, even from memory. At this size that costs far less than decoding the
/// page, and the seal takes 0.05 % of a file.
pub(super) const CHUNK_BYTES: u64 = 8 << 10;

/// In version 1, a zero byte that ends the page index precedes the footer, so the two cannot be confused.
const MAGIC: &[u8; 4] = b"MLCS";

/// The CRC-32 of each chunk of a byte sequence. The last chunk may be short.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Checksums {
    crcs: Vec<u32>,
    len: u64,
}

impl Checksums {
    /// Extends the sequence.
    pub(super) fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let filled = self.len % CHUNK_BYTES;
            let (chunk, rest) = bytes.split_at(bytes.len().min((CHUNK_BYTES - filled) as usize));
            let mut crc = crc32fast::Hasher::new_with_initial(self.crcs.pop_if(|_| filled > 0).unwrap_or(0));
            crc.update(chunk);
            self.crcs.push(crc.finalize());
            self.len += chunk.len() as u64;
            bytes = rest;
        }
    }

    /// Widens `range` to whole chunks.
    pub(super) fn covering(&self, range: &Range<u64>) -> Range<u64> {
        range.start - range.start % CHUNK_BYTES..range.end.next_multiple_of(CHUNK_BYTES).min(self.len)
    }

    /// Verifies whole chunks that begin at offset `start`.
    pub(super) fn verify(&self, start: u64, bytes: &[u8]) -> Result<(), String> {
        for (chunk, number) in bytes.chunks(CHUNK_BYTES as usize).zip(start / CHUNK_BYTES..) {
            if self.crcs.get(number as usize) != Some(&crc32fast::hash(chunk)) {
                return Err(format!("wrong checksum of the {} bytes at {}", chunk.len(), number * CHUNK_BYTES));
            }
        }
        Ok(())
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.crcs.capacity() * size_of::<u32>()
    }

    /// Returns the seal, followed by the `footer` that it also covers.
    pub(super) fn encode(&self, footer: &[u8]) -> Vec<u8> {
        let mut out = vec![0; 4];
        out.extend(self.crcs.iter().flat_map(|crc| crc.to_le_bytes()));
        out.extend((self.crcs.len() as u32).to_le_bytes());
        out.extend(MAGIC);
        out.extend(footer);
        let crc = crc32fast::hash(&out[4..]);
        out[..4].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// The inverse of [`Checksums::encode`] for a sequence of `len` bytes; `None` if `bytes` are damaged.
    pub(super) fn decode(bytes: &[u8], len: u64) -> Option<Self> {
        let (crc, rest) = bytes.split_first_chunk::<4>()?;
        let (count, crcs) = rest.as_chunks::<4>().0.get(..=len.div_ceil(CHUNK_BYTES) as usize)?.split_last()?;
        let is_intact = crc32fast::hash(rest).to_le_bytes() == *crc && (crcs.len() as u32).to_le_bytes() == *count;
        is_intact.then(|| Self { crcs: crcs.iter().map(|crc| u32::from_le_bytes(*crc)).collect(), len })
    }

    /// Reads the seal from the `tail` of a file of `size` bytes, and returns the checksums of the entire file. `None`
    /// if the seal or the footer is missing or damaged.
    pub(super) fn from_seal(tail: &[u8], size: u64) -> Option<Self> {
        let (before, count) = before_magic(tail)?.split_last_chunk::<4>()?;
        let start = (before.len() as u64).checked_sub(4 * (u64::from(u32::from_le_bytes(*count)) + 1))?;
        let sealed = &tail[start as usize..];
        let mut checksums = Self::decode(sealed, size.checked_sub(sealed.len() as u64)?)?;
        checksums.update(sealed);
        checksums.crcs.shrink_to_fit();
        Some(checksums)
    }
}

/// The length that the end of a Parquet file declares for its footer, including the last eight bytes.
pub(super) fn footer_bytes(tail: &[u8]) -> Option<u64> {
    let (_, length) = tail.strip_suffix(b"PAR1")?.split_last_chunk::<4>()?;
    Some(u64::from(u32::from_le_bytes(*length)) + 8)
}

/// An upper bound of the length of the seal in a file of `size` bytes.
pub(super) fn max_seal_bytes(size: u64) -> u64 {
    4 * (size.div_ceil(CHUNK_BYTES) + 3)
}

pub(super) fn has_seal(tail: &[u8]) -> bool {
    before_magic(tail).is_some()
}

fn before_magic(tail: &[u8]) -> Option<&[u8]> {
    split_footer(tail)?.0.strip_suffix(MAGIC)
}

fn split_footer(tail: &[u8]) -> Option<(&[u8], &[u8])> {
    Some(tail.split_at((tail.len() as u64).checked_sub(footer_bytes(tail)?)? as usize))
}

/// Seals a Parquet file while it is written. A file of version 1 passes through unchanged.
pub(crate) struct SealingWriter<W> {
    inner: W,
    /// Of the bytes that were passed on; `None` in version 1.
    checksums: Option<Checksums>,
    held: Option<Vec<u8>>,
}

impl<W: Write> SealingWriter<W> {
    pub(crate) fn new(inner: W, version: Version) -> Self {
        Self { inner, checksums: (version >= Version::V2).then(Checksums::default), held: None }
    }

    /// Holds back all further bytes. Must be called before the footer is written, which the seal has to precede.
    pub(crate) fn hold(&mut self) {
        self.held.get_or_insert_default();
    }

    /// Writes the bytes that were held back, with the seal.
    pub(crate) fn finish(mut self) -> io::Result<W> {
        let held = self.held.take().unwrap_or_default();
        let (body, footer) = split_footer(&held).ok_or_else(|| io::Error::other("BUG: no footer was held back"))?;
        self.write_all(body)?;
        match &self.checksums {
            Some(checksums) => self.inner.write_all(&checksums.encode(footer))?,
            None => self.inner.write_all(footer)?,
        }
        Ok(self.inner)
    }
}

impl<W: Write> Write for SealingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(held) = &mut self.held {
            return held.write(bytes);
        }
        let written = self.inner.write(bytes)?;
        if let Some(checksums) = &mut self.checksums {
            checksums.update(&bytes[..written]);
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Seals a finished Parquet file.
#[cfg(test)]
pub(crate) fn seal(parquet: Vec<u8>) -> io::Result<Vec<u8>> {
    SealingWriter { held: Some(parquet), ..SealingWriter::new(Vec::new(), Version::V2) }.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOOTER: &[u8] = b"abc\x03\0\0\0PAR1";

    fn is_intact(file: &[u8]) -> bool {
        Checksums::from_seal(file, file.len() as u64).is_some_and(|checksums| checksums.verify(0, file).is_ok())
    }

    #[test]
    fn the_seal_is_pinned_and_covers_every_bit() {
        let mut file = seal([b"123456789".as_slice(), FOOTER].concat()).unwrap();
        assert_eq!(file[9..13], crc32fast::hash(&file[13..]).to_le_bytes());
        assert_eq!(file[13..], [b"\x26\x39\xf4\xcb\x01\0\0\0MLCS".as_slice(), FOOTER].concat());
        assert!(is_intact(&file));
        for bit in 0..8 * file.len() {
            file[bit / 8] ^= 1 << (bit % 8);
            assert!(!is_intact(&file), "bit {bit}");
            file[bit / 8] ^= 1 << (bit % 8);
        }
    }

    #[test]
    fn the_seal_does_not_depend_on_how_the_file_is_written() {
        for len in [5, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES - 20] {
            let plain: Vec<u8> = (0..len).map(|n| (n % 251) as u8).chain(FOOTER.iter().copied()).collect();
            let write = |version| {
                let mut writer = SealingWriter::new(Vec::new(), version);
                let (early, late) = plain.split_at(len as usize - 2);
                early.chunks(1000).for_each(|bytes| writer.write_all(bytes).unwrap());
                writer.hold();
                writer.write_all(late).unwrap();
                writer.finish().unwrap()
            };
            assert_eq!(write(Version::V1), plain);
            assert_eq!(write(Version::V2), seal(plain.clone()).unwrap());
            assert!(is_intact(&write(Version::V2)), "{len}");
        }
    }
}
