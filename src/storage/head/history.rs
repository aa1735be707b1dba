//! History in a head: samples of any age, which wait for a flush that writes many windows at once.
//!
//! *Invariants:* history makes no series active, so it uses none of a tenant's limit. It leaves room for the windows
//! of other samples.
//!
//! *Not here:* which samples are history (`ingest::backfill`), closing and dropping windows (`flush`).

use super::core::Head;
use super::window::{MAX_WINDOWS, WindowState};

/// A head with so many windows refuses history.
const FULL_WINDOWS: usize = MAX_WINDOWS / 4 * 3;
/// What a series takes with its labels and postings.
const SERIES_BYTES: u64 = 512;

/// Not replicated: no result of an append depends on it.
#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) is_appending: bool,
    /// The series that history has created, less those that flushes have retired since.
    pub(super) series: u64,
}

impl Head {
    /// The most windows that one append of history may open.
    pub const HISTORY_WINDOWS: usize = MAX_WINDOWS / 8;

    /// Sets whether the following appends are of history.
    pub fn set_appending_history(&mut self, is_history: bool) {
        self.history.is_appending = is_history;
    }

    pub fn has_room_for_history(&self) -> bool {
        self.windows.list().len() < FULL_WINDOWS
    }

    /// Estimates the memory of the windows before `end`, and of the series that only they need.
    pub fn history_bytes(&self, end: i64) -> u64 {
        let windows = self.windows.list().iter().take_while(|window| window.start < end);
        windows
            .map(|window| window.bytes)
            .reduce(|a, b| a + b)
            .map_or(0, |sum| sum + self.history.series * SERIES_BYTES)
    }

    /// Whether windows before `end` are open, and no earlier flush is under way.
    pub fn can_flush_history(&self, end: i64) -> bool {
        let windows = self.windows.list();
        windows.first().is_some_and(|first| first.start < end) && windows.iter().all(|w| w.state == WindowState::Open)
    }
}
