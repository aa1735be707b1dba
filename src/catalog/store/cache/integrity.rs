//! The cache's part in verifying blocks: it replaces damaged copies, counts damage, and keeps the checksums that
//! readers have computed for version 1 blocks.
//!
//! *Invariants:* a refetch asks the bucket itself. Another node, or a fetch in flight, may have the same damage.
//!
//! *Not here:* verifying, which readers do on every read (`block::integrity::verified`).

use std::collections::HashMap;
use std::ops::Range;

use bytes::Bytes;
use object_store::Result;
use object_store::path::Path;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use super::{CACHE_PART_BYTES, CachePartKey, CachedStore, Requester, assemble, shared_error};
use metrolith_storage::block::{Damage, FileCache};

/// The part number under which a file's checksums are cached. No file is that long.
const CHECKSUMS_PART: u64 = u64::MAX;

#[derive(Debug, Clone, Default)]
pub struct DamageMetrics {
    pub(crate) copies: Counter,
    pub files: Counter,
}

impl DamageMetrics {
    pub fn register(registry: &mut Registry) -> Self {
        let m = Self::default();
        let help = "Reads of data files that had a wrong checksum, and succeeded when repeated from the bucket";
        registry.register("cache_damaged_reads", help, m.copies.clone());
        let help = "Reads that failed because a data file in the bucket has a wrong checksum";
        registry.register("bucket_damaged_reads", help, m.files.clone());
        m
    }
}

#[derive(Debug, Clone, Default)]
pub struct Integrity {
    /// The opposite of `store.verify_old_blocks`.
    pub trusts_old_blocks: bool,
    pub metrics: DamageMetrics,
}

impl CachedStore {
    pub(super) fn count_missing(&self, error: &object_store::Error) {
        self.integrity.metrics.files.inc_by(u64::from(matches!(error, object_store::Error::NotFound { .. })));
    }

    pub fn with_integrity(self, integrity: Integrity) -> Self {
        Self { integrity, ..self }
    }
}

#[async_trait::async_trait]
impl FileCache for CachedStore {
    async fn refetch(&self, path: &Path, range: Range<u64>) -> Result<Bytes> {
        let (file, parts) = (self.file_key(path), range.start / CACHE_PART_BYTES..range.end.div_ceil(CACHE_PART_BYTES));
        // Inserting the new parts would leave the old ones on the disk.
        parts.clone().for_each(|part| self.inner.cache.remove(&CachePartKey { file, part }));
        self.inner.metrics.cache_misses.inc_by(parts.end - parts.start);
        self.add_to_query_stats(|s| &s.cache_misses, (parts.end - parts.start) as usize);
        // A fetch for another node is never forwarded.
        let fetch = self.fetch(path.clone(), (file, Requester::OtherNode), parts.clone(), Vec::new());
        let fetched = fetch.await.map_err(|e| shared_error(path, e))?;
        let parts: HashMap<u64, Bytes> = parts.zip(fetched.iter().cloned()).collect();
        Ok(assemble(&range, &parts))
    }

    fn record(&self, damage: Damage) {
        match damage {
            Damage::Copy => self.integrity.metrics.copies.inc(),
            Damage::File => self.integrity.metrics.files.inc(),
        };
    }

    fn verifies_old_blocks(&self) -> bool {
        !self.integrity.trusts_old_blocks
    }

    async fn kept_checksums(&self, path: &Path) -> Option<Bytes> {
        self.cached(CachePartKey { file: self.file_key(path), part: CHECKSUMS_PART }).await
    }

