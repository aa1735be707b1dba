//! The bucket: opened from a URL, with retries, timeouts and a start-up probe.
//!
//! *Invariants:*
//! - An acknowledged write is durable. On `file://` the file and its directories are fsynced, because purging the
//!   write-ahead log relies on this.
//! - Request errors name the key and the operation, except that `create` returns the store's own error.
//!
//! *Terms:*
//! - *conditional put*: a write that succeeds only if the key does not exist.
//! - *start-up probe*: a check of the operations that a node needs from the bucket.
//!
//! *Flow:*
//! 1. [`Bucket::open`] builds the client without sending a request.
//! 2. [`Bucket::probe`] checks access, and [`Bucket::claim`] records the owning cluster.
//! 3. Queries read through [`Bucket::fail_fast`]; background jobs use the bucket directly.
//!
//! *Not here:* key names (`layout`), throttling and timeouts (`transport`), retries over hours (`meta::copier`),
//! caching (`cache`).

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path as FsPath, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, PutOptions, PutPayload, PutResult, WriteMultipart,
};

use super::catalog::troubles::TableTroubles;
use super::cloud::{az, gs, s3};
use super::error::Error;
use super::fail_fast::FailFastStore;
use super::fence::Fence;
use super::layout;
use super::mounted::MountedStore;
use super::outage::InOutage;
use super::transport::RequestCounts;
use super::versioning::Versioning;
use metrolith_env::machine;
use metrolith_env::problems::Register;

/// Larger objects use multipart uploads, so that a lost connection costs only one part.
const MULTIPART_BYTES: usize = 16 << 20;
/// Maximum concurrent parts per upload. Parts share bandwidth, so with a higher limit every part could time out on a
/// slow link.
const PARTS_IN_FLIGHT: usize = 2;

/// The bucket's support for conditional puts, as detected by the start-up probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConditionalPut {
    /// A second create is refused.
    Enforced,
    /// A second create overwrites the object, so writers must check for it first.
    Ignored,
    /// The store does not implement the operation.
    Unsupported,
}

impl fmt::Display for ConditionalPut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Enforced => "enforced",
            Self::Ignored => "ignored",
            Self::Unsupported => "unsupported",
        })
    }
}

/// A handle to an open bucket; cheap to clone.
#[derive(Clone, Debug, metrolith_macros::SendSync)]
pub struct Bucket {
    store: Arc<dyn ObjectStore>,
    /// `store` with a short idle timeout on reads, for queries.
    fail_fast: Arc<dyn ObjectStore>,
    url: Arc<str>,
    /// `store`, if that is a directory.
    pub(super) mounted: Option<Arc<MountedStore>>,
    counts: RequestCounts,
    pub(super) fence: Option<Arc<Fence>>,
    pub(super) versioning: Arc<Versioning>,
    pub troubles: Arc<TableTroubles>,
    /// The node's register. It starts here, because the bucket is the first part of a node that reports to it.
    pub problems: Register,
}

impl Bucket {
    /// Opens `file://DIR`, `s3://BUCKET/PREFIX`, `gs://…`, `az://CONTAINER/PREFIX` or `memory://`.
    ///
    /// Credentials come from the usual environment variables (`AWS_*`, `GOOGLE_*`, `AZURE_*`). No request is made: see
    /// [`Bucket::probe`]. A directory must exist: see [`Bucket::create_directory`].
    pub fn open(url: &str) -> Result<Self, Error> {
        Self::open_with(url, InOutage::Fail)
    }

    /// Like [`Self::open`]. Requests wait out an outage, with a warning on standard error.
    pub fn open_for_command(url: &str) -> Result<Self, Error> {
        Self::open_with(url, InOutage::Wait)
    }

    /// Creates the directory of a new bucket, if `url` names one.
    ///
    /// Opening does not, because a directory that is only away would be taken for an empty bucket.
    pub fn create_directory(url: &str) -> Result<(), Error> {
        let Some(dir) = directory_of(url) else { return Ok(()) };
        std::fs::create_dir_all(dir).map_err(|e| Error::Url { url: url.to_owned(), reason: e.to_string() })
    }

