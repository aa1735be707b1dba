//! Read-modify-write access to a tenant's table, for commits that are valid only for the version they were based on.
//!
//! *Invariants:* [`TableEditor::commit_if_unchanged`] takes effect only if no other commit to the table, and no new
//! epoch, came after the view that it is given.
//!
//! *Not here:* flushes and history, which are valid for any version (`ingest::flush`).

use std::sync::Arc;
use std::time::Duration;

use super::client::Client;
use super::command::{Command, Commit};
use super::reply::{MetaReply, Refusal};
use super::state::State;
use super::upgrade::schema_for;
use crate::store::Bucket;
use crate::store::catalog::actions::table_lines;
use crate::store::catalog::{TableChange, TableSchema, TableSnapshot, Tables, checkpoint};
use metrolith_model::TenantId;
use metrolith_model::cold::CollectTree;
use metrolith_model::error::{Error, HasKind, Kind};

/// Maximum attempts of a conditional commit. An attempt fails if another commit to the table comes first.
pub const MAX_ATTEMPTS: usize = 50;
/// Twice the longest pause of the copier, which may still be backing off when the bucket has returned.
const COPY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, metrolith_macros::SendSync)]
pub struct TableEditor {
    pub meta: Client,
    pub tables: Arc<Tables>,
    pub bucket: Bucket,
    /// Columns of the tables.
    pub schema: TableSchema,
}

/// A table and the state of meta that it belongs to.
pub struct TableView {
    pub state: Arc<State>,
    /// At least as new as `state`.
    pub table: Arc<TableSnapshot>,
}

impl TableView {
    pub fn version(&self) -> u64 {
        self.table.version().unwrap_or(0)
    }
}

/// Converts any error with a kind.
pub fn to_error(e: impl HasKind + std::fmt::Display) -> Error {
    Error::new(e.kind(), e.to_string())
}

impl TableEditor {
    /// Returns the table with every commit acknowledged before the call; `None` if the tenant has no table.
    #[metrolith_macros::boxed]
    pub async fn read(&self, tenant: &TenantId) -> Result<Option<TableView>, Error> {
        self.meta.barrier().await.map_err(to_error)?;
        let state = self.meta.views.current();
        let Some(entry) = state.tables.get(tenant).filter(|entry| entry.version.is_some()) else { return Ok(None) };
        let table = self.tables.at(&entry.dir(tenant), entry.version, |version| entry.pending_at(version)).await;
        // Meta has committed this version, so its absence is not the client's mistake.
        let table =
            table.map_err(|e| if e.is_damage() { Error::new(Kind::Corrupt, e.to_string()) } else { to_error(e) });
        Ok(Some(TableView { table: table?, state }))
    }

    /// If the table's log in the bucket is damaged, writes a checkpoint without files, from which the log goes on. This
    /// gives up the table's samples: the sweep deletes their files.
    #[metrolith_macros::boxed]
    pub async fn empty_if_damaged(&self, tenant: &TenantId) -> Result<(), Error> {
        self.meta.barrier().await.map_err(to_error)?;
        let state = self.meta.views.current();
        let Some(table) = state.tables.get(tenant) else { return Ok(()) };
        let (dir, Some(version)) = (table.dir(tenant), table.copied) else { return Ok(()) };
        match self.tables.read(&dir, version, &|_| None).await {
            Err(e) if e.is_damage() => tracing::warn!(%tenant, version, error = %e, "emptying a damaged table"),
            outcome => return outcome.map(drop).map_err(to_error),
        }
        let header = table_lines(&table.id, &schema_for(&state, &self.schema), self.meta.clock.now_ms(), true);
        let mut empty = TableSnapshot::without_files(&dir, version, &header).map_err(to_error)?;
        let copied = table.transactions.iter().filter(|(_, transaction)| transaction.version <= version);
        empty.txns = copied.map(|(app, transaction)| (app.clone(), transaction.sequence)).collect_tree();
        checkpoint::write(&self.bucket, &empty).await.map_err(to_error)
    }

