//! Lists the label sets of a block's matching series, or only those that can be among the first in label order.
//!
//! *Flow:* the caller collects the first label sets, and tells the last of them. Rows are compared with it in place.
//! Both orders usually begin with the metric, so the search ends at the first greater metric.
//!
//! *Not here:* removing duplicates and sorting (`query::lookups::lookup_results`).

use std::sync::Arc;

use super::id_runs::IdRuns;
use super::index::SeriesGroup;
use super::open::OpenBlock;
use super::postings::Postings;
use crate::block::Result;
use metrolith_model::{Labels, METRIC_NAME, Matcher, TimeRange};

/// The fewest ids that are fetched before the search may end. Each further batch is four times as large.
const MIN_BATCH_IDS: u32 = if cfg!(test) { 100 } else { 8192 };

impl OpenBlock {
    /// Calls `each` with the labels of every matching series that may have a visible sample in `range`, unless they sort
    /// after what `last` returns. That may only fall, and is expected after about `limit` series.
    #[metrolith_macros::boxed]
    pub async fn series_up_to(
        &self,
        (matchers, range): (&[Matcher], TimeRange),
        (limit, last): (usize, &(dyn Fn() -> Option<Labels> + Sync)),
        each: &(dyn Fn(Labels) -> Result<()> + Sync),
    ) -> Result<()> {
        let ids = self.candidates(matchers).await?;
        // A name such as `Zone` sorts before that of the metric.
        let is_metric_first = match &self.postings {
            Some(file) => Postings::new(file, self.series_count() as u32)?.names().next() == Some(METRIC_NAME),
            None => false,
        };
        let (mut next, mut is_past_last) = (0, false);
        let mut batch_ids = u32::try_from(limit).unwrap_or(u32::MAX).max(MIN_BATCH_IDS);
        while let Some(first) = ids.first_from(next).filter(|_| !is_past_last) {
            next = first.saturating_add(batch_ids);
            batch_ids = batch_ids.saturating_mul(4);
            let batch = IdRuns::union(ids.within(first..next).collect());
            let mut pass = |group: &Arc<SeriesGroup>| -> Result<()> {
                if is_past_last {
                    return Ok(());
                }
                let mut bound = last();
                for row in self.tombstones.visible(group, &batch, matchers, range).0 {
                    let pairs = group.pairs(row);
                    let Some(greater) = bound.as_ref().filter(|bound| pairs.iter().copied().gt(bound.iter())) else {
                        each(Labels::from_sorted(pairs.iter().copied()))?;
                        bound = last();
                        continue;
                    };
                    let metric = pairs.first().copied().filter(|(name, _)| *name == METRIC_NAME);
                    is_past_last |= is_metric_first && metric > greater.iter().next();
                }
                Ok(())
            };
            self.visit(&batch, &mut pass).await?;
        }
        Ok(())
    }
}
