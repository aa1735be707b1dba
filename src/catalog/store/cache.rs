//! A bounded cache of data files, in memory and on local disk, implemented as an object store that wraps the bucket.
//!
//! The cache stores aligned parts rather than exact ranges. Overlapping reads then share entries, a file's size bounds
//! its number of entries, and one request fetches both a Parquet footer and the page index next to it. The extra bytes
//! cost little: transferring a part takes about a millisecond, a tenth of a request's latency.
//!
//! *Invariants:*
//! - Data files are immutable, so only damaged entries are replaced (`integrity`). The namespace separates a recreated
//!   bucket from the old one.
//! - A reader that misses a part joins the fetch in flight for that part, if there is one.
//! - The cache size is limited in bytes. Disk failures cause misses, not errors.
//! - Only range reads are cached. Reads of entire objects, listings and writes pass through.
//!
//! *Terms:*
//! - *part*: an aligned 64 KiB range of a file, the unit of caching.
//! - *owner*: the node that keeps a file on its disk. Other nodes keep its parts in memory, until they stop.
//! - *fetch*: one range request for consecutive parts, shared by all readers that need them.
//!
//! *Flow:*
//! 1. Look up the parts that cover the requested ranges.
//! 2. Join in-flight fetches of missing parts. Fetch the rest, coalescing neighbours even across small gaps, from the
//!    file's owner if that is another node, and otherwise from the bucket.
//! 3. Cache the fetched parts and assemble the ranges.
//!
//! *Not here:* choosing the ranges to read (`block`), retries (`bucket`), choosing and calling owners
//! (`query::remote::cache`).

mod disk;
mod integrity;
mod upkeep;

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use foyer::{
    BlockEngineConfig, Code, DeviceBuilder, FsDeviceBuilder, HybridCache, HybridCacheBuilder, HybridCacheProperties,
    Location,
};
use futures::future::{BoxFuture, FutureExt, Shared, WeakShared, join_all};
use futures::stream::BoxStream;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetRange, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, ObjectStoreExt, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_128;

use super::error::Error;
use super::fetch_stats::{self, FetchStats};
use super::metrics::Metrics;
use disk::CacheDirectory;
pub use integrity::{DamageMetrics, Integrity};
use metrolith_storage::block::FileCache;

/// The unit of caching.
pub const CACHE_PART_BYTES: u64 = metrolith_storage::block::PART_BYTES;
/// Maximum parts per request (4 MiB).
const MAX_PARTS_PER_FETCH: u64 = 64;
/// The size of the largest fetch.
pub const MAX_FETCH_BYTES: u64 = MAX_PARTS_PER_FETCH * CACHE_PART_BYTES;
/// Largest gap, in parts, that is fetched to avoid a separate request.
const MAX_GAP_PARTS: u64 = 4;
/// Size of each of the two disk write buffers. Both stay in memory. One holds the largest fetch with its headers.
const DISK_BUFFER_BYTES: usize = 5 << 20;
/// A fetch of at least this many parts waits for room in the disk write buffer.
const MIN_PACED_PARTS: usize = 4;
/// Memory overhead per entry, in bytes.
const ENTRY_OVERHEAD: usize = 160;

#[derive(Debug, Clone)]
pub struct CacheConfig {
    pub memory_bytes: usize,
    /// Directory and capacity in bytes of the disk cache; `None` caches in memory only.
    pub disk: Option<(PathBuf, usize)>,
    /// Cluster id and bucket URL. Separates the entries of different clusters and buckets.
    pub namespace: String,
}

/// The caches of other nodes.
#[async_trait::async_trait]
pub trait RemoteCaches: Send + Sync {
    /// Reads a range from the file's owner. Returns `None` if this node is the owner, or if the owner fails.
    async fn read(&self, file: &Path, range: Range<u64>) -> Option<Bytes>;
}

/// The requester of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Requester {
    ThisNode,
    /// Another node, which considers this one the owner. Its read is never forwarded and never joins a fetch of
    /// `ThisNode`, which may be forwarded: two nodes that each consider the other the owner would deadlock.
    OtherNode,
}