    fn keep_checksums(&self, path: &Path, checksums: Bytes) {
        self.inner.cache.insert(CachePartKey { file: self.file_key(path), part: CHECKSUMS_PART }, checksums);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use object_store::ObjectStoreExt;
    use object_store::memory::InMemory;

    use super::super::{CacheConfig, RemoteCaches};
    use super::*;
    use crate::store::Metrics;
    use metrolith_model::{BlockName, Columns, Labels, TimeRange};
    use metrolith_storage::block::{
        self, BlockReader, BlockWriter, Scratch, SeriesInput, StoredFile, Version, WriterOptions,
    };

    const VERSIONS: [Version; 2] = [Version::V1, Version::V2];

    /// A block with one series, whose samples file spans three parts of the cache.
    struct Fixture {
        bucket: Arc<InMemory>,
        name: BlockName,
        files: Vec<StoredFile>,
        samples: Columns,
    }

    impl Fixture {
        async fn new(version: Version) -> Self {
            let (bucket, mut samples, mut files) = (Arc::new(InMemory::new()), Columns::default(), Vec::new());
            for t in 0..18_000i64 {
                samples.push_float(t, f64::from_bits(xxhash_rust::xxh3::xxh3_64(&t.to_le_bytes()) >> 2));
            }
            let options = WriterOptions::flush(BlockName("block".into()));
            let mut writer = BlockWriter::with_version(options, version, Scratch::default()).unwrap();
            let labels = Labels::from_pairs([("__name__", "noise")]);
            writer.push(SeriesInput { labels: &labels, hash: 1, samples: &samples, exemplars: &[] }).unwrap();
            let block = writer.close().unwrap();
            for file in block.files {
                let path = Path::from(format!("{}.parquet", file.kind));
                files.push(StoredFile::new(file.kind, path.clone(), file.content.len()));
                bucket.put(&path, file.content.into_bytes().unwrap().into()).await.unwrap();
            }
            Self { bucket, name: block.stored_name, files, samples }
        }

        async fn cache(&self) -> CachedStore {
            let config = CacheConfig { memory_bytes: 16 << 20, disk: None, namespace: String::new() };
            CachedStore::open(self.bucket.clone(), config, Metrics::default()).await.unwrap()
        }

        async fn flip(&self, file: &StoredFile, offset: u64) {
            let mut bytes = self.bucket.get_range(&file.path, 0..file.size).await.unwrap().to_vec();
            bytes[offset as usize] ^= 4;
            self.bucket.put(&file.path, bytes.into()).await.unwrap();
        }

        async fn open(&self, cache: &CachedStore) -> block::Result<BlockReader> {
            let files = StoredFile::of_block(&self.name, self.files.clone());
            BlockReader::open_stored(Arc::new(cache.clone()), files).await
        }

        async fn reads_back(&self, cache: &CachedStore) -> block::Result<bool> {
            Ok(self.open(cache).await?.select(&[], TimeRange::all()).await?[0].samples == self.samples)
        }
    }

    fn damaged_copies_and_files(cache: &CachedStore) -> (u64, u64) {
        (cache.integrity.metrics.copies.get(), cache.integrity.metrics.files.get())
    }

    #[tokio::test]
    async fn a_damaged_file_is_named_and_counted_until_it_is_restored() {
        for version in VERSIONS {
            let block = Fixture::new(version).await;
            for file in &block.files {
                for offset in [file.size / 3, file.size - 19, file.size - 7] {
                    let cache = block.cache().await;
                    block.flip(file, offset).await;
                    let error = block.reads_back(&cache).await.unwrap_err();
                    let named = if version == Version::V1 { block.name.to_string() } else { file.path.to_string() };
                    assert!(matches!(&error, block::Error::Corrupt { path, .. } if *path == named), "{error}");
                    assert_eq!(damaged_copies_and_files(&cache), (0, 1));
                    // The cache still has the damaged copy.
                    block.flip(file, offset).await;
                    assert!(block.reads_back(&cache).await.unwrap());
                    assert!(matches!(damaged_copies_and_files(&cache), (1.., 1)));
                }
            }
        }
    }

    /// A node whose copies are all zeros, and at most this long.
    struct DamagedOwner(u64);

    #[async_trait::async_trait]
    impl RemoteCaches for DamagedOwner {
        async fn read(&self, _: &Path, range: Range<u64>) -> Option<Bytes> {
            Some(vec![0u8; self.0.min(range.end - range.start) as usize].into())
        }
    }

    #[tokio::test]
    async fn the_damaged_copy_of_another_node_is_replaced_from_the_bucket() {
        for version in VERSIONS {
            let block = Fixture::new(version).await;
            for len in [0, 100, u64::MAX] {
                let cache = block.cache().await;
                cache.share(DamagedOwner(len));
                assert!(block.reads_back(&cache).await.unwrap());
                let (copies, _) = damaged_copies_and_files(&cache);
                assert!(copies > 0 && block.reads_back(&cache).await.unwrap());
                assert_eq!(damaged_copies_and_files(&cache), (copies, 0));
            }
        }
    }

    #[tokio::test]
    async fn an_old_block_is_read_in_full_once_and_later_damage_is_noticed() {
        let block = Fixture::new(Version::V1).await;
        let (cache, samples) = (block.cache().await, &block.files[2]);
        block.open(&cache).await.unwrap();
        cache.inner.cache.remove(&CachePartKey { file: cache.file_key(&samples.path), part: 0 });
        block.flip(samples, 30_000).await;
        block.open(&cache).await.unwrap();
        let error = block.reads_back(&cache).await.unwrap_err().to_string();
        assert!(error.contains("samples.parquet: wrong checksum"), "{error}");

        let trusting =
            block.cache().await.with_integrity(Integrity { trusts_old_blocks: true, ..Integrity::default() });
        assert!(!block.reads_back(&trusting).await.unwrap(), "only checksums notice this damage");
    }

    #[tokio::test]
    async fn the_intact_file_of_another_block_is_refused() {
        let name = Version::V2.stored_name(&BlockName("other".into()), 1);
        let block = Fixture { name, ..Fixture::new(Version::V2).await };
        let error = block.reads_back(&block.cache().await).await.unwrap_err().to_string();
        assert!(error.contains("the file belongs to block block"), "{error}");
    }
}
