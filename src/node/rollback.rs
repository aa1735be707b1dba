//! Detects a *rollback*: a cluster that runs on old copies of its data directories, and so lacks table versions that
//! the bucket has. It would hide their samples and reuse their numbers.
//!
//! *Invariants:*
//! - Only a commit of this cluster that meta lacks after a read barrier is proof. A lagging replica, another tool's
//!   commit, a damaged entry and a table that was copied into the bucket are not.
//! - An unavailable bucket or table does not keep the node from starting. The check then goes on in the background,
//!   and answers carry a warning until it has passed.
//!
//! *Not here:* a bucket that is older than meta (`bucket`), keeping the newer files (`meta::sweep`), one member on an
//! old copy (`amnesia`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use futures::{StreamExt, stream};
use tokio::sync::SetOnce;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::PermanentFailure;
use super::bucket::OWNER_TIMEOUT;
use super::components::Components;
use super::startup::unless_failed;
use metrolith_catalog::meta;
use metrolith_catalog::store::Tables;
use metrolith_catalog::store::catalog::foreign;
use metrolith_catalog::store::catalog::uncompared::Uncompared;
use metrolith_catalog::store::generation::Marker;
use metrolith_catalog::store::layout::{self, TableDir};
use metrolith_env::work::SpawnBoxed;

/// How long a starting node waits for the check, if the bucket responds.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Tables checked at a time.
const TABLES_IN_FLIGHT: usize = 32;

impl Components {
    /// Checks a single node at once, before it serves or commits anything. Other nodes need a majority for the check:
    /// it is returned, and they run it before they report ready.
    pub(super) async fn begin_rollback_check(
        &self,
        rejection_reason: &Arc<SetOnce<String>>,
        background: &mut JoinSet<()>,
    ) -> anyhow::Result<Option<RollbackCheck>> {
        if self.config.read_only {
            return Ok(None);
        }
        self.tables.set_uncompared(Uncompared::All);
        let check = RollbackCheck {
            tables: Tables::new(self.bucket.clone(), self.metrics.store.clone()),
            served: Arc::clone(&self.tables),
            meta: self.meta.clone(),
            cluster: self.me.cluster.clone(),
            passed: BTreeSet::new(),
        };
        if self.me.is_stateless || self.meta.views.current().stateful_nodes().count() > 1 {
            return Ok(Some(check));
        }
        check.run(rejection_reason, background).await.map(|()| None)
    }

    /// Catches up with the cluster, then runs the check that needed a majority.
    pub(super) async fn catch_up_and_check(
        &self,
        check: Option<RollbackCheck>,
        rejection_reason: &Arc<SetOnce<String>>,
        background: &mut JoinSet<()>,
    ) -> anyhow::Result<()> {
        unless_failed(&self.host, rejection_reason, self.catch_up()).await?;
        let Some(check) = check else { return Ok(()) };
        check.run(rejection_reason, background).await
    }
}

pub(super) struct RollbackCheck {
    /// A cache apart from `served`, which must not hold versions that meta lacks.
    tables: Tables,
    /// The tables that queries read.
    served: Arc<Tables>,
    meta: meta::Client,
    cluster: String,
    /// The tables that later attempts skip.
    passed: BTreeSet<TableDir>,
}

impl RollbackCheck {
    /// Fails after a rollback. If the check cannot finish now, it sets `rejection_reason` once it finds one.
    async fn run(
        mut self,
        rejection_reason: &Arc<SetOnce<String>>,
        background: &mut JoinSet<()>,
    ) -> anyhow::Result<()> {
        let first_attempt = async {
            timeout(OWNER_TIMEOUT, self.tables.bucket().owner()).await??;
            timeout(STARTUP_TIMEOUT, self.attempt()).await?
        };
        match first_attempt.await {
            Err(e) if !e.is::<PermanentFailure>() => {
                tracing::warn!(error = format!("{e:#}"), "cannot compare the data directory with the bucket yet");
                background.spawn_boxed(self.retry(Arc::clone(rejection_reason)));
                Ok(())
            }
            outcome => outcome,
        }
    }

