//! Decodes pages of numeric lists directly into the caller's buffers.
//!
//! *Invariants:* only version 1 data pages with RLE levels are accepted, either uncompressed or in zstd. Memory use is
//! one uncompressed page, regardless of the counts that the page declares.
//!
//! *Not here:* row selection (`select`); the columns of the index (`columns`).
//!
//! Decoding rows dominates queries over blocks. Building Arrow lists with the `parquet` crate is three times slower: it
//! creates a codec per call, levels and offsets per element, and two copies of each value.

use std::ops::Range;

use parquet::file::metadata::page_index::RowGroupPageIndex;
use parquet::file::page_index::offset_index::PageLocation;

use super::delta::{DeltaReader, SuspendedReader};
use super::levels::{ListRow, ListRows, ListShape};
use super::page_buffer::{DELTA_BINARY_PACKED, MAX_RETAINED_BYTES, PLAIN, RLE, is_compressed, with_page};
use super::sparse::SparseFile;
use crate::block::read::fetch::OpenFile;
use metrolith_model::decimal::Decimal;

/// The list columns that this module decodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::block) enum ListKind {
    /// The `value_i` column: sample values as scaled integers.
    Decimals,
    /// The `value_f` column: sample values as doubles.
    Doubles,
    /// The `created` column: start timestamps.
    Starts,
    /// The `ts` column.
    Timestamps,
}

impl ListKind {
    pub(in crate::block) fn from_name(name: &str) -> Option<Self> {
        [Self::Decimals, Self::Doubles, Self::Starts, Self::Timestamps].into_iter().find(|kind| kind.name() == name)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Decimals => "value_i",
            Self::Doubles => "value_f",
            Self::Starts => "created",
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
pub(in crate::block) struct RowValues<'a, 'p> {
    values: &'a mut PageValues<'p>,
    /// Number of non-null values not yet consumed.
    left: usize,
    /// Number of elements, including nulls; 0 if the list is null.
    pub(in crate::block) len: usize,
    /// Ascending ranges of null elements.
    pub(in crate::block) nulls: &'a [Range<usize>],
}

/// The values of a page.
#[derive(Clone)]
enum PageValues<'p> {
    Integers(DeltaReader<'p>),
    Doubles(&'p [u8]),
}

impl PageValues<'_> {
    fn skip(&mut self, n: usize) -> Result<(), String> {
        match self {
            Self::Integers(reader) => reader.skip(n),
            Self::Doubles(bytes) => take_double_bytes(bytes, n).map(drop),
        }
    }

    #[inline]
    fn suspend(self) -> Bookmark {
        match self {
            Self::Integers(reader) => Bookmark::Integers(reader.suspend()),
            Self::Doubles(bytes) => Bookmark::Doubles { unread_bytes: bytes.len() },
        }
    }
}

/// A position in the values of a page that does not borrow the page.
enum Bookmark {
    Integers(SuspendedReader),
    Doubles { unread_bytes: usize },
}

impl Bookmark {
    #[inline]
    fn resume(self, page: &[u8]) -> PageValues<'_> {
        match self {
            Self::Integers(reader) => PageValues::Integers(reader.resume(page)),
            Self::Doubles { unread_bytes } => PageValues::Doubles(&page[page.len() - unread_bytes..]),
        }
    }
}

impl RowValues<'_, '_> {
    /// Skips `n` non-null values.
    pub(in crate::block) fn skip(&mut self, n: usize) -> Result<(), String> {
        self.consume(n)?;
        self.values.skip(n)
    }

    pub(in crate::block) fn skip_rest(&mut self) -> Result<(), String> {
        self.skip(self.left)
    }

