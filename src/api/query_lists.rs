//! This node's running and finished queries, as clients and other nodes get them.
//!
//! *Invariants:* a question with a tenant sees and cancels only the queries of that tenant. Nodes exchange
//! `[tenant, Question]` and [`Answer`] as JSON, so the names of their fields and variants must stay.
//!
//! *Not here:* asking several nodes (`http::status::query_survey`), collecting the figures (`query::stats::top`).

use std::cmp::Reverse;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use metrolith_model::cold::ColdSort;
use metrolith_model::{StepGrid, TenantId};
use metrolith_promql::exec::Times;
use metrolith_query::stats::daily_load::LoadChanges;
use metrolith_query::stats::metric_use::Changes;
use metrolith_query::stats::top::{CallerTotals, Figure, MAX_CALLERS, QueryHistory, QueryTotals};
use metrolith_query::{ActiveQuery, Origin, Queries, QueryId};

/// The most finished queries in an answer.
pub(crate) const MAX_FINISHED: usize = 1000;
pub(crate) const USES_PER_PAGE: usize = 400;
pub(crate) const LOADS_PER_PAGE: usize = 5000;

#[derive(Serialize, Deserialize)]
pub(crate) enum Question {
    Running,
    Finished {
        since_ms: i64,
        sort: Figure,
    },
    Cancel {
        id: String,
    },
    Uses {
        own: Changes,
        after: u64,
        #[serde(default)]
        own_loads: LoadChanges,
        /// `None` from a node that keeps no daily load.
        #[serde(default)]
        loads_after: Option<u64>,
    },
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Answer {
    /// The running queries, or the one that was cancelled.
    pub running: Vec<Value>,
    /// The most expensive first.
    pub finished: Vec<Finished>,
    /// The number of finished queries, also of those beyond [`MAX_FINISHED`].
    pub total: usize,
    pub start_ms: i64,
    pub is_complete: bool,
    /// The process that answers, and its changes to the use of metrics.
    pub uses: (i64, Changes),
    pub loads: LoadChanges,
}

/// The runs of one query. Sender and range are those of the last run.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Finished {
    tenant: String,
    kind: String,
    query: Arc<str>,
    truncated: bool,
    count: u64,
    failures: u64,
    total_seconds: f64,
    #[serde(default)]
    cpu_seconds: f64,
    max_seconds: f64,
    peak_bytes: u64,
    samples: u64,
    bucket_bytes: u64,
    last_run: f64,
    #[serde(flatten)]
    last_sender: Sender,
    start: Option<f64>,
    end: Option<f64>,
    step: Option<f64>,
    last_error: Option<Arc<str>>,
    /// The most expensive first.
    #[serde(default)]
    callers: Vec<CallerRuns>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Sender {
    caller: Option<Arc<str>>,
    dashboard: Option<Arc<str>>,
    panel: Option<Arc<str>>,
}

/// The runs of one query by one sender.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CallerRuns {
    #[serde(flatten)]
    sender: Sender,
    count: u64,
    total_seconds: f64,
    cpu_seconds: f64,
}

impl Sender {
    fn of(origin: &Origin) -> Self {
        Self { caller: origin.caller.clone(), dashboard: origin.dashboard.clone(), panel: origin.panel.clone() }
    }
}

impl CallerRuns {
    fn of(totals: &CallerTotals) -> Self {
        Self {
            sender: Sender::of(&totals.origin),
            count: totals.count,
            total_seconds: totals.total_time.as_secs_f64(),
            cpu_seconds: totals.cpu.as_secs_f64(),
        }
    }
}

impl Finished {
    fn of(totals: QueryTotals) -> Self {
        let [start, end, step] = range_of(totals.last_times);
        Self {
            tenant: totals.tenant.as_str().to_owned(),
            kind: totals.kind.as_str().to_owned(),
            query: totals.text,
            truncated: totals.is_truncated,
            count: totals.count,
            failures: totals.failures,
            total_seconds: totals.total_time.as_secs_f64(),
            cpu_seconds: totals.cpu.as_secs_f64(),
            max_seconds: totals.max_time.as_secs_f64(),
            peak_bytes: totals.peak_bytes,
            samples: totals.samples,
            bucket_bytes: totals.bucket_bytes,
            last_run: seconds(totals.last_run_ms),
            last_sender: Sender::of(&totals.last_origin),
            start,
            end,
            step,
            last_error: totals.last_error,
            callers: totals.callers.iter().map(CallerRuns::of).collect(),
        }
    }

    /// Adds up the runs of each query on several nodes, and puts the most expensive first.
    pub(crate) fn merge(all: &mut Vec<Self>, sort: Figure) {
        all.cold_sort_by(|a, b| a.key().cmp(&b.key()).then(b.last_run.total_cmp(&a.last_run)));
        all.dedup_by(|earlier, last| {
            // Texts that were cut may differ in the rest.
            let is_same = earlier.key() == last.key() && !earlier.truncated && !last.truncated;
            if is_same {
                last.add(earlier);
            }
            is_same
        });
        for query in all.iter_mut() {
            query.callers.cold_sort_by(|a, b| b.cpu_seconds.total_cmp(&a.cpu_seconds));
            query.callers.truncate(MAX_CALLERS);
        }
        all.cold_sort_by(|a, b| {
            b.figure(sort).total_cmp(&a.figure(sort)).then(b.total_seconds.total_cmp(&a.total_seconds))
        });
    }

