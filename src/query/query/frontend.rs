//! Entry point for PromQL queries: parse, plan, fetch and evaluate within time and memory limits.
//!
//! *Terms:*
//! - *permit*: the right to run one of the `max_concurrency` concurrent jobs.
//! - *scope*: the time range and series count that the tenant's limits allow.
//! - *hours*: the hourly summaries in rollups.
//! - *reach*: how far after a step's timestamp its newest input sample can lie.
//!
//! *Flow:*
//! 1. Clip the steps to the scope, and parse the query if it is small.
//! 2. Wait for a permit and move to a blocking thread; a large query is parsed there.
//! 3. Take settled steps from the results cache; plan, fetch and evaluate the rest.
//! 4. Shrink the memory charge to the size of the result.
//!
//! *Invariants:* invalid PromQL is rejected without waiting for a permit, unless parsing it is itself expensive.
//! Evaluation runs on a blocking thread, so it does not hold up the async workers that serve writes; `jobs::small` has
//! the exception. The AST and plan are charged to the budget.
//!
//! *Not here:* permits, timeouts and accounting (`query::jobs::job`), HTTP (`api::http::query`), reading samples
//! (`storage::source`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::runtime::Handle;

use super::cache::label_cache::LabelCache;
pub use super::error::QueryError;
use super::evaluation::answer::hours_key;
use super::evaluation::estimated::Precision;
use super::evaluation::observers::QueryObservers;
use super::evaluation::resolution::Resolution;
use super::evaluation::stage_timer::StageTimer;
use super::jobs::active::{ActiveQueries, ActiveQuery, JobOutput, QueryJob, QueryKind};
use super::jobs::budget::{NodeBudget, QueryBudget, QueryScope};
use super::jobs::permits::Permits;
use super::jobs::small::SmallJobs;
use super::metrics::{BypassReason, Metrics};
use super::querier::Querier;
use super::reader::Reader;
use super::results_cache::extent::StepAlignment;
use super::results_cache::{CacheRequest, ResultsCache, ResultsKey};
use super::stats::metric_use::MetricUse;
use super::stats::reads::reads;
use super::stats::slow::SlowLog;
use super::stats::top::TopQueries;
use super::storage::source::TenantSource;
use crate::config::{self, Feature, Features};
use crate::env::Clock;
use crate::error::{Error, Kind};
use crate::model::time::format_duration_ms;
use crate::model::work_limit;
use crate::model::{StepGrid, TenantId};
use crate::promql::ast::{Ast, Node};
use crate::promql::exec::control::Limits;
use crate::promql::exec::error::Error as EvalError;
use crate::promql::exec::helpers::Helpers;
use crate::promql::exec::result::QueryResult;
use crate::promql::exec::{Engine, EngineOptions, Times};
use crate::promql::plan::{Plan, PlanNode};
use crate::promql::value_type::ValueType;
use crate::promql::{ParseOptions, parse_within};

/// The maximum bytes and the maximum number of `~` characters of a query that is parsed before it has a permit. The
/// number of `~` estimates the regex matchers, which are expensive to compile.
const EAGER_PARSE_LIMITS: (usize, usize) = (16 << 10, 8);

/// Largest AST that is kept while a query waits for a permit.
const MAX_QUEUED_AST_BYTES: usize = 1 << 20;

/// Parsing may use `query.max_bytes` divided by this.
pub(super) const AST_BUDGET_DIVISOR: usize = 2;

/// Worst-case planning memory per AST node: a copy of it, plus a plan node in a `Vec` that may be reallocating.
pub(super) const PLAN_BYTES_PER_NODE: usize = size_of::<Node>() + 3 * size_of::<PlanNode>();

#[derive(Debug, Clone, Copy)]
pub struct QueryOptions {
    pub timeout: Duration,
    /// How far back an instant selector looks, milliseconds.
    pub lookback_ms: i64,
    /// Maximum number of running queries.
    pub concurrency: usize,
    /// Maximum number of queued queries.
    pub queue: usize,
    /// Maximum threads that evaluate one query: its own, plus helpers from a pool that all queries share.
    pub threads: usize,
    /// Per-query sample and memory limits.
    pub limits: Limits,
    /// Enabled PromQL features.
    pub features: Features,
    /// Capacity of the results cache; 0 disables it.
    pub results_cache_bytes: usize,
}

