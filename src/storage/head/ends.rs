//! The last timestamp of each series in a flush, in nine bytes a series.
//!
//! *Invariants:* a series never ends too early. A collision of hashes, a rounded time or a later delete only make it
//! seem longer. The ends are a local cache: snapshots do not include them.
//!
//! *Not here:* reading the ends from a block, and what they save (`query::lookups::series_ends`).

use std::cmp::Reverse;
use std::sync::Arc;

use super::core::Head;
use super::reader::SharedHead;
use super::series::MemSeries;
use metrolith_model::TimeRange;

/// Enough for the milliseconds of a window. The other bits of a key are the low bits of the series' hash.
const TIME_BITS: u32 = 24;
const MAX_TIME: u64 = (1 << TIME_BITS) - 1;
/// A head of three hours has two windows, which may be flushed together.
const REMEMBERED_FLUSHES: usize = 2;
/// Reading the ends of so many series takes under a millisecond.
const SLICE_SERIES: usize = 4096;

#[derive(Debug)]
pub struct SeriesEnds {
    range: TimeRange,
    /// Sorted.
    keys: Vec<u64>,
    /// A Bloom filter of the hashes, with a byte for each. A row is tested against every block of an ended epoch, though
    /// at most one of a window has its series. This rules out the others with one load each.
    filter: Vec<u64>,
}

impl SeriesEnds {
    /// `series` has the hash and the last timestamp of each.
    pub fn new(range: TimeRange, series: Vec<(u64, i64)>) -> Self {
        let mut ends = Self { range, keys: Vec::new(), filter: vec![0; series.len() / size_of::<u64>() + 1] };
        for (hash, _) in &series {
            let (word, bits) = ends.filter_bits(*hash);
            ends.filter[word] |= bits;
        }
        ends.keys = series.iter().map(|(hash, end)| ends.key(*hash, *end)).collect();
        ends.keys.sort_unstable();
        ends
    }

    pub fn bytes(&self) -> usize {
        (self.keys.capacity() + self.filter.capacity()) * size_of::<u64>()
    }

    /// Uses the low bits of the hash, because the high ones may be those of one shard.
    #[inline]
    fn filter_bits(&self, hash: u64) -> (usize, u64) {
        let word = (u128::from(hash << TIME_BITS) * self.filter.len() as u128) >> 64;
        (word as usize, 1 << (hash & 63) | 1 << (hash >> 6 & 63) | 1 << (hash >> 12 & 63))
    }

    fn key(&self, hash: u64, t: i64) -> u64 {
        let TimeRange { start, end } = self.range;
        let shift = (u64::BITS - end.abs_diff(start).leading_zeros()).saturating_sub(TIME_BITS);
        hash << TIME_BITS | t.min(end).max(start).abs_diff(start) >> shift
    }

    /// Whether the series may have a sample at or after `t`.
    #[inline]
    pub fn reaches(&self, hash: u64, t: i64) -> bool {
        let (word, bits) = self.filter_bits(hash);
        self.filter[word] & bits == bits && self.has_key_from(self.key(hash, t))
    }

    fn has_key_from(&self, key: u64) -> bool {
        let len = self.keys.len();
        // Hashes are spread evenly, so two guesses come within a few cache lines.
        let share = |key: u64| ((u128::from(key) * len as u128) >> 64) as usize;
        let Some(guessed) = self.keys.get(share(key)) else { return false };
        let guess = (2 * share(key)).saturating_sub(share(*guessed)).min(len - 1);
        let near = &self.keys[guess.saturating_sub(48)..len.min(guess + 48)];
        let keys = if near[0] < key && key <= near[near.len() - 1] { near } else { &self.keys };
        keys.get(keys.partition_point(|other| *other < key)).is_some_and(|next| *next <= key | MAX_TIME)
    }
}

impl MemSeries {
    /// The last timestamp in a closed generation of the window `range`.
    fn end_in(&self, range: TimeRange, generation: u32) -> Option<i64> {
        let newest = self.floats.last_t();
        if self.is_closed && self.generation == generation && range.contains(newest) {
            return Some(newest);
        }
        let chunks = self.sealed.iter().filter(|sealed| sealed.overlaps(range, generation));
        chunks.map(|sealed| sealed.chunk.last_t()).max()
    }
}

impl Head {
    /// The input of [`SeriesEnds::new`] for a closed generation of the window `range`. Yields to writers, so it lacks
    /// what is deleted or flushed meanwhile.
    pub fn collect_ends(shared: &mut dyn SharedHead, range: TimeRange, generation: u32) -> Vec<(u64, i64)> {
        let (mut ends, mut first) = (Vec::with_capacity(shared.head().series), 0);
        // Later series have no samples of the generation.
        let next_id = shared.head().next_id;
        while first < next_id {
            let head = shared.head();
            let slice = head.ids.iter_from(first).take(SLICE_SERIES);
            first = next_id;
            for (id, series) in slice.filter_map(|(id, slot)| Some((id, head.slab.get(slot)?))) {
                ends.extend(series.end_in(range, generation).map(|end| (series.hash, end)));
                first = id + 1;
            }
            shared.pause();
        }
        ends
    }

    /// Remembers the ends of the flush `sequence`, unless it is older than those that the head remembers.
    pub fn remember_ends(&mut self, sequence: u64, ends: SeriesEnds) {
        self.flush_ends.push((sequence, Arc::new(ends)));
        self.flush_ends.sort_by_key(|(sequence, _)| Reverse(*sequence));
        self.flush_ends.truncate(REMEMBERED_FLUSHES);
    }

    /// The ends of the series of all tenants in a recent flush.
    #[inline]
    pub fn ends_of(&self, sequence: u64, window_start: i64) -> Option<Arc<SeriesEnds>> {
        let found = self.flush_ends.iter().find(|(of, ends)| (*of, ends.range.start) == (sequence, window_start));
        found.map(|(_, ends)| Arc::clone(ends))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_env::{Rng, SeededRng};
    use metrolith_model::time::{DAY_MS, WINDOW_MS};

    #[test]
    fn a_series_reaches_its_last_sample_and_hardly_further() {
        let rng = SeededRng::new(1);
        for (count, length, precision) in [(1, WINDOW_MS, 1), (20_000, WINDOW_MS, 1), (500, 28 * DAY_MS, 256)] {
            let range = TimeRange::new(-7, length + precision);
            assert!(!SeriesEnds::new(range, Vec::new()).reaches(1, 0));
            // Half of the hashes are crowded, so that guesses miss.
            let series =
                (0..count).map(|n| ([n, rng.next_u64()][n as usize % 2], (rng.next_u64() >> 1) as i64 % length));
            let series = Vec::from_iter(series);
            let ends = SeriesEnds::new(range, series.clone());
            for (hash, end) in series {
                assert_eq!([i64::MIN, end, end + precision].map(|t| ends.reaches(hash, t)), [true, true, false]);
                assert!(!ends.reaches(hash ^ 1, 0));
            }
        }
    }
}
