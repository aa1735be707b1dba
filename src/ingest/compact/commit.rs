//! Commits the results of jobs, which may end in any order.
//!
//! *Terms:* a sequence number is *decided* once no job that names its blocks with it can commit any more. The table
//! records the last such number, and the sweep deletes only orphans up to it (`store::gc`).
//!
//! *Flow:*
//! 1. Read the table again, with the next sequence number.
//! 2. Check that the job's scope is unchanged, and that its own number is not decided.
//! 3. Commit under the next number. Meta accepts each number once: if another job took it, start over.
//!
//! *Invariants:*
//! - Safety does not depend on leases or clocks. The table is as if the jobs had run one after another.
//! - Of two compacted blocks that may share a sample, the later has the higher sequence number, and so ranks after it.
//! - The last decided number never falls.
//!
//! *Not here:* what counts as a change (`scope`).

use std::sync::Arc;

use super::compactor::PlanningView;
use super::scope::Scope;
use super::{CompactError, Compactor};
use metrolith_catalog::meta::editor::{MAX_ATTEMPTS, overtaken};
use metrolith_catalog::meta::upgrade::schema_for;
use metrolith_catalog::meta::{Command, Commit, LeaseGuard, MetaReply};
use metrolith_catalog::store::catalog::{TableChange, TableSnapshot};
use metrolith_catalog::store::gc::{DECIDED_APP_ID, last_decided_compaction};
use metrolith_catalog::store::layout;
use metrolith_env::crash;
use metrolith_model::TenantId;

/// The right to change a scope of a table.
pub(super) struct Claim {
    /// The table as the job was planned on it, with only the blocks that the scope touches.
    pub view: PlanningView,
    pub scope: Scope,
    pub lease: Arc<LeaseGuard>,
}

impl Compactor {
    /// Commits the change of a job, whose first upload began at `uploaded_ms`.
    pub(super) async fn commit(
        &self,
        claim: &Claim,
        uploaded_ms: i64,
        mut change: TableChange,
    ) -> Result<(), CompactError> {
        if !claim.lease.is_valid() {
            return Err(CompactError::Superseded);
        }
        crash::point_on(self.me, "compact-uploaded");
        let (tenant, own_transactions) = (claim.view.table.tenant(), change.transactions.clone());
        for _ in 0..MAX_ATTEMPTS {
            let current = self.view(tenant).await?.ok_or(CompactError::Superseded)?;
            let may_be_swept =
                !change.adds.is_empty() && claim.view.sequence <= last_decided(&current.table, current.sequence);
            // An undo may revive deletes that the job knows nothing of.
            let last_undo = current.table.transactions().get(&layout::restore_app_id(tenant)).copied();
            if may_be_swept
                || last_undo > claim.view.table.version()
                || !claim.scope.is_unchanged(&claim.view.table, &current.table)
            {
                return Err(CompactError::Superseded);
            }
            crash::point_on(self.me, "compact-checked");
            change.transactions = vec![self.decision(&current.table, current.sequence, Some(&claim.lease))];
            change.transactions.extend(&own_transactions);
            if self.propose(&current, uploaded_ms, &change).await? {
                crash::point_on(self.me, "compact-committed");
                return Ok(());
            }
        }
        Err(CompactError::Meta(overtaken(tenant)))
    }

    /// The transaction with which the commit `sequence` records the last decided number. It spares the numbers of the
    /// running jobs, except the one that is `ending`, and `sequence` itself, which a job may be taking right now.
    pub(super) fn decision(
        &self,
        table: &TableSnapshot,
        sequence: u64,
        ending: Option<&Arc<LeaseGuard>>,
    ) -> (&'static str, u64) {
        let running = self.running_jobs(table.tenant()).into_iter();
        let others = running.filter(|job| ending.is_none_or(|lease| lease.name() != job.name(table.tenant())));
        let first_open = others.map(|job| job.sequence).fold(sequence, u64::min);
        let decided = first_open.saturating_sub(1).max(last_decided(table, sequence));
        (DECIDED_APP_ID, decided)
    }

    /// Whether the last commit spared the numbers of jobs that have ended since. In a table that gets no further
    /// commit, their files would never be swept.
    pub(super) fn has_numbers_to_decide(&self, view: &PlanningView) -> bool {
        last_decided(&view.table, view.sequence) + 2 < view.sequence
            && self.running_jobs(view.table.tenant()).is_empty()
    }

    pub(super) async fn decide_numbers(&self, tenant: &TenantId) -> Result<(), CompactError> {
        let Some(view) = self.view(tenant).await?.filter(|view| self.has_numbers_to_decide(view)) else {
            return Ok(());
        };
        let transactions = vec![self.decision(&view.table, view.sequence, None)];
        let change = TableChange { transactions, ..TableChange::default() };
        // A commit that comes first decides them too.
        self.propose(&view, self.clock.now_ms(), &change).await.map(drop)
    }

    /// Commits `change` under the view's sequence number. Returns `false` if that is taken, possibly by this very commit
    /// after a lost reply.
    async fn propose(&self, view: &PlanningView, uploaded_ms: i64, change: &TableChange) -> Result<bool, CompactError> {
        let (tenant, schema) = (view.table.tenant(), schema_for(&self.views.current(), &self.editor.schema));
        let commit =
            Commit::new(layout::compaction_app_id(tenant), view.sequence, self.clock.now_ms(), uploaded_ms, schema);
        let reply =
            self.meta.propose_entry(Command::Commit(commit.with_change(tenant.clone(), change)).encode()).await?;
        match MetaReply::decode(&reply) {
            Ok(MetaReply::Committed(committed)) => Ok(!committed.repeat),
            Ok(MetaReply::Refused(refusal)) => Err(refusal.into()),
            Ok(MetaReply::Done | MetaReply::Joined { .. } | MetaReply::Leased(_)) => {
                Err(CompactError::Refused("meta's reply contains no table versions".into()))
            }
            Err(e) => Err(CompactError::Refused(e.to_string())),
        }
    }
}

/// The last decided number of a table whose next commit has the number `sequence`.
fn last_decided(table: &TableSnapshot, sequence: u64) -> u64 {
    last_decided_compaction(table).unwrap_or(sequence - 1)
}
