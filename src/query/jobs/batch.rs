//! Batches of instant queries, evaluated in sequence under one slot. They share a thread and one read index per
//! shard, and identical selections are read once.
//!
//! *Invariants:* a query yields the same value, PromQL error or bucket failure as it would alone. After any other
//! failure, such as a timeout, the query has no result and must be retried alone: the rest of the batch may have used up
//! its time or memory. All memory stays charged until the last query finishes. A query that needs expired samples
//! runs alone too, where they are estimated. So does one that may lack a server.
//!
//! *Not here:* which queries are batched (`alerting::ruler::evaluation`).

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;

use super::active::{ActiveQuery, JobOutcome, QueryJob, QueryKind, Reach};
use super::job::{JobContent, Work};
use crate::error::QueryError;
use crate::evaluation::stage_timer::StageTimer;
use crate::frontend::{Queries, QueryEvaluator};
use crate::querier::Querier;
use crate::reader::Reader;
use crate::rule::RuleQuery;
use crate::stats::top::{Reads, Run};
use crate::storage::rollups::EXPIRED_WARNING;
use metrolith_model::{TenantId, turns};
use metrolith_promql::ast::Ast;
use metrolith_promql::exec::Times;
use metrolith_promql::exec::error::Error as EvalError;
use metrolith_promql::exec::result::QueryValue;

/// Instant queries with the same evaluation time.
#[derive(Debug, Clone)]
pub struct QueryBatch {
    pub tenant: TenantId,
    /// Tenants to read instead of `tenant`, if not empty.
    pub sources: Vec<TenantId>,
    /// Evaluation time in milliseconds.
    pub at: i64,
    pub queries: Vec<Arc<Ast>>,
}

/// A query's value or error message, and its duration.
pub type TimedResult = (Result<QueryValue, String>, Duration);

/// Returns the result of a batched query, or `None` if running it alone might give a different one.
pub fn definitive_result(result: Result<QueryValue, QueryError>) -> Option<Result<QueryValue, String>> {
    let is_outside = RuleQuery::current().is_some_and(|rule| rule.take_outside_failure());
    match result {
        Ok(value) => Some(Ok(value)),
        Err(e @ QueryError::Eval(EvalError::Query(_) | EvalError::Duration(_))) => Some(Err(e.to_string())),
        Err(e) => is_outside.then(|| Err(e.to_string())),
    }
}

impl Queries {
    /// Evaluates the queries in order. `None` marks a query that must be retried alone.
    #[metrolith_macros::boxed]
    pub async fn run_batch(&self, batch: QueryBatch) -> Vec<Option<TimedResult>> {
        let QueryBatch { tenant, sources, at, queries } = batch;
        let (count, times) = (queries.len(), Times::Instant(at));
        let text = queries.iter().map(|query| &*query.text).collect::<Vec<_>>().join("\n");
        let asts = Vec::from_iter(queries.iter().map(|query| &**query));
        let reach = Reach::of_queries(&self.querier.config, &tenant, &sources, &asts);
        // Default lookback, no sample counts, and a span of 0 ms from the first step to the last.
        let (engine, parser_options, metrics) =
            (self.engine(None, false, Some(0)), self.parse_options(), self.metrics.clone());
        let (clock, top, label_cache) = (Arc::clone(&self.clock), Arc::clone(&self.top), Arc::clone(&self.label_cache));
        let work = move |querier: &Arc<Querier>, active: &Arc<ActiveQuery>, runtime: &Handle| {
            let Some(first) = queries.first().cloned() else { return Ok::<_, QueryError>(Vec::new()) };
            let source = querier.source(active).with_source_tenants(&sources).with_label_cache(label_cache);
            let (source, timer) = (source.with_selection_cache().with_rollups(true), StageTimer::new(&clock));
            let mut evaluator =
                QueryEvaluator { engine, parser_options, ast: first, source, active, runtime, metrics, timer };
            let outcome = |query: &Arc<Ast>| {
                let (started, reads_before) = (clock.monotonic(), Reads::of(active));
                evaluator.ast = Arc::clone(query);
                // A query without a definitive result is recorded when it runs alone.
                let result = evaluator.run(times);
                let is_expired = result.as_ref().is_ok_and(|result| result.annotations.has_warning(EXPIRED_WARNING));
                if is_expired || !active.budget.missing_servers().is_empty() {
                    return None;
                }
                let result = definitive_result(result.map(|result| result.value))?;
                let elapsed = clock.monotonic().saturating_sub(started);
                let outcome = result.as_ref().map_or_else(|e| JobOutcome::Failed(e), |_| JobOutcome::Succeeded);
                // The job is charged at checkpoints, and a small query passes none.
                turns::checkpoint();
                top.record(active, Run { text: &query.text, elapsed, outcome, reads_before }, clock.now_ms());
                Some((result, elapsed))
            };
            Ok(queries.iter().map(outcome).collect())
        };
        let job = QueryJob { tenant, kind: QueryKind::Instant, text, times: Some(times), reach };
        match self.run_job(&Reader::UNRESTRICTED, job, JobContent::Batch, None, Work::once(work)).await {
            Ok(output) => output.value,
            Err(e) => {
                tracing::debug!(error = %e, "query batch failed, running its queries individually");
                vec![None; count]
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_of_the_query_itself_are_definitive() {
        let definitive_result = |e| definitive_result(Err(QueryError::Eval(e)));
        assert_eq!(definitive_result(EvalError::query("many-to-many")), Some(Err("many-to-many".to_owned())));
        assert_eq!(definitive_result(EvalError::TimedOut), None);
        assert_eq!(definitive_result(EvalError::TooManySamples), None);
    }
}
