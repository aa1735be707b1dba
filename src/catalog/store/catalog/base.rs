//! The starting point for replaying a table's log: a checkpoint, or the empty table.
//!
//! *Invariants:* a checkpoint that another tool wrote, or that lists another tool's files, is used only if log entries
//! are missing, because such a checkpoint reflects that tool's changes, not the versions that meta committed.

use super::checkpoint::{self, Checkpoint};
use super::foreign;
use super::snapshot::TableSnapshot;
use crate::store::bucket::Bucket;
use crate::store::error::Error;
use crate::store::layout::TableDir;

pub(super) struct ReplayBase {
    /// The snapshot that later log entries are applied to.
    pub(super) snapshot: TableSnapshot,
    /// A foreign checkpoint to use instead if log entries have been deleted.
    pub(super) fallback: Option<TableSnapshot>,
}

impl ReplayBase {
    /// Loads the hinted checkpoint, or the empty table if there is no hint. Returns `None` if the hint or its
    /// checkpoint is unusable, or if its version does not satisfy `is_eligible`.
    pub(super) async fn from_hint(
        bucket: &Bucket,
        dir: &TableDir,
        is_eligible: impl Fn(u64) -> bool + Send + Sync,
    ) -> Result<Option<TableSnapshot>, Error> {
        let mut base = Self::empty(dir);
        let is_usable = match checkpoint::hinted_version(bucket, dir).await {
            Ok(None) => true,
            Ok(Some(version)) => is_eligible(version) && base.try_checkpoint(bucket, dir, version).await?,
            Err(e @ Error::Corrupt { .. }) => {
                tracing::warn!(table = %dir, error = %e, "corrupt checkpoint hint, listing checkpoints instead");
                false
            }
            Err(e) => return Err(e),
        };
        Ok(is_usable.then_some(base.snapshot))
    }

    /// Lists the log directory and loads the newest usable checkpoint whose version satisfies `is_eligible`. Defaults
    /// to the empty table.
    pub(super) async fn from_listing(
        bucket: &Bucket,
        dir: &TableDir,
        is_eligible: impl Fn(u64) -> bool + Send + Sync,
    ) -> Result<Self, Error> {
        let mut base = Self::empty(dir);
        let checkpoints = foreign::versions(bucket, dir).await?.checkpoints;
        for version in checkpoints.into_iter().rev().filter(|version| is_eligible(*version)) {
            if base.try_checkpoint(bucket, dir, version).await? {
                break;
            }
        }
        Ok(base)
    }

    fn empty(dir: &TableDir) -> Self {
        Self { snapshot: TableSnapshot::empty(dir), fallback: None }
    }

    /// Loads the checkpoint of `version` and returns whether it became the base. A corrupt checkpoint is skipped,
    /// because an older one and the entries after it give the same table.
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
