//! Remembers recently written series that a flush *retired*: it took all their samples and removed them from the head.
//! They still count as active series. This module stores their hashes, grouped by the minute of their last sample.
//!
//! *Terms:* a retired series *returns* when a new sample recreates it in the head.
//!
//! After a rollout there can be as many retired series as live ones, so only five bytes of each hash are kept to save
//! memory. With a million series, about one lookup in a million is a false positive.
//!
//! *Invariants:* lookups use binary search, so the caller must call `sort` between adding series and the next lookup.
//!
//! *Not here:* how long a retired series is remembered (`activity`).

use metrolith_model::{SeriesHashes, ShardKey};

#[derive(Debug, Default)]
pub(super) struct RetiredSeries {
    minutes: Vec<RetiredMinute>,
}

#[derive(Debug, Default)]
struct RetiredMinute {
    /// Minute of the last sample.
    last_sample_minute: u16,
    hashes: Vec<HashPrefix>,
    /// The keys that are not the start of a hash. Snapshots do not include them.
    shared_keys: Vec<ShardKey>,
    /// Number of these series that have not returned.
    unreturned_count: u64,
}

/// The upper 39 bits of a hash, and the [`RETURNED`] flag.
pub(super) type HashPrefix = [u8; 5];

/// Set in the last byte once a series has returned to the head.
const RETURNED: u8 = 1;

fn key(hash: u64) -> HashPrefix {
    let [a, b, c, d, e, ..] = hash.to_be_bytes();
    [a, b, c, d, e & !RETURNED]
}

impl RetiredMinute {
    /// Index of a series that has not returned.
    fn find(&self, hash: u64) -> Option<usize> {
        // Only a key without the `RETURNED` flag matches. A series retired twice may also have a flagged key.
        self.hashes.binary_search(&key(hash)).ok()
    }
}

impl RetiredSeries {
    /// Adds a series. Call [`RetiredSeries::sort`] before the next search.
    pub(super) fn add(&mut self, series: SeriesHashes, last_sample_minute: u16) {
        self.add_prefix(key(series.hash), last_sample_minute);
        if series.key != ShardKey::of_hash(series.hash) {
            self.minute_mut(last_sample_minute).shared_keys.push(series.key);
        }
    }

    /// Like [`RetiredSeries::add`], for an item of [`RetiredSeries::iter`].
    pub(super) fn add_prefix(&mut self, prefix: HashPrefix, last_sample_minute: u16) {
        let minute = self.minute_mut(last_sample_minute);
        minute.hashes.push(prefix);
        minute.unreturned_count += 1;
    }

    fn minute_mut(&mut self, last_sample_minute: u16) -> &mut RetiredMinute {
        let at = self.minutes.iter().position(|minute| minute.last_sample_minute == last_sample_minute).unwrap_or_else(
            || {
                self.minutes.push(RetiredMinute { last_sample_minute, ..RetiredMinute::default() });
                self.minutes.len() - 1
            },
        );
        &mut self.minutes[at]
    }

    /// The shard keys of the series that have not returned, among others.
    pub(super) fn keys(&self) -> impl Iterator<Item = ShardKey> {
        let own = self.iter().map(|([a, b, c, d, _], _)| ShardKey(u32::from_be_bytes([a, b, c, d])));
        own.chain(self.minutes.iter().flat_map(|minute| minute.shared_keys.iter().copied()))
    }

    /// The series that have not returned, each with the minute of its last sample.
    pub(super) fn iter(&self) -> impl Iterator<Item = (HashPrefix, u16)> {
        self.minutes.iter().flat_map(|minute| {
            let unreturned = minute.hashes.iter().filter(|prefix| prefix[4] & RETURNED == 0);
            unreturned.map(|prefix| (*prefix, minute.last_sample_minute))
        })
    }

    pub(super) fn sort(&mut self) {
        for minute in &mut self.minutes {
            // The stable sort is fast on mostly sorted input, and numbers compare faster than arrays.
            minute.hashes.sort_by_key(|&[a, b, c, d, e]| u64::from_be_bytes([a, b, c, d, e, 0, 0, 0]));
            minute.hashes.shrink_to_fit();
            minute.shared_keys.sort();
            minute.shared_keys.dedup();
            minute.shared_keys.shrink_to_fit();
        }
    }

    /// Marks a series as returned, if it is in the set.
    pub(super) fn remove(&mut self, hash: u64) {
        let found = self.minutes.iter_mut().find_map(|minute| minute.find(hash).map(|at| (minute, at)));
        if let Some((minute, at)) = found {
            minute.hashes[at][4] |= RETURNED;
            minute.unreturned_count -= 1;
        }
    }

    pub(super) fn contains(&self, hash: u64) -> bool {
        self.minutes.iter().any(|minute| minute.find(hash).is_some())
    }

    /// Like [`RetiredSeries::contains`], also for a series that has returned.
    pub(super) fn remembers(&self, hash: u64) -> bool {
        let unflagged = |[a, b, c, d, e]: &HashPrefix| [*a, *b, *c, *d, e & !RETURNED];
        self.minutes.iter().any(|minute| minute.hashes.binary_search_by_key(&key(hash), unflagged).is_ok())
    }

    /// Keeps only the minutes that satisfy `is_recent` and still have a series that has not returned.
    pub(super) fn retain(&mut self, is_recent: impl Fn(u16) -> bool) {
        self.minutes.retain(|minute| is_recent(minute.last_sample_minute) && minute.unreturned_count > 0);
    }

    /// Number of series that have not returned.
    pub(super) fn len(&self) -> u64 {
        self.minutes.iter().map(|minute| minute.unreturned_count).sum()
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.minutes.iter().map(|minute| size_of_val(&*minute.hashes) + size_of_val(&*minute.shared_keys)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_retired_twice_in_a_minute_counts_once() {
        let (mut retired, [a, b, c, d, e]) = (RetiredSeries::default(), [10, 20, 30, 40, 50].map(|n: u64| n << 32));
        [a, c, b].iter().for_each(|hash| retired.add(SeriesHashes::of_hash(*hash), 7));
        retired.sort();
        assert!(retired.len() == 3 && retired.contains(b) && !retired.contains(d));
        retired.remove(b);
        retired.remove(b);
        assert!(retired.len() == 2 && !retired.contains(b), "the series returned to the head");
        retired.add(SeriesHashes::of_hash(b), 7);
        retired.add(SeriesHashes::of_hash(e), 8);
        retired.sort();
        assert!(retired.len() == 4 && retired.contains(b));
        retired.remove(b);
        assert!(retired.len() == 3 && !retired.contains(b) && retired.contains(a) && retired.contains(c));
        retired.retain(|last_sample_minute| last_sample_minute == 8);
        assert!(retired.len() == 1 && retired.contains(e) && !retired.contains(a));
    }
}
