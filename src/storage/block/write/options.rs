//! The layout choices of a block that is about to be written.

use std::sync::Arc;

use crate::block::Version;
use crate::block::parquet::page_compressor::Effort;
use crate::block::schema::{DEFAULT_PROMOTED, check_promoted};
use metrolith_model::time::{DAY_MS, WINDOW_MS};
use metrolith_model::{BlockName, TenantId};

/// A block of a day or more is kept for years, which is worth 2 % less space for a fifth more time.
const LASTING_LEVEL: i32 = 6;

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
    /// zstd level of the series and postings files, which are small.
    pub series_level: i32,
    /// Whether to write the columns of table schema 5: the spreads of a rollup's hours, and the lifespans of postings.
    pub is_schema_5: bool,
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
            is_schema_5: false,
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
        Self { slice_ms, page_rows, level: if length_ms < DAY_MS { self.level } else { LASTING_LEVEL }, ..self }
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

    /// Blocks that will soon be merged do not repay a thorough search.
    pub(in crate::block) fn histogram_effort(&self) -> Effort {
        if self.level < LASTING_LEVEL { Effort::Fast } else { Effort::Thorough }
    }

    /// Whether a merge may copy the pages of rows that stay as they are. Only the block of a day may not: its rows are
    /// those of flushes, which had no thorough search yet.
    pub(in crate::block) fn copies_pages(&self) -> bool {
        self.histogram_effort() == Effort::Fast || self.slice_ms >= DAY_MS
    }

    /// The slices of histograms. A read decompresses whole rows, and a histogram takes as much as dozens of floats. So
    /// they get the slices that floats have in the next shorter blocks. A rollup keeps a twelfth of the samples.
    pub(in crate::block) fn histogram_slice_ms(&self, is_rollup: bool) -> i64 {
        match self.slice_ms {
            slice_ms if is_rollup => slice_ms.min(DAY_MS),
            slice_ms if slice_ms < DAY_MS => slice_ms.min(WINDOW_MS),
            _ => DAY_MS / 3,
        }
    }

    pub(in crate::block) fn check(&self) -> std::result::Result<(), String> {
        if self.slice_ms < 1 || self.row_group_rows == 0 || self.page_rows == 0 {
            return Err("slice length, rows per row group and rows per page must be at least 1".into());
        }
        check_promoted(&self.promoted)
    }
}

/// The sizes at which the writer ends a row, a row group or a block.
#[derive(Debug, Clone, Copy)]
pub(in crate::block) struct WriterLimits {
    /// Samples in a row. With `row_histogram_values`, it keeps every page within what readers accept.
    pub row_floats: usize,
    /// Buckets, spans and bounds in a row of histograms.
    pub row_histogram_values: usize,
    /// Memory of the buffered row groups of all slices.
    pub buffered_bytes: usize,
    /// Rows in a row group of exemplars.
    pub group_exemplars: usize,
    /// Timestamps in a row group of timelines.
    pub timeline_group_values: usize,
    /// Timelines that the writer can recognise, at about 32 bytes each.
    pub known_timelines: usize,
    /// Memory of footers and labels, at which the block is full.
    pub retained_bytes: usize,
    /// Disk space, at which the block is full.
    pub spooled_bytes: u64,
}

impl WriterLimits {
    /// Takes about two thirds of `budget` bytes at most. Version 1 has a fixed layout, and so no limits.
    pub(in crate::block) fn new(version: Version, budget: usize) -> Self {
        let limit = |size: usize| if version == Version::V1 { usize::MAX } else { size };
        Self {
            row_floats: limit(1 << 20),
            row_histogram_values: limit(1 << 24),
            buffered_bytes: limit(budget / 4),
            group_exemplars: limit(1 << 12),
            timeline_group_values: limit(1 << 23),
            known_timelines: limit(budget / 8 / 32),
            // The upper bound keeps a file below Parquet's 32,767 row groups.
            retained_bytes: limit((budget / 4).clamp(1 << 20, 96 << 20)),
            spooled_bytes: limit(2 << 30) as u64,
        }
    }
}
