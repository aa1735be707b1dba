//! Which series a reader of a block or a head holds in memory, and the room that it has for them.
//!
//! *Invariants:* a reader stops unless as much memory is free as it already holds. Sorting its series takes that much.
//!
//! *Not here:* trying again with fewer series (`cli::import::tsdb::passes`).

use std::io;

use crate::Error;
use metrolith_env::memory::{Memory, Need, Shortage};
use metrolith_model::Labels;

/// A reader asks the budget whenever it has grown by this much.
const STEP_BYTES: usize = 1 << 20;

/// The default is all series, without a limit.
#[derive(Default)]
pub struct Subset<'a> {
    /// Changes the labels of a series, or leaves it out. `takes` sees the result.
    pub relabel: Option<&'a dyn Fn(Labels) -> Option<Labels>>,
    /// `None` takes all series.
    pub takes: Option<&'a dyn Fn(&Labels) -> bool>,
    pub memory: Memory,
    /// What the caller needs for itself while it reads.
    pub spare_bytes: usize,
}

impl Subset<'_> {
    /// The labels under which a series is read; `None` if it is not.
    pub(super) fn admit(&self, labels: Labels) -> Option<Labels> {
        self.relabelled(labels).filter(|labels| self.takes.is_none_or(|takes| takes(labels)))
    }

    pub(super) fn relabelled(&self, labels: Labels) -> Option<Labels> {
        match self.relabel {
            Some(relabel) => relabel(labels),
            None => Some(labels),
        }
    }

    pub(super) fn allowance(&self) -> Allowance {
        Allowance { memory: self.memory.clone(), wanted_bytes: self.spare_bytes, ..Allowance::default() }
    }
}

/// Counts the memory of one reader.
#[derive(Default)]
pub(super) struct Allowance {
    memory: Memory,
    wanted_bytes: usize,
    admitted_bytes: usize,
    /// It is final, because the reader skips input from then on.
    refusal: Option<Shortage>,
}

impl Allowance {
    pub(super) fn add(&mut self, bytes: usize) {
        self.wanted_bytes += bytes;
        if self.wanted_bytes > self.admitted_bytes && !self.is_refused() {
            self.refusal = self.memory.admit(self.wanted_bytes, Need::Growth).err();
            self.admitted_bytes = self.wanted_bytes + STEP_BYTES;
        }
    }

    pub(super) fn is_refused(&self) -> bool {
        self.refusal.is_some()
    }

    /// Fails with an error that [`Error::is_shortage`].
    pub(super) fn check(&self) -> Result<(), Error> {
        let Some(shortage) = self.refusal else { return Ok(()) };
        Err(Error::io("read the series", io::Error::new(io::ErrorKind::OutOfMemory, shortage)))
    }
}
