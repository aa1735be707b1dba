//! Cleans up the staging files that a killed process leaves in a directory bucket.
//!
//! An object is written as `<name>#<number>` and renamed when complete. Listings omit these staging files, and a retry
//! uses the next number. Remote buckets have their own lifecycle rules for incomplete uploads.

use std::fs::DirEntry;
use std::io;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use super::layout;

#[derive(Debug, Default)]
pub struct RemovalStats {
    /// Number of staging files deleted.
    pub files: u64,
    /// The last path that could not be inspected or deleted, with its error.
    pub failure: Option<(PathBuf, io::Error)>,
}

/// Deletes the staging files under the bucket's tables that were last modified before `before_ms`.
pub fn remove(bucket: &Path, before_ms: i64) -> RemovalStats {
    let (mut stats, mut pending) = (RemovalStats::default(), vec![bucket.join(layout::TABLES)]);
    while let Some(dir) = pending.pop() {
        let entries = std::fs::read_dir(&dir).and_then(|entries| entries.collect::<io::Result<Vec<_>>>());
        // Ignore `NotFound`: files may be deleted concurrently.
        let mut record_failure = |path: PathBuf, e: io::Error| {
            if e.kind() != io::ErrorKind::NotFound {
                stats.failure = Some((path, e));
            }
        };
        let entries = entries.map_err(|e| record_failure(dir, e)).unwrap_or_default();
        for entry in entries {
            match visit(&entry, before_ms) {
                Ok(VisitedEntry::Directory) => pending.push(entry.path()),
                Ok(VisitedEntry::Removed) => stats.files += 1,
                Ok(VisitedEntry::Other) => {}
                Err(e) => record_failure(entry.path(), e),
            }
        }
    }
    stats
}

enum VisitedEntry {
    Directory,
    Removed,
    Other,
}

fn visit(entry: &DirEntry, before_ms: i64) -> io::Result<VisitedEntry> {
    if entry.file_type()?.is_dir() {
        return Ok(VisitedEntry::Directory);
    }
    if !is_staged(&entry.path()) || modified_ms(entry)? >= before_ms {
        return Ok(VisitedEntry::Other);
    }
    std::fs::remove_file(entry.path())?;
    Ok(VisitedEntry::Removed)
}

fn is_staged(path: &Path) -> bool {
    let number = path.file_name().and_then(|name| name.to_str()?.rsplit_once('#')).map_or("", |(_, number)| number);
    !number.is_empty() && number.bytes().all(|b| b.is_ascii_digit())
}

fn modified_ms(entry: &DirEntry) -> io::Result<i64> {
    let since_epoch = entry.metadata()?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(since_epoch.as_millis() as i64)
}

#[cfg(test)]
mod tests {
    use object_store::{ObjectStoreExt, path};

    use super::*;
    use crate::store::Bucket;
    use metrolith_env::{Clock, SystemClock};

    #[tokio::test]
    async fn removes_old_staging_files_and_keeps_objects() {
        let dir = tempfile::tempdir().unwrap();
        let bucket = Bucket::open_dir(dir.path()).unwrap();
        let key = path::Path::from("tables/a/block.parquet");
        bucket.put(&key, "whole".into()).await.unwrap();
        let mut upload = bucket.store().put_multipart(&key).await.unwrap();
        upload.put_part("half".into()).await.unwrap();
        std::mem::forget(upload);
        let staging_file = dir.path().join("tables/a/block.parquet#1");
        assert!(staging_file.exists(), "object_store changed its staging path");

        let now = SystemClock::new().now_ms();
        assert_eq!(remove(dir.path(), now - 60_000).files, 0, "the upload may still be running");
        assert_eq!(remove(dir.path(), now + 60_000).files, 1);
        assert!(!staging_file.exists());
        assert_eq!(bucket.get(&key).await.unwrap(), "whole");
    }
}
