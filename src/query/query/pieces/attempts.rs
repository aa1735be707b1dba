//! Evaluates a query as a small one, and as a large one if it is not.
//!
//! *Invariants:* a small query whose shards are all here is not divided, and pays for no estimate of its heads.
//!
//! *Not here:* running pieces (`scheduler`), fewer steps (`slices`).

use std::sync::Arc;

use super::estimate::{Estimate, SAMPLES_PER_SERIES};
use super::local::{Layout, small_delivery};
use super::scheduler::PieceScheduler;
use crate::env::work::WaitFor;
use crate::error::{HasKind, Kind};
use crate::meta::{protocol, shard_group};
use crate::model::time::DAY_MS;
use crate::promql::batches::Delivery;
use crate::promql::exec::error::Error;
use crate::promql::exec::partial::Partials;
use crate::promql::exec::result::QueryResult;
use crate::promql::exec::{Engine, Times};
use crate::promql::operator::AggregateOp as A;
use crate::promql::plan::division::{Division, Sizes};
use crate::promql::plan::{Op, Plan};
use crate::query::frontend::QueryEvaluator;
use crate::query::storage::source::ShapedSource;

/// The most series of a selector in a small query. Up to about here, the caches of selectors save more than pieces.
const SMALL_SERIES: u64 = 20_000;
/// The side of a join may take the query's memory divided by this.
const SIDE_DIVISOR: u64 = 4;

/// What decides where a query runs.
pub(super) struct Route {
    pub layout: Layout,
    /// Whether peers can evaluate pieces.
    pub has_peers: bool,
    /// `u64::MAX` if no query gets more nodes for its size.
    pub samples_per_node: u64,
    pub estimate: Estimate,
    /// The series of each request in the heads, as a peer has counted them.
    pub head_series: Vec<u64>,
}

impl Route {
    pub(super) fn small_series(&self) -> u64 {
        SMALL_SERIES.min(self.samples_per_node / SAMPLES_PER_SERIES)
    }
}

