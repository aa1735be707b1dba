//! Timelines: lists of timestamps, each stored once and shared by all series of a scrape.
//!
//! *Invariants:* equal lists get equal ids. Ids count up from 0 in order of first use, and are the row numbers of the
//! timelines file.
//!
//! *Not here:* the mapping from series to timelines (`samples`, `histograms`).

use std::ops::Range;

use hashbrown::HashTable;
use parquet::data_type::{ByteArray, ByteArrayType, Int32Type, Int64Type};
use parquet::errors::Result;

use super::encoding::{self, Levels};
use super::schema::{FileKind, file_schema};

/// Timelines per page. A query often needs only one, but eight compress better together.
const PAGE_ROWS: usize = 8;

/// All timelines of a block.
#[derive(Default)]
pub(crate) struct Timelines {
    timestamps: Vec<i64>,
    /// End of each timeline in `timestamps`.
    ends: Vec<usize>,
    by_hash: HashTable<(u64, u32)>,
}

impl Timelines {
    /// Returns the id of this list of timestamps, assigning one if the list is new.
    pub(crate) fn intern(&mut self, timestamps: &[i64]) -> u32 {
        let hash = hash(timestamps);
        let found = self.by_hash.find(hash, |(h, id)| *h == hash && self.get(*id) == timestamps);
        if let Some((_, id)) = found {
            return *id;
        }
        let id = self.ends.len() as u32;
        self.timestamps.extend_from_slice(timestamps);
        self.ends.push(self.timestamps.len());
        self.by_hash.insert_unique(hash, (hash, id), |(h, _)| *h);
        id
    }

    /// The timestamps of timeline `id`.
    pub(crate) fn get(&self, id: u32) -> &[i64] {
        &self.timestamps[self.range(id as usize)]
    }

    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the minimum and maximum timestamp over all timelines.
    pub(crate) fn bounds(&self) -> (i64, i64) {
        self.timestamps.iter().fold((i64::MAX, i64::MIN), |(lo, hi), t| (lo.min(*t), hi.max(*t)))
    }

    fn range(&self, i: usize) -> Range<usize> {
        let start = if i == 0 { 0 } else { self.ends[i - 1] };
        start..self.ends[i]
    }

    /// Encodes a timelines file of `kind`, which has `columns` list columns: one for raw samples, three for hourly
    /// summaries (each hour's first timestamp, last timestamp and sample count). Each interned timeline is split into
    /// `columns` equal parts, one for each column. `level` is the compression level.
    pub(crate) fn encode(&self, (kind, columns): (FileKind, usize), block: &ByteArray, level: i32) -> Result<Vec<u8>> {
        let mut file = encoding::new_file(&file_schema(kind, &[]), encoding::properties(kind, level)?)?;
        let mut group = file.next_row_group()?;
        encoding::write_scalar::<ByteArrayType>(&mut group, &vec![block.clone(); self.len()], None)?;
        let ids: Vec<i32> = (0..self.len() as i32).collect();
        encoding::write_scalar::<Int32Type>(&mut group, &ids, None)?;
        let (mut levels, mut values) = (Levels::default(), Vec::new());
        for list in 0..columns {
            let mut column = encoding::next_column(&mut group)?;
            for page in ids.chunks(PAGE_ROWS) {
                levels.clear();
                values.clear();
                for timeline in page.iter().map(|id| self.get(*id as u32)) {
                    let len = timeline.len() / columns;
                    levels.push_list(len, 1);
                    values.extend_from_slice(&timeline[list * len..][..len]);
                }
                column.typed::<Int64Type>().write_batch(&values, Some(&levels.def), Some(&levels.rep))?;
            }
            column.close()?;
        }
        group.close()?;
        file.into_inner()
    }
}

/// A multiply-and-fold hash. It never leaves the process, so it need not be stable.
fn hash(timestamps: &[i64]) -> u64 {
    const K: u64 = 0x9e37_79b9_7f4a_7c15;
    let folded =
        timestamps.iter().fold(timestamps.len() as u64, |h, t| (h ^ *t as u64).wrapping_mul(K).rotate_left(29));
    (folded ^ (folded >> 32)).wrapping_mul(K)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_lists_share_an_id() {
        let mut t = Timelines::default();
        assert_eq!([t.intern(&[1, 2]), t.intern(&[1, 3]), t.intern(&[1, 2]), t.intern(&[1, 2, 3])], [0, 1, 0, 2]);
        assert_eq!((t.get(0), t.get(1), t.get(2), t.len()), (&[1, 2][..], &[1, 3][..], &[1, 2, 3][..], 3));
    }
}
