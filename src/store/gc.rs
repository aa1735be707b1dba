//! Garbage collection of orphaned data files and superseded checkpoints.
//!
//! *Invariants:* a data file is deleted only if all of these hold:
//! - Its name follows Metrolith's layout.
//! - Its last modification (by the bucket's clock) and its removal from the table, if any, are older than the grace
//!   period.
//! - Its commit is decided, so it will not be uploaded again or committed later.
//! - A table snapshot at least as new as that decision does not list it.
//!
//! *Terms:*
//! - *orphan*: a data file that the table does not list. Orphans come from flushes that crashed between upload and
//!   commit, from retries that split a block differently, and from compactions.
//! - *decided*: meta has committed the file's sequence number, or a later one, under the same transaction id.
//!
//! *Flow:*
//! 1. [`candidates`] lists the old files.
//! 2. The caller then reads meta and takes a table snapshot, which includes any file committed during the listing.
//! 3. [`sweep`] deletes the orphans.
//!
//! *Not here:* tracking decided flushes (`meta` passes its view), scheduling.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::TryStreamExt;
use object_store::ObjectMeta;
use object_store::path::Path;

use super::bucket::Bucket;
use super::catalog::{TableSnapshot, checkpoint};
use super::error::Error;
use super::layout::{self, BlockOrigin, DataFile, LogFile, TableDir};
use super::metrics::Metrics;
use crate::model::Epoch;

/// Failed deletions tolerated per table. After one more, the remaining files wait for the next sweep.
const MAX_DELETE_FAILURES: u32 = 10;

/// File counts from sweeping one table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct SweepStats {
    /// Files that were removed.
    pub removed: u64,
    /// Orphans that cannot be deleted yet.
    pub waiting: u64,
    /// Files that Metrolith did not write; never deleted.
    pub foreign: u64,
}

/// A table's candidates for deletion, listed before its snapshot is taken.
pub(crate) struct SweepCandidates {
    dir: TableDir,
    objects: Vec<(ObjectMeta, DataFile, BlockOrigin)>,
    checkpoints: Vec<(Path, u64)>,
    foreign: u64,
    now_ms: i64,
    grace: Duration,
}

/// Step one: lists a table's data files and checkpoints that are older than `grace` at `now_ms`.
pub(crate) async fn candidates(
    bucket: &Bucket,
    dir: &TableDir,
    now_ms: i64,
    grace: Duration,
) -> Result<SweepCandidates, Error> {
    let (objects, checkpoints) = (Vec::new(), Vec::new());
    let mut found = SweepCandidates { dir: dir.clone(), objects, checkpoints, foreign: 0, now_ms, grace };
    let mut listed = bucket.list(&layout::table(dir), None);
    let log = layout::log(dir);
    while let Some(object) = listed.try_next().await? {
        let is_old = is_older_than(object.last_modified.timestamp_millis(), now_ms, grace);
        if object.location.prefix_matches(&log) {
            let file = layout::parse_log_name(object.location.filename().unwrap_or_default());
            if let Some(LogFile::Checkpoint(version)) = file.filter(|_| is_old) {
                found.checkpoints.push((object.location, version));
            }
            continue;
        }
        let file = layout::relative_to_table(dir, &object.location).and_then(|relative| DataFile::parse(&relative));
        let Some((file, origin)) =
            file.and_then(|f| BlockOrigin::parse(dir.tenant(), &f.block).map(|origin| (f, origin)))
        else {
            found.foreign += 1;
            continue;
        };
        if is_old {
            found.objects.push((object, file, origin));
        }
    }
    Ok(found)
}

/// Meta's progress of flushes and compactions, which determines whether an unlisted file can still be committed.
pub(crate) struct DecidedFlushes<'a> {
    /// Last committed sequence number per transaction id.
    pub applications: &'a BTreeMap<String, u64>,
    /// Shards of epochs below this one will never flush again.
    pub first_epoch: Epoch,
}

/// Step two: deletes the candidates that `snapshot` does not list. `decided` must come from a view of meta taken after
/// step one, and `snapshot` must be at least as new as that view.
pub(crate) async fn sweep(
    bucket: &Bucket,
    metrics: &Metrics,
    candidates: SweepCandidates,
    snapshot: &TableSnapshot,
    decided: DecidedFlushes<'_>,
) -> Result<SweepStats, Error> {
    let SweepCandidates { now_ms, grace, .. } = candidates;
    assert!(snapshot.dir() == &candidates.dir, "BUG: swept with another table's snapshot");
    let mut swept = SweepStats { foreign: candidates.foreign, ..SweepStats::default() };
    let mut deleter = ObjectDeleter { bucket, metrics, removed: 0, failures: 0 };
    for (object, file, origin) in candidates.objects {
        let relative = file.relative();
        if snapshot.has_file(&relative) {
            continue;
        }
        // An undecided commit may be retried with the same file names, so its files may become live at any moment.
        let is_decided = decided.applications.get(&origin.app).is_some_and(|last| origin.sequence <= *last);
        let is_epoch_retired = origin.epoch.is_some_and(|epoch| epoch < decided.first_epoch);
        let in_grace_period =
            snapshot.removed_at(&relative).is_some_and(|removed| !is_older_than(removed, now_ms, grace));
        if in_grace_period || !(is_decided || is_epoch_retired) {
            swept.waiting += 1;
            continue;
        }
        deleter.remove(&object.location).await?;
    }
    if !candidates.checkpoints.is_empty() {
        // Readers start at the checkpoint named in `_last_checkpoint`. Log entries are never deleted.
        let current = checkpoint::last_version(bucket, &candidates.dir).await?;
        let replaced = || candidates.checkpoints.iter().filter(|(_, version)| Some(*version) < current);
        // Keep the newest superseded checkpoint: it may have just been replaced, with a reader about to open it.
        let newest = replaced().map(|(_, version)| *version).max();
        for (key, _) in replaced().filter(|(_, version)| Some(*version) < newest) {
            deleter.remove(key).await?;
        }
    }
    swept.removed = deleter.removed;
    Ok(swept)
}

/// Deletes objects, tolerating some failures so that one object cannot block the rest.
struct ObjectDeleter<'a> {
    bucket: &'a Bucket,
    metrics: &'a Metrics,
    removed: u64,
    failures: u32,
}

impl ObjectDeleter<'_> {
    async fn remove(&mut self, key: &Path) -> Result<(), Error> {
        match self.bucket.delete(key).await {
            Ok(()) => {
                self.metrics.orphans_removed.inc();
                self.removed += 1;
                tracing::info!(%key, "deleted unreferenced file");
            }
            Err(e) if self.failures < MAX_DELETE_FAILURES => {
                self.failures += 1;
                tracing::warn!(%key, error = %e, "cannot delete unreferenced file");
            }
            Err(e) => return Err(e),
        }
        Ok(())
    }
}

fn is_older_than(then_ms: i64, now_ms: i64, grace: Duration) -> bool {
    now_ms.saturating_sub(then_ms) > grace.as_millis() as i64
}
