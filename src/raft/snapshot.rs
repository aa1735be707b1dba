//! Snapshot files: a state machine's bytes and the log position they cover, checksummed end to end.
//!
//! *Invariants:*
//! - A file gets its snapshot name only when complete and durable, so a damaged one is [`RaftError::Corrupt`].
//! - Reading a snapshot to its end yields exactly the written bytes, or an error.
//! - A group's newest snapshot is kept until the next is durable; older ones are deleted.
//! - A locally built snapshot waits for space on a full disk, as the log does.
//!
//! *Not here:* the meaning of the bytes.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use parking_lot::Mutex;

use crate::codec::{self, ByteCursor};
use crate::context::{FULL_DISK_RETRY, LogContext};
use crate::error::RaftError;
use crate::types::{GroupId, SnapshotMeta, next_index};
use metrolith_env::disk::{self, Disk, DiskFile};

const MAGIC: &[u8; 8] = b"MLRAFTS1";
/// Size of the fixed header: magic, group, and the length and CRC of the metadata.
const HEADER_BYTES: usize = 24;
/// Bytes after the body: its length, its CRC, padding.
const TRAILER_BYTES: usize = 16;
const CHUNK: usize = 256 << 10;
/// A file is synced after so many bytes, because a sync of the log queues behind all of them.
const SYNC_BYTES: u64 = 8 << 20;
/// Suffix of incomplete files.
const TEMP: &str = ".tmp";

/// A complete snapshot on disk.
#[derive(Clone)]
pub(crate) struct SnapshotFile {
    file: Arc<dyn DiskFile>,
    pub(crate) meta: SnapshotMeta,
    body_at: u64,
    pub(crate) body_bytes: u64,
    pub(crate) body_crc: u32,
    /// The temporary file of a received snapshot that has not been adopted yet.
    temporary: Option<Arc<TempFileGuard>>,
}

/// The snapshots of one group.
#[derive(Clone)]
pub(crate) struct Snapshots {
    disk: Arc<dyn Disk>,
    /// The node's clock and Raft metrics, and whether it is stopping.
    pub(crate) shared: Arc<LogContext>,
    dir: PathBuf,
    group: GroupId,
    /// Serialises renames, because a replica may build one snapshot while installing another.
    rename_lock: Arc<Mutex<()>>,
}

impl Snapshots {
    pub(crate) fn new(disk: Arc<dyn Disk>, shared: Arc<LogContext>, dir: PathBuf, group: GroupId) -> Self {
        Self { disk, shared, dir, group, rename_lock: Arc::default() }
    }

