//! A read-only node: a cluster of its own that lasts as long as its process, and follows the tables of another.
//!
//! *Invariants:* it neither reads nor changes a member's files in the data directory. A table advances only to a
//! version whose files are all there, because a replicated bucket receives objects in any order. After a restore or
//! a take-over, a version's number may stand for another commit, so all tables are read anew.
//!
//! *Not here:* refusing writes (`store::fence`, `api::http`).

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::task::JoinSet;

use super::components::Components;
use metrolith_catalog::meta;
use metrolith_catalog::meta::amendment::Amendment;
use metrolith_catalog::store::catalog::{ForeignCommit, history, tables::newest_version};
use metrolith_catalog::store::generation::{Generation, Marker};
use metrolith_catalog::store::layout::{self, TableDir};
use metrolith_catalog::store::{Bucket, Tables};
use metrolith_config::Config;
use metrolith_env::work::SpawnBoxed;
use metrolith_model::Epoch;

/// No owner reaches it, so no block is taken for an unfinished flush of this node's empty shard.
pub(super) const EPOCH: Epoch = Epoch(1 << 31);
const POLL_INTERVAL: Duration = Duration::from_secs(10);
const TABLES_IN_FLIGHT: usize = 16;

/// Returns the directory of the node's log, without that of its last run.
pub(super) fn empty_log_dir(config: &Config) -> anyhow::Result<PathBuf> {
    let dir = config.data_dir.join("read-only");
    match std::fs::remove_dir_all(&dir) {
        Err(e) if e.kind() != ErrorKind::NotFound => Err(e).with_context(|| format!("remove {}", dir.display())),
        _ => Ok(dir),
    }
}

struct Follower {
    bucket: Bucket,
    tables: Arc<Tables>,
    meta: meta::Client,
    /// The owner marker and the generation at the last poll.
    seen: Option<(String, Option<Generation>)>,
    /// The tables that are still served as they were before those changed.
    outdated: BTreeSet<TableDir>,
}

impl Components {
    pub(super) fn follow_bucket(&self, tasks: &mut JoinSet<()>) {
        let (bucket, tables) = (self.bucket.clone(), Arc::clone(&self.tables));
        let mut follower = Follower { bucket, tables, meta: self.meta.clone(), seen: None, outdated: BTreeSet::new() };
        tasks.spawn_boxed(async move {
            loop {
                if let Err(e) = follower.poll().await {
                    tracing::warn!(error = format!("{e:#}"), "cannot follow the bucket, serving an earlier state");
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
    }
}

impl Follower {
    async fn poll(&mut self) -> anyhow::Result<()> {
        let is_whole = self.check_generation().await;
        anyhow::ensure!(!matches!(is_whole, Ok(false)), "it is being restored");
        // A node that may read only the tables still follows them.
        self.follow_tables().await?;
        is_whole.map(drop)
    }

    /// Returns `false` while a restore is under way.
    async fn check_generation(&mut self) -> anyhow::Result<bool> {
        let Some(owner) = self.bucket.owner().await? else { return Ok(true) };
        let is_whole = !matches!(Marker::parse(&owner), Marker::Restoring(_));
        let current = (owner, self.bucket.generation().await?);
        if self.seen.as_ref().is_some_and(|seen| *seen != current) {
            tracing::info!(owner = current.0, "the bucket was restored or taken over: reading its tables anew");
            self.outdated.extend(self.meta.views.current().tables.iter().map(|(tenant, table)| table.dir(tenant)));
        }
        self.seen = Some(current);
        Ok(is_whole)
    }

    async fn follow_tables(&mut self) -> anyhow::Result<()> {
        let (mut dirs, this) = (self.outdated.clone(), &*self);
        dirs.extend(this.tables.all().await?);
        let follow = |dir: TableDir| async move { (this.follow_table(&dir).await, dir) };
        let results: Vec<_> = stream::iter(dirs).map(follow).buffer_unordered(TABLES_IN_FLIGHT).boxed().collect().await;
        let mut outcome = Ok(());
        for (result, dir) in results {
            if result.is_ok() {
                self.outdated.remove(&dir);
            }
            outcome = outcome.and(result.with_context(|| dir.to_string()));
        }
        outcome
    }

    /// Serves the table as a node that starts now would.
    async fn read_anew(&self, dir: &TableDir, newest: Option<u64>) -> anyhow::Result<()> {
        let tenant = dir.tenant().clone();
        let amendment = match newest {
            Some(version) => {
                let id = self.tables.read(dir, version, &|_| None).await?.table_id().to_owned();
                Amendment::FollowTable { tenant, id, version }
            }
            None => Amendment::ForgetTable(tenant),
        };
        // No query may apply the new version to the old table, nor leave an old version in the cache.
        self.tables.forget(dir).await;
        amendment.propose(&self.meta).await?;
        self.tables.forget(dir).await;
        Ok(())
    }

    /// Leaves out what another tool has appended: a repair deletes that, and the owner then reuses its numbers.
    async fn newest_own_version(&self, dir: &TableDir, known: Option<u64>) -> anyhow::Result<Option<u64>> {
        let mut newest = newest_version(&self.bucket, dir).await?;
        while let Some(version) = newest.filter(|newest| Some(*newest) > known) {
            let entry = self.bucket.get_if_exists(&layout::log_entry(dir, version)).await?;
            let Some(commit) = entry.and_then(|bytes| ForeignCommit::of_bytes(version, &bytes)) else { break };
            tracing::warn!(table = %dir, %commit, "ignoring a commit of another tool: see `metrolith table repair`");
            newest = version.checked_sub(1);
        }
        Ok(newest)
    }

    async fn follow_table(&self, dir: &TableDir) -> anyhow::Result<()> {
        let known = self.meta.views.current().tables.get(dir.tenant()).and_then(|table| table.version);
        let newest = self.newest_own_version(dir, known.filter(|_| !self.outdated.contains(dir))).await?;
        // A replica of the bucket may get the new marker before it loses the old versions.
        if self.outdated.contains(dir) || (newest.is_some() && newest < known) {
            return self.read_anew(dir, newest).await;
        }
        let Some(version) = newest.filter(|newest| Some(*newest) > known) else { return Ok(()) };
        let count = version + 1 - known.map_or(0, |known| known + 1);
        let (mut commits, mut removed) =
            (history::backwards(&self.bucket, dir, version, |_| None).take(count as usize), BTreeSet::new());
        // A backup has checkpoints in place of earlier commits, and writes them last.
        while let Some(Some(commit)) = commits.try_next().await? {
            for path in Vec::from_iter(commit.adds().map(|add| add.path.clone())) {
                let is_there = removed.contains(&path) || self.bucket.exists(&layout::table_file(dir, &path)).await?;
                anyhow::ensure!(is_there, "{path} of version {} has not arrived", commit.version);
            }
            removed.extend(commit.removes().map(|remove| remove.path.clone()));
        }
        let id = self.tables.at(dir, Some(version), |_| None).await?.table_id().to_owned();
        Ok(Amendment::FollowTable { tenant: dir.tenant().clone(), id, version }.propose(&self.meta).await?)
    }
}
