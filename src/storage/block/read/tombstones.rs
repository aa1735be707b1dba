//! Tombstones: the time ranges that a reader hides in some series of a block.
//!
//! *Invariants:* tombstones exist only in memory, and are applied to the rows that a read selects. Neither the block's
//! files nor its cached pieces change.
//!
//! *Not here:* which deletes apply to a block (`store::catalog::delete`), rewriting it (`compact`).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::id_runs::IdRuns;
use super::index::SeriesGroup;
use metrolith_model::{Labels, Matcher, TimeRange, TimeRanges};

pub(super) type SeriesFilter = Arc<dyn Fn(&Labels) -> bool + Send + Sync>;

/// The hidden times of rows of a [`SeriesGroup`].
pub(super) type HiddenRows = BTreeMap<u32, Arc<TimeRanges>>;

#[derive(Clone, Default)]
pub(super) struct Tombstones {
    pub(super) deletes: Vec<(Vec<Matcher>, TimeRange)>,
    /// A series that passes any of these is hidden entirely.
    pub(super) filters: Vec<SeriesFilter>,
}

impl Tombstones {
    pub(super) fn is_empty(&self) -> bool {
        self.deletes.is_empty() && self.filters.is_empty()
    }

    /// What is hidden of `rows` (ascending).
    pub(super) fn of(&self, group: &SeriesGroup, rows: &[u32]) -> HiddenRows {
        if self.is_empty() || rows.is_empty() {
            return HiddenRows::new();
        }
        let ids = IdRuns::of_ids(&rows.iter().map(|row| group.id(*row)).collect::<Vec<_>>());
        let mut by_row: BTreeMap<u32, Vec<TimeRange>> = BTreeMap::new();
        for (matchers, range) in &self.deletes {
            for row in group.matching(&ids, matchers, *range) {
                by_row.entry(row).or_default().push(*range);
            }
        }
        for row in rows.iter().filter(|row| self.filters.iter().any(|is_hidden| is_hidden(&group.labels(**row)))) {
            by_row.insert(*row, vec![TimeRange::all()]);
        }
        by_row.into_iter().map(|(row, ranges)| (row, Arc::new(ranges.into_iter().collect::<TimeRanges>()))).collect()
    }

    /// The rows of the matching series among `ids` that may have a visible sample in `range`, and what they hide.
    pub(super) fn visible(
        &self,
        group: &SeriesGroup,
        ids: &IdRuns,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> (Vec<u32>, HiddenRows) {
        let mut rows = group.matching(ids, matchers, range);
        let hidden = self.of(group, &rows);
        let shows =
            |row: u32, times: &TimeRanges| group.span(row).intersection(range).is_some_and(|s| !times.covers(s));
        rows.retain(|row| hidden.get(row).is_none_or(|times| shows(*row, times)));
        (rows, hidden)
    }

    /// The times in `range` at which any matching series among `ids` is hidden.
    pub(super) fn hidden_times(
        &self,
        group: &SeriesGroup,
        ids: &IdRuns,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> TimeRanges {
        let hidden = self.of(group, &group.matching(ids, matchers, range));
        let times = hidden.iter().filter_map(|(row, times)| Some(times.within(group.span(*row).intersection(range)?)));
        times.flatten().collect()
    }
}