/// Identifies a part by the 128-bit hash of namespace and object key, and by its index in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct CachePartKey {
    file: u128,
    part: u64,
}

impl Code for CachePartKey {
    fn encode(&self, writer: &mut impl std::io::Write) -> foyer::Result<()> {
        writer.write_all(&self.file.to_le_bytes()).map_err(foyer::Error::io_error)?;
        writer.write_all(&self.part.to_le_bytes()).map_err(foyer::Error::io_error)
    }

    fn decode(reader: &mut impl std::io::Read) -> foyer::Result<Self> {
        let (mut file, mut part) = ([0; 16], [0; 8]);
        reader.read_exact(&mut file).map_err(foyer::Error::io_error)?;
        reader.read_exact(&mut part).map_err(foyer::Error::io_error)?;
        Ok(Self { file: u128::from_le_bytes(file), part: u64::from_le_bytes(part) })
    }

    fn estimated_size(&self) -> usize {
        24
    }
}

/// The parts returned by one request, in order. The last part of a file may be short.
type FetchedParts = Arc<Vec<Bytes>>;
type FetchFuture = BoxFuture<'static, Result<FetchedParts, Arc<object_store::Error>>>;

type InflightKey = (CachePartKey, Requester);

struct CachedStoreInner {
    store: Arc<dyn ObjectStore>,
    cache: HybridCache<CachePartKey, Bytes>,
    directory: Option<CacheDirectory>,
    namespace: String,
    metrics: Metrics,
    /// Maps each part being fetched to its request and the index of that request's first part.
    inflight: Mutex<HashMap<InflightKey, (WeakShared<FetchFuture>, u64)>>,
    remote: OnceLock<Box<dyn RemoteCaches>>,
    used: upkeep::UseMarks,
}

/// An object store that caches range reads; cheap to clone.
#[derive(Clone)]
pub struct CachedStore {
    inner: Arc<CachedStoreInner>,
    integrity: Integrity,
}

/// Removes a request from `inflight` when it completes or all its readers drop it.
struct InflightFetchGuard {
    inner: Arc<CachedStoreInner>,
    keys: Vec<InflightKey>,
}

impl Drop for InflightFetchGuard {
    fn drop(&mut self) {
        let mut inflight = self.inner.inflight.lock();
        for key in &self.keys {
            inflight.remove(key);
        }
    }
}

impl CachedStore {
    /// Opens a cache over `store`, recovering the entries that an earlier process left on disk.
    #[metrolith_macros::boxed]
    pub async fn open(store: Arc<dyn ObjectStore>, config: CacheConfig, metrics: Metrics) -> Result<Self, Error> {
        let path = config.disk.as_ref().map(|(dir, _)| dir.display().to_string()).unwrap_or_default();
        let cache_error = |e: foyer::Error| Error::Cache { path: path.clone(), reason: e.to_string() };
        let builder = HybridCacheBuilder::new()
            .with_name("pieces")
            .with_flush_on_close(true)
            .memory(config.memory_bytes)
            .with_weighter(|_: &CachePartKey, part: &Bytes| part.len() + ENTRY_OVERHEAD)
            .storage();
        let builder = match &config.disk {
            None => builder,
            Some((dir, bytes)) => {
                let io = |e: std::io::Error| Error::Cache { path: dir.display().to_string(), reason: e.to_string() };
                std::fs::create_dir_all(dir).map_err(io)?;
                let device = FsDeviceBuilder::new(dir).with_capacity(*bytes).build().map_err(cache_error)?;
                builder.with_engine_config(BlockEngineConfig::new(device).with_buffer_pool_size(DISK_BUFFER_BYTES))
            }
        };
        let cache = builder.build().await.map_err(cache_error)?;
        let (namespace, inflight, remote) = (config.namespace, Mutex::default(), OnceLock::new());
        let directory = config.disk.map(|(path, _)| CacheDirectory::new(path));
        let used = upkeep::UseMarks::new(config.memory_bytes);
        let inner = CachedStoreInner { store, cache, directory, namespace, metrics, inflight, remote, used };
        Ok(Self { inner: Arc::new(inner), integrity: Integrity::default() })
    }

