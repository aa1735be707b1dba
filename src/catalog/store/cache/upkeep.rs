//! Changes what the cache holds without a read: keeps new files, gives back memory, and erases deleted samples.
//!
//! *Invariants:* unused parts leave the memory only if there is a disk cache.
//!
//! *Not here:* when this happens (`compact::output`, `query::storage::preload`, `node::eraser`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use foyer::{HybridCacheProperties, Location};
use object_store::path::Path;

use super::disk::{CacheDirectory, ErasedDeletes};
use super::{CACHE_PART_BYTES, CachePartKey, CachedStore, MAX_FETCH_BYTES};
use crate::store::Error;
use metrolith_env::work;

/// Marks the parts that were read. Parts may share a mark, which only keeps an unused one longer.
pub(super) struct UseMarks(Box<[AtomicBool]>);

impl UseMarks {
    pub(super) fn new(memory_bytes: usize) -> Self {
        let marks = (memory_bytes / CACHE_PART_BYTES as usize * 16).clamp(1 << 10, 1 << 22);
        Self((0..marks).map(|_| AtomicBool::new(false)).collect())
    }

    pub(super) fn of(&self, key: &CachePartKey) -> &AtomicBool {
        &self.0[(key.file as u64).wrapping_add(key.part) as usize % self.0.len()]
    }
}

impl CachedStore {
    /// Puts bytes of a file that this node has uploaded on the disk. They must consist of whole parts, or end the file.
    #[metrolith_macros::boxed]
    pub async fn keep(&self, path: &Path, offset: u64, bytes: &[u8]) {
        let Some(directory) = &self.inner.directory else { return };
        let (file, cache, mut parts) = (self.file_key(path), &self.inner.cache, offset / CACHE_PART_BYTES..);
        for batch in bytes.chunks(MAX_FETCH_BYTES as usize) {
            let _turn = directory.wait_for_turn(cache.storage().wait()).await;
            for (bytes, part) in batch.chunks(CACHE_PART_BYTES as usize).zip(&mut parts) {
                let on_disk = HybridCacheProperties::default().with_location(Location::OnDisk);
                cache.insert_with_properties(CachePartKey { file, part }, Bytes::copy_from_slice(bytes), on_disk);
            }
        }
    }

    /// Drops a file of `size` bytes that no table lists any more.
    pub fn forget(&self, path: &Path, size: u64) {
        let file = self.file_key(path);
        (0..size.div_ceil(CACHE_PART_BYTES)).for_each(|part| self.inner.cache.remove(&CachePartKey { file, part }));
    }

    /// Evicts the parts that were not read since the last call from the memory.
    pub async fn release_unused(&self) {
        let used = &self.inner.used;
        if self.inner.directory.is_some() {
            self.inner.cache.flush_if(|key, _| !used.of(key).load(Ordering::Relaxed)).await;
        }
        used.0.iter().for_each(|mark| mark.store(false, Ordering::Relaxed));
    }

    /// The argument of the last [`CachedStore::erase`]; `None` if there is no disk cache, or during shutdown.
    #[metrolith_macros::boxed]
    pub async fn erased_deletes(&self) -> Option<ErasedDeletes> {
        let inner = Arc::clone(&self.inner);
        work::offload(async move { inner.directory.as_ref().map(CacheDirectory::erased_deletes) }).await.ok()?
    }

    /// Empties the cache and removes its bytes from the disk. Removing single entries would leave their bytes there.
    #[metrolith_macros::boxed]
    pub async fn erase(&self, erased: ErasedDeletes) -> Result<(), Error> {
        let Some(directory) = &self.inner.directory else { return Ok(()) };
        let error = |reason: String| Error::Cache { path: directory.path.display().to_string(), reason };
        // `clear` would forget the entries in memory but still count their bytes against the capacity.
        self.inner.cache.flush_if(|_, _| true).await;
        self.inner.cache.storage().destroy().await.map_err(|e| error(e.to_string()))?;
        let inner = Arc::clone(&self.inner);
        let erase = async move { inner.directory.iter().try_for_each(|directory| directory.erase(&erased)) };
        work::offload(erase).await.map_err(|e| error(e.to_string()))?.map_err(|e| error(e.to_string()))
    }
}