    fn open_with(url: &str, in_outage: InOutage) -> Result<Self, Error> {
        let invalid_url = |reason: String| Error::Url { url: url.to_owned(), reason };
        let (scheme, rest) = url.split_once("://").ok_or_else(|| {
            invalid_url("no scheme, expected for example s3://bucket/prefix or file:///directory".into())
        })?;
        if scheme == "file" {
            let dir = directory_of(url).ok_or_else(|| invalid_url("no directory, or its name is not UTF-8".into()))?;
            return Self::open_dir(&dir);
        }
        if scheme == "memory" {
            return Ok(Self::over(Arc::new(InMemory::new()), url));
        }
        if let Some(machine) = machine::current() {
            return Ok(Self::over(machine.bucket(url), url));
        }
        let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if name.is_empty() {
            return Err(invalid_url("no bucket name".into()));
        }
        let prefix = Path::parse(prefix).map_err(|e| invalid_url(e.to_string()))?;
        let counts = RequestCounts::default();
        let opened = match scheme {
            "s3" | "s3a" => s3(name, &prefix, &counts, in_outage),
            "gs" => gs(name, &counts, in_outage),
            "az" | "azure" => az(name, &counts, in_outage),
            other => return Err(invalid_url(format!("unknown scheme {other:?}, expected file, s3, gs, az or memory"))),
        };
        let (store, versioning) = opened.map_err(|e| invalid_url(e.to_string()))?;
        let store: Arc<dyn ObjectStore> =
            if prefix.as_ref().is_empty() { store } else { Arc::new(PrefixStore::new(store, prefix)) };
        Ok(Self { counts, versioning: Arc::new(versioning), ..Self::over(store, url) })
    }

    /// Opens a local directory, which must exist.
    pub fn open_dir(dir: &FsPath) -> Result<Self, Error> {
        let url = format!("file://{}", dir.display());
        let invalid_url = |reason: String| Error::Url { url: url.clone(), reason };
        dir.read_dir().map_err(|e| match e.kind() {
            std::io::ErrorKind::NotFound => Error::NoDirectory { url: url.clone() },
            _ => invalid_url(e.to_string()),
        })?;
        let store = Arc::new(MountedStore::open(dir).map_err(|e| invalid_url(e.to_string()))?);
        Ok(Self { mounted: Some(Arc::clone(&store)), ..Self::over(store, &url) })
    }

    /// Wraps any object store. `url` appears in messages, and a `file://` URL marks the store as a directory.
    pub fn over(store: Arc<dyn ObjectStore>, url: &str) -> Self {
        let url: Arc<str> = url.into();
        // Directory reads get no idle timeout: they block in the kernel, and return files rather than streams.
        let fail_fast: Arc<dyn ObjectStore> = match url.starts_with("file://") {
            true => Arc::clone(&store),
            false => Arc::new(FailFastStore::over(Arc::clone(&store), Arc::clone(&url))),
        };
        let (counts, versioning, troubles, problems) = Default::default();
        Self { store, fail_fast, url, mounted: None, counts, fence: None, versioning, troubles, problems }
    }

    /// Returns a handle for queries: a stalled read fails quickly, with an error that names the bucket.
    pub fn fail_fast(&self) -> Self {
        Self { store: Arc::clone(&self.fail_fast), ..self.clone() }
    }

    /// The URL that the bucket was opened with, or has moved to; contains no credentials.
    pub fn url(&self) -> &str {
        self.mounted.as_ref().and_then(|store| store.moved_url()).unwrap_or(&self.url)
    }

    /// The HTTP requests since the last call, and those among them that failed. Each retry counts.
    pub fn take_request_counts(&self) -> (u64, u64) {
        std::mem::take(&mut *self.counts.lock())
    }

    /// The local path, if the bucket is a directory.
    pub fn directory(&self) -> Option<&FsPath> {
        self.url().strip_prefix("file://").map(FsPath::new)
    }

    /// The underlying store, for range reads.
    pub fn store(&self) -> &Arc<dyn ObjectStore> {
        &self.store
    }

    /// Writes or overwrites an object. Large objects use a multipart upload.
    pub async fn put(&self, key: &Path, bytes: Bytes) -> Result<(), Error> {
        self.putting(key, bytes).await
    }

