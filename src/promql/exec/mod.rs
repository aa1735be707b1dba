//! The query engine: evaluates plans over columns of samples.
//!
//! *Terms:*
//! - *column*: the samples of one series at all steps;
//! - *pipeline*: a *leaf* (a selector or range function) and per-sample *stages*, run one series at a time;
//! - *rank*: the position of a series in label order;
//! - *cells*: the per-step accumulators of an aggregation group;
//! - *window*: the time range that a selector reads for one step (not a head's 2 h window);
//! - *batch*: stored series that are fetched together or, within those, decoded together (not a write request);
//! - *budget*: the samples and bytes charged to a query; `Budget::check` checks for cancellation, not for limits;
//! - *hours*: hourly summaries of a series (`model::hours`), which some range functions read instead of raw samples;
//! - *notes*: annotations (warnings and infos);
//! - *meter*: an account outside the engine, from which a query also reserves its memory.
//!
//! *Flow:*
//! 1. [`Engine::plan`] builds a plan from a checked AST.
//! 2. [`Engine::fetch`] runs its storage requests.
//! 3. [`Engine::evaluate`] computes each plan node and converts the root's value into a [`QueryResult`].
//!
//! *Invariants:*
//! - Samples are fetched before evaluation starts; it waits for storage only to read the batches of a large selection.
//! - Nodes are evaluated in plan order, without recursion, so no query can overflow the stack.
//! - A query removes metric names either in each operator or, with delayed name removal, only from its result.
//! - Results do not depend on the number of threads.
//!
//! *Not here:* parsing, planning, tenants and timeouts (`query`).

mod aggregation;
mod calls;
pub mod column;
pub mod control;
pub mod counts;
pub mod divided;
pub mod error;
mod estimate;
pub mod evaluate;
pub mod histogram_notes;
pub mod labels;
mod operators;
mod pipeline;
pub mod profile;
pub mod result;
pub mod shared;
pub mod sort;
#[cfg(test)]
mod tests;

pub use aggregation::{aggregate, grouping, select_k};
pub use calls::{call, classic, info, range, range_histogram};
pub use operators::{binary, join, set};
pub use pipeline::{helpers, parallel, reader, select, stage, stream, work};

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};

use crate::annotations::Annotations;
use crate::ast::Ast;
use crate::batches::{BatchSource, Delivery, SelectKind, Selected, Unbatched};
use crate::duration::folded;
use crate::plan::division::{Division, Sizes};
use crate::plan::estimated::{Borders, EstimateRequest, Estimates};
use crate::plan::{self, HoursRequest, Op, Plan, PlanOptions};
use crate::source::{SeriesSet, Source};
use crate::stepwise::{self, StepDependency};
use column::Value;
use control::{AbsentLimit, Budget, CancelToken, Limits, Meter};
use counts::SampleCounts;
use error::Error;
use evaluate::Evaluation;
use metrolith_model::StepGrid;
use metrolith_model::histogram::reuse;
use pipeline::helpers::Helpers;
use pipeline::pass::BatchedRequest;
use profile::Profiler;
use result::{QueryResult, QueryStats};

/// Maximum concurrent storage requests per query.
const REQUESTS_IN_FLIGHT: usize = 16;

/// How queries are evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EngineOptions {
    /// Maximum age of a sample that an instant selector returns, in milliseconds.
    pub lookback: i64,
    /// Default subquery step, in milliseconds.
    pub subquery_step: i64,
    pub limits: Limits,
    /// Metric names are removed at the end of the query (`promql-delayed-name-removal`).
    pub delayed_name_removal: bool,
    /// Start timestamps are used to detect counter resets (`use-start-timestamps`).
    pub use_start_timestamps: bool,
    /// `__type__` distinguishes counters from gauges (`type-and-unit-labels`).
    pub type_and_unit_labels: bool,
    /// Samples are counted per step, which costs a second pass over the windows.
    pub count_samples: bool,
    /// Milliseconds from the first to the last step of the whole query, even if this engine evaluates only some of the
    /// steps. The span decides whether hourly summaries are preferred to raw samples; `None` forbids them.
    pub hours_span: Option<i64>,
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            lookback: 5 * 60_000,
            subquery_step: 60_000,
            limits: Limits::default(),
            delayed_name_removal: false,
            use_start_timestamps: false,
            type_and_unit_labels: false,
            count_samples: false,
            hours_span: None,
        }
    }
}

