//! Runs every read as a job: registered, under a permit, on a blocking thread and with a timeout.
//!
//! *Invariants:*
//! - At most `max_concurrency` jobs run, plus as many fragments of other nodes' queries. The separate pools prevent
//!   deadlock between nodes.
//! - Tenants are served round-robin; the timeout includes time in the queue.
//! - A job that is abandoned, times out or is cancelled returns at once, but keeps its permit until its thread ends.
//! - Every job is counted once, and logged if slow, however it ends.
//!
//! *Not here:* the work itself (`query::frontend`, `query::lookup`, `query::read`).

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::runtime::Handle;

use super::active::{Active, Job, QueryKind};
use super::budget::{QueryBudget, Scope};
use super::frontend::Queries;
use super::leaf::{Leaf, unless_ended};
use crate::error::{Error, Kind};
use crate::store::counted::counting;

/// The reason a job did not complete.
#[derive(Debug, thiserror::Error)]
pub enum Interrupted {
    #[error("timed out")]
    TimedOut,
    #[error("cancelled")]
    Cancelled,
    #[error("{0}")]
    Crowded(Error),
    /// The job's thread panicked or was shut down.
    #[error("stopped unexpectedly")]
    Lost,
}

impl From<Interrupted> for Error {
    fn from(why: Interrupted) -> Self {
        match why {
            Interrupted::TimedOut => Error::new(Kind::Unavailable, "look-up took longer than query.timeout"),
            Interrupted::Cancelled => Error::new(Kind::Cancelled, "look-up was canceled"),
            Interrupted::Crowded(e) => e,
            Interrupted::Lost => Error::new(Kind::Internal, "look-up stopped unexpectedly"),
        }
    }
}

/// How a job ended, for metrics and the slow-query log.
#[derive(Debug, Clone, Copy)]
pub enum Ended<'a> {
    Answered,
    Failed(&'a str),
    /// The caller stopped waiting.
    Abandoned,
}

/// A job's result. The job stays listed, and its memory charged, until this is dropped.
#[derive(Debug)]
pub struct Done<T> {
    pub value: T,
    pub active: Arc<Active>,
}

impl Queries {
    /// Runs `work` as a job.
    pub(super) async fn job<T, E>(
        &self,
        job: Job,
        timeout: Option<Duration>,
        work: impl FnOnce(&Arc<Leaf>, &Arc<Active>, &Handle) -> Result<T, E> + Send + 'static,
    ) -> Result<Done<T>, E>
    where
        T: Send + 'static,
        E: From<Interrupted> + std::fmt::Display + Send + 'static,
    {
        let active = self.begin(job);
        let measured = Measured { queries: self, active: &active, open: true };
        let outcome = self.run_in_time(&active, timeout, work).await;
        match &outcome {
            Ok(_) => measured.end(Ended::Answered),
            Err(e) => measured.end(Ended::Failed(&e.to_string())),
        }
        outcome.map(|value| Done { value, active })
    }

    /// Runs a look-up in heads and blocks.
    pub async fn look_up<T: Send + 'static>(
        &self,
        job: Job,
        find: impl for<'a> FnOnce(&'a Leaf, &'a Active) -> BoxFuture<'a, Result<T, Error>> + Send + 'static,
    ) -> Result<Done<T>, Error> {
        self.job(job, None, |leaf, active, runtime| {
            runtime.block_on(counting(Arc::clone(&active.fetched), unless_ended(&active.stop, find(leaf, active))))
        })
        .await
    }

    /// Registers a job and creates its budget.
    pub fn begin(&self, job: Job) -> Arc<Active> {
        let now = (self.clock.now_ms(), self.clock.monotonic());
        let limit = self.options.limits.max_bytes as u64;
        let scope = Scope::of(&self.leaf.config.limits_of(&job.tenant), now.0);
        self.active.begin(job, now, |cancel| QueryBudget::new(Arc::clone(&self.node), limit, cancel).within(scope))
    }

    async fn run_in_time<T, E>(
        &self,
        active: &Arc<Active>,
        timeout: Option<Duration>,
        work: impl FnOnce(&Arc<Leaf>, &Arc<Active>, &Handle) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<Interrupted> + Send + 'static,
    {
        let timeout = timeout.map_or(self.options.timeout, |t| t.min(self.options.timeout));
        if timeout.is_zero() {
            // The timer alone would not stop a job that never has to wait.
            return Err(Interrupted::TimedOut.into());
        }
        // A client disconnect drops this future, and the guard with it.
        let guard = CancelOnDrop(Some(active));
        let outcome = tokio::select! {
            outcome = self.run_in_place(active, work) => outcome,
            () = tokio::time::sleep(timeout) => {
                active.cancel.time_out();
                active.stop.cancel();
                Err(Interrupted::TimedOut.into())
            }
            () = active.stop.cancelled() => Err(Interrupted::Cancelled.into()),
        };
        guard.disarm();
        outcome
    }

    async fn run_in_place<T, E>(
        &self,
        active: &Arc<Active>,
        work: impl FnOnce(&Arc<Leaf>, &Arc<Active>, &Handle) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<Interrupted> + Send + 'static,
    {
        let places = if active.job.kind == QueryKind::Fragment { &self.fragments } else { &self.places };
        let place = places.take(&active.job.tenant).await.map_err(Interrupted::Crowded)?;
        active.spend(|s| s.queue = self.clock.monotonic().saturating_sub(active.since));
        let (leaf, active, clock) = (Arc::clone(&self.leaf), Arc::clone(active), Arc::clone(&self.clock));
        let runtime = Handle::current();
        // Decoding and evaluation are CPU-bound. The permit and memory are held until the thread ends, which for a
        // cancelled job is after its response.
        let on_thread = move || {
            let _place = place;
            let before = clock.thread_cpu();
            let outcome = work(&leaf, &active, &runtime);
            let cpu = clock.thread_cpu().zip(before).map(|(now, before)| now.saturating_sub(before));
            active.spend(|s| s.cpu = cpu);
            outcome
        };
        tokio::task::spawn_blocking(on_thread).await.map_err(|_| Interrupted::Lost)?
    }
}

/// Counts and logs a job when it ends or is dropped.
struct Measured<'a> {
    queries: &'a Queries,
    active: &'a Active,
    open: bool,
}

impl Measured<'_> {
    fn end(mut self, ended: Ended<'_>) {
        self.note(ended);
    }

    fn note(&mut self, ended: Ended<'_>) {
        self.open = false;
        let took = self.queries.clock.monotonic().saturating_sub(self.active.since);
        self.queries.metrics.finished(self.active, took, matches!(ended, Ended::Answered));
        self.queries.slow.note(self.active, took, ended);
    }
}

impl Drop for Measured<'_> {
    fn drop(&mut self) {
        if self.open {
            self.note(Ended::Abandoned);
        }
    }
}

/// Cancels a job when the future that waits for it is dropped.
struct CancelOnDrop<'a>(Option<&'a Active>);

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
