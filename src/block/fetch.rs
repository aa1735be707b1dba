//! A Parquet file in the object store: the footer is held in memory and pages are fetched on demand.
//!
//! *Invariants:* unless the caller asks for the whole file, only its tail (footer and offset index), the pages of
//! selected rows and small gaps between them are fetched. Every decoder failure, including a panic, becomes
//! [`Error::Corrupt`].
//!
//! *Not here:* checksums (`verified`); caching, metrics and retries, which the given object store provides.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use arrow_array::RecordBatch;
use bytes::Bytes;
use object_store::ObjectStore;
use object_store::path::Path;
use parquet::arrow::ProjectionMask;
use parquet::arrow::arrow_reader::{
    ArrowReaderMetadata, ArrowReaderOptions, ParquetRecordBatchReaderBuilder, RowSelection, RowSelectionPolicy,
    RowSelector,
};
use parquet::errors::ParquetError;
use parquet::file::metadata::{PageIndexPolicy, ParquetMetaData, ParquetMetaDataReader};
use parquet::file::page_index::offset_index::PageLocation;

use super::schema::{FileKind, VERSION_KEY};
use super::size_checks;
use super::sparse::{self, SparseFile};
use super::stored::{Check, StoredFile, Version};
use super::verified::VerifiedFile;
use super::{Error, Result};

/// Number of bytes fetched from the end of a file in the first attempt to read the footer and page index.
const TAIL_BYTES: u64 = 32 << 10;

/// Ranges closer than this are fetched as one: the bytes between cost less than a request.
const COALESCE_GAP: u64 = 16 << 10;

/// Rows per record batch.
const BATCH_ROWS: usize = 1024;

/// A file of a block in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileRef {
    pub kind: FileKind,
    pub path: Path,
    /// File size in bytes.
    pub size: u64,
}

pub(crate) struct OpenFile {
    file: VerifiedFile,
    metadata: ArrowReaderMetadata,
}

impl OpenFile {
    /// Fetches and checks the footer.
    pub(crate) async fn open(store: Arc<dyn ObjectStore>, file: impl Into<StoredFile>) -> Result<Self> {
        let (file, mut tail) = VerifiedFile::open(store, file.into(), TAIL_BYTES).await?;
        loop {
            match catch_decoder_panic(&file, || parse_footer(&tail, &file))? {
                Ok(metadata) => return Ok(Self { file, metadata }),
                Err(ParquetError::NeedMoreData(needed)) if needed > tail.len() && needed as u64 <= file.size() => {
                    tail = file.read(file.size() - needed as u64..file.size()).await?;
                }
                Err(e) => return Err(file.corrupt(e)),
            }
        }
    }

    /// Fetches the entire file and parses its footer.
    pub(crate) async fn open_fully_fetched(
        store: Arc<dyn ObjectStore>,
        file: impl Into<StoredFile>,
    ) -> Result<(Self, SparseFile)> {
        let (file, bytes) = VerifiedFile::open(store, file.into(), u64::MAX).await?;
        let metadata = catch_decoder_panic(&file, || parse_footer(&bytes, &file))?.map_err(|e| file.corrupt(e))?;
        let whole = SparseFile::new(file.size(), vec![(0, bytes)]);
        Ok((Self { file, metadata }, whole))
    }

    pub(crate) fn version(&self) -> Version {
        self.file.version()
    }

    pub(crate) fn footer(&self) -> &ParquetMetaData {
        self.metadata.metadata()
    }

    /// Looks up `key` in the file's key-value metadata.
    pub(crate) fn metadata_value(&self, key: &str) -> Option<&str> {
        let all = self.footer().file_metadata().key_value_metadata()?;
        all.iter().find(|kv| kv.key == key)?.value.as_deref()
    }

    pub(crate) fn column_names(&self) -> impl Iterator<Item = &str> {
        self.metadata.schema().fields().iter().map(|f| f.name().as_str())
    }

    /// Number of rows of a row group.
    pub(crate) fn rows(&self, group: usize) -> usize {
        self.footer().row_group(group).num_rows().max(0) as usize
    }

    /// Builds an [`Error::Corrupt`] for this file.
    pub(crate) fn corrupt(&self, reason: impl ToString) -> Error {
        self.file.corrupt(reason)
    }

