//! Entry point for PromQL queries: parse, plan, fetch and evaluate within time and memory limits.
//!
//! *Terms:*
//! - *slot*: the right to run a job (`jobs::slots`).
//!
//! *Flow:*
//! 1. Prepare the query (`evaluation::prepared`).
//! 2. Wait for a slot, and move to a blocking thread (`jobs::job`).
//! 3. Take settled steps from the results cache; plan, fetch and evaluate the rest (`evaluation::answer`).
//!
//! *Invariants:* invalid PromQL is rejected without waiting for a slot, unless parsing it is itself expensive.
//! Evaluation runs on a blocking thread, so it does not hold up the async workers that serve writes; `jobs::small` has
//! the exception. The AST and plan are charged to the budget.
//!
//! *Not here:* slots, timeouts and accounting (`query::jobs::job`), HTTP (`api::http::query`), reading samples
//! (`storage::source`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::runtime::Handle;

use crate::cache::label_cache::LabelCache;
pub use crate::error::QueryError;
use crate::evaluation::estimated::Precision;
use crate::evaluation::observers::QueryObservers;
use crate::evaluation::resolution::Resolution;
use crate::evaluation::stage_timer::StageTimer;
use crate::jobs::active::{ActiveQueries, ActiveQuery, JobOutput, QueryKind};
use crate::jobs::budget::QueryBudget;
use crate::jobs::scheduler::Scheduler;
use crate::jobs::slots::Slots;
use crate::jobs::small::SmallJobs;
use crate::metrics::Metrics;
use crate::querier::Querier;
use crate::reader::Reader;
use crate::results_cache::ResultsCache;
use crate::stats::daily_load::DailyLoad;
use crate::stats::metric_use::MetricUse;
use crate::stats::slow::SlowLog;
use crate::stats::top::TopQueries;
use crate::storage::source::TenantSource;
use metrolith_config::{Feature, Features};
use metrolith_env::Clock;
use metrolith_model::TenantId;
use metrolith_model::error::{Error, Kind};
use metrolith_model::time::format_duration_ms;
use metrolith_promql::ParseOptions;
use metrolith_promql::ast::{Ast, Node};
use metrolith_promql::exec::control::Limits;
use metrolith_promql::exec::error::Error as EvalError;
use metrolith_promql::exec::helpers::Helpers;
use metrolith_promql::exec::result::QueryResult;
use metrolith_promql::exec::{Engine, EngineOptions, Times};
use metrolith_promql::plan::PlanNode;

/// Parsing may use `query.max_bytes` divided by this.
pub(crate) const AST_BUDGET_DIVISOR: usize = 2;

