//! Validates the sizes that Parquet pages declare, before the decoder allocates for them.
//!
//! *Invariants:* after these checks, the `parquet` crate allocates a bounded multiple of the input's size, except for
//! compressed pages and runs of equal values, which [`MAX_PAGE_BYTES`] and [`MAX_VALUES`] limit.
//!
//! *Not here:* checking that the declared sizes are correct, which happens during decoding (`fetch`).

use parquet::arrow::arrow_reader::RowSelection;
use parquet::file::metadata::ParquetMetaData;

use super::sparse::SparseFile;
use super::thrift::PageHeader;

/// Maximum number of values decoded from a column at once. The writer ends a row group well below this limit, at
/// [`MAX_GROUP_VALUES`](crate::block::write::writer).
///
/// A run of equal values takes almost no space in a file, so without a limit a few bytes could exhaust memory.
pub(super) const MAX_VALUES: u64 = 1 << 27;

/// Maximum uncompressed size of a page.
pub(super) const MAX_PAGE_BYTES: u64 = 1 << 29;

/// Validates the headers of the pages about to be decoded, because the decoder allocates the sizes they declare.
/// `footer` has only their row group.
pub(in crate::block) fn check_pages(
    footer: &ParquetMetaData,
    bytes: &SparseFile,
    columns: &[&str],
    selection: Option<RowSelection>,
) -> Result<(), String> {
    let index = footer.page_index_for_row_group(0);
    for (i, chunk) in footer.row_group(0).columns().iter().enumerate() {
        let root = chunk.column_path().parts().first().map_or("", String::as_str);
        if !columns.contains(&root) {
            continue;
        }
        let (mut at, len) = chunk.byte_range();
        let mut budget = ValueBudget { root, values: MAX_VALUES };
        let Some(pages) = index.offset_index(i) else {
            let end = at.saturating_add(len);
            while at < end {
                at = budget.charge_page(bytes, at)?;
            }
            continue;
        };
        let pages = pages.page_locations();
        if pages.first().is_some_and(|p| p.offset.max(0) as u64 > at) {
            budget.charge_page(bytes, at)?;
        }
        let wanted = match &selection {
            Some(selection) => selection.scan_ranges(pages).into_iter().map(|r| r.start).collect(),
            None => pages.iter().map(|p| p.offset.max(0) as u64).collect::<Vec<_>>(),
        };
        for at in wanted {
            budget.charge_page(bytes, at)?;
        }
    }
    Ok(())
}

/// Maximum size of a page header, well above the size of the writer's headers.
const MAX_HEADER_BYTES: usize = 4096;

/// The number of values that the remaining pages of a column may hold.
struct ValueBudget<'a> {
    /// The name of the top-level column, for error messages.
    root: &'a str,
    values: u64,
}

impl ValueBudget<'_> {
    /// Charges the page at offset `at` to the budget and returns the offset of the next page.
    fn charge_page(&mut self, bytes: &SparseFile, at: u64) -> Result<u64, String> {
        let part = bytes.read(at, MAX_HEADER_BYTES).map_err(|e| e.to_string())?;
        let invalid = |reason: &str| format!("column {} has a page at {at} with {reason}", self.root);
        let header = PageHeader::parse(&part).ok_or_else(|| invalid("a broken header"))?;
        if header.uncompressed > MAX_PAGE_BYTES || (header.is_dictionary && header.values > header.uncompressed) {
            return Err(invalid(&format!("{} values in {} bytes", header.values, header.uncompressed)));
        }
        let values = if header.is_dictionary { 0 } else { header.values };
        self.values = self.values.checked_sub(values).ok_or_else(|| invalid("too many values for one read"))?;
        Ok(at.saturating_add(header.len as u64).saturating_add(header.compressed))
    }
}
