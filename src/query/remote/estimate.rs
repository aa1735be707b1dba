//! Estimates how much of a tenant's table the selectors of a query read.
//!
//! *Invariants:* an estimate decides only where a query runs, never its result. It reads no samples. It opens at most
//! three blocks per selector, and none if the catalog alone shows that the query is small.
//!
//! *Not here:* choosing nodes (`leaves`).

use std::sync::Arc;

use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};

use crate::block::FileKind;
use crate::error::Error;
use crate::model::time::DAY_MS;
use crate::model::{Matcher, SampleSelection, TenantId, TimeRange};
use crate::promql::plan::HoursRequest;
use crate::promql::source::SelectRequest;
use crate::query::bucket_probe::BucketRead;
use crate::query::error::storage_error;
use crate::query::federated::Branch;
use crate::query::jobs::budget::{QueryBudget, cancellable};
use crate::query::querier::Querier;
use crate::query::rollups::{MIN_TAIL_SPAN_MS, is_short};
use crate::store::catalog::{Block, TableSnapshot};
use crate::store::layout::{self, HOURLY, RAW};

/// Finding and ordering a series of a block counts as this many samples. It dominates reads of rollups.
const SAMPLES_PER_SERIES: f64 = 200.0;
/// The positions within all the data of a selector's range at which a block is examined.
const PROBES: [f64; 3] = [1.0 / 6.0, 3.0 / 6.0, 5.0 / 6.0];
/// A rollup has one row per series, for up to four weeks.
const LONG_ROLLUP_MS: i64 = 28 * DAY_MS;
const SELECTORS_IN_FLIGHT: usize = 8;
/// A query is *historical* if the table covers more than this part of its selectors' ranges.
const MIN_HISTORY: f64 = 0.75;

pub(super) struct Selector<'a> {
    pub(super) request: &'a SelectRequest,
    /// `None` if rollups are ruled out; `Some(None)` if only their hourly summaries are.
    pub(super) rollups: Option<Option<HoursRequest>>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Estimate {
    pub(super) samples: u64,
    /// Whether heads hold so little of the data that it does not matter where their replicas are.
    pub(super) is_historical: bool,
    /// No row of the blocks crosses a multiple of this time.
    pub(super) row_ms: i64,
}

/// The blocks of one selector, each with the cost of reading all its series in the selector's range, in samples.
type BlockCosts = Vec<(Arc<Block>, f64)>;

impl Querier {
    /// An estimate below `min_samples` may be far too high.
    pub(super) async fn estimate(
        &self,
        tenant: &TenantId,
        selectors: &[Selector<'_>],
        min_samples: u64,
        budget: &QueryBudget,
    ) -> Result<Estimate, Error> {
        let (mut reads, mut total_ms, mut stored_ms, mut samples) = (Vec::new(), 0f64, 0f64, 0f64);
        let mut row_ms = DAY_MS;
        let mut branches = Vec::new();
        for selector in selectors {
            branches
                .extend(Branch::all_of(tenant, &selector.request.matchers, budget).into_iter().map(|b| (selector, b)));
        }
        for (selector, Branch { tenant, matchers, .. }) in &branches {
            let Some(range) = budget.visible(selector.request.sight.range).filter(|r| !r.is_empty()) else { continue };
            total_ms += length_ms(range);
            let Some(table) = self.table_for::<()>(tenant, &[], range).await? else { continue };
            let blocks = selector.blocks(&table, range);
            let Some(end) = blocks.iter().map(|(block, _)| block.tags.range.end).max() else { continue };
            stored_ms += length_ms(TimeRange::new(range.start, end.min(range.end)));
            if blocks.iter().any(|(block, _)| block.is_rollup() && length_ms(block.tags.range) > DAY_MS as f64) {
                row_ms = LONG_ROLLUP_MS;
            }
            let cost: f64 = blocks.iter().map(|(_, cost)| cost).sum();
            samples += cost;
            reads.push((matchers, probed_blocks(&blocks, cost)));
        }
        if samples >= min_samples as f64 {
            let costs =
                reads.into_iter().map(|(matchers, blocks)| self.matching_cost(cancellable(matchers, budget), blocks));
            let costs = Box::pin(stream::iter(costs).buffered(SELECTORS_IN_FLIGHT).try_collect::<Vec<f64>>());
            let costs = self.blocks.probe.guard(self.tables.bucket().store(), BucketRead::Blocks, costs).await?;
            samples = costs.into_iter().sum::<f64>();
        }
        Ok(Estimate { samples: samples as u64, is_historical: stored_ms > MIN_HISTORY * total_ms, row_ms })
    }

    /// The part of the costs that falls on matching series.
    async fn matching_cost(&self, matchers: Vec<Matcher>, blocks: BlockCosts) -> Result<f64, Error> {
        let matchers = &matchers;
        let costs = blocks.into_iter().map(|(block, cost)| async move {
            let open = self.blocks.open_lazily(&block).await?;
            let matching = open.estimate_series(matchers).await.map_err(storage_error)?;
            Ok::<f64, Error>(cost * matching as f64 / open.series_count().max(1) as f64)
        });
        Ok(try_join_all(costs).await?.into_iter().sum())
    }
}

impl Selector<'_> {
    /// The blocks that hold the bulk of what the selector reads.
    fn blocks(&self, table: &TableSnapshot, range: TimeRange) -> BlockCosts {
        let has_tails = is_short(&SampleSelection { range, ..self.request.sight });
        let has_raw = table.blocks_in(RAW, range).next().is_some();
        let reads_rollups = self.rollups.is_some_and(|hours| match hours {
            Some(hours) => hours.is_preferred || !has_raw,
            None => has_tails && (length_ms(range) > MIN_TAIL_SPAN_MS as f64 || !has_raw),
        });
        let raw = table.blocks_in(RAW, range).filter(|block| !(reads_rollups && block.tags.is_rolled_up));
        let rollups = reads_rollups.then(|| table.blocks_in(HOURLY, range)).into_iter().flatten();
        rollups.chain(raw).map(|block| (Arc::clone(block), full_cost(block, range))).collect()
    }
}

fn full_cost(block: &Block, range: TimeRange) -> f64 {
    let series = block.file(&layout::kind_name(&block.resolution, FileKind::Series)).map_or(0, |file| file.rows);
    let overlap = block.tags.range.intersection(range).map_or(0.0, length_ms) / length_ms(block.tags.range);
    overlap * block.tags.samples as f64 + SAMPLES_PER_SERIES * series as f64
}

/// Chooses the blocks that stand for all, by cost so that a tiny block cannot mislead, and divides `total` among them.
fn probed_blocks<T: Clone>(blocks: &[(T, f64)], total: f64) -> Vec<(T, f64)> {
    let (mut probed, mut start) = (Vec::new(), 0f64);
    for (block, cost) in blocks {
        let probes = PROBES.iter().filter(|at| (start..start + *cost).contains(&(**at * total))).count();
        if probes > 0 {
            probed.push((block.clone(), total * probes as f64 / PROBES.len() as f64));
        }
        start += *cost;
    }
    probed
}

fn length_ms(range: TimeRange) -> f64 {
    range.end.abs_diff(range.start) as f64 + 1.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_large_blocks_stand_for_all() {
        assert_eq!(
            probed_blocks(&[('a', 1.0), ('b', 58.0), ('c', 30.0), ('d', 1.0)], 90.0),
            [('b', 60.0), ('c', 30.0)]
        );
        assert_eq!(probed_blocks(&[((), 1.0); 33], 33.0), [((), 11.0); 3]);
        assert!(probed_blocks(&[((), 0.0)], 0.0).is_empty());
    }
}
