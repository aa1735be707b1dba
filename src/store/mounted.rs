//! A directory used as a bucket, guarded against being unmounted while nodes run.
//!
//! *Invariants:* once the owner file has been seen, writes fail while it is absent. They would otherwise go to the
//! directory beneath the mount point, and be hidden by the next mount. Meanwhile, missing files are reported as
//! unavailable instead of not found.
//!
//! *Not here:* bucket ownership (`owner`), other object stores (`bucket`).

use std::fmt;
use std::path::{Path as FsPath, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::StreamExt;
use futures::stream::BoxStream;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

use super::layout;

#[derive(Debug)]
pub struct Mounted {
    inner: LocalFileSystem,
    owner: PathBuf,
    /// Whether the owner file has been seen.
    is_owned: Arc<AtomicBool>,
}

impl Mounted {
    /// Wraps `inner`, which must be rooted at `dir`.
    pub fn new(inner: LocalFileSystem, dir: &FsPath) -> Self {
        Self { inner, owner: dir.join(layout::OWNER), is_owned: Arc::default() }
    }

    /// Fails if the owner file has disappeared, which indicates that the directory is unmounted.
    async fn check(&self) -> Result<()> {
        if tokio::fs::try_exists(&self.owner).await.unwrap_or(false) {
            self.is_owned.store(true, Ordering::Relaxed);
        } else if self.is_owned.load(Ordering::Relaxed) {
            let why = format!("{} is gone: is the directory mounted?", self.owner.display());
            return Err(Error::Generic { store: "directory", source: why.into() });
        }
        Ok(())
    }
}

impl fmt::Display for Mounted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.inner, f)
    }
}

#[async_trait::async_trait]
impl ObjectStore for Mounted {
    async fn put_opts(&self, key: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.check().await?;
        self.inner.put_opts(key, payload, options).await
    }

    async fn put_multipart_opts(&self, key: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.check().await?;
        self.inner.put_multipart_opts(key, options).await
    }

    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        match self.inner.get_opts(key, options).await {
            Err(missing @ Error::NotFound { .. }) => {
                self.check().await?;
                Err(missing)
            }
            answer => {
                if answer.is_ok() && key.as_ref() == layout::OWNER {
                    self.is_owned.store(true, Ordering::Relaxed);
                }
                answer
            }
        }
    }

    fn delete_stream(&self, keys: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let is_owned = Arc::clone(&self.is_owned);
        let keys = keys.inspect(move |key| {
            if key.as_ref().is_ok_and(|key| key.as_ref() == layout::OWNER) {
                is_owned.store(false, Ordering::Relaxed);
            }
        });
        self.inner.delete_stream(keys.boxed())
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.inner.list(prefix)
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, Result<ObjectMeta>> {
        self.inner.list_with_offset(prefix, offset)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.check().await?;
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.check().await?;
        self.inner.copy_opts(from, to, options).await
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::error::{HasKind, Kind};
    use crate::store::Bucket;

    #[tokio::test]
    async fn nothing_is_written_below_a_mount_that_is_away() {
        let dir = tempfile::tempdir().unwrap();
        let (root, away) = (dir.path().join("mount/bucket"), dir.path().join("away"));
        let (key, other, bytes) = (Path::from("tables/a"), Path::from("tables/b"), Bytes::from_static(b"x"));
        let before = Bucket::open_dir(&root).unwrap();
        before.put(&key, bytes.clone()).await.unwrap();
        before.claim("c").await.unwrap();
        // A restarted node reads the owner file, and may not access the bucket again for a while.
        let bucket = Bucket::open_dir(&root).unwrap();
        bucket.claim("c").await.unwrap();
        std::fs::rename(dir.path().join("mount"), &away).unwrap();
        std::fs::create_dir(dir.path().join("mount")).unwrap();
        for answer in [bucket.put(&other, bytes.clone()).await, bucket.get(&key).await.map(drop)] {
            let e = answer.unwrap_err();
            assert!(e.kind() == Kind::Unavailable && e.to_string().ends_with("is the directory mounted?"), "{e}");
        }
        assert!(!root.exists(), "the mount point stays empty");
        std::fs::remove_dir(dir.path().join("mount")).unwrap();
        std::fs::rename(&away, dir.path().join("mount")).unwrap();
        bucket.put(&other, bytes.clone()).await.unwrap();
        assert_eq!(bucket.get(&key).await.unwrap(), bytes);
        assert_eq!(bucket.get_if_exists(&Path::from("tables/c")).await.unwrap(), None);
    }
}