    /// Runs disk-bound `work` without blocking async tasks.
    pub(crate) async fn blocking<T, E>(&self, work: impl FnOnce() -> Result<T, E> + Send + 'static) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<io::Error> + Send + 'static,
    {
        disk::blocking(&*self.disk, work).await?
    }

    fn prefix(&self) -> String {
        format!("{:016x}-", self.group.0)
    }

    pub(crate) fn names(&self) -> io::Result<Vec<String>> {
        let mut names = self.disk.list(&self.dir)?;
        names.retain(|name| name.starts_with(&self.prefix()) && name.ends_with(".snap"));
        Ok(names)
    }

    /// Opens and verifies the newest snapshot, and removes older ones.
    pub(crate) fn newest(&self) -> Result<Option<SnapshotFile>, RaftError> {
        let disk_error = || RaftError::disk(format!("list snapshots in {}", self.dir.display()));
        let Some(name) = self.names().map_err(disk_error())?.pop() else { return Ok(None) };
        let found = self.open_verified(&self.dir.join(&name))?;
        self.remove_others(&name).map_err(disk_error())?;
        Ok(Some(found))
    }

    /// Opens and verifies a snapshot.
    pub(crate) fn open_verified(&self, path: &Path) -> Result<SnapshotFile, RaftError> {
        let found = SnapshotFile::open(&*self.disk, path, self.group)?;
        found.verify_body(path)?;
        Ok(found)
    }

    fn remove_others(&self, keep: &str) -> io::Result<()> {
        for name in self.names()? {
            if name != keep {
                self.disk.remove(&self.dir.join(name))?;
            }
        }
        Ok(())
    }

    /// Writes a received snapshot to a unique file, because the sender may retry while the replica is still reading the
    /// first copy. The file is deleted with its last handle unless it is [adopted](Snapshots::adopt).
    pub(crate) async fn receive(
        &self,
        meta: &SnapshotMeta,
        mut chunks: impl Stream<Item = io::Result<Bytes>> + Unpin,
    ) -> io::Result<SnapshotFile> {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let path = self.dir.join(format!("{}received-{number}{TEMP}", self.prefix()));
        let temp = TempFileGuard { disk: self.disk.clone(), path, is_kept: AtomicBool::new(false) };
        let (snapshots, meta) = (self.clone(), meta.clone());
        // The guard travels with the writer, so the file is deleted even if this future is dropped during its creation.
        let create = move || snapshots.create(&temp.path, meta, false).map(|writer| (writer, temp));
        let (mut writer, temp) = self.blocking(create).await?;
        while let Some(chunk) = chunks.try_next().await? {
            writer = self.blocking(move || writer.write_all(&chunk).map(|()| writer)).await?;
        }
        let snapshot = self.blocking(move || writer.finish()).await?;
        Ok(SnapshotFile { temporary: Some(Arc::new(temp)), ..snapshot })
    }

    /// Makes a received snapshot the group's current one, unless a newer one exists. Blocks.
    pub(crate) fn adopt(&self, snapshot: SnapshotFile) -> io::Result<SnapshotFile> {
        let Some(temp) = &snapshot.temporary else {
            // A sender in the same process passes its own snapshot file instead of streaming it, so copy that file.
            return self.save(&snapshot.meta, |out| io::copy(&mut snapshot.reader(), out).map(drop));
        };
        self.rename_into_place(&temp.path, &snapshot.meta)?;
        temp.is_kept.store(true, Ordering::Relaxed);
        Ok(SnapshotFile { temporary: None, ..snapshot })
    }

    /// Removes all snapshots of the group.
    pub(crate) fn remove_all(&self) -> io::Result<()> {
        self.remove_others("")?;
        self.disk.sync_dir(&self.dir)
    }

    /// Durably writes a snapshot whose body `write` produces. If a newer snapshot exists by then, that one is kept
    /// instead, because the log was purged up to it. Blocks.
    pub(crate) fn save(
        &self,
        meta: &SnapshotMeta,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<SnapshotFile> {
        let temp = self.dir.join(format!("{}{TEMP}", self.name_of(meta)));
        let mut writer = self.create(&temp, meta.clone(), true)?;
        write(&mut writer)?;
        let file = writer.finish()?;
        self.rename_into_place(&temp, meta)?;
        Ok(file)
    }

    fn name_of(&self, meta: &SnapshotMeta) -> String {
        format!("{}{:016x}.snap", self.prefix(), next_index(meta.last_log_id.as_ref()))
    }

    /// Durably renames a complete file to its final name, and removes all but the newest snapshot.
    fn rename_into_place(&self, temp: &Path, meta: &SnapshotMeta) -> io::Result<()> {
        let name = self.name_of(meta);
        let _guard = self.rename_lock.lock();
        self.retry_if_full(true, || self.disk.rename(temp, &self.dir.join(&name)))?;
        self.retry_if_full(true, || self.disk.sync_dir(&self.dir))?;
        self.remove_others(&self.names()?.pop().unwrap_or(name))
    }

    /// Runs `attempt`; if `waits_for_space` is set, retries while the disk is full.
    fn retry_if_full<T>(&self, waits_for_space: bool, mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        let mut has_warned = false;
        loop {
            let e = match attempt() {
                Err(e) if e.kind() == io::ErrorKind::StorageFull => e,
                result => return result,
            };
            if !waits_for_space || self.shared.is_stopping() {
                return Err(e);
            }
            if !has_warned {
                has_warned = true;
                self.shared.metrics.snapshots_failed.inc();
                tracing::warn!(group = %self.group, "snapshot is waiting for disk space, the log cannot be shortened");
            }
            std::thread::sleep(FULL_DISK_RETRY);
        }
    }

    /// Creates a snapshot file and writes its header. With `waits_for_space`, writes retry on a full disk.
    fn create(&self, path: &Path, meta: SnapshotMeta, waits_for_space: bool) -> io::Result<BodyWriter> {
        let mut encoded_meta = Vec::new();
        codec::put_snapshot_meta(&mut encoded_meta, meta.last_log_id.as_ref(), &meta.last_membership);
        let mut head = MAGIC.to_vec();
        head.extend_from_slice(&self.group.0.to_le_bytes());
        head.extend_from_slice(&(encoded_meta.len() as u32).to_le_bytes());
        head.extend_from_slice(&crc32fast::hash(&encoded_meta).to_le_bytes());
        head.extend_from_slice(&encoded_meta);

        let file = self.retry_if_full(waits_for_space, || self.disk.create(path))?;
        self.retry_if_full(waits_for_space, || file.write_at(0, &head))?;
        let (body_at, buf, crc) = (head.len() as u64, Vec::with_capacity(CHUNK), crc32fast::Hasher::new());
        Ok(BodyWriter { snapshots: self.clone(), waits_for_space, file, meta, body_at, at: body_at, buf, crc })
    }
}

/// Removes unfinished snapshots after a crash, since opening the log may need their space. Also syncs the directory: a
/// snapshot renamed just before the crash must be durable before the log is purged up to it.
pub(crate) fn remove_leftovers(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    for name in disk.list(dir)?.iter().filter(|name| name.ends_with(TEMP)) {
        disk.remove(&dir.join(name))?;
    }
    disk.sync_dir(dir)
}

/// Removes snapshots of groups that are not in the log, left by a crash during a group's deletion.
pub(crate) fn remove_for_deleted_groups(
    disk: &dyn Disk,
    dir: &Path,
    is_known: impl Fn(GroupId) -> bool,
) -> io::Result<()> {
    for name in disk.list(dir)?.iter().filter(|name| name.ends_with(".snap")) {
        let group = name.split('-').next().and_then(|group| u64::from_str_radix(group, 16).ok());
        if group.is_some_and(|group| !is_known(GroupId(group))) {
            tracing::info!(name, "removed a snapshot of a deleted group");
            disk.remove(&dir.join(name))?;
        }
    }
    Ok(())
}

/// Deletes a temporary file on drop, unless the file was renamed to be kept.
struct TempFileGuard {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    is_kept: AtomicBool,
}

impl Drop for TempFileGuard {
    fn drop(&mut self) {
        if !self.is_kept.load(Ordering::Relaxed)
            && let Err(e) = self.disk.remove(&self.path)
        {
            tracing::debug!(path = %self.path.display(), error = %e, "cannot delete received snapshot until restart");
        }
    }
}

/// Streams a body into its file.
struct BodyWriter {
    snapshots: Snapshots,
    /// Whether writes wait for space on a full disk.
    waits_for_space: bool,
    file: Arc<dyn DiskFile>,
    meta: SnapshotMeta,
    body_at: u64,
    /// The file offset of `buf`.
    at: u64,
    buf: Vec<u8>,
    crc: crc32fast::Hasher,
}

impl BodyWriter {
    /// Writes the trailer and syncs the file.
    fn finish(mut self) -> io::Result<SnapshotFile> {
        self.flush()?;
        let (body_bytes, body_crc) = (self.at - self.body_at, self.crc.clone().finalize());
        let mut tail = body_bytes.to_le_bytes().to_vec();
        tail.extend_from_slice(&body_crc.to_le_bytes());
        tail.resize(TRAILER_BYTES, 0);
        self.append(&tail)?;
        self.file.sync()?;
        let Self { file, meta, body_at, .. } = self;
        Ok(SnapshotFile { file, meta, body_at, body_bytes, body_crc, temporary: None })
    }

    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        self.snapshots.retry_if_full(self.waits_for_space, || self.file.write_at(self.at, bytes))
    }
}

impl Write for BodyWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let n = bytes.len().min(CHUNK - self.buf.len());
        self.buf.extend_from_slice(&bytes[..n]);
        if self.buf.len() == CHUNK {
            self.flush()?;
        }
        Ok(n)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.crc.update(&self.buf);
        self.append(&self.buf)?;
        let is_sync_due = self.at % SYNC_BYTES + self.buf.len() as u64 >= SYNC_BYTES;
        self.at += self.buf.len() as u64;
        self.buf.clear();
        if is_sync_due { self.file.sync() } else { Ok(()) }
    }
}

