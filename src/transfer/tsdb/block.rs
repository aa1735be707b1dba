//! An open TSDB block, from which the series of one time range after another are read.
//!
//! *Terms:* *block order* is the order of series in Metrolith's own blocks (`crate::block::order`).
//!
//! *Invariants:*
//! - Entries are in block order. Those with equal labels are neighbours, in the order of the index.
//! - A damaged chunk contributes no sample at all.
//!
//! *Not here:* the file formats (`index`, `chunks`, `tombstones`).

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use super::chunks::ChunkReader;
use super::file::{Buffer, Input};
use super::index::{ChunkMeta, Entry, Index};
use super::merge::{merge, trim};
use super::tombstones::Tombstones;
use crate::block::order::Key;
use crate::model::{Columns, Labels, TimeRange};
use crate::transfer::{Error, Series};

const MAX_EXAMPLES: usize = 10;
/// Small, because entries that are neighbours in block order may be far apart in the index.
const ENTRY_READ_AHEAD_BYTES: u64 = 4 << 10;

/// A block in a local directory. Its memory use grows with the number of series, not with the number of chunks.
#[derive(Debug)]
pub struct TsdbBlock {
    index: Index,
    entries: Vec<Entry>,
    tombstones: Tombstones,
    chunk_dir: PathBuf,
}

/// The chunks that one [`TsdbBlock::read`] left out because of a wrong CRC or undecodable content.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Damage {
    pub chunks: u64,
    /// Series, time range and reason of the first ten.
    pub examples: Vec<String>,
}

impl TsdbBlock {
    /// Reads the index and the tombstones. Every series gets `labels`, which overwrite labels of the same name,
    /// and those of `defaults` that it lacks.
    pub fn open(dir: &Path, labels: &Labels, defaults: &Labels) -> Result<Self, Error> {
        let index = Index::new(Input::open(&dir.join("index"))?)?;
        let tombstones = Tombstones::read(&dir.join("tombstones"))?;
        let entries = in_block_order(&index.entries(labels, defaults)?);
        Ok(Self { index, entries, tombstones, chunk_dir: dir.join("chunks") })
    }

    /// The number of distinct label sets.
    pub fn series_count(&self) -> usize {
        self.series().count()
    }

    /// The number of series that became equal to another one, because a label was overwritten.
    pub fn merged_series(&self) -> usize {
        self.entries.len() - self.series_count()
    }

    /// The metric names of all series that have one.
    pub fn metric_names(&self) -> BTreeSet<String> {
        let names: BTreeSet<&str> = self.entries.iter().map(|entry| entry.labels.metric()).collect();
        names.into_iter().filter(|name| !name.is_empty()).map(str::to_owned).collect()
    }

    /// Calls `each` for every series with samples in `range`, in block order, until it returns `Break`.
    ///
    /// Label sets are unique, timestamps ascend strictly, and deleted samples are left out. Where chunks overlap, the
    /// first in the index wins. Only chunks that overlap `range` are read. A missing chunk file is an error.
    pub fn read(&self, range: TimeRange, each: &mut dyn FnMut(Series) -> ControlFlow<()>) -> Result<Damage, Error> {
        let mut scan = Scan {
            block: self,
            range,
            entry_buffer: Buffer::new(ENTRY_READ_AHEAD_BYTES),
            reader: ChunkReader::new(&self.chunk_dir),
            chunks: Vec::new(),
            decoded: Columns::default(),
            damage: Damage::default(),
        };
        for entries in self.series() {
            let mut samples = Columns::default();
            for entry in entries.iter().filter(|entry| entry.range.overlaps(&range)) {
                let more = scan.read_entry(entry)?;
                if samples.is_empty() {
                    samples = more;
                } else {
                    merge(&mut samples, &more);
                }
            }
            if !samples.is_empty() && each(Series { labels: entries[0].labels.clone(), samples }).is_break() {
                break;
            }
        }
        Ok(scan.damage)
    }

    /// The entries of each label set. There are several if adding or overwriting a label made series equal.
    fn series(&self) -> impl Iterator<Item = &[Entry]> {
        self.entries.chunk_by(|a, b| a.labels == b.labels)
    }
}

fn in_block_order(entries: &[Entry]) -> Vec<Entry> {
    let mut keys: Vec<(Key<'_>, usize)> = entries.iter().map(|entry| Key::new(&entry.labels)).zip(0..).collect();
    keys.sort_unstable();
    keys.iter().map(|(_, at)| entries[*at].clone()).collect()
}

/// The state of one read, with the buffers that its series share.
struct Scan<'a> {
    block: &'a TsdbBlock,
    range: TimeRange,
    entry_buffer: Buffer,
    reader: ChunkReader<'a>,
    chunks: Vec<ChunkMeta>,
    decoded: Columns,
    damage: Damage,
}

impl Scan<'_> {
    fn read_entry(&mut self, entry: &Entry) -> Result<Columns, Error> {
        let deleted = self.block.tombstones.deleted(entry.reference);
        self.block.index.chunks(&mut self.entry_buffer, entry.reference, &mut self.chunks)?;
        self.chunks.retain(|chunk| chunk.range.overlaps(&self.range) && !deleted.covers(chunk.range));
        let mut samples = Columns::default();
        let Some(last) = self.chunks.last() else { return Ok(samples) };
        for chunk in &self.chunks {
            match self.reader.read(chunk, last, &mut self.decoded)? {
                Ok(()) => {
                    trim(&mut self.decoded, self.range, deleted);
                    merge(&mut samples, &self.decoded);
                }
                Err(reason) => self.damage.record(&entry.labels, chunk.range, &reason),
            }
        }
        Ok(samples)
    }
}

impl Damage {
    fn record(&mut self, labels: &Labels, range: TimeRange, reason: &str) {
        self.chunks += 1;
        if self.examples.len() < MAX_EXAMPLES {
            let time = |t| jiff::Timestamp::from_millisecond(t).map_or_else(|_| format!("{t} ms"), |at| at.to_string());
            self.examples.push(format!("{labels} from {} to {}: {reason}", time(range.start), time(range.end)));
        }
    }
}
