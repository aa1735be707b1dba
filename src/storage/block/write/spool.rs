//! Append-only buffers that move to a temporary file when they grow.
//!
//! *Invariants:* a temporary file loses its name before it gets any data, so its space is freed when the spool is
//! dropped or the process dies. Calls block on the disk.
//!
//! *Not here:* what is spooled (`sink`, `timelines`).

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use metrolith_env::{Disk, DiskFile};

const FILE_SUFFIX: &str = ".spool";

/// A spool keeps the budget divided by this in memory. A block has up to ten spools.
const BUFFER_DIVISOR: usize = 128;

/// Spools leave this much of the disk free, because writes stop when the Raft log finds no room.
const RESERVE_BYTES: u64 = 256 << 20;

/// The memory that writing a block may take, and a directory for what does not fit. The default has no directory, and
/// keeps the encoded files in memory.
#[derive(Clone)]
pub struct Scratch {
    dir: Option<Arc<ScratchDir>>,
    budget: usize,
}

struct ScratchDir {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    reserve_bytes: u64,
    files_created: AtomicU64,
}

impl Default for Scratch {
    fn default() -> Self {
        Self { dir: None, budget: 256 << 20 }
    }
}

impl Scratch {
    /// Removes the files that a crash has left in `path`. The directory is created on first use, so that a node can
    /// start on a full disk.
    pub fn open(disk: Arc<dyn Disk>, path: PathBuf) -> io::Result<Self> {
        let names = match disk.list(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
            names => names?,
        };
        for name in names.iter().filter(|name| name.ends_with(FILE_SUFFIX)) {
            disk.remove(&path.join(name))?;
        }
        let dir = ScratchDir { disk, path, reserve_bytes: RESERVE_BYTES, files_created: AtomicU64::new(0) };
        Ok(Self { dir: Some(Arc::new(dir)), ..Self::default() })
    }

    pub fn with_budget(&self, bytes: usize) -> Self {
        Self { dir: self.dir.clone(), budget: bytes }
    }

    /// In bytes.
    pub fn budget(&self) -> usize {
        self.budget
    }

    pub(in crate::block) fn spool(&self) -> Spool {
        Spool { scratch: self.clone(), file: None, file_len: 0, buffer: Vec::new(), crc: crc32fast::Hasher::new() }
    }

    /// Adds the directory, and what to do, to an error.
    fn explain(&self, e: io::Error) -> io::Error {
        let Some(dir) = &self.dir else { return e };
        let path = dir.path.display();
        io::Error::new(e.kind(), format!("temporary file in {path}: {e}: check the disk and its free space"))
    }
}

impl ScratchDir {
    fn create(&self) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.create_dir(&self.path)?;
        let path = self.path.join(format!("{}{FILE_SUFFIX}", self.files_created.fetch_add(1, Ordering::Relaxed)));
        let file = self.disk.create(&path)?;
        self.disk.remove(&path)?;
        Ok(file)
    }
}

/// The bytes of `file`, followed by those of `buffer`.
pub struct Spool {
    scratch: Scratch,
    file: Option<Arc<dyn DiskFile>>,
    file_len: u64,
    buffer: Vec<u8>,
    /// Of all bytes written.
    crc: crc32fast::Hasher,
}

impl Spool {
    pub fn len(&self) -> u64 {
        self.file_len + self.buffer.len() as u64
    }