impl SnapshotFile {
    fn open(disk: &dyn Disk, path: &Path, group: GroupId) -> Result<Self, RaftError> {
        let corrupt = |reason: &str| RaftError::corrupt(path.display(), reason);
        let disk_error = || RaftError::disk(format!("read snapshot {}", path.display()));
        let file = disk.open(path).map_err(disk_error())?;
        let len = file.len().map_err(disk_error())?;
        if len < (HEADER_BYTES + TRAILER_BYTES) as u64 {
            return Err(corrupt("too short"));
        }
        let (mut head, mut tail) = ([0; HEADER_BYTES], [0; TRAILER_BYTES]);
        file.read_exact_at(0, &mut head).map_err(disk_error())?;
        file.read_exact_at(len - TRAILER_BYTES as u64, &mut tail).map_err(disk_error())?;
        let read_fields = |mut i: ByteCursor<'_>| Some((i.u64()?, i.u32()?, i.u32()?));
        let (owner, meta_bytes, meta_crc) = read_fields(ByteCursor(&head[8..])).ok_or_else(|| corrupt("too short"))?;
        if head[..8] != *MAGIC || owner != group.0 {
            return Err(corrupt("not a snapshot of this group"));
        }
        let (body_bytes, body_crc, _) = read_fields(ByteCursor(&tail)).ok_or_else(|| corrupt("too short"))?;
        let body_at = HEADER_BYTES as u64 + u64::from(meta_bytes);
        if Some(len) != body_at.checked_add(body_bytes).and_then(|n| n.checked_add(TRAILER_BYTES as u64)) {
            return Err(corrupt("length does not match its parts"));
        }
        let mut encoded_meta = vec![0; meta_bytes as usize];
        file.read_exact_at(HEADER_BYTES as u64, &mut encoded_meta).map_err(disk_error())?;
        if crc32fast::hash(&encoded_meta) != meta_crc {
            return Err(corrupt("header checksum mismatch"));
        }
        let (last_log_id, last_membership) =
            codec::snapshot_meta(&encoded_meta).ok_or_else(|| corrupt("malformed header"))?;
        let meta = SnapshotMeta { last_log_id, last_membership };
        Ok(Self { file, meta, body_at, body_bytes, body_crc, temporary: None })
    }

