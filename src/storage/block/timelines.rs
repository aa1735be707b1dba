//! Timelines: lists of timestamps, each stored once and shared by all series of a scrape.
//!
//! *Terms:* a *record* is a timeline in the spool: the length and the hash of its packed timestamps, four bytes each,
//! and then those.
//!
//! *Invariants:* only equal lists share an id. Ids count up from 0 in order of first use, and are the row numbers of
//! the timelines file. In version 2, a list gets a second id if the budget made the writer forget the first.
//!
//! *Not here:* the mapping from series to timelines (`samples`, `histograms`).

use std::collections::VecDeque;
use std::io::{self, Write};

use hashbrown::HashTable;
use parquet::data_type::{ByteArray, ByteArrayType, Int32Type, Int64Type};
use parquet::errors::Result;
use xxhash_rust::xxh3::xxh3_64;

use super::write::encoding::{self, File, Levels};
use super::write::options::WriterLimits;
use super::write::spool::Spool;
use super::write::varints;

/// Timelines per page. A query often needs only one, but eight compress better together.
pub(super) const PAGE_ROWS: usize = 8;

const HEADER_BYTES: usize = 8;

/// So many lists are kept unpacked: the slices of one series, which the next usually shares. They take 2 MiB at most.
const RECENT_LISTS: usize = 32;
const MAX_RECENT_LEN: usize = 8192;

/// All timelines of a block.
pub(super) struct Timelines {
    limits: WriterLimits,
    records: Spool,
    known: HashTable<KnownTimeline>,
    recent: VecDeque<(Box<[i64]>, u32)>,
    len: u32,
    /// The first id of each row group.
    group_starts: Vec<u32>,
    /// The number of timestamps in the last row group.
    group_values: usize,
    /// The lowest first and the highest last timestamp.
    pub(super) bounds: (i64, i64),
    /// Buffers for the two records that are compared.
    record: Vec<u8>,
    stored: Vec<u8>,
}

struct KnownTimeline {
    hash: u32,
    id: u32,
    /// Of its record.
    offset: u64,
}

impl Timelines {
    pub(super) fn new(records: Spool, limits: WriterLimits) -> Self {
        Self {
            limits,
            records,
            known: HashTable::new(),
            recent: VecDeque::new(),
            len: 0,
            group_starts: vec![0],
            group_values: 0,
            bounds: (i64::MAX, i64::MIN),
            record: Vec::new(),
            stored: Vec::new(),
        }
    }

    /// Returns the id of this list, which must not be empty, assigning one if the list is new.
    pub(super) fn intern(&mut self, timestamps: &[i64]) -> io::Result<u32> {
        if let Some((_, id)) = self.recent.iter().find(|(list, _)| list[0] == timestamps[0] && **list == *timestamps) {
            return Ok(*id);
        }
        let id = self.find_or_add(timestamps)?;
        if timestamps.len() <= MAX_RECENT_LEN {
            self.recent.push_front((timestamps.into(), id));
            self.recent.truncate(RECENT_LISTS.min(self.limits.known_timelines));
        }
        Ok(id)
    }

    fn find_or_add(&mut self, timestamps: &[i64]) -> io::Result<u32> {
        self.record.resize(HEADER_BYTES, 0);
        varints::pack(timestamps, &mut self.record);
        let (header, packed) = self.record.split_at_mut(HEADER_BYTES);
        let hash = xxh3_64(packed) as u32;
        header.copy_from_slice(&(u64::from(hash) << 32 | packed.len() as u64).to_le_bytes());
        for known in self.known.iter_hash(spread(hash)).filter(|known| known.hash == hash) {
            self.stored.resize(self.record.len().min((self.records.len() - known.offset) as usize), 0);
            self.records.read_at(known.offset, &mut self.stored)?;
            if self.stored == self.record {
                return Ok(known.id);
            }
        }
        let (id, offset) = (self.len, self.records.len());
        self.records.write_all(&self.record)?;
        self.len += 1;
        if self.known.len() >= self.limits.known_timelines {
            // Forget an arbitrary eighth. Targets recur with each metric, so the oldest are needed soonest.
            self.known.retain(|known| spread(known.hash ^ hash) >> 61 != 0);
        }
        self.known.insert_unique(spread(hash), KnownTimeline { hash, id, offset }, |known| spread(known.hash));
        if self.group_values >= self.limits.timeline_group_values {
            self.group_starts.push(id);
            self.group_values = 0;
        }
        self.group_values += timestamps.len();
        self.bounds = (self.bounds.0.min(timestamps[0]), self.bounds.1.max(timestamps[timestamps.len() - 1]));
        Ok(id)
    }