    /// Fills `out` with the bytes from `offset`, which the caller has to verify.
    pub(in crate::block) fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let in_file = self.file_len.saturating_sub(offset).min(out.len() as u64);
        let (head, tail) = out.split_at_mut(in_file as usize);
        if let Some(file) = &self.file {
            file.read_exact_at(offset, head).map_err(|e| self.scratch.explain(e))?;
        }
        let start = offset.saturating_sub(self.file_len) as usize;
        let buffered = self.buffer.get(start..start + tail.len()).ok_or_else(|| self.damaged())?;
        tail.copy_from_slice(buffered);
        Ok(())
    }

    /// Reads the content in parts of `part_bytes`. If the disk has changed any of them, the last is an error.
    pub fn parts(&self, part_bytes: usize) -> impl Iterator<Item = io::Result<Bytes>> + Send + '_ {
        let mut crc = crc32fast::Hasher::new();
        (0..self.len()).step_by(part_bytes).map(move |start| {
            let left = self.len() - start;
            let mut part = vec![0; left.min(part_bytes as u64) as usize];
            self.read_at(start, &mut part)?;
            crc.update(&part);
            if left == part.len() as u64 && crc.clone().finalize() != self.crc.clone().finalize() {
                return Err(self.damaged());
            }
            Ok(Bytes::from(part))
        })
    }

    pub fn into_bytes(self) -> io::Result<Bytes> {
        if self.file.is_none() {
            return Ok(self.buffer.into());
        }
        self.parts(usize::MAX).next().transpose().map(Option::unwrap_or_default)
    }

    pub(in crate::block) fn damaged(&self) -> io::Error {
        self.scratch.explain(io::Error::new(io::ErrorKind::InvalidData, "the bytes read differ from those written"))
    }

    fn spill(&mut self) -> io::Result<()> {
        let Some(dir) = &self.scratch.dir else { return Ok(()) };
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(dir.create()?),
        };
        if let Some(free) = dir.disk.free_bytes(&dir.path).filter(|free| *free < dir.reserve_bytes) {
            let reason = format!("the last {} MiB are reserved for the log", free >> 20);
            return Err(io::Error::new(io::ErrorKind::StorageFull, reason));
        }
        file.write_at(self.file_len, &self.buffer)?;
        self.file_len += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }
}

impl Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() + bytes.len() > self.scratch.budget / BUFFER_DIVISOR {
            self.spill().map_err(|e| self.scratch.explain(e))?;
        }
        self.crc.update(bytes);
        self.buffer.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use metrolith_env::{SimDisk, SystemDisk};

    fn open(disk: &SimDisk) -> Scratch {
        Scratch::open(Arc::new(disk.clone()), "scratch".into()).unwrap().with_budget(10 * BUFFER_DIVISOR)
    }

    fn filled(disk: &SimDisk) -> io::Result<Spool> {
        let mut spool = open(disk).spool();
        (0..35).try_for_each(|byte| spool.write_all(&[byte]))?;
        Ok(spool)
    }

    #[test]
    fn reads_across_the_file_and_the_buffer() {
        let (spool, expected) = (filled(&SimDisk::new(1)).unwrap(), (0..35).collect::<Vec<u8>>());
        assert_eq!((spool.file_len, spool.buffer.len()), (30, 5));
        assert_eq!(spool.parts(4).flat_map(Result::unwrap).collect::<Vec<u8>>(), expected);
        assert_eq!(spool.into_bytes().unwrap(), expected);
    }

    #[test]
    fn a_full_or_faulty_disk_is_an_error_that_names_the_directory() {
        let disk = SimDisk::new(1);
        let mut spool = filled(&disk).unwrap();
        spool.file.as_ref().unwrap().write_at(3, &[0]).unwrap();
        assert!(spool.parts(4).last().unwrap().unwrap_err().to_string().contains("in scratch: the bytes read differ"));
        disk.set_full(true);
        assert!(spool.write_all(&[0; 9]).unwrap_err().to_string().contains("in scratch"));
    }

    #[test]
    fn a_spool_leaves_room_for_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut scratch = Scratch::open(Arc::new(SystemDisk), dir.path().into()).unwrap();
        Arc::get_mut(scratch.dir.as_mut().unwrap()).unwrap().reserve_bytes = u64::MAX;
        assert_eq!(scratch.with_budget(0).spool().write_all(&[0]).unwrap_err().kind(), io::ErrorKind::StorageFull);
    }

    #[test]
    fn no_file_outlives_a_crash() {
        for seed in 0..40 {
            let disk = SimDisk::new(seed);
            disk.crash_at(1 + seed % 4);
            assert!(filled(&disk).is_err());
            disk.crash();
            open(&disk);
            assert!(disk.list(Path::new("scratch")).unwrap().is_empty());
        }
    }
}
