//! Caches selections for queries that run together: the rules of a rule group often read the same series.
//!
//! *Terms:* a *selection* is the series that one selector matched, each with a cursor over its samples. To *fork* a
//! cursor is to create a second one over the same encoded samples.
//!
//! *Invariants:* cached cursors are never read, only forked. The cache lives as long as these queries, which all see at
//! least the writes acknowledged before the first began.
//!
//! *Not here:* client queries, which always select afresh.

use parking_lot::Mutex;

use crate::storage::rollups::ReadMode;
use metrolith_promql::source::{SelectRequest, SelectedSeries, SeriesSet};

/// Selected series by request and read mode.
#[derive(Default)]
pub(crate) struct Selections(Mutex<Vec<(SelectRequest, ReadMode, SeriesSet)>>);

impl Selections {
    /// Returns a fork of the series cached for an equal request.
    pub(crate) fn find(&self, request: (&SelectRequest, ReadMode)) -> Option<SeriesSet> {
        self.0.lock().iter().find(|(cached, mode, _)| (cached, *mode) == request).map(|(.., found)| fork(found))
    }

    /// Caches `found` and returns a fork of it.
    pub(crate) fn insert(&self, (request, mode): (&SelectRequest, ReadMode), found: SeriesSet) -> SeriesSet {
        let copy = fork(&found);
        self.0.lock().push((request.clone(), mode, found));
        copy
    }
}

fn fork(found: &SeriesSet) -> SeriesSet {
    let series = found.series.iter().map(SelectedSeries::fork).collect();
    SeriesSet { series, warnings: found.warnings.clone() }
}