    /// From now on, reads the files that other nodes own through `remote`. Only the first call has an effect.
    pub fn share(&self, remote: impl RemoteCaches + 'static) {
        self.inner.remote.get_or_init(|| Box::new(remote));
    }

    /// Reads a range for another node, which considers this node the file's owner.
    #[metrolith_macros::boxed]
    pub async fn read_as_owner(&self, location: &Path, range: Range<u64>) -> Result<Bytes> {
        Ok(self.read(location, &[range], Requester::OtherNode).await?.swap_remove(0))
    }

    /// Writes in-memory entries to disk, so that they survive a restart.
    pub async fn close(&self) -> Result<(), Error> {
        let cache_error = |e: foyer::Error| Error::Cache { path: String::new(), reason: e.to_string() };
        self.inner.cache.close().await.map_err(cache_error)
    }

    fn add_to_query_stats(&self, counter: fn(&FetchStats) -> &AtomicU64, n: usize) {
        if let Some(stats) = fetch_stats::current() {
            counter(&stats).fetch_add(n as u64, Ordering::Relaxed);
        }
    }

    async fn read(&self, location: &Path, ranges: &[Range<u64>], requester: Requester) -> Result<Vec<Bytes>> {
        let mut requested = BTreeSet::new();
        for range in ranges.iter().filter(|range| range.start < range.end) {
            requested.extend(range.start / CACHE_PART_BYTES..=(range.end - 1) / CACHE_PART_BYTES);
        }
        let parts = self.parts(location, (self.file_key(location), requester), &requested).await;
        let parts = parts.inspect_err(|e| self.count_missing(e))?;
        Ok(ranges.iter().map(|range| assemble(range, &parts)).collect())
    }

    fn file_key(&self, location: &Path) -> u128 {
        xxh3_128(format!("{}\n{location}", self.inner.namespace).as_bytes())
    }

    async fn cached(&self, key: CachePartKey) -> Option<Bytes> {
        self.inner.used.of(&key).store(true, Ordering::Relaxed);
        let found = self.inner.cache.get(&key).await.unwrap_or_else(|e| {
            tracing::debug!(error = %e, "cannot read disk cache, fetching from the bucket instead");
            None
        });
        found.map(|entry| entry.value().clone())
    }

    /// Returns the requested parts of a file, fetching any that are not cached.
    async fn parts(
        &self,
        location: &Path,
        (file, requester): (u128, Requester),
        requested: &BTreeSet<u64>,
    ) -> Result<HashMap<u64, Bytes>> {
        let lookup = |&part: &u64| async move { (part, self.cached(CachePartKey { file, part }).await) };
        let mut parts = HashMap::with_capacity(requested.len());
        let mut missing = Vec::new();
        for (part, found) in join_all(requested.iter().map(lookup)).await {
            match found {
                Some(bytes) => drop(parts.insert(part, bytes)),
                None => missing.push(part),
            }
        }
        // A short part marks the end of the file, so later parts do not exist.
        if let Some(last) = parts.iter().filter(|(_, b)| (b.len() as u64) < CACHE_PART_BYTES).map(|(&n, _)| n).min() {
            missing.retain(|&part| part < last);
        }
        self.inner.metrics.cache_hits.inc_by(parts.len() as u64);
        self.inner.metrics.cache_misses.inc_by(missing.len() as u64);
        self.add_to_query_stats(|s| &s.cache_hits, parts.len());
        self.add_to_query_stats(|s| &s.cache_misses, missing.len());
        if !missing.is_empty() {
            let part_fetches = self.join_or_start_fetches(location, (file, requester), &missing);
            let waits = part_fetches.into_iter().map(|(part, first, fetch)| async move { (part, first, fetch.await) });
            for (part, first, fetched) in join_all(waits).await {
                let fetched = fetched.map_err(|e| shared_error(location, e))?;
                parts.insert(part, fetched.get((part - first) as usize).cloned().unwrap_or_default());
            }
        }
        Ok(parts)
    }

