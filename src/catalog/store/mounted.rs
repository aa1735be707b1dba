//! A directory used as a bucket, guarded against being unmounted while nodes run.
//!
//! *Invariants:* if the owner file (`_metrolith/cluster`) has been seen and then disappears, the directory counts as
//! unmounted. Writes then fail, because the next mount would hide their files. Reads report a missing file as
//! unavailable instead of not found.
//!
//! *Not here:* bucket ownership (`owner`), other object stores (`bucket`), moving the directory (`relocation`).

use std::fmt;
use std::path::{Path as FsPath, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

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
struct Root {
    store: LocalFileSystem,
    owner_file: PathBuf,
    url: String,
}

impl Root {
    fn open(dir: &FsPath) -> Result<Self> {
        let store = LocalFileSystem::new_with_prefix(dir)?.with_fsync(true);
        Ok(Self { store, owner_file: dir.join(layout::OWNER), url: format!("file://{}", dir.display()) })
    }
}

#[derive(Debug)]
pub(super) struct MountedStore {
    first: Root,
    /// A bucket leaves its data directory only once.
    moved: OnceLock<Root>,
    /// Whether the owner file has been seen.
    owner_seen: Arc<AtomicBool>,
}

impl MountedStore {
    pub(super) fn open(dir: &FsPath) -> Result<Self> {
        Ok(Self { first: Root::open(dir)?, moved: OnceLock::new(), owner_seen: Arc::default() })
    }

    /// Sends all further requests to `dir`, which must be the same directory under a new name.
    pub(super) fn follow(&self, dir: &FsPath) -> Result<()> {
        let root = Root::open(dir)?;
        self.moved.get_or_init(|| root);
        Ok(())
    }

    pub(super) fn moved_url(&self) -> Option<&str> {
        self.moved.get().map(|root| root.url.as_str())
    }

    fn root(&self) -> &Root {
        self.moved.get().unwrap_or(&self.first)
    }

    /// Fails if the owner file has disappeared, which indicates that the directory is unmounted.
    async fn check_mounted(&self) -> Result<()> {
        if tokio::fs::try_exists(&self.root().owner_file).await.unwrap_or(false) {
            self.owner_seen.store(true, Ordering::Relaxed);
        } else if self.owner_seen.load(Ordering::Relaxed) {
            let reason = format!(
                "{} is gone: is the directory mounted? If it is lost, restore a backup to it, or else write the cluster's id to that file",
                self.root().owner_file.display()
            );
            return Err(Error::Generic { store: "directory", source: reason.into() });
        }
        Ok(())
    }
}

impl fmt::Display for MountedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.root().store, f)
    }
}

#[async_trait::async_trait]
impl ObjectStore for MountedStore {
    async fn put_opts(&self, key: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.check_mounted().await?;
        self.root().store.put_opts(key, payload, options).await
    }

    async fn put_multipart_opts(&self, key: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.check_mounted().await?;
        self.root().store.put_multipart_opts(key, options).await
    }

    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        match self.root().store.get_opts(key, options).await {
            Err(missing @ Error::NotFound { .. }) => {
                self.check_mounted().await?;
                Err(missing)
            }
            result => {
                if result.is_ok() && key.as_ref() == layout::OWNER {
                    self.owner_seen.store(true, Ordering::Relaxed);
                }
                result
            }
        }
    }

    fn delete_stream(&self, keys: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let owner_seen = Arc::clone(&self.owner_seen);
        let keys = keys.inspect(move |key| {
            if key.as_ref().is_ok_and(|key| key.as_ref() == layout::OWNER) {
                owner_seen.store(false, Ordering::Relaxed);
            }
        });
        self.root().store.delete_stream(keys.boxed())
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.root().store.list(prefix)
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, Result<ObjectMeta>> {
        self.root().store.list_with_offset(prefix, offset)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.check_mounted().await?;
        self.root().store.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.check_mounted().await?;
        self.root().store.copy_opts(from, to, options).await
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::store::Bucket;
    use metrolith_model::error::{HasKind, Kind};

    #[tokio::test]
    async fn writes_fail_while_unmounted() {
        let dir = tempfile::tempdir().unwrap();
        let (root, unmounted_dir) = (dir.path().join("mount/bucket"), dir.path().join("away"));
        let (key, other, bytes) = (Path::from("tables/a"), Path::from("tables/b"), Bytes::from_static(b"x"));
        std::fs::create_dir_all(&root).unwrap();
        let before_restart = Bucket::open_dir(&root).unwrap();
        before_restart.put(&key, bytes.clone()).await.unwrap();
        before_restart.claim("c").await.unwrap();
        // A restarted node reads the owner file, and may not access the bucket again for a while.
        let bucket = Bucket::open_dir(&root).unwrap();
        bucket.claim("c").await.unwrap();
        std::fs::rename(dir.path().join("mount"), &unmounted_dir).unwrap();
        std::fs::create_dir(dir.path().join("mount")).unwrap();
        for result in [bucket.put(&other, bytes.clone()).await, bucket.get(&key).await.map(drop)] {
            let e = result.unwrap_err();
            assert!(e.kind() == Kind::Unavailable && e.to_string().contains("is the directory mounted?"), "{e}");
        }
        assert!(!root.exists(), "the mount point stays empty");
        std::fs::remove_dir(dir.path().join("mount")).unwrap();
        std::fs::rename(&unmounted_dir, dir.path().join("mount")).unwrap();
        bucket.put(&other, bytes.clone()).await.unwrap();
        assert_eq!(bucket.get(&key).await.unwrap(), bytes);
        assert_eq!(bucket.get_if_exists(&Path::from("tables/c")).await.unwrap(), None);
    }
}
