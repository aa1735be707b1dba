//! Runs the queries of a rule group, and tells a rule's own failure from a passing one of the cluster.
//!
//! *Invariants:* an unavailable bucket or server concerns only the query that needs it. An unavailable shard
//! affects all rules and is usually back after an election, so it is reported as transient.
//!
//! *Not here:* what becomes of the results (`evaluation`), the slots and memory of rules (`query::rule`).

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;

use crate::replicated::definition::Definition;
use metrolith_model::error::{Error, HasKind, Kind};
use metrolith_model::{Labels, TenantId, TimeRange};
use metrolith_promql::ast::Ast;
use metrolith_promql::exec::Times;
use metrolith_promql::exec::column::Sample;
use metrolith_promql::exec::error::Error as EvalError;
use metrolith_promql::exec::result::QueryValue;
use metrolith_query::jobs::batch::TimedResult;
use metrolith_query::jobs::budget::QueryBudget;
use metrolith_query::reader::Reader;
use metrolith_query::rule::{RuleQuery, with_rule};
use metrolith_query::servers::MissingServer;
use metrolith_query::{Origin, Queries, QueryBatch, QueryError, QueryRequest, with_origin};
use metrolith_rules::gap::Timeline;
use metrolith_rules::result::{RuleSample, rule_samples};

/// The caller of rules' queries in the lists of queries.
const CALLER: &str = "ruler";

/// A rule waits for a silent bucket for half of its interval, within these bounds.
const MIN_BUCKET_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_BUCKET_TIMEOUT: Duration = Duration::from_secs(4);

/// The result of a rule's query.
#[derive(Debug)]
pub struct RuleValue {
    pub value: QueryValue,
    /// Rollups stood in for expired samples.
    pub is_estimated: bool,
    /// The value lacks their series.
    pub missing: Vec<MissingServer>,
}

impl From<QueryValue> for RuleValue {
    fn from(value: QueryValue) -> Self {
        Self { value, is_estimated: false, missing: Vec::new() }
    }
}

/// Runs the queries of rules and backfills.
pub trait RuleQuerier: Send + Sync {
    fn query_one(&self, request: QueryRequest) -> BoxFuture<'_, Result<RuleValue, QueryError>>;

    /// Runs a batch and returns the results in order. `None` means that the query must be run on its own.
    fn query_batch(&self, query_batch: QueryBatch) -> BoxFuture<'_, Vec<Option<TimedResult>>>;

    /// The number of series that the query of a tenant's rule may return; 0 is unlimited.
    fn max_results(&self, _tenant: &TenantId) -> u64 {
        0
    }

    /// Whether the tenant has, or has had, any sample.
    fn has_had_samples<'a>(&'a self, _tenant: &'a TenantId) -> BoxFuture<'a, Result<bool, Error>> {
        std::future::ready(Ok(true)).boxed()
    }

    /// When the servers of a tenant last could not be read, if they have returned.
    fn server_outages(&self, _tenant: &TenantId) -> Vec<TimeRange> {
        Vec::new()
    }

    /// What the server of a remote tenant tells of its senders, if anything.
    fn sender_status<'a>(&'a self, _tenant: &'a TenantId) -> BoxFuture<'a, Result<Option<Bytes>, Error>> {
        std::future::ready(Ok(None)).boxed()
    }
}

impl RuleQuerier for Queries {
    fn query_one(&self, request: QueryRequest) -> BoxFuture<'_, Result<RuleValue, QueryError>> {
        let run = async {
            let output = self.run_rule(&Reader::UNRESTRICTED, request).await?;
            let is_estimated = output.active.estimated_until.get().is_some();
            Ok(RuleValue { value: output.result.value, is_estimated, missing: output.active.budget.missing_servers() })
        };
        with_origin(Origin::of_component(CALLER), run).boxed()
    }

    fn query_batch(&self, query_batch: QueryBatch) -> BoxFuture<'_, Vec<Option<TimedResult>>> {
        with_origin(Origin::of_component(CALLER), self.run_batch(query_batch)).boxed()
    }

    fn max_results(&self, tenant: &TenantId) -> u64 {
        self.querier.config.limits_of(tenant).ruler_max_rule_evaluation_results
    }

    fn has_had_samples<'a>(&'a self, tenant: &'a TenantId) -> BoxFuture<'a, Result<bool, Error>> {
        let querier = &self.querier;
        Box::pin(async move {
            if querier.config.reads_servers(tenant) || querier.meta.current().tables.contains_key(tenant) {
                return Ok(true);
            }
            let names = querier.label_names(tenant, &[], TimeRange::all(), &QueryBudget::unlimited()).await;
            Ok(!names?.is_empty())
        })
    }

    fn server_outages(&self, tenant: &TenantId) -> Vec<TimeRange> {
        self.querier.server_outages(tenant)
    }

    fn sender_status<'a>(&'a self, tenant: &'a TenantId) -> BoxFuture<'a, Result<Option<Bytes>, Error>> {
        self.querier.sender_status(tenant).boxed()
    }
}

/// Runs the instant queries of one live group.
#[derive(Clone, Copy)]
pub(crate) struct GroupQuerier<'a> {
    pub querier: &'a dyn RuleQuerier,
    pub tenant: &'a TenantId,
    pub definition: &'a Definition,
}