    /// Runs until dropped.
    async fn retry(mut self, rejection_reason: Arc<SetOnce<String>>) {
        while let Err(e) = self.attempt().await {
            if e.is::<PermanentFailure>() {
                // If the cell is set, the node is exiting already.
                let _ = rejection_reason.set(e.to_string());
                break;
            }
            tracing::debug!(error = format!("{e:#}"), "cannot compare the data directory with the bucket yet");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        std::future::pending().await
    }

    /// Returns a [`PermanentFailure`] if the node must exit, and any other error if the check is incomplete.
    async fn attempt(&mut self) -> anyhow::Result<()> {
        let (url, cluster) = (self.tables.bucket().url(), &self.cluster);
        if let Some(owner) = self.tables.bucket().owner().await?.filter(|owner| owner != cluster) {
            anyhow::ensure!(!Marker::parse(&owner).is_of_restore(), "the bucket is being restored");
            bail!(PermanentFailure(super::bucket::taken_over(
                self.tables.bucket(),
                &format!("cluster {owner}"),
                cluster
            )));
        }
        let mut dirs = self.tables.all().await?;
        dirs.retain(|dir| !self.passed.contains(dir));
        let (tables, meta) = (&self.tables, &self.meta);
        let check = |dir: TableDir| async move { (forgotten_version(tables, meta, &dir).await, dir) };
        let (mut checks, mut outcome) = (stream::iter(dirs).map(check).buffer_unordered(TABLES_IN_FLIGHT), Ok(()));
        let mut failed = BTreeSet::new();
        while let Some((forgotten, dir)) = checks.next().await {
            match forgotten {
                Ok(None) => self.passed.extend([dir]),
                Ok(Some(version)) => bail!(PermanentFailure(format!(
                    "the data directory is older than bucket {url}: it lacks version {version} of the table of tenant \
                     {}. Start with the current data directory. If that is lost, start with an empty one and \
                     --take-over-bucket {cluster} (docs/backup.md). `metrolith import` then adds the \
                     samples that only this directory holds",
                    dir.tenant()
                ))),
                Err(e) => {
                    failed.insert(dir.tenant().clone());
                    outcome = Err(e);
                }
            }
        }
        self.served.set_uncompared(Uncompared::Only(failed));
        outcome
    }
}

/// Returns a version of the table that this cluster wrote to the bucket, but that meta does not have.
async fn forgotten_version(tables: &Tables, meta: &meta::Client, dir: &TableDir) -> anyhow::Result<Option<u64>> {
    let record = || meta.views.current().tables.get(dir.tenant()).cloned().unwrap_or_default();
    let listed = foreign::versions_after(tables.bucket(), dir, record().copied).await?.entries;
    if listed.is_empty() {
        return Ok(None);
    }
    // Meta commits a version before the bucket gets it, so after the barrier it must have all that were listed.
    meta.barrier().await.context("catch up with meta")?;
    let table = record();
    for version in listed.into_iter().filter(|version| Some(*version) > table.copied) {
        let Some(entry) = tables.bucket().get_if_exists(&layout::log_entry(dir, version)).await? else { continue };
        if table.pending_at(version).as_ref() != Some(&entry) && foreign::is_own_commit(version, &entry) {
            let is_known = table.copied.is_some() && table.dir(dir.tenant()) == *dir;
            return Ok((is_known || is_own_table(tables, meta, dir).await?).then_some(version));
        }
    }
    Ok(None)
}

/// Whether this cluster created the table in this directory.
async fn is_own_table(tables: &Tables, meta: &meta::Client, dir: &TableDir) -> anyhow::Result<bool> {
    let reason = match tables.latest(dir).await {
        Ok(table) if meta.views.current().has_created(dir.tenant(), table.table_id()) => return Ok(true),
        Ok(_) => "it was copied from another cluster or tenant".to_owned(),
        Err(e) if e.is_damage() => e.to_string(),
        Err(e) => return Err(e.into()),
    };
    tracing::warn!(table = %dir, reason, "the bucket has a table that this cluster does not serve");
    Ok(false)
}
