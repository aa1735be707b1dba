//! Moves a default bucket out of its node's data directory, from `DIR/bucket` to `DIR-bucket`, while nodes use it.
//!
//! *Invariants:*
//! - The old path leads to the bucket at every moment, also after a crash: one atomic call exchanges the directory with
//!   a link to its new place. After a plain rename, a write in progress would create the old directory again.
//! - Nothing is copied, overwritten or deleted. The functions block.
//!
//! *Not here:* when to move, and telling the other nodes (`meta::bucket_location`).

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::{Bucket, Error, directory_of};
use metrolith_config::bucket_beside;

/// What every data directory of a member has.
const DATA_DIR_CONTENTS: [&str; 2] = ["node.json", "raft"];

impl Bucket {
    /// Makes all handles of this bucket use the location to which it has moved.
    pub fn follow(&self, url: &str) -> Result<(), Error> {
        let invalid_url = |reason: String| Error::Url { url: url.to_owned(), reason };
        let (store, dir) =
            self.mounted.as_ref().zip(directory_of(url)).ok_or_else(|| invalid_url("no directory".into()))?;
        store.follow(&dir).map_err(|e| invalid_url(e.to_string()))
    }
}

/// Whether the directory of `url` is a link to that of `target`.
pub fn is_link_to(url: &str, target: &str) -> bool {
    let found = directory_of(url).and_then(|dir| fs::read_link(dir).ok());
    found.is_some() && found == directory_of(target)
}

/// The new URL of a bucket whose link is still at `url`.
pub fn moved_from(url: &str) -> Option<String> {
    bucket_beside(url).filter(|beside| is_link_to(url, beside))
}

/// The data directory with which the bucket would be lost. Another volume that is mounted inside one does not count.
pub fn data_dir_around(url: &str) -> Option<PathBuf> {
    let dir = directory_of(url)?.canonicalize().ok()?;
    let is_data_dir = |dir: &&Path| DATA_DIR_CONTENTS.iter().all(|name| dir.join(name).exists());
    dir.ancestors().take_while(|above| mount_of(above) == mount_of(&dir)).find(is_data_dir).map(Path::to_owned)
}

/// The device, and where the system tells it the mount: the volumes of a container often share a device.
fn mount_of(dir: &Path) -> (Option<u64>, Option<u64>) {
    #[cfg(target_os = "linux")]
    let mount = {
        use rustix::fs::{AtFlags, StatxFlags, statx};
        statx(CWD, dir, AtFlags::empty(), StatxFlags::MNT_ID).ok().map(|found| found.stx_mnt_id)
    };
    #[cfg(not(target_os = "linux"))]
    let mount = None;
    (dir.metadata().ok().map(|found| found.dev()), mount)
}

/// Moves the bucket out of `data_dir`, and returns its new URL. It can be repeated, also by several processes at once.
pub fn move_out(url: &str, data_dir: &Path) -> io::Result<String> {
    let not_default = || io::Error::other("only the default bucket moves by itself");
    let beside = bucket_beside(url).ok_or_else(not_default)?;
    let (from, to) = directory_of(url).zip(directory_of(&beside)).ok_or_else(not_default)?;
    let (inside, outside) = from.parent().zip(to.parent()).ok_or_else(not_default)?;
    if inside.canonicalize()? != data_dir {
        return Err(not_default());
    }
    // A second exchange would undo the first.
    let lock = File::open(data_dir)?;
    lock.lock()?;
    if !is_link_to(url, &beside) {
        if mount_of(data_dir) != mount_of(outside) {
            return Err(io::Error::other("the data directory is a volume of its own"));
        }
        // The data directory may have been what kept other users out.
        let mode = from.metadata()?.mode() & (data_dir.metadata()?.mode() | !0o077);
        fs::set_permissions(&from, fs::Permissions::from_mode(mode))?;
        exchange_with_link(&from, &to).map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", to.display())))?;
    }
    File::open(outside)?.sync_all()?;
    lock.sync_all()?;
    Ok(beside)
}

