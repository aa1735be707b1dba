//! Makes rollups agree with restored raw samples, where a timestamp has had two values.
//!
//! A summary that has outlived its raw samples keeps its values against later writes. Among the raw samples that an
//! undo or a restore brings back, the later write wins.
//!
//! *Invariants:* a summary is replaced only if the raw samples of its hour are whole again.
//!
//! *Not here:* comparing blocks (`missing`), writing rollups (`rollup`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;

use super::commit::Claim;
use super::compactor::PlanningView;
use super::output::removes;
use super::parts::ALL_KEYS;
use super::rollup_plan::RollupUnit;
use super::scope::{JobLease, Scope};
use super::{CompactError, Compactor};
use metrolith_catalog::meta::editor::MAX_ATTEMPTS;
use metrolith_catalog::store::catalog::TableChange;
use metrolith_model::hours::whole_hours;
use metrolith_model::{Columns, TenantId, TimeRange};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The hours in which a timestamp of some series has two values, by their starts.
#[derive(Default)]
pub struct Disputes(BTreeSet<i64>);

impl Disputes {
    /// Compares two sets of samples of a series.
    pub(super) fn note(&mut self, a: &Columns, b: &Columns) {
        if a.timestamps.last() < b.timestamps.first() || b.timestamps.last() < a.timestamps.first() {
            return;
        }
        let value = |all: &Columns, at: usize| (all.values[at].to_bits(), all.histogram(at).map(|h| h.count.to_bits()));
        for (at, t) in a.timestamps.iter().enumerate() {
            if b.timestamps.binary_search(t).is_ok_and(|other| value(a, at) != value(b, other)) {
                self.0.insert(whole_hours(TimeRange::new(*t, *t)).start);
            }
        }
    }

    pub fn merge(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    pub fn hours(&self) -> Vec<TimeRange> {
        self.0.iter().map(|t| whole_hours(TimeRange::new(*t, *t))).collect()
    }
}

impl Compactor {
    /// Summarises ascending `hours` again. No head may have samples in them (`precedence`).
    #[metrolith_macros::boxed]
    pub async fn settle(&self, tenant: &TenantId, mut hours: Vec<TimeRange>) -> Result<(), CompactError> {
        let mut failures = 0;
        while !hours.is_empty() {
            let outcome = self.settle_first_unit(tenant, &hours).boxed().await;
            match outcome {
                Ok(end) => hours.retain(|hour| hour.start > end),
                Err(CompactError::Superseded) if failures < MAX_ATTEMPTS => {
                    failures += 1;
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Returns the end of that unit.
    async fn settle_first_unit(&self, tenant: &TenantId, hours: &[TimeRange]) -> Result<i64, CompactError> {
        let PlanningView { table, sequence } = self.view(tenant).await?.ok_or(CompactError::Superseded)?;
        let mut unit = RollupUnit::at(&table, hours[0].start).with_stale(hours.iter().copied());
        unit.prefers_raw = true;
        let job = JobLease { scope: Scope { times: unit.range(), keys: ALL_KEYS }, sequence };
        let lease = self.leases.acquire(&job.name(tenant)).await.map_err(CompactError::Meta)?;
        let lease = Arc::new(lease.ok_or(CompactError::Superseded)?);
        let table = Arc::new(table.with_blocks(job.scope.blocks(&table)));
        let claim = Claim { view: PlanningView { table, sequence }, scope: job.scope, lease };
        let stored = self.open(&unit.stored).await?;
        let output = self.write_rollup(&claim.view, self.output_of(&claim), &unit, stored).await?;
        // Values change, so cached results must not be used.
        let removes = removes(&claim.view.table, &unit.stored, true);
        let change = TableChange { adds: output.adds, removes, ..TableChange::default() };
        self.commit(&claim, output.started_ms, change).await?;
        Ok(unit.range().end)
    }
}
