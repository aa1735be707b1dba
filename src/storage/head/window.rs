//! Tracks the head's windows and their state: open → closed → flushed (removed).
//!
//! *Terms:* a *generation* is the samples that a window receives between opening and closing.
//!
//! *Invariants:* only the newest generation of a window can be open. Generations are numbered from 0, and a number is
//! never reused, even after its generation is flushed.
//!
//! *Not here:* the samples (`series`), when to close (`ingest::shard::machine`).

use std::collections::{BTreeMap, BTreeSet};

use metrolith_model::time::WINDOW_MS;

/// Maximum number of window generations in a head. A request may contain any timestamps and each window costs a block,
/// so without a limit a shard could spend all its time flushing. Old windows are flushed soon, which frees capacity.
/// The limit is doubled for a window newer than all others, so that a backfill cannot block live samples.
pub(super) const MAX_WINDOWS: usize = 1024;

/// State of a window generation. Flushed generations are no longer listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum WindowState {
    Open = 0,
    /// Frozen: to be written to a block.
    Closed = 1,
}

/// Summary of one generation of a window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WindowInfo {
    /// First timestamp of the window, milliseconds; a multiple of [`WINDOW_MS`].
    pub start: i64,
    /// Starts at 0 and increases when samples arrive after the previous generation was closed.
    pub generation: u32,
    pub state: WindowState,
    /// Oldest sample, milliseconds.
    pub min_t: i64,
    /// Newest sample, milliseconds.
    pub max_t: i64,
    /// 0 if the generation only carries exemplars, or a flush has nearly dropped it.
    pub samples: u64,
    /// Encoded size of the samples. An out-of-order sample counts as 16 bytes.
    pub bytes: u64,
}

/// Number of the window that contains `t`, counting 2 h spans from the Unix epoch; `None` if `t` is outside the
/// supported range.
#[inline]
pub(super) fn window_of(t: i64) -> Option<i32> {
    let number = t.div_euclid(WINDOW_MS);
    // One bit less than the full range, so that the start and end of a window never overflow.
    (-(1 << 30)..1 << 30).contains(&number).then_some(number as i32)
}

/// First timestamp of a window.
pub(super) fn start_of(number: i32) -> i64 {
    i64::from(number) * WINDOW_MS
}

/// All windows of a head.
#[derive(Debug, Clone, Default)]
pub(super) struct HeadWindows {
    /// Sorted by start and generation.
    list: Vec<WindowInfo>,
    /// Index of the window that received the last sample, and nearly always receives the next.
    last_used: usize,
    /// The next generation number of each window; 0 if absent.
    next: BTreeMap<i32, u32>,
}

impl HeadWindows {
    pub(super) fn list(&self) -> &[WindowInfo] {
        &self.list
    }

