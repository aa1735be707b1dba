//! The cost of this node's finished queries over the last day, summed by tenant, kind and text.
//!
//! *Terms:* a *period* is one clock hour.
//!
//! *Invariants:* a period holds at most [`PERIOD_BYTES`] of queries.
//! A full period keeps the queries that rank highest within their tenant by any [`Figure`], so
//! one tenant's flood of queries does not displace those of another.
//!
//! *Not here:* running queries (`query::jobs::active`), the slow-query log (`query::stats::slow`).

use std::cmp::Reverse;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::slow::truncate_text;
use crate::jobs::active::{ActiveQuery, JobOutcome, QueryId, QueryKind};
use crate::jobs::origin::Origin;
use metrolith_model::TenantId;
use metrolith_model::cold::ColdSort;
use metrolith_model::time::{DAY_MS, HOUR_MS};
use metrolith_promql::exec::Times;

/// How long finished queries are kept.
pub const HISTORY_MS: i64 = DAY_MS;
const PERIOD_BYTES: usize = 1 << 20;
/// Upper bound of an entry's memory apart from its text: the map's node, the tenant and the error.
const ENTRY_BYTES: usize = 896;
/// The memory of a [`CallerTotals`] and its origin, apart from their names.
const CALLER_BYTES: usize = 160;
/// The callers that are listed for one query. A further one replaces the cheapest.
pub const MAX_CALLERS: usize = 32;
const MAX_ERROR_BYTES: usize = 256;
/// Clients can invent tenants, so a period tells only this many apart.
const MAX_MARKED_TENANTS: usize = 10_000;

/// A measure of cost.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum Figure {
    TotalTime,
    CpuTime,
    MaxTime,
    PeakBytes,
    Samples,
    Count,
    Failures,
}

/// One evaluation of a query: a whole job, or one query of a batch.
#[derive(Clone, Copy)]
pub(crate) struct Run<'a> {
    pub text: &'a str,
    pub elapsed: Duration,
    pub outcome: JobOutcome<'a>,
    /// The reads and CPU time of the job before this run began.
    pub reads_before: Reads,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Reads {
    samples: u64,
    bucket_bytes: u64,
    cpu: Duration,
}

/// The runs of one query.
#[derive(Debug, Clone)]
pub struct QueryTotals {
    pub tenant: TenantId,
    pub kind: QueryKind,
    pub text: Arc<str>,
    /// Whether `text` is only the beginning of the query.
    pub is_truncated: bool,
    pub count: u64,
    /// Runs that failed or that the caller abandoned.
    pub failures: u64,
    pub total_time: Duration,
    /// On this node, without sending the answer.
    pub cpu: Duration,
    pub max_time: Duration,
    pub peak_bytes: u64,
    pub samples: u64,
    pub bucket_bytes: u64,
    /// Arrival of the run that ended last, in Unix milliseconds.
    pub last_run_ms: i64,
    pub last_origin: Arc<Origin>,
    pub last_times: Option<Times>,
    /// The error of the last run that failed.
    pub last_error: Option<Arc<str>>,
    pub callers: Vec<CallerTotals>,
}

/// The runs of one query by one caller, from one panel.
#[derive(Debug, Clone)]
pub struct CallerTotals {
    pub origin: Arc<Origin>,
    pub count: u64,
    pub total_time: Duration,
    pub cpu: Duration,
}

/// The queries of some periods.
pub struct QueryHistory {
    /// Start of the first period, or of the process if that is later, in Unix milliseconds.
    pub start_ms: i64,
    /// Whether no query was dropped to make room.
    pub is_complete: bool,
    pub queries: Vec<QueryTotals>,
}

pub struct TopQueries {
    started_ms: i64,
    /// Oldest first. They are copied on write, so that readers need not hold the lock.
    periods: Mutex<VecDeque<Arc<Period>>>,
}

