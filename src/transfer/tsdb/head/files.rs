//! Opens the files of a head, while Prometheus may be adding and removing some.
//!
//! *Invariants:* an open file stays readable if Prometheus removes it, and is read only up to the length that it had.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::Xxh3;

use crate::Error;
use crate::tsdb::file::{Buffer, Input};
use metrolith_model::cold::ColdSort;

/// A truncation takes milliseconds and happens every two hours, so few attempts can meet one.
const ATTEMPTS: usize = 10;
pub(super) const SCAN_BYTES: u64 = 1 << 20;

/// Each list is oldest first.
#[derive(Default)]
pub struct HeadFiles {
    pub(super) checkpoint: Vec<Input>,
    pub(super) wal: Vec<Input>,
    pub(super) out_of_order: Vec<Input>,
    pub(super) chunks: Vec<Input>,
    /// Describes the gaps in the numbers of segments.
    pub(super) missing: Vec<String>,
}

impl HeadFiles {
    /// Returns `None` if `dir` has no head.
    pub fn open(dir: &Path) -> Result<Option<Self>, Error> {
        let may_have_raced = |result: &Result<Self, Error>| match result {
            Ok(files) => !files.missing.is_empty(),
            Err(error) => matches!(error, Error::Io { source, .. } if source.kind() == ErrorKind::NotFound),
        };
        let settled = (1..ATTEMPTS).map(|_| Self::open_once(dir)).find(|result| !may_have_raced(result));
        let files = settled.unwrap_or_else(|| Self::open_once(dir))?;
        Ok((files.bytes() > 0 || !files.missing.is_empty()).then_some(files))
    }

    fn open_once(dir: &Path) -> Result<Self, Error> {
        let (mut missing, wal_dir) = (Vec::new(), dir.join("wal"));
        let chunks = open_all(numbered(&dir.join("chunks_head"), "")?)?;
        let mut open_log = |dir: &Path, first: Option<u64>| {
            let (mut segments, mut next) = (numbered(dir, "")?, first);
            segments.retain(|(number, _)| Some(*number) >= first);
            for (number, _) in &segments {
                if let Some(expected) = next.replace(number + 1).filter(|expected| expected != number) {
                    missing.push(format!("{}: segments {expected} to {} are missing", dir.display(), number - 1));
                }
            }
            open_all(segments)
        };
        // The write-ahead log comes last, so that it has the series that the other files refer to.
        let out_of_order = open_log(&dir.join("wbl"), None)?;
        let (checkpoint, first) = match numbered(&wal_dir, "checkpoint.")?.pop() {
            Some((last_covered, path)) => (open_log(&path, Some(0))?, last_covered + 1),
            None => (Vec::new(), 0),
        };
        let wal = open_log(&wal_dir, Some(first))?;
        Ok(Self { checkpoint, wal, out_of_order, chunks, missing })
    }

    fn logs(&self) -> impl Iterator<Item = &Input> {
        self.checkpoint.iter().chain(&self.wal).chain(&self.out_of_order)
    }

    pub fn bytes(&self) -> u64 {
        self.logs().chain(&self.chunks).map(Input::len).sum()
    }

    /// A hash of the logs, which changes with every sample.
    pub fn fingerprint(&self) -> Result<u128, Error> {
        let mut hash = Xxh3::new();
        for input in self.logs() {
            let mut buffer = Buffer::default();
            for offset in (0..input.len()).step_by(SCAN_BYTES as usize) {
                hash.update(buffer.read(input, offset, SCAN_BYTES)?);
            }
        }
        Ok(hash.digest128())
    }
}

/// Leaves out empty files: every start of Prometheus adds a segment, so a crash loop leaves thousands.
fn open_all(files: Vec<(u64, PathBuf)>) -> Result<Vec<Input>, Error> {
    let inputs = files.into_iter().map(|(_, path)| Input::open(&path));
    inputs.filter(|input| !input.as_ref().is_ok_and(|input| input.len() == 0)).collect()
}

/// The entries of `dir` whose name is `prefix` and a number, ascending.
fn numbered(dir: &Path, prefix: &str) -> Result<Vec<(u64, PathBuf)>, Error> {
    let entries = match std::fs::read_dir(dir).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        entries => entries.map_err(|error| Error::io(format!("list {}", dir.display()), error))?,
    };
    let with_number = |entry: std::fs::DirEntry| {
        let number: u32 = entry.file_name().to_str()?.strip_prefix(prefix)?.parse().ok()?;
        Some((u64::from(number), entry.path()))
    };
    let mut found: Vec<_> = entries.into_iter().filter_map(with_number).collect();
    found.cold_sort();
    Ok(found)
}