    fn key(&self) -> [&str; 3] {
        [&self.tenant, &self.kind, &self.query]
    }

    fn add(&mut self, earlier: &Self) {
        self.count += earlier.count;
        self.failures += earlier.failures;
        self.total_seconds += earlier.total_seconds;
        self.cpu_seconds += earlier.cpu_seconds;
        self.max_seconds = self.max_seconds.max(earlier.max_seconds);
        self.peak_bytes = self.peak_bytes.max(earlier.peak_bytes);
        self.samples += earlier.samples;
        self.bucket_bytes += earlier.bucket_bytes;
        self.last_error = self.last_error.take().or_else(|| earlier.last_error.clone());
        for runs in &earlier.callers {
            match self.callers.iter_mut().find(|known| known.sender == runs.sender) {
                Some(known) => {
                    known.count += runs.count;
                    known.total_seconds += runs.total_seconds;
                    known.cpu_seconds += runs.cpu_seconds;
                }
                None => self.callers.push(runs.clone()),
            }
        }
    }

    fn figure(&self, figure: Figure) -> f64 {
        match figure {
            Figure::TotalTime => self.total_seconds,
            Figure::CpuTime => self.cpu_seconds,
            Figure::MaxTime => self.max_seconds,
            Figure::PeakBytes => self.peak_bytes as f64,
            Figure::Samples => self.samples as f64,
            Figure::Count => self.count as f64,
            Figure::Failures => self.failures as f64,
        }
    }
}

/// Answers for one tenant, or for all.
pub(crate) fn answer(queries: &Queries, tenant: Option<&TenantId>, question: &Question) -> Answer {
    let running = match question {
        Question::Running => queries.active().list(tenant),
        Question::Cancel { id } => {
            let found = QueryId::parse(id).and_then(|id| queries.active().find(id, tenant));
            Vec::from_iter(found.inspect(|active| active.cancel()))
        }
        Question::Finished { since_ms, sort } => {
            let QueryHistory { start_ms, is_complete, queries: mut all } = queries.top.since(*since_ms, tenant);
            all.cold_sort_by_key(|totals| Reverse((totals.figure(*sort), totals.total_time)));
            let (total, finished) = (all.len(), all.into_iter().take(MAX_FINISHED).map(Finished::of).collect());
            return Answer { finished, total, start_ms, is_complete, ..Answer::default() };
        }
        Question::Uses { own, after, own_loads, loads_after } => {
            let record = &queries.metric_use;
            record.merge(own);
            queries.daily_load.merge(&own_loads.entries, queries.now_ms());
            let uses = (record.process, record.changes(*after, USES_PER_PAGE));
            let loads = loads_after.map(|after| queries.daily_load.changes(after, LOADS_PER_PAGE));
            return Answer { uses, loads: loads.unwrap_or_default(), ..Answer::default() };
        }
    };
    Answer { running: running.iter().map(|active| describe(queries, active)).collect(), ..Answer::default() }
}

/// Answers the request of another node.
pub(crate) fn answer_peer(queries: &Queries, request: &[u8]) -> Result<Bytes, String> {
    let (tenant, question): (Option<String>, Question) =
        serde_json::from_slice(request).map_err(|e| format!("read a question about queries: {e}"))?;
    let tenant = tenant.as_deref().map(TenantId::from_peer).transpose()?;
    Ok(json!(answer(queries, tenant.as_ref(), &question)).to_string().into())
}

fn describe(queries: &Queries, active: &ActiveQuery) -> Value {
    let [start, end, step] = range_of(active.job.times);
    let fetched = active.fetched.totals();
    json!({
        "id": active.id.to_string(),
        "tenant": active.job.tenant.as_str(),
        "caller": active.origin().caller,
        "dashboard": active.origin().dashboard,
        "panel": active.origin().panel,
        "kind": active.job.kind.as_str(),
        "query": active.job.text,
        "start": start,
        "end": end,
        "step": step,
        "since": seconds(active.since_ms),
        "age": queries.monotonic().saturating_sub(active.since).as_secs_f64(),
        "cpuSeconds": active.claim.account.cpu().as_secs_f64(),
        "waitSeconds": active.claim.account.wait().as_secs_f64(),
        "heldBytes": active.budget.held(),
        "peakBytes": active.peak_bytes(),
        "bucketBytes": fetched.bytes,
        "bucketRequests": fetched.requests,
        "cacheHits": fetched.cache_hits,
    })
}

/// The start, end and step of a query in seconds, as far as it has them.
fn range_of(times: Option<Times>) -> [Option<f64>; 3] {
    let range = match times {
        Some(Times::Instant(t)) => [Some(t), Some(t), None],
        Some(Times::Range(StepGrid { start, end, step })) => [Some(start), Some(end), Some(step)],
        None => [None; 3],
    };
    range.map(|ms| ms.map(seconds))
}

pub(crate) fn seconds(ms: i64) -> f64 {
    ms as f64 / 1000.0
}