#[derive(Debug, Clone)]
pub struct QueryRequest {
    pub tenant: TenantId,
    /// Tenants to read instead of `tenant`, if not empty.
    pub sources: Vec<TenantId>,
    pub text: String,
    pub times: Times,
    /// Shortens the node's query timeout.
    pub timeout: Option<Duration>,
    /// Overrides the node's lookback.
    pub lookback_ms: Option<i64>,
    /// Count samples per step.
    pub count_samples: bool,
    /// Neither read nor fill the results cache.
    pub no_cache: bool,
    /// Skip unavailable data with a warning instead of failing.
    pub partial: bool,
    pub resolution: Resolution,
}

impl QueryRequest {
    /// Builds the request for a rule: no partial response and no results cache.
    pub fn of_rule(tenant: TenantId, sources: Vec<TenantId>, text: String, times: Times) -> Self {
        let (timeout, lookback_ms, count_samples) = (None, None, false);
        Self {
            tenant,
            sources,
            text,
            times,
            timeout,
            lookback_ms,
            count_samples,
            no_cache: true,
            partial: false,
            resolution: Resolution::Auto,
        }
    }
}

/// A query's result and cost. Its memory stays charged until this is dropped.
#[derive(Debug)]
pub struct QueryOutput {
    pub result: QueryResult,
    /// Holds the cost, and the query text that annotation positions refer to.
    pub active: Arc<ActiveQuery>,
}

/// Maps feature flags to parser options.
pub fn parse_options(features: Features) -> ParseOptions {
    ParseOptions {
        experimental_functions: features.has(Feature::ExperimentalFunctions),
        extended_range_selectors: features.has(Feature::ExtendedRangeSelectors),
        fill_modifiers: features.has(Feature::FillModifiers),
        long_patterns: false,
    }
}

/// Runs all queries and look-ups of a node.
#[derive(metrolith_macros::SendSync)]
pub struct Queries {
    pub querier: Arc<Querier>,
    pub(super) options: QueryOptions,
    pub(super) permits: Permits,
    /// Separate permits for fragments of other nodes' queries.
    pub(super) fragment_permits: Permits,
    /// For the jobs that may wait for other servers.
    pub(super) server_permits: Permits,
    pub(super) node_budget: Arc<NodeBudget>,
    pub(super) helpers: Arc<Helpers>,
    pub(super) small: Arc<SmallJobs>,
    pub(super) active: Arc<ActiveQueries>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) metrics: Metrics,
    pub(super) slow: SlowLog,
    #[doc(hidden)]
    pub top: Arc<TopQueries>,
    results_cache: Option<Arc<ResultsCache>>,
    pub(super) label_cache: Arc<LabelCache>,
    #[doc(hidden)]
    pub metric_use: Arc<MetricUse>,
    pub(super) is_shutting_down: AtomicBool,
}

