//! Evaluates the steps of a query once, in one [`Shape`].
//!
//! *Invariants:* a small query whose shards are all here is not divided.
//!
//! *Not here:* what follows a failure (`attempts`), running pieces (`scheduler`).

use std::sync::Arc;

use super::estimate::{Estimate, SAMPLES_PER_SERIES};
use super::local::Layout;
use super::scheduler::PieceScheduler;
use crate::error::QueryError;
use crate::frontend::{PLAN_BYTES_PER_NODE, QueryEvaluator, charge, with_charge};
use crate::storage::source::ShapedSource;
use metrolith_catalog::meta::{protocol, shard_group};
use metrolith_env::work::WaitFor;
use metrolith_model::time::DAY_MS;
use metrolith_promql::ast::Expr;
use metrolith_promql::batches::Delivery;
use metrolith_promql::exec::error::Error;
use metrolith_promql::exec::result::QueryResult;
use metrolith_promql::exec::{Engine, Times};
use metrolith_promql::operator::AggregateOp as A;
use metrolith_promql::plan::division::{Division, Sizes};
use metrolith_promql::plan::{Op, Plan};

/// The most series of a selector in a small query. Up to about here, the caches of selectors save more than pieces.
const SMALL_SERIES: u64 = 20_000;
/// The side of a join may take the query's memory divided by this.
const SIDE_DIVISOR: u64 = 4;

/// How a query is divided.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    /// Undivided, unless a selector has many series.
    Small,
    /// Like `Small`, but the nodes that have the shards evaluate the chains, all in one round trip.
    SmallOnPeers,
    /// In pieces, with joins that narrow each other. The factor is that of [`Sizes`].
    Large { part_factor: u32 },
    /// Undivided, however many series it has.
    Whole,
}

/// The steps of a query or of one slice, and what the attempts at them have found out.
pub(super) struct Steps {
    pub times: Times,
    /// That of the next attempt.
    pub shape: Shape,
    /// Whether the last attempt had a side or an operand that can be cut into parts.
    pub has_parts: bool,
    plan: Plan,
    /// `None` if the query cannot be divided.
    route: Option<Route>,
    /// The estimated series of each request.
    series: Option<Vec<u64>>,
}

/// What decides where a query runs.
pub(super) struct Route {
    pub layout: Layout,
    pub lacks_shards: bool,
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
    /// Plans the steps, and chooses the shape to begin with.
    pub(super) fn prepare(&mut self, engine: &Engine, times: Times) -> Result<Steps, QueryError> {
        let budget = &self.active.budget;
        let plan_nodes = self.ast.nodes.iter().filter(|n| !matches!(n.expr, Expr::Paren(_))).count();
        let plan = with_charge(budget, PLAN_BYTES_PER_NODE * plan_nodes, || Ok(engine.plan(&self.ast, times)?))?;
        charge(budget, plan.heap_bytes())?;
        let reads_nothing = plan.requests.iter().all(|request| request.sight.range.is_empty());
        let is_whole = plan.is_raw() || reads_nothing || self.merges_with_servers(&plan);
        let route = if is_whole { None } else { Some(self.route(engine, &plan)?) };
        // Without shards, the read reports that the shard map is missing.
        let route = route.filter(|route| route.layout.shards().next().is_some());
        let shape = route.as_ref().map_or(Shape::Whole, |route| self.first_shape(&plan, route));
        Ok(Steps { times, shape, has_parts: false, plan, route, series: None })
    }

    pub(super) fn evaluate(&mut self, engine: &Engine, steps: &mut Steps) -> Result<QueryResult, Error> {
        let Steps { times, plan, series, .. } = steps;
        let Some(route) = &mut steps.route else { return self.evaluate_whole(engine, plan, *times, None) };
        match steps.shape {
            Shape::Whole => self.evaluate_whole(engine, plan, *times, None),
            Shape::Small => {
                // The local heads have been counted.
                let block_series = route.small_series();
                let head_series = if route.lacks_shards { route.layout.per_shard(block_series) } else { u64::MAX };
                let delivery = Delivery::UpTo { head_series, block_series };
                self.evaluate_whole(engine, plan, *times, Some(delivery))
            }
            Shape::SmallOnPeers => {
                self.evaluate_divided(engine, &engine.divide(&self.ast, *times, None)?, *times, route)
            }
            Shape::Large { part_factor } => {
                let series = match series {
                    Some(series) => series,
                    none => none.insert(self.count_series(engine, *times, route)?),
                };
                let sizes = self.sizes(engine, plan, series.clone(), part_factor);
                let mut division = engine.divide(&self.ast, *times, Some(sizes))?;
                if part_factor == 0 && division.surely_needs_parts(SIDE_DIVISOR as u32) {
                    division.sizes.iter_mut().for_each(|sizes| sizes.part_factor = 1);
                    steps.shape = Shape::Large { part_factor: 1 };
                }
                steps.has_parts = division.has_parts();
                self.evaluate_divided(engine, &division, *times, route)
            }
        }
    }

