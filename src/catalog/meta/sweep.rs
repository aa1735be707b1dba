//! One pass over all tables that replaces damaged checkpoints and removes files that are no longer needed.
//!
//! *Invariants:*
//! - For each table the order is: list the files, read its version from meta, load its catalog at that version or a
//!   later one; see [`gc`].
//! - A table is skipped until all its versions are in the bucket, whose catalog may otherwise still list removed files.
//! - A table with a version that meta lacks is skipped, because the files of that version would look like orphans.
//! - A table changed by another tool is skipped, because the files that the tool removed still hold the table's data.
//!
//! *Not here:* the deletion rule (`store::gc`), scheduling (`node`).

use std::time::Duration;

use super::machine::Views;
use crate::store::catalog::{Tables, checkpoint};
use crate::store::gc::{self, DecidedCommits, LogRetention, SweepStats};
use crate::store::{Bucket, Error, Metrics};
use metrolith_model::TenantId;

/// The inputs of one pass.
pub struct Sweep<'a> {
    pub bucket: &'a Bucket,
    pub tables: &'a Tables,
    pub views: &'a Views,
    pub metrics: &'a Metrics,
    pub now_ms: i64,
    /// Minimum age of a file to delete.
    pub grace: Duration,
}

impl Sweep<'_> {
    /// Sweeps the table of every known tenant. A failure is logged and does not stop the other tables.
    pub async fn run(&self, log_retention: impl Fn(&TenantId) -> LogRetention) -> SweepStats {
        if let Err(e) = self.register_tables().await {
            tracing::warn!(error = %e, "tables not registered, the next pass tries again");
        }
        let mut total = SweepStats::default();
        let tenants: Vec<TenantId> = self.views.current().tables.keys().cloned().collect();
        for tenant in tenants {
            match self.table(&tenant, log_retention(&tenant)).await {
                Ok(stats) => {
                    total.removed += stats.removed;
                    total.waiting += stats.waiting;
                    total.foreign += stats.foreign;
                }
                Err(e) => tracing::warn!(%tenant, error = %e, "sweep of a table failed, the next pass tries again"),
            }
        }
        total
    }

    /// Registers the tables that the copier has not: those of an earlier release or of a backup.
    async fn register_tables(&self) -> Result<(), Error> {
        let registered = self.bucket.registered_tables().await?;
        let state = self.views.current();
        for (tenant, table) in &state.tables {
            let dir = table.dir(tenant);
            if table.copied.is_some() && !registered.contains(&dir) {
                self.bucket.register_table(&dir).await?;
            }
        }
        Ok(())
    }

    async fn table(&self, tenant: &TenantId, log_retention: LogRetention) -> Result<SweepStats, Error> {
        // A table's directory never changes, so it can be read before the listing.
        let Some(dir) = self.views.current().tables.get(tenant).map(|table| table.dir(tenant)) else {
            return Ok(SweepStats::default());
        };
        let candidates = gc::candidates(self.bucket, &dir, self.now_ms, self.grace).await?;
        let state = self.views.current();
        // `copied` is the newest version that is confirmed to be in the bucket.
        let Some(table) = state.tables.get(tenant).filter(|table| table.copied == table.version) else {
            return Ok(SweepStats::default());
        };
        if let Some(version) = candidates.newest_version().filter(|newest| Some(*newest) > table.version) {
            tracing::warn!(%tenant, version, "table not swept: the bucket has a version that the cluster lacks");
            return Ok(SweepStats::default());
        }
        let snapshot = self.tables.at(&dir, table.version, |version| table.pending_at(version)).await?;
        if let Some(commit) = snapshot.foreign() {
            let (tenant, bucket) = (tenant.clone(), self.bucket.url().to_owned());
            return Err(Error::Foreign { tenant, bucket, commit: commit.clone() });
        }
        // Repair only if the catalog was loaded at the copied version: later versions may not be in the bucket yet.
        if snapshot.version() == table.copied
            && checkpoint::repair(self.bucket, &snapshot, &candidates.checkpoints).await?
        {
            self.metrics.checkpoints_repaired.inc();
            // The repair has outdated the listing, so deletion waits for the next pass.
            return Ok(SweepStats::default());
        }
        // Shards of epochs before `first_epoch` never flush again: they were emptied, or belong to an earlier cluster.
        let first_epoch = state.epochs.first().map_or(state.shard_map.epoch, |map| map.epoch);
        // These tell the sweep which commits can no longer happen, so that their uploaded files are safe to delete.
        let decided = DecidedCommits { applications: &state.applications, first_epoch };
        gc::sweep(self.bucket, self.metrics, candidates, &snapshot, decided, log_retention).await
    }
}

#[cfg(test)]
mod tests;
