//! Reads a range of a file from the nearest copy, or again from the bucket.
//!
//! *Invariants:* bytes that fail their check are read once more, past every cache. Only a second failure means that the
//! file is damaged.
//!
//! *Not here:* the checks (`verified`, `hashed`), the cache (`store::cache`).

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use object_store::path::Path;
use object_store::{GetOptions, ObjectStore, ObjectStoreExt};

use crate::block::{Error, Result};

/// What verification needs from a cache. Readers see only an object store, so a caching store puts an
/// `Arc<dyn FileCache>` into the extensions of its replies.
#[async_trait::async_trait]
pub trait FileCache: Send + Sync {
    /// Reads a range from the bucket, and replaces the cached copy.
    async fn refetch(&self, path: &Path, range: Range<u64>) -> object_store::Result<Bytes>;

    fn record(&self, damage: Damage);

    /// Whether a version 1 block is read in full, to check its hash, before any of it is used.
    fn verifies_old_blocks(&self) -> bool;

    /// What [`FileCache::keep_checksums`] was given for this file, unless it has been evicted.
    async fn kept_checksums(&self, path: &Path) -> Option<Bytes>;

    fn keep_checksums(&self, path: &Path, checksums: Bytes);
}

/// Where bytes were damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    /// In a cache or on their way; the bucket has the right ones.
    Copy,
    /// In the bucket.
    File,
}

/// Where a read is served from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::block) enum Origin {
    Nearest,
    Bucket,
}

/// A store, and its cache if it has one.
#[derive(Clone, Copy)]
pub(in crate::block) struct Copies<'a> {
    pub(in crate::block) store: &'a dyn ObjectStore,
    pub(in crate::block) cache: Option<&'a dyn FileCache>,
}

impl Copies<'_> {
    pub(in crate::block) async fn read(self, path: &Path, range: Range<u64>, origin: Origin) -> Result<Bytes> {
        let read = match self.cache.filter(|_| origin == Origin::Bucket) {
            Some(cache) => cache.refetch(path, range).await,
            None => self.store.get_range(path, range).await,
        };
        read.map_err(|source| store_error(path, source))
    }

    /// Handles the `failure` of a first attempt. If it is one of verification, runs `from_bucket` as the second.
    pub(super) async fn retry<T>(self, failure: Error, from_bucket: impl Future<Output = Result<T>>) -> Result<T> {
        if !matches!(failure, Error::Corrupt { .. }) {
            return Err(failure);
        }
        let (damage, result) = match from_bucket.await {
            Ok(intact) => {
                tracing::warn!(error = %failure, "a copy was damaged, and was fetched again from the bucket");
                (Damage::Copy, Ok(intact))
            }
            Err(Error::Corrupt { path, reason }) => {
                tracing::error!(file = %path, %reason, "a block in the bucket is damaged");
                let reason = format!("{reason}; restore it from a backup (docs/backup.md)");
                (Damage::File, Err(Error::Corrupt { path, reason }))
            }
            Err(e) => return Err(e),
        };
        if let Some(cache) = self.cache {
            cache.record(damage);
        }
        result
    }
}

/// Reads a range, and learns from the reply whether the store has a cache.
pub(super) async fn first_read(
    store: &dyn ObjectStore,
    path: &Path,
    range: Range<u64>,
) -> Result<(Bytes, Option<Arc<dyn FileCache>>)> {
    let options = GetOptions { range: Some(range.into()), ..GetOptions::default() };
    let mut reply = store.get_opts(path, options).await.map_err(|source| store_error(path, source))?;
    let cache = reply.extensions.remove::<Arc<dyn FileCache>>();
    Ok((reply.bytes().await.map_err(|source| store_error(path, source))?, cache))
}

pub(super) fn store_error(path: &Path, source: object_store::Error) -> Error {
    Error::Store { path: path.to_string(), source }
}
