//! The values of one label name in a tenant's index, side by side, so that a scan of them does not wait for memory.
//!
//! *Invariants:* values keep the order in which they were added. A value's *place* is its position in that order.
//!
//! *Not here:* finding a value by its text, and its postings (`index`).

use std::ops::Range;

#[derive(Debug, Default)]
pub(super) struct LabelValues {
    text: String,
    /// Where each value ends in `text`.
    ends: Vec<usize>,
    /// The first bytes of each value.
    initials: Vec<u64>,
    /// The id of each value's pair.
    pairs: Vec<u32>,
}

impl LabelValues {
    /// The ids of the pairs, by place.
    #[inline]
    pub(super) fn pairs(&self) -> &[u32] {
        &self.pairs
    }

    #[inline]
    pub(super) fn get(&self, place: usize) -> &str {
        let start = place.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.text[start..self.ends[place]]
    }

    /// Adds a value, and returns its place.
    pub(super) fn push(&mut self, value: &str, pair: u32) -> u32 {
        if self.text.capacity() - self.text.len() < value.len() {
            self.text.reserve_exact(value.len() + self.text.len() / 8);
        }
        self.text.push_str(value);
        push_sparingly(&mut self.ends, self.text.len());
        push_sparingly(&mut self.initials, initials(value));
        push_sparingly(&mut self.pairs, pair);
        self.pairs.len() as u32 - 1
    }

    /// Keeps the values whose pairs pass `keep`, which also receives the place that the value then has.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(u32, u32) -> bool) {
        let mut text = String::with_capacity(self.text.len());
        let (mut start, mut kept) = (0, 0);
        for place in 0..self.pairs.len() {
            let value = &self.text[std::mem::replace(&mut start, self.ends[place])..self.ends[place]];
            if keep(self.pairs[place], kept as u32) {
                text.push_str(value);
                self.ends[kept] = text.len();
                self.initials[kept] = self.initials[place];
                self.pairs[kept] = self.pairs[place];
                kept += 1;
            }
        }
        text.shrink_to_fit();
        self.text = text;
        self.ends.truncate(kept);
        self.initials.truncate(kept);
        self.pairs.truncate(kept);
    }

    /// The first of `places` whose value may begin with `prefix`.
    pub(super) fn find_prefix(&self, prefix: &str, places: Range<usize>) -> Option<usize> {
        let (wanted, mask) = (initials(prefix), !u64::MAX.unbounded_shl(8 * prefix.len().min(8) as u32));
        self.initials[places.clone()].iter().position(|found| found & mask == wanted).map(|at| places.start + at)
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.text.capacity() + self.pairs.capacity() * (size_of::<usize>() + size_of::<u64>() + size_of::<u32>())
    }
}

fn initials(text: &str) -> u64 {
    text.bytes().take(8).rev().fold(0, |word, byte| word << 8 | u64::from(byte))
}

/// Grows a full list by an eighth (at least 4 items), because doubling a large list would waste too much memory.
pub(super) fn push_sparingly<T>(list: &mut Vec<T>, item: T) {
    if list.len() == list.capacity() {
        list.reserve_exact((list.len() / 8).max(4));
    }
    list.push(item);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_finds_its_values_after_others_were_removed() {
        let (mut values, mut places) = (LabelValues::default(), Vec::new());
        for (pair, value) in (10..).zip(["gone", "db-1", "d", "gone too", "web-frontend-1", "é-1", "db-2"]) {
            assert_eq!(values.push(value, pair), pair - 10);
        }
        values.retain(|pair, place| {
            places.push(place);
            pair != 10 && pair != 13
        });
        assert_eq!((values.pairs(), &places[..]), (&[11, 12, 14, 15, 16][..], &[0, 0, 1, 2, 2, 3, 4][..]));
        for (prefix, expected) in [("db-", "db-1 db-2"), ("web-frontend", "web-frontend-1"), ("é", "é-1"), ("gone", "")]
        {
            let places =
                std::iter::successors(values.find_prefix(prefix, 0..5), |at| values.find_prefix(prefix, at + 1..5));
            assert_eq!(Vec::from_iter(places.map(|at| values.get(at))).join(" "), expected);
        }
        assert_eq!(values.find_prefix("", 3..5), Some(3));
    }
}
