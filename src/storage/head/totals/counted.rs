//! Remembers every point that a total has counted within the out-of-order window, in eight bytes each.
//!
//! *Invariants:* a point is either new, remembered, or refused because it may have been forgotten.
//!
//! *Not here:* bytes (`codec`), the sixteen points of protocol level 11 (`totals`).

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Point, REMEMBERED_POINTS};
use crate::head::append::Verdict;

/// The rest of a fingerprint is its second, so only the points of one series and second can collide.
const HASH_BITS: u32 = 44;
/// Points are forgotten in steps of this many seconds, and no earlier after their window: clocks differ.
const SLACK_S: i64 = 600;
/// A total must fit into an entry of the log. This is 2,000 senders for four hours, at a point a minute.
const MAX_POINTS: usize = 1 << 19;

#[derive(Debug)]
pub(super) struct CountedPoints {
    /// All counted points that end in this second or later are remembered.
    pub from_s: i64,
    /// The time until which a retry may be admitted, milliseconds.
    pub needed_until: i64,
    /// Ascending. Each has the seconds since `from_s`, and a hash of the point.
    pub fingerprints: Vec<u64>,
}

fn second_of(point: Point) -> i64 {
    (point.end_ns / 1_000_000_000) as i64
}

impl CountedPoints {
    /// Goes on from the `newest` points. No point before `oldest_ms` is admitted any more.
    pub(super) fn new(newest: &[Point], oldest_ms: i64, window_ms: i64) -> Self {
        let complete_from =
            newest.first().filter(|_| newest.len() == REMEMBERED_POINTS).map_or(0, |point| second_of(*point) + 1);
        let needed_until = newest.last().map_or(0, |point| point.interval().end_ms() + window_ms);
        Self { from_s: complete_from.max(oldest_ms / 1000 - SLACK_S), needed_until, fingerprints: Vec::new() }
    }

    fn fingerprint(&self, point: Point) -> Option<u64> {
        let hash = xxh3_64_with_seed(&point.end_ns.to_le_bytes(), point.length_and_checksum) % (1 << HASH_BITS);
        Some(u64::try_from(second_of(point) - self.from_s).ok()?.checked_mul(1 << HASH_BITS)? | hash)
    }

    /// Forgets the points that are no longer admitted, or for which there is no room.
    pub(super) fn forget_before(&mut self, oldest_ms: i64) {
        let seconds = match oldest_ms / 1000 - SLACK_S - self.from_s {
            overdue @ SLACK_S.. => overdue as u64,
            _ if self.fingerprints.len() >= MAX_POINTS => (self.fingerprints[MAX_POINTS / 16] >> HASH_BITS) + 1,
            _ => return,
        };
        self.fingerprints.retain(|fingerprint| fingerprint >> HASH_BITS >= seconds);
        self.fingerprints.iter_mut().for_each(|fingerprint| *fingerprint -= seconds << HASH_BITS);
        self.fingerprints.shrink_to_fit();
        self.from_s += seconds as i64;
    }

    /// Where a point belongs, or why it is not added.
    pub(super) fn position_of(&self, point: Point) -> Result<usize, Verdict> {
        self.fingerprints
            .binary_search(&self.fingerprint(point).ok_or(Verdict::TooOld)?)
            .err()
            .ok_or(Verdict::Duplicate)
    }

    pub(super) fn remember(&mut self, at: usize, point: Point, window_ms: i64) {
        let Some(fingerprint) = self.fingerprint(point) else { return };
        // Doubling would waste a third of the memory.
        if self.fingerprints.len() == self.fingerprints.capacity() {
            self.fingerprints.reserve_exact(4 + self.fingerprints.len() / 16);
        }
        self.fingerprints.insert(at, fingerprint);
        self.needed_until = self.needed_until.max(point.interval().end_ms() + window_ms);
    }
}