    /// Joins or starts a fetch for each missing part. Returns `(part, first part of the fetch, fetch)` tuples.
    fn join_or_start_fetches(
        &self,
        location: &Path,
        (file, requester): (u128, Requester),
        missing: &[u64],
    ) -> Vec<(u64, u64, Shared<FetchFuture>)> {
        let key = |part| (CachePartKey { file, part }, requester);
        let mut part_fetches = Vec::with_capacity(missing.len());
        let mut inflight = self.inner.inflight.lock();
        let mut to_fetch = Vec::with_capacity(missing.len());
        for &part in missing {
            match inflight.get(&key(part)).and_then(|(fetch, first)| Some((fetch.upgrade()?, *first))) {
                Some((fetch, first)) => part_fetches.push((part, first, fetch)),
                None => to_fetch.push(part),
            }
        }
        self.inner.metrics.cache_shared.inc_by(part_fetches.len() as u64);
        // The selectors of one query read neighbouring ranges, and would fetch each other's as gaps.
        let is_new = |part| !inflight.contains_key(&key(part)) && !self.inner.cache.memory().contains(&key(part).0);
        let is_near = |a: &u64, b: &u64| b - a <= 1 + MAX_GAP_PARTS && (a + 1..*b).all(is_new);
        let runs: Vec<&[u64]> = to_fetch.chunk_by(is_near).collect();
        for run in runs {
            let mut rest = run;
            while let Some(&first) = rest.first() {
                let (request, later) = rest.split_at(rest.partition_point(|part| part - first < MAX_PARTS_PER_FETCH));
                rest = later;
                let last = request[request.len() - 1];
                let keys: Vec<_> = (first..=last).map(key).collect();
                let fetch = self.fetch(location.clone(), (file, requester), first..last + 1, keys.clone()).shared();
                if let Some(weak) = fetch.downgrade() {
                    inflight.extend(keys.into_iter().map(|key| (key, (weak.clone(), first))));
                }
                part_fetches.extend(request.iter().map(|&part| (part, first, fetch.clone())));
            }
        }
        part_fetches
    }

    /// Fetches consecutive parts in one request. They are cached before the request is removed from `inflight`.
    fn fetch(
        &self,
        location: Path,
        (file, requester): (u128, Requester),
        parts: Range<u64>,
        keys: Vec<InflightKey>,
    ) -> FetchFuture {
        let (inner, stats) = (self.inner.clone(), fetch_stats::current());
        let guard = InflightFetchGuard { inner: inner.clone(), keys };
        async move {
            let _guard = guard;
            let range = parts.start * CACHE_PART_BYTES..parts.end * CACHE_PART_BYTES;
            let from_owner = match inner.remote.get().filter(|_| requester == Requester::ThisNode) {
                Some(remote) => remote.read(&location, range.clone()).await,
                None => None,
            };
            let (bytes, tier) = match from_owner {
                Some(bytes) => {
                    inner.metrics.peer_bytes.inc_by(bytes.len() as u64);
                    (bytes, Location::InMem)
                }
                None => (inner.fetch_from_bucket(&location, range, stats.as_deref()).await?, Location::Default),
            };
            // Copy the parts: a slice would keep the entire response alive as long as any part is cached.
            let copies: Vec<Bytes> = bytes.chunks(CACHE_PART_BYTES as usize).map(Bytes::copy_from_slice).collect();
            // Inserting evicts as many bytes to the disk. Short queries should not wait behind a long one.
            let _turn = match inner.directory.as_ref().filter(|_| copies.len() >= MIN_PACED_PARTS) {
                Some(directory) => directory.wait_for_turn(inner.cache.storage().wait()).await,
                None => None,
            };
            for (part, bytes) in parts.zip(&copies) {
                let properties = HybridCacheProperties::default().with_location(tier);
                inner.cache.insert_with_properties(CachePartKey { file, part }, bytes.clone(), properties);
            }
            Ok(Arc::new(copies))
        }
        .boxed()
    }
}

