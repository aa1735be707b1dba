//! A query between its arrival and its answer: what is decided before it waits for a slot, and what it does with one.
//!
//! *Terms:*
//! - *scope*: the time range and series count that the tenant's limits allow.
//! - *reach*: how far after a step's timestamp its newest input sample can lie.
//!
//! *Invariants:* a waiting query holds little memory. Once it is answered, only its result stays charged.
//!
//! *Not here:* the wait itself (`jobs::job`), the choice of resolution and the use of the cache (`answer`).

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;

use super::answer::hours_key;
use super::estimated::Precision;
use super::observers::QueryObservers;
use super::resolution::Resolution;
use super::stage_timer::StageTimer;
use crate::cache::label_cache::LabelCache;
use crate::error::QueryError;
use crate::frontend::{AST_BUDGET_DIVISOR, Queries, QueryEvaluator, QueryRequest, charge, check_length};
use crate::jobs::active::{ActiveQuery, QueryJob, QueryKind, Reach};
use crate::jobs::budget::QueryScope;
use crate::metrics::{BypassReason, Metrics};
use crate::querier::Querier;
use crate::reader::Reader;
use crate::results_cache::extent::StepAlignment;
use crate::results_cache::{CacheRequest, ResultsCache, ResultsKey};
use crate::stats::metric_use::MetricUse;
use crate::stats::reads::reads;
use crate::storage::read_trace::ReadTrace;
use metrolith_model::{StepGrid, TenantId, work_limit};
use metrolith_promql::ast::Ast;
use metrolith_promql::exec::error::Error as EvalError;
use metrolith_promql::exec::helpers::Helpers;
use metrolith_promql::exec::result::QueryResult;
use metrolith_promql::exec::{Engine, Times};
use metrolith_promql::plan::Plan;
use metrolith_promql::value_type::ValueType;
use metrolith_promql::{ParseOptions, parse_within};

/// Limits for a query that is parsed before it has a slot. The number of `~` estimates the regex matchers, which are
/// expensive to compile.
const MAX_EAGER_BYTES: usize = 16 << 10;
const MAX_EAGER_TILDES: usize = 8;

/// Largest AST that is kept while a query waits for a slot.
const MAX_QUEUED_AST_BYTES: usize = 1 << 20;

/// All that a query takes to the thread that evaluates it.
#[derive(Clone)]
pub(crate) struct PreparedQuery {
    pub timeout: Option<Duration>,
    /// `None` if it is too large to wait with, and is parsed once the query has a slot.
    ast: Option<Arc<Ast>>,
    parser: Parser,
    engine: Engine,
    cache_lookup: Option<(Arc<ResultsCache>, CacheRequest)>,
    sources: Vec<TenantId>,
    is_partial: bool,
    resolution: Resolution,
    precision: Precision,
    trace: Option<Arc<ReadTrace>>,
    metric_use: Option<Arc<MetricUse>>,
    label_cache: Arc<LabelCache>,
    metrics: Metrics,
    timer: StageTimer,
    now_ms: i64,
}

impl PreparedQuery {
    /// Whether it may be tried on the async worker first. An attempt begins with the barrier, which a stranded node
    /// cannot pass.
    pub(crate) fn is_repeatable(&self) -> bool {
        self.ast.is_some() && self.trace.is_none() && !self.is_partial
    }

