//! Copies committed table versions to the bucket, retrying until it succeeds.
//!
//! *Terms:* a version is *pending* from its commit until meta records the copy; the *backlog* is all pending versions.
//!
//! *Invariants:*
//! - Every step may be repeated or interrupted: copies are idempotent, and meta drops a version's content only once it
//!   is confirmed to be in the bucket.
//! - A table's versions reach the bucket in order, so an external reader never sees a gap.
//! - A table that cannot be copied does not block the others.
//!
//! *Not here:* the content of a version (`state`), the write itself (`store::catalog::log`), schema upgrades
//! (`upgrade`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};

use super::command::Command;
use super::machine::Views;
use super::metrics::Metrics;
use super::reply::MetaReply;
use super::state::{State, Table};
use super::upgrade;
use crate::store::catalog::{TableSchema, Tables, VersionWrite, checkpoint, write_version};
use crate::store::layout::TableDir;
use crate::store::{self, Bucket};
use metrolith_env::{Backoff, Clock};
use metrolith_model::TenantId;
use metrolith_model::error::{Error, HasKind, Kind};

/// Tables copied at a time.
const TABLES_IN_FLIGHT: usize = 32;

/// How often a non-leader checks whether it has become the leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Initial and maximum delay after a failed round; the delay doubles each time.
pub const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(30));

/// Proposes an entry to meta and returns the reply.
pub type Propose = Arc<dyn Fn(Bytes) -> BoxFuture<'static, Result<Bytes, Error>> + Send + Sync>;

/// Copies table versions. Active only on meta's leader, to avoid duplicate work.
pub struct Copier {
    pub bucket: Bucket,
    /// Used to build checkpoints.
    pub tables: Arc<Tables>,
    pub views: Views,
    /// Reports copied versions to meta.
    pub propose: Propose,
    /// The schema to which tables are upgraded.
    pub schema: TableSchema,
    /// Whether this node leads meta.
    pub is_leader: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Initial and maximum delay after a failed round, see [`RETRY_BACKOFF`].
    pub backoff: (Duration, Duration),
    /// Measures the age of the backlog.
    pub clock: Arc<dyn Clock>,
    pub metrics: Metrics,
    pub store_metrics: store::Metrics,
}

impl Copier {
    /// Copies until the state machine is gone or the future is dropped, which is safe at any point.
    #[metrolith_macros::boxed]
    pub async fn run(mut self) {
        let mut backoff = Backoff::doubling(self.backoff.0, self.backoff.1);
        let mut caught_up_at = self.clock.monotonic();
        loop {
            let state = self.views.current();
            // Update the metrics before copying, because backups wait for the backlog to reach zero.
            self.report_backlog(caught_up_at);
            if state.backlog().0 > 0 && !(self.is_leader)() {
                // Leadership changes are not signalled, so poll.
                self.metrics.blocked.clear();
                tokio::time::sleep(LEADER_POLL_INTERVAL).await;
                caught_up_at = self.clock.monotonic();
                continue;
            }
            if (self.is_leader)() && self.upgrade(&state).await {
                continue;
            }
            if state.backlog().0 > 0 {
                match self.copy_pending(&state).await {
                    true => backoff.reset(),
                    false => {
                        self.report_backlog(caught_up_at);
                        tokio::time::sleep(backoff.next_delay()).await;
                        // Back off only without progress, so that one blocked table does not delay the others.
                        let sum_of_copied_versions =
                            |state: &State| state.tables.values().filter_map(|table| table.copied).sum::<u64>();
                        if sum_of_copied_versions(&self.views.current()) > sum_of_copied_versions(&state) {
                            backoff.reset();
                        }
                        continue;
                    }
                }
            }
            caught_up_at = self.clock.monotonic();
            self.report_backlog(caught_up_at);
            if self.views.changed().await.is_none() {
                return;
            }
            // Nothing was pending during the wait.
            caught_up_at = self.clock.monotonic();
        }
    }

    /// Tries once to copy everything pending in `state`. Returns whether all of it was copied and recorded in meta.
    pub async fn copy_pending(&self, state: &State) -> bool {
        let pending_tables = state.tables.iter().filter(|(_, table)| !table.pending.is_empty());
        let work: Vec<_> = pending_tables.map(|(tenant, table)| (tenant.clone(), table.clone())).collect();
        let tables = work.len();
        let copies: Vec<(TenantId, Option<u64>, bool)> = stream::iter(work)
            .map(|(tenant, table)| async move {
                let last_copied = self.copy_table(&tenant, &table).await;
                (tenant, last_copied, last_copied == table.version)
            })
            .buffer_unordered(TABLES_IN_FLIGHT)
            .collect()
            .await;
        let is_complete = copies.iter().filter(|(_, _, is_complete)| *is_complete).count() == tables;
        let copied: Vec<_> =
            copies.into_iter().filter_map(|(tenant, last_copied, _)| Some((tenant, last_copied?))).collect();
        if copied.is_empty() {
            return is_complete;
        }
        let entry = Command::Copied(copied.clone()).encode();
        match (self.propose)(entry).await.map(|reply| MetaReply::decode(&reply)) {
            Ok(Ok(MetaReply::Done)) => {}
            Ok(reply) => {
                tracing::error!(?reply, "meta refused the copied table versions");
                return false;
            }
            Err(e) => {
                // This node lost leadership or is shutting down. The next leader finds the versions already copied.
                tracing::debug!(error = %e, "copied table versions could not be recorded in meta");
                return false;
            }
        }
        // Write checkpoints concurrently: one flush adds a version to many tables, so many fall due together.
        let write_checkpoint = |(tenant, last_copied): (TenantId, u64)| async move {
            let Some(table) = state.tables.get(&tenant) else { return };
            self.checkpoint_if_due(&table.dir(&tenant), table.copied, last_copied).await;
        };
        stream::iter(copied).for_each_concurrent(TABLES_IN_FLIGHT, write_checkpoint).await;
        is_complete
    }