    pub(super) fn len(&self) -> usize {
        self.len as usize
    }

    pub(super) fn spooled_bytes(&self) -> u64 {
        self.records.len()
    }

    /// Writes the row groups of a file with `columns` list columns: one for raw samples, three for hourly summaries
    /// (each hour's first timestamp, last timestamp and sample count). Each timeline is split evenly among them.
    pub(super) fn write(&self, file: &mut File, columns: usize, block: &ByteArray) -> Result<()> {
        let (mut levels, mut values, mut timeline) = (Levels::default(), Vec::new(), Vec::new());
        let mut offsets = vec![0; columns];
        for (start, end) in self.group_starts.iter().zip(self.group_starts[1..].iter().chain([&self.len])) {
            let ids: Vec<i32> = (*start as i32..*end as i32).collect();
            let mut group = file.next_row_group()?;
            encoding::write_scalar::<ByteArrayType>(&mut group, &vec![block.clone(); ids.len()], None)?;
            encoding::write_scalar::<Int32Type>(&mut group, &ids, None)?;
            for (list, offset) in offsets.iter_mut().enumerate() {
                let mut column = encoding::next_column(&mut group)?;
                for page in ids.chunks(PAGE_ROWS) {
                    levels.clear();
                    values.clear();
                    for _ in page {
                        *offset = self.read(*offset, &mut timeline)?;
                        let len = timeline.len() / columns;
                        levels.push_list(len, 1);
                        values.extend_from_slice(&timeline[list * len..][..len]);
                    }
                    column.typed::<Int64Type>().write_batch(&values, Some(&levels.def), Some(&levels.rep))?;
                }
                column.close()?;
            }
            group.close()?;
        }
        Ok(())
    }

    /// Replaces `timeline` with that of the record at `offset`, and returns the offset of the next record.
    fn read(&self, offset: u64, timeline: &mut Vec<i64>) -> Result<u64> {
        let mut header = [0; HEADER_BYTES];
        self.records.read_at(offset, &mut header)?;
        let (header, start) = (u64::from_le_bytes(header), offset + HEADER_BYTES as u64);
        let mut packed = vec![0; u64::from(header as u32).min(self.records.len() - start) as usize];
        self.records.read_at(start, &mut packed)?;
        if xxh3_64(&packed) as u32 != (header >> 32) as u32 {
            return Err(self.records.damaged().into());
        }
        timeline.clear();
        varints::unpack(&packed, timeline)?;
        Ok(start + packed.len() as u64)
    }
}

/// Widens a hash: the table uses its highest and its lowest bits.
fn spread(hash: u32) -> u64 {
    u64::from(hash).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::{Scratch, Version};

    fn timelines(known_timelines: usize) -> Timelines {
        Timelines::new(
            Scratch::default().spool(),
            WriterLimits { known_timelines, ..WriterLimits::new(Version::V2, 0) },
        )
    }

    #[test]
    fn equal_lists_share_an_id() {
        let mut t = timelines(100);
        let lists: [&[i64]; 4] = [&[1, 2], &[1, 3], &[1, 2], &[1, 2, 3]];
        assert_eq!(lists.map(|list| t.intern(list).unwrap()), [0, 1, 0, 2]);
        assert_eq!((t.len(), t.bounds), (3, (1, 3)));
    }

    #[test]
    fn most_lists_are_still_shared_just_above_the_limit() {
        let mut t = timelines(500);
        for i in 0..5500 {
            t.intern(&[i % 550]).unwrap();
            assert!(t.known.len() <= 500);
        }
        assert!(t.len() < 2500, "{}", t.len());
    }
}
