//! Locates and fetches the samples of selected series, without decoding them.
//!
//! *Flow:*
//! 1. Prune row groups by their statistics. Look up the series' rows in the directory of each remaining row group.
//! 2. Fetch the timelines of those rows.
//! 3. Fetch the value pages of all those rows at once; encoded values take only a few bits per sample.
//!
//! *Not here:* matching series (`index`), decoding (`packed`, `row_group`).

use std::sync::Arc;

use parquet::file::statistics::Statistics;

use super::Result;
use super::fetch::OpenFile;
use super::packed::PackedFile;
use super::row_group::RowGroupPlan;
use super::rows_file::RowsFile;
use super::schema::FileKind;
use super::timeline_view::read_timelines;
use crate::model::{SampleSelection, TimeRange};

/// A callback that receives the number of bytes about to be allocated and may reject them.
pub type AllocationCheck<'a> = dyn Fn(usize) -> Result<()> + Send + Sync + 'a;

/// Fetches the pages and timelines of the `wanted` series (ascending row numbers) from one file.
pub(super) async fn fetch_rows(
    rows: &Arc<RowsFile>,
    timelines: Option<&OpenFile>,
    kind: FileKind,
    wanted: &[u32],
    mut selection: SampleSelection,
    admit: &AllocationCheck<'_>,
) -> Result<PackedFile> {
    if kind == FileKind::Histograms {
        // A counter reset hint refers to the preceding histogram, so none may be skipped.
        selection.windows = None;
    }
    let range = selection.range;
    let bounds = wanted.first().zip(wanted.last());
    let may_hold =
        |group: &usize| bounds.is_some_and(|(first, last)| group_overlaps(&rows.file, *group, (*first, *last), range));
    let groups: Vec<usize> = (0..rows.groups()).filter(may_hold).collect();
    rows.load(&groups).await?;
    let mut plans = Vec::new();
    let mut byte_ranges = Vec::new();
    for group in groups {
        let hits = rows.directory(group).map(|d| d.hits(wanted, range)).unwrap_or_default();
        if !hits.is_empty() {
            let plan = RowGroupPlan::new(&rows.file, group, kind, hits);
            plan.ranges(&rows.file, &mut byte_ranges)?;
            plans.push(plan);
        }
    }
    let ids = plans.iter().flat_map(|p| p.hits().iter().map(|h| h.timeline)).collect();
    let timelines = read_timelines(timelines, &rows.file, ids, &selection).await?;
    admit(byte_ranges.iter().map(|r| r.end.saturating_sub(r.start) as usize).sum())?;
    let bytes = rows.file.fetch(byte_ranges).await?;
    Ok(PackedFile { rows: Arc::clone(rows), plans, bytes, timelines })
}

/// Whether a row group's statistics overlap the series id range and time range. Missing statistics count as
/// overlapping.
fn group_overlaps(file: &OpenFile, group: usize, (first, last): (u32, u32), range: TimeRange) -> bool {
    let bounds = |column: &str| {
        let metadata = file.footer().row_group(group);
        let found = metadata.columns().iter().find(|c| c.column_path().parts().first().is_some_and(|p| p == column))?;
        match found.statistics()? {
            Statistics::Int32(s) => Some((i64::from(*s.min_opt()?), i64::from(*s.max_opt()?))),
            Statistics::Int64(s) => Some((*s.min_opt()?, *s.max_opt()?)),
            _ => None,
        }
    };
    let overlaps_series = bounds("series_id").is_none_or(|(lo, hi)| lo <= i64::from(last) && i64::from(first) <= hi);
    let starts_by_range_end = bounds("min_ts").is_none_or(|(lo, _)| lo <= range.end);
    overlaps_series && starts_by_range_end && bounds("max_ts").is_none_or(|(_, hi)| range.start <= hi)
}
