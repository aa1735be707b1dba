//! Segments: the files of the log.
//!
//! *Invariants:* a file gets its segment name only once its header is durable, so a bad header is corruption, never a
//! torn write. The header records where the previous segment ends, so truncation is detected. A recycled file is
//! durably renamed before any of it is overwritten.
//!
//! *Not here:* the frames (`frame`), which segments are needed (`writer`).

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::codec::ByteCursor;
use crate::error::RaftError;
use metrolith_env::{Disk, DiskFile};

/// Bytes of a segment's header.
pub(crate) const HEADER: usize = 48;
const MAGIC: &[u8; 8] = b"MLRAFTL1";
/// The *spare*: the file of a deleted segment, kept so that the next segment can reuse it.
const SPARE: &str = "spare.tmp";

/// One file of the log. It is neither deleted nor reused while the in-memory index locates an entry in it.
pub(crate) struct Segment {
    pub(crate) number: u64,
    pub(crate) file: Arc<dyn DiskFile>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) number: u64,
    /// End offset of the previous segment's frames; [`HEADER`] in the first segment.
    pub(crate) previous_end: u64,
    /// The last group commit before this segment.
    pub(crate) previous_batch: u64,
}

impl SegmentHeader {
    fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        for n in [self.number, self.previous_end, self.previous_batch, 0] {
            out.extend_from_slice(&n.to_le_bytes());
        }
        out.extend_from_slice(&crc32fast::hash(&out).to_le_bytes());
        out.resize(HEADER, 0);
        out
    }

    /// Reads a header; `None` if it is damaged.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let covered = bytes.get(..HEADER - 8)?;
        let mut input = ByteCursor(bytes.get(HEADER - 8..HEADER)?);
        if input.u32()? != crc32fast::hash(covered) || input.u32()? != 0 || covered.get(..8)? != MAGIC {
            return None;
        }
        let mut input = ByteCursor(covered.get(8..)?);
        Some(Self { number: input.counter()?, previous_end: input.u64()?, previous_batch: input.counter()? })
    }
}

/// Reads a segment through a small buffer: fresh memory for all of it would cost more than reading it.
pub(crate) struct SegmentReader<'a> {
    file: &'a dyn DiskFile,
    pub(crate) len: usize,
    buffer: &'a mut Vec<u8>,
    /// The offsets that the buffer holds.
    held: Range<usize>,
}

impl<'a> SegmentReader<'a> {
    const READ_BYTES: usize = 256 << 10;

    pub(crate) fn new(segment: &'a Segment, buffer: &'a mut Vec<u8>) -> io::Result<Self> {
        Ok(Self { file: &*segment.file, len: segment.file.len()? as usize, buffer, held: 0..0 })
    }

    /// The bytes from offset `at`: at least `wanted`, unless the file ends before.
    pub(crate) fn from(&mut self, at: usize, wanted: usize) -> io::Result<&[u8]> {
        let (at, end) = (at.min(self.len), at.saturating_add(wanted).min(self.len));
        if at < self.held.start || end > self.held.end {
            self.held = at..end.max(at + Self::READ_BYTES).min(self.len);
            self.buffer.resize(self.buffer.len().max(self.held.len()), 0);
            self.file.read_exact_at(at as u64, &mut self.buffer[..self.held.len()])?;
        }
        Ok(&self.buffer[at - self.held.start..self.held.len()])
    }
}

/// The directory of segments.
pub(crate) struct Segments {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
}

