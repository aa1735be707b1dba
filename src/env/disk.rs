//! The disk abstraction: file contents and directory entries are durable only once synced.
//!
//! *Invariants:*
//! - Data written before a successful [`DiskFile::sync`] survives power loss.
//! - A create, rename or remove survives only after [`Disk::sync_dir`].
//! - Callers may rely on nothing more: [`SimDisk`] can discard everything else.
//! - A create, rename or write that lacks space or quota fails with [`io::ErrorKind::StorageFull`].
//!
//! *Terms:*
//! - *name*: a directory entry.
//! - *device time*: the simulated latency of an operation.
//!
//! *Flow:*
//! 1. Create a file, write it and sync it.
//! 2. Sync its directory to make the name durable.
//!
//! *Not here:* file formats, replacing a small file (`state_file`).

mod sim;
#[cfg(test)]
mod tests;

use std::fs;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;

use crate::work::run_blocking;

pub use sim::SimDisk;

/// A real or simulated file system.
pub trait Disk: Send + Sync + 'static {
    /// Creates an empty file, or empties an existing one.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Like [`Self::create`], but only its owner may read a new file.
    fn create_private(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.create(path)
    }
    /// Reads a whole file, which need not be writable.
    fn read_file(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open(path)?;
        let mut bytes = vec![0; file.len()? as usize];
        file.read_exact_at(0, &mut bytes)?;
        Ok(bytes)
    }
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Renames a file atomically, replacing any file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// The names of the files directly in `dir`, sorted.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Creates a directory and its parents durably.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;
    /// Makes the names in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// The free space of the file system that holds `dir`, if known.
    fn free_bytes(&self, _dir: &Path) -> Option<u64> {
        None
    }
    /// The simulated latency of the next operation; callers sleep for it asynchronously instead of blocking. `None` for
    /// a real disk, whose I/O must run off the async worker threads.
    fn device_time(&self) -> Option<Duration> {
        None
    }
}

/// Runs `work`, which blocks on `disk`, without stalling async tasks.
pub async fn blocking<T: Send + 'static>(disk: &dyn Disk, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    match disk.device_time() {
        None => run_blocking(work).await.map_err(io::Error::other),
        Some(time) => {
            tokio::time::sleep(time).await;
            Ok(work())
        }
    }
}

/// The capacity of a real file system.
#[derive(Debug, Clone, Copy)]
pub struct DiskSpace {
    pub total_bytes: u64,
    /// Excludes the blocks reserved for root.
    pub free_bytes: u64,
}

impl DiskSpace {
    /// Measures the file system that holds `path`; `None` if the operating system reports an error.
    pub fn of(path: &Path) -> Option<Self> {
        let stats = rustix::fs::statvfs(path).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
        Some(Self { total_bytes: bytes(stats.f_blocks), free_bytes: bytes(stats.f_bavail) })
    }
}

/// An open file.
pub trait DiskFile: Send + Sync {
    /// Writes all of `bytes` at `offset`, growing the file as needed.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Reads at most `buf.len()` bytes at `offset`; 0 at the end.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize>;
    /// The file's length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Whether the file has no bytes.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Makes all written data and the file length durable (fdatasync). An error cannot be retried: the data may be lost
    /// even though it is still readable.
    fn sync(&self) -> io::Result<()>;
    /// Advises the system to drop the file's clean pages from its cache.
    fn evict(&self) {}

    /// Fills `buf` from `offset` or fails with `UnexpectedEof`.
    fn read_exact_at(&self, mut offset: u64, mut buf: &mut [u8]) -> io::Result<()> {
        while !buf.is_empty() {
            match self.read_at(offset, buf)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                n => {
                    offset += n as u64;
                    buf = &mut buf[n..];
                }
            }
        }
        Ok(())
    }
}

/// The machine's file system.
#[derive(Default)]
pub struct SystemDisk;

struct SystemFile(fs::File);

/// Maps an exhausted disk quota or file descriptor limit to `StorageFull`, so that callers wait and retry.
///
/// Other errors are unchanged and stop the node. Freeing space does not help a file that is too large (EFBIG), and a
/// file system that became read-only (EROFS) is damaged.
fn map_exhaustion(e: io::Error) -> io::Error {
    let too_many_files = matches!(Errno::from_io_error(&e), Some(Errno::MFILE | Errno::NFILE));
    let is_exhausted = too_many_files || e.kind() == io::ErrorKind::QuotaExceeded;
    if is_exhausted { io::Error::new(io::ErrorKind::StorageFull, e) } else { e }
}

fn create_with_mode(path: &Path, mode: u32) -> io::Result<Arc<dyn DiskFile>> {
    let file = fs::OpenOptions::new().read(true).write(true).create(true).truncate(true).mode(mode).open(path);
    Ok(Arc::new(SystemFile(file.map_err(map_exhaustion)?)))
}

impl Disk for SystemDisk {
    fn device_time(&self) -> Option<Duration> {
        crate::machine::current().map(|_| Duration::ZERO)
    }

    fn free_bytes(&self, dir: &Path) -> Option<u64> {
        DiskSpace::of(dir).map(|space| space.free_bytes)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        create_with_mode(path, 0o666)
    }

    fn create_private(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        create_with_mode(path, 0o600)
    }

    fn read_file(&self, path: &Path) -> io::Result<Vec<u8>> {
        fs::read(path).map_err(map_exhaustion)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(SystemFile(fs::OpenOptions::new().read(true).write(true).open(path).map_err(map_exhaustion)?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to).map_err(map_exhaustion)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir).map_err(map_exhaustion)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                names.extend(entry.file_name().into_string());
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let missing = dir.ancestors().take_while(|d| !d.as_os_str().is_empty() && !d.exists()).count();
        fs::create_dir_all(dir).map_err(map_exhaustion)?;
        // Sync even if the directory existed: an earlier process may have crashed between creating and syncing it.
        for created in dir.ancestors().take(missing.max(1)) {
            match created.parent() {
                Some(parent) if !parent.as_os_str().is_empty() => self.sync_dir(parent)?,
                _ => self.sync_dir(Path::new("."))?,
            }
        }
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(map_exhaustion)
    }
}

impl DiskFile for SystemFile {
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset).map_err(map_exhaustion)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        loop {
            match FileExt::read_at(&self.0, buf, offset) {
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                other => return other,
            }
        }
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    #[cfg(target_os = "linux")]
    fn evict(&self) {
        if let Err(e) = rustix::fs::fadvise(&self.0, 0, None, rustix::fs::Advice::DontNeed) {
            tracing::debug!(error = %e, "could not drop a file from the page cache");
        }
    }
}