    /// Heap bytes held by the footer and the checksums.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.footer().memory_size() + self.file.heap_bytes()
    }

    /// Appends to `byte_ranges` the ranges that hold `rows` (ascending) of `columns` in a row group.
    pub(crate) fn ranges(
        &self,
        group: usize,
        columns: &[&str],
        rows: &RowSet,
        byte_ranges: &mut Vec<Range<u64>>,
    ) -> Result<()> {
        let metadata = self.footer().row_group(group);
        let index = self.footer().page_index_for_row_group(group);
        for (i, chunk) in metadata.columns().iter().enumerate() {
            let root = chunk.column_path().parts().first().map_or("", String::as_str);
            if !columns.contains(&root) {
                continue;
            }
            let start = chunk.dictionary_page_offset().unwrap_or(chunk.data_page_offset());
            let (Ok(start), Ok(len)) = (u64::try_from(start), u64::try_from(chunk.compressed_size())) else {
                return Err(self.corrupt(format!("column {root} has a negative offset or size")));
            };
            let end = start.saturating_add(len);
            match (index.offset_index(i), rows) {
                (Some(pages), RowSet::Some(rows)) => {
                    let pages = pages.page_locations();
                    // The bytes before the first data page are the dictionary page, which every data page needs.
                    if let Some(first) = pages.first().map(|p| p.offset.max(0) as u64).filter(|f| *f > start) {
                        byte_ranges.push(start..first);
                    }
                    page_ranges(pages, rows, byte_ranges);
                }
                _ => byte_ranges.push(start..end),
            }
        }
        match byte_ranges.iter().find(|r| r.start >= r.end || r.end > self.file.size()) {
            Some(r) => Err(self.corrupt(format!("page at {}..{} is not in the file", r.start, r.end))),
            None => Ok(()),
        }
    }

    /// Returns the first row of each page of a column; empty if the column has no offset index.
    pub(crate) fn page_starts(&self, group: usize, column: &str) -> Vec<i64> {
        let chunks = self.footer().row_group(group).columns();
        let found = chunks.iter().position(|c| c.column_path().parts().first().is_some_and(|p| p == column));
        let index = self.footer().page_index_for_row_group(group);
        let pages = found.and_then(|i| index.offset_index(i)).map(|pages| pages.page_locations());
        pages.into_iter().flatten().map(|page| page.first_row_index).collect()
    }

    /// Fetches byte ranges, coalescing those that are close together. The result holds only the fetched parts of the
    /// file.
    pub(crate) async fn fetch(&self, mut wanted: Vec<Range<u64>>) -> Result<SparseFile> {
        wanted.sort_unstable_by_key(|r| r.start);
        let mut merged: Vec<Range<u64>> = Vec::new();
        for range in wanted {
            match merged.last_mut() {
                Some(last) if range.start <= last.end.saturating_add(COALESCE_GAP) => {
                    last.end = last.end.max(range.end)
                }
                _ => merged.push(range),
            }
        }
        let ranges = sparse::parts(merged);
        let parts = self.file.read_ranges(&ranges).await?;
        Ok(SparseFile::new(self.file.size(), ranges.iter().map(|r| r.start).zip(parts).collect()))
    }

    /// Decodes `rows` of `columns` in a row group and passes each batch to `each`, whose errors count as corruption.
    pub(crate) fn decode(
        &self,
        bytes: &SparseFile,
        group: usize,
        columns: &[&str],
        rows: &RowSet,
        mut each: impl FnMut(&RecordBatch) -> std::result::Result<(), String>,
    ) -> Result<()> {
        let run = || -> std::result::Result<usize, String> {
            size_checks::check_pages(self.footer(), bytes, group, columns, rows.selection(self.rows(group)))?;
            let mask = ProjectionMask::columns(self.metadata.parquet_schema(), columns.iter().copied());
            let mut builder = ParquetRecordBatchReaderBuilder::new_with_metadata(bytes.clone(), self.metadata.clone())
                .with_projection(mask)
                .with_row_groups(vec![group])
                .with_batch_size(BATCH_ROWS)
                .with_row_selection_policy(RowSelectionPolicy::Selectors);
            if let Some(selection) = rows.selection(self.rows(group)) {
                builder = builder.with_row_selection(selection);
            }
            let mut decoded = 0;
            for batch in builder.build().map_err(|e| e.to_string())? {
                let batch = batch.map_err(|e| e.to_string())?;
                decoded += batch.num_rows();
                each(&batch)?;
            }
            Ok(decoded)
        };
        let decoded = catch_decoder_panic(&self.file, run)?.map_err(|reason| self.corrupt(reason))?;
        let wanted = rows.len(self.rows(group));
        if decoded != wanted {
            return Err(self.corrupt(format!("row group {group} gave {decoded} of {wanted} rows of {columns:?}")));
        }
        Ok(())
    }
}