/// The evaluation times of a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Times {
    /// An instant query, at a timestamp in milliseconds.
    Instant(i64),
    /// A range query.
    Range(StepGrid),
}

impl Times {
    pub fn grid(self) -> StepGrid {
        match self {
            Self::Instant(t) => StepGrid::instant(t),
            Self::Range(grid) => grid,
        }
    }
}

/// Evaluates queries.
#[derive(Debug, Clone, Default)]
pub struct Engine {
    options: EngineOptions,
    helpers: Arc<Helpers>,
    profiler: Option<Arc<Profiler>>,
    borders: Option<Arc<Borders>>,
    max_absent_bytes: Option<usize>,
}

impl Engine {
    pub fn new(options: EngineOptions) -> Self {
        Self { options, ..Self::default() }
    }

    pub fn options(&self) -> &EngineOptions {
        &self.options
    }

    /// Sets the pool of helper threads, which may be shared with other engines.
    pub fn with_helpers(self, helpers: Arc<Helpers>) -> Self {
        Self { helpers, ..self }
    }

    pub fn helpers(&self) -> &Helpers {
        &self.helpers
    }

    /// Measures every expression, if `profiler` is set. The engine then uses no helpers, so that the times add up.
    pub fn with_profiler(self, profiler: Option<Arc<Profiler>>) -> Self {
        let helpers = if profiler.is_some() { Arc::default() } else { self.helpers };
        Self { helpers, profiler, ..self }
    }

    /// An engine that estimates the expired samples before `borders`.
    pub fn with_borders(&self, borders: Borders) -> Self {
        Self { borders: Some(Arc::new(borders)), ..self.clone() }
    }

    pub fn borders(&self) -> Option<&Borders> {
        self.borders.as_deref()
    }

    fn estimates(&self, plan: &Plan) -> Estimates {
        self.borders().map(|borders| plan.estimates(borders)).unwrap_or_default()
    }

    /// The requests of estimated nodes, by index.
    fn estimate_requests(&self, plan: &Plan) -> BTreeMap<usize, EstimateRequest> {
        let (leaves, with_starts) = (self.estimates(plan).leaves.into_iter(), self.options.use_start_timestamps);
        leaves.filter_map(|(id, leaf)| Some((plan.node(id).op.request()?, leaf.request(with_starts)))).collect()
    }

    /// An engine that reads no hourly summaries.
    pub fn without_hours(&self) -> Self {
        Self { options: EngineOptions { hours_span: None, ..self.options }, ..self.clone() }
    }

    /// An engine that asks for [fewer steps](error::Remedy::FewerSteps) rather than spend over `bytes` on the steps at
    /// which short-lived series have no sample.
    pub fn with_absent_limit(self, bytes: Option<usize>) -> Self {
        Self { max_absent_bytes: bytes, ..self }
    }

    /// Plans a checked AST, folding durations and resolving times.
    pub fn plan(&self, ast: &Ast, times: Times) -> Result<Plan, Error> {
        let ast = folded(ast, &times.grid()).map_err(Error::Duration)?;
        self.complete(plan::build(&ast, times.grid(), self.plan_options()))
    }

    /// Plans a query for [`Engine::evaluate_divided`]. It must not [return raw samples](Plan::is_raw).
    pub fn divide(&self, ast: &Ast, times: Times, sizes: Option<Sizes>) -> Result<Division, Error> {
        let (ast, options) = (folded(ast, &times.grid()).map_err(Error::Duration)?, self.plan_options());
        let mut plan = plan::build(&ast, times.grid(), PlanOptions { share: false, ..options });
        if options.share {
            plan.share_aggregations();
        }
        Ok(Division::new(self.complete(plan)?, sizes, self.keeps_order()))
    }

    /// Whether any operator may depend on the order of its series, by which it resolves duplicates.
    fn keeps_order(&self) -> bool {
        self.options.delayed_name_removal || self.borders.is_some()
    }

    pub fn is_profiled(&self) -> bool {
        self.profiler.is_some()
    }

