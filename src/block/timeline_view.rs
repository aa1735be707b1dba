//! Reads timelines and reduces them to the timestamps that a query needs.
//!
//! *Invariants:* a call reads each timeline once, however many series share it.
//!
//! *Not here:* writing timelines (`timelines`), reading the corresponding values (`row_group`).

use std::ops::Range;
use std::sync::Arc;

use hashbrown::HashMap;

use super::Result;
use super::fetch::{OpenFile, RowSet};
use super::pages::{ListColumn, ListKind};
use super::size_checks::MAX_VALUES;
use crate::model::SampleSelection;

/// Timeline views by timeline id.
pub(super) type TimelineViews = HashMap<u32, TimelineView>;

/// The part of a timeline that a query reads.
pub(super) struct TimelineView {
    /// Number of timestamps in the full timeline.
    pub(super) len: usize,
    /// Ascending index ranges of the selected timestamps.
    pub(super) runs: Vec<Range<usize>>,
    /// The timestamps within `runs`.
    pub(super) timestamps: Arc<Vec<i64>>,
}

impl TimelineView {
    fn new(all: Vec<i64>, selection: &SampleSelection) -> Self {
        let (len, runs) = (all.len(), selection.runs(&all));
        let timestamps = match &*runs {
            [run] if run.len() == len => all,
            runs => {
                let mut selected = Vec::with_capacity(runs.iter().map(Range::len).sum());
                runs.iter().for_each(|run| selected.extend_from_slice(&all[run.clone()]));
                selected
            }
        };
        Self { len, runs, timestamps: Arc::new(timestamps) }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        8 * self.timestamps.capacity() + size_of::<Range<usize>>() * self.runs.capacity() + 64
    }
}

/// Reads the timelines `ids` from `file`. A missing timeline is reported as corruption of `referrer`, the samples or
/// histograms file that the ids come from.
pub(super) async fn read_timelines(
    file: Option<&OpenFile>,
    referrer: &OpenFile,
    mut ids: Vec<u32>,
    selection: &SampleSelection,
) -> Result<TimelineViews> {
    ids.sort_unstable();
    ids.dedup();
    let mut out = TimelineViews::with_capacity(ids.len());
    let Some(last) = ids.last().copied() else { return Ok(out) };
    let file = file.ok_or_else(|| referrer.corrupt("rows refer to timelines, but the block has no timelines file"))?;
    if file.footer().num_row_groups() == 0 || last as usize >= file.rows(0) {
        return Err(referrer.corrupt(format!("a row refers to missing timeline {last}")));
    }
    let mut byte_ranges = Vec::new();
    file.ranges(0, &["ts"], &RowSet::Some(ids.clone()), &mut byte_ranges)?;
    let bytes = file.fetch(byte_ranges).await?;
    let mut left = MAX_VALUES as usize;
    let read = |column: ListColumn| {
        column.read(&bytes, &ids, |i, mut row| {
            let timestamps = row.integers()?;
            if !timestamps.is_sorted_by(|a, b| a < b) {
                return Err("timestamps of a timeline are not strictly ascending".into());
            }
            let view = TimelineView::new(timestamps, selection);
            // Evenly spaced timestamps take almost no space in a file, so the file's size does not bound memory. Limit
            // the number of timestamps that the views keep.
            left = left.checked_sub(view.timestamps.len()).ok_or("too many timestamps for one read")?;
            out.insert(ids[i], view);
            Ok(())
        })
    };
    ListColumn::new(file, 0, ListKind::Timestamps).and_then(read).map_err(|reason| file.corrupt(reason))?;
    Ok(out)
}