    /// Boxed, so that it is not compiled again for each caller.
    fn putting<'a>(&'a self, key: &'a Path, bytes: Bytes) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            if bytes.len() <= MULTIPART_BYTES {
                return self.put_whole(key, bytes).await;
            }
            let parts: Vec<Result<Bytes, Error>> =
                bytes.chunks(Self::PART_BYTES).map(|part| Ok(bytes.slice_ref(part))).collect();
            self.put_parts(key, parts.into_iter()).await
        })
    }

    /// Writes or overwrites an object in one request.
    #[metrolith_macros::boxed]
    pub async fn put_whole(&self, key: &Path, bytes: Bytes) -> Result<(), Error> {
        self.put_version(key, bytes).await.map(drop)
    }

    async fn put_version(&self, key: &Path, bytes: Bytes) -> Result<PutResult, Error> {
        let bucket_error = |e| Error::bucket("put", key, e);
        self.check_fence(key).await.map_err(bucket_error)?;
        let written = self.store.put(key, PutPayload::from_bytes(bytes)).await.map_err(bucket_error)?;
        self.versioning.note_write(&written);
        Ok(written)
    }

    /// Reads up to `length` bytes. Stores refuse a range beyond the end with an error like that of an outage.
    pub async fn get_part(&self, key: &Path, offset: u64, length: u64) -> Result<Bytes, Error> {
        let bucket_error = |e| Error::bucket("get", key, e);
        let end = self.store.head(key).await.map_err(bucket_error)?.size.min(offset.saturating_add(length));
        if offset < end { self.store.get_range(key, offset..end).await.map_err(bucket_error) } else { Ok(Bytes::new()) }
    }

    /// The size of each object under `prefix`.
    pub async fn sizes(&self, prefix: &Path) -> Result<BTreeMap<Path, u64>, Error> {
        self.list(prefix, None).map_ok(|object| (object.location, object.size)).try_collect().await
    }

    /// The size of a part of a multipart upload.
    pub const PART_BYTES: usize = MULTIPART_BYTES / 2;

    /// Writes an object in a multipart upload, holding only a few of its `parts` at a time. If one of them is an error,
    /// the object does not appear.
    pub async fn put_parts<E: From<Error>>(
        &self,
        key: &Path,
        parts: impl Iterator<Item = Result<Bytes, E>>,
    ) -> Result<(), E> {
        let bucket_error = |e| E::from(Error::bucket("put", key, e));
        self.check_fence(key).await.map_err(bucket_error)?;
        let upload = self.store.put_multipart(key).await.map_err(bucket_error)?;
        let mut upload = WriteMultipart::new_with_chunk_size(upload, Self::PART_BYTES);
        for part in parts {
            match upload.wait_for_capacity(PARTS_IN_FLIGHT).await.map_err(bucket_error).and(part) {
                Ok(part) => upload.put(part),
                Err(e) => {
                    // Return the part's error. If the abort also fails, the bucket's lifecycle rule has to clean up.
                    if let Err(abort) = upload.abort().await {
                        tracing::debug!(%key, error = %abort, "cannot abort failed multipart upload");
                    }
                    return Err(e);
                }
            }
        }
        upload.finish().await.map(drop).map_err(bucket_error)
    }

    /// Writes an object only if it does not exist. Not every store enforces this; see [`ConditionalPut`].
    pub async fn create(&self, key: &Path, bytes: Bytes) -> Result<(), object_store::Error> {
        self.check_fence(key).await?;
        let options = PutOptions { mode: PutMode::Create, ..PutOptions::default() };
        let result = self.store.put_opts(key, PutPayload::from_bytes(bytes), options).await;
        result.map(drop).map_err(|e| match e {
            // Stores that do not support the conditional header respond with 501.
            object_store::Error::Generic { .. } if e.to_string().contains("501 Not Implemented") => {
                let operation = "create only if absent".into();
                object_store::Error::NotImplemented { operation, implementer: self.url.to_string() }
            }
            other => other,
        })
    }

    /// Reads an entire object.
    pub async fn get(&self, key: &Path) -> Result<Bytes, Error> {
        let bucket_error = |e| Error::bucket("get", key, e);
        let found = match self.store.get(key).await {
            Err(denied @ object_store::Error::PermissionDenied { .. }) => {
                Err(self.denied_or_missing(key, denied).await)
            }
            found => found,
        };
        found.map_err(bucket_error)?.bytes().await.map_err(bucket_error)
    }

    /// Looks for the key in a listing, to distinguish a denied read from a missing object. For a missing object, S3
    /// returns 403 to callers without list permission, and some stores return 403 to all callers.
    async fn denied_or_missing(&self, key: &Path, denied: object_store::Error) -> object_store::Error {
        let path = key.to_string();
        // Start the listing just before the key, by dropping its last character. The key is already percent-encoded,
        // so use `parse`, which does not encode. If parsing fails, the entire folder is listed.
        let offset = Path::parse(&path[..path.floor_char_boundary(path.len().saturating_sub(1))]).unwrap_or_default();
        let folder = Path::from_iter(key.parts().take(key.parts().count().saturating_sub(1)));
        let mut found = self.store.list_with_offset(Some(&folder), &offset);
        while let Some(object) = found.next().await {
            match object {
                Ok(object) if object.location == *key => return denied,
                Ok(_) => {}
                Err(_) => {
                    let reason =
                        format!("{denied}. If it is missing, allow the node to list the bucket (s3:ListBucket)");
                    return object_store::Error::PermissionDenied { path, source: reason.into() };
                }
            }
        }
        object_store::Error::NotFound { path, source: denied.into() }
    }

    /// Reads an entire object, or returns `None` if it does not exist.
    #[metrolith_macros::boxed]
    pub async fn get_if_exists(&self, key: &Path) -> Result<Option<Bytes>, Error> {
        match self.get(key).await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(e) if e.is_not_found() => Ok(None),
            Err(e) => Err(e),
        }
    }

    pub async fn exists(&self, key: &Path) -> Result<bool, Error> {
        match self.store.head(key).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(denied @ object_store::Error::PermissionDenied { .. }) => {
                match self.denied_or_missing(key, denied).await {
                    object_store::Error::NotFound { .. } => Ok(false),
                    e => Err(Error::bucket("head", key, e)),
                }
            }
            Err(e) => Err(Error::bucket("head", key, e)),
        }
    }

    /// Lists the objects under `prefix`, starting after `offset` if given. The order depends on the store.
    pub fn list(&self, prefix: &Path, offset: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta, Error>> {
        let found = match offset {
            Some(offset) => self.store.list_with_offset(Some(prefix), offset),
            None => self.store.list(Some(prefix)),
        };
        let prefix = prefix.clone();
        found.map(move |object| object.map_err(|e| Error::bucket("list", &prefix, e))).boxed()
    }

    /// Lists the immediate subdirectories of `prefix`.
    pub async fn list_directories(&self, prefix: &Path) -> Result<Vec<Path>, Error> {
        let found = self.store.list_with_delimiter(Some(prefix)).await.map_err(|e| Error::bucket("list", prefix, e))?;
        Ok(found.common_prefixes)
    }

    /// Deletes an object. A missing object is not an error.
    #[metrolith_macros::boxed]
    pub async fn delete(&self, key: &Path) -> Result<(), Error> {
        self.check_fence(key).await.map_err(|e| Error::bucket("delete", key, e))?;
        match self.store.delete(key).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(e) => Err(Error::bucket("delete", key, e)),
        }
    }

    /// Writes, reads, conditionally creates, lists and deletes a small object at `_metrolith/probe/<node>`, so that
    /// problems appear at start-up instead of at the first flush. Returns the store's support for conditional puts.
    #[metrolith_macros::boxed]
    pub async fn probe(&self, node: &str) -> Result<ConditionalPut, Error> {
        let key = Path::from(layout::PROBE).join(node);
        let step = |step: &'static str, e: Error| Error::Probe { url: self.url.to_string(), step, source: Box::new(e) };
        let (first, second) = (Bytes::from(format!("{node} 1")), Bytes::from(format!("{node} 2")));
        let written = self.put_version(&key, first.clone()).await.map_err(|e| step("written", e))?;
        let found = self.get(&key).await.map_err(|e| step("read", e))?;
        if found != first {
            return Err(step("read", Error::corrupt(&key, "content differs from the bytes just written")));
        }
        let conditional = match self.create(&key, second.clone()).await {
            Ok(()) => ConditionalPut::Ignored,
            Err(object_store::Error::AlreadyExists { .. } | object_store::Error::Precondition { .. }) => {
                match self.get(&key).await.map_err(|e| step("read", e))? == first {
                    true => ConditionalPut::Enforced,
                    false => ConditionalPut::Ignored,
                }
            }
            Err(object_store::Error::NotImplemented { .. } | object_store::Error::NotSupported { .. }) => {
                ConditionalPut::Unsupported
            }
            Err(e) => return Err(step("written conditionally", Error::bucket("create", &key, e))),
        };
        let mut listing = self.list(&Path::from(layout::PROBE), None);
        let mut is_listed = false;
        while let Some(object) = listing.next().await {
            is_listed |= object.map_err(|e| step("listed", e))?.location == key;
        }
        if !is_listed {
            tracing::warn!(bucket = %self.url, "bucket listing omits an object that was just written");
        }
        self.delete(&key).await.map_err(|e| step("deleted from", e))?;
        self.probe_versioning(&key, written).await;
        Ok(conditional)
    }
}