impl QueryEvaluator<'_> {
    pub(in crate::query) fn evaluate(
        &mut self,
        engine: &Engine,
        plan: &Plan,
        times: Times,
    ) -> Result<QueryResult, Error> {
        if plan.is_raw() || plan.requests.iter().all(|request| request.sight.range.is_empty()) {
            return self.evaluate_whole(engine, plan, times, None);
        }
        let (budget, held) = (&self.active.budget, self.active.budget.held());
        let mut route = self.route(engine, plan)?;
        if route.layout.shards().next().is_none() {
            // The read reports that the shard map is missing.
            return self.evaluate_whole(engine, plan, times, None);
        }
        if let Some(outcome) = self.evaluate_small(engine, plan, times, &mut route) {
            return outcome;
        }
        budget.set_held(held);
        let division = self.divide_large(engine, times, &mut route)?;
        match self.evaluate_divided(engine, &division, times, &mut route) {
            Err(Error::NotMergeable(_)) => self.evaluate_whole(engine, plan, times, None),
            // Peers have read the data, so no refusal was recorded here.
            outcome => outcome.inspect_err(|_| {
                if route.has_peers || has_join(plan) {
                    budget.record_data_refusal()
                }
            }),
        }
    }

    fn route(&self, engine: &Engine, plan: &Plan) -> Result<Route, Error> {
        // The barrier also brings the shard map up to date.
        let barrier = self.source.unless_cancelled(async { Ok(self.source.local().await) });
        let local = self.runtime.wait_for(barrier).map_err(Error::Storage)?;
        let has_replicas = !local.is_empty();
        let (querier, state) = (&self.source.querier, self.source.querier.meta.current());
        let layout = Layout::of(&state, self.source.tenants());
        let has_peers =
            querier.evaluate.is_some() && local.stranded.is_none() && state.protocol_level() >= protocol::PIECES;
        let samples_per_node = Some(querier.config.query.samples_per_node).filter(|n| *n > 0).unwrap_or(u64::MAX);
        let estimate = match has_peers && state.nodes.len() > 1 && (samples_per_node < u64::MAX || !has_replicas) {
            true => self.estimate(engine, plan, samples_per_node.saturating_mul(2))?,
            false => Estimate::default(),
        };
        Ok(Route { layout, has_peers, samples_per_node, estimate, head_series: Vec::new() })
    }

    /// Returns `None` if the query is large.
    fn evaluate_small(
        &mut self,
        engine: &Engine,
        plan: &Plan,
        times: Times,
        route: &mut Route,
    ) -> Option<Result<QueryResult, Error>> {
        let (local, epoch) = (self.runtime.wait_for(self.source.local()), route.layout.map.epoch);
        let lacks_shards = route.layout.shards().any(|shard| !local.has(shard_group(epoch, shard)));
        // A node without replicas is there to keep reads of history away from the nodes that ingest.
        let is_divided = lacks_shards && route.has_peers && !(route.estimate.is_historical && local.is_empty());
        // Remote heads would be copied before they are refused.
        let has_many = |request| self.source.head_series(request, &[]) > route.small_series();
        let copies_many = lacks_shards && !is_divided && plan.requests.iter().any(has_many);
        if copies_many || route.estimate.samples.iter().sum::<u64>() / route.samples_per_node > 1 {
            return None;
        }
        let divided =
            is_divided.then(|| self.evaluate_divided(engine, &engine.divide(&self.ast, times, None)?, times, route));
        let outcome = match divided {
            // Of several errors, only the undivided evaluation finds the one that Prometheus reports.
            None | Some(Err(Error::Query(_) | Error::NotMergeable(_))) => self.evaluate_whole(
                engine,
                plan,
                times,
                Some(small_delivery(plan, &route.layout, route.small_series())),
            ),
            Some(outcome) => outcome,
        };
        Some(outcome).filter(|outcome| !outcome.as_ref().is_err_and(|e| e.kind() == Kind::Limited))
    }

    fn divide_large(&self, engine: &Engine, times: Times, route: &mut Route) -> Result<Division, Error> {
        let plan = engine.divide(&self.ast, times, None)?.plan;
        if has_join(&plan) {
            route.estimate = self.estimate(engine, &plan, 0)?;
        }
        if route.head_series.is_empty() && self.runtime.wait_for(self.source.local()).is_empty() {
            // No head has refused, and none is here to be counted.
            route.head_series = vec![route.small_series(); plan.requests.len()];
        }
        let Route { estimate: Estimate { samples, series, .. }, head_series, .. } = route;
        [&mut *samples, &mut *series, &mut *head_series].into_iter().for_each(|all| all.resize(plan.requests.len(), 0));
        for (at, request) in plan.requests.iter().enumerate() {
            let in_heads = head_series[at].max(self.source.head_series(request, &[]));
            samples[at] = samples[at].saturating_add(in_heads.saturating_mul(SAMPLES_PER_SERIES));
            series[at] = series[at].max(in_heads);
        }
        // Each part of a side reads all samples again, and a slice of the steps does not. A tie makes slices void.
        let may_tie = plan.nodes.iter().any(|node| matches!(node.op, Op::Aggregate { op: A::Topk | A::Bottomk, .. }));
        let has_slices = !may_tie && plan.grid.span_ms() > 2 * DAY_MS && engine.reach(&self.ast, plan.grid).is_ok();
        let side_bytes = if has_slices { u64::MAX } else { self.active.budget.remaining() / SIDE_DIVISOR };
        engine.divide(&self.ast, times, Some(Sizes { series: series.clone(), side_bytes }))
    }

    fn evaluate_divided(
        &mut self,
        engine: &Engine,
        division: &Division,
        times: Times,
        route: &mut Route,
    ) -> Result<QueryResult, Error> {
        let (active, meter) = (self.active, Arc::clone(&self.active.budget) as _);
        let mut scheduler = PieceScheduler { query: self, route, distribution: None };
        let outcome = engine.evaluate_divided(division, &mut scheduler, times, &active.cancel, Some(meter));
        if let Some(distribution) = scheduler.distribution {
            self.metrics.record_distribution(distribution);
        }
        outcome
    }

    fn evaluate_whole(
        &mut self,
        engine: &Engine,
        plan: &Plan,
        times: Times,
        delivery: Option<Delivery>,
    ) -> Result<QueryResult, Error> {
        let (source, cancel) = (ShapedSource { source: &self.source, subsets: None, delivery }, &self.active.cancel);
        let fetched = self.runtime.wait_for(engine.select(&source, plan, |_| true, cancel));
        self.active.record_cost(|s| s.prepare += self.timer.next());
        let meter = Arc::clone(&self.active.budget) as _;
        engine.evaluate_selected(plan, (fetched?, Partials::default()), times, cancel, Some(meter))
    }
}

pub(super) fn has_join(plan: &Plan) -> bool {
    plan.nodes.iter().any(|node| node.op.lookup().is_some())
}