    /// Reads the entire body to verify its checksum.
    fn verify_body(&self, path: &Path) -> Result<(), RaftError> {
        match io::copy(&mut self.reader(), &mut io::sink()) {
            Ok(_) => Ok(()),
            Err(e) if e.kind() == io::ErrorKind::InvalidData => Err(RaftError::corrupt(path.display(), e.to_string())),
            Err(e) => Err(RaftError::disk(format!("read snapshot {}", path.display()))(e)),
        }
    }

    /// Returns a reader over the state machine's bytes.
    pub(crate) fn reader(&self) -> SnapshotReader {
        let (at, end) = (self.body_at, self.body_at + self.body_bytes);
        SnapshotReader { file: self.file.clone(), at, end, crc: crc32fast::Hasher::new(), expected_crc: self.body_crc }
    }

    /// Whether both are the same file.
    pub(crate) fn is_same_file(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.file, &other.file)
    }
}

/// Reads a snapshot body. On a checksum mismatch the final read fails, so a damaged body never appears complete.
pub(crate) struct SnapshotReader {
    file: Arc<dyn DiskFile>,
    at: u64,
    end: u64,
    /// The running checksum, to be compared with the stored checksum in `expected_crc`.
    crc: crc32fast::Hasher,
    expected_crc: u32,
}

impl SnapshotReader {
    pub(crate) fn remaining_bytes(&self) -> u64 {
        self.end - self.at
    }
}

