//! A Parquet file in the object store, whose row groups' metadata and pages are fetched on demand.
//!
//! *Invariants:* only the metadata of loaded row groups, the pages of selected rows and small gaps between them are
//! fetched. Every decoder failure, including a panic, becomes [`Error::Corrupt`].
//!
//! *Not here:* opening (`footer`); caching bytes, metrics and retries, which the given object store provides.

use std::ops::Range;
use std::sync::Arc;

use arrow_array::RecordBatch;
use futures::FutureExt;
use object_store::ObjectStore;
use object_store::path::Path;
use parquet::arrow::ProjectionMask;
use parquet::arrow::arrow_reader::{
    ArrowReaderMetadata, ArrowReaderOptions, ParquetRecordBatchReaderBuilder, RowSelection, RowSelectionPolicy,
    RowSelector,
};
use parquet::file::metadata::ParquetMetaData;
use parquet::file::page_index::offset_index::PageLocation;

use super::footer::{Footer, decoding};
use super::pieces::{Piece, PieceCache, PieceKey};
use crate::block::integrity::stored::StoredFile;
use crate::block::parquet::columns::ColumnReader;
use crate::block::parquet::outline::GroupOutline;
use crate::block::parquet::size_checks;
use crate::block::parquet::sparse::SparseFile;
use crate::block::schema::FileKind;
use crate::block::{Error, Result};
use metrolith_model::TimeRange;
use metrolith_model::work_limit;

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

/// The pages to fetch together with the metadata of a row group.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Pages {
    None,
    /// Those of the columns that are neither lists nor maps.
    Scalars,
    All,
}

pub(crate) struct OpenFile {
    footer: Arc<Footer>,
    cache: PieceCache,
    /// The row groups that can be decoded, ascending. Each has the metadata of a file with only that group.
    loaded: Vec<(usize, Arc<ParquetMetaData>)>,
}

impl Piece for ParquetMetaData {
    fn heap_bytes(&self) -> usize {
        self.memory_size()
    }
}

impl OpenFile {
    pub(super) fn new(footer: Arc<Footer>, cache: PieceCache) -> Self {
        Self { footer, cache, loaded: Vec::new() }
    }

    /// Opens a file on its own, with all row groups loaded.
    pub(crate) async fn open(store: Arc<dyn ObjectStore>, file: impl Into<StoredFile>) -> Result<Self> {
        let file = Self::new(Arc::new(Footer::open(store, file.into()).await?), PieceCache::unlimited());
        file.load(&Vec::from_iter(0..file.groups())).await
    }

    /// Returns this file with the metadata of just these row groups.
    pub(crate) async fn load(&self, groups: &[usize]) -> Result<Self> {
        Ok(self.load_with(groups, Pages::None).await?.0)
    }

    /// Like [`OpenFile::load`], and fetches `pages` in the same round trip.
    #[metrolith_macros::boxed]
    pub(crate) async fn load_with(&self, groups: &[usize], pages: Pages) -> Result<(Self, SparseFile)> {
        let reads: Vec<(usize, Pages)> = groups.iter().map(|group| (*group, pages)).collect();
        self.load_each(reads).await
    }

    /// Like [`OpenFile::load_with`], with a choice of pages for each row group.
    pub(crate) async fn load_each(&self, reads: Vec<(usize, Pages)>) -> Result<(Self, SparseFile)> {
        let mut file = Self::new(Arc::clone(&self.footer), self.cache.clone());
        let (mut missing, mut byte_ranges) = (Vec::new(), Vec::new());
        for (group, pages) in reads {
            let outline = self.outline(group);
            match self.cache.get(self.key(group)) {
                Some(metadata) => file.loaded.push((group, metadata)),
                None => {
                    missing.push(group);
                    byte_ranges.extend([outline.metadata.clone(), outline.offset_indexes.clone()]);
                }
            }
            match pages {
                Pages::None => {}
                Pages::Scalars => byte_ranges.push(outline.pages.start..outline.scalars_end),
                Pages::All => byte_ranges.push(outline.pages.clone()),
            }
        }
        let bytes = self.fetch(byte_ranges).await?;
        for group in missing {
            file.loaded.push((group, self.cache.insert(self.key(group), self.footer.parse_group(&bytes, group)?)));
        }
        file.loaded.sort_unstable_by_key(|(group, _)| *group);
        Ok((file, bytes))
    }

    /// The metadata of a loaded row group, which is row group 0 in it.
    pub(crate) fn metadata(&self, group: usize) -> std::result::Result<&Arc<ParquetMetaData>, String> {
        let found = self.loaded.binary_search_by_key(&group, |(group, _)| *group);
        found.map(|at| &self.loaded[at].1).map_err(|_| format!("BUG: row group {group} is not loaded"))
    }

    /// The size of the page indexes of the loaded row groups. They stay in memory even if the cache evicts them.
    pub(crate) fn page_index_bytes(&self) -> usize {
        let encoded = self.loaded.iter().map(|(group, _)| &self.outline(*group).offset_indexes);
        // A page's location takes twice as much decoded.
        encoded.map(|range| 2 * range.end.saturating_sub(range.start) as usize).sum()
    }

