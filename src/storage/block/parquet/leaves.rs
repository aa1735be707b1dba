//! Decodes the pages of one leaf of a column of lists of structs. `leaf_writer` has the terms.
//!
//! *Invariants:* a loaded page has exactly the rows that the offset index declares, and all their values. Values may be
//! PLAIN, or in a dictionary as in the files of earlier releases.
//!
//! *Not here:* what the leaves mean (`histograms`), lists of numbers (`pages`).

use std::ops::Range;

use parquet::basic::Type;
use parquet::file::metadata::ParquetMetaData;
use parquet::file::metadata::page_index::RowGroupPageIndex;

use super::leaf_writer::CompressedContent;
use super::levels::{StructLevels, append_runs};
use super::page_buffer::{PLAIN, RLE, RLE_DICTIONARY, StoredPage, is_compressed};
use super::pages::{extent_of, page_of};
use super::sparse::SparseFile;

/// A leaf in one row group.
pub(in crate::block) struct Leaf {
    index: RowGroupPageIndex,
    /// The position among the columns of the row group.
    at: usize,
    rows: u32,
    value_type: Type,
    is_nested: bool,
    is_compressed: bool,
    dictionary_start: Option<u64>,
}

/// A decoded page. Its buffers serve the next page too.
#[derive(Default)]
pub(in crate::block) struct LeafPage {
    rows: Range<u32>,
    levels: StructLevels,
    /// Ends with the values. They are PLAIN, except that a boolean takes a byte.
    content: Vec<u8>,
    values_start: usize,
    dictionary: Vec<u8>,
    single_row: Option<CompressedContent>,
    /// The page as it is stored, if nothing else is needed to decode it.
    stored: Vec<u8>,
}

impl LeafPage {
    /// Detaches the page from its row group. The same leaf of any other may then use it.
    pub(in crate::block) fn release(&mut self) {
        self.rows = 0..0;
        self.dictionary.clear();
        self.single_row = None;
    }

    pub(in crate::block) fn heap_bytes(&self) -> usize {
        let levels = self.levels.row_starts.capacity() + self.levels.list_starts.capacity();
        self.content.capacity() + self.dictionary.capacity() + self.stored.capacity() + 4 * levels
    }
}

/// The values of a leaf in one row.
#[derive(Clone, Copy, Default)]
pub(in crate::block) struct LeafRow<'a> {
    /// The number of structs.
    pub len: usize,
    /// The row's page, if that has no other row and a writer can copy it.
    pub own_page: Option<&'a CompressedContent>,
    /// The position of the row's first struct in the page.
    first: usize,
    /// Empty unless the leaf is nested.
    list_starts: &'a [u32],
    values: &'a [u8],
    /// The size of a value.
    size: usize,
}

impl<'a> LeafRow<'a> {
    /// The values of some structs. `N` is the size of the leaf's type.
    #[inline(always)]
    pub(in crate::block) fn values<const N: usize>(&self, structs: Range<usize>) -> &'a [[u8; N]] {
        self.bytes(structs).as_chunks().0
    }

    #[inline(always)]
    fn bytes(&self, structs: Range<usize>) -> &'a [u8] {
        &self.values[self.start(structs.start) * self.size..self.start(structs.end) * self.size]
    }

    /// The position of a struct's first value in the page.
    #[inline(always)]
    fn start(&self, at: usize) -> usize {
        if self.list_starts.is_empty() { self.first + at } else { self.list_starts[self.first + at] as usize }
    }

    /// The first of `structs` whose list has another length than those before it, or else their end.
    pub(in crate::block) fn end_of_equal_lengths(&self, structs: Range<usize>) -> usize {
        let Some(starts) = self.list_starts.get(self.first + structs.start..=self.first + structs.end) else {
            return structs.end;
        };
        let len = starts[1] - starts[0];
        structs.start + starts.iter().zip(&starts[1..]).take_while(|(start, end)| **end - **start == len).count()
    }

    /// The first of `structs` whose value or list differs from those before it, or else their end.
    pub(in crate::block) fn end_of_equal_values(&self, Range { start, end }: Range<usize>) -> usize {
        let repeats = |from: usize, to: usize| {
            self.end_of_equal_lengths(from - 1..to) == to && self.bytes(from..to) == self.bytes(from - 1..to - 1)
        };
        // Growing steps find a near end and a far one in proportion to their distance.
        let (mut at, mut step) = (start + 1, 16);
        while at < end && repeats(at, end.min(at + step)) {
            at = end.min(at + step);
            step *= 2;
        }
        (at..end).find(|at| !repeats(*at, at + 1)).unwrap_or(end)
    }
}

impl Leaf {
    /// Opens column `at` of a file with one row group, and checks its type.
    pub(in crate::block) fn new(
        footer: &ParquetMetaData,
        at: usize,
        value_type: Type,
        is_nested: bool,
    ) -> Result<Self, String> {
        let chunk = footer.row_group(0).column(at);
        let column = chunk.column_descr();
        let depth = 1 + i16::from(is_nested);
        if (column.physical_type(), column.max_rep_level(), column.max_def_level()) != (value_type, depth, depth) {
            return Err(format!("column {} has the wrong type", column.path().string()));
        }
        Ok(Self {
            index: footer.page_index_for_row_group(0),
            at,
            rows: u32::try_from(footer.row_group(0).num_rows()).unwrap_or(u32::MAX),
            value_type,
            is_nested,
            is_compressed: is_compressed(chunk)?,
            dictionary_start: chunk.dictionary_page_offset().map(|offset| offset as u64),
        })
    }