    fn route(&self, engine: &Engine, plan: &Plan) -> Result<Route, Error> {
        // The barrier also brings the shard map up to date.
        let barrier = self.source.unless_cancelled(async { Ok(self.source.local().await) });
        let local = self.runtime.wait_for(barrier).map_err(Error::Storage)?;
        let has_replicas = !local.is_empty();
        let (querier, state) = (&self.source.querier, self.source.querier.meta.current());
        let mut layout = Layout::of(&state, self.source.tenants());
        let has_peers = querier.evaluate.is_some() && local.stranded.is_none();
        let samples_per_node = Some(querier.config.query.samples_per_node).filter(|n| *n > 0).unwrap_or(u64::MAX);
        let estimate = match has_peers && state.nodes.len() > 1 && (samples_per_node < u64::MAX || !has_replicas) {
            true => self.estimate(engine, plan, samples_per_node.saturating_mul(2))?,
            false => Estimate::default(),
        };
        if estimate.is_historical && estimate.samples.iter().sum::<u64>() / samples_per_node > 1 {
            layout.spread_history(state.protocol_level() >= protocol::SPLITS);
        }
        let lacks_shards = layout.shards().any(|shard| !local.has(shard_group(layout.map.epoch, shard)));
        Ok(Route { layout, lacks_shards, has_peers, samples_per_node, estimate, head_series: Vec::new() })
    }

    fn first_shape(&self, plan: &Plan, route: &Route) -> Shape {
        let local = self.runtime.wait_for(self.source.local());
        // A node without replicas is there to keep reads of history away from the nodes that ingest.
        let is_divided = route.lacks_shards && route.has_peers && !(route.estimate.is_historical && local.is_empty());
        let has_many = |request| self.source.has_more_head_series(request, route.small_series());
        if route.estimate.samples.iter().sum::<u64>() / route.samples_per_node > 1 || plan.requests.iter().any(has_many)
        {
            return Shape::Large { part_factor: 0 };
        }
        // Other servers get their aggregations from a divided plan.
        if is_divided || self.remote_tenants().next().is_some() { Shape::SmallOnPeers } else { Shape::Small }
    }

    /// Estimates the series of each request of a large query, and adds the heads to the estimate of its samples.
    fn count_series(&self, engine: &Engine, times: Times, route: &mut Route) -> Result<Vec<u64>, Error> {
        let plan = engine.divide(&self.ast, times, None)?.plan;
        if has_join(&plan) || plan.nodes.iter().any(|node| node.op.can_be_cut()) {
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
        Ok(series.clone())
    }

    fn sizes(&self, engine: &Engine, plan: &Plan, series: Vec<u64>, part_factor: u32) -> Sizes {
        // Each part of a side reads all samples again, and a slice of the steps does not. Slices may break ties otherwise.
        let may_tie = plan.nodes.iter().any(|node| matches!(node.op, Op::Aggregate { op: A::Topk | A::Bottomk, .. }));
        let has_slices = !may_tie && plan.grid.span_ms() > 2 * DAY_MS && engine.reach(&self.ast, plan.grid).is_ok();
        let side_bytes = if has_slices { u64::MAX } else { self.active.budget.remaining() / SIDE_DIVISOR };
        Sizes { series, side_bytes, part_factor }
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
        engine.evaluate_selected(plan, fetched?, times, cancel, Some(meter))
    }
}

/// Whether one selector of the plan may narrow another.
pub(super) fn has_join(plan: &Plan) -> bool {
    plan.nodes.iter().any(|node| node.op.lookup().is_some() || matches!(node.op, Op::Info { .. }))
}
