//! Shares the jobs of a table among nodes and cores.
//!
//! *Terms:* a *turn* is the work of one pass on one table.
//!
//! *Flow:* whenever the node has room for another job:
//! 1. Plan the first job whose scope overlaps no leased one, and lease its scope.
//! 2. Read the table again. Start over if the job is gone, or if an overlapping scope was leased first.
//! 3. Run the job beside the others.
//!
//! *Invariants:*
//! - Leases only prevent wasted work; `commit` is safe without them.
//! - A failure ends the turn, but only after the jobs that are running.
//!
//! *Not here:* planning and running a job (`job`), the order of stages (`compactor`).

use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::commit::Claim;
use super::compactor::{CompactionSummary, PlanningView};
use super::job::{Job, Stage, Work};
use super::scope::{JobLease, Scope};
use super::{CompactError, Compactor};
use metrolith_catalog::meta::LeaseGuard;
use metrolith_catalog::meta::editor::MAX_ATTEMPTS;
use metrolith_catalog::store::layout;
use metrolith_env::crash;
use metrolith_model::TenantId;

/// What the turns of a pass share.
pub(super) struct Pass {
    /// The number of jobs that may run at once.
    pub concurrency: usize,
    permits: Arc<Semaphore>,
    pub summary: Mutex<CompactionSummary>,
}

pub(super) struct Turn<'a> {
    pass: &'a Pass,
    pub tenant: &'a TenantId,
    /// No job starts after this monotonic time.
    pub deadline: Duration,
    /// Whether work was left to another node.
    pub is_elsewhere: bool,
}

enum Event {
    Claimed(Box<(Claim, Work, OwnedSemaphorePermit)>),
    /// No job can start. `is_blocked` if jobs remain nevertheless.
    NoJob {
        is_blocked: bool,
    },
    Finished,
}

impl Pass {
    pub(super) fn turn<'a>(&'a self, tenant: &'a TenantId) -> Turn<'a> {
        Turn { pass: self, tenant, deadline: Duration::MAX, is_elsewhere: false }
    }
}

impl Compactor {
    pub(super) fn begin_pass(&self) -> Pass {
        let concurrency = self.config.compaction.jobs();
        Pass { concurrency, permits: Arc::new(Semaphore::new(concurrency)), summary: Mutex::default() }
    }

    /// Acquires the lease of the table; `None` if another node holds it.
    pub(super) async fn lease_table(&self, turn: &Turn<'_>) -> Result<Option<Arc<LeaseGuard>>, CompactError> {
        self.lease(&layout::compaction_app_id(turn.tenant)).await
    }

    async fn lease(&self, name: &str) -> Result<Option<Arc<LeaseGuard>>, CompactError> {
        Ok(self.leases.acquire(name).await.map_err(CompactError::Meta)?.map(Arc::new))
    }

    /// A tenant's jobs on all nodes, in the order in which they were leased.
    pub(super) fn running_jobs(&self, tenant: &TenantId) -> Vec<JobLease> {
        self.leases.held(&JobLease::prefix(tenant)).iter().filter_map(|name| JobLease::parse(name)).collect()
    }

    /// Runs the jobs of a stage, until those that remain are in scopes that other nodes have leased.
    pub(super) async fn run_stage(&self, turn: &mut Turn<'_>, stage: &Stage) -> Result<(), CompactError> {
        let is_blocked = self.run_jobs(turn, stage).await?;
        turn.is_elsewhere |= is_blocked;
        Ok(())
    }

    /// Returns whether jobs remain.
    async fn run_jobs(&self, turn: &Turn<'_>, stage: &Stage) -> Result<bool, CompactError> {
        let mut events = FuturesUnordered::new();
        let (mut outcome, mut is_claiming, mut may_have_job) = (Ok(false), false, true);
        loop {
            if outcome.is_ok() && may_have_job && !is_claiming {
                (is_claiming, may_have_job) = (true, false);
                events.push(self.claim(turn, stage).boxed());
            }
            match events.next().await {
                None => return outcome,
                Some(Err(e)) if outcome.is_ok() => outcome = Err(e),
                Some(Err(e)) => tracing::warn!(tenant = %turn.tenant, error = %e, "a further compaction job failed"),
                Some(Ok(_)) if outcome.is_err() => {}
                Some(Ok(Event::Claimed(claimed))) => {
                    (is_claiming, may_have_job) = (false, true);
                    events.push(self.run_claimed(turn, *claimed).boxed());
                }
                Some(Ok(Event::NoJob { is_blocked })) => (is_claiming, outcome) = (false, Ok(is_blocked)),
                Some(Ok(Event::Finished)) => may_have_job = true,
            }
        }
    }

    /// Waits until the node has room for a job, and claims one.
    async fn claim(&self, turn: &Turn<'_>, stage: &Stage) -> Result<Event, CompactError> {
        let permit = Arc::clone(&turn.pass.permits).acquire_owned().await.map_err(|_| CompactError::Stopping)?;
        for _ in 0..MAX_ATTEMPTS {
            if self.clock.monotonic() >= turn.deadline {
                break;
            }
            let Some(view) = self.view(turn.tenant).await? else { return Ok(Event::NoJob { is_blocked: false }) };
            let running = self.running_jobs(turn.tenant);
            let is_free = |scope: &Scope| !running.iter().any(|job| job.scope.overlaps(scope));
            let Some(Job { scope, .. }) = self.find_job(&view.table, stage, &is_free) else {
                return Ok(Event::NoJob { is_blocked: !running.is_empty() && self.has_job(&view.table, stage) });
            };
            let wanted = JobLease { scope, sequence: view.sequence };
            let Some(lease) = self.lease(&wanted.name(turn.tenant)).await? else { continue };
            crash::point_on(self.me, "compact-leased");
            let Some(view) = self.view(turn.tenant).await? else { continue };
            if let Some((claim, work)) = self.confirm(&view, stage, &wanted, lease) {
                return Ok(Event::Claimed(Box::new((claim, work, permit))));
            }
        }
        Ok(Event::NoJob { is_blocked: true })
    }

    /// Plans a job again, on a view that was read after its lease was granted.
    fn confirm(
        &self,
        view: &PlanningView,
        stage: &Stage,
        leased: &JobLease,
        lease: Arc<LeaseGuard>,
    ) -> Option<(Claim, Work)> {
        let mut earlier = self.running_jobs(view.table.tenant()).into_iter().take_while(|job| job != leased);
        if earlier.any(|job| job.scope.overlaps(&leased.scope)) {
            return None;
        }
        let Job { scope, work } = self.find_job(&view.table, stage, &|scope| *scope == leased.scope)?;
        let table = Arc::new(view.table.with_blocks(scope.blocks(&view.table)));
        Some((Claim { view: PlanningView { table, sequence: view.sequence }, scope, lease }, work))
    }

    async fn run_claimed(
        &self,
        turn: &Turn<'_>,
        (claim, work, _permit): (Claim, Work, OwnedSemaphorePermit),
    ) -> Result<Event, CompactError> {
        let result = self.run_job(&claim, work, &turn.pass.summary).await;
        self.quarantine_unreadable(turn.tenant, result).map(|()| Event::Finished)
    }
}