    /// Like [`Self::read`], but creates a missing table.
    #[metrolith_macros::boxed]
    pub async fn read_or_create(&self, tenant: &TenantId) -> Result<TableView, Error> {
        for _ in 0..MAX_ATTEMPTS {
            let view = self.read(tenant).await?;
            let state = self.meta.views.current();
            if let Some(view) = view {
                return Ok(view);
            }
            // A constant sequence number is enough: the commit applies only while the table does not exist.
            let commit = self.render(&state, format!("create-{tenant}"), 1, tenant, &TableChange::default());
            self.propose(Command::CommitIf { commit, version: None, epoch: state.shard_map.epoch }).await?;
        }
        Err(overtaken(tenant))
    }

    /// Commits `change` as the version after `view`. Returns `false` if the table or the epoch has changed; the caller
    /// must then read the table again. `false` does not prove that `change` was not committed: a proposal that is
    /// retried after a lost reply also returns it. `app` is the transaction id, and `sequence` numbers its commits.
    pub async fn commit_if_unchanged(
        &self,
        view: &TableView,
        (app, sequence): (String, u64),
        change: &TableChange,
    ) -> Result<bool, Error> {
        let commit = self.render(&view.state, app, sequence, view.table.tenant(), change);
        self.propose(Command::CommitIf { commit, version: view.table.version(), epoch: view.state.shard_map.epoch })
            .await
    }

    fn render(&self, state: &State, app: String, sequence: u64, tenant: &TenantId, change: &TableChange) -> Commit {
        let now_ms = self.meta.clock.now_ms();
        Commit::new(app, sequence, now_ms, now_ms, schema_for(state, &self.schema)).with_change(tenant.clone(), change)
    }

    async fn propose(&self, command: Command) -> Result<bool, Error> {
        match self.meta.propose(command).await? {
            MetaReply::Committed(committed) => Ok(!committed.repeat),
            MetaReply::Refused(Refusal::Conflict(_)) => Ok(false),
            MetaReply::Refused(refusal) => Err(to_error(refusal)),
            reply => Err(Error::new(Kind::Internal, format!("meta answered a commit with {reply:?}"))),
        }
    }

    /// Waits until the catalog in the bucket has `version`, so that it outlives the cluster.
    pub async fn wait_until_copied(&self, tenant: &TenantId, version: u64) -> Result<(), Error> {
        let mut views = self.meta.views.clone();
        while views.current().tables.get(tenant).is_none_or(|table| table.copied < Some(version)) {
            views.changed().await.ok_or_else(|| Error::new(Kind::Unavailable, "the node is stopping"))?;
        }
        Ok(())
    }

    /// Waits until the bucket has all commits to the table so far. An operator's command does so before it reports
    /// success, even if it found nothing to do: the commit of an interrupted run may be only on the nodes' disks.
    pub async fn confirm_copied(&self, tenant: &TenantId) -> Result<(), Error> {
        self.meta.barrier().await.map_err(to_error)?;
        let version = self.meta.views.current().tables.get(tenant).and_then(|table| table.version);
        let Some(version) = version else { return Ok(()) };
        tokio::time::timeout(COPY_TIMEOUT, self.wait_until_copied(tenant, version)).await.unwrap_or_else(|_| {
            let problem =
                "is committed, but has not reached the bucket: see `metrolith cluster status`, and repeat this";
            Err(Error::new(Kind::Unavailable, format!("version {version} of the table of tenant {tenant} {problem}")))
        })
    }
}

/// The error for a conditional commit that lost to other commits [`MAX_ATTEMPTS`] times.
pub fn overtaken(tenant: &TenantId) -> Error {
    Error::new(Kind::Unavailable, format!("other commits to the table of tenant {tenant} keep coming first: retry"))
}
