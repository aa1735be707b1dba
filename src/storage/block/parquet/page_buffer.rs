//! Decompresses Parquet pages, with one buffer and one zstd context for each thread.
//!
//! *Invariants:* a page is at most [`MAX_PAGE_BYTES`] long, and declares at most [`MAX_VALUES`] values.
//!
//! *Not here:* what a page holds (`pages`, `columns`, `leaves`).

use std::cell::RefCell;
use std::ops::Range;

use bytes::Bytes;
use parquet::basic::Compression;
use parquet::file::metadata::ColumnChunkMetaData;
use zstd::bulk::Decompressor;

use super::size_checks::{MAX_PAGE_BYTES, MAX_VALUES};
use super::sparse::SparseFile;
use super::thrift::PageHeader;

/// Encoding ids from the Parquet specification.
pub(super) const PLAIN: u64 = 0;
pub(super) const RLE: u64 = 3;
pub(super) const DELTA_BINARY_PACKED: u64 = 5;
pub(super) const RLE_DICTIONARY: u64 = 8;

/// Maximum size of the buffer that a thread retains for reuse.
pub(in crate::block) const MAX_RETAINED_BYTES: usize = 4 << 20;

thread_local! {
    // Creating a decompressor costs as much as decompressing a small page.
    static SCRATCH: RefCell<(Vec<u8>, Option<Decompressor<'static>>)> = RefCell::default();
}

pub(super) fn is_compressed(chunk: &ColumnChunkMetaData) -> Result<bool, String> {
    match chunk.compression() {
        Compression::ZSTD(_) => Ok(true),
        Compression::UNCOMPRESSED => Ok(false),
        other => Err(format!("column {} is compressed with {other}", chunk.column_path().string())),
    }
}

/// Passes the first page in `extent` to `read`, which must not read another.
pub(super) fn with_page<T>(
    file: &SparseFile,
    extent: Range<u64>,
    is_compressed: bool,
    read: impl FnOnce(&PageHeader, &[u8]) -> Result<T, String>,
) -> Result<T, String> {
    let stored = StoredPage::read(file, extent)?;
    let (header, body) = (&stored.header, stored.body());
    SCRATCH.with_borrow_mut(|(page, zstd)| {
        let result =
            read(header, if is_compressed { decompress(body, header.uncompressed, page, zstd)? } else { body });
        page.clear();
        page.shrink_to(MAX_RETAINED_BYTES);
        result
    })
}

pub(super) struct StoredPage {
    pub header: PageHeader,
    /// The header and the body.
    pub bytes: Bytes,
}

impl StoredPage {
    /// The first page in `extent`.
    pub(super) fn read(file: &SparseFile, extent: Range<u64>) -> Result<Self, String> {
        let mut bytes = file.read(extent.start, (extent.end - extent.start) as usize).map_err(|e| e.to_string())?;
        let header = PageHeader::parse(&bytes).ok_or("page has a broken header")?;
        if header.uncompressed > MAX_PAGE_BYTES || header.values > MAX_VALUES {
            return Err(format!("page is too large: {} values in {} bytes", header.values, header.uncompressed));
        }
        let body = bytes[header.len..].get(..header.compressed as usize).ok_or("page is truncated")?;
        bytes.truncate(header.len + body.len());
        Ok(Self { header, bytes })
    }

    fn body(&self) -> &[u8] {
        &self.bytes[self.header.len..]
    }

    pub(super) fn content_into(&self, is_compressed: bool, content: &mut Vec<u8>) -> Result<(), String> {
        if !is_compressed {
            self.body().clone_into(content);
            return Ok(());
        }
        SCRATCH
            .with_borrow_mut(|(_, zstd)| decompress(self.body(), self.header.uncompressed, content, zstd).map(|_| ()))
    }
}

fn decompress<'a>(
    body: &[u8],
    expected: u64,
    page: &'a mut Vec<u8>,
    zstd: &mut Option<Decompressor<'static>>,
) -> Result<&'a [u8], String> {
    let zstd = match zstd {
        Some(zstd) => zstd,
        none => none.insert(Decompressor::new().map_err(|e| e.to_string())?),
    };
    page.clear();
    page.reserve(expected as usize);
    let len = zstd.decompress_to_buffer(body, page).map_err(|e| e.to_string())?;
    if len as u64 == expected {
        Ok(page)
    } else {
        Err(format!("page decompressed to {len} bytes, expected {expected}"))
    }
}