/// Worst-case planning memory per AST node: a copy of it, plus a plan node in a `Vec` that may be reallocating.
pub(crate) const PLAN_BYTES_PER_NODE: usize = size_of::<Node>() + 3 * size_of::<PlanNode>();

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
    pub(crate) options: QueryOptions,
    pub(crate) slots: Slots,
    /// Separate slots for fragments of other nodes' queries.
    pub(crate) fragment_slots: Slots,
    pub(crate) scheduler: Arc<Scheduler>,
    pub(crate) helpers: Arc<Helpers>,
    pub(crate) small: Arc<SmallJobs>,
    pub(crate) active: Arc<ActiveQueries>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) metrics: Metrics,
    pub(crate) slow: SlowLog,
    pub top: Arc<TopQueries>,
    pub(crate) results_cache: Option<Arc<ResultsCache>>,
    pub(crate) label_cache: Arc<LabelCache>,
    pub metric_use: Arc<MetricUse>,
    pub daily_load: Arc<DailyLoad>,
    pub(crate) is_shutting_down: AtomicBool,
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

    pub fn new(querier: Arc<Querier>, scheduler: Arc<Scheduler>, options: QueryOptions, metrics: Metrics) -> Self {
        let clock = Arc::clone(&scheduler.clock);
        // The fragment queue is unbounded: the requesting nodes already limit their own concurrency.
        let [slots, fragment_slots] = [options.queue, usize::MAX].map(|queue| Slots::new(options.concurrency, queue));
        let helpers = Helpers::new(options.threads.saturating_sub(1));
        querier.blocks.helpers.get_or_init(|| Arc::clone(&helpers));
        let active = ActiveQueries::new(clock.now_ms());
        let slow = SlowLog { config: querier.config.clone() };
        let capacity = options.results_cache_bytes;
        let results_cache = (capacity > 0).then(|| Arc::new(ResultsCache::new(capacity, metrics.clone())));
        let daily_load =
            DailyLoad::new(querier.config.node_name.clone(), Arc::clone(&scheduler.meters), clock.now_ms());
        Self {
            metric_use: Arc::new(MetricUse::new(clock.now_ms())),
            daily_load: Arc::new(daily_load),
            top: Arc::new(TopQueries::new(clock.now_ms())),
            querier,
            options,
            slots,
            fragment_slots,
            scheduler,
            helpers,
            active,
            clock,
            metrics,
            slow,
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

    /// Runs the query of a rule, which estimates expired samples from their rollups.
    pub async fn run_rule(&self, reader: &Reader, request: QueryRequest) -> Result<QueryOutput, QueryError> {
        self.run(reader, request, QueryObservers::default(), Precision::EstimatedInPlace).await
    }

    /// Runs an instant or range query.
    #[metrolith_macros::boxed]
    pub async fn run(
        &self,
        reader: &Reader,
        request: QueryRequest,
        observers: QueryObservers,
        precision: Precision,
    ) -> Result<QueryOutput, QueryError> {
        let kind = QueryKind::of(request.times);
        let tenant = request.tenant.clone();
        let prepared = self.prepare(reader, request, observers, precision).await;
        let (job, query) = prepared.inspect_err(|_| self.metrics.record_rejected(kind, &self.claim(&tenant)))?;
        let timeout = query.timeout;
        let is_repeatable = query.is_repeatable();
        let work = move |querier: &Arc<Querier>, active: &Arc<ActiveQuery>, runtime: &Handle| {
            query.answer(querier, active, runtime)
        };
        let JobOutput { value: result, active } = match is_repeatable {
            true => self.repeatable_job(reader, (job, ""), timeout, work).await?,
            false => self.job(reader, job, timeout, work).await?,
        };
        Ok(QueryOutput { result, active })
    }

    /// Builds an engine with a request's options. `hours_span` is the time from the first to the last step; `None`
    /// forbids hourly summaries.
    pub(crate) fn engine(&self, lookback_ms: Option<i64>, count_samples: bool, hours_span: Option<i64>) -> Engine {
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
}

/// Evaluates a query, or several sub-ranges of it in sequence.
pub(crate) struct QueryEvaluator<'a> {
    pub(crate) engine: Engine,
    pub(crate) parser_options: ParseOptions,
    pub(crate) ast: Arc<Ast>,
    pub(crate) source: TenantSource,
    pub(crate) active: &'a ActiveQuery,
    pub(crate) runtime: &'a Handle,
    pub(crate) metrics: Metrics,
    pub(crate) timer: StageTimer,
}

/// Fails if the range exceeds `max_total_query_length`.
pub fn check_length(limits: &metrolith_config::Limits, start: i64, end: i64) -> Result<(), Error> {
    let (length, max_length) = (end.saturating_sub(start), limits.max_total_query_length.as_millis() as i64);
    if max_length == 0 || length <= max_length {
        return Ok(());
    }
    let (length, max_length) = (format_duration_ms(length), format_duration_ms(max_length));
    Err(Error::new(Kind::Limited, format!("query spans {length}, limits.max_total_query_length is {max_length}")))
}

pub(crate) fn charge(budget: &QueryBudget, bytes: usize) -> Result<(), QueryError> {
    budget.charge(bytes as u64).map_err(|e| EvalError::Bytes(e).into())
}

/// Runs `work` with `bytes` charged for its duration.
pub(crate) fn with_charge<T>(
    budget: &QueryBudget,
    bytes: usize,
    work: impl FnOnce() -> Result<T, QueryError>,
) -> Result<T, QueryError> {
    charge(budget, bytes)?;
    let outcome = work();
    budget.release(bytes as u64);
    outcome
}
