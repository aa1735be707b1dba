//! Per-column sizes of a block file, computed from its footer.
//!
//! *Invariants:* the columns' bytes never add up to more than the file.
//!
//! *Not here:* reading the columns (`select`), which files a block has (`store`).

use std::sync::Arc;

use object_store::ObjectStore;

use super::fetch::{FileRef, OpenFile};
use crate::block::schema::FileKind;
use crate::block::{Error, Result};

/// The size breakdown of one block file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileSizes {
    pub kind: FileKind,
    pub bytes: u64,
    pub rows: u64,
    pub row_groups: usize,
    /// The physical columns; each leaf of a nested column is listed separately.
    pub columns: Vec<ColumnSize>,
}

/// The size of one column, summed over all row groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ColumnSize {
    /// The column name, or the path of a nested column, such as `labels.key`.
    pub name: String,
    /// Compressed size in the file.
    pub bytes: u64,
    /// Size after encoding and before compression.
    pub encoded_bytes: u64,
}

impl FileSizes {
    /// Fetches the footer and sums the column sizes recorded in it.
    pub async fn read(store: Arc<dyn ObjectStore>, file: FileRef) -> Result<Self> {
        let (kind, bytes) = (file.kind, file.size);
        let file = OpenFile::open(store, file).await?;
        let mut columns: Vec<ColumnSize> = Vec::new();
        let mut rows = 0;
        for group in 0..file.groups() {
            rows += file.rows(group) as u64;
            let metadata = file.metadata(group).map_err(|reason| file.corrupt(reason))?;
            for (i, chunk) in metadata.row_group(0).columns().iter().enumerate() {
                if columns.len() <= i {
                    columns.push(ColumnSize { name: name(chunk.column_path().parts()), bytes: 0, encoded_bytes: 0 });
                }
                columns[i].bytes = columns[i].bytes.saturating_add(chunk.compressed_size().max(0) as u64);
                columns[i].encoded_bytes =
                    columns[i].encoded_bytes.saturating_add(chunk.uncompressed_size().max(0) as u64);
            }
        }
        let sizes = Self { kind, bytes, rows, row_groups: file.groups(), columns };
        sizes.check(|reason| file.corrupt(reason))
    }

    /// Bytes outside all columns: the page index and the footer.
    pub fn footer_bytes(&self) -> u64 {
        self.bytes - self.columns.iter().map(|c| c.bytes).sum::<u64>()
    }

    fn check(self, corrupt: impl Fn(String) -> Error) -> Result<Self> {
        let sum = self.columns.iter().try_fold(0u64, |sum, c| sum.checked_add(c.bytes));
        match sum.filter(|sum| *sum <= self.bytes) {
            Some(_) => Ok(self),
            None => Err(corrupt("the columns are larger than the file".to_owned())),
        }
    }
}

/// Returns a leaf's path without Parquet's wrapper groups for lists and maps.
fn name(path: &[String]) -> String {
    let parts: Vec<&str> =
        path.iter().map(String::as_str).filter(|p| !["list", "element", "key_value"].contains(p)).collect();
    parts.join(".")
}