    /// Appends the next `n` non-null values to `out`. `decimal` converts integers.
    pub(in crate::block) fn take(&mut self, n: usize, out: &mut Vec<f64>, decimal: Decimal) -> Result<(), String> {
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
    pub(in crate::block) fn gather(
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
    pub(in crate::block) fn integers(&mut self) -> Result<Vec<i64>, String> {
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
pub(in crate::block) struct ListColumn {
    name: &'static str,
    kind: ListKind,
    index: RowGroupPageIndex,
    /// The position of the column in `index`.
    at: usize,
    rows: u32,
    compressed: bool,
    uncompressed_bytes: usize,
}

impl ListColumn {
    pub(in crate::block) fn new(file: &OpenFile, group: usize, kind: ListKind) -> Result<Self, String> {
        Self::named(file, group, kind.name(), kind)
    }

    /// Opens a column that has another name, but the type and encoding of `kind`.
    pub(in crate::block) fn named(
        file: &OpenFile,
        group: usize,
        name: &'static str,
        kind: ListKind,
    ) -> Result<Self, String> {
        let footer = file.metadata(group)?;
        let row_group = footer.row_group(0);
        let found = row_group.columns().iter().position(|c| c.column_path().parts().first().is_some_and(|p| p == name));
        let at = found.ok_or_else(|| format!("no column {name}"))?;
        let chunk = row_group.column(at);
        let index = footer.page_index_for_row_group(0);
        index.offset_index(at).ok_or_else(|| format!("no offset index of column {name}"))?;
        let compressed = is_compressed(chunk)?;
        let rows = u32::try_from(file.rows(group)).unwrap_or(u32::MAX);
        let uncompressed_bytes = chunk.uncompressed_size().clamp(0, i64::from(u32::MAX)) as usize;
        Ok(Self { name, kind, index, at, rows, compressed, uncompressed_bytes })
    }

    fn pages(&self) -> &[PageLocation] {
        self.index.offset_index(self.at).map_or(&[][..], |index| index.page_locations())
    }

    /// The average size of a decompressed page.
    pub(in crate::block) fn page_bytes(&self) -> usize {
        self.uncompressed_bytes / self.pages().len().max(1)
    }

    /// The page that holds `row`, and all its rows.
    pub(in crate::block) fn page_of(&self, row: u32) -> Result<(&PageLocation, Range<u32>), String> {
        page_of(self.pages(), self.rows, row).ok_or_else(|| format!("row {row} of {} is in no page", self.name))
    }

    /// Calls `each` for every row in `wanted` (ascending), with the row's index in `wanted`.
    pub(in crate::block) fn read(
        &self,
        bytes: &SparseFile,
        wanted: &[u32],
        mut each: impl FnMut(usize, RowValues<'_, '_>) -> Result<(), String>,
    ) -> Result<(), String> {
        let mut at = 0;
        while let Some(first) = wanted.get(at) {
            self.with_page(bytes, *first, |_, mut rows, mut values| {
                while let Some(row) = wanted.get(at).filter(|row| rows.unread.contains(*row)) {
                    let RowExtent { gap, len, values: left } = rows.advance_to(*row)?;
                    values.skip(gap)?;
                    each(at, RowValues { values: &mut values, left, len, nulls: &rows.levels.nulls })?;
                    at += 1;
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Decompresses the page that holds all of `wanted` (ascending), to read these rows later.
    pub(in crate::block) fn open(&self, bytes: &SparseFile, wanted: &[u32]) -> Result<OpenPage, String> {
        let first = wanted.first().ok_or("BUG: a page is opened for no rows")?;
        self.with_page(bytes, *first, |page, mut page_rows, values| {
            let mut rows = Vec::with_capacity(wanted.len());
            for row in wanted {
                let extent = page_rows.advance_to(*row)?;
                rows.push(OpenRow { row: *row, extent, nulls: page_rows.levels.nulls.as_slice().into() });
            }
            Ok(OpenPage { page: page.to_vec(), rows, next: 0, bookmark: Some(values.suspend()), passed: Vec::new() })
        })
    }

    /// Decompresses the page that holds `row`, and passes it to `read` with cursors over its rows and values.
    fn with_page<T>(
        &self,
        bytes: &SparseFile,
        row: u32,
        read: impl FnOnce(&[u8], PageRows<'_>, PageValues<'_>) -> Result<T, String>,
    ) -> Result<T, String> {
        let (location, unread) = self.page_of(row)?;
        let result = with_page(bytes, extent_of(location), self.compressed, |header, page| {
            if header.encodings != Some([self.kind.encoding(), RLE, RLE]) {
                return Err(format!("not a list page (encodings {:?})", header.encodings));
            }
            let (levels, bytes) = ListRows::new(page, header.values as usize, self.kind.shape())?;
            let values = match self.kind {
                ListKind::Doubles => PageValues::Doubles(bytes),
                _ => PageValues::Integers(DeltaReader::new(bytes)?),
            };
            read(page, PageRows { levels, unread }, values)
        });
        result.map_err(|reason| format!("column {}, page at {}: {reason}", self.name, location.offset))
    }
}

/// The page that holds `row` in a row group of so many `rows`, and all the rows of that page.
pub(super) fn page_of(pages: &[PageLocation], rows: u32, row: u32) -> Option<(&PageLocation, Range<u32>)> {
    let first_row = |page: &PageLocation| u32::try_from(page.first_row_index).ok();
    let next = pages.partition_point(|page| page.first_row_index <= i64::from(row));
    let end = pages.get(next).map_or(Some(rows), first_row)?;
    let page = pages[..next].last()?;
    Some((page, first_row(page)?..end)).filter(|(_, rows)| rows.contains(&row))
}

pub(super) fn extent_of(page: &PageLocation) -> Range<u64> {
    let start = page.offset as u64;
    start..start.saturating_add(page.compressed_page_size.max(0) as u64)
}

/// A cursor over the rows of a page, numbered within the row group.
struct PageRows<'p> {
    levels: ListRows<'p>,
    unread: Range<u32>,
}

/// Where the values of a selected row lie.
#[derive(Clone, Copy, Default)]
struct RowExtent {
    /// Number of values between the previous selected row and this one.
    gap: usize,
    /// Number of elements, including nulls.
    len: usize,
    values: usize,
}

impl PageRows<'_> {
    fn advance_to(&mut self, row: u32) -> Result<RowExtent, String> {
        let mut extent = RowExtent::default();
        while self.unread.start <= row {
            extent.gap += extent.values;
            (extent.len, extent.values) = match self.levels.next()? {
                ListRow::Null => (0, 0),
                ListRow::List { len, values } => (len, values),
            };
            self.unread.start += 1;
        }
        Ok(extent)
    }
}

/// A decompressed page, whose selected rows can be taken once each, in any order.
pub(in crate::block) struct OpenPage {
    page: Vec<u8>,
    rows: Vec<OpenRow>,
    /// Index of the first of `rows` that no reader has reached.
    next: usize,
    /// The start of the gap before that row. `None` after an error.
    bookmark: Option<Bookmark>,
    /// The same for each earlier row that is not taken yet. An integer is stored as the difference from its
    /// predecessor, so only decoding the earlier rows would find it again.
    passed: Vec<(usize, Bookmark)>,
}

struct OpenRow {
    row: u32,
    extent: RowExtent,
    nulls: Box<[Range<usize>]>,
}

impl OpenPage {
    /// Passes a row to `read`, which must consume it. Returns `false` if the page does not have the row any more.
    pub(in crate::block) fn take(
        &mut self,
        row: u32,
        read: impl FnOnce(RowValues<'_, '_>) -> Result<(), String>,
    ) -> Result<bool, String> {
        let found =
            match self.rows[self.next..].iter().take_while(|open| open.row <= row).position(|open| open.row == row) {
                Some(ahead) => self.bookmark.take().map(|bookmark| (self.next + ahead, bookmark)),
                None => {
                    self.passed.iter().position(|(at, _)| self.rows[*at].row == row).map(|i| self.passed.swap_remove(i))
                }
            };
        let Some((at, bookmark)) = found else { return Ok(false) };
        let mut values = bookmark.resume(&self.page);
        while self.next < at {
            self.passed.push((self.next, values.clone().suspend()));
            let extent = self.rows[self.next].extent;
            values.skip(extent.gap + extent.values)?;
            self.next += 1;
        }
        let OpenRow { extent, nulls, .. } = &self.rows[at];
        values.skip(extent.gap)?;
        read(RowValues { values: &mut values, left: extent.values, len: extent.len, nulls })?;
        if at == self.next {
            (self.next, self.bookmark) = (at + 1, Some(values.suspend()));
        }
        Ok(true)
    }

    pub(in crate::block) fn is_exhausted(&self) -> bool {
        self.next == self.rows.len() && self.passed.is_empty()
    }
}