impl GroupQuerier<'_> {
    fn mark(self) -> Arc<RuleQuery> {
        let interval = Duration::from_millis(self.definition.interval_ms.unsigned_abs());
        RuleQuery::new((interval / 2).clamp(MIN_BUCKET_TIMEOUT, MAX_BUCKET_TIMEOUT))
    }

    pub(crate) async fn batch(self, queries: Vec<Arc<Ast>>, at: i64) -> Vec<Option<TimedResult>> {
        let batch = QueryBatch { tenant: self.tenant.clone(), sources: self.definition.sources(), at, queries };
        with_rule(Some(self.mark()), self.querier.query_batch(batch)).await
    }

    /// The samples of a rule's result, unless they exceed the tenant's limit.
    pub(crate) fn samples_of(self, value: QueryValue) -> Result<Vec<RuleSample>, String> {
        let samples = rule_samples(value)?;
        let (count, max) = (samples.len() as u64, self.querier.max_results(self.tenant));
        if max > 0 && count > max {
            return Err(format!("the query returns {count} series, limits.ruler_max_rule_evaluation_results is {max}"));
        }
        Ok(samples)
    }

    /// Like [`Self::run`], on the tenants that the group reads.
    pub(crate) async fn query(self, text: &str, t: i64) -> Result<Result<RuleValue, String>, Error> {
        self.run(self.request(text.to_owned(), t)).await
    }

    /// Like [`Self::query`], but it goes on without a remote tenant.
    pub(crate) async fn query_partly(self, text: &str, t: i64) -> Result<Result<RuleValue, String>, Error> {
        self.run_partly(self.request(text.to_owned(), t)).await
    }

    fn request(self, text: String, t: i64) -> QueryRequest {
        QueryRequest::of_rule(self.tenant.clone(), self.definition.sources(), text, Times::Instant(t))
    }

    /// The timestamps of each series of a selector, or `None` if they cannot be read. An error is transient.
    pub(super) async fn timelines(self, selector: &str, range: TimeRange) -> Result<Option<Vec<Timeline>>, Error> {
        let length_ms = range.end - range.start;
        let all = self.query(&format!("{selector}[{length_ms}ms]"), range.end).await?;
        // A range hides stale markers.
        let request = self.request(selector.into(), range.end);
        let live = self.run(QueryRequest { lookback_ms: Some(length_ms), ..request }).await?;
        let (all, live) = (all.map(|all| all.value), live.and_then(|live| rule_samples(live.value)));
        let (Ok(QueryValue::Matrix(all)), Ok(live)) = (&all, &live) else {
            let error = all.err().or(live.err());
            tracing::debug!(selector, error, "cannot tell which samples an outage has cost, assuming all");
            return Ok(None);
        };
        let live = BTreeSet::from_iter(live.iter().map(|sample| &sample.labels));
        Ok(Some(Vec::from_iter(all.iter().map(|series| {
            let times = series.floats.iter().map(|f| f.0).chain(series.histograms.iter().map(|h| h.0));
            let times = Vec::from_iter(BTreeSet::from_iter(times));
            Timeline { labels: series.labels.clone(), times, is_stale: !live.contains(&series.labels) }
        }))))
    }

    /// The series of a selector that have no stale marker at `t`, and whose last sample until then is in `times`. Each
    /// comes with the time of that sample. `None` if they cannot be read. An error is transient.
    pub(super) async fn last_times(
        self,
        selector: &str,
        times: RangeInclusive<i64>,
        t: i64,
    ) -> Result<Option<Vec<(Labels, i64)>>, Error> {
        let text = format!("timestamp({selector}) < {}", (times.end() + 1) as f64 / 1e3);
        let request = self.request(text, t);
        let found = self.run(QueryRequest { lookback_ms: Some((t - times.start()).max(0) + 1), ..request }).await?;
        let found = found.and_then(|found| rule_samples(found.value)).inspect_err(|error| {
            tracing::debug!(selector, error, "cannot tell which series a silent sender has, assuming all");
        });
        let with_time = |RuleSample { labels, value }| match value {
            Sample::Float(seconds) => Some((labels, (seconds * 1e3).round() as i64)),
            Sample::Histogram(_) => None,
        };
        Ok(found.ok().map(|samples| samples.into_iter().filter_map(with_time).collect()))
    }

    /// The inner error fails the query; the outer error is transient and worth a retry.
    pub(crate) async fn run(self, request: QueryRequest) -> Result<Result<RuleValue, String>, Error> {
        Ok(self.run_partly(request).await?.and_then(|found| {
            let remote_tenant = found.missing.iter().find(|server| server.tenant.is_some());
            remote_tenant.map(|server| server.error.clone()).map_or(Ok(found), Err)
        }))
    }

    async fn run_partly(self, request: QueryRequest) -> Result<Result<RuleValue, String>, Error> {
        let mark = self.mark();
        match with_rule(Some(Arc::clone(&mark)), self.querier.query_one(request)).await {
            Ok(value) => Ok(Ok(value)),
            // A retry would time out too, and block the group for ever.
            Err(e @ QueryError::Eval(EvalError::TimedOut)) => Ok(Err(e.to_string())),
            Err(e) if matches!(e.kind(), Kind::Unavailable | Kind::Cancelled) && !mark.take_outside_failure() => {
                Err(Error::new(e.kind(), e.to_string()))
            }
            Err(e) => Ok(Err(e.to_string())),
        }
    }
}
