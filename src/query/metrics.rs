//! Metrics of the query path.
//!
//! *Invariants:* every query is counted once, however it ends. If the results cache is enabled, range queries are also
//! counted by cache outcome. Two kinds are not: queries that fail early, and queries whose text is so long that it is
//! parsed only after they have a slot.
//!
//! *Not here:* the bucket (`store::metrics`).

use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use crate::jobs::active::{ActiveQuery, QueryKind};
use crate::jobs::scheduler::Claim;
use crate::stats::tenant_load::{Load, TenantMeters, TenantMetrics};
use metrolith_config::telemetry::add::{add, add_in};
use metrolith_promql::stepwise::StepDependency;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct QueryLabels {
    kind: QueryKind,
    outcome: QueryOutcomeLabel,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, EncodeLabelValue)]
enum QueryOutcomeLabel {
    Answered,
    Failed,
}

/// Results cache outcome of a range query.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum CacheOutcome {
    /// All steps were cached.
    Hit,
    /// Some steps were cached.
    Partial,
    /// No usable steps were cached.
    Miss,
    /// The cache was not consulted.
    Bypassed,
}

/// The reason the results cache was bypassed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum BypassReason {
    /// The request disabled caching or allowed a partial response, or `max_query_lookback` hides all its steps.
    Wanted,
    /// The request needs sample counts, which require evaluation.
    Counted,
    /// The range has one step.
    OneStep,
    /// The steps read further back than `max_query_lookback` allows, so their results change as time passes.
    Hidden,
    /// The steps cannot be evaluated independently.
    Entangled(StepDependency),
}

impl EncodeLabelValue for BypassReason {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> Result<(), std::fmt::Error> {
        match self {
            Self::Entangled(cause) => write!(encoder, "{cause:?}"),
            other => write!(encoder, "{other:?}"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CacheLabels {
    outcome: CacheOutcome,
    reason: Option<BypassReason>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DistributedLabels {
    outcome: Distribution,
}

/// Outcome of pushing aggregations down to other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum Distribution {
    /// The partial results were merged.
    Merged,
    /// The query fell back to local evaluation.
    Whole,
}

#[derive(Debug, Clone)]
pub struct Metrics {
    queries: Family<QueryLabels, Counter>,
    seconds: Histogram,
    samples: Counter,
    fetched_bytes: Counter,
    fetch_requests: Counter,
    cache_requests: Family<CacheLabels, Counter>,
    cache_bytes: Gauge,
    cache_evicted: Counter,
    distributed: Family<DistributedLabels, Counter>,
    pub(crate) tenants: Arc<TenantMeters>,
}

impl Metrics {
    /// Registers the metrics of this module.
    pub fn register(r: &mut Registry) -> Self {
        let seconds = Histogram::new(exponential_buckets(0.001, 2.0, 18));
        let m = Self {
            queries: add(r, "queries", "Queries by kind and outcome"),
            seconds: add_in(r, "query", "Duration of queries", Unit::Seconds, seconds),
            samples: add(r, "query_samples", "Samples read by queries"),
            fetched_bytes: add(r, "query_fetched_bytes", "Bytes queries fetched from the bucket"),
            fetch_requests: add(r, "query_fetch_requests", "Requests queries sent to the bucket"),
            cache_requests: add(r, "query_results_cache_requests", "Range queries by results cache outcome"),
            cache_bytes: add(r, "query_results_cache_bytes", "Size of the results cache"),
            distributed: add(
                r,
                "query_distributed",
                "Evaluations that pushed aggregations down to other nodes, by outcome",
            ),
            cache_evicted: add(r, "query_results_cache_evicted", "Queries evicted from the results cache"),
            tenants: Arc::default(),
        };
        r.register_collector(Box::new(TenantMetrics(Arc::clone(&m.tenants))));
        for outcome in [CacheOutcome::Hit, CacheOutcome::Partial, CacheOutcome::Miss] {
            // Export zero from the start, so that `rate` sees the first increment.
            drop(m.cache_requests.get_or_create(&CacheLabels { outcome, reason: None }));
        }
        for outcome in [Distribution::Merged, Distribution::Whole] {
            drop(m.distributed.get_or_create(&DistributedLabels { outcome }));
        }
        m
    }

    pub fn record_finished(&self, active: &ActiveQuery, elapsed: Duration, succeeded: bool) {
        let outcome = if succeeded { QueryOutcomeLabel::Answered } else { QueryOutcomeLabel::Failed };
        self.queries.get_or_create(&QueryLabels { kind: active.job.kind, outcome }).inc();
        self.seconds.observe(elapsed.as_secs_f64());
        let fetched = active.fetched.totals();
        let samples = active.cost.lock().samples;
        self.samples.inc_by(samples);
        // A fragment, and the reads of one that is answered, count on the node that asked for it.
        let is_fragment = active.job.kind == QueryKind::Fragment;
        if succeeded && is_fragment {
            return;
        }
        self.fetched_bytes.inc_by(fetched.bytes);
        self.fetch_requests.inc_by(fetched.requests);
        // A node without replicas learns only from a result that a tenant without a table exists.
        let tenant = Some(&active.job.tenant).filter(|tenant| samples > 0 && !tenant.is_union());
        let learned = tenant.map(|tenant| self.tenants.of(tenant, || true));
        learned.as_ref().unwrap_or(&active.claim.account.meter).add(Load {
            queries: u64::from(!is_fragment),
            failures: u64::from(!is_fragment && !succeeded),
            samples,
            bucket_bytes: fetched.bytes,
            ..Load::default()
        });
    }

    /// Counts a query rejected before it started, such as invalid PromQL.
    pub(crate) fn record_rejected(&self, kind: QueryKind, claim: &Claim) {
        self.queries.get_or_create(&QueryLabels { kind, outcome: QueryOutcomeLabel::Failed }).inc();
        claim.account.meter.add(Load { queries: 1, failures: 1, ..Load::default() });
    }

    /// Counts a results cache look-up.
    pub fn record_cache_outcome(&self, outcome: CacheOutcome) {
        self.cache_requests.get_or_create(&CacheLabels { outcome, reason: None }).inc();
    }

    /// Counts a range query that bypassed the results cache.
    pub fn record_cache_bypass(&self, reason: BypassReason) {
        let labels = CacheLabels { outcome: CacheOutcome::Bypassed, reason: Some(reason) };
        self.cache_requests.get_or_create(&labels).inc();
    }

    /// Counts an attempt at distributed evaluation.
    pub fn record_distribution(&self, outcome: Distribution) {
        self.distributed.get_or_create(&DistributedLabels { outcome }).inc();
    }

    /// Records the size of the results cache and its evictions.
    pub fn record_cache_size(&self, bytes: usize, evicted: u64) {
        self.cache_bytes.set(bytes as i64);
        self.cache_evicted.inc_by(evicted);
    }
}
