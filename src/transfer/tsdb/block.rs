//! An open TSDB block, from which the series of one time range after another are read.
//!
//! *Terms:* *block order* is the order of series in Metrolith's own blocks (`metrolith_storage::block::order`).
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
use super::ranges::RangeSet;
use super::subset::Subset;
use super::tombstones::Tombstones;
use crate::{Error, Series};
use metrolith_model::chunk::tsdb::Decoded;
use metrolith_model::cold::CollectTree;
use metrolith_model::{Columns, Labels, TimeRange};
use metrolith_storage::block::order::Key;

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
        Self::open_subset(dir, labels, defaults, &Subset::default())
    }

    pub fn open_subset(dir: &Path, labels: &Labels, defaults: &Labels, subset: &Subset<'_>) -> Result<Self, Error> {
        let index = Index::new(Input::open(&dir.join("index"))?)?;
        let tombstones = Tombstones::read(&dir.join("tombstones"))?;
        let entries = in_block_order(&index.entries(labels, defaults, subset)?);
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
        let names: BTreeSet<&str> = self.entries.iter().map(|entry| entry.labels.metric()).collect_tree();
        names.into_iter().filter(|name| !name.is_empty()).map(str::to_owned).collect_tree()
    }

    /// Calls `each` for every series with samples in `range`, in block order, until it returns `Break`.
    ///
    /// Label sets are unique, timestamps ascend strictly, and deleted samples are left out. Where chunks overlap, the
    /// first in the index wins. Only chunks that overlap `range` are read. A missing chunk file is an error.
    pub fn read(&self, range: TimeRange, each: &mut dyn FnMut(Series) -> ControlFlow<()>) -> Result<Damage, Error> {
        let (mut scan, mut decoded, mut damage) = (self.scan(range), Columns::default(), Damage::default());
        for entries in self.series() {
            let mut samples = Columns::default();
            for entry in entries {
                let mut more = Columns::default();
                scan.for_each_chunk(entry, &mut damage, &mut |encoding, data, deleted| {
                    metrolith_model::chunk::tsdb::decode(encoding, data, &mut decoded)?;
                    trim(&mut decoded, range, deleted);
                    merge(&mut more, &decoded);
                    Ok(())
                })?;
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
        Ok(damage)
    }

    pub(super) fn scan(&self, range: TimeRange) -> Scan<'_> {
        let (entry_buffer, reader) = (Buffer::new(ENTRY_READ_AHEAD_BYTES), ChunkReader::new(&self.chunk_dir));
        Scan { block: self, range, entry_buffer, reader, chunks: Vec::new() }
    }

    /// The entries of each label set. There are several if adding or overwriting a label made series equal.
    pub(super) fn series(&self) -> impl Iterator<Item = &[Entry]> {
        self.entries.chunk_by(|a, b| a.labels == b.labels)
    }
}

fn in_block_order(entries: &[Entry]) -> Vec<Entry> {
    let mut keys: Vec<(Key<'_>, usize)> = entries.iter().map(|entry| Key::new(&entry.labels)).zip(0..).collect();
    keys.sort_unstable();
    keys.iter().map(|(_, at)| entries[*at].clone()).collect()
}

/// The state of one read, with the buffers that its series share.
pub(super) struct Scan<'a> {
    block: &'a TsdbBlock,
    range: TimeRange,
    entry_buffer: Buffer,
    reader: ChunkReader<'a>,
    chunks: Vec<ChunkMeta>,
}

impl Scan<'_> {
    /// Calls `decode` with the encoding and data of each chunk in the range, and the deleted times of the series.
    pub(super) fn for_each_chunk(
        &mut self,
        entry: &Entry,
        damage: &mut Damage,
        decode: &mut impl FnMut(u8, &[u8], &RangeSet) -> Decoded<()>,
    ) -> Result<(), Error> {
        if !entry.range.overlaps(&self.range) {
            return Ok(());
        }
        let deleted = self.block.tombstones.deleted(entry.reference);
        self.block.index.chunks(&mut self.entry_buffer, entry.reference, &mut self.chunks)?;
        self.chunks.retain(|chunk| chunk.range.overlaps(&self.range) && !deleted.covers(chunk.range));
        let Some(last) = self.chunks.last() else { return Ok(()) };
        for chunk in &self.chunks {
            if let Err(reason) =
                self.reader.read(chunk, last)?.and_then(|(encoding, data)| decode(encoding, data, deleted))
            {
                damage.record(&entry.labels, chunk.range, &reason);
            }
        }
        Ok(())
    }
}

impl Damage {
    pub(super) fn record(&mut self, labels: &Labels, range: TimeRange, reason: &str) {
        self.chunks += 1;
        if self.examples.len() < MAX_EXAMPLES {
            let time = |t| jiff::Timestamp::from_millisecond(t).map_or_else(|_| format!("{t} ms"), |at| at.to_string());
            self.examples.push(format!("{labels} from {} to {}: {reason}", time(range.start), time(range.end)));
        }
    }
}