/// The directory of a valid `file://` URL.
pub fn directory_of(url: &str) -> Option<PathBuf> {
    let dir = percent_encoding::percent_decode_str(url.strip_prefix("file://")?).decode_utf8().ok()?;
    (!dir.is_empty()).then(|| dir.into_owned().into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::faulty::{Fault, FaultyStore, StoreOp};

    #[tokio::test]
    async fn probe_detects_conditional_puts_in_directory_and_memory() {
        let dir = tempfile::tempdir().unwrap();
        for url in [format!("file://{}/new/bucket", dir.path().display()), "memory://".to_owned()] {
            Bucket::create_directory(&url).unwrap();
            let bucket = Bucket::open(&url).unwrap();
            assert_eq!(bucket.probe("node-1").await.unwrap(), ConditionalPut::Enforced, "{url}");
            assert!(bucket.list(&Path::from(layout::PROBE), None).next().await.is_none());
        }
    }

    #[tokio::test]
    async fn tolerates_unsupported_conditional_puts_and_403_for_missing_objects() {
        for (fault, may_list) in [(Fault::NotImplemented, true), (Fault::Denied, true), (Fault::Denied, false)] {
            let plan = move |op: StoreOp, _: &Path| match op {
                StoreOp::Create if fault == Fault::NotImplemented => fault,
                StoreOp::Get if fault == Fault::Denied => fault,
                StoreOp::List if !may_list => Fault::Reject,
                _ => Fault::None,
            };
            let bucket = FaultyStore::over(Arc::new(InMemory::new()), plan);
            let (existing, missing) = (Path::from("a%/b"), Path::from("a%/c"));
            bucket.put(&existing, Bytes::from_static(b"x")).await.unwrap();
            let found = bucket.get_if_exists(&missing).await;
            match may_list {
                true => assert!(found.unwrap().is_none() && !bucket.exists(&missing).await.unwrap()),
                false => assert!(found.unwrap_err().to_string().contains("allow the node to list the bucket")),
            }
            if fault == Fault::Denied {
                let found = bucket.get_if_exists(&existing).await;
                assert!(found.is_err(), "an unreadable object must not appear missing: {found:?}");
            } else {
                assert_eq!(bucket.probe("n").await.unwrap(), ConditionalPut::Unsupported);
                assert_eq!(bucket.claim("c").await.unwrap(), "c");
            }
        }
    }

    #[tokio::test]
    async fn large_objects_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let bucket = Bucket::open_dir(dir.path()).unwrap();
        let bytes = Bytes::from((0..MULTIPART_BYTES + 12_345).map(|i| (i / 7) as u8).collect::<Vec<_>>());
        let key = Path::from("a/b");
        bucket.put(&key, bytes.clone()).await.unwrap();
        assert_eq!(bucket.get(&key).await.unwrap(), bytes);
        bucket.delete(&key).await.unwrap();
        bucket.delete(&key).await.unwrap();
        assert_eq!(bucket.get_if_exists(&key).await.unwrap(), None);
    }

    #[tokio::test]
    async fn an_unreadable_part_leaves_no_object() {
        let (bucket, key) = (Bucket::open("memory://").unwrap(), Path::from("a"));
        let parts = [Ok(Bytes::from_static(b"first")), Err(anyhow::anyhow!("damaged"))];
        assert_eq!(bucket.put_parts(&key, parts.into_iter()).await.unwrap_err().to_string(), "damaged");
        assert_eq!(bucket.get_if_exists(&key).await.unwrap(), None);
    }

    #[test]
    fn rejects_invalid_urls() {
        for (url, expected) in [
            ("bucket", "no scheme"),
            ("ftp://x/y", "unknown scheme"),
            ("s3:///x", "no bucket"),
            ("file://", "no directory"),
        ] {
            let text = Bucket::open(url).unwrap_err().to_string();
            assert!(text.contains(expected) && text.contains(url), "{text}");
        }
    }

    #[tokio::test]
    async fn probe_error_names_unwritable_directory() {
        // Put a file where the probe needs a directory. Unlike a missing permission, this also fails for root.
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("_metrolith"), b"in the way").unwrap();
        let bucket = Bucket::open_dir(dir.path()).unwrap();
        let text = bucket.probe("node-1").await.unwrap_err().to_string();
        assert!(text.contains("cannot be written") && text.contains(&dir.path().display().to_string()), "{text}");
    }
}