/// How long shutdown waits for cancelled queries, and how often it polls.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Queries {
    /// Cancels all queries and waits for their threads, which would panic if they outlived the runtime.
    pub async fn shut_down(&self) {
        self.is_shutting_down.store(true, Ordering::SeqCst);
        let deadline = self.clock.monotonic() + SHUTDOWN_TIMEOUT;
        loop {
            let running = self.active.list(None);
            running.iter().for_each(|query| query.cancel());
            if running.is_empty() || self.clock.monotonic() >= deadline {
                return;
            }
            drop(running);
            tokio::time::sleep(SHUTDOWN_POLL_INTERVAL).await;
        }
    }

    /// `node_budget` limits the total memory of all queries and of any other user of that budget.
    pub fn new(
        querier: Arc<Querier>,
        node_budget: Arc<NodeBudget>,
        options: QueryOptions,
        clock: Arc<dyn Clock>,
        metrics: Metrics,
    ) -> Self {
        // The fragment queue is unbounded: the requesting nodes already limit their own concurrency.
        let [permits, fragment_permits, server_permits] =
            [options.queue, usize::MAX, options.queue].map(|queue| Permits::new(options.concurrency, queue));
        let helpers = Helpers::new(options.threads.saturating_sub(1));
        querier.blocks.helpers.get_or_init(|| Arc::clone(&helpers));
        let active = ActiveQueries::new(clock.now_ms());
        let slow = SlowLog { config: querier.config.clone() };
        let capacity = options.results_cache_bytes;
        let results_cache = (capacity > 0).then(|| Arc::new(ResultsCache::new(capacity, metrics.clone())));
        Self {
            metric_use: Arc::new(MetricUse::new(clock.now_ms())),
            querier,
            options,
            permits,
            fragment_permits,
            server_permits,
            node_budget,
            helpers,
            active,
            clock,
            metrics,
            slow,
            top: Arc::default(),
            small: Arc::default(),
            results_cache,
            label_cache: Arc::default(),
            is_shutting_down: AtomicBool::new(false),
        }
    }

    pub fn active(&self) -> &ActiveQueries {
        &self.active
    }

    pub fn options(&self) -> &QueryOptions {
        &self.options
    }

    pub fn now_ms(&self) -> i64 {
        self.clock.now_ms()
    }

    /// Current time on the clock of [`ActiveQuery::since`].
    pub fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }

    pub fn parse_options(&self) -> ParseOptions {
        parse_options(self.options.features)
    }

    /// Runs an instant or range query for an unrestricted reader, with exactly the windows that it asks for.
    pub async fn run(&self, request: QueryRequest) -> Result<QueryOutput, QueryError> {
        self.run_observed(&Reader::UNRESTRICTED, request, QueryObservers::default(), Precision::Exact).await
    }

    /// Like [`Queries::run`], but estimates expired samples from their rollups.
    #[doc(hidden)]
    pub async fn run_rule(&self, reader: &Reader, request: QueryRequest) -> Result<QueryOutput, QueryError> {
        self.run_observed(reader, request, QueryObservers::default(), Precision::EstimatedInPlace).await
    }

    /// Like [`Queries::run`], with measurements and a choice of precision.
    #[metrolith_macros::boxed]
    #[doc(hidden)]
    pub async fn run_observed(
        &self,
        reader: &Reader,
        request: QueryRequest,
        observers: QueryObservers,
        precision: Precision,
    ) -> Result<QueryOutput, QueryError> {
        let (profiler, trace) =
            observers.explanation.map(|explanation| (explanation.profiler, explanation.reads)).unzip();
        let metric_use = observers.tracks_metrics.then(|| Arc::clone(&self.metric_use));
        let QueryRequest { tenant, sources, text, times, timeout, lookback_ms, count_samples, partial, .. } = request;
        let (no_cache, resolution) = (request.no_cache || profiler.is_some(), request.resolution);
        let kind = if matches!(times, Times::Instant(_)) { QueryKind::Instant } else { QueryKind::Range };
        let (times, all_steps_hidden) =
            self.visible_times(&tenant, times).inspect_err(|_| self.metrics.record_rejected(kind))?;
        let (options, max_ast_bytes) = (self.parse_options(), self.options.limits.max_bytes / AST_BUDGET_DIVISOR);
        let parse_eagerly = text.len() <= EAGER_PARSE_LIMITS.0 && text.matches('~').count() <= EAGER_PARSE_LIMITS.1;
        let ast = parse_eagerly.then(|| {
            parse_and_check(&text, times, options, max_ast_bytes, &|_| true)
                .inspect_err(|_| self.metrics.record_rejected(kind))
        });
        let ast = ast.transpose()?;
        let lookback = lookback_ms.unwrap_or(self.options.lookback_ms);
        let engine = self.engine(lookback_ms, count_samples, resolution.hours_span(times)).with_profiler(profiler);
        let caching = CachingOptions { lookback, count_samples, no_cache: no_cache || partial || all_steps_hidden };
        // A query too large to parse eagerly is unlikely to repeat, so it skips the cache.
        let cache_request =
            ast.as_ref().and_then(|ast| self.cache_request(reader, &tenant, ast, &engine, times, caching));
        let cache_lookup = self.results_cache.clone().zip(cache_request);
        // Queued queries must hold little memory: drop a large AST and parse it again later.
        let ast = ast.filter(|ast| ast.heap_bytes() <= MAX_QUEUED_AST_BYTES).map(Arc::new);
        // An attempt begins with the barrier, which a stranded node cannot pass.
        let is_repeatable = ast.is_some() && trace.is_none() && !partial;
        let job = QueryJob { tenant, kind, text, times: Some(times) };
        let timer = StageTimer::new(&self.clock);
        let (metrics, now, label_cache) = (self.metrics.clone(), self.clock.now_ms(), Arc::clone(&self.label_cache));
        let work = move |querier: &Arc<Querier>, active: &Arc<ActiveQuery>, runtime: &Handle| {
            let budget = &active.budget;
            let ast = match ast {
                Some(ast) => ast,
                None => {
                    let parsed = budget.with_temporary_charge(|admit| {
                        parse_and_check(&active.job.text, times, options, max_ast_bytes, admit)
                    });
                    Arc::new(parsed.map_err(EvalError::Bytes)??)
                }
            };
            charge(budget, ast.heap_bytes())?;
            metric_use.inspect(|all| all.record(&active.job.tenant, &reads(&ast), &budget.reader, now));
            let source = querier.source(active).with_source_tenants(&sources).partial(partial).with_trace(trace);
            let source = source.with_label_cache(label_cache).with_rollups(resolution == Resolution::Auto);
            let source = source.with_estimates(precision != Precision::Exact);
            let engine = if work_limit::is_attempt() { engine.with_helpers(Helpers::new(0)) } else { engine };
            let evaluator =
                QueryEvaluator { engine, parser_options: options, ast, source, active, runtime, metrics, timer };
            let result = evaluator.answer(times, precision, cache_lookup, now)?;
            budget.set_held(result.value.bytes() as u64);
            Ok::<_, QueryError>(result)
        };
        let output = match is_repeatable {
            true => self.repeatable_job(reader, (job, ""), timeout, work).await,
            false => self.job(reader, job, timeout, work).await,
        };
        output.map(|JobOutput { value: result, active }| QueryOutput { result, active })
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

    /// Builds an engine with a request's options. `hours_span` is the time from the first to the last step; `None`
    /// forbids hourly summaries.
    pub(super) fn engine(&self, lookback_ms: Option<i64>, count_samples: bool, hours_span: Option<i64>) -> Engine {
        let is_enabled = |feature| self.options.features.has(feature);
        Engine::new(EngineOptions {
            lookback: lookback_ms.unwrap_or(self.options.lookback_ms),
            limits: self.options.limits,
            delayed_name_removal: is_enabled(Feature::DelayedNameRemoval),
            use_start_timestamps: is_enabled(Feature::UseStartTimestamps),
            type_and_unit_labels: is_enabled(Feature::TypeAndUnitLabels),
            count_samples,
            hours_span,
            ..EngineOptions::default()
        })
        .with_helpers(Arc::clone(&self.helpers))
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

/// Evaluates a query, or several sub-ranges of it in sequence.
pub(super) struct QueryEvaluator<'a> {
    pub(super) engine: Engine,
    pub(super) parser_options: ParseOptions,
    pub(super) ast: Arc<Ast>,
    pub(super) source: TenantSource,
    pub(super) active: &'a ActiveQuery,
    pub(super) runtime: &'a Handle,
    pub(super) metrics: Metrics,
    pub(super) timer: StageTimer,
}

/// Fails if the range exceeds `max_total_query_length`.
pub fn check_length(limits: &config::Limits, start: i64, end: i64) -> Result<(), Error> {
    let (length, max_length) = (end.saturating_sub(start), limits.max_total_query_length.as_millis() as i64);
    if max_length == 0 || length <= max_length {
        return Ok(());
    }
    let (length, max_length) = (format_duration_ms(length), format_duration_ms(max_length));
    Err(Error::new(Kind::Limited, format!("query spans {length}, limits.max_total_query_length is {max_length}")))
}

fn parse_and_check(
    text: &str,
    times: Times,
    options: ParseOptions,
    max_bytes: usize,
    admit: &dyn Fn(usize) -> bool,
) -> Result<Ast, QueryError> {
    let ast = parse_within(text, options, max_bytes, admit)?;
    check_type(&ast, times)?;
    Ok(ast)
}

pub(super) fn charge(budget: &QueryBudget, bytes: usize) -> Result<(), QueryError> {
    budget.charge(bytes as u64).map_err(|e| EvalError::Bytes(e).into())
}

/// Runs `work` with `bytes` charged for its duration.
pub(super) fn with_charge<T>(
    budget: &QueryBudget,
    bytes: usize,
    work: impl FnOnce() -> Result<T, QueryError>,
) -> Result<T, QueryError> {
    charge(budget, bytes)?;
    let outcome = work();
    budget.release(bytes as u64);
    outcome
}

fn check_type(ast: &Ast, times: Times) -> Result<(), QueryError> {
    let value_type = ast.value_type(ast.root);
    match (times, value_type) {
        (Times::Instant(_), _) | (Times::Range(_), ValueType::Scalar | ValueType::Vector) => Ok(()),
        (Times::Range(_), other) => Err(QueryError::RangeType(other.documented_name())),
    }
}

#[doc(hidden)]
pub use crate::query::compat::in_frontend::*;
