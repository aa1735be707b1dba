//! Divides a large range query that has no fragment, such as an aggregation of a join, among nodes by its steps.
//!
//! *Terms:* a *slice* is a run of adjacent steps. Its result travels as the partial result of one aggregation.
//!
//! *Invariants:* the result is bit-identical to an evaluation of the whole range. If that cannot be guaranteed, or
//! anything fails, the query falls back to local evaluation.
//!
//! *Not here:* which steps are independent (`promql::stepwise`), joining the results of slices (`query::slices`).

use super::dispatch::FanOut;
use super::fragments_client::FragmentClient;
use super::leaves::{Share, candidates};
use super::wire::EvaluateRpc;
use crate::env::work::WaitFor;
use crate::error::{Error, Kind};
use crate::meta::ShardMap;
use crate::model::time::DAY_MS;
use crate::model::{Labels, StepGrid};
use crate::promql::exec::cells::Cells;
use crate::promql::exec::partial::{End, Partial, Row, Shape};
use crate::promql::exec::result::{QueryResult, QueryStats, QueryValue, RangeSeries};
use crate::promql::functions::window::{ABSENT, is_absent};
use crate::promql::operator::AggregateOp;
use crate::promql::plan::{Op, Plan};
use crate::proto::v1::EvaluateRequest;
use crate::query::frontend::QueryEvaluator;
use crate::query::metrics::Distribution;
use crate::query::slices::SliceResults;

/// Adjacent slices both read the windows around their boundary. A slice is at least this many windows long.
const MIN_WINDOWS_PER_SLICE: i64 = 4;

impl QueryEvaluator<'_> {
    /// Returns `None` if the query is not divided, or if that fails.
    pub(super) fn evaluate_by_steps(&self, plan: &Plan) -> Result<Option<QueryResult>, Error> {
        let Some(call) = self.source.querier.evaluate.as_ref().filter(|_| self.has_divisible_steps(plan)) else {
            return Ok(None);
        };
        let Some(fan_out) = self.runtime.wait_for(self.divide_steps(plan))? else { return Ok(None) };
        let held_before = self.active.budget.held();
        let result = self.runtime.wait_for(self.fetch_slices(call, plan, &fan_out));
        self.metrics.record_distribution(if result.is_ok() { Distribution::Merged } else { Distribution::Whole });
        if let Err(e) = &result {
            tracing::debug!(error = %e, "evaluation in slices on other nodes failed, evaluating locally");
            self.active.budget.set_held(held_before);
        }
        Ok(result.ok())
    }

    fn has_divisible_steps(&self, plan: &Plan) -> bool {
        // A tie between series, which is common, would make all the work void.
        let may_tie = |op: &Op| matches!(op, Op::Aggregate { op: AggregateOp::Topk | AggregateOp::Bottomk, .. });
        slices(plan.grid, 2, DAY_MS).len() > 1
            // No node would know the number of series in the whole range.
            && !self.active.budget.has_series_limit()
            && !plan.nodes.iter().any(|node| may_tie(&node.op))
            && self.engine.reach(&self.ast, plan.grid).is_ok()
    }

    async fn divide_steps(&self, plan: &Plan) -> Result<Option<FanOut<StepGrid>>, Error> {
        let Some(per_leaf) = self.samples_per_leaf().await else { return Ok(None) };
        let estimate = self.estimate(plan, (0..plan.requests.len()).collect(), per_leaf.saturating_mul(2)).await?;
        let querier = &self.source.querier;
        let candidates = candidates(&querier.meta.current(), &self.ast.text, &querier.remote.avoided());
        let longest_read = plan.requests.iter().map(|r| r.sight.range.end.saturating_sub(r.sight.range.start)).max();
        let window = longest_read.unwrap_or(0).saturating_sub(plan.grid.span_ms()).max(1);
        let max_leaves = candidates.len().min((plan.grid.span_ms() / window / MIN_WINDOWS_PER_SLICE) as usize);
        let slices = slices(plan.grid, max_leaves.min((estimate.samples / per_leaf) as usize), estimate.row_ms);
        let shares: Vec<_> = candidates.iter().zip(slices).map(|(leaf, work)| Share { leaf: *leaf, work }).collect();
        Ok((shares.len() > 1).then_some(FanOut { shares, candidates }))
    }

    async fn fetch_slices(
        &self,
        call: &EvaluateRpc,
        plan: &Plan,
        fan_out: &FanOut<StepGrid>,
    ) -> Result<QueryResult, Error> {
        let responses = fan_out.run(|node, slice| async move {
            let request =
                EvaluateRequest { start: slice.start, end: slice.end, ..self.request(plan, &[], ShardMap::default()) };
            FragmentClient::new(call, request, vec![shape(*slice)], self.active, &self.source.querier)
                .call(node, &[])
                .await
        });
        let mut results = SliceResults::default();
        for (partial, share) in responses.await?.into_iter().flatten().zip(&fan_out.shares) {
            let result = from_partial(partial, share.work);
            // Joining copies the samples.
            self.active.budget.charge(2 * result.value.bytes() as u64)?;
            if !results.accepts(&result) {
                return Err(Error::new(Kind::Internal, "the annotations of the slices disagree"));
            }
            results.push(result);
        }
        match results.samples <= self.engine.options().limits.max_samples {
            true => Ok(results.finish()),
            false => Err(Error::new(Kind::Limited, "the slices together exceed query.max_samples")),
        }
    }
}

