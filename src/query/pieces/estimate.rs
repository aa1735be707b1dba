//! Estimates how much of a tenant's table the selectors of a query read.
//!
//! *Invariants:* an estimate decides only where a query runs, never its result. It reads no samples. It opens at most
//! three blocks per selector, and none if the catalog alone shows that the query is small.
//!
//! *Not here:* choosing nodes (`placement`).

use std::sync::Arc;

use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};

use crate::error::storage_error;
use crate::frontend::QueryEvaluator;
use crate::jobs::budget::cancellable;
use crate::querier::Querier;
use crate::rule::RuleQuery;
use crate::storage::bucket_probe::BucketRead;
use crate::storage::federated::Branch;
use crate::storage::rollups::{MIN_TAIL_SPAN_MS, is_short};
use crate::storage::scan::series_at_end;
use metrolith_catalog::store::catalog::{Block, TableSnapshot};
use metrolith_catalog::store::fetch_stats::with_fetch_stats;
use metrolith_catalog::store::layout::{HOURLY, RAW};
use metrolith_env::work::WaitFor;
use metrolith_model::error::{Error, Kind};
use metrolith_model::{Matcher, SampleSelection, TimeRange};
use metrolith_promql::exec::Engine;
use metrolith_promql::exec::error::Error as EvalError;
use metrolith_promql::plan::{HoursRequest, Plan};
use metrolith_promql::source::SelectRequest;

/// Finding a series and reading its labels counts as this many samples. It dominates reads of rollups.
pub(super) const SAMPLES_PER_SERIES: u64 = 200;
/// The positions within all the data of a selector's range at which a block is examined.
const PROBES: [f64; 3] = [1.0 / 6.0, 3.0 / 6.0, 5.0 / 6.0];

const SELECTORS_IN_FLIGHT: usize = 8;
/// A query is *historical* if the table covers more than this part of its selectors' ranges.
const MIN_HISTORY: f64 = 0.75;

struct Selector<'a> {
    request: &'a SelectRequest,
    /// `None` if rollups are ruled out; `Some(None)` if only their hourly summaries are.
    rollups: Option<Option<HoursRequest>>,
}

#[derive(Debug, Default)]
pub(super) struct Estimate {
    /// For each request of the plan.
    pub(super) samples: Vec<u64>,
    /// The series of each request at the end of its blocks.
    pub(super) series: Vec<u64>,
    /// Whether heads hold so little of the data that it does not matter where their replicas are.
    pub(super) is_historical: bool,
}

/// The blocks of one selector, each with the cost of reading all its series in the selector's range, in samples.
type BlockCosts = Vec<(Arc<Block>, f64)>;

impl QueryEvaluator<'_> {
    /// An estimate below `min_samples` may be far too high.
    pub(super) fn estimate(&self, engine: &Engine, plan: &Plan, min_samples: u64) -> Result<Estimate, EvalError> {
        let estimate = self.source.unless_cancelled(Box::pin(self.read_estimate(engine, plan, min_samples)));
        match self.runtime.wait_for(with_fetch_stats(Arc::clone(&self.active.fetched), estimate)) {
            // The query reports the error if it needs that file. The replicas may not.
            Err(e) if matches!(e.kind, Kind::Corrupt | Kind::Unavailable) => {
                if let Some(rule) = RuleQuery::current() {
                    rule.take_outside_failure();
                }
                Ok(Estimate::default())
            }
            estimate => estimate.map_err(EvalError::Storage),
        }
    }

    async fn read_estimate(&self, engine: &Engine, plan: &Plan, min_samples: u64) -> Result<Estimate, Error> {
        let (querier, budget, hours) = (&self.source.querier, &*self.active.budget, engine.hours_requests(plan));
        let (mut probes, mut totals, mut total_ms, mut stored_ms) = (Vec::new(), Vec::new(), 0f64, 0f64);
        for (at, request) in plan.requests.iter().enumerate() {
            let Some(range) = budget.visible(request.sight.range).filter(|r| !r.is_empty()) else { continue };
            for Branch { tenant, matchers, .. } in self.source.branches(request) {
                total_ms += length_ms(range);
                let Some(table) = querier.table_for::<()>(&tenant, &[], range).await? else { continue };
                let blocks = Selector { request, rollups: hours.get(at).copied() }.blocks(&table, range);
                let Some(end) = blocks.iter().map(|(block, _)| block.tags.range.end).max() else { continue };
                stored_ms += length_ms(TimeRange::new(range.start, end.min(range.end)));
                let cost: f64 = blocks.iter().map(|(_, cost)| cost).sum();
                totals.push((
                    at,
                    cost,
                    series_at_end(blocks.iter().map(|(block, _)| (block.tags.range, block.series_count()))),
                ));
                probes.push((matchers, probed_blocks(&blocks, cost)));
            }
        }
        let mut costs = Vec::from_iter(totals.iter().map(|(_, cost, _)| *cost));
        if costs.iter().sum::<f64>() > min_samples as f64 {
            let found = probes
                .into_iter()
                .map(|(matchers, blocks)| querier.matching_cost(cancellable(&matchers, budget), blocks));
            let found = Box::pin(stream::iter(found).buffered(SELECTORS_IN_FLIGHT).try_collect::<Vec<f64>>());
            costs = querier.blocks.probe.guard(querier.tables.bucket().store(), BucketRead::Blocks, found).await?;
        }
        let (mut samples, mut series) = (vec![0; plan.requests.len()], vec![0; plan.requests.len()]);
        for ((at, total_cost, total_series), cost) in totals.into_iter().zip(costs) {
            samples[at] += cost as u64;
            series[at] += (total_series as f64 * cost / total_cost) as u64;
        }
        Ok(Estimate { samples, series, is_historical: stored_ms > MIN_HISTORY * total_ms })
    }
}

impl Querier {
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
    let overlap = block.tags.range.intersection(range).map_or(0.0, length_ms) / length_ms(block.tags.range);
    overlap * block.tags.samples as f64 + (SAMPLES_PER_SERIES * block.series_count()) as f64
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
