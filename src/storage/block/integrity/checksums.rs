//! The checksums of a file, and the seal that stores them in a file of version 2.
//!
//! ```text
//! file   body: "PAR1", pages, page indexes, the footer without its stop byte | seal
//! seal   08 FF FF 01 | length of the field (varint) | field | 00 | length of the footer (4) | "PAR1"
//! field  outline | CRC of each chunk of the body (4 each) | length of the outline (4) | length of the seal (4)
//!        | CRC of the rest of the seal (4) | "MLCS"
//! ```
//!
//! *Terms:* a *chunk* is an aligned range of a file, the unit of verification.
//!
//! *Invariants:* every byte of a sealed file is covered by a CRC-32. The seal can be read from the end of the file,
//! without the footer. To other Parquet readers it is an extension field of the footer, which they skip.
//!
//! *Not here:* fetching, and what follows a mismatch (`verified`).

use std::io::{self, Write};
use std::ops::Range;

use crc32fast::Hasher;

use super::stored::Version;
use crate::block::parquet::sparse::PART_BYTES;

/// Every read verifies the chunks that it touches, even from memory, so small chunks keep narrow queries cheap.
const MIN_CHUNK_BYTES: u64 = 8 << 10;

/// An open file holds all its checksums. Beyond this many, chunks double in size, up to a part of the cache.
const MAX_CHUNKS: u64 = 16 << 10;

/// The header of the binary Thrift field that Parquet reserves for extensions.
const EXTENSION_FIELD: [u8; 4] = [0x08, 0xff, 0xff, 0x01];

/// Ends the field and the footer. A footer of version 1 ends with several stop bytes instead.
const MAGIC: &[u8; 5] = b"MLCS\0";

/// The number of bytes that follow the seal's CRC.
const AFTER_CRC: usize = MAGIC.len() + 8;

/// The size of the chunks of `len` bytes.
pub(super) fn chunk_bytes(len: u64) -> u64 {
    len.div_ceil(MAX_CHUNKS).next_power_of_two().clamp(MIN_CHUNK_BYTES, PART_BYTES)
}

/// The CRC-32 of each chunk of a byte sequence. The last chunk may be short.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::block) struct Checksums {
    crcs: Vec<u32>,
    len: u64,
}

impl Checksums {
    /// Extends the sequence.
    pub(in crate::block) fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let size = chunk_bytes(self.len + 1);
            if size > chunk_bytes(self.len) {
                self.crcs = self.crcs.as_chunks::<2>().0.iter().map(|pair| combine(*pair, size / 2)).collect();
            }
            let filled = self.len % size;
            let (chunk, rest) = bytes.split_at(bytes.len().min((size - filled) as usize));
            let mut crc = Hasher::new_with_initial(self.crcs.pop_if(|_| filled > 0).unwrap_or(0));
            crc.update(chunk);
            self.crcs.push(crc.finalize());
            self.len += chunk.len() as u64;
            bytes = rest;
        }
    }

    /// Widens `range` to whole chunks.
    pub(super) fn covering(&self, range: &Range<u64>) -> Range<u64> {
        let size = chunk_bytes(self.len);
        range.start - range.start % size..range.end.next_multiple_of(size).min(self.len)
    }

    /// Verifies whole chunks that begin at offset `start`.
    pub(super) fn verify(&self, start: u64, bytes: &[u8]) -> Result<(), String> {
        let size = chunk_bytes(self.len);
        for (chunk, number) in bytes.chunks(size as usize).zip(start / size..) {
            if self.crcs.get(number as usize) != Some(&crc32fast::hash(chunk)) {
                return Err(format!("wrong checksum of the {} bytes at {}", chunk.len(), number * size));
            }
        }
        Ok(())
    }

    pub(in crate::block) fn heap_bytes(&self) -> usize {
        self.crcs.capacity() * size_of::<u32>()
    }

    /// Encodes the seal of a body whose last `footer_bytes` belong to the footer.
    pub(in crate::block) fn encode(&self, outline: &[u8], footer_bytes: usize) -> Vec<u8> {
        let mut seal = EXTENSION_FIELD.to_vec();
        prost::encoding::encode_varint((outline.len() + 4 * self.crcs.len() + 16) as u64, &mut seal);
        seal.extend(outline);
        seal.extend(self.crcs.iter().flat_map(|crc| crc.to_le_bytes()));
        let len = seal.len() + 12 + AFTER_CRC;
        seal.extend((outline.len() as u32).to_le_bytes());
        seal.extend((len as u32).to_le_bytes());
        let end = [&MAGIC[..], &((footer_bytes + len - 8) as u32).to_le_bytes()[..], &b"PAR1"[..]].concat();
        let crc = crc_of_both(&seal, &end);
        seal.extend(crc.to_le_bytes());
        seal.extend(end);
        seal
    }

    /// Decodes the seal of a body of `len` bytes into checksums and outline; `None` if it is damaged.
    pub(in crate::block) fn decode(seal: &[u8], len: u64) -> Option<(Self, &[u8])> {
        let (rest, end) = split_end(seal, AFTER_CRC as u64)?;
        let (rest, _) = split_u32(rest).filter(|(rest, crc)| crc_of_both(rest, end) == *crc)?;
        let (rest, outline_bytes) = split_u32(split_u32(rest)?.0)?;
        let (rest, crcs) = split_end(rest, table_bytes(len))?;
        let crcs = crcs.as_chunks::<4>().0.iter().map(|crc| u32::from_le_bytes(*crc)).collect();
        Some((Self { crcs, len }, split_end(rest, outline_bytes.into())?.1))
    }
}

