//! Log entries in the bucket: idempotent writes and validated reads of single table versions.
//!
//! *Invariants:* this module writes only the bytes that meta committed. After a failed write, reading the version's key
//! back determines the outcome: the response may be lost after the object was stored, and a conflict may be reported
//! although nothing was stored.
//!
//! *Not here:* version ordering and retries during long outages (`meta::copier`).

use bytes::Bytes;

use super::actions::{self, ActionLine};
use super::foreign::ForeignCommit;
use crate::store::bucket::Bucket;
use crate::store::error::Error;
use crate::store::layout::{self, TableDir};
use crate::store::metrics::Metrics;

/// Maximum size of a log entry to parse. A version lists the files of one flush or compaction, at a few kilobytes each.
const ENTRY_MAX_BYTES: usize = 64 << 20;

/// The outcome of a successful [`write_version`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VersionWrite {
    /// This call created the entry.
    Created,
    /// The bucket already held the same bytes.
    AlreadyPresent,
}

/// Ensures that `version` of a table is in the bucket with exactly these bytes.
///
/// Idempotent and safe to call concurrently. Different bytes under the key are [`Error::Foreign`] if another tool
/// committed them, and otherwise [`Error::Corrupt`]: two clusters share a bucket, or the log was edited. Reads before
/// writing, because some stores ignore put-if-absent and would overwrite; the conditional put is a second safeguard.
#[metrolith_macros::boxed]
pub async fn write_version(
    bucket: &Bucket,
    metrics: &Metrics,
    dir: &TableDir,
    version: u64,
    bytes: &Bytes,
) -> Result<VersionWrite, Error> {
    let key = layout::log_entry(dir, version);
    let compare = |existing: Bytes| {
        if existing == *bytes {
            return Ok(VersionWrite::AlreadyPresent);
        }
        Err(match ForeignCommit::of_bytes(version, &existing) {
            Some(commit) => Error::Foreign { tenant: dir.tenant().clone(), bucket: bucket.url().to_owned(), commit },
            None => Error::corrupt(
                &key,
                "its content differs from the committed version; does another cluster write to this bucket?",
            ),
        })
    };
    if let Some(existing) = bucket.get_if_exists(&key).await? {
        metrics.versions_repeated.inc();
        return compare(existing);
    }
    let result = match bucket.create(&key, bytes.clone()).await {
        Err(object_store::Error::NotImplemented { .. } | object_store::Error::NotSupported { .. }) => {
            bucket.put(&key, bytes.clone()).await
        }
        result => result.map_err(|e| Error::bucket("create", &key, e)),
    };
    match result {
        Ok(()) => {
            metrics.versions_written.inc();
            Ok(VersionWrite::Created)
        }
        Err(error) => match bucket.get_if_exists(&key).await? {
            Some(existing) => {
                metrics.versions_repeated.inc();
                compare(existing)
            }
            None => Err(error),
        },
    }
}

/// Fetches and parses the log entry of `version`; `None` if it is not in the bucket.
pub(crate) async fn read_version(
    bucket: &Bucket,
    dir: &TableDir,
    version: u64,
) -> Result<Option<Vec<ActionLine>>, Error> {
    let key = layout::log_entry(dir, version);
    match bucket.get_if_exists(&key).await? {
        Some(bytes) => parse(&key, &bytes).map(Some),
        None => Ok(None),
    }
}

/// Parses a log entry. `key` is used only in errors.
pub fn parse(key: &object_store::path::Path, bytes: &[u8]) -> Result<Vec<ActionLine>, Error> {
    if bytes.len() > ENTRY_MAX_BYTES {
        return Err(Error::corrupt(key, format_args!("log entry is too large: {} bytes", bytes.len())));
    }
    let lines = actions::parse_lines(bytes).map_err(|e| Error::corrupt(key, e))?;
    // Every commit has an action, so this file was truncated.
    if lines.is_empty() { Err(Error::corrupt(key, "log entry is empty")) } else { Ok(lines) }
}
