//! A partially fetched file, exposed through the interface that Parquet decoders use.
//!
//! *Terms:* a *part* is one fetched byte range of the file.
//!
//! *Invariants:* a read is zero-copy if one part holds all the requested bytes; other reads may be copied.
//!
//! *Not here:* which parts are fetched (`fetch`).

use std::io::Read;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use parquet::errors::ParquetError;
use parquet::file::reader::{ChunkReader, Length};

/// Fetches are split at multiples of this size, so that a cache can store the parts and return them without copying.
/// The fetched bytes then share the cache's memory, even in a full scan.
pub const PART_BYTES: u64 = 64 << 10;

/// Splits ranges at multiples of [`PART_BYTES`].
pub(in crate::block) fn parts(ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    let mut parts = Vec::with_capacity(ranges.len());
    for Range { mut start, end } in ranges {
        while start < end {
            let next = (start / PART_BYTES + 1).saturating_mul(PART_BYTES).min(end);
            parts.push(start..next);
            start = next;
        }
    }
    parts
}

/// The fetched parts of a file.
#[derive(Clone)]
pub(crate) struct SparseFile {
    size: u64,
    /// The parts with their file offsets, in ascending order.
    parts: Arc<Vec<(u64, Bytes)>>,
}

impl SparseFile {
    /// `size` is the length of the entire file; `parts` must be sorted by offset.
    pub(in crate::block) fn new(size: u64, parts: Vec<(u64, Bytes)>) -> Self {
        Self { size, parts: Arc::new(parts) }
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.parts.iter().map(|(_, bytes)| bytes.len()).sum()
    }

    /// Reads up to `max_len` bytes from `start`, stopping at the first gap.
    pub(in crate::block) fn read(&self, start: u64, max_len: usize) -> parquet::errors::Result<Bytes> {
        let after = self.parts.partition_point(|(from, _)| *from <= start);
        let missing = || ParquetError::EOF(format!("byte {start} was not fetched"));
        let mut parts = self.parts.get(after.saturating_sub(1)..).unwrap_or_default().iter();
        let (from, bytes) = parts.next().filter(|(from, _)| *from <= start).ok_or_else(missing)?;
        let skip = usize::try_from(start - from).ok().filter(|skip| *skip <= bytes.len()).ok_or_else(missing)?;
        let first = bytes.slice(skip..bytes.len().min(skip.saturating_add(max_len)));
        if first.len() == max_len {
            return Ok(first);
        }
        let mut all = BytesMut::from(first);
        for (from, bytes) in parts {
            if *from != start + all.len() as u64 || all.len() == max_len {
                break;
            }
            all.extend_from_slice(&bytes[..bytes.len().min(max_len - all.len())]);
        }
        Ok(all.freeze())
    }
}

impl Length for SparseFile {
    fn len(&self) -> u64 {
        self.size
    }
}

impl ChunkReader for SparseFile {
    type T = SparseReader;

    fn get_read(&self, start: u64) -> parquet::errors::Result<Self::T> {
        // An unfetched start offset is an error, not end of file.
        self.read(start, 0)?;
        Ok(SparseReader { file: self.clone(), at: start })
    }

    fn get_bytes(&self, start: u64, length: usize) -> parquet::errors::Result<Bytes> {
        let bytes = self.read(start, length)?;
        if bytes.len() < length {
            return Err(ParquetError::EOF(format!("bytes {start}+{length} were not fetched")));
        }
        Ok(bytes)
    }
}

/// Reads sequentially up to the first gap.
pub(crate) struct SparseReader {
    file: SparseFile,
    at: u64,
}

impl Read for SparseReader {
    fn read(&mut self, buf: &mut [u8]) -> std::io::Result<usize> {
        let Ok(bytes) = self.file.read(self.at, buf.len()) else { return Ok(0) };
        buf[..bytes.len()].copy_from_slice(&bytes);
        self.at += bytes.len() as u64;
        Ok(bytes.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sparse() -> SparseFile {
        let part = |at: u64, bytes: &'static [u8]| (at, Bytes::from_static(bytes));
        SparseFile::new(100, vec![part(10, b"abc"), part(13, b"de"), part(20, b"xyz")])
    }

    #[test]
    fn reads_across_parts_up_to_a_gap() {
        let read =
            |start, max_len| sparse().read(start, max_len).map(|bytes| bytes.to_vec()).map_err(|e| e.to_string());
        assert_eq!(read(11, 2).unwrap(), b"bc");
        assert_eq!(read(11, 3).unwrap(), b"bcd");
        assert_eq!(read(10, 99).unwrap(), b"abcde");
        assert_eq!(read(21, 99).unwrap(), b"yz");
        for missing in [0, 9, 17, 30] {
            assert!(read(missing, 1).unwrap_err().contains("was not fetched"), "{missing}");
        }
        assert!(sparse().get_bytes(12, 4).is_err());
        let mut all = Vec::new();
        sparse().get_read(12).unwrap().read_to_end(&mut all).unwrap();
        assert_eq!(all, b"cde");
    }

    #[test]
    fn part_boundaries_do_not_depend_on_the_requested_range() {
        let size = PART_BYTES;
        let split = |ranges: &[(u64, u64)]| -> Vec<(u64, u64)> {
            parts(ranges.iter().map(|(from, to)| *from..*to).collect()).iter().map(|r| (r.start, r.end)).collect()
        };
        assert_eq!(split(&[(5, 9), (20, 20)]), [(5, 9)]);
        assert_eq!(split(&[(5, 2 * size + 1)]), [(5, size), (size, 2 * size), (2 * size, 2 * size + 1)]);
        assert_eq!(split(&[(u64::MAX - 1, u64::MAX)]), [(u64::MAX - 1, u64::MAX)]);
    }
}
