//! A read-only node: a cluster of its own that lasts as long as its process, and follows the tables of another.
//!
//! *Invariants:* it neither reads nor changes a member's files in the data directory. A table advances only to a
//! version whose files are all there, because a replicated bucket receives objects in any order.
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
use crate::config::Config;
use crate::env::work::SpawnBoxed;
use crate::meta;
use crate::meta::amendment::Amendment;
use crate::model::Epoch;
use crate::store::catalog::{history, tables::newest_version};
use crate::store::layout::{self, TableDir};
use crate::store::{Bucket, Tables};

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
}

impl Components {
    pub(super) fn follow_bucket(&self, tasks: &mut JoinSet<()>) {
        let (bucket, tables) = (self.bucket.clone(), Arc::clone(&self.tables));
        let follower = Follower { bucket, tables, meta: self.meta.clone() };
        tasks.spawn_boxed(async move {
            loop {
                if let Err(e) = follower.follow_tables().await {
                    tracing::warn!(error = format!("{e:#}"), "cannot follow the bucket, serving an earlier state");
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
    }
}

impl Follower {
    async fn follow_tables(&self) -> anyhow::Result<()> {
        let follow = |dir: TableDir| async move { self.follow_table(&dir).await.with_context(|| dir.to_string()) };
        let results = stream::iter(self.tables.all().await?).map(follow).buffer_unordered(TABLES_IN_FLIGHT);
        results.boxed().collect::<Vec<_>>().await.into_iter().collect()
    }

    async fn follow_table(&self, dir: &TableDir) -> anyhow::Result<()> {
        let known = self.meta.views.current().tables.get(dir.tenant()).and_then(|table| table.version);
        let Some(version) = newest_version(&self.bucket, dir).await?.filter(|newest| Some(*newest) > known) else {
            return Ok(());
        };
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
