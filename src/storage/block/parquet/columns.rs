//! Decodes the columns that index a block: labels, postings and directories.
//!
//! *Terms:* a *cell* is the position of a row's value in the column's table of values, or [`NULL`]. Rows that share an
//! entry of the file's dictionary share a cell, so a text is copied, checked and matched once.
//!
//! *Invariants:* a decoded column has all requested rows, and each cell is in its table. Only the encodings that the
//! writer uses are accepted.
//!
//! *Not here:* lists of samples (`pages`) and histograms (`leaves`); exemplars, which the `parquet` crate decodes (`fetch`).
//!
//! That crate makes two zstd contexts for each column and a copy of each row's text, which costs more than a small query.

use std::ops::Range;

use parquet::basic::Type;
use parquet::file::metadata::{ColumnChunkMetaData, ParquetMetaData};
use parquet::schema::types::ColumnDescriptor;

use super::delta::DeltaReader;
use super::levels::{append_runs, length_prefixed};
use super::page_buffer::{DELTA_BINARY_PACKED, PLAIN, RLE, RLE_DICTIONARY, is_compressed, with_page};
use super::size_checks::MAX_VALUES;
use super::sparse::SparseFile;
use super::thrift::PageHeader;

pub(in crate::block) const NULL: u32 = u32::MAX;

const TRUNCATED: &str = "truncated values";

/// A table of values.
pub(in crate::block) trait Values: Default {
    fn count(&self) -> usize;
    fn append(&mut self, bytes: &[u8], count: usize, encoding: (Type, u64)) -> Result<(), String>;
    fn copy_from(&mut self, other: &Self, cell: u32);
    fn heap_bytes(&self) -> usize;
}

pub(in crate::block) type Integers = Vec<i64>;

impl Values for Integers {
    fn count(&self) -> usize {
        self.len()
    }

    fn append(&mut self, bytes: &[u8], count: usize, encoding: (Type, u64)) -> Result<(), String> {
        match encoding {
            (Type::INT32, PLAIN) => {
                let words = bytes.as_chunks().0.get(..count).ok_or(TRUNCATED)?;
                self.extend(words.iter().map(|word| i64::from(i32::from_le_bytes(*word))));
            }
            (Type::INT64, PLAIN) => {
                let words = bytes.as_chunks().0.get(..count).ok_or(TRUNCATED)?;
                self.extend(words.iter().map(|word| i64::from_le_bytes(*word)));
            }
            // The differences wrap at 32 bits.
            (Type::INT32, DELTA_BINARY_PACKED) => DeltaReader::new(bytes)?
                .take(count, |numbers| self.extend(numbers.iter().map(|n| i64::from(*n as i32))))?,
            other => return Err(format!("expected integers, found type and encoding {other:?}")),
        }
        Ok(())
    }

    fn copy_from(&mut self, other: &Self, cell: u32) {
        self.push(other[cell as usize]);
    }

    fn heap_bytes(&self) -> usize {
        self.capacity() * size_of::<i64>()
    }
}

#[derive(Debug, Default)]
pub(in crate::block) struct Texts {
    all: String,
    ends: Vec<u32>,
}

impl Texts {
    /// The text of a cell; empty for [`NULL`].
    #[inline]
    pub(in crate::block) fn get(&self, cell: u32) -> &str {
        let Some(end) = self.ends.get(cell as usize) else { return "" };
        let start = cell.checked_sub(1).map_or(0, |before| self.ends[before as usize]);
        &self.all[start as usize..*end as usize]
    }

    pub(in crate::block) fn iter(&self) -> impl Iterator<Item = &str> {
        (0..self.ends.len() as u32).map(|cell| self.get(cell))
    }

    /// For each cell, whether its text contains `infix`. One search runs over all texts.
    pub(in crate::block) fn containing(&self, infix: &str) -> Vec<bool> {
        let (finder, mut found) = (memchr::memmem::Finder::new(infix), Vec::with_capacity(self.ends.len()));
        let find_from = |start: usize| finder.find(&self.all.as_bytes()[start..]).map_or(usize::MAX, |at| start + at);
        let mut next = find_from(0);
        for end in self.ends.iter().map(|end| *end as usize) {
            found.push(next.saturating_add(infix.len()) <= end);
            if next < end {
                next = find_from(end);
            }
        }
        found
    }

    pub(in crate::block) fn push(&mut self, text: &str) {
        self.all.push_str(text);
        self.ends.push(self.all.len() as u32);
    }
}

impl Values for Texts {
    fn count(&self) -> usize {
        self.ends.len()
    }

    fn append(&mut self, mut bytes: &[u8], count: usize, encoding: (Type, u64)) -> Result<(), String> {
        if encoding != (Type::BYTE_ARRAY, PLAIN) {
            return Err(format!("expected texts, found type and encoding {encoding:?}"));
        }
        u32::try_from(self.all.len() + bytes.len()).map_err(|_| "more than 4 GiB of text")?;
        self.all.reserve(bytes.len().checked_sub(4 * count).ok_or(TRUNCATED)?);
        self.ends.reserve(count);
        for _ in 0..count {
            let (text, rest) = length_prefixed(bytes).map_err(|_| TRUNCATED)?;
            self.push(str::from_utf8(text).map_err(|e| e.to_string())?);
            bytes = rest;
        }
        Ok(())
    }

