//! Runs every read as a job: registered, in a slot, with a timeout, and on a thread unless it is `small`.
//!
//! *Invariants:*
//! - Shares of other nodes' queries have their own slots, so two nodes whose queries wait for each other's shares
//!   cannot deadlock.
//! - Rules and their shares have further slots, which no other query takes. So do the jobs that read other servers
//!   (`servers::slots`).
//! - The timeout includes time in the queue.
//! - A job that times out, is cancelled or is abandoned (its future is dropped) returns at once, but keeps its slot
//!   until its thread ends.
//! - Every job is counted once, and logged if slow, however it ends.
//!
//! *Not here:* the work itself (`query::frontend`, `lookups::lookup`, `lookups::read`).

use std::any::Any;
use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::OnceCell;

use super::active::{ActiveQuery, JobOutcome, JobOutput, QueryCost, QueryJob, QueryKind};
use super::budget::{QueryBudget, QueryScope};
use super::scheduler::Claim;
use super::slots::{Slot, Slots};
pub use crate::error::Interrupted;
use crate::frontend::Queries;
use crate::querier::Querier;
use crate::reader::Reader;
use crate::rule::{RuleQuery, call_with_rule, record_work};
use crate::stats::top::{Reads, Run};
use crate::storage::heads::{LocalShards, behind};
use crate::storage::source::unless_cancelled;
use metrolith_catalog::store::fetch_stats::with_fetch_stats;
use metrolith_env::work::WaitFor;
use metrolith_model::cold::CollectTree;
use metrolith_model::error::Error;
use metrolith_model::{TenantId, work_limit};

tokio::task_local! {
    static SHARED_BARRIER: Arc<OnceCell<Arc<LocalShards>>>;
}