    /// Evaluates the query, which has a slot by now.
    pub(crate) fn answer(
        self,
        querier: &Arc<Querier>,
        active: &Arc<ActiveQuery>,
        runtime: &Handle,
    ) -> Result<QueryResult, QueryError> {
        let Self { parser, engine, metrics, timer, precision, now_ms, .. } = self;
        let ast = match self.ast {
            Some(ast) => ast,
            None => parser.parse_charged(active)?,
        };
        charge(&active.budget, ast.heap_bytes())?;
        if let Some(metric_use) = self.metric_use {
            metric_use.record(&active.job.tenant, &reads(&ast), &active.budget.reader, now_ms);
        }
        let source = querier
            .source(active)
            .with_source_tenants(&self.sources)
            .partial(self.is_partial)
            .with_trace(self.trace)
            .with_label_cache(self.label_cache)
            .with_rollups(self.resolution == Resolution::Auto)
            .with_estimates(precision != Precision::Exact);
        let engine = if work_limit::is_attempt() { engine.with_helpers(Helpers::new(0)) } else { engine };
        let parser_options = parser.options;
        let evaluator = QueryEvaluator { engine, parser_options, ast, source, active, runtime, metrics, timer };
        let result = evaluator.answer(parser.times, precision, self.cache_lookup, now_ms)?;
        active.budget.set_held(result.value.bytes() as u64);
        Ok(result)
    }
}

impl Queries {
    /// Clips the steps to the scope, parses the query if that is cheap, and decides whether the results cache applies.
    pub(crate) async fn prepare(
        &self,
        reader: &Reader,
        request: QueryRequest,
        observers: QueryObservers,
        precision: Precision,
    ) -> Result<(QueryJob, PreparedQuery), QueryError> {
        let QueryRequest { tenant, text, lookback_ms, count_samples, resolution, .. } = request;
        let (times, is_all_hidden) = self.visible_times(&tenant, request.times)?;
        let max_bytes = self.options.limits.max_bytes / AST_BUDGET_DIVISOR;
        let parser = Parser { options: self.parse_options(), max_bytes, times };
        let ast = match (is_cheap_to_parse(&text), text.contains('~')) {
            (false, _) => None,
            (true, false) => Some(parser.parse(&text, &|_| true)?),
            (true, true) => {
                let text = text.clone();
                Some(self.parse_in_turn(&tenant, move || parser.parse(&text, &|_| true)).await??)
            }
        };
        let (profiler, trace) = observers.explanation.map(|explained| (explained.profiler, explained.reads)).unzip();
        let caching = CachingOptions {
            lookback: lookback_ms.unwrap_or(self.options.lookback_ms),
            count_samples,
            no_cache: request.no_cache || request.partial || profiler.is_some() || is_all_hidden,
        };
        let engine = self.engine(lookback_ms, count_samples, resolution.hours_span(times)).with_profiler(profiler);
        // A query too large to parse eagerly is unlikely to repeat, so it skips the cache.
        let cache_request =
            ast.as_ref().and_then(|ast| self.cache_request(reader, &tenant, ast, &engine, times, caching));
        let reach = Reach::of_queries(&self.querier.config, &tenant, &request.sources, ast.as_ref().as_slice());
        let query = PreparedQuery {
            timeout: request.timeout,
            ast: ast.filter(|ast| ast.heap_bytes() <= MAX_QUEUED_AST_BYTES).map(Arc::new),
            parser,
            engine,
            cache_lookup: self.results_cache.clone().zip(cache_request),
            sources: request.sources,
            is_partial: request.partial,
            resolution,
            precision,
            trace,
            metric_use: observers.tracks_metrics.then(|| Arc::clone(&self.metric_use)),
            label_cache: Arc::clone(&self.label_cache),
            metrics: self.metrics.clone(),
            timer: StageTimer::new(&self.clock),
            now_ms: self.clock.now_ms(),
        };
        Ok((QueryJob { tenant, kind: QueryKind::of(times), text, times: Some(times), reach }, query))
    }