/// The content of a seal.
pub(in crate::block) struct Seal {
    /// Of the entire file, including the seal.
    pub(in crate::block) checksums: Checksums,
    pub(in crate::block) outline: Vec<u8>,
}

impl Seal {
    /// The length that the `tail` of a file declares for its seal; `None` if it has none.
    pub(super) fn declared_bytes(tail: &[u8]) -> Option<u64> {
        let (rest, _crc) = split_u32(split_end(tail, 8)?.0.strip_suffix(MAGIC)?)?;
        Some(split_u32(rest)?.1.into())
    }

    /// Reads the seal from the `tail` of a file of `size` bytes; `None` if it is missing or damaged.
    pub(in crate::block) fn read(tail: &[u8], size: u64) -> Option<Self> {
        let (_, seal) = split_end(tail, Self::declared_bytes(tail)?)?;
        let (mut checksums, outline) = Checksums::decode(seal, size.checked_sub(seal.len() as u64)?)?;
        checksums.update(seal);
        checksums.crcs.shrink_to_fit();
        Some(Self { checksums, outline: outline.to_vec() })
    }
}

/// Verifies a file in memory, as far as its `version` allows.
pub fn verify_file(file: &[u8], version: Version) -> Result<(), String> {
    match (version, Seal::read(file, file.len() as u64)) {
        (Version::V1, None) => Ok(()),
        (Version::V1, Some(_)) => Err("it is of version 2, but its name is of version 1".to_owned()),
        (Version::V2, None) => Err("wrong checksum of the footer".to_owned()),
        (Version::V2, Some(seal)) => seal.checksums.verify(0, file),
    }
}

/// The space that the checksums of `len` bytes take.
pub(super) fn table_bytes(len: u64) -> u64 {
    4 * len.div_ceil(chunk_bytes(len))
}

/// The CRC of two adjacent chunks of `size` bytes each.
fn combine([first, second]: [u32; 2], size: u64) -> u32 {
    let mut crc = Hasher::new_with_initial_len(first, size);
    crc.combine(&Hasher::new_with_initial_len(second, size));
    crc.finalize()
}

fn crc_of_both(first: &[u8], second: &[u8]) -> u32 {
    let mut crc = Hasher::new();
    crc.update(first);
    crc.update(second);
    crc.finalize()
}

/// Splits off the last `len` bytes.
fn split_end(bytes: &[u8], len: u64) -> Option<(&[u8], &[u8])> {
    Some(bytes.split_at((bytes.len() as u64).checked_sub(len)? as usize))
}

/// Splits off the last four bytes, as a number.
fn split_u32(bytes: &[u8]) -> Option<(&[u8], u32)> {
    bytes.split_last_chunk::<4>().map(|(rest, number)| (rest, u32::from_le_bytes(*number)))
}

