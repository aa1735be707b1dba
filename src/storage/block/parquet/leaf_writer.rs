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
use crate::codec::put_varint;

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
    /// A boolean takes a byte here.
    values: Vec<u8>,
}

pub(in crate::block) struct LeafWriter {
    value_type: Type,
    open: OpenPage,
    /// Each with its number of rows.
    pages: Vec<(CompressedPage, usize)>,
    compressed_bytes: usize,
}

impl LeafWriter {
    pub(in crate::block) fn new(value_type: Type) -> Self {
        Self { value_type, open: OpenPage::default(), pages: Vec::new(), compressed_bytes: 0 }
    }

    /// Appends a row with a value for each struct.
    pub(in crate::block) fn push_values<const N: usize>(&mut self, values: impl ExactSizeIterator<Item = [u8; N]>) {
        let (page, structs) = (&mut self.open, values.len());
        page.repetitions.push(NEW_ROW, 1);
        page.repetitions.push(NEW_STRUCT, structs - 1);
        page.definitions.push(IN_STRUCT, structs);
        page.levels += structs;
        page.rows += 1;
        append(&mut page.values, values);
    }

    /// Appends a row with a list for each struct.
    pub(in crate::block) fn push_lists<const N: usize>(
        &mut self,
        lists: impl Iterator<Item = impl ExactSizeIterator<Item = [u8; N]>> + Clone,
    ) {
        let page = &mut self.open;
        page.values.reserve(N * lists.clone().map(|list| list.len()).sum::<usize>());
        for (at, list) in lists.enumerate() {
            let levels = list.len().max(1);
            page.repetitions.push(if at == 0 { NEW_ROW } else { NEW_STRUCT }, 1);
            page.repetitions.push(NEXT_ELEMENT, levels - 1);
            page.definitions.push(if list.len() == 0 { IN_STRUCT } else { IN_LIST }, levels);
            page.levels += levels;
            append(&mut page.values, list);
        }
        page.rows += 1;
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
        let OpenPage { repetitions, definitions, levels, rows, values } = std::mem::take(&mut self.open);
        if rows == 0 {
            return Ok(());
        }
        let (buf, plain_bytes) = zstd.compress(|plain| {
            repetitions.append_to(plain);
            definitions.append_to(plain);
            if self.value_type == Type::BOOLEAN {
                plain.extend(values.chunks(8).map(|flags| flags.iter().rev().fold(0, |bits, flag| bits << 1 | flag)));
            } else {
                plain.extend_from_slice(&values);
            }
        })?;
        self.compressed_bytes += buf.len();
        let page = Page::DataPage {
            buf,
            num_values: levels.try_into()?,
            encoding: Encoding::PLAIN,
            def_level_encoding: Encoding::RLE,
            rep_level_encoding: Encoding::RLE,
            statistics: None,
        };
        self.pages.push((CompressedPage::new(page, plain_bytes), rows));
        Ok(())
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