/// Cuts `grid` into at most `count` slices of about equal length, at multiples of `row_ms`, so that few rows are decoded
/// twice. No slice is much shorter than that, or a single step, which the engine would evaluate as an instant query.
fn slices(grid: StepGrid, count: usize, row_ms: i64) -> Vec<StepGrid> {
    let count = (count as i64).min(grid.span_ms() / row_ms);
    let (mut slices, mut rest) = (Vec::new(), grid);
    for n in 1..count {
        let even = grid.start + grid.span_ms() / count * n;
        let boundary = (even + row_ms / 2).div_euclid(row_ms) * row_ms;
        let steps = if boundary < rest.start { 0 } else { StepGrid { end: boundary, ..rest }.len() };
        if steps >= 2 && steps + 2 <= rest.len() {
            slices.push(StepGrid { end: rest.at(steps - 1), ..rest });
            rest.start = rest.at(steps);
        }
    }
    slices.push(rest);
    slices
}

/// The cells of `count` are plain values, one per step.
pub(super) fn shape(slice: StepGrid) -> Shape {
    Shape { op: AggregateOp::Count, steps: slice.len() }
}

/// Returns `None` if the result has native histograms, or depends on steps outside the slice.
pub(super) fn to_partial(QueryResult { value, annotations, stats }: QueryResult, slice: StepGrid) -> Option<Partial> {
    let (QueryValue::Matrix(series), false) = (value, stats.entangled) else { return None };
    let row = |RangeSeries { labels, floats, histograms }: RangeSeries| {
        let mut values = vec![ABSENT; slice.len()];
        floats.into_iter().for_each(|(t, v)| values[((t - slice.start) / slice.step) as usize] = v);
        let row = Row { labels, first: Labels::empty(), dropped: false, partition: 0, cells: Cells::Count(values) };
        histograms.is_empty().then_some(row)
    };
    let end =
        End { metric: None, samples_read: stats.samples_read, series_read: stats.series_read, notes: annotations };
    Some(Partial { rows: series.into_iter().map(row).collect::<Option<_>>()?, end })
}

fn from_partial(Partial { rows, end }: Partial, slice: StepGrid) -> QueryResult {
    let series = rows.into_iter().map(|mut row| {
        let floats = slice.iter().zip(row.cells.finish(false)).filter(|(_, v)| !is_absent(*v)).collect();
        RangeSeries { labels: row.labels, floats, histograms: Vec::new() }
    });
    let stats = QueryStats { samples_read: end.samples_read, series_read: end.series_read, ..QueryStats::default() };
    QueryResult { value: QueryValue::Matrix(series.collect()), annotations: end.notes, stats }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::promql::exec::partial::{Reader, encode_chunks};

    #[test]
    fn slices_end_on_boundaries_and_have_every_step_once() {
        for ((start, end, step), count, ends) in [
            ((0, 600, 10), 3, vec![200, 400, 600]),
            ((-135, 125, 10), 6, vec![-5, 125]),
            ((30, 190, 10), 3, vec![190]),
            ((0, 900, 300), 9, vec![300, 900]),
            ((0, 600, 10), 0, vec![600]),
        ] {
            let grid = StepGrid { start, end, step };
            let slices = slices(grid, count, 100);
            assert_eq!(slices.iter().map(|slice| slice.end).collect::<Vec<_>>(), ends);
            assert!(slices.iter().flat_map(|slice| slice.iter()).eq(grid.iter()));
        }
    }

    #[test]
    fn a_result_travels_unchanged_or_not_at_all() {
        let slice = StepGrid { start: -10, end: 30, step: 10 };
        let series =
            RangeSeries { labels: Labels::empty(), floats: vec![(-10, -0.0), (30, f64::NAN)], histograms: Vec::new() };
        let result = |series: &RangeSeries, entangled: bool| QueryResult {
            value: QueryValue::Matrix(vec![series.clone()]),
            annotations: Default::default(),
            stats: QueryStats { samples_read: 7, entangled, ..QueryStats::default() },
        };
        let chunks = encode_chunks(&[to_partial(result(&series, false), slice).unwrap()]).unwrap();
        let mut reader = Reader::new(vec![shape(slice)]);
        reader.read(&chunks[0], &mut |_| Ok(())).unwrap();
        let received = from_partial(reader.finish().unwrap().remove(0), slice);
        assert_eq!(format!("{received:?}"), format!("{:?}", result(&series, false)));
        assert!(to_partial(result(&series, true), slice).is_none());
        let with_histogram = RangeSeries { histograms: vec![(0, Default::default())], ..series };
        assert!(to_partial(result(&with_histogram, false), slice).is_none());
    }
}