impl Segments {
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: PathBuf) -> Self {
        Self { disk, dir }
    }

    /// The duration of the next disk operation, if the disk is simulated.
    pub(crate) fn device_time(&self) -> Option<Duration> {
        self.disk.device_time()
    }

    pub(crate) fn free_bytes(&self) -> Option<u64> {
        self.disk.free_bytes(&self.dir)
    }

    pub(crate) fn path(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{number:016x}.log"))
    }

    /// The numbers of all segments, ascending.
    pub(crate) fn numbers(&self) -> Result<Vec<u64>, RaftError> {
        let mut numbers = Vec::new();
        for name in self.names()?.iter().filter(|name| name.ends_with(".log")) {
            let number = u64::from_str_radix(name.trim_end_matches(".log"), 16).ok();
            let number = number.filter(|number| self.path(*number) == self.dir.join(name));
            let invalid_name = || RaftError::corrupt(self.dir.join(name).display(), "invalid segment file name");
            numbers.push(number.ok_or_else(invalid_name)?);
        }
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Removes temporary files left by interrupted operations.
    pub(crate) fn remove_leftovers(&self) -> Result<(), RaftError> {
        for name in self.names()?.iter().filter(|name| name.ends_with(".tmp")) {
            self.disk.remove(&self.dir.join(name)).map_err(self.list_error())?;
        }
        Ok(())
    }

    fn names(&self) -> Result<Vec<String>, RaftError> {
        self.disk.list(&self.dir).map_err(self.list_error())
    }

    fn list_error(&self) -> impl FnOnce(io::Error) -> RaftError + use<> {
        RaftError::disk(format!("list log segments in {}", self.dir.display()))
    }

    /// The header of a segment; `None` if it is damaged.
    pub(crate) fn header(&self, number: u64) -> Result<Option<SegmentHeader>, RaftError> {
        let mut bytes = [0; HEADER];
        let read = self.open(number)?.read_exact_at(0, &mut bytes);
        Ok(read.ok().and_then(|()| SegmentHeader::parse(&bytes)))
    }

    pub(crate) fn open(&self, number: u64) -> Result<Arc<dyn DiskFile>, RaftError> {
        let path = self.path(number);
        self.disk.open(&path).map_err(RaftError::disk(format!("open log segment {}", path.display())))
    }

    /// Durably creates a segment with `header` and `frames`. With `recycle`, reuses the spare: a file kept by `remove`.
    pub(crate) fn create(&self, header: SegmentHeader, frames: &[u8], recycle: bool) -> io::Result<Segment> {
        let path = self.path(header.number);
        let spare = self.dir.join(SPARE);
        let (temp, file) = match self.disk.open(&spare) {
            Ok(file) if recycle => {
                // Large commits leave large pages in the cache, and each small commit would dirty a whole one.
                file.evict();
                (spare, file)
            }
            _ => {
                let temp = path.with_extension("tmp");
                let file = self.disk.create(&temp)?;
                (temp, file)
            }
        };
        let mut bytes = header.encode();
        bytes.extend_from_slice(frames);
        file.write_at(0, &bytes)?;
        file.sync()?;
        self.disk.rename(&temp, &path)?;
        self.disk.sync_dir(&self.dir)?;
        Ok(Segment { number: header.number, file })
    }

    /// Makes a segment's name durable, and the `bytes` that it already has at offset `at`.
    pub(crate) fn rewrite(&self, segment: &Segment, at: usize, bytes: &[u8]) -> io::Result<()> {
        segment.file.write_at(at as u64, bytes)?;
        segment.file.sync()?;
        self.disk.sync_dir(&self.dir)
    }

    /// Durably removes a segment. With `recycle`, its file becomes the spare unless one exists.
    pub(crate) fn remove(&self, segment: Segment, recycle: bool) -> io::Result<()> {
        let (path, spare) = (self.path(segment.number), self.dir.join(SPARE));
        if recycle && self.disk.open(&spare).is_err() {
            self.disk.rename(&path, &spare)?;
        } else {
            self.disk.remove(&path)?;
        }
        self.disk.sync_dir(&self.dir)
    }

    /// Removes the spare, if there is one. The next `create` makes that durable.
    pub(crate) fn remove_spare(&self) -> io::Result<()> {
        let spare = self.dir.join(SPARE);
        if self.disk.open(&spare).is_ok() { self.disk.remove(&spare) } else { Ok(()) }
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }
}