    /// Applies the borders and the limits.
    fn complete(&self, mut plan: Plan) -> Result<Plan, Error> {
        if let Some(borders) = self.borders() {
            borders.widen_requests(&mut plan);
        }
        // A subquery can have more steps than fit in memory. No column is allocated before this check.
        let Limits { max_samples, max_bytes } = self.options.limits;
        for node in &plan.nodes {
            let steps = node.grid.len();
            if steps > max_samples {
                return Err(Error::TooManySamples);
            }
            let is_literal = matches!(node.op, Op::Number(_) | Op::String(_));
            if !is_literal && steps.saturating_mul(size_of::<f64>()) > max_bytes {
                return Err(Error::TooManyBytes { limit: max_bytes });
            }
        }
        Ok(plan)
    }

    /// Returns how many milliseconds past its own timestamp a step can read samples. Fails with the reason if the
    /// steps of the range query cannot be evaluated independently.
    pub fn reach(&self, ast: &Ast, grid: StepGrid) -> Result<i64, StepDependency> {
        if self.options.delayed_name_removal {
            return Err(StepDependency::Names);
        }
        // Planning reports the folding error itself.
        let ast = folded(ast, &grid).map_err(|_| StepDependency::Range)?;
        stepwise::reach(&ast, grid.step, self.plan_options())
    }

    fn plan_options(&self) -> PlanOptions {
        PlanOptions {
            lookback: self.options.lookback,
            subquery_step: self.options.subquery_step,
            share: !self.options.count_samples,
        }
    }

    /// Returns one entry per storage request of the plan: `Some` if hourly summaries can answer that request. The list
    /// is empty if the options forbid summaries.
    pub fn hours_requests(&self, plan: &Plan) -> Vec<Option<HoursRequest>> {
        self.options
            .hours_span
            .map_or_else(Vec::new, |span| plan.hours_requests(span, self.options.use_start_timestamps))
    }

    /// Fetches the plan's series, one set per request.
    pub async fn fetch(&self, source: &dyn Source, plan: &Plan, cancel: &CancelToken) -> Result<Vec<SeriesSet>, Error> {
        self.fetch_some(source, plan, |_| true, cancel).await
    }

    /// Like [`Engine::fetch`], but only runs requests whose index satisfies `wanted`; the others yield empty sets.
    pub async fn fetch_some(
        &self,
        source: &dyn Source,
        plan: &Plan,
        wanted: impl Fn(usize) -> bool,
        cancel: &CancelToken,
    ) -> Result<Vec<SeriesSet>, Error> {
        let source = Unbatched(source);
        let selected = self.select(&source, plan, wanted, cancel).await?;
        Ok(selected.into_iter().map(|selected| selected.set).collect())
    }

