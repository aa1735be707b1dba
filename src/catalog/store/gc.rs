//! Garbage collection of a table's orphaned data files, and of old checkpoints and entries in its Delta Lake log.
//!
//! *Invariants:* a data file is deleted only if all of these hold:
//! - Its name follows Metrolith's layout.
//! - Its last modification (by the bucket's clock) and its removal from the table, if any, are older than the grace
//!   period (`store.gc_age`).
//! - Its commit is decided, so it will not be uploaded again or committed later.
//! - A table snapshot at least as new as that decision does not list it.
//!
//! A bag of the trash is deleted once it is older than the grace period. Its delete is older still, and so final.
//!
//! Checkpoints and log entries are deleted only if two later checkpoints have valid checksums, so the table survives
//! the loss of either. The older of the two must have existed for the grace period, so that running readers and backups
//! no longer need the deleted files.
//!
//! *Terms:*
//! - *orphan*: a data file that the table does not list. Orphans come from flushes that crashed between upload and
//!   commit, from retries that split a block differently, and from compactions.
//! - *decided*: meta has committed the file's sequence number, or a later one, under the same transaction id (Delta
//!   Lake's `txn.appId`); or the file belongs to an epoch whose shards will never flush again. The file's name gives
//!   the id, the number and the epoch. Compaction jobs commit out of order, so the table itself records up to which
//!   number they are decided.
//!
//! *Flow:*
//! 1. [`candidates`] lists the old files.
//! 2. The caller then reads meta and takes a table snapshot, which includes any file committed during the listing.
//! 3. [`sweep`] deletes the orphans, then old checkpoints and log entries.
//!
//! *Not here:* tracking decided commits (`meta` passes its view), scheduling.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{TryStreamExt, stream};
use object_store::ObjectMeta;
use object_store::path::Path;

use super::bucket::Bucket;
use super::catalog::{TableSnapshot, checkpoint};
use super::error::Error;
use super::layout::{self, BlockOrigin, DataFile, LogFile, TableDir};
use super::metrics::Metrics;
use metrolith_model::Epoch;

/// The Delta transaction id that records the last decided sequence number of compactions.
pub const DECIDED_APP_ID: &str = "compactions-decided";

/// Failed deletions tolerated per table. After one more, the remaining files wait for the next sweep.
const MAX_DELETE_FAILURES: u32 = 10;

/// Maximum number of log entries deleted concurrently.
const MAX_CONCURRENT_DELETES: usize = 16;

/// Which entries of a table's log the sweep keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogRetention {
    All,
    /// The entries from the oldest kept checkpoint onwards.
    SinceCheckpoint,
}

/// File counts from sweeping one table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SweepStats {
    /// Orphans and checkpoints that were deleted; log entries are not counted.
    pub removed: u64,
    /// Orphans that cannot be deleted yet.
    pub waiting: u64,
    /// Files that Metrolith did not write; never deleted.
    pub foreign: u64,
}

/// A table's candidates for deletion, listed before its snapshot is taken.
pub struct SweepCandidates {
    dir: TableDir,
    objects: Vec<(ObjectMeta, DataFile, BlockOrigin)>,
    /// Versions of all checkpoints.
    pub checkpoints: BTreeSet<u64>,
    /// Versions of the checkpoints that are older than the grace period.
    old_checkpoints: BTreeSet<u64>,
    /// Versions of all log entries.
    entries: BTreeSet<u64>,
    old_bags: Vec<Path>,
    foreign: u64,
    now_ms: i64,
    grace: Duration,
}

impl SweepCandidates {
    /// The newest version in the table's log.
    pub(crate) fn newest_version(&self) -> Option<u64> {
        self.entries.last().max(self.checkpoints.last()).copied()
    }
}