    pub(in crate::block) fn cache(&self) -> &PieceCache {
        &self.cache
    }

    /// The key of a piece of this file.
    pub(in crate::block) fn key(&self, position: usize) -> PieceKey {
        self.footer.key.at(position)
    }

    /// Looks up `key` in the file's key-value metadata.
    pub(crate) fn metadata_value(&self, key: &str) -> Option<&str> {
        self.footer.metadata_value(key)
    }

    pub(crate) fn column_names(&self) -> impl Iterator<Item = &str> {
        self.footer.outline.head.file_metadata().schema().get_fields().iter().map(|field| field.name())
    }

    /// Number of row groups.
    pub(crate) fn groups(&self) -> usize {
        self.footer.outline.groups.len()
    }

    pub(in crate::block) fn outline(&self, group: usize) -> &GroupOutline {
        &self.footer.outline.groups[group]
    }

    /// The row groups that may hold one of the `wanted` series (ascending) in `range`.
    pub(crate) fn groups_with(&self, wanted: &[u32], range: TimeRange) -> Vec<usize> {
        let may_hold = |group: &GroupOutline| range.overlaps(&group.span) && !group.positions_of(wanted).is_empty();
        (0..self.groups()).filter(|group| may_hold(self.outline(*group))).collect()
    }

    /// A range that includes the timestamps of all rows.
    pub(crate) fn span(&self) -> TimeRange {
        let spans = self.footer.outline.groups.iter().map(|group| group.span);
        spans.reduce(|a, b| TimeRange::new(a.start.min(b.start), a.end.max(b.end))).unwrap_or(TimeRange::all())
    }

    /// Number of rows of a row group.
    pub(crate) fn rows(&self, group: usize) -> usize {
        self.outline(group).rows
    }

    pub(crate) fn total_rows(&self) -> u32 {
        self.footer.rows
    }

    /// Builds an [`Error::Corrupt`] for this file.
    pub(crate) fn corrupt(&self, reason: impl ToString) -> Error {
        self.footer.file.corrupt(reason)
    }

    /// Appends to `byte_ranges` the ranges that hold `rows` (ascending) of `columns` in a row group.
    pub(crate) fn ranges(
        &self,
        group: usize,
        columns: &[&str],
        rows: &RowSet,
        byte_ranges: &mut Vec<Range<u64>>,
    ) -> Result<()> {
        let (metadata, known) = (self.metadata(group).map_err(|reason| self.corrupt(reason))?, byte_ranges.len());
        let index = metadata.page_index_for_row_group(0);
        for (i, chunk) in metadata.row_group(0).columns().iter().enumerate() {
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
        match byte_ranges[known..].iter().find(|r| r.start >= r.end || r.end > self.footer.file.size()) {
            Some(r) => Err(self.corrupt(format!("page at {}..{} is not in the file", r.start, r.end))),
            None => Ok(()),
        }
    }

    /// Returns the first row of each page of a column; empty if the column has no offset index.
    pub(crate) fn page_starts(&self, group: usize, column: &str) -> Vec<i64> {
        let Ok(metadata) = self.metadata(group) else { return Vec::new() };
        let chunks = metadata.row_group(0).columns();
        let found = chunks.iter().position(|c| c.column_path().parts().first().is_some_and(|p| p == column));
        let index = metadata.page_index_for_row_group(0);
        let pages = found.and_then(|i| index.offset_index(i)).map(|pages| pages.page_locations());
        pages.into_iter().flatten().map(|page| page.first_row_index).collect()
    }

    /// Fetches byte ranges, coalescing those that are close together. The result holds only the fetched parts of the
    /// file.
    pub(crate) async fn fetch(&self, wanted: Vec<Range<u64>>) -> Result<SparseFile> {
        if wanted.is_empty() {
            return Ok(SparseFile::new(self.footer.file.size(), Vec::new()));
        }
        self.footer.fetch(wanted).boxed().await
    }

    /// Lets `read` decode index columns of `rows` in a row group. Its errors count as corruption.
    pub(in crate::block) fn read_columns<T>(
        &self,
        bytes: &SparseFile,
        group: usize,
        rows: Range<u32>,
        read: impl FnOnce(&ColumnReader<'_>) -> std::result::Result<T, String>,
    ) -> Result<T> {
        work_limit::give_up();
        decoding(&self.footer.file, || read(&ColumnReader { footer: self.metadata(group)?, bytes, rows }))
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
        work_limit::give_up();
        let run = || -> std::result::Result<usize, String> {
            let metadata = Arc::clone(self.metadata(group)?);
            size_checks::check_pages(&metadata, bytes, columns, rows.selection(self.rows(group)))?;
            let metadata =
                ArrowReaderMetadata::try_new(metadata, ArrowReaderOptions::new()).map_err(|e| e.to_string())?;
            let mask = ProjectionMask::columns(metadata.parquet_schema(), columns.iter().copied());
            let mut builder = ParquetRecordBatchReaderBuilder::new_with_metadata(bytes.clone(), metadata)
                .with_projection(mask)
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
        let decoded = decoding(&self.footer.file, run)?;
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
    pub(in crate::block) fn len(&self, total_rows: usize) -> usize {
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
