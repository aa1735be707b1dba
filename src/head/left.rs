//! Series that a flush retired while they were being written, by hash and by the minute of their last sample.
//!
//! *Invariants:* the hashes of a minute are sorted whenever they are searched. A series takes only five bytes, because
//! after a rollout there are as many retired series as live ones. With a million series, about one lookup in a million
//! is a false positive.
//!
//! *Not here:* how long they are kept (`activity`).

#[derive(Debug, Default)]
pub(super) struct Left {
    minutes: Vec<Minute>,
}

#[derive(Debug)]
struct Minute {
    /// Minute of the last sample.
    seen: u16,
    hashes: Vec<Key>,
    /// Number of these series that have not returned.
    away: u64,
}

/// The upper 39 bits of a hash, and the [`RETURNED`] flag.
type Key = [u8; 5];

/// Set in the last byte once a series has returned to the head.
const BACK: u8 = 1;

fn key(hash: u64) -> Key {
    let [a, b, c, d, e, ..] = hash.to_be_bytes();
    [a, b, c, d, e & !BACK]
}

impl Minute {
    /// Index of a series that has not returned.
    fn find(&self, hash: u64) -> Option<usize> {
        // Flagged keys sort last, so for a series that was retired twice this finds the unflagged key.
        self.hashes.binary_search(&key(hash)).ok()
    }
}

impl Left {
    /// Adds a series. Call [`RetiredSeries::sort`] before the next search.
    pub(super) fn add(&mut self, hash: u64, seen: u16) {
        let at = self.minutes.iter().position(|minute| minute.seen == seen).unwrap_or_else(|| {
            self.minutes.push(Minute { seen, hashes: Vec::new(), away: 0 });
            self.minutes.len() - 1
        });
        self.minutes[at].hashes.push(key(hash));
        self.minutes[at].away += 1;
    }

    pub(super) fn settle(&mut self) {
        for minute in &mut self.minutes {
            // The stable sort is fast on mostly sorted input.
            minute.hashes.sort();
            minute.hashes.shrink_to_fit();
        }
    }

    /// Marks a series as returned, if it is in the set.
    pub(super) fn remove(&mut self, hash: u64) {
        let found = self.minutes.iter_mut().find_map(|minute| minute.find(hash).map(|at| (minute, at)));
        if let Some((minute, at)) = found {
            minute.hashes[at][4] |= BACK;
            minute.away -= 1;
        }
    }

    pub(super) fn contains(&self, hash: u64) -> bool {
        self.minutes.iter().any(|minute| minute.find(hash).is_some())
    }

    /// Drops the series whose last sample is too old.
    pub(super) fn keep(&mut self, is_recent: impl Fn(u16) -> bool) {
        self.minutes.retain(|minute| is_recent(minute.seen) && minute.away > 0);
    }

    /// Number of series that have not returned.
    pub(super) fn len(&self) -> u64 {
        self.minutes.iter().map(|minute| minute.away).sum()
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.minutes.iter().map(|minute| minute.hashes.capacity() * size_of::<Key>()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_that_leaves_twice_in_a_minute_is_away_once() {
        let (mut left, [a, b, c, d, e]) = (Left::default(), [10, 20, 30, 40, 50].map(|n: u64| n << 32));
        [a, c, b].iter().for_each(|hash| left.add(*hash, 7));
        left.settle();
        assert!(left.len() == 3 && left.contains(b) && !left.contains(d));
        left.remove(b);
        left.remove(b);
        assert!(left.len() == 2 && !left.contains(b), "it came back");
        left.add(b, 7);
        left.add(e, 8);
        left.settle();
        assert!(left.len() == 4 && left.contains(b));
        left.remove(b);
        assert!(left.len() == 3 && !left.contains(b) && left.contains(a) && left.contains(c));
        left.keep(|seen| seen == 8);
        assert!(left.len() == 1 && left.contains(e) && !left.contains(a));
    }
}