impl CachedStoreInner {
    async fn fetch_from_bucket(&self, location: &Path, range: Range<u64>, stats: Option<&FetchStats>) -> Result<Bytes> {
        self.metrics.fetch_requests.inc();
        let bytes = self.store.get_range(location, range).await.inspect_err(|_| {
            self.metrics.fetch_errors.inc();
        })?;
        self.metrics.fetch_bytes.inc_by(bytes.len() as u64);
        if let Some(stats) = stats {
            stats.record_fetch(bytes.len() as u64);
        }
        Ok(bytes)
    }
}

/// Assembles `range` from its parts, truncating it at the end of the file.
fn assemble(range: &Range<u64>, parts: &HashMap<u64, Bytes>) -> Bytes {
    let slice_of = |part: u64| {
        let bytes = parts.get(&part).cloned().unwrap_or_default();
        let base = part * CACHE_PART_BYTES;
        let start = (range.start.max(base) - base).min(bytes.len() as u64);
        let end = (range.end - base).min(bytes.len() as u64);
        bytes.slice(start as usize..end as usize)
    };
    if range.start >= range.end {
        return Bytes::new();
    }
    let (first, last) = (range.start / CACHE_PART_BYTES, (range.end - 1) / CACHE_PART_BYTES);
    if first == last {
        return slice_of(first);
    }
    let mut out =
        BytesMut::with_capacity((range.end - range.start).min((last - first + 1) * CACHE_PART_BYTES) as usize);
    (first..=last).for_each(|part| out.extend_from_slice(&slice_of(part)));
    out.freeze()
}

/// Wraps the error of a shared fetch for one reader, preserving `NotFound`.
fn shared_error(location: &Path, e: Arc<object_store::Error>) -> object_store::Error {
    match &*e {
        object_store::Error::NotFound { .. } => {
            object_store::Error::NotFound { path: location.to_string(), source: Box::new(e) }
        }
        _ => object_store::Error::Generic { store: "cache", source: Box::new(e) },
    }
}

impl fmt::Debug for CachedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Cached({:?})", self.inner.store)
    }
}

impl fmt::Display for CachedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Cached({})", self.inner.store)
    }
}

#[async_trait::async_trait]
impl ObjectStore for CachedStore {
    async fn put_opts(&self, location: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.inner.store.put_opts(location, payload, options).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.inner.store.put_multipart_opts(location, options).await
    }

    /// Serves unconditional, bounded range reads from the cache. Their [`ObjectMeta`] is a placeholder: it has no
    /// modification time, and its size is the end of the range.
    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let plain = GetOptions { range: None, ..options.clone() };
        let is_cacheable = !plain.head
            && plain.version.is_none()
            && plain.if_match.is_none()
            && plain.if_none_match.is_none()
            && plain.if_modified_since.is_none()
            && plain.if_unmodified_since.is_none();
        let Some(GetRange::Bounded(range)) = options.range.clone().filter(|_| is_cacheable) else {
            let result = self.inner.store.get_opts(location, options).await?;
            if let Some(stats) = fetch_stats::current() {
                stats.record_fetch(result.range.end.saturating_sub(result.range.start));
            }
            return Ok(result);
        };
        let bytes = self.read(location, std::slice::from_ref(&range), Requester::ThisNode).await?.swap_remove(0);
        let range = range.start..range.start + bytes.len() as u64;
        let meta = ObjectMeta {
            location: location.clone(),
            last_modified: Default::default(),
            size: range.end,
            e_tag: None,
            version: None,
        };
        let payload = GetResultPayload::Stream(Box::pin(futures::stream::once(async { Ok(bytes) })));
        let mut extensions = object_store::Extensions::new();
        extensions.insert::<Arc<dyn FileCache>>(Arc::new(self.clone()));
        Ok(GetResult { payload, meta, range, attributes: Default::default(), extensions })
    }

    async fn get_ranges(&self, location: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        self.read(location, ranges, Requester::ThisNode).await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        self.inner.store.delete_stream(locations)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.inner.store.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner.store.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.store.copy_opts(from, to, options).await
    }
}

#[cfg(test)]
mod tests;
