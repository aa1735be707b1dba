//! The limit on helper threads, shared by all queries in the process.
//!
//! *Terms:* a *helper* is an extra thread that computes some of a query's series. A *pipeline* is a selector or range
//! function with the per-sample operations that follow it. A *column* is one series' results at all steps.
//!
//! *Invariants:* the total number of helpers never exceeds the limit. A pipeline with enough work left borrows the
//! helpers that are free, and returns them when it has finished. It never waits for one.
//!
//! *Not here:* the work that helpers do (`pipeline::parallel`).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use metrolith_model::turns;

/// Name of the helper threads.
pub const THREAD_NAME: &str = "query-helper";

/// Thresholds for using helpers, and the sizes of their work units (runs).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkSplit {
    /// Number of series the query thread computes first, to estimate the cost of the rest.
    pub first: usize,
    /// Minimum number of remaining series for using helpers.
    pub fewest: usize,
    /// Minimum remaining samples plus steps for using helpers: about 2 ms of work, ten times the start of a thread.
    pub least_work: usize,
    /// Minimum series per run, unless their columns are too large.
    pub shortest_run: usize,
    /// Maximum series per run; by default, the number of series that are decoded from a block at a time.
    pub longest_run: usize,
}

impl Default for WorkSplit {
    fn default() -> Self {
        Self { first: 16, fewest: 48, least_work: 500_000, shortest_run: 16, longest_run: 64 }
    }
}

/// Counts the helper threads that queries may still start.
#[derive(Debug, Default)]
pub struct Helpers {
    free: AtomicUsize,
    /// When to use helpers, and how to split the work among them.
    pub cut: WorkSplit,
}

impl Helpers {
    /// Allows `count` helpers across all queries.
    pub fn new(count: usize) -> Arc<Self> {
        Self::with_split(count, WorkSplit::default())
    }

    /// Uses helpers for any amount of work, for tests with little data.
    pub fn eager(count: usize) -> Arc<Self> {
        Self::with_split(count, WorkSplit { first: 0, fewest: 1, least_work: 0, shortest_run: 1, longest_run: 2 })
    }

    fn with_split(count: usize, split: WorkSplit) -> Arc<Self> {
        Arc::new(Self { free: AtomicUsize::new(count), cut: split })
    }

    pub fn has_free(&self) -> bool {
        self.free.load(Ordering::Relaxed) > 0
    }

    /// Borrows up to `wanted` free helpers without waiting.
    pub fn borrow(&self, wanted: usize) -> HelperPermits<'_> {
        let take = |free: usize| Some(free - free.min(wanted));
        let free = match self.free.try_update(Ordering::Relaxed, Ordering::Relaxed, take) {
            Ok(free) | Err(free) => free,
        };
        HelperPermits { pool: self, count: free.min(wanted) }
    }
}

/// Helpers borrowed by one query; returned on drop.
#[derive(Debug)]
pub struct HelperPermits<'a> {
    pool: &'a Helpers,
    pub count: usize,
}

impl HelperPermits<'_> {
    /// Runs a `new_help()` on each helper, and meanwhile `work` on this thread. A helper is returned when it is done.
    pub fn run<T, F: FnOnce() + Send>(mut self, mut new_help: impl FnMut() -> F, work: impl FnOnce() -> T) -> T {
        let outcome = std::thread::scope(|scope| {
            for _ in 0..std::mem::take(&mut self.count) {
                let (permit, turn, help) = (Self { pool: self.pool, count: 1 }, turns::for_helper(), new_help());
                let help = move || {
                    turns::take(turn, help);
                    drop(permit);
                };
                if let Err(error) = std::thread::Builder::new().name(THREAD_NAME.to_owned()).spawn_scoped(scope, help) {
                    tracing::warn!(%error, "cannot start a thread, so a query uses fewer cores: raise the limit on processes");
                }
            }
            let outcome = work();
            // The end of the scope waits for the helpers, which may be paused.
            turns::set_waiting(true);
            outcome
        });
        turns::set_waiting(false);
        outcome
    }
}

impl Drop for HelperPermits<'_> {
    fn drop(&mut self) {
        self.pool.free.fetch_add(self.count, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permits_are_limited_and_returned_on_drop() {
        let helpers = Helpers::new(3);
        let first = helpers.borrow(2);
        let second = helpers.borrow(2);
        assert_eq!((first.count, second.count, helpers.borrow(1).count), (2, 1, 0));
        drop(first);
        assert_eq!(helpers.borrow(9).count, 2);
        drop(second);
        assert_eq!(helpers.borrow(9).count, 3);
    }
}
