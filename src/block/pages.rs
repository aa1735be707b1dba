//! Decodes pages of numeric lists directly into the caller's buffers.
//!
//! *Invariants:* only version 1 data pages with RLE levels are accepted, either uncompressed or in zstd. Memory use is
//! one uncompressed page, regardless of the counts that the page declares.
//!
//! *Not here:* row selection (`select`); all other columns, which the `parquet` crate decodes (`fetch`).
//!
//! Decoding rows dominates queries over blocks. Building Arrow lists with the `parquet` crate is three times slower: it
//! creates a codec per call, levels and offsets per element, and two copies of each value.

use std::cell::RefCell;

use parquet::basic::Compression;
use parquet::file::metadata::page_index::RowGroupPageIndex;
use parquet::file::page_index::offset_index::PageLocation;
use zstd::bulk::Decompressor;

use super::delta::DeltaReader;
use super::fetch::OpenFile;
use super::levels::{ListRow, ListRows, ListShape};
use super::size_checks::{MAX_PAGE_BYTES, MAX_VALUES};
use super::sparse::SparseFile;
use super::thrift::PageHeader;
use crate::model::decimal::Decimal;

/// Encoding ids from the Parquet specification.
const PLAIN: u64 = 0;
const RLE: u64 = 3;
const DELTA_BINARY_PACKED: u64 = 5;

/// Maximum size of the page buffer that a thread retains for reuse.
const MAX_RETAINED_BYTES: usize = 4 << 20;

/// Reusable per-thread state for decompressing pages.
#[derive(Default)]
struct PageScratch {
    page: Vec<u8>,
    zstd: Option<Decompressor<'static>>,
}

thread_local! {
    // Creating a decompressor costs as much as decompressing a small page.
    static SCRATCH: RefCell<PageScratch> = RefCell::default();
}

/// The list columns that this module decodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ListKind {
    /// The `value_i` column: sample values as scaled integers.
    Decimals,
    /// The `value_f` column: sample values as doubles.
    Doubles,
    /// The `ts` column.
    Timestamps,
}

impl ListKind {
    pub(super) fn from_name(name: &str) -> Option<Self> {
        [Self::Decimals, Self::Doubles, Self::Timestamps].into_iter().find(|kind| kind.name() == name)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Decimals => "value_i",
            Self::Doubles => "value_f",
            Self::Timestamps => "ts",
        }
    }

    fn encoding(self) -> u64 {
        if self == Self::Doubles { PLAIN } else { DELTA_BINARY_PACKED }
    }

    fn shape(self) -> ListShape {
        if self == Self::Timestamps { ListShape::REQUIRED } else { ListShape::OPTIONAL }
    }
}

/// A cursor over the values of one row.
pub(super) struct RowValues<'a, 'p> {
    values: &'a mut PageValues<'p>,
    /// Number of non-null values not yet consumed.
    left: usize,
    /// Number of elements, including nulls.
    pub(super) len: usize,
    /// Ascending ranges of null elements.
    pub(super) nulls: &'a [std::ops::Range<usize>],
}

