//! Registry of this node's active queries: tenant, text, start time and cancellation.
//!
//! *Invariants:* a query is listed from its arrival until its response is sent and its thread has ended. The high bits
//! of an id hold the process start time, so a late cancellation cannot hit another query, even after a restart.
//!
//! *Not here:* running queries (`query::jobs::job`), access to the list (`api`).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelValue;
use tokio_util::sync::CancellationToken;

use super::budget::QueryBudget;
use super::origin::Origin;
use super::scheduler::Claim;
use metrolith_catalog::store::FetchStats;
use metrolith_config::LiveConfig;
use metrolith_model::{Matcher, TenantId};
use metrolith_promql::ast::{Ast, Expr};
use metrolith_promql::exec::Times;
use metrolith_promql::exec::control::CancelToken;

/// Low bits of an id that count queries; the bits above hold the process start time in milliseconds.
const COUNTER_BITS: u32 = 20;

/// Identifies a query; sixteen hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct QueryId(u64);

impl QueryId {
    /// Parses the [`fmt::Display`] form.
    pub fn parse(text: &str) -> Option<Self> {
        u64::from_str_radix(text, 16).ok().map(Self)
    }
}

impl fmt::Display for QueryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum QueryKind {
    /// PromQL instant query.
    Instant,
    /// PromQL range query.
    Range,
    /// Part of another node's query.
    Fragment,
    Exemplars,
    /// Remote read.
    Read,
    /// Federation.
    Federate,
    /// Look-up of label sets.
    Series,
    /// Label names or values.
    Labels,
    Metadata,
    /// Cardinality and TSDB statistics.
    Statistics,
}

impl QueryKind {
    /// The kind of a PromQL query at these times.
    pub(crate) fn of(times: Times) -> Self {
        match times {
            Times::Instant(_) => Self::Instant,
            Times::Range(_) => Self::Range,
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Instant => "instant",
            Self::Range => "range",
            Self::Fragment => "fragment",
            Self::Exemplars => "exemplars",
            Self::Read => "read",
            Self::Federate => "federate",
            Self::Series => "series",
            Self::Labels => "labels",
            Self::Metadata => "metadata",
            Self::Statistics => "statistics",
        }
    }
}

/// Description of a query or look-up to run.
#[derive(Debug, Clone)]
pub struct QueryJob {
    pub tenant: TenantId,
    pub kind: QueryKind,
    /// The query as the client wrote it.
    pub text: String,
    /// Evaluation time or steps; `None` for look-ups.
    pub times: Option<Times>,
    pub reach: Reach,
}

/// What a job reads, as far as that is known before it runs. By default, that is all of its tenant.
#[derive(Debug, Clone, Default)]
pub struct Reach {
    /// The tenants that it reads instead of its own, if not empty.
    pub sources: Vec<TenantId>,
    pub selectors: Option<Vec<Vec<Matcher>>>,
}

impl Reach {
    /// For a look-up, in which no selector means all series.
    pub fn of_look_up(selectors: &[Vec<Matcher>]) -> Self {
        Self { sources: Vec::new(), selectors: (!selectors.is_empty()).then(|| selectors.to_vec()) }
    }

    /// Lists the selectors only if they can tell which servers are read.
    pub(crate) fn of_queries(config: &LiveConfig, tenant: &TenantId, sources: &[TenantId], queries: &[&Ast]) -> Self {
        let nodes = || queries.iter().flat_map(|ast| &ast.nodes).map(|node| &node.expr);
        // It reads a metric that the query does not name.
        let has_info = || nodes().any(|expr| matches!(expr, Expr::Call(call) if call.function.name == "info"));
        let reads_servers = sources.iter().chain([tenant]).any(|tenant| config.reads_servers(tenant));
        let selector = |expr: &Expr| if let Expr::Vector(it) = expr { Some(it.matchers.to_vec()) } else { None };
        let is_known = reads_servers && !queries.is_empty() && !has_info();
        Self { sources: sources.to_vec(), selectors: is_known.then(|| nodes().filter_map(selector).collect()) }
    }
}

/// Resources a query has used so far.
#[derive(Debug, Clone, Copy, Default)]
pub struct QueryCost {
    /// Time spent waiting for a slot.
    pub queue: Duration,
    /// Time spent planning and fetching samples.
    pub prepare: Duration,
    pub evaluate: Duration,
    /// Series read from storage.
    pub series: u64,
    /// Samples read from storage.
    pub samples: u64,
    /// Steps served from the results cache.
    pub cached_steps: u64,
}

/// A query that is queued, running or sending its response.
#[derive(Debug, metrolith_macros::SendSync)]
pub struct ActiveQuery {
    pub id: QueryId,
    pub job: QueryJob,
    pub claim: Claim,
    /// Arrival time in Unix milliseconds.
    pub since_ms: i64,
    /// Arrival time on the monotonic clock.
    pub since: Duration,
    pub budget: Arc<QueryBudget>,
    /// Statistics of the query's bucket reads.
    pub fetched: Arc<FetchStats>,
    pub cost: Mutex<QueryCost>,
    /// Set to a warning if the node may lack some of the tenant's data.
    pub caveat: OnceLock<&'static str>,
    /// Names a setting that would make the query cheaper.
    pub hint: OnceLock<&'static str>,
    /// The last time of the result that is estimated from rollups.
    pub estimated_until: OnceLock<i64>,
    /// Cancels the evaluation thread.
    pub(crate) cancel: CancelToken,
    /// Wakes the tasks that wait for the query.
    pub(crate) stop: CancellationToken,
    list: Arc<ActiveQueries>,
}

