//! The layout choices of a block that is about to be written.

use std::sync::Arc;

use super::schema::{DEFAULT_PROMOTED, check_promoted};
use crate::model::time::{DAY_MS, WINDOW_MS};
use crate::model::{BlockName, TenantId};

#[derive(Debug, Clone)]
pub struct WriterOptions {
    /// Name of the block, a constant column of every file.
    pub block: BlockName,
    /// If set, the writer checks each series hash but stores only the tenant's name, from which a reader recomputes
    /// the hashes. This saves eight incompressible bytes per series.
    pub tenant: Option<TenantId>,
    /// Length of a slice in milliseconds, aligned to the Unix epoch: 2 h in a flush.
    pub slice_ms: i64,
    /// Labels with a column of their own.
    pub promoted: Vec<Arc<str>>,
    /// Series per row group.
    pub row_group_rows: usize,
    /// Rows per page of values.
    pub page_rows: usize,
    /// zstd level of all files except the series file.
    pub level: i32,
    /// zstd level of the series file, which is small and always read in full.
    pub series_level: i32,
}

impl WriterOptions {
    /// The options of a flush (`docs/decisions/0002-block-layout.md` has the measurements).
    pub fn flush(block: BlockName) -> Self {
        Self {
            block,
            tenant: None,
            slice_ms: WINDOW_MS,
            promoted: DEFAULT_PROMOTED.map(Arc::from).to_vec(),
            row_group_rows: 4096,
            page_rows: 32,
            level: 3,
            series_level: 9,
        }
    }

    /// Adapts the options to a block that spans `length_ms`: longer slices and fewer rows per page
    /// (`docs/decisions/0002-block-layout.md`). Slices are 8 h in a block of up to a day. Longer blocks mostly serve
    /// long queries, so their slices are a day: a third as many row groups, with about as many values per page.
    pub fn spanning(self, length_ms: i64) -> Self {
        if length_ms <= WINDOW_MS {
            return self;
        }
        let (slice_ms, page_rows) = if length_ms <= DAY_MS { (DAY_MS / 3, 8) } else { (DAY_MS, 3) };
        // A block of a day or more is kept for years, which is worth 2 % less space for a fifth more time.
        Self { slice_ms, page_rows, level: if length_ms < DAY_MS { self.level } else { 6 }, ..self }
    }

    /// Adapts the options to a rollup that spans `length_ms`. It has few samples, so one slice covers the whole block.
    pub fn for_rollup(self, length_ms: i64) -> Self {
        let (row_group_rows, page_rows) = if length_ms <= DAY_MS { (4096, 32) } else { (1024, 4) };
        Self { slice_ms: length_ms, row_group_rows, page_rows, ..self }
    }

    /// Derives hashes from the tenant's name instead of storing them.
    pub fn for_tenant(self, tenant: &TenantId) -> Self {
        Self { tenant: Some(tenant.clone()), ..self }
    }

    pub(super) fn check(&self) -> std::result::Result<(), String> {
        if self.slice_ms < 1 || self.row_group_rows == 0 || self.page_rows == 0 {
            return Err("slice length, rows per row group and rows per page must be at least 1".into());
        }
        check_promoted(&self.promoted)
    }
}