/// The values of a page.
enum PageValues<'p> {
    Integers(DeltaReader<'p>),
    Doubles(&'p [u8]),
}

impl RowValues<'_, '_> {
    /// Skips `n` non-null values.
    pub(super) fn skip(&mut self, n: usize) -> Result<(), String> {
        self.consume(n)?;
        match self.values {
            PageValues::Integers(reader) => reader.skip(n),
            PageValues::Doubles(bytes) => take_double_bytes(bytes, n).map(drop),
        }
    }

    pub(super) fn skip_rest(&mut self) -> Result<(), String> {
        self.skip(self.left)
    }

    /// Appends the next `n` non-null values to `out`. `decimal` converts integers.
    pub(super) fn take(&mut self, n: usize, out: &mut Vec<f64>, decimal: Decimal) -> Result<(), String> {
        self.consume(n)?;
        match self.values {
            PageValues::Integers(reader) => reader.take(n, |integers| decimal.append_values(integers, out)),
            PageValues::Doubles(bytes) => {
                let bytes = take_double_bytes(bytes, n)?.as_chunks::<8>().0;
                out.extend(bytes.iter().map(|b| f64::from_le_bytes(*b)));
                Ok(())
            }
        }
    }

    /// Consumes the row, which has no nulls, and appends the values at `positions` (ascending) to `out`.
    pub(super) fn gather(
        &mut self,
        positions: &[u32],
        out: &mut Vec<f64>,
        convert: impl Fn(i64) -> f64,
    ) -> Result<(), String> {
        let (len, mut positions, mut end) = (std::mem::take(&mut self.left), positions, 0);
        match self.values {
            // Unpacking everything is faster than skipping between positions that are a few values apart.
            PageValues::Integers(reader) => reader.take(len, |integers| {
                let start = end;
                end += integers.len();
                while let [at, later @ ..] = positions
                    && let Some(integer) = integers.get((*at as usize).wrapping_sub(start))
                {
                    out.push(convert(*integer));
                    positions = later;
                }
            }),
            PageValues::Doubles(bytes) => {
                let doubles = take_double_bytes(bytes, len)?.as_chunks::<8>().0;
                out.extend(positions.iter().filter_map(|at| doubles.get(*at as usize)).map(|b| f64::from_le_bytes(*b)));
                Ok(())
            }
        }
    }

    /// Returns the remaining values, which must be non-null integers.
    pub(super) fn integers(&mut self) -> Result<Vec<i64>, String> {
        let PageValues::Integers(reader) = &mut self.values else { return Err("BUG: not an integer column".into()) };
        let mut out = Vec::with_capacity(self.left.min(MAX_RETAINED_BYTES / 8));
        reader.take(self.left, |integers| out.extend_from_slice(integers))?;
        self.left = 0;
        Ok(out)
    }

    fn consume(&mut self, n: usize) -> Result<(), String> {
        self.left = self.left.checked_sub(n).ok_or("a row has fewer values than its timeline has timestamps")?;
        Ok(())
    }
}

fn take_double_bytes<'p>(bytes: &mut &'p [u8], n: usize) -> Result<&'p [u8], String> {
    let len = n.checked_mul(8).ok_or("too many doubles")?;
    let (found, rest) = bytes.split_at_checked(len).ok_or("truncated doubles")?;
    *bytes = rest;
    Ok(found)
}

/// A list column of one row group.
pub(super) struct ListColumn {
    name: &'static str,
    kind: ListKind,
    index: RowGroupPageIndex,
    /// The position of the column in `index`.
    at: usize,
    rows: u32,
    compressed: bool,
}

impl ListColumn {
    pub(super) fn new(file: &OpenFile, group: usize, kind: ListKind) -> Result<Self, String> {
        Self::named(file, group, kind.name(), kind)
    }

    /// Opens a column that has another name, but the type and encoding of `kind`.
    pub(super) fn named(file: &OpenFile, group: usize, name: &'static str, kind: ListKind) -> Result<Self, String> {
        let footer = file.footer();
        let row_group = footer.row_group(group);
        let found = row_group.columns().iter().position(|c| c.column_path().parts().first().is_some_and(|p| p == name));
        let at = found.ok_or_else(|| format!("no column {name}"))?;
        let chunk = row_group.column(at);
        let index = footer.page_index_for_row_group(group);
        index.offset_index(at).ok_or_else(|| format!("no offset index of column {name}"))?;
        let compressed = match chunk.compression() {
            Compression::ZSTD(_) => true,
            Compression::UNCOMPRESSED => false,
            other => return Err(format!("column {name} is compressed with {other}")),
        };
        let rows = u32::try_from(file.rows(group)).unwrap_or(u32::MAX);
        Ok(Self { name, kind, index, at, rows, compressed })
    }

