//! Foreign commits: finds and undoes commits that another tool wrote to a table's log.
//!
//! *Invariants:* every Metrolith commit identifies itself in `commitInfo.engineInfo`; all other commits are foreign.
//! Files that another tool removed from the table still hold live samples, so neither this module nor the sweep deletes
//! any data file of such a table.
//!
//! *Not here:* the Delta writer feature that stops compliant tools from committing (`actions::TableRules`).

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::Value;

use super::actions::{ActionLine, parse_lines};
use super::{checkpoint, log};
use crate::store::bucket::Bucket;
use crate::store::error::Error;
use crate::store::layout::{self, LogFile, TableDir};

/// Prefix of `engineInfo` in Metrolith's commits; the release version follows it.
pub(crate) const ENGINE_PREFIX: &str = "metrolith/";

/// Maximum number of concurrent requests for log entries or data files.
const MAX_CONCURRENT_REQUESTS: usize = 16;

/// A version of a table that another tool wrote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForeignCommit {
    /// The commit's version, or the checkpoint's version if the change was detected in a checkpoint.
    pub version: u64,
    /// The tool and its operation, as recorded in `commitInfo`.
    pub writer: String,
    /// One file that the commit added or removed, relative to the table; `None` if it changed no files.
    pub file: Option<String>,
}

impl fmt::Display for ForeignCommit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "version {} was written by {}", self.version, self.writer)?;
        match &self.file {
            Some(file) => write!(f, ", which added or removed {file}"),
            None => Ok(()),
        }
    }
}

impl ForeignCommit {
    /// Describes the commit that consists of `lines`; `None` if Metrolith wrote it.
    pub(crate) fn of(version: u64, lines: &[ActionLine]) -> Option<Self> {
        let info = lines.iter().find_map(|line| line.commit_info.as_ref());
        let info_field = |name: &str| info.and_then(|info| info.get(name)).and_then(Value::as_str);
        if info_field("engineInfo").is_some_and(|engine| engine.starts_with(ENGINE_PREFIX)) {
            return None;
        }
        let file = lines.iter().find_map(|line| {
            let removed = line.remove.as_ref().map(|remove| &remove.path);
            removed.or(line.add.as_ref().map(|add| &add.path)).cloned()
        });
        let writer = info_field("engineInfo").or(info_field("clientVersion")).unwrap_or("another tool");
        let writer = info_field("operation").map_or(writer.to_owned(), |operation| format!("{writer} ({operation})"));
        Some(Self { version, writer, file })
    }

    /// Like [`Self::of`], for an unparsed log entry. Also returns `None` if parsing fails.
    pub fn of_bytes(version: u64, bytes: &[u8]) -> Option<Self> {
        Self::of(version, &parse_lines(bytes).ok()?)
    }
}

/// Whether a log entry is intact and Metrolith wrote it.
pub fn is_own_commit(version: u64, bytes: &[u8]) -> bool {
    parse_lines(bytes).is_ok_and(|lines| ForeignCommit::of(version, &lines).is_none())
}

/// The changes that other tools made to a table, as returned by [`find`].
#[derive(Debug, Clone, Default)]
pub struct ForeignChanges {
    /// Versions written by other tools, oldest first.
    pub commits: Vec<ForeignCommit>,
    /// Metrolith data files that these commits removed and that no longer exist in the bucket, relative to the table.
    pub lost: Vec<String>,
    /// Data files that these commits added, relative to the table. They are unused once the commits are undone.
    pub added: Vec<String>,
    /// The newest version that Metrolith wrote.
    last_own_version: Option<u64>,
}

/// Scans a table's entire log for foreign commits.
#[metrolith_macros::boxed]
pub async fn find(bucket: &Bucket, dir: &TableDir) -> Result<ForeignChanges, Error> {
    let versions = versions(bucket, dir).await?.entries;
    let read = |version: u64| async move {
        let lines = log::read_version(bucket, dir, version).await?;
        Ok::<_, Error>((version, lines.unwrap_or_default()))
    };
    let mut entries = stream::iter(versions).map(read).buffered(MAX_CONCURRENT_REQUESTS);
    let (mut found, mut removed) = (ForeignChanges::default(), BTreeSet::new());
    while let Some((version, lines)) = entries.try_next().await? {
        let Some(commit) = ForeignCommit::of(version, &lines) else {
            found.last_own_version = Some(version);
            continue;
        };
        found.commits.push(commit);
        for line in lines {
            removed.extend(line.remove.map(|remove| remove.path));
            found.added.extend(line.add.map(|add| add.path));
        }
    }
    drop(entries);
    // Ignore files that one foreign commit added and a later one removed.
    let own_files = removed.into_iter().filter(|path| !found.added.contains(path));
    let check_missing = |path: String| async move {
        let exists = bucket.exists(&layout::table_file(dir, &path)).await?;
        Ok::<_, Error>((!exists).then_some(path))
    };
    let lost =
        stream::iter(own_files).map(check_missing).buffered(MAX_CONCURRENT_REQUESTS).try_collect::<Vec<_>>().await?;
    found.lost = lost.into_iter().flatten().collect();
    Ok(found)
}

