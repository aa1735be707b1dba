//! Encodes one leaf of a column of lists of structs into compressed pages, in memory.
//!
//! *Terms:* a *leaf* is a field of numbers. Each row is a list of structs, and each struct has one value of the leaf,
//! or a list of them if the leaf is *nested*. Nothing is optional, and no row is empty.
//!
//! *Invariants:* pages have version 1, PLAIN values and RLE levels, and begin with a row.
//!
//! *Not here:* which leaves there are, and where pages end (`histograms`); reading (`leaves`).
//!
//! The `parquet` crate encodes two levels for each value, and keeps a zstd context for each open column. This writes
//! runs of levels and shares one compressor, so the rows of all slices can wait compressed.

use bytes::Bytes;
use parquet::basic::{Compression, Encoding, Type, ZstdLevel};
use parquet::column::page::{CompressedPage, Page, PageWriter};
use parquet::column::writer::ColumnCloseResult;
use parquet::errors::Result;
use parquet::file::metadata::{ColumnChunkMetaData, OffsetIndexBuilder};
use parquet::file::writer::{SerializedPageWriter, TrackedWrite};
use parquet::schema::types::ColumnDescPtr;

use super::page_compressor::PageCompressor;
use crate::block::write::encoding::RowGroup;
use metrolith_model::codec::put_varint;

/// Repetition levels.
const NEW_ROW: u8 = 0;
const NEW_STRUCT: u8 = 1;
const NEXT_ELEMENT: u8 = 2;

/// Definition levels: a struct's own value or its empty list, and an element of its list.
const IN_STRUCT: u8 = 1;
const IN_LIST: u8 = 2;

/// Encodes levels as runs of equal values.
#[derive(Default)]
struct LevelWriter {
    bytes: Vec<u8>,
    level: u8,
    len: usize,
}

impl LevelWriter {
    #[inline(always)]
    fn push(&mut self, level: u8, count: usize) {
        if level != self.level && count > 0 {
            self.end_run();
            self.level = level;
        }
        self.len += count;
    }

    #[inline(always)]
    fn end_run(&mut self) {
        match std::mem::take(&mut self.len) {
            0 => {}
            short @ 1..64 => self.bytes.extend_from_slice(&[(short as u8) << 1, self.level]),
            long => {
                put_varint(&mut self.bytes, (long as u64) << 1);
                self.bytes.push(self.level);
            }
        }
    }

    fn append_to(mut self, page: &mut Vec<u8>) {
        self.end_run();
        page.extend_from_slice(&(self.bytes.len() as u32).to_le_bytes());
        page.extend_from_slice(&self.bytes);
    }
}

#[derive(Default)]
struct OpenPage {
    repetitions: LevelWriter,
    definitions: LevelWriter,
    levels: usize,
    rows: usize,
    is_in_row: bool,
    /// A boolean takes a byte here.
    values: Vec<u8>,
}

impl OpenPage {
    fn push_list_levels(&mut self, structs: usize, len: usize) {
        self.push_levels(structs, len.max(1), if len == 0 { IN_STRUCT } else { IN_LIST });
    }

    /// Adds at least one struct, each with this many `levels`.
    fn push_levels(&mut self, structs: usize, levels: usize, definition: u8) {
        self.repetitions.push(if self.is_in_row { NEW_STRUCT } else { NEW_ROW }, 1);
        if levels == 1 {
            self.repetitions.push(NEW_STRUCT, structs - 1);
        } else {
            self.repetitions.push(NEXT_ELEMENT, levels - 1);
            for _ in 1..structs {
                self.repetitions.push(NEW_STRUCT, 1);
                self.repetitions.push(NEXT_ELEMENT, levels - 1);
            }
        }
        self.definitions.push(definition, structs * levels);
        self.levels += structs * levels;
        self.rows += usize::from(!self.is_in_row);
        self.is_in_row = true;
    }
}

/// The content of a page, as a zstd frame.
#[derive(Debug, Clone)]
pub(in crate::block) struct CompressedContent {
    pub frame: Bytes,
    pub plain_bytes: usize,
    pub levels: u32,
}

pub(in crate::block) struct LeafWriter {
    value_type: Type,
    is_noisy: bool,
    open: OpenPage,
    /// Each with its number of rows.
    pages: Vec<(CompressedPage, usize)>,
    compressed_bytes: usize,
}

impl LeafWriter {
    /// `is_noisy` says that values share only their first digits with earlier ones.
    pub(in crate::block) fn new(value_type: Type, is_noisy: bool) -> Self {
        Self { value_type, is_noisy, open: OpenPage::default(), pages: Vec::new(), compressed_bytes: 0 }
    }

    /// Appends a value for each of some structs to the open row.
    pub(in crate::block) fn push_values<const N: usize>(&mut self, values: impl ExactSizeIterator<Item = [u8; N]>) {
        self.open.push_levels(values.len(), 1, IN_STRUCT);
        append(&mut self.open.values, values);
    }

    /// Appends some structs with the same value.
    pub(in crate::block) fn repeat_value<const N: usize>(&mut self, structs: usize, value: [u8; N]) {
        self.push_values(std::iter::repeat_n(value, structs));
    }