fn exchange_with_link(from: &Path, to: &Path) -> io::Result<()> {
    // The link leads to itself until the exchange. A crash may have left it.
    if fs::read_link(to).ok().as_deref() != Some(to) {
        symlink(to, to)?;
    }
    renameat_with(CWD, from, CWD, to, RenameFlags::EXCHANGE).or_else(|e| {
        fs::remove_file(to)?;
        Err(e.into())
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    /// A data directory `n1`, and the URL of a directory within it.
    fn data_dir_with(root: &Path, bucket: &str) -> (PathBuf, String) {
        let dir = root.canonicalize().unwrap().join("n1");
        for name in DATA_DIR_CONTENTS.into_iter().chain([bucket]) {
            fs::create_dir_all(dir.join(name)).unwrap();
        }
        let url = format!("file://{}", dir.join(bucket).display());
        (dir, url)
    }

    #[tokio::test]
    async fn an_open_bucket_works_before_and_after_it_follows_the_move() {
        let root = tempfile::tempdir().unwrap();
        let (dir, url) = data_dir_with(root.path(), "bucket");
        let (bucket, bytes) = (Bucket::open(&url).unwrap(), Bytes::from_static(b"x"));
        bucket.claim("c").await.unwrap();
        bucket.put(&"tables/before".into(), bytes.clone()).await.unwrap();
        assert_eq!((data_dir_around(&url), moved_from(&url)), (Some(dir.clone()), None));

        let moved = move_out(&url, &dir).unwrap();
        assert_eq!(moved, format!("file://{}-bucket", dir.display()));
        assert_eq!((data_dir_around(&url), moved_from(&url)), (None, Some(moved.clone())));
        bucket.put(&"tables/between".into(), bytes.clone()).await.unwrap();
        assert_eq!(bucket.sizes(&"tables".into()).await.unwrap().len(), 2);

        bucket.fail_fast().follow(&moved).unwrap();
        fs::remove_dir_all(&dir).unwrap();
        bucket.put(&"tables/after".into(), bytes).await.unwrap();
        assert_eq!((bucket.url(), bucket.sizes(&"tables".into()).await.unwrap().len()), (&*moved, 3));
        assert!(!dir.exists());
    }

    #[test]
    fn a_move_can_be_interrupted_and_repeated_by_several_at_once() {
        let root = tempfile::tempdir().unwrap();
        let (dir, url) = data_dir_with(root.path(), "bucket");
        let to = dir.with_file_name("n1-bucket");
        symlink(&to, &to).unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o700)).unwrap();
        std::thread::scope(|threads| {
            for _ in 0..4 {
                threads.spawn(|| move_out(&url, &dir).unwrap());
            }
        });
        assert!(to.symlink_metadata().unwrap().is_dir() && moved_from(&url).is_some());
        assert_eq!(to.metadata().unwrap().mode() & 0o777, 0o700);
    }

    #[test]
    fn a_bucket_stays_if_its_new_place_is_taken_or_its_place_was_chosen() {
        for (name, reason) in [("bucket", "n1-bucket: File exists"), ("history", "default"), ("a/bucket", "default")] {
            let root = tempfile::tempdir().unwrap();
            let (dir, url) = data_dir_with(root.path(), name);
            fs::create_dir(dir.with_file_name("n1-bucket")).unwrap();
            let error = move_out(&url, &dir).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
            assert!(dir.with_file_name("n1-bucket").is_dir() && data_dir_around(&url) == Some(dir));
        }
    }

    #[test]
    fn a_bucket_that_is_only_linked_from_a_data_directory_is_not_in_it() {
        let root = tempfile::tempdir().unwrap();
        let (dir, url) = data_dir_with(root.path(), "../history");
        symlink(dir.with_file_name("history"), dir.join("bucket")).unwrap();
        for url in [url, format!("file://{}/bucket", dir.display()), "s3://n1/bucket".to_owned()] {
            assert_eq!((data_dir_around(&url), moved_from(&url)), (None, None), "{url}");
        }
    }
}
