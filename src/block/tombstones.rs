//! Tombstones: the time ranges that a reader hides in some series of a block.
//!
//! *Invariants:* tombstones exist only in memory. The block's files do not change.
//!
//! *Not here:* which deletes apply to a block (`store::catalog::delete`), rewriting it (`compact`).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::index::SeriesIndex;
use crate::model::{TimeRange, TimeRanges};

/// The hidden ranges of each series, keyed by its row in the block's series index.
#[derive(Debug, Clone, Default)]
pub(super) struct Tombstones(BTreeMap<u32, Arc<TimeRanges>>);

impl Tombstones {
    /// Returns these tombstones plus `more`, given as rows with a range.
    pub(super) fn with(&self, more: impl Iterator<Item = (u32, TimeRange)>) -> Self {
        let mut by_row: BTreeMap<u32, Vec<TimeRange>> =
            self.0.iter().map(|(row, ranges)| (*row, ranges.iter().collect())).collect();
        more.for_each(|(row, range)| by_row.entry(row).or_default().push(range));
        Self(by_row.into_iter().map(|(row, ranges)| (row, Arc::new(ranges.into_iter().collect()))).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn of(&self, row: u32) -> Option<&Arc<TimeRanges>> {
        self.0.get(&row)
    }

    /// Whether the tombstones of a series hide all of its time span that lies within `range`.
    pub(super) fn covers(&self, index: &SeriesIndex, row: u32, range: TimeRange) -> bool {
        self.of(row).is_some_and(|hidden| index.span(row).intersection(range).is_none_or(|span| hidden.covers(span)))
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.0.values().map(|ranges| 64 + size_of::<TimeRange>() * ranges.iter().count()).sum()
    }
}
