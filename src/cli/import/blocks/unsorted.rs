//! Sorts series that relabelling may have taken out of block order.
//!
//! *Invariants:* the buffer is bounded. A block ends early only if the next series come before those that it has.
//!
//! *Not here:* the order (`block::order`).

use super::BlockUploader;
use metrolith_model::Labels;
use metrolith_model::cold::ColdSort;
use metrolith_query::lookups::export::scan::WholeSeries;
use metrolith_storage::block::order;
use metrolith_transfer::tsdb::merge_samples;

const MAX_BUFFER_BYTES: usize = 64 << 20;

#[derive(Default)]
pub(super) struct UnsortedSeries {
    series: Vec<WholeSeries>,
    bytes: usize,
    /// The last series that has left the buffer in this period.
    last: Option<Labels>,
}

impl BlockUploader<'_> {
    /// Adds a series of the current period. Calls may come in any order.
    pub(in crate::cli::import) fn push_unsorted(&mut self, series: WholeSeries) -> anyhow::Result<()> {
        self.unsorted.bytes += series.bytes();
        self.unsorted.series.push(series);
        if self.unsorted.bytes >= MAX_BUFFER_BYTES { self.push_sorted() } else { Ok(()) }
    }

    /// Call it at the end of each period, in place of [`Self::end_block`].
    pub(in crate::cli::import) fn end_unsorted(&mut self) -> anyhow::Result<()> {
        self.push_sorted()?;
        self.unsorted.last = None;
        self.end_block()
    }

    fn push_sorted(&mut self) -> anyhow::Result<()> {
        let UnsortedSeries { mut series, last, .. } = std::mem::take(&mut self.unsorted);
        series.cold_sort_by(|a, b| order::compare(&a.labels, &b.labels));
        series.dedup_by(|later, first| {
            let is_equal = later.labels == first.labels;
            if is_equal {
                merge_samples(&mut first.samples, &later.samples);
                first.exemplars.append(&mut later.exemplars);
                first.exemplars.cold_sort_by_key(|exemplar| exemplar.t);
                self.counts.merged += 1;
            }
            is_equal
        });
        if series.first().zip(last).is_some_and(|(first, last)| order::compare(&first.labels, &last).is_le()) {
            self.end_block()?;
        }
        self.unsorted.last = series.last().map(|series| series.labels.clone());
        series.into_iter().try_for_each(|it| self.push_with_exemplars(&it.labels, it.samples, &it.exemplars))
    }
}