impl Read for SnapshotReader {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let len = buf.len().min(usize::try_from(self.remaining_bytes()).unwrap_or(usize::MAX));
        if len == 0 {
            return Ok(0);
        }
        let n = self.file.read_at(self.at, &mut buf[..len])?;
        if n == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.at += n as u64;
        self.crc.update(&buf[..n]);
        if self.at == self.end && self.crc.clone().finalize() != self.expected_crc {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "body checksum mismatch"));
        }
        Ok(n)
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;

    use super::*;
    use crate::codec::log_id;
    use crate::metrics::Metrics;
    use metrolith_env::{SimDisk, SystemClock, SystemDisk};

    fn snapshots(disk: Arc<dyn Disk>, dir: PathBuf) -> Snapshots {
        let metrics = Metrics::register(&mut prometheus_client::registry::Registry::default());
        Snapshots::new(disk, LogContext::new(Arc::new(SystemClock::default()), metrics), dir, GroupId(7))
    }

    fn meta(index: u64) -> SnapshotMeta {
        SnapshotMeta { last_log_id: Some(log_id(1, 1, index)), ..SnapshotMeta::default() }
    }

    fn body(snapshot: &SnapshotFile) -> String {
        let mut text = String::new();
        snapshot.reader().read_to_string(&mut text).unwrap();
        text
    }

    fn chunks(texts: &[&'static str]) -> impl Stream<Item = io::Result<Bytes>> + Unpin {
        futures::stream::iter(texts.iter().map(|text| Ok(Bytes::from(*text))))
    }

    #[tokio::test]
    async fn resent_snapshot_does_not_overwrite_the_first() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = snapshots(Arc::new(SystemDisk), dir.path().into());
        let first = snapshots.receive(&meta(5), chunks(&["the ", "first"])).await.unwrap();
        let second = snapshots.receive(&meta(5), chunks(&["again"])).await.unwrap();
        assert_eq!((body(&first), body(&second)), ("the first".to_owned(), "again".to_owned()));
        drop((first, second));
        let truncated = chunks(&["part"]).chain(futures::stream::iter([Err(io::ErrorKind::UnexpectedEof.into())]));
        snapshots.receive(&meta(6), truncated).await.err().unwrap();
        assert_eq!(SystemDisk.list(dir.path()).unwrap(), [""; 0], "no temporary file remains");
    }

    #[tokio::test]
    async fn received_snapshot_is_adopted_without_a_copy() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = snapshots(Arc::new(SystemDisk), dir.path().into());
        snapshots.save(&meta(3), |out| out.write_all(b"before")).unwrap();
        let received = snapshots.receive(&meta(5), chunks(&["sent"])).await.unwrap();
        let adopted = snapshots.adopt(received).unwrap();
        assert_eq!(SystemDisk.list(dir.path()).unwrap().len(), 1, "the older snapshot is deleted");
        assert_eq!((body(&adopted), body(&snapshots.newest().unwrap().unwrap())), ("sent".into(), "sent".into()));
        drop(adopted);
        assert!(snapshots.newest().unwrap().is_some());
    }

    #[test]
    fn damaged_snapshot_is_never_read_to_its_end() {
        let disk = Arc::new(SimDisk::new(1));
        disk.create_dir(Path::new("/snapshots")).unwrap();
        let snapshots = snapshots(disk, "/snapshots".into());
        let snapshot = snapshots.save(&meta(5), |out| out.write_all(&[7; 100_000])).unwrap();
        snapshot.file.write_at(snapshot.body_at + 50_000, b"x").unwrap();
        let mut out = Vec::new();
        assert_eq!(snapshot.reader().read_to_end(&mut out).unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert!(out.len() < 100_000);
        assert!(matches!(snapshots.newest(), Err(RaftError::Corrupt { .. })));
    }

    #[test]
    fn snapshot_seen_after_restart_survives_power_loss() {
        let dir = Path::new("/snapshots");
        let index = |snapshots: &Snapshots| snapshots.newest().unwrap().unwrap().meta.last_log_id.unwrap().index();
        for (seed, operation) in (0..64).flat_map(|seed| (1..9).map(move |operation| (seed, operation))) {
            let disk = Arc::new(SimDisk::new(seed));
            let snapshots = snapshots(disk.clone(), dir.into());
            snapshots.save(&meta(5), |out| out.write_all(b"before")).unwrap();
            disk.crash_at(operation);
            drop(snapshots.save(&meta(9), |out| out.write_all(b"after")));
            // Restart the process without a power failure.
            disk.restart();
            remove_leftovers(&*disk, dir).unwrap();
            let index_after_restart = index(&snapshots);
            disk.crash();
            remove_leftovers(&*disk, dir).unwrap();
            assert!(index(&snapshots) >= index_after_restart, "seed {seed}, operation {operation}");
        }
    }

    #[test]
    fn late_snapshot_does_not_replace_a_newer_one() {
        let disk = Arc::new(SimDisk::new(1));
        disk.create_dir(Path::new("/snapshots")).unwrap();
        let snapshots = snapshots(disk, "/snapshots".into());
        let write = |out: &mut dyn Write| {
            // A snapshot from another node arrives meanwhile.
            snapshots.save(&meta(9), |out| out.write_all(b"newer"))?;
            out.write_all(b"older")
        };
        snapshots.save(&meta(5), write).unwrap();
        assert_eq!(body(&snapshots.newest().unwrap().unwrap()), "newer");
    }
}
