//! Memory that reads of blocks hold for a while, and the *allowance*: the most that one batch of series may take.
//!
//! *Invariants:* a charge is released when it is dropped, also by a read that failed halfway.
//!
//! *Not here:* the limits (`query::jobs::budget`).

use std::sync::atomic::{AtomicU64, Ordering};

use super::budget::QueryBudget;
use metrolith_model::error::{Error, Kind};
use metrolith_storage::block;

/// The allowance under any budget. Larger batches would save few round trips.
const MAX_ALLOWANCE_BYTES: u64 = 512 << 20;

/// The most that a batch may take, if it holds `held_bytes` already.
pub(crate) fn allowance(budget: &QueryBudget, held_bytes: u64) -> u64 {
    (budget.available().saturating_add(held_bytes) / 2).min(MAX_ALLOWANCE_BYTES)
}

/// Bytes that concurrent reads have charged to a query.
pub(crate) struct Charge<'a> {
    budget: &'a QueryBudget,
    bytes: AtomicU64,
    /// Whether the bytes must also fit the allowance, because the caller can do with fewer.
    is_capped: bool,
}

impl<'a> Charge<'a> {
    pub(crate) fn new(budget: &'a QueryBudget, is_capped: bool) -> Self {
        Self { budget, bytes: AtomicU64::new(0), is_capped }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn add(&self, bytes: usize) -> block::Result<()> {
        let (held, bytes) = (self.bytes(), bytes as u64);
        if self.is_capped && held + bytes > allowance(self.budget, held) {
            return Err(block::Error::Refused(Error::new(
                Kind::Limited,
                "a batch exceeds its part of query.max_bytes",
            )));
        }
        self.budget.charge(bytes).map_err(block::Error::Refused)?;
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }

    pub(crate) fn release(&mut self, bytes: usize) {
        *self.bytes.get_mut() -= bytes as u64;
        self.budget.release(bytes as u64);
    }

    /// Leaves the bytes charged until the query ends.
    pub(crate) fn keep(mut self) {
        *self.bytes.get_mut() = 0;
    }
}

impl Drop for Charge<'_> {
    fn drop(&mut self) {
        self.budget.release(self.bytes());
    }
}
