//! Answers a parsed query: from the results cache where it can, and with hourly resolution where it may and must.
//!
//! *Invariants:* queries share cached steps only if they use the same windows for them.
//!
//! *Not here:* which queries are cached (`query::frontend`), estimates (`estimated`), moving steps
//! (`hourly_steps`).

use std::sync::Arc;

use super::estimated::{self, Attempts, Precision, find_borders};
use super::hourly_steps;
use crate::error::QueryError;
use crate::frontend::QueryEvaluator;
use crate::results_cache::extent::StepAlignment;
use crate::results_cache::{CacheRequest, ResultsCache, ResultsKey};
use metrolith_catalog::store::fetch_stats::with_fetch_stats;
use metrolith_env::work::WaitFor;
use metrolith_model::TimeRange;
use metrolith_model::error::Error;
use metrolith_promql::ast::Ast;
use metrolith_promql::exec::error::Error as EvalError;
use metrolith_promql::exec::result::QueryResult;
use metrolith_promql::exec::{Engine, Times};
use metrolith_promql::plan::Plan;
use metrolith_promql::plan::estimated::Borders;
use metrolith_promql::source::SelectRequest;

/// The cache, and the request for the query as it was asked.
pub(crate) type CacheLookup = (Arc<ResultsCache>, CacheRequest);

struct CachedQuery<'a> {
    evaluator: QueryEvaluator<'a>,
    times: Times,
    cache: Option<CacheLookup>,
    /// The bytes charged before the first attempt.
    held: u64,
    now_ms: i64,
}

impl QueryEvaluator<'_> {
    pub(crate) fn answer(
        self,
        requested: Times,
        precision: Precision,
        cache: Option<CacheLookup>,
        now_ms: i64,
    ) -> Result<QueryResult, QueryError> {
        let (engine, ast, held) = (self.engine.clone(), Arc::clone(&self.ast), self.active.budget.held());
        let times = if precision == Precision::Estimated { self.times_for(requested) } else { requested };
        let mut query = CachedQuery { evaluator: self, times, cache, held, now_ms };
        let (mut result, until) = estimated::evaluate(&mut query, (&engine, &ast, times), precision)?;
        if times != requested {
            hourly_steps::restore(&mut result, requested.grid().start - times.grid().start);
            result.annotations.storage_warning(estimated::warning(requested.grid().end, hourly_steps::REASON));
        } else if let Some(until) = until {
            query.evaluator.active.estimated_until.get_or_init(|| until);
            result.annotations.storage_warning(estimated::expiry_warning(until));
        }
        Ok(result)
    }

    /// Applies `limits.align_long_queries`, or records that it would help.
    fn times_for(&self, requested: Times) -> Times {
        let Some(aligned) = hourly_steps::aligned(&self.engine, &self.ast, requested) else { return requested };
        let limits = || self.source.tenants().iter().map(|tenant| self.source.querier.config.limits_of(tenant));
        if !limits().any(|limits| limits.rollups) {
            return requested;
        }
        if limits().all(|limits| limits.align_long_queries) {
            return Times::Range(aligned);
        }
        self.active.hint.get_or_init(|| hourly_steps::HINT);
        requested
    }
}

impl CachedQuery<'_> {
    /// Whether the query reads other servers, whose deletes and late samples the cache would not notice.
    fn asks_servers(&self, engine: &Engine) -> bool {
        let evaluator = &self.evaluator;
        let reaches = || engine.plan(&evaluator.ast, self.times).is_ok_and(|plan| evaluator.reaches_secondaries(&plan));
        evaluator.remote_tenants().next().is_some() || (evaluator.has_secondaries() && reaches())
    }

    /// Adapts the request to moved steps and to estimates. `None` bypasses the cache.
    fn moved_request(&self, asked: &CacheRequest, engine: &Engine) -> Option<CacheRequest> {
        let (grid, ast) = (self.times.grid(), &self.evaluator.ast);
        // Both read earlier samples, and so may reach beyond `max_query_lookback`.
        let is_visible =
            |range: TimeRange| range.is_empty() || self.evaluator.active.budget.visible(range) == Some(range);
        engine.plan(ast, self.times).ok().filter(|plan| plan.requests.iter().all(|r| is_visible(r.sight.range)))?;
        let query = match engine.borders() {
            Some(borders) => format!("{} # {borders:?}", asked.key.query).into(),
            None => asked.key.query.clone(),
        };
        let (alignment, hours) = (StepAlignment::of(grid), hours_key(engine, ast, self.times));
        let key = ResultsKey { query, alignment, hours, ..asked.key.clone() };
        Some(CacheRequest { key, text: Arc::clone(&asked.text), grid, reach: engine.reach(ast, grid).ok()? })
    }
}

impl Attempts for CachedQuery<'_> {
    fn evaluate(&mut self, engine: &Engine) -> Result<QueryResult, QueryError> {
        let active = self.evaluator.active;
        active.budget.set_held(self.held);
        self.evaluator.engine = engine.clone();
        let Some((cache, asked)) = self.cache.as_ref().filter(|_| !self.asks_servers(engine)) else {
            return self.evaluator.run(self.times);
        };
        let moved =
            (engine.borders().is_some() || asked.grid != self.times.grid()).then(|| self.moved_request(asked, engine));
        let evaluator = &mut self.evaluator;
        let Some(request) = moved.as_ref().map_or(Some(asked), Option::as_ref) else {
            return evaluator.run(self.times);
        };
        let settled = evaluator.source.querier.settled(&active.job.tenant, &active.budget, self.now_ms);
        let settled = with_fetch_stats(Arc::clone(&active.fetched), evaluator.source.unless_cancelled(settled));
        let settled = evaluator.runtime.wait_for(settled).map_err(EvalError::Storage)?;
        cache.get_or_evaluate(request, settled, active, &mut |grid| evaluator.run(Times::Range(grid)))
    }

    fn borders(&self, requests: &[SelectRequest]) -> Result<Borders, Error> {
        let QueryEvaluator { source, active, runtime, .. } = &self.evaluator;
        let borders = source.unless_cancelled(find_borders(requests, |request| Box::pin(source.border(request))));
        runtime.wait_for(with_fetch_stats(Arc::clone(&active.fetched), borders))
    }
}

/// Computes [`ResultsKey::hours`].
pub(crate) fn hours_key(engine: &Engine, ast: &Ast, times: Times) -> Option<usize> {
    let count = |plan: Plan| engine.hours_requests(&plan).iter().flatten().filter(|r| r.is_preferred).count();
    engine.options().hours_span.map(|_| engine.plan(ast, times).map_or(0, count))
}
