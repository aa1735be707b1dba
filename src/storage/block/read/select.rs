//! Locates and fetches the samples of selected series, without decoding them.
//!
//! *Terms:* the *directory* of a row group lists the series and timeline of each row; a *hit* is a selected row.
//!
//! *Flow:*
//! 1. Prune row groups by their statistics. Look up the series' rows in the directory of each remaining row group.
//! 2. Fetch the timelines and values of all those rows at once; encoded values take only a few bits per sample.
//!
//! *Not here:* matching series (`selector`), decoding (`packed`, `row_group`).

use super::fetch::OpenFile;
use super::packed::{PackedFile, PlanIndex};
use super::row_group::RowGroupPlan;
use super::rows_file::RowsFile;
use super::timeline_view::{PackedTimelines, WantedTimes};
use crate::block::Result;
use crate::block::schema::FileKind;
use metrolith_model::SampleSelection;

/// A selection keeps as many bytes of decoded timelines as it has of encoded values, and at least this many.
const MIN_DECODED_TIMELINE_BYTES: usize = 64 << 10;

/// And at least this many per striped row: a node that reads some stripes has fewer values, but nearly all timelines.
const TIMELINE_BYTES_PER_STRIPED_ROW: usize = 512;

/// A callback that receives the number of bytes about to be allocated and may reject them.
pub type AllocationCheck<'a> = dyn Fn(usize) -> Result<()> + Send + Sync + 'a;

/// Fetches the pages and timelines of the `wanted` series (ascending series ids) from one file.
pub(super) async fn fetch_rows(
    rows: &RowsFile,
    timelines: Option<&OpenFile>,
    kind: FileKind,
    wanted: &[u32],
    selection: SampleSelection,
    admit: &AllocationCheck<'_>,
) -> Result<PackedFile> {
    let (rows, groups) = rows.hits(wanted, selection.range).await?;
    admit(rows.file.page_index_bytes())?;
    let bounds = groups.iter().map(|(_, hits)| (hits[0].series_index, hits[hits.len() - 1].series_index));
    let (mut plans, plan_index) = (Vec::new(), PlanIndex::new(bounds.collect()));
    let mut byte_ranges = Vec::new();
    for (group, hits) in groups {
        let plan = RowGroupPlan::new(&rows.file, group, kind, hits)?;
        plan.ranges(&rows.file, &mut byte_ranges)?;
        plans.push(plan);
    }
    let ids = plans.iter().flat_map(|p| p.hits().iter().map(|h| h.timeline)).collect();
    let value_bytes: usize = byte_ranges.iter().map(|r| r.end.saturating_sub(r.start) as usize).sum();
    admit(value_bytes)?;
    let striped_rows: usize = plans.iter().filter(|plan| plan.is_striped()).map(|plan| plan.hits().len()).sum();
    let decoded_bytes = value_bytes.max(MIN_DECODED_TIMELINE_BYTES).max(striped_rows * TIMELINE_BYTES_PER_STRIPED_ROW);
    let wanted = WantedTimes { selection, with_predecessors: kind == FileKind::Histograms };
    let timelines = PackedTimelines::fetch(timelines, &rows.file, ids, (wanted, decoded_bytes), admit);
    let (timelines, bytes) = futures::try_join!(timelines, rows.file.fetch(byte_ranges))?;
    Ok(PackedFile { kind, rows, plans, plan_index, bytes, timelines })
}