    /// Upgrades the next few tables to the newest schema. Returns whether this created versions to copy.
    async fn upgrade(&self, state: &State) -> bool {
        let schema = upgrade::schema_for(state, &self.schema);
        let Some(commit) = upgrade::next_commit(state, &schema, self.clock.now_ms()) else { return false };
        let tables = commit.tables.len();
        match (self.propose)(Command::Commit(commit).encode()).await.map(|reply| MetaReply::decode(&reply)) {
            Ok(Ok(MetaReply::Committed(committed))) if !committed.repeat => {
                tracing::info!(tables, schema = schema.version, "upgraded tables to the newest schema");
                true
            }
            // Another node was faster or is now the leader; retry on the next state change.
            reply => {
                tracing::debug!(?reply, tables, "schema upgrade postponed");
                false
            }
        }
    }

    /// Copies a table's versions in order until one fails. Returns the last version copied, if any.
    async fn copy_table(&self, tenant: &TenantId, table: &Table) -> Option<u64> {
        let (dir, mut last_copied) = (table.dir(tenant), None);
        if let Err(e) = self.bucket.check_version(&dir, table.copied).await {
            self.metrics.copy_failures.inc();
            tracing::warn!(%tenant, error = %e, "table version not copied, will retry");
            return None;
        }
        for (version, content) in table.pending() {
            match write_version(&self.bucket, &self.store_metrics, &dir, version, content).await {
                Ok(written) => {
                    last_copied = Some(version);
                    self.metrics.set_blocked(tenant, 0);
                    if written == VersionWrite::Created {
                        self.metrics.copied.inc();
                    }
                }
                Err(e) => {
                    self.metrics.copy_failures.inc();
                    if e.kind() == Kind::Corrupt {
                        self.metrics.conflicts.inc();
                        self.metrics.set_blocked(tenant, table.pending.len());
                        tracing::error!(
                            %tenant, version, waiting = table.pending.len(), error = %e,
                            "commits to a table are blocked: the version in the bucket differs from the cluster's"
                        );
                    } else {
                        tracing::warn!(%tenant, version, error = %e, "table version not copied, will retry");
                    }
                    break;
                }
            }
        }
        if table.copied.is_none()
            && last_copied.is_some()
            && let Err(e) = self.bucket.register_table(&dir).await
        {
            tracing::warn!(%tenant, error = %e, "table not registered, the next sweep tries again");
        }
        last_copied
    }

    /// Writes a checkpoint when the versions copied passed a multiple of [`checkpoint::VERSION_INTERVAL`].
    async fn checkpoint_if_due(&self, dir: &TableDir, previously_copied: Option<u64>, last_copied: u64) {
        let due_version = last_copied / checkpoint::VERSION_INTERVAL * checkpoint::VERSION_INTERVAL;
        if due_version == 0 || previously_copied >= Some(due_version) {
            return;
        }
        let written = async {
            let snapshot = self.tables.at_exact(dir, due_version).await?;
            // Write none if another Delta tool has changed the table: a checkpoint would lose the record of which files
            // that tool removed.
            match snapshot.foreign() {
                Some(_) => Ok(false),
                None => checkpoint::write(&self.bucket, &snapshot).await.map(|()| true),
            }
        };
        match written.await {
            Ok(written) => {
                self.store_metrics.checkpoints_written.inc_by(u64::from(written));
            }
            // Checkpoints only speed up reads; retry at the next multiple.
            Err(e) => tracing::warn!(table = %dir, version = due_version, error = %e, "checkpoint not written"),
        }
    }

    fn report_backlog(&self, caught_up_at: Duration) {
        let (versions, bytes) = self.views.current().backlog();
        self.metrics.backlog_versions.set(versions as i64);
        self.metrics.backlog_bytes.set(bytes as i64);
        let age = if versions == 0 { Duration::ZERO } else { self.clock.monotonic().saturating_sub(caught_up_at) };
        self.metrics.backlog_age.set(age.as_secs_f64());
    }
}

#[cfg(test)]
mod tests;