    /// Appends some structs whose lists have equal lengths, and together `values`.
    pub(in crate::block) fn push_lists<const N: usize>(
        &mut self,
        structs: usize,
        values: impl ExactSizeIterator<Item = [u8; N]>,
    ) {
        self.open.push_list_levels(structs, values.len() / structs);
        append(&mut self.open.values, values);
    }

    /// Appends some structs with the same list.
    pub(in crate::block) fn repeat_list<const N: usize>(
        &mut self,
        structs: usize,
        list: impl ExactSizeIterator<Item = [u8; N]>,
    ) {
        self.open.push_list_levels(structs, list.len());
        let values = &mut self.open.values;
        let (start, end) = (values.len(), values.len() + N * list.len() * structs);
        values.reserve(end - start);
        append(values, list);
        while values.len() < end {
            values.extend_from_within(start..start + (values.len() - start).min(end - values.len()));
        }
    }

    pub(in crate::block) fn end_row(&mut self) {
        self.open.is_in_row = false;
    }

    /// Appends a page with one row. No page may be open.
    pub(in crate::block) fn copy_page(&mut self, page: &CompressedContent) {
        // The original would keep all that was fetched with it.
        self.add_page(CompressedContent { frame: Bytes::copy_from_slice(&page.frame), ..*page }, 1);
    }

    /// The size of the values that are in no finished page.
    pub(in crate::block) fn open_bytes(&self) -> usize {
        self.open.values.len()
    }

    pub(in crate::block) fn heap_bytes(&self) -> usize {
        let open = self.open.values.capacity() + self.open.repetitions.bytes.capacity();
        open + self.compressed_bytes + size_of_val(&self.pages[..])
    }

    pub(in crate::block) fn pages(&self) -> usize {
        self.pages.len()
    }

    pub(in crate::block) fn end_page(&mut self, zstd: &mut PageCompressor) -> Result<()> {
        let OpenPage { repetitions, definitions, levels, rows, values, .. } = std::mem::take(&mut self.open);
        if rows == 0 {
            return Ok(());
        }
        let (frame, plain_bytes) = zstd.compress(self.is_noisy, |plain| {
            repetitions.append_to(plain);
            definitions.append_to(plain);
            if self.value_type == Type::BOOLEAN {
                plain.extend(values.chunks(8).map(|flags| flags.iter().rev().fold(0, |bits, flag| bits << 1 | flag)));
            } else {
                plain.extend_from_slice(&values);
            }
        })?;
        self.add_page(CompressedContent { frame, plain_bytes, levels: levels.try_into()? }, rows);
        Ok(())
    }

    fn add_page(&mut self, CompressedContent { frame, plain_bytes, levels }: CompressedContent, rows: usize) {
        self.compressed_bytes += frame.len();
        let page = Page::DataPage {
            buf: frame,
            num_values: levels,
            encoding: Encoding::PLAIN,
            def_level_encoding: Encoding::RLE,
            rep_level_encoding: Encoding::RLE,
            statistics: None,
        };
        self.pages.push((CompressedPage::new(page, plain_bytes), rows));
    }

    /// Writes the finished pages as the next column of `group`.
    pub(in crate::block) fn write(self, group: &mut RowGroup<'_>, column: ColumnDescPtr) -> Result<()> {
        let mut chunk = TrackedWrite::new(Vec::with_capacity(self.compressed_bytes));
        let mut writer = SerializedPageWriter::new(&mut chunk);
        let mut index = OffsetIndexBuilder::new();
        let (mut rows_written, mut levels, mut uncompressed_bytes) = (0, 0, 0);
        for (page, rows) in self.pages {
            let written = writer.write_page(page)?;
            index.append_row_count(rows as i64);
            index.append_offset_and_size(written.offset as i64, written.compressed_size.try_into()?);
            rows_written += rows as u64;
            levels += i64::from(written.num_values);
            uncompressed_bytes += written.uncompressed_size as i64;
        }
        let chunk = Bytes::from(chunk.into_inner()?);
        let metadata = ColumnChunkMetaData::builder(column)
            // A file does not record the level.
            .set_compression(Compression::ZSTD(ZstdLevel::default()))
            .set_encodings(vec![Encoding::PLAIN, Encoding::RLE])
            .set_total_compressed_size(chunk.len() as i64)
            .set_total_uncompressed_size(uncompressed_bytes)
            .set_num_values(levels)
            .set_data_page_offset(0)
            .build()?;
        let closed = ColumnCloseResult {
            bytes_written: chunk.len() as u64,
            rows_written,
            metadata,
            bloom_filter: None,
            column_index: None,
            offset_index: Some(index.build()),
        };
        group.append_column(&chunk, closed)
    }
}

#[inline(always)]
fn append<const N: usize>(bytes: &mut Vec<u8>, values: impl ExactSizeIterator<Item = [u8; N]>) {
    let start = bytes.len();
    bytes.resize(start + N * values.len(), 0);
    bytes[start..].as_chunks_mut().0.iter_mut().zip(values).for_each(|(place, value)| *place = value);
}
