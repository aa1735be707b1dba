//! Asks the node's budget for memory while a body is parsed.
//!
//! *Invariants:* a scrape needs as much again as its rows hold, for the copies on their way into the log.
//!
//! *Not here:* the memory of the body (`body`), and of new series in the heads (`ingest`).

use metrolith_env::memory::{Memory, Need, Shortage};

/// A scrape asks each time that it has grown by this much.
const STEP_BYTES: usize = 64 << 10;

pub(super) struct Room<'a> {
    memory: &'a Memory,
    /// Of the last successful scrape.
    usual_lines: usize,
    admitted_bytes: usize,
    pub is_exhausted: bool,
}

impl<'a> Room<'a> {
    pub(super) fn new(memory: &'a Memory, usual_lines: usize) -> Self {
        Self { memory, usual_lines, admitted_bytes: STEP_BYTES, is_exhausted: false }
    }

    /// Fails if a scrape cannot go on that holds `bytes` after so many `lines`.
    #[inline]
    pub(super) fn grow_to(&mut self, lines: usize, bytes: usize) -> Result<(), Shortage> {
        if bytes <= self.admitted_bytes {
            return Ok(());
        }
        self.admitted_bytes = bytes + STEP_BYTES;
        let need = if lines <= 2 * self.usual_lines { Need::Routine } else { Need::Extra };
        self.memory.admit(bytes, need).inspect_err(|_| self.is_exhausted = true)
    }
}