    /// Drops the steps older than `max_query_lookback` and checks the rest against `max_total_query_length`. If no step
    /// would remain, returns `(times, true)`: the caller must bypass the results cache, which may still hold the steps.
    fn visible_times(&self, tenant: &TenantId, times: Times) -> Result<(Times, bool), QueryError> {
        let Times::Range(grid) = times else { return Ok((times, false)) };
        let limits = self.querier.config.limits_of(tenant);
        let oldest = QueryScope::of(&limits, self.clock.now_ms()).oldest_ms;
        let hidden_steps = (0..grid.len()).take_while(|step| grid.at(*step) < oldest).count();
        if hidden_steps == grid.len() {
            return Ok((times, true));
        }
        let start = grid.at(hidden_steps);
        check_length(&limits, start, grid.end).map_err(EvalError::Storage)?;
        Ok((Times::Range(StepGrid { start, ..grid }), false))
    }

    /// Builds the results cache request; `None` if the cache is disabled or must be bypassed.
    fn cache_request(
        &self,
        reader: &Reader,
        tenant: &TenantId,
        ast: &Ast,
        engine: &Engine,
        times: Times,
        caching: CachingOptions,
    ) -> Option<CacheRequest> {
        self.results_cache.as_ref()?;
        let Times::Range(grid) = times else { return None };
        // The cache is bypassed if the request says so, if it counts samples, or if a step's result may depend on other
        // steps (`Entangled`).
        let reach = match () {
            () if caching.no_cache => Err(BypassReason::Wanted),
            () if caching.count_samples => Err(BypassReason::Counted),
            () if grid.len() < 2 => Err(BypassReason::OneStep),
            () => engine.reach(ast, grid).map_err(BypassReason::Entangled),
        };
        let scope = QueryScope::of(&self.querier.config.limits_of(tenant), self.clock.now_ms());
        // A query that reads further back than `max_query_lookback` changes as time passes, so it bypasses the cache.
        let reads_within_scope =
            |plan: Plan| plan.requests.iter().all(|read| read.sight.range.start >= scope.oldest_ms);
        let is_within_scope = || scope.oldest_ms == i64::MIN || engine.plan(ast, times).is_ok_and(reads_within_scope);
        let reach = reach.and_then(|reach| if is_within_scope() { Ok(reach) } else { Err(BypassReason::Hidden) });
        let reach = reach.inspect_err(|reason| self.metrics.record_cache_bypass(*reason)).ok()?;
        let query = reader.filter.as_ref().map_or_else(|| ast.to_string(), |filter| format!("{ast} # {filter:?}"));
        let (tenant, query) = (tenant.clone(), query.into());
        let key = ResultsKey {
            hours: hours_key(engine, ast, times),
            tenant,
            query,
            alignment: StepAlignment::of(grid),
            lookback: caching.lookback,
            max_series: scope.max_series,
        };
        Some(CacheRequest { key, text: Arc::clone(&ast.text), grid, reach })
    }
}

/// Request options that affect caching.
#[derive(Clone, Copy)]
struct CachingOptions {
    lookback: i64,
    count_samples: bool,
    no_cache: bool,
}

/// Parses a query, and checks that its type fits its times.
#[derive(Clone, Copy)]
struct Parser {
    options: ParseOptions,
    max_bytes: usize,
    times: Times,
}

fn is_cheap_to_parse(text: &str) -> bool {
    text.len() <= MAX_EAGER_BYTES && text.matches('~').count() <= MAX_EAGER_TILDES
}

impl Parser {
    fn parse_charged(self, active: &ActiveQuery) -> Result<Arc<Ast>, QueryError> {
        let parsed = active.budget.with_temporary_charge(|admit| self.parse(&active.job.text, admit));
        Ok(Arc::new(parsed.map_err(EvalError::Bytes)??))
    }

    fn parse(self, text: &str, admit: &dyn Fn(usize) -> bool) -> Result<Ast, QueryError> {
        let ast = parse_within(text, self.options, self.max_bytes, admit)?;
        match (self.times, ast.value_type(ast.root)) {
            (Times::Instant(_), _) | (Times::Range(_), ValueType::Scalar | ValueType::Vector) => Ok(ast),
            (Times::Range(_), other) => Err(QueryError::RangeType(other.documented_name())),
        }
    }
}