    pub(super) fn next_generations(&self) -> impl Iterator<Item = (i32, u32)> + '_ {
        self.next.iter().map(|(w, g)| (*w, *g))
    }

    pub(super) fn from_snapshot(mut list: Vec<WindowInfo>, next: BTreeMap<i32, u32>) -> Self {
        list.sort_by_key(|w| (w.start, w.generation));
        Self { list, last_used: 0, next }
    }

    /// Whether the list satisfies the module's invariants.
    pub(super) fn is_valid(&self) -> bool {
        let key = |w: &WindowInfo| (w.start, w.generation);
        let is_ascending = self.list.is_sorted_by(|a, b| key(a) < key(b));
        // All generations of a window except the newest must be closed.
        let older_are_closed =
            self.list.windows(2).all(|w| w[0].start != w[1].start || w[0].state == WindowState::Closed);
        let has_valid_generation =
            |w: &WindowInfo| window_of(w.start).is_some_and(|n| self.next.get(&n) > Some(&w.generation));
        is_ascending && older_are_closed && self.list.iter().all(has_valid_generation)
    }

    /// Whether a sample for this window can be accepted: the window is open, or the limit allows opening it.
    pub(super) fn admits(&self, number: i32) -> bool {
        let start = start_of(number);
        let is_newest = self.list.last().is_some_and(|newest| start > newest.start);
        let limit = if is_newest { 2 * MAX_WINDOWS } else { MAX_WINDOWS };
        self.list.len() < limit || {
            let at = self.list.partition_point(|w| w.start < start);
            self.list[at..].iter().take_while(|w| w.start == start).any(|w| w.state == WindowState::Open)
        }
    }

    /// Whether a window has an open generation.
    pub(super) fn is_open(&self, number: i32) -> bool {
        let start = start_of(number);
        if self.list.get(self.last_used).is_some_and(|w| w.start == start && w.state == WindowState::Open) {
            return true;
        }
        let at = self.list.partition_point(|w| w.start <= start);
        // Only the last generation of a window can be open.
        at.checked_sub(1).is_some_and(|at| self.list[at].start == start && self.list[at].state == WindowState::Open)
    }

    /// Whether a generation has ever been opened.
    pub(super) fn was_opened(&self, number: i32, generation: u32) -> bool {
        self.next.get(&number).is_some_and(|next| generation < *next)
    }

    /// Whether a generation is open or closed.
    pub(super) fn contains(&self, number: i32, generation: u32) -> bool {
        self.list.binary_search_by_key(&(start_of(number), generation), |w| (w.start, w.generation)).is_ok()
    }

    pub(super) fn is_closed(&self, number: i32, generation: u32) -> bool {
        let found = self.list.binary_search_by_key(&(start_of(number), generation), |w| (w.start, w.generation));
        found.is_ok_and(|at| self.list[at].state == WindowState::Closed)
    }

    /// Whether the head stays below the window limit after opening `more` windows.
    pub(super) fn has_capacity_for(&self, more: usize) -> bool {
        self.list.len() + more < MAX_WINDOWS
    }

    /// The generation that a new sample for this window belongs to.
    pub(super) fn generation(&self, number: i32) -> u32 {
        let start = start_of(number);
        let at = self.list.partition_point(|w| w.start < start);
        let mut generations = self.list[at..].iter().take_while(|w| w.start == start);
        let open = generations.find(|w| w.state == WindowState::Open);
        open.map_or_else(|| self.next.get(&number).copied().unwrap_or(0), |w| w.generation)
    }

    /// Like [`HeadWindows::generation`], but also opens the generation if necessary.
    pub(super) fn open(&mut self, number: i32) -> u32 {
        let start = start_of(number);
        let generation = self.generation(number);
        let at = self.list.partition_point(|w| (w.start, w.generation) < (start, generation));
        if self.list.get(at).is_none_or(|w| (w.start, w.generation) != (start, generation)) {
            let new_window = WindowInfo {
                start,
                generation,
                state: WindowState::Open,
                min_t: i64::MAX,
                max_t: i64::MIN,
                samples: 0,
                bytes: 0,
            };
            self.list.insert(at, new_window);
            self.next.insert(number, generation + 1);
        }
        self.last_used = at;
        generation
    }

    /// Records a sample in the statistics of its window's open generation.
    #[inline]
    pub(super) fn record(&mut self, number: i32, t: i64, bytes: usize) {
        let start = start_of(number);
        if self.list.get(self.last_used).is_none_or(|w| w.start != start || w.state != WindowState::Open) {
            self.open(number);
        }
        let window = &mut self.list[self.last_used];
        window.samples += 1;
        window.bytes += bytes as u64;
        window.min_t = window.min_t.min(t);
        window.max_t = window.max_t.max(t);
    }

    /// Records that the samples of a generation take `bytes` less than before.
    pub(super) fn subtract_bytes(&mut self, number: i32, generation: u32, bytes: usize) {
        let key = (start_of(number), generation);
        if let Ok(at) = self.list.binary_search_by_key(&key, |w| (w.start, w.generation)) {
            self.list[at].bytes = self.list[at].bytes.saturating_sub(bytes as u64);
        }
    }

    /// Records that a generation has lost `samples`.
    pub(super) fn subtract(&mut self, number: i32, generation: u32, samples: u64) {
        let key = (start_of(number), generation);
        let Ok(at) = self.list.binary_search_by_key(&key, |w| (w.start, w.generation)) else { return };
        let window = &mut self.list[at];
        // Subtract the average size per sample. An estimate suffices: the size only decides when to flush a window
        // early, and when to reject writes because too much is waiting to be flushed.
        window.bytes -= window.bytes / window.samples * samples;
        window.samples -= samples;
    }

    /// Removes the generations without samples, except those in `kept`.
    pub(super) fn remove_empty(&mut self, kept: &BTreeSet<(i32, u32)>) {
        self.list.retain(|w| w.samples > 0 || window_of(w.start).is_some_and(|n| kept.contains(&(n, w.generation))));
        self.last_used = 0;
    }

    /// Closes the open generation of window `number` and returns that generation.
    pub(super) fn close(&mut self, number: i32) -> Option<u32> {
        let open = |w: &&mut WindowInfo| w.start == start_of(number) && w.state == WindowState::Open;
        let window = self.list.iter_mut().find(open)?;
        window.state = WindowState::Closed;
        Some(window.generation)
    }

    pub(super) fn remove(&mut self, number: i32, generation: u32) {
        self.list.retain(|w| (w.start, w.generation) != (start_of(number), generation));
        self.last_used = 0;
    }
}