/// Appends to `byte_ranges` the ranges of the pages that hold `rows` (ascending).
fn page_ranges(pages: &[PageLocation], mut rows: &[u32], byte_ranges: &mut Vec<Range<u64>>) {
    while let Some(row) = rows.first() {
        let after = pages.partition_point(|page| page.first_row_index <= i64::from(*row));
        if let Some(page) = after.checked_sub(1).and_then(|at| pages.get(at)) {
            let start = page.offset.max(0) as u64;
            byte_ranges.push(start..start.saturating_add(page.compressed_page_size.max(0) as u64));
        }
        let next = pages.get(after).map_or(i64::MAX, |page| page.first_row_index);
        // Advance by at least one row, even if the offset index is corrupt.
        rows = &rows[rows.partition_point(|row| i64::from(*row) < next).max(1)..];
    }
}

/// A selection of rows in one row group.
#[derive(Debug, Clone)]
pub(crate) enum RowSet {
    All,
    /// Row numbers in ascending order.
    Some(Vec<u32>),
}

impl RowSet {
    fn len(&self, total_rows: usize) -> usize {
        match self {
            Self::All => total_rows,
            Self::Some(rows) => rows.len(),
        }
    }

    /// Returns `None` if all rows are selected.
    fn selection(&self, total_rows: usize) -> Option<RowSelection> {
        let Self::Some(rows) = self else { return None };
        if rows.len() == total_rows {
            return None;
        }
        let (mut selectors, mut at) = (Vec::<RowSelector>::new(), 0usize);
        for row in rows {
            let row = *row as usize;
            if row > at || selectors.is_empty() {
                if row > at {
                    selectors.push(RowSelector::skip(row - at));
                }
                selectors.push(RowSelector::select(1));
            } else if let Some(last) = selectors.last_mut() {
                last.row_count += 1;
            }
            at = row + 1;
        }
        if at < total_rows {
            selectors.push(RowSelector::skip(total_rows - at));
        }
        Some(RowSelection::from(selectors))
    }
}

fn parse_footer(tail: &Bytes, file: &VerifiedFile) -> std::result::Result<ArrowReaderMetadata, ParquetError> {
    let size = file.size();
    size_checks::check_footer(tail, size)?;
    let mut reader = ParquetMetaDataReader::new();
    reader.try_parse_sized(tail, size)?;
    let metadata = reader.finish()?;
    size_checks::check_offset_indexes(&metadata, tail, size)?;
    let mut reader = ParquetMetaDataReader::new_with_metadata(metadata)
        .with_column_index_policy(PageIndexPolicy::Skip)
        .with_offset_index_policy(PageIndexPolicy::Optional);
    reader.read_page_indexes_sized(tail, size)?;
    let metadata = reader.finish()?;
    check_identity(&metadata, file).map_err(ParquetError::General)?;
    let options = ArrowReaderOptions::new().with_skip_arrow_metadata(true);
    ArrowReaderMetadata::try_new(Arc::new(metadata), options)
}

/// Checks that the footer is of the expected version and block: another block's file has a valid seal too.
fn check_identity(metadata: &ParquetMetaData, file: &VerifiedFile) -> std::result::Result<(), String> {
    let version =
        metadata.file_metadata().key_value_metadata().and_then(|kv| kv.iter().find(|kv| kv.key == VERSION_KEY));
    let (found, expected) = (version.and_then(|kv| kv.value.as_deref()).unwrap_or("none"), file.version().as_str());
    if found != expected {
        return Err(format!("block format version is {found}, expected {expected}"));
    }
    // `block` is the first column. Its statistics may be truncated.
    let block = metadata.row_groups().first().and_then(|group| group.columns().first()?.statistics()?.min_bytes_opt());
    match (&file.stored().check, block) {
        (Check::Seal(name), Some(block)) if !name.0.as_bytes().starts_with(block) => {
            Err(format!("the file belongs to block {}", String::from_utf8_lossy(block)))
        }
        _ => Ok(()),
    }
}

/// Runs a decoder and converts a panic to an error: corrupt pages can trigger assertions in the `parquet` crate.
fn catch_decoder_panic<T>(file: &VerifiedFile, run: impl FnOnce() -> T) -> Result<T> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
        let reason = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        file.corrupt(format!("decoder panicked: {}", reason.unwrap_or("no reason given")))
    })
}