/// Runs `future`, whose jobs share one read barrier: they need not see writes that are acknowledged after it began.
pub fn with_one_barrier<F: Future>(future: F) -> impl Future<Output = F::Output> {
    SHARED_BARRIER.scope(Arc::default(), future)
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum JobContent {
    OneQuery,
    /// Several queries, which the work itself adds to the top queries one by one.
    Batch,
}

type WorkFn = Box<dyn FnOnce(&Arc<Querier>, &Arc<ActiveQuery>, &Handle) -> Finished + Send>;

/// The result of a [`WorkFn`]. Its type is erased, so that the code that runs jobs is compiled once.
struct Finished {
    result: Box<dyn Any + Send>,
    is_ok: bool,
    /// The work that it took (`model::work_limit`).
    units: u64,
}

fn erase<T: Send + 'static, E: Send + 'static>(
    work: impl FnOnce(&Arc<Querier>, &Arc<ActiveQuery>, &Handle) -> Result<T, E> + Send + 'static,
) -> WorkFn {
    Box::new(|querier, active, runtime| {
        let units_before = work_limit::spent();
        let result = work(querier, active, runtime);
        let units = work_limit::spent().wrapping_sub(units_before);
        Finished { is_ok: result.is_ok(), result: Box::new(result), units }
    })
}

struct ErasedWork {
    run: WorkFn,
    /// The key among small jobs, if the work can be repeated.
    key: Option<u64>,
    /// A copy of `run` to try on the worker first, and the units that it may spend.
    attempt: Option<(WorkFn, u64)>,
}

pub(super) struct Work<T, E>(ErasedWork, PhantomData<Result<T, E>>);

impl<T: Send + 'static, E: Send + 'static> Work<T, E> {
    pub(super) fn once(
        run: impl FnOnce(&Arc<Querier>, &Arc<ActiveQuery>, &Handle) -> Result<T, E> + Send + 'static,
    ) -> Self {
        Self(ErasedWork { run: erase(run), key: None, attempt: None }, PhantomData)
    }
}

impl Queries {
    /// Whether a client's query is waiting for a slot.
    pub fn is_saturated(&self) -> bool {
        self.slots.has_waiting_clients()
    }

    /// The clients' queries that run or wait.
    pub fn load(&self) -> usize {
        self.slots.clients()
    }

    /// Runs `work` as a job.
    pub(crate) async fn job<T, E>(
        &self,
        reader: &Reader,
        job: QueryJob,
        timeout: Option<Duration>,
        work: impl FnOnce(&Arc<Querier>, &Arc<ActiveQuery>, &Handle) -> Result<T, E> + Send + 'static,
    ) -> Result<JobOutput<T>, E>
    where
        T: Send + 'static,
        E: From<Interrupted> + std::fmt::Display + Send + 'static,
    {
        self.run_job(reader, job, JobContent::OneQuery, timeout, Work::once(work)).await
    }

    /// Like [`Self::job`], for work that can be dropped and repeated. `detail` is what it asks for besides its text.
    pub(crate) async fn repeatable_job<T, E>(
        &self,
        reader: &Reader,
        (job, detail): (QueryJob, &str),
        timeout: Option<Duration>,
        work: impl FnOnce(&Arc<Querier>, &Arc<ActiveQuery>, &Handle) -> Result<T, E> + Clone + Send + 'static,
    ) -> Result<JobOutput<T>, E>
    where
        T: Send + 'static,
        E: From<Interrupted> + std::fmt::Display + Send + 'static,
    {
        // A read of another node's head always waits.
        let has_all_heads = self.querier.shards.all().len() >= self.querier.meta.current().shard_map.shards as usize;
        let key = (has_all_heads && RuleQuery::current().is_none()).then(|| self.small.key(&job, detail));
        let attempt = key.and_then(|key| self.small.allowance(key)).map(|units| (erase(work.clone()), units));
        let work = Work(ErasedWork { run: erase(work), key, attempt }, PhantomData);
        self.run_job(reader, job, JobContent::OneQuery, timeout, work).await
    }

    /// Like [`Self::job`], for any content.
    pub(super) async fn run_job<T, E>(
        &self,
        reader: &Reader,
        job: QueryJob,
        content: JobContent,
        timeout: Option<Duration>,
        work: Work<T, E>,
    ) -> Result<JobOutput<T>, E>
    where
        T: Send + 'static,
        E: From<Interrupted> + std::fmt::Display + Send + 'static,
    {
        let active = self.begin(reader, job);
        // The results cache needs no bypass: if data is missing indeed, the process ends before the caveat does.
        if let Some(caveat) = self.querier.tables.caveat(&active.job.tenant) {
            active.caveat.get_or_init(|| caveat);
        }
        let recorder = JobRecorder { queries: self, active: &active, content, is_pending: true };
        let finished = self.run_with_timeout(&active, timeout, work.0).await;
        let result = finished.and_then(|finished| finished.result.downcast().map_err(|_| Interrupted::Lost));
        let mut outcome: Result<T, E> = result.map_or_else(|interrupted| Err(interrupted.into()), |result| *result);
        // Clients and proxies do not retry a cancelled query, but another node can answer this one.
        if outcome.is_err() && self.is_shutting_down.load(Ordering::SeqCst) {
            outcome = Err(Interrupted::ShuttingDown.into());
        }
        // A lower bound on the duration that leaves out all waits for leaders. Helpers can make CPU time exceed it.
        let cpu = active.claim.account.cpu().min(self.clock.monotonic().saturating_sub(active.since));
        record_work(active.cost.lock().evaluate.max(cpu));
        match &outcome {
            Ok(_) => recorder.end(JobOutcome::Succeeded),
            Err(e) => recorder.end(JobOutcome::Failed(&e.to_string())),
        }
        outcome.map(|value| JobOutput { value, active })
    }

    /// Runs a look-up in heads and blocks.
    pub async fn look_up<T: Send + 'static>(
        &self,
        reader: &Reader,
        job: QueryJob,
        find: impl for<'a> FnOnce(&'a Querier, &'a ActiveQuery) -> BoxFuture<'a, Result<T, Error>> + Send + 'static,
    ) -> Result<JobOutput<T>, Error> {
        self.job(reader, job, None, |querier, active, runtime| await_look_up(find(querier, active), active, runtime))
            .await
    }

    /// Like [`Self::look_up`], for the lists that dashboards repeat. `detail` is what it asks for besides its text.
    pub async fn look_up_list<T: Send + 'static>(
        &self,
        reader: &Reader,
        (job, detail): (QueryJob, &str),
        find: impl for<'a> FnOnce(&'a Querier, &'a ActiveQuery) -> BoxFuture<'a, Result<T, Error>> + Clone + Send + 'static,
    ) -> Result<JobOutput<T>, Error> {
        self.repeatable_job(reader, (job, detail), None, |querier, active, runtime| {
            await_look_up(find(querier, active), active, runtime)
        })
        .await
    }

    /// Registers a job and creates its budget.
    pub fn begin(&self, reader: &Reader, job: QueryJob) -> Arc<ActiveQuery> {
        let now = (self.clock.now_ms(), self.clock.monotonic());
        let limit = self.options.limits.max_bytes as u64;
        let scope = QueryScope::of(&self.querier.config.limits_of(&job.tenant), now.0);
        let claim = self.claim(&job.tenant);
        let account = Arc::clone(&claim.account);
        self.active.begin(job, claim, now, |cancel| {
            let budget = QueryBudget::new(Arc::clone(&self.scheduler.memory), limit, cancel);
            budget.within(scope).for_reader(reader).held_by(account)
        })
    }

    /// Parses a request at the cost of its sender. Compiling its regular expressions can take longer than answering it.
    pub async fn parse_in_turn<T: Send + 'static>(
        &self,
        tenant: &TenantId,
        parse: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Interrupted> {
        self.claim(tenant).compute(Box::pin(async move { parse() })).await.map_err(|e| {
            tracing::error!(error = %e, "cannot parse a request");
            Interrupted::Lost
        })
    }

    /// A query across tenants belongs to those that have data, so that an invented name makes no new owner.
    pub(crate) fn claim(&self, tenant: &TenantId) -> Claim {
        let Querier { config, shards, meta, .. } = &*self.querier;
        let has_data = |member: &TenantId| config.reads_servers(member) || shards.has_data(&meta.current(), member);
        if !tenant.is_union() {
            return self.scheduler.claim(tenant, || has_data(tenant));
        }
        let owners: BTreeSet<TenantId> = tenant.members().into_iter().filter(has_data).collect_tree();
        match owners.first() {
            None => self.scheduler.claim(tenant, || false),
            Some(only) if owners.len() == 1 => self.scheduler.claim(only, || true),
            Some(_) => self.scheduler.claim(&TenantId::union_of(&owners), || true),
        }
    }

    #[metrolith_macros::boxed]
    async fn run_with_timeout(
        &self,
        active: &Arc<ActiveQuery>,
        timeout: Option<Duration>,
        work: ErasedWork,
    ) -> Result<Finished, Interrupted> {
        let timeout = timeout.map_or(self.options.timeout, |t| t.min(self.options.timeout));
        if timeout.is_zero() {
            // The timer alone would not stop a job that never has to wait.
            return Err(Interrupted::TimedOut);
        }
        // A client disconnect drops this future, and the guard with it.
        let guard = CancelOnDrop(Some(active));
        let outcome = tokio::select! {
            outcome = self.run_in_slot(active, work) => outcome,
            () = tokio::time::sleep(timeout) => {
                // `cancel` stops the evaluation thread; `stop` wakes the tasks that wait for it.
                active.cancel.time_out();
                active.stop.cancel();
                Err(Interrupted::TimedOut)
            }
            () = active.stop.cancelled() => Err(Interrupted::Cancelled),
        };
        guard.disarm();
        outcome
    }

    async fn run_in_slot(&self, active: &Arc<ActiveQuery>, work: ErasedWork) -> Result<Finished, Interrupted> {
        let mut barrier = None;
        if let Ok(shared) = SHARED_BARRIER.try_with(Arc::clone) {
            // Before the slot, which would lie idle for a round trip.
            barrier = Some(Arc::clone(Box::pin(shared.get_or_init(|| self.querier.pass_barrier())).await));
            active.record_cost(|cost| cost.prepare += self.clock.monotonic().saturating_sub(active.since));
        }
        let slot = self.await_slot(active).await?;
        let ErasedWork { run, key, attempt } = work;
        let querier = Arc::clone(&self.querier);
        let own = Arc::clone(active);
        let runtime = Handle::current();
        let rule = RuleQuery::current();
        let execute = move |run: WorkFn, barrier| {
            behind(barrier, || call_with_rule(rule.clone(), || run(&querier, &own, &runtime)))
        };
        let claim = &active.claim;
        let remember = |finished: &Finished, cpu_before| {
            let cpu = finished.is_ok.then(|| claim.account.cpu().saturating_sub(cpu_before));
            key.inspect(|key| self.small.record(*key, cpu, finished.units));
        };
        if let Some((key, (attempt, units))) = key.zip(attempt) {
            // The attempt cannot wait for other nodes.
            barrier = Some(self.querier.pass_barrier().await);
            let attempt = || self.small.attempt(key, units, || execute(attempt, barrier.clone()));
            if let Some(finished) = claim.spare_worker().and_then(|_worker| claim.inline(attempt)) {
                remember(&finished, Duration::ZERO);
                return Ok(finished);
            }
            active.budget.set_held(0);
            active.record_cost(|cost| *cost = QueryCost { queue: cost.queue, ..QueryCost::default() });
        }
        let cpu_before = claim.account.cpu();
        // The slot and memory are held until the thread ends, which for a cancelled job is after its response.
        let finished = claim.on_thread(move || {
            let _slot = slot;
            execute(run, barrier)
        });
        finished.await.inspect(|finished| remember(finished, cpu_before)).map_err(|e| {
            tracing::error!(error = %e, "cannot run a query");
            Interrupted::Lost
        })
    }

    async fn await_slot(&self, active: &ActiveQuery) -> Result<Slot, Interrupted> {
        let new = || Slots::new(self.options.concurrency, self.options.queue);
        let slots = match active.job.kind {
            QueryKind::Fragment => self.fragment_slots.clone(),
            _ => self.querier.server_slots(&active.job, &active.budget, new).unwrap_or_else(|| self.slots.clone()),
        };
        let _timer = QueueTimer { queries: self, active, since: self.clock.monotonic() };
        slots.acquire(&active.claim.account).await.map_err(Interrupted::QueueFull)
    }
}