    /// Like [`Engine::fetch_some`], but leaves large selections to be fetched in batches during evaluation.
    pub async fn select<'a>(
        &self,
        source: &'a dyn BatchSource,
        plan: &'a Plan,
        wanted: impl Fn(usize) -> bool,
        cancel: &CancelToken,
    ) -> Result<Vec<Selected<'a>>, Error> {
        let delivery = if plan.is_raw() { Delivery::Whole } else { Delivery::WholeOrBatches };
        let (wanted, hours, counted) = (&wanted, &self.hours_requests(plan), &plan.counted_requests());
        let (unlabelled, estimated) = (&plan.unlabelled_requests(), &self.estimate_requests(plan));
        let selects = plan.requests.iter().enumerate().map(|(number, request)| async move {
            cancel.check()?;
            // `sight` describes the samples that the request reads.
            if request.sight.range.is_empty() || !wanted(number) {
                return Ok(Selected::default());
            }
            let kind = match hours.get(number).copied().flatten() {
                Some(hours) => SelectKind::Hours(hours),
                None if unlabelled[number] => SelectKind::Unlabelled,
                None if counted[number] => SelectKind::Unsorted,
                None => SelectKind::Sorted,
            };
            let kind = estimated.get(&number).copied().map_or(kind, SelectKind::Estimated);
            source.select_as(request, kind, delivery).await.map_err(Error::Storage)
        });
        // Limit concurrency: a query can have 100,000 requests.
        futures::stream::iter(selects).buffered(REQUESTS_IN_FLIGHT).try_collect().await
    }

    /// Evaluates a plan over its fetched series, also reserving memory from `meter`. This is CPU-bound and can run for
    /// a long time, so call it on a thread that may block.
    pub fn evaluate(
        &self,
        plan: &Plan,
        fetched: Vec<SeriesSet>,
        times: Times,
        cancel: &CancelToken,
        meter: Option<Arc<dyn Meter>>,
    ) -> Result<QueryResult, Error> {
        self.evaluate_selected(plan, fetched.into_iter().map(Selected::from).collect(), times, cancel, meter)
    }

    /// Like [`Engine::evaluate`], for the result of [`Engine::select`].
    pub fn evaluate_selected(
        &self,
        plan: &Plan,
        fetched: Vec<Selected<'_>>,
        times: Times,
        cancel: &CancelToken,
        meter: Option<Arc<dyn Meter>>,
    ) -> Result<QueryResult, Error> {
        let (mut evaluation, series_read) = self.begin(plan, fetched, cancel, meter);
        let value = evaluation.run()?;
        let series_read = series_read + evaluation.batched_series();
        self.finish(evaluation, value, times, series_read)
    }

    /// Turns the value of the root into the result.
    fn finish(
        &self,
        evaluation: Evaluation<'_>,
        value: Value,
        times: Times,
        series_read: u64,
    ) -> Result<QueryResult, Error> {
        reuse::release();
        let (plan, recorder) = (evaluation.plan, evaluation.recorder.clone());
        // `entangled`: the result of a step may depend on other steps, so steps cannot be cached separately.
        let (annotations, mut budget, entangled) = evaluation.into_parts();
        let value = result::finish(value, plan.grid, matches!(times, Times::Instant(_)), &mut budget)?;
        if let Some((profiler, recorder)) = self.profiler.as_ref().zip(recorder) {
            profiler.commit(plan, &recorder);
        }
        let (peak_samples, counts) = (budget.peak_samples as u64, budget.counts.take());
        let stats = QueryStats { samples_read: budget.samples_read, peak_samples, series_read, counts, entangled };
        Ok(QueryResult { value, annotations, stats })
    }

    fn begin_without_series<'a>(
        &'a self,
        plan: &'a Plan,
        cancel: &'a CancelToken,
        meter: Option<Arc<dyn Meter>>,
    ) -> Evaluation<'a> {
        self.begin(plan, plan.requests.iter().map(|_| Selected::default()).collect(), cancel, meter).0
    }

    /// Creates an evaluation; also returns the number of fetched series.
    fn begin<'a>(
        &'a self,
        plan: &'a Plan,
        fetched: Vec<Selected<'a>>,
        cancel: &'a CancelToken,
        meter: Option<Arc<dyn Meter>>,
    ) -> (Evaluation<'a>, u64) {
        let mut annotations = Annotations::default();
        let mut series_read = 0;
        let mut sets = Vec::with_capacity(fetched.len());
        let mut batched = BTreeMap::new();
        for Selected { set, batches } in fetched {
            batched.extend(batches.map(|batches| (sets.len(), BatchedRequest::new(batches))));
            set.warnings.into_iter().for_each(|w| annotations.storage_warning(w));
            series_read += set.series.len() as u64;
            sets.push(set.series);
        }
        let mut budget = Budget::new(self.options.limits, cancel, meter);
        budget.counts = self.options.count_samples.then(|| Box::new(SampleCounts::new(plan)));
        budget.absent = self.max_absent_bytes.map(|bytes_left| AbsentLimit { steps: plan.grid.len(), bytes_left });
        let cancel_and_helpers = (cancel, &*self.helpers);
        let recorder = self.profiler.as_ref().map(|profiler| profiler.begin(plan, &sets));
        let mut evaluation = Evaluation::new(plan, self.options, sets, budget, cancel_and_helpers, annotations);
        (evaluation.recorder, evaluation.batched) = (recorder, batched);
        evaluation.estimates = self.estimates(plan);
        (evaluation, series_read)
    }

    /// Plans, fetches and evaluates.
    pub async fn query(
        &self,
        source: &dyn Source,
        ast: &Ast,
        times: Times,
        cancel: &CancelToken,
    ) -> Result<QueryResult, Error> {
        let plan = self.plan(ast, times)?;
        let fetched = self.fetch(source, &plan, cancel).await?;
        self.evaluate(&plan, fetched, times, cancel, None)
    }
}
