//! What all jobs of a node share: its memory, its cores, and the accounts by which both are divided.
//!
//! *Invariants:* all that a job computes is charged to it: on its thread, on helpers, and on async workers. Jobs take
//! at most half the workers, so that they cannot hold up writes or the requests of other users.
//!
//! *Not here:* the rules of sharing (`cores`, `slots`, `budget`), the life of a query (`job`).

use std::future::poll_fn;
use std::io;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::accounts::{Accounts, JobAccount, call_with_account};
use super::budget::NodeBudget;
use super::cores::Cores;
use super::origin::Origin;
use crate::metrics::Metrics;
use crate::rule::RuleQuery;
use crate::stats::tenant_load::TenantMeters;
use metrolith_env::warm_threads::WarmThreads;
use metrolith_env::work::WaitFor;
use metrolith_env::{Clock, rng};
use metrolith_model::{TenantId, turns};

/// The threads of all jobs. Slots limit those that evaluate, and open connections those that parse or encode.
static THREADS: WarmThreads = WarmThreads::new("query", Duration::from_secs(10));

pub struct Scheduler {
    pub memory: Arc<NodeBudget>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) meters: Arc<TenantMeters>,
    accounts: Accounts,
    cores: Arc<Cores>,
    /// The async workers that jobs may take.
    workers: OnceLock<Semaphore>,
}

/// A job's claim on the node. Clones share it.
#[derive(Clone)]
pub struct Claim {
    scheduler: Arc<Scheduler>,
    pub account: Arc<JobAccount>,
}

impl std::fmt::Debug for Claim {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.account.fmt(f)
    }
}

impl Scheduler {
    /// Lets `cores` threads compute at once.
    pub fn new(memory: Arc<NodeBudget>, cores: usize, clock: Arc<dyn Clock>, metrics: &Metrics) -> Arc<Self> {
        // A simulation decides by itself which thread runs.
        let cores = Cores::new(if rng::is_seeded() { usize::MAX } else { cores }, Arc::clone(&clock));
        let meters = Arc::clone(&metrics.tenants);
        Arc::new(Self { memory, clock, meters, accounts: Accounts::default(), cores, workers: OnceLock::new() })
    }

    /// Opens the account of a job that this task starts. `has_data` tells a tenant from an invented name.
    pub(crate) fn claim(self: &Arc<Self>, tenant: &TenantId, has_data: impl FnOnce() -> bool) -> Claim {
        let meter = self.meters.of(tenant, has_data);
        let account = self.accounts.open(tenant, RuleQuery::current().is_some(), Origin::current(), meter);
        Claim { scheduler: Arc::clone(self), account }
    }
}

impl Claim {
    /// Runs `work` on a thread, which pauses for jobs that have used less. Fails if it panics.
    pub(crate) async fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let account = Arc::clone(&self.account);
        let turn = self.scheduler.cores.turn(&account);
        THREADS.run(move || turns::take(Some(turn), || call_with_account(&account, work))).await
    }

    /// The right to do short work on this async worker, unless jobs have their half of the workers.
    pub(super) fn spare_worker(&self) -> Option<SemaphorePermit<'_>> {
        let workers =
            self.scheduler.workers.get_or_init(|| Semaphore::new(Handle::current().metrics().num_workers() / 2));
        workers.try_acquire().ok()
    }

    /// Runs `work` on this thread, which never pauses.
    pub(crate) fn inline<T>(&self, work: impl FnOnce() -> T) -> T {
        self.scheduler.cores.charge(&self.account, || call_with_account(&self.account, work))
    }

    /// Awaits short `work`, such as parsing the job's request or encoding a part of its answer. It moves to a
    /// thread only if the node is busy, because that costs a tenth as much again.
    pub async fn compute<T: Send + 'static>(&self, mut work: BoxFuture<'static, T>) -> io::Result<T> {
        let on_worker = poll_fn(|context| match self.spare_worker().filter(|_| self.scheduler.cores.has_free()) {
            Some(_worker) => self.inline(|| work.as_mut().poll(context)).map(Some),
            None => Poll::Ready(None),
        });
        match on_worker.await {
            Some(output) => Ok(output),
            None => self.on_thread(move || Handle::current().wait_for(work)).await,
        }
    }

    /// The claim of a job on a node of its own.
    #[cfg(test)]
    pub(crate) fn alone() -> Self {
        let metrics = Metrics::register(&mut Default::default());
        let scheduler = Scheduler::new(NodeBudget::new(0), 1, Arc::new(metrolith_env::SystemClock::new()), &metrics);
        scheduler.claim(&TenantId::anonymous(), || true)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    async fn thread_of_work(claim: &Claim) -> Option<String> {
        claim.compute(async { std::thread::current().name().map(str::to_owned) }.boxed()).await.unwrap()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_answer_is_encoded_on_a_worker_only_while_one_is_spare_and_a_core_is_free() {
        let (claim, query_thread) = (Claim::alone(), Some("query".to_owned()));
        assert_ne!(thread_of_work(&claim).await, query_thread);
        let worker = claim.spare_worker().unwrap();
        assert_eq!(thread_of_work(&claim).await, query_thread);
        drop(worker);
        let heavy = claim.scheduler.claim(&TenantId::anonymous(), || true).account;
        heavy.charge(Duration::from_secs(1), 1);
        let mut turn = claim.scheduler.cores.turn(&heavy);
        turn.set_waiting(false);
        assert_eq!(thread_of_work(&claim).await, query_thread);
        assert!(claim.account.cpu() > Duration::ZERO);
    }

    #[tokio::test]
    async fn the_only_worker_runs_no_job() {
        assert!(Claim::alone().spare_worker().is_none());
    }
}