/// Records a job's time in the queue, also if the job ends there.
struct QueueTimer<'a> {
    queries: &'a Queries,
    active: &'a ActiveQuery,
    since: Duration,
}

impl Drop for QueueTimer<'_> {
    fn drop(&mut self) {
        let wait = self.queries.clock.monotonic().saturating_sub(self.since);
        self.active.record_cost(|cost| cost.queue = wait);
        self.active.claim.account.add_wait(wait);
    }
}

fn await_look_up<T>(find: BoxFuture<'_, Result<T, Error>>, active: &ActiveQuery, runtime: &Handle) -> Result<T, Error> {
    runtime.wait_for(with_fetch_stats(Arc::clone(&active.fetched), unless_cancelled(&active.stop, find)))
}

/// Counts and logs a job when it ends or is dropped.
struct JobRecorder<'a> {
    queries: &'a Queries,
    active: &'a ActiveQuery,
    content: JobContent,
    /// Whether the job has not been recorded yet.
    is_pending: bool,
}

impl JobRecorder<'_> {
    fn end(mut self, outcome: JobOutcome<'_>) {
        self.record(outcome);
    }

    fn record(&mut self, outcome: JobOutcome<'_>) {
        self.is_pending = false;
        let elapsed = self.queries.clock.monotonic().saturating_sub(self.active.since);
        self.queries.metrics.record_finished(self.active, elapsed, matches!(outcome, JobOutcome::Succeeded));
        self.queries.slow.record(self.active, elapsed, outcome);
        if self.content == JobContent::OneQuery {
            let run = Run { text: &self.active.job.text, elapsed, outcome, reads_before: Reads::default() };
            self.queries.top.record(self.active, run, self.queries.clock.now_ms());
        }
    }
}

impl Drop for JobRecorder<'_> {
    fn drop(&mut self) {
        if self.is_pending {
            self.record(JobOutcome::Abandoned);
        }
    }
}

/// Cancels a job when the future that waits for it is dropped.
struct CancelOnDrop<'a>(Option<&'a ActiveQuery>);

impl CancelOnDrop<'_> {
    fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(active) = self.0 {
            active.cancel();
        }
    }
}
