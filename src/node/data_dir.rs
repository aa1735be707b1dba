//! Creates the data directory and locks it for one process.
//!
//! *Invariants:* while a [`DataDirLock`] lives, no other process holds one for the same directory. The kernel releases
//! the lock even if the process crashes.
//!
//! *Not here:* the directory's contents (`raft`, `store::cache`).

use std::fs::{File, TryLockError};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use rustix::fs::OFlags;

use metrolith_env::{Disk, SystemDisk};

pub(crate) const LOCK_FILE: &str = "lock";

/// An exclusive lock on a data directory.
pub(super) struct DataDirLock(File);

impl Drop for DataDirLock {
    /// Closing the file is not enough while another thread starts a program, which inherits it for a moment.
    fn drop(&mut self) {
        self.0.unlock().unwrap_or_else(|error| tracing::warn!(%error, "cannot unlock the data directory"));
    }
}

impl DataDirLock {
    /// Creates the directory if needed and locks it.
    pub(super) fn acquire(dir: &Path) -> anyhow::Result<Self> {
        std::fs::create_dir_all(dir).with_context(|| format!("create data directory {}", dir.display()))?;
        sync(dir);
        let path = dir.join(LOCK_FILE);
        // A repair may run as root, and must not follow a link that the service's user has placed.
        let no_follow = OFlags::NOFOLLOW.bits().cast_signed();
        let file = File::options().write(true).create(true).truncate(false).custom_flags(no_follow).open(&path);
        let file = file.with_context(|| format!("open {}", path.display()))?;
        match file.try_lock() {
            Ok(()) => Ok(Self(file)),
            Err(TryLockError::WouldBlock) => {
                bail!("data directory {} is in use by another process (setting data_dir)", dir.display())
            }
            Err(TryLockError::Error(e)) => Err(e).with_context(|| format!("lock {}", path.display())),
        }
    }
}

/// Syncs the directory and its parent, so their entries are as durable as the writes acknowledged later. An earlier
/// process may have exited before syncing them.
fn sync(dir: &Path) {
    let parent = dir.canonicalize().ok().and_then(|dir| dir.parent().map(Path::to_owned));
    for dir in parent.iter().map(PathBuf::as_path).chain([dir]) {
        // Only a warning: the parent may belong to another user and be unreadable.
        if let Err(e) = SystemDisk.sync_dir(dir) {
            tracing::warn!(dir = %dir.display(), error = %e, "cannot sync directory: power loss may drop new files");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_that_is_a_symbolic_link_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("target");
        std::os::unix::fs::symlink(&target, dir.path().join("lock")).unwrap();
        assert!(DataDirLock::acquire(dir.path()).is_err());
        assert!(!target.exists());
    }

    #[test]
    fn a_second_process_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDirLock::acquire(dir.path()).unwrap();
        assert!(DataDirLock::acquire(dir.path()).is_err());
        drop(first);
        assert!(DataDirLock::acquire(dir.path()).is_ok());
    }
}