/// Lists a table's log entries and checkpoints, and those of its data files that are older than `grace` at `now_ms`.
pub async fn candidates(
    bucket: &Bucket,
    dir: &TableDir,
    now_ms: i64,
    grace: Duration,
) -> Result<SweepCandidates, Error> {
    let (objects, checkpoints, old_checkpoints, entries, old_bags) = Default::default();
    let mut found = SweepCandidates {
        dir: dir.clone(),
        objects,
        checkpoints,
        old_checkpoints,
        entries,
        old_bags,
        foreign: 0,
        now_ms,
        grace,
    };
    let mut listing = bucket.list(&layout::table(dir), None);
    let (log, trash) = (layout::log(dir), layout::trash(dir));
    while let Some(object) = listing.try_next().await? {
        let is_old = is_older_than(object.last_modified.timestamp_millis(), now_ms, grace);
        if object.location.prefix_matches(&trash) {
            found.old_bags.extend(is_old.then_some(object.location));
            continue;
        }
        if object.location.prefix_matches(&log) {
            match layout::parse_log_name(object.location.filename().unwrap_or_default()) {
                Some(LogFile::Checkpoint(version)) => {
                    found.checkpoints.insert(version);
                    found.old_checkpoints.extend(is_old.then_some(version));
                }
                Some(LogFile::Entry(version)) => found.entries.extend([version]),
                _ => {}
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

/// The commits that meta has accepted, which determine whether an unlisted file can still be committed.
pub struct DecidedCommits<'a> {
    /// Last committed sequence number per transaction id (Delta Lake's `txn.appId`).
    pub applications: &'a BTreeMap<String, u64>,
    /// Shards of epochs below this one will never flush again.
    pub first_epoch: Epoch,
}

/// The last decided sequence number of a table's compactions; `None` if all have committed in order.
pub fn last_decided_compaction(table: &TableSnapshot) -> Option<u64> {
    table.transactions().get(DECIDED_APP_ID).copied()
}

/// Deletes the decided candidates that `snapshot` does not contain, then trims the log. `decided` must come from a view
/// of meta taken after `candidates` were listed, and `snapshot` must be at least as new as that view.
pub async fn sweep(
    bucket: &Bucket,
    metrics: &Metrics,
    candidates: SweepCandidates,
    snapshot: &TableSnapshot,
    decided: DecidedCommits<'_>,
    log_retention: LogRetention,
) -> Result<SweepStats, Error> {
    let SweepCandidates { now_ms, grace, .. } = candidates;
    assert!(snapshot.dir() == &candidates.dir, "BUG: swept with another table's snapshot");
    let mut stats = SweepStats { foreign: candidates.foreign, ..SweepStats::default() };
    let mut deleter = ObjectDeleter { bucket, metrics, removed: 0, failures: 0 };
    let compactions = layout::compaction_app_id(snapshot.tenant());
    for (object, file, origin) in candidates.objects {
        let relative = file.relative();
        if snapshot.has_file(&relative) {
            continue;
        }
        // An undecided commit may be retried with the same file names, so its files may become live at any moment.
        let may_be_running =
            origin.app == compactions && last_decided_compaction(snapshot).is_some_and(|last| last < origin.sequence);
        let is_decided =
            !may_be_running && decided.applications.get(&origin.app).is_some_and(|last| origin.sequence <= *last);
        let is_epoch_retired = origin.epoch.is_some_and(|epoch| epoch < decided.first_epoch);
        let in_grace_period =
            snapshot.removed_at(&relative).is_some_and(|removed| !is_older_than(removed, now_ms, grace));
        if in_grace_period || !(is_decided || is_epoch_retired) {
            stats.waiting += 1;
            continue;
        }
        deleter.remove(&object.location).await?;
    }
    for bag in &candidates.old_bags {
        deleter.remove(bag).await?;
    }
    let entries = if log_retention == LogRetention::All { BTreeSet::new() } else { candidates.entries };
    trim_log(&mut deleter, &candidates.dir, &candidates.old_checkpoints, &entries).await?;
    stats.removed = deleter.removed;
    Ok(stats)
}

/// Keeps the checkpoint that `_last_checkpoint` points to, and the last of `checkpoints` before it. Deletes all older
/// `checkpoints` and `entries`. The caller passes only the checkpoints that are older than the grace period.
async fn trim_log(
    deleter: &mut ObjectDeleter<'_>,
    dir: &TableDir,
    checkpoints: &BTreeSet<u64>,
    entries: &BTreeSet<u64>,
) -> Result<(), Error> {
    let (bucket, metrics) = (deleter.bucket, deleter.metrics);
    if checkpoints.is_empty() {
        return Ok(());
    }
    let Some(hinted) = checkpoint::hinted_version(bucket, dir).await? else { return Ok(()) };
    let Some(&oldest_kept) = checkpoints.range(..hinted).next_back() else { return Ok(()) };
    if checkpoints.range(..oldest_kept).chain(entries.range(..oldest_kept)).next().is_none() {
        return Ok(());
    }
    for version in [oldest_kept, hinted] {
        if !checkpoint::read(bucket, dir, version).await?.is_verified {
            tracing::debug!(table = %dir, version, "log not trimmed: a checkpoint has no checksum");
            return Ok(());
        }
    }
    let expired: Vec<u64> = entries.range(..oldest_kept).copied().collect();
    let count = expired.len();
    let delete = |version| async move {
        bucket.delete(&layout::log_entry(dir, version)).await?;
        metrics.log_entries_removed.inc();
        Ok::<_, Error>(())
    };
    stream::iter(expired.into_iter().map(Ok)).try_for_each_concurrent(MAX_CONCURRENT_DELETES, delete).await?;
    if count > 0 {
        tracing::info!(table = %dir, entries = count, first_version = oldest_kept, "trimmed the table's log");
    }
    for version in checkpoints.range(..oldest_kept) {
        deleter.remove(&layout::checkpoint(dir, *version)).await?;
    }
    Ok(())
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