    fn copy_from(&mut self, other: &Self, cell: u32) {
        self.push(other.get(cell));
    }

    fn heap_bytes(&self) -> usize {
        self.all.capacity() + self.ends.capacity() * size_of::<u32>()
    }
}

/// Rows of a leaf column.
#[derive(Debug, Default)]
pub(in crate::block) struct Column<V> {
    pub(in crate::block) values: V,
    /// One for each row, or in a column of lists for each element. Lists have no nulls.
    pub(in crate::block) cells: Vec<u32>,
    /// In a column of lists, where each row begins in `cells`.
    starts: Vec<u32>,
}

impl<V: Values> Column<V> {
    /// The places of a row's elements in `cells`.
    #[inline]
    pub(in crate::block) fn list(&self, row: u32) -> Range<usize> {
        let edge = |row: usize| self.starts.get(row).map_or(self.cells.len(), |at| *at as usize);
        edge(row as usize)..edge(row as usize + 1)
    }

    pub(in crate::block) fn has_lists_of<W>(&self, other: &Column<W>) -> bool {
        self.starts == other.starts && self.cells.len() == other.cells.len()
    }

    /// These rows, with only the values that they use.
    pub(in crate::block) fn excerpt(&self, rows: &[u32]) -> Self {
        let (mut out, mut moved) = (Self::default(), vec![NULL; self.values.count()]);
        for &row in rows {
            let places = if self.starts.is_empty() { row as usize..row as usize + 1 } else { self.list(row) };
            out.starts.extend((!self.starts.is_empty()).then_some(out.cells.len() as u32));
            for &cell in &self.cells[places] {
                if let Some(new @ &mut NULL) = moved.get_mut(cell as usize) {
                    *new = out.values.count() as u32;
                    out.values.copy_from(&self.values, cell);
                }
                out.cells.push(moved.get(cell as usize).copied().unwrap_or(NULL));
            }
        }
        out
    }

    pub(in crate::block) fn heap_bytes(&self) -> usize {
        self.values.heap_bytes() + (self.cells.capacity() + self.starts.capacity()) * size_of::<u32>()
    }

    fn append_page(&mut self, leaf: &ColumnDescriptor, header: &PageHeader, mut page: &[u8]) -> Result<(), String> {
        let count = header.values as usize;
        if header.is_dictionary {
            return self.values.append(page, count, (leaf.physical_type(), PLAIN));
        }
        let Some([encoding, RLE, RLE]) = header.encodings else { return Err("not a data page of version 1".into()) };
        let repetitions = take_levels(&mut page, leaf.max_rep_level(), count)?;
        let definitions = take_levels(&mut page, leaf.max_def_level(), count)?;
        let is_value = |level: &u32| *level == leaf.max_def_level() as u32;
        let (from, present) = (self.cells.len(), count - definitions.iter().filter(|level| !is_value(level)).count());
        if present > 0 {
            self.append_cells(page, present, (leaf.physical_type(), encoding))?;
        }
        if leaf.max_rep_level() > 0 {
            let mut at = from as u32;
            for (repetition, definition) in repetitions.iter().zip(&definitions) {
                if *repetition == 0 {
                    self.starts.push(at);
                }
                at += u32::from(is_value(definition));
            }
        } else if present < count {
            let mut cells = self.cells.split_off(from).into_iter();
            self.cells.reserve_exact(count);
            self.cells.extend(
                definitions.iter().map(|level| if is_value(level) { cells.next().unwrap_or(NULL) } else { NULL }),
            );
        }
        Ok(())
    }

    fn append_cells(&mut self, bytes: &[u8], count: usize, encoding: (Type, u64)) -> Result<(), String> {
        let (from, known) = (self.cells.len(), self.values.count() as u32);
        if encoding.1 != RLE_DICTIONARY {
            self.values.append(bytes, count, encoding)?;
            self.cells.extend(known..known + count as u32);
            return Ok(());
        }
        let (width, runs) = bytes.split_first().ok_or(TRUNCATED)?;
        append_runs(runs, u32::from(*width), count, &mut self.cells)?;
        let highest = self.cells[from..].iter().copied().fold(0, u32::max);
        if highest < known { Ok(()) } else { Err(format!("the dictionary has no entry {highest}")) }
    }
}

impl Column<Integers> {
    /// The value of a row, in a column without nulls.
    #[inline]
    pub(in crate::block) fn at(&self, row: u32) -> i64 {
        self.values[self.cells[row as usize] as usize]
    }

    pub(in crate::block) fn get(&self, row: u32) -> Option<i64> {
        self.values.get(*self.cells.get(row as usize)? as usize).copied()
    }
}

impl Column<Texts> {
    /// The text at a place in `cells`; empty for a null.
    #[inline]
    pub(in crate::block) fn text(&self, at: usize) -> &str {
        self.values.get(self.cells[at])
    }
}

