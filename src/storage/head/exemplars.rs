//! A ring buffer of one tenant's newest exemplars.
//!
//! *Invariants:* the number of exemplars is limited. Timestamps within a series never decrease.
//!
//! *Not here:* labels of the series (`index`).

use std::collections::VecDeque;

use foldhash::fast::FixedState;
use hashbrown::HashMap;

use super::append::Verdict;
use super::window::window_of;
use metrolith_model::{Exemplar, Labels};

#[derive(Debug, Clone, PartialEq)]
pub struct SeriesExemplars {
    /// Labels of the series.
    pub labels: Labels,
    /// [`series_hash`](metrolith_model::labels::series_hash) of tenant and labels.
    pub hash: u64,
    /// Sorted by timestamp.
    pub exemplars: Vec<Exemplar>,
}

#[derive(Debug, Clone)]
pub(super) struct ExemplarEntry {
    pub(super) series: u32,
    /// The generation that a sample at the exemplar's time would have joined.
    pub(super) generation: u32,
    /// If that generation was not open: the window and generation that flush the exemplar instead.
    pub(super) adopted_by: Option<(i32, u32)>,
    pub(super) exemplar: Exemplar,
}

impl ExemplarEntry {
    /// The window and generation that flush the exemplar.
    pub(super) fn carrier(&self) -> (i32, u32) {
        self.adopted_by.unwrap_or((window_of(self.exemplar.t).unwrap_or(i32::MIN), self.generation))
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct ExemplarRing {
    ring: VecDeque<ExemplarEntry>,
    /// Sequence number of the ring's first entry.
    first: u64,
    /// Sequence number of the newest entry of each series.
    newest: HashMap<u32, u64, FixedState>,
    bytes: usize,
}

fn entry_bytes(entry: &ExemplarEntry) -> usize {
    size_of::<ExemplarEntry>() + entry.exemplar.labels.heap_bytes()
}

impl ExemplarRing {
    /// Adds an exemplar, evicting the oldest to stay within `max`. Skips a duplicate or an out-of-order exemplar.
    pub(super) fn push(&mut self, entry: ExemplarEntry, max: usize) -> Verdict {
        if let Some(last) = self.newest.get(&entry.series).and_then(|n| self.ring.get((n - self.first) as usize)) {
            let (old, new) = (&last.exemplar, &entry.exemplar);
            if new.t < old.t {
                return Verdict::TooOld;
            }
            if new.t == old.t && new.value.to_bits() == old.value.to_bits() && new.labels == old.labels {
                return Verdict::Duplicate;
            }
        }
        if max == 0 {
            return Verdict::TooOld;
        }
        while self.ring.len() >= max {
            self.pop();
        }
        self.newest.insert(entry.series, self.first + self.ring.len() as u64);
        self.bytes += entry_bytes(&entry);
        self.ring.push_back(entry);
        Verdict::Accepted
    }

    fn pop(&mut self) {
        let Some(entry) = self.ring.pop_front() else { return };
        if self.newest.get(&entry.series) == Some(&self.first) {
            self.newest.remove(&entry.series);
        }
        self.first += 1;
        self.bytes -= entry_bytes(&entry);
    }

    pub(super) fn retain(&mut self, keep: impl Fn(&ExemplarEntry) -> bool) {
        if self.ring.iter().all(&keep) {
            return;
        }
        let ring = std::mem::take(&mut self.ring);
        *self = Self::default();
        for entry in ring.into_iter().filter(keep) {
            self.push(entry, usize::MAX);
        }
    }

    #[inline]
    pub(super) fn iter(&self) -> impl Iterator<Item = &ExemplarEntry> {
        self.ring.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut ExemplarEntry> {
        self.ring.iter_mut()
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.bytes + self.newest.capacity() * 24
    }
}