/// Undoes the commits in `found`. Safe to repeat after an interruption, and to run while the cluster is up.
///
/// Commits after Metrolith's newest version are deleted, because the cluster has assigned or will assign those version
/// numbers itself. Earlier ones are replaced by empty commits, so that the log has no gap.
pub async fn undo(bucket: &Bucket, dir: &TableDir, found: &ForeignChanges) -> Result<(), Error> {
    let Some(first) = found.commits.first().map(|commit| commit.version) else { return Ok(()) };
    let LogListing { entries, checkpoints } = versions(bucket, dir).await?;
    // The table before `first` must be readable without gaps, from version 0 or from an earlier checkpoint.
    let contiguous_from = (0..first).rev().take_while(|version| entries.contains(version)).last().unwrap_or(first);
    let is_replayable =
        first > 0 && (contiguous_from == 0 || checkpoints.range(contiguous_from - 1..first).next().is_some());
    if !is_replayable {
        let reason = "undoing it would destroy the table: earlier log entries are missing or not from Metrolith";
        return Err(Error::corrupt(layout::log_entry(dir, first), reason));
    }
    // Delete checkpoints first, or they would preserve the undone changes.
    checkpoint::remove_from(bucket, dir, checkpoints, first).await?;
    // Go from newest to oldest, so that concurrent readers never see a gap.
    for commit in found.commits.iter().rev() {
        let key = layout::log_entry(dir, commit.version);
        // Another run may have undone the commit, and the cluster may have written this version since.
        let current = bucket.get_if_exists(&key).await?;
        if current.and_then(|bytes| ForeignCommit::of_bytes(commit.version, &bytes)).is_none() {
            continue;
        }
        if Some(commit.version) > found.last_own_version {
            bucket.delete(&key).await?;
        } else {
            bucket.put(&key, empty_commit(&commit.writer)).await?;
        }
    }
    Ok(())
}

/// Renders a Metrolith commit that changes nothing.
fn empty_commit(replaced_writer: &str) -> Bytes {
    let info = serde_json::json!({ "commitInfo": {
        "operation": "UNDO",
        "operationParameters": { "writer": replaced_writer },
        "engineInfo": concat!("metrolith/", env!("CARGO_PKG_VERSION")),
    }});
    format!("{info}\n").into()
}

/// The versions of the entries and checkpoints in a log directory.
#[derive(Default)]
pub struct LogListing {
    pub entries: BTreeSet<u64>,
    pub checkpoints: BTreeSet<u64>,
}

impl LogListing {
    /// The newest version that has an entry or a checkpoint.
    pub(crate) fn newest(&self) -> Option<u64> {
        self.entries.last().max(self.checkpoints.last()).copied()
    }
}

/// Lists the log of a table.
pub async fn versions(bucket: &Bucket, dir: &TableDir) -> Result<LogListing, Error> {
    versions_after(bucket, dir, None).await
}

/// Lists the log of a table after version `offset`, or all of it.
pub async fn versions_after(bucket: &Bucket, dir: &TableDir, offset: Option<u64>) -> Result<LogListing, Error> {
    let (offset, mut found) = (offset.map(|version| layout::log_entry(dir, version)), LogListing::default());
    let mut listing = bucket.list(&layout::log(dir), offset.as_ref());
    while let Some(object) = listing.try_next().await? {
        match layout::parse_log_name(object.location.filename().unwrap_or_default()) {
            Some(LogFile::Entry(version)) => found.entries.insert(version),
            Some(LogFile::Checkpoint(version)) => found.checkpoints.insert(version),
            None => false,
        };
    }
    Ok(found)
}

#[cfg(test)]
mod tests;