/// Splits levels off the start of `page`. None are stored if all are 0.
fn take_levels(page: &mut &[u8], max: i16, count: usize) -> Result<Vec<u32>, String> {
    let mut levels = Vec::new();
    if max > 0 {
        let (runs, rest) = length_prefixed(page)?;
        append_runs(runs, max.ilog2() + 1, count, &mut levels)?;
        *page = rest;
    }
    Ok(levels)
}

/// Decodes the same rows of several columns.
pub(in crate::block) struct ColumnReader<'a> {
    /// The footer of a file with one row group.
    pub(in crate::block) footer: &'a ParquetMetaData,
    pub(in crate::block) bytes: &'a SparseFile,
    pub(in crate::block) rows: Range<u32>,
}

impl ColumnReader<'_> {
    /// A column of scalars that may be null; `None` if the file lacks it, or its statistics show only nulls.
    pub(in crate::block) fn optional<V: Values>(&self, name: &str) -> Result<Option<Column<V>>, String> {
        let has_values = |(_, chunk): &(usize, &ColumnChunkMetaData)| {
            chunk.statistics().and_then(|stats| stats.null_count_opt()) != Some(chunk.num_values() as u64)
        };
        self.leaves(name).next().filter(has_values).map(|leaf| self.read(leaf, 0)).transpose()
    }

    pub(in crate::block) fn required<V: Values>(&self, name: &str) -> Result<Column<V>, String> {
        let column = self.read(self.leaves(name).next().ok_or_else(|| format!("no column {name}"))?, 0)?;
        if column.cells.contains(&NULL) { Err(format!("column {name} has nulls")) } else { Ok(column) }
    }

    /// The elements of a column of lists; of a map, the keys (`leaf` 0) or the values (1).
    pub(in crate::block) fn lists<V: Values>(&self, name: &str, leaf: usize) -> Result<Column<V>, String> {
        self.read(self.leaves(name).nth(leaf).ok_or_else(|| format!("no column {name}"))?, 1)
    }

    pub(in crate::block) fn has(&self, name: &str) -> bool {
        self.leaves(name).next().is_some()
    }

    fn leaves(&self, name: &str) -> impl Iterator<Item = (usize, &ColumnChunkMetaData)> {
        let chunks = self.footer.row_group(0).columns().iter().enumerate();
        chunks.filter(move |(_, chunk)| chunk.column_path().parts().first().is_some_and(|root| root == name))
    }

    fn read<V: Values>(&self, (at, chunk): (usize, &ColumnChunkMetaData), nesting: i16) -> Result<Column<V>, String> {
        let (leaf, mut column) = (chunk.column_descr(), Column::default());
        let invalid = |reason: String| format!("column {}: {reason}", leaf.path().string());
        if leaf.max_rep_level() != nesting {
            return Err(invalid("wrong type".into()));
        }
        let ((extents, first_row), is_compressed) = (self.extents(at, chunk), is_compressed(chunk)?);
        // A dictionary has no more entries than the column has values.
        let mut budget = MAX_VALUES.min((chunk.num_values() as u64).saturating_mul(2));
        for mut extent in extents {
            while !extent.is_empty() {
                extent.start += with_page(self.bytes, extent.clone(), is_compressed, |header, page| {
                    budget = budget.checked_sub(header.values).ok_or("too many values for one read")?;
                    column.append_page(leaf, header, page).map(|()| header.len as u64 + header.compressed)
                })
                .map_err(invalid)?;
            }
        }
        let found = if nesting == 0 { column.cells.len() } else { column.starts.len() };
        let wanted = self.rows.start - first_row..self.rows.end - first_row;
        match self.rows.len() as i64 == self.footer.row_group(0).num_rows() {
            true if found == wanted.len() => Ok(column),
            false if found >= wanted.end as usize => Ok(column.excerpt(&Vec::from_iter(wanted))),
            _ => Err(invalid(format!("expected {} rows, found {found}", wanted.end))),
        }
    }

    /// Where the dictionary and the pages with the rows lie, and the first row of those pages.
    fn extents(&self, at: usize, chunk: &ColumnChunkMetaData) -> ([Range<u64>; 2], u32) {
        let start = chunk.dictionary_page_offset().unwrap_or(chunk.data_page_offset()) as u64;
        let end = start.saturating_add(chunk.compressed_size() as u64);
        let index = self.footer.page_index_for_row_group(0);
        let pages = index.offset_index(at).map_or(&[][..], |index| index.page_locations());
        let Some(first) = pages.iter().rfind(|page| (0..=i64::from(self.rows.start)).contains(&page.first_row_index))
        else {
            return ([start..start, start..end], 0);
        };
        let after = pages.iter().find(|page| page.first_row_index >= i64::from(self.rows.end));
        let data = first.offset as u64..after.map_or(end, |page| page.offset as u64);
        ([start..pages[0].offset as u64, data], first.first_row_index as u32)
    }
}

#[cfg(test)]
mod tests;
