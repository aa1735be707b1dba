//! Decompresses Parquet pages, with one buffer and one zstd context for each thread.
//!
//! *Invariants:* a page is at most [`MAX_PAGE_BYTES`] long, and declares at most [`MAX_VALUES`] values.
//!
//! *Not here:* what a page holds (`pages`, `columns`, `leaves`).

use std::cell::RefCell;
use std::ops::Range;

use bytes::{Buf, Bytes};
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
pub(super) const MAX_RETAINED_BYTES: usize = 4 << 20;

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
    with_body(file, extent, |header, body| {
        SCRATCH.with_borrow_mut(|(page, zstd)| {
            let result =
                read(&header, if is_compressed { decompress(&body, header.uncompressed, page, zstd)? } else { &body });
            page.clear();
            page.shrink_to(MAX_RETAINED_BYTES);
            result
        })
    })
}

/// Replaces `content` with that of the first page in `extent`. Also returns it as it is stored.
pub(super) fn read_page(
    file: &SparseFile,
    extent: Range<u64>,
    is_compressed: bool,
    content: &mut Vec<u8>,
) -> Result<(PageHeader, Bytes), String> {
    with_body(file, extent, |header, body| {
        if is_compressed {
            SCRATCH.with_borrow_mut(|(_, zstd)| decompress(&body, header.uncompressed, content, zstd).map(|_| ()))?;
        } else {
            body[..].clone_into(content);
        }
        Ok((header, body))
    })
}

fn with_body<T>(
    file: &SparseFile,
    extent: Range<u64>,
    read: impl FnOnce(PageHeader, Bytes) -> Result<T, String>,
) -> Result<T, String> {
    let mut bytes = file.read(extent.start, (extent.end - extent.start) as usize).map_err(|e| e.to_string())?;
    let header = PageHeader::parse(&bytes).ok_or("page has a broken header")?;
    if header.uncompressed > MAX_PAGE_BYTES || header.values > MAX_VALUES {
        return Err(format!("page is too large: {} values in {} bytes", header.values, header.uncompressed));
    }
    bytes.advance(header.len);
    if (bytes.len() as u64) < header.compressed {
        return Err("page is truncated".into());
    }
    bytes.truncate(header.compressed as usize);
    read(header, bytes)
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