    /// Returns a row, and first loads its page unless `page` holds that.
    pub(in crate::block) fn row<'p>(
        &self,
        bytes: &SparseFile,
        row: u32,
        page: &'p mut LeafPage,
    ) -> Result<LeafRow<'p>, String> {
        if !page.rows.contains(&row) {
            self.load(bytes, row, page).map_err(|reason| format!("column {}, row {row}: {reason}", self.at))?;
        }
        let starts = &page.levels.row_starts[(row - page.rows.start) as usize..];
        let (first, end) = (starts[0] as usize, starts[1] as usize);
        let values = &page.content[page.values_start..];
        let list_starts = if self.is_nested { &page.levels.list_starts[..] } else { &[] };
        let own_page = page.single_row.as_ref();
        Ok(LeafRow { len: end - first, own_page, first, list_starts, values, size: self.value_size() })
    }

    /// In a [`LeafPage`].
    fn value_size(&self) -> usize {
        match self.value_type {
            Type::BOOLEAN => 1,
            Type::DOUBLE => 8,
            _ => 4,
        }
    }

    fn load(&self, bytes: &SparseFile, row: u32, page: &mut LeafPage) -> Result<(), String> {
        let locations = self.index.offset_index(self.at).ok_or("no offset index")?.page_locations();
        let (location, rows) = page_of(locations, self.rows, row).ok_or("the row is in no page")?;
        page.rows = 0..0;
        if let Some(start) = self.dictionary_start.filter(|_| page.dictionary.is_empty()) {
            let dictionary = StoredPage::read(bytes, start..start.max(extent_of(&locations[0]).start))?;
            if !dictionary.header.is_dictionary {
                return Err("the dictionary is missing".into());
            }
            dictionary.content_into(self.is_compressed, &mut page.dictionary)?;
        }
        let stored = StoredPage::read(bytes, extent_of(location))?;
        let Some([encoding, RLE, RLE]) = stored.header.encodings else {
            return Err("not a data page of version 1".into());
        };
        let stands_alone = encoding == PLAIN && self.is_compressed;
        // Most leaves are constant, so their pages repeat wherever series have equally many samples.
        if !(stands_alone && page.stored == stored.bytes && page.levels.row_starts.len() == rows.len() + 1) {
            page.stored.clear();
            self.decode(&stored, encoding, rows.len(), page)?;
            page.stored.extend_from_slice(if stands_alone { &stored.bytes } else { &[] });
        }
        page.single_row = (stands_alone && rows.len() == 1).then(|| CompressedContent {
            frame: stored.bytes.slice(stored.header.len..),
            plain_bytes: stored.header.uncompressed as usize,
            levels: stored.header.values as u32,
        });
        page.rows = rows;
        Ok(())
    }

    fn decode(&self, stored: &StoredPage, encoding: u64, rows: usize, page: &mut LeafPage) -> Result<(), String> {
        stored.content_into(self.is_compressed, &mut page.content)?;
        let (count, encoded) = page.levels.read(&page.content, stored.header.values as usize, self.is_nested, rows)?;
        page.values_start = page.content.len() - encoded.len();
        if let Some(plain) = self.decode_values(encoding, count, encoded, &page.dictionary)? {
            (page.content, page.values_start) = (plain, 0);
        }
        Ok(())
    }

    /// Returns `count` values as [`LeafPage`] holds them, or `None` if `encoded` already has that form.
    fn decode_values(
        &self,
        encoding: u64,
        count: usize,
        encoded: &[u8],
        dictionary: &[u8],
    ) -> Result<Option<Vec<u8>>, String> {
        const TRUNCATED: &str = "truncated values";
        let size = self.value_size();
        match (self.value_type, encoding) {
            _ if count == 0 => Ok(None),
            (Type::BOOLEAN, PLAIN) => {
                let bits = encoded.get(..count.div_ceil(8)).ok_or(TRUNCATED)?;
                Ok(Some((0..count).map(|at| bits[at / 8] >> (at % 8) & 1).collect()))
            }
            (_, PLAIN) if encoded.len() < count * size => Err(TRUNCATED.into()),
            (_, PLAIN) => Ok(None),
            (Type::INT32 | Type::DOUBLE, RLE_DICTIONARY) => {
                let (width, runs) = encoded.split_first().ok_or(TRUNCATED)?;
                let mut entries = Vec::new();
                append_runs(runs, u32::from(*width), count, &mut entries)?;
                if size == 8 { look_up::<8>(&entries, dictionary) } else { look_up::<4>(&entries, dictionary) }
                    .map(Some)
            }
            other => Err(format!("unexpected type and encoding {other:?}")),
        }
    }
}

fn look_up<const N: usize>(entries: &[u32], dictionary: &[u8]) -> Result<Vec<u8>, String> {
    let (dictionary, mut values) = (dictionary.as_chunks::<N>().0, Vec::with_capacity(N * entries.len()));
    for entry in entries {
        let value = dictionary.get(*entry as usize).ok_or_else(|| format!("the dictionary has no entry {entry}"))?;
        values.extend_from_slice(value);
    }
    Ok(values)
}