/// Splits the end of a Parquet file into what precedes the footer, and the footer's Thrift struct.
fn split_footer(tail: &[u8]) -> Option<(&[u8], &[u8])> {
    let (rest, len) = split_u32(tail.strip_suffix(b"PAR1")?).filter(|(_, len)| *len > 0)?;
    split_end(rest, len.into())
}

/// Seals a Parquet file while it is written. A file of version 1 passes through unchanged.
pub struct SealingWriter<W> {
    inner: W,
    /// Of the bytes that were passed on; `None` in version 1.
    checksums: Option<Checksums>,
    held: Option<Vec<u8>>,
}

impl<W: Write> SealingWriter<W> {
    pub(crate) fn new(inner: W, version: Version) -> Self {
        Self { inner, checksums: (version >= Version::V2).then(Checksums::default), held: None }
    }

    /// Holds back all further bytes. Must be called before the footer is written, which the seal extends.
    pub(crate) fn hold(&mut self) {
        self.held.get_or_insert_default();
    }

    /// Writes the bytes that were held back, with the seal.
    pub(crate) fn finish(mut self) -> io::Result<W> {
        let held = self.held.take().unwrap_or_default();
        let Some(mut checksums) = self.checksums.take() else {
            self.inner.write_all(&held)?;
            return Ok(self.inner);
        };
        let (before, footer) = split_footer(&held).ok_or_else(|| io::Error::other("BUG: no footer was held back"))?;
        checksums.update(before);
        let outline = crate::block::parquet::outline::encode(footer, checksums.len).map_err(io::Error::other)?;
        let fields = &footer[..footer.len() - 1];
        checksums.update(fields);
        self.inner.write_all(before)?;
        self.inner.write_all(fields)?;
        self.inner.write_all(&checksums.encode(&outline, fields.len()))?;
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

    const FOOTER: &[u8] = b"\x15\x02\0\x03\0\0\0PAR1";

    fn is_intact(file: &[u8]) -> bool {
        verify_file(file, Version::V2).is_ok()
    }

    #[test]
    fn chunks_grow_with_the_file() {
        assert_eq!([0, 128 << 20, (128 << 20) + 1, u64::MAX].map(chunk_bytes), [8 << 10, 8 << 10, 16 << 10, 64 << 10]);
        let (a, b) = ([1; 8 << 10], [2; 8 << 10]);
        let crcs = [crc32fast::hash(&a), crc32fast::hash(&b)].repeat(8 << 10);
        let mut checksums = Checksums { crcs, len: 128 << 20 };
        checksums.update(b"end");
        assert_eq!(checksums.covering(&(20_000..20_001)), 16 << 10..32 << 10);
        checksums.verify(16 << 10, &[a, b].concat()).unwrap();
        checksums.verify(16 << 10, &[b, a].concat()).unwrap_err();
        checksums.verify(128 << 20, b"end").unwrap();
    }

    #[test]
    fn the_seal_is_pinned_and_covers_every_bit() {
        let (mut file, mut checksums) = (b"123456789".to_vec(), Checksums::default());
        checksums.update(&file);
        file.extend(checksums.encode(b"o", 2));
        let (front, end) = (b"\x08\xff\xff\x01\x15o\x26\x39\xf4\xcb\x01\0\0\0\x23\0\0\0", b"MLCS\0\x1d\0\0\0PAR1");
        assert_eq!(file[9..], [&front[..], &crc_of_both(front, end).to_le_bytes()[..], &end[..]].concat());
        assert_eq!(Seal::read(&file, file.len() as u64).unwrap().outline, b"o");
        assert!(is_intact(&file) && verify_file(&file, Version::V1).is_err());
        for bit in 0..8 * file.len() {
            file[bit / 8] ^= 1 << (bit % 8);
            assert!(!is_intact(&file), "bit {bit}");
            file[bit / 8] ^= 1 << (bit % 8);
        }
    }

    #[test]
    fn the_seal_does_not_depend_on_how_the_file_is_written() {
        for len in [5, MIN_CHUNK_BYTES - 2, MIN_CHUNK_BYTES - 1, MIN_CHUNK_BYTES, 3 * MIN_CHUNK_BYTES - 20] {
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
