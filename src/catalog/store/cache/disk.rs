//! The directory of the disk cache: paces writes to it, and erases it.
//!
//! *Invariants:* a slow disk delays a fetch by at most `max_wait`. After that, the disk cache may drop parts.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard};

use metrolith_env::StateFile;

/// The file that holds the [`ErasedDeletes`], as JSON.
const ERASED_FILE: &str = "erased.json";
const MAX_WAIT: Duration = Duration::from_millis(250);

/// For each tenant, the version of the newest delete whose samples are known not to be in the cache.
pub(crate) type ErasedDeletes = BTreeMap<String, u64>;

pub(super) struct CacheDirectory {
    pub(super) path: PathBuf,
    pub(super) max_wait: Duration,
    writer: Mutex<()>,
}

impl CacheDirectory {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, max_wait: MAX_WAIT, writer: Mutex::new(()) }
    }

    /// Waits until earlier writers are done and `flushed` has completed. The disk cache drops the parts that do not fit
    /// its write buffer, so without this wait most parts of a long query would never reach the disk.
    pub(super) async fn wait_for_turn(&self, flushed: impl Future<Output = ()>) -> Option<MutexGuard<'_, ()>> {
        let turn = async {
            let guard = self.writer.lock().await;
            flushed.await;
            guard
        };
        tokio::time::timeout(self.max_wait, turn).await.ok()
    }

    /// A missing or damaged file counts as empty, which at worst erases the cache once more.
    pub(super) fn erased_deletes(&self) -> ErasedDeletes {
        self.erased_file().read().ok().flatten().unwrap_or_default()
    }

    fn erased_file(&self) -> StateFile<ErasedDeletes> {
        StateFile::json(self.path.join(ERASED_FILE))
    }

    /// Replaces the content of all cache files with holes, then records `erased`. The cache keeps its files open, and
    /// treats an entry with a wrong checksum as a miss.
    pub(super) fn erase(&self, erased: &ErasedDeletes) -> io::Result<()> {
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            if entry.file_type()?.is_file() && entry.file_name() != ERASED_FILE {
                let file = File::options().write(true).open(entry.path())?;
                let length = file.metadata()?.len();
                file.set_len(0)?;
                file.set_len(length)?;
                file.sync_all()?;
            }
        }
        self.erased_file().write(erased)
    }
}
