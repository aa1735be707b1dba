//! The starting point for replaying a table's log: a checkpoint, or the empty table.
//!
//! *Invariants:* a checkpoint that another tool wrote, or that lists another tool's files, is used only if log entries
//! are missing. It reflects that tool's changes, not the versions that meta committed.

use super::checkpoint::{self, Checkpoint};
use super::foreign;
use super::snapshot::TableSnapshot;
use crate::store::bucket::Bucket;
use crate::store::error::Error;
use crate::store::layout::TableDir;

/// Maximum number of checkpoints to try, besides the hinted one, before replaying the whole log.
const MAX_CHECKPOINT_ATTEMPTS: usize = 3;

pub(super) struct ReplayBase {
    /// The snapshot that later log entries are applied to.
    pub(super) snapshot: TableSnapshot,
    /// A foreign checkpoint to use instead if log entries have been deleted.
    pub(super) fallback: Option<TableSnapshot>,
}

impl ReplayBase {
    /// Finds the newest usable checkpoint whose version satisfies `is_committed`. Defaults to the empty table.
    pub(super) async fn find(
        bucket: &Bucket,
        dir: &TableDir,
        is_committed: impl Fn(u64) -> bool + Send + Sync,
    ) -> Result<Self, Error> {
        let mut base = Self { snapshot: TableSnapshot::empty(dir), fallback: None };
        let hinted = match checkpoint::last_version(bucket, dir).await {
            Ok(None) => return Ok(base),
            Ok(hinted) => hinted.filter(|version| is_committed(*version)),
            Err(e @ Error::Corrupt { .. }) => {
                tracing::warn!(table = %dir, error = %e, "corrupt checkpoint hint, listing checkpoints instead");
                None
            }
            Err(e) => return Err(e),
        };
        if let Some(version) = hinted
            && base.try_checkpoint(bucket, dir, version).await?
        {
            return Ok(base);
        }
        let listed = foreign::versions(bucket, dir).await?.checkpoints;
        let others = listed.into_iter().rev().filter(|version| is_committed(*version) && Some(*version) != hinted);
        for version in others.take(MAX_CHECKPOINT_ATTEMPTS) {
            if base.try_checkpoint(bucket, dir, version).await? {
                break;
            }
        }
        Ok(base)
    }

    /// Loads the checkpoint of `version` and returns whether it became the base. Checkpoints are only an optimisation,
    /// so a corrupt one is skipped.
    async fn try_checkpoint(&mut self, bucket: &Bucket, dir: &TableDir, version: u64) -> Result<bool, Error> {
        let Checkpoint { snapshot, is_ours, .. } = match checkpoint::read(bucket, dir, version).await {
            Ok(checkpoint) => checkpoint,
            Err(e @ Error::Corrupt { .. }) => {
                tracing::warn!(table = %dir, version, error = %e, "checkpoint ignored");
                return Ok(false);
            }
            Err(e) => return Err(e),
        };
        if is_ours && snapshot.foreign().is_none() {
            self.snapshot = snapshot;
            return Ok(true);
        }
        tracing::warn!(table = %dir, version, "checkpoint ignored: another tool wrote it or some of its data files");
        self.fallback.get_or_insert(snapshot);
        Ok(false)
    }
}