    /// Calls `each` for every row in `wanted` (ascending), with the row's index in `wanted`.
    pub(super) fn read(
        &self,
        bytes: &SparseFile,
        wanted: &[u32],
        mut each: impl FnMut(usize, RowValues<'_, '_>) -> Result<(), String>,
    ) -> Result<(), String> {
        let pages = self.index.offset_index(self.at).map_or(&[][..], |index| index.page_locations());
        SCRATCH.with_borrow_mut(|scratch| {
            let mut at = 0;
            while at < wanted.len() {
                let page = pages.partition_point(|p| p.first_row_index <= i64::from(wanted[at])).checked_sub(1);
                let page = page.ok_or_else(|| format!("row {} of {} is in no page", wanted[at], self.name))?;
                let end = pages.get(page + 1).map_or(i64::from(self.rows), |next| next.first_row_index);
                let rows_in_page = wanted[at..].partition_point(|row| i64::from(*row) < end);
                if rows_in_page == 0 {
                    return Err(format!("row {} of {} is in no page", wanted[at], self.name));
                }
                let location = &pages[page];
                let page_error =
                    |reason: String| format!("column {}, page at {}: {reason}", self.name, location.offset);
                let header = scratch.load(bytes, location, self.compressed).map_err(page_error)?;
                let first = u32::try_from(location.first_row_index).map_err(|e| page_error(e.to_string()))?;
                let rows = wanted[at..at + rows_in_page].iter().map(|row| row - first);
                self.read_page(&scratch.page, header, rows, |i, row| each(at + i, row)).map_err(page_error)?;
                at += rows_in_page;
            }
            scratch.page.shrink_to(MAX_RETAINED_BYTES);
            Ok(())
        })
    }

    fn read_page(
        &self,
        page: &[u8],
        header: PageHeader,
        wanted: impl Iterator<Item = u32>,
        mut each: impl FnMut(usize, RowValues<'_, '_>) -> Result<(), String>,
    ) -> Result<(), String> {
        if header.encodings != Some([self.kind.encoding(), RLE, RLE]) {
            return Err(format!("not a list page (encodings {:?})", header.encodings));
        }
        let (mut rows, bytes) = ListRows::new(page, header.values as usize, self.kind.shape())?;
        let mut values = match self.kind {
            ListKind::Doubles => PageValues::Doubles(bytes),
            ListKind::Decimals | ListKind::Timestamps => PageValues::Integers(DeltaReader::new(bytes)?),
        };
        let mut row = 0;
        for (i, wanted) in wanted.enumerate() {
            // Skip the values of unselected rows, which precede those of the selected row.
            while row < wanted {
                if let ListRow::List { values: left, .. } = rows.next()? {
                    RowValues { values: &mut values, left, len: left, nulls: &[] }.skip(left)?;
                }
                row += 1;
            }
            let ListRow::List { len, values: left } = rows.next()? else {
                return Err(format!("row {wanted} of the page is null"));
            };
            row += 1;
            each(i, RowValues { values: &mut values, left, len, nulls: &rows.nulls })?;
        }
        Ok(())
    }
}

impl PageScratch {
    /// Decompresses a page into `self.page`.
    fn load(&mut self, bytes: &SparseFile, location: &PageLocation, compressed: bool) -> Result<PageHeader, String> {
        let start = u64::try_from(location.offset).map_err(|e| e.to_string())?;
        let len = usize::try_from(location.compressed_page_size).map_err(|e| e.to_string())?;
        let part = bytes.read(start, len).map_err(|e| e.to_string())?;
        let header = PageHeader::parse(&part).ok_or("page has a broken header")?;
        if header.uncompressed > MAX_PAGE_BYTES || header.values > MAX_VALUES {
            return Err(format!("page is too large: {} values in {} bytes", header.values, header.uncompressed));
        }
        let body = part[header.len..].get(..header.compressed as usize).ok_or("page is truncated")?;
        self.page.clear();
        if !compressed {
            self.page.extend_from_slice(body);
            return Ok(header);
        }
        let zstd = match &mut self.zstd {
            Some(zstd) => zstd,
            none => none.insert(Decompressor::new().map_err(|e| e.to_string())?),
        };
        self.page.reserve(header.uncompressed as usize);
        let len = zstd.decompress_to_buffer(body, &mut self.page).map_err(|e| e.to_string())?;
        match len as u64 == header.uncompressed {
            true => Ok(header),
            false => Err(format!("page decompressed to {len} bytes, expected {}", header.uncompressed)),
        }
    }
}