impl ActiveQuery {
    pub fn origin(&self) -> &Arc<Origin> {
        &self.claim.account.origin
    }

    pub fn cancel(&self) {
        self.cancel.cancel();
        self.stop.cancel();
    }

    /// Resolves once the query is cancelled.
    pub async fn cancelled(&self) {
        self.stop.cancelled().await;
    }

    /// Peak memory use. It is approximate, because the engine charges its intermediate results in large increments.
    pub fn peak_bytes(&self) -> u64 {
        self.budget.peak()
    }

    /// Updates the recorded cost.
    pub(crate) fn record_cost(&self, change: impl FnOnce(&mut QueryCost)) {
        change(&mut self.cost.lock());
    }
}

impl Drop for ActiveQuery {
    fn drop(&mut self) {
        self.list.queries.lock().remove(&self.id);
    }
}

#[derive(Debug)]
pub struct ActiveQueries {
    next: AtomicU64,
    queries: Mutex<BTreeMap<QueryId, Weak<ActiveQuery>>>,
}

impl ActiveQueries {
    /// Creates an empty registry for a process that started at `now_ms`.
    pub fn new(now_ms: i64) -> Arc<Self> {
        let first = (now_ms.max(0) as u64) << COUNTER_BITS;
        Arc::new(Self { next: AtomicU64::new(first), queries: Mutex::default() })
    }

    /// Registers a query. It stays listed until the last clone of the returned handle is dropped.
    pub(crate) fn begin(
        self: &Arc<Self>,
        job: QueryJob,
        claim: Claim,
        (since_ms, since): (i64, Duration),
        make_budget: impl FnOnce(CancelToken) -> QueryBudget,
    ) -> Arc<ActiveQuery> {
        let id = QueryId(self.next.fetch_add(1, Ordering::Relaxed));
        let cancel = CancelToken::default();
        let active = Arc::new(ActiveQuery {
            id,
            job,
            claim,
            since_ms,
            since,
            budget: Arc::new(make_budget(cancel.clone())),
            fetched: Arc::default(),
            cost: Mutex::default(),
            caveat: OnceLock::new(),
            hint: OnceLock::new(),
            estimated_until: OnceLock::new(),
            cancel,
            stop: CancellationToken::new(),
            list: Arc::clone(self),
        });
        self.queries.lock().insert(id, Arc::downgrade(&active));
        active
    }

    /// Lists queries oldest first, optionally for one tenant only.
    pub fn list(&self, tenant: Option<&TenantId>) -> Vec<Arc<ActiveQuery>> {
        // Upgrade under the lock but drop outside it: dropping the last handle takes the lock.
        let all: Vec<_> = self.queries.lock().values().filter_map(Weak::upgrade).collect();
        all.into_iter().filter(|a| tenant.is_none_or(|t| a.job.tenant == *t)).collect()
    }

    /// Finds a query by id, optionally for one tenant only.
    pub fn find(&self, id: QueryId, tenant: Option<&TenantId>) -> Option<Arc<ActiveQuery>> {
        let found = self.queries.lock().get(&id).and_then(Weak::upgrade)?;
        tenant.is_none_or(|t| found.job.tenant == *t).then_some(found)
    }
}

/// How a job ended, for metrics and the slow-query log.
#[derive(Debug, Clone, Copy)]
pub enum JobOutcome<'a> {
    Succeeded,
    Failed(&'a str),
    /// The caller stopped waiting.
    Abandoned,
}

/// A job's result. The job stays listed, and its memory charged, until this is dropped.
#[derive(Debug)]
pub struct JobOutput<T> {
    pub value: T,
    pub active: Arc<ActiveQuery>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::budget::NodeBudget;

    fn begin(list: &Arc<ActiveQueries>, tenant: &str) -> Arc<ActiveQuery> {
        let tenant = TenantId::new(tenant).unwrap();
        let job =
            QueryJob { tenant, kind: QueryKind::Instant, text: "up".into(), times: None, reach: Default::default() };
        list.begin(job, Claim::alone(), (7, Duration::ZERO), |cancel| {
            QueryBudget::new(NodeBudget::new(100), 100, cancel)
        })
    }

    #[test]
    fn a_query_is_listed_until_its_handle_is_dropped() {
        let list = ActiveQueries::new(1_700_000_000_000);
        let (first, second) = (begin(&list, "a"), begin(&list, "b"));
        assert!(first.id < second.id && QueryId::parse(&first.id.to_string()) == Some(first.id));
        let ids = |tenant: Option<&TenantId>| list.list(tenant).iter().map(|a| a.id).collect::<Vec<_>>();
        assert_eq!(ids(None), [first.id, second.id]);
        assert_eq!(ids(Some(&first.job.tenant)), [first.id]);
        let id = first.id;
        drop(first);
        assert_eq!(ids(None), [second.id]);
        assert!(list.find(id, None).is_none());
    }

    #[test]
    fn a_query_is_visible_only_to_its_tenant() {
        let list = ActiveQueries::new(0);
        let query = begin(&list, "a");
        assert!(list.find(query.id, Some(&TenantId::new("b").unwrap())).is_none());
        list.find(query.id, Some(&query.job.tenant)).unwrap().cancel();
        assert!(query.stop.is_cancelled() && query.cancel.check().is_err());
        assert!(query.budget.charge(1).is_err());
    }
}
