//! One process's view of a node's disk: operations take simulated time, and fail once the process is dead.
//!
//! *Invariants:* `Planted` mistakes (deliberate bugs that the simulation must find) are injected here so that the code
//! under test stays unchanged. For example, this disk skips a sync to imitate a log that acknowledges before it syncs.
//!
//! *Not here:* the disk's contents after a crash (`env::disk::sim`).

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Planted;
use metrolith_env::{Disk, DiskFile, Rng, SeededRng, SimDisk};

/// The size of a log frame without payload.
const EMPTY_FRAME_BYTES: usize = 56;
/// The offset of the kind byte in a log frame.
const KIND_OFFSET: usize = 8;
const VOTE_FRAME_KIND: u8 = 4;

/// One process's handle to a disk.
#[derive(Clone)]
pub(super) struct NodeDisk {
    pub(super) disk: SimDisk,
    pub(super) alive: Arc<AtomicBool>,
    pub(super) rng: Arc<SeededRng>,
    /// An operation takes between 0.25 and 1.25 times this many microseconds.
    pub(super) latency_us: Arc<AtomicU64>,
    /// A sync of the log takes so much longer.
    pub(super) fsync_ms: Arc<AtomicU64>,
    /// Set between a write to the log and the writer's question how long its sync takes.
    pub(super) is_log_dirty: Arc<AtomicBool>,
    /// The process is paused until this time.
    pub(super) paused_until: Arc<Mutex<Instant>>,
    pub(super) syncs: Arc<AtomicU64>,
    pub(super) planted: Option<Planted>,
    /// A file whose sync was skipped; it is synced before the next write.
    pub(super) deferred_sync: Arc<Mutex<Option<Arc<dyn DiskFile>>>>,
}

struct NodeFile {
    file: Arc<dyn DiskFile>,
    node_disk: NodeDisk,
    /// Whether the file is a log segment.
    is_log: bool,
    last_write: Mutex<WriteKind>,
}

#[derive(Clone, Copy)]
enum WriteKind {
    Vote,
    LogFrames,
    Other,
}

impl NodeDisk {
    fn check_alive(&self) -> io::Result<()> {
        if self.alive.load(Ordering::Relaxed) { Ok(()) } else { Err(io::Error::other("this process is dead")) }
    }

    fn file(&self, path: &Path, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        let is_log = path.parent().is_some_and(|dir| dir.ends_with("log"));
        Arc::new(NodeFile { file, node_disk: self.clone(), is_log, last_write: Mutex::new(WriteKind::Other) })
    }

    fn run_deferred_sync(&self) -> io::Result<()> {
        let deferred_sync = self.deferred_sync.lock().take();
        deferred_sync.map_or(Ok(()), |file| file.sync())
    }
}

impl Disk for NodeDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.check_alive()?;
        self.run_deferred_sync()?;
        Ok(self.file(path, self.disk.create(path)?))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.check_alive()?;
        Ok(self.file(path, self.disk.open(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.check_alive()?;
        self.disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.check_alive()?;
        self.disk.remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.check_alive()?;
        self.disk.list(dir)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.check_alive()?;
        self.disk.create_dir(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.check_alive()?;
        self.disk.sync_dir(dir)
    }

    fn device_time(&self) -> Option<Duration> {
        let latency = self.latency_us.load(Ordering::Relaxed);
        let pause = self.paused_until.lock().saturating_duration_since(Instant::now());
        let is_sync = self.is_log_dirty.swap(false, Ordering::Relaxed);
        let sync = Duration::from_millis(if is_sync { self.fsync_ms.load(Ordering::Relaxed) } else { 0 });
        Some(pause + sync + Duration::from_micros(latency / 4 + self.rng.below(latency)))
    }
}

impl DiskFile for NodeFile {
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.node_disk.run_deferred_sync()?;
        *self.last_write.lock() = match bytes.get(KIND_OFFSET) {
            Some(&VOTE_FRAME_KIND) if bytes.len() == EMPTY_FRAME_BYTES => WriteKind::Vote,
            Some(_) if offset > 0 && self.is_log => WriteKind::LogFrames,
            _ => WriteKind::Other,
        };
        self.node_disk.is_log_dirty.fetch_or(self.is_log, Ordering::Relaxed);
        self.file.write_at(offset, bytes)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.file.read_at(offset, buf)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn sync(&self) -> io::Result<()> {
        self.node_disk.syncs.fetch_add(1, Ordering::Relaxed);
        let skips_sync = match *self.last_write.lock() {
            WriteKind::Vote => matches!(self.node_disk.planted, Some(Planted::AckBeforeSync | Planted::VoteNotSynced)),
            WriteKind::LogFrames => self.node_disk.planted == Some(Planted::AckBeforeSync),
            WriteKind::Other => false,
        };
        if skips_sync {
            *self.node_disk.deferred_sync.lock() = Some(Arc::clone(&self.file));
            return Ok(());
        }
        self.file.sync()
    }
}