/// The tenant, the kind and the hash of the whole text.
type QueryKey = (TenantId, &'static str, u64);

#[derive(Clone, Default)]
struct Period {
    start_ms: i64,
    queries: BTreeMap<QueryKey, QueryTotals>,
    bytes: usize,
    /// By [`tenant_key`]. Tenants beyond [`MAX_MARKED_TENANTS`] share `other_tenants`.
    tenants: BTreeMap<u64, TenantMarks>,
    other_tenants: TenantMarks,
}

/// The state of a tenant that outlives its dropped queries.
#[derive(Clone, Copy, Default)]
struct TenantMarks {
    last_finished: Option<QueryId>,
    has_dropped: bool,
}

impl TopQueries {
    pub(crate) fn new(now_ms: i64) -> Self {
        Self { started_ms: now_ms, periods: Mutex::default() }
    }

    /// Adds a run of the job `active` that ended at `now_ms`.
    pub(crate) fn record(&self, active: &ActiveQuery, run: Run<'_>, now_ms: i64) {
        let job = &active.job;
        // The node that sent a fragment records the whole query.
        if job.kind == QueryKind::Fragment {
            return;
        }
        let key = (job.tenant.clone(), job.kind.as_str(), xxh3_64(run.text.as_bytes()));
        let (run, start_ms) = (QueryTotals::of_run(active, run), period_start(now_ms));
        let mut periods = self.periods.lock();
        if periods.back().is_none_or(|newest| newest.start_ms < start_ms) {
            periods.retain(|period| period.start_ms >= start_ms - HISTORY_MS);
            periods.push_back(Arc::new(Period { start_ms, ..Period::default() }));
        }
        if let Some(newest) = periods.back_mut() {
            let newest = Arc::make_mut(newest);
            newest.marks_mut(&job.tenant).last_finished = Some(active.id);
            newest.add(key, run);
        }
    }

    /// Sums the periods from the one that contains `since_ms` on, optionally for one tenant only.
    pub fn since(&self, since_ms: i64, tenant: Option<&TenantId>) -> QueryHistory {
        let start_ms = period_start(since_ms);
        let periods: Vec<_> =
            self.periods.lock().iter().filter(|period| period.start_ms >= start_ms).cloned().collect();
        let mut merged: BTreeMap<&QueryKey, QueryTotals> = BTreeMap::new();
        let all = periods.iter().flat_map(|period| &period.queries);
        for (key, totals) in all.filter(|(_, totals)| tenant.is_none_or(|tenant| totals.tenant == *tenant)) {
            merged.entry(key).and_modify(|earlier| earlier.add(totals.clone())).or_insert_with(|| totals.clone());
        }
        let is_complete = !periods.iter().any(|period| match tenant {
            Some(tenant) => period.marks(tenant).has_dropped,
            None => period.tenants.values().chain([&period.other_tenants]).any(|marks| marks.has_dropped),
        });
        QueryHistory { start_ms: start_ms.max(self.started_ms), is_complete, queries: merged.into_values().collect() }
    }

    /// The query of the tenant that ended last.
    pub fn last_finished(&self, tenant: &TenantId) -> Option<QueryId> {
        self.periods.lock().iter().rev().find_map(|period| period.marks(tenant).last_finished)
    }
}

impl Reads {
    /// The reads of a job so far.
    pub(crate) fn of(active: &ActiveQuery) -> Self {
        let samples = active.cost.lock().samples;
        Self { samples, bucket_bytes: active.fetched.totals().bytes, cpu: active.claim.account.cpu() }
    }
}

fn tenant_key(tenant: &TenantId) -> u64 {
    xxh3_64(tenant.as_str().as_bytes())
}

fn period_start(ms: i64) -> i64 {
    ms - ms.rem_euclid(HOUR_MS)
}

impl Period {
    fn marks(&self, tenant: &TenantId) -> TenantMarks {
        self.tenants.get(&tenant_key(tenant)).copied().unwrap_or(self.other_tenants)
    }

    fn marks_mut(&mut self, tenant: &TenantId) -> &mut TenantMarks {
        let key = tenant_key(tenant);
        match self.tenants.len() < MAX_MARKED_TENANTS || self.tenants.contains_key(&key) {
            true => self.tenants.entry(key).or_default(),
            false => &mut self.other_tenants,
        }
    }

    fn add(&mut self, key: QueryKey, run: QueryTotals) {
        match self.queries.entry(key) {
            Entry::Occupied(entry) => {
                let totals = entry.into_mut();
                self.bytes -= totals.bytes();
                totals.add(run);
                self.bytes += totals.bytes();
            }
            Entry::Vacant(entry) => self.bytes += entry.insert(run).bytes(),
        }
        if self.bytes > PERIOD_BYTES {
            self.drop_cheapest();
        }
    }

    /// Frees half of the period's memory, so that the sorting is rare.
    fn drop_cheapest(&mut self) {
        // Each query has its best rank within its tenant. Total time breaks ties.
        let mut ranked: Vec<_> = std::mem::take(&mut self.queries).into_iter().map(|q| (usize::MAX, q)).collect();
        for of_tenant in ranked.chunk_by_mut(|(_, (_, a)), (_, (_, b))| a.tenant == b.tenant) {
            for figure in Figure::ALL {
                of_tenant.cold_sort_by_key(|(_, (_, totals))| Reverse((totals.figure(figure), totals.total_time)));
                of_tenant.iter_mut().enumerate().for_each(|(rank, (best, _))| *best = rank.min(*best));
            }
        }
        ranked.cold_sort_by_key(|(best, (_, totals))| (*best, Reverse(totals.total_time)));
        self.bytes = 0;
        for (_, (key, totals)) in ranked {
            if self.bytes >= PERIOD_BYTES / 2 {
                self.marks_mut(&totals.tenant).has_dropped = true;
                continue;
            }
            self.bytes += totals.bytes();
            self.queries.insert(key, totals);
        }
    }
}

impl Figure {
    const ALL: [Self; 7] =
        [Self::TotalTime, Self::CpuTime, Self::MaxTime, Self::PeakBytes, Self::Samples, Self::Count, Self::Failures];
}

impl QueryTotals {
    fn of_run(active: &ActiveQuery, run: Run<'_>) -> Self {
        let Run { elapsed, outcome, reads_before, .. } = run;
        let (job, text, reads) = (&active.job, truncate_text(run.text), Reads::of(active));
        let error = match outcome {
            JobOutcome::Succeeded => None,
            JobOutcome::Failed(error) => Some(&error[..error.floor_char_boundary(MAX_ERROR_BYTES)]),
            JobOutcome::Abandoned => Some("the caller stopped waiting"),
        };
        let cpu = reads.cpu.saturating_sub(reads_before.cpu);
        Self {
            tenant: job.tenant.clone(),
            kind: job.kind,
            text: text.into(),
            is_truncated: text.len() < run.text.len(),
            count: 1,
            failures: u64::from(error.is_some()),
            total_time: elapsed,
            cpu,
            max_time: elapsed,
            peak_bytes: active.peak_bytes(),
            samples: reads.samples.saturating_sub(reads_before.samples),
            bucket_bytes: reads.bucket_bytes.saturating_sub(reads_before.bucket_bytes),
            last_run_ms: active.since_ms,
            last_origin: Arc::clone(active.origin()),
            last_times: job.times,
            last_error: error.map(Arc::from),
            callers: vec![CallerTotals { origin: Arc::clone(active.origin()), count: 1, total_time: elapsed, cpu }],
        }
    }

    /// Adds later runs of the same query.
    fn add(&mut self, mut later: Self) {
        later.callers.drain(..).for_each(|caller| self.add_caller(caller));
        *self = Self {
            count: self.count + later.count,
            failures: self.failures + later.failures,
            total_time: self.total_time + later.total_time,
            cpu: self.cpu + later.cpu,
            max_time: self.max_time.max(later.max_time),
            peak_bytes: self.peak_bytes.max(later.peak_bytes),
            samples: self.samples + later.samples,
            bucket_bytes: self.bucket_bytes + later.bucket_bytes,
            last_error: later.last_error.or(self.last_error.take()),
            callers: std::mem::take(&mut self.callers),
            ..later
        };
    }

    fn add_caller(&mut self, later: CallerTotals) {
        if let Some(known) = self.callers.iter_mut().find(|known| known.origin == later.origin) {
            known.count += later.count;
            known.total_time += later.total_time;
            known.cpu += later.cpu;
            return;
        }
        if self.callers.len() >= MAX_CALLERS {
            self.callers.cold_sort_by_key(|known| Reverse(known.cpu));
            self.callers.pop();
        }
        self.callers.push(later);
    }

    /// The value of a figure, for comparing queries.
    pub fn figure(&self, figure: Figure) -> u128 {
        match figure {
            Figure::TotalTime => self.total_time.as_nanos(),
            Figure::CpuTime => self.cpu.as_nanos(),
            Figure::MaxTime => self.max_time.as_nanos(),
            Figure::PeakBytes => self.peak_bytes.into(),
            Figure::Samples => self.samples.into(),
            Figure::Count => self.count.into(),
            Figure::Failures => self.failures.into(),
        }
    }

    fn bytes(&self) -> usize {
        let origins = self.callers.iter().map(|caller| &caller.origin);
        let names = origins.flat_map(|origin| [&origin.caller, &origin.dashboard, &origin.panel]).flatten();
        ENTRY_BYTES + self.text.len() + self.callers.len() * CALLER_BYTES + names.map(|name| name.len()).sum::<usize>()
    }
}
