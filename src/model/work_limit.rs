//! Counts the work of a thread, and ends an attempt that exceeds its limit or would have to wait.
//!
//! *Terms:* a *unit* is about the work of reading one sample. An *attempt* is work that can be dropped and repeated.
//!
//! *Invariants:* an attempt ends by unwinding, without the panic hook: a wait has no error to return. So [`spend`] must
//! not be called while shared state is inconsistent, nor in a future that other tasks share.
//!
//! *Not here:* which work is attempted (`query::jobs::small`), pausing a thread (`turns`).

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use crate::turns;

const UNLIMITED: u64 = u64::MAX;
/// From a tenth of a millisecond to a few. A checkpoint costs a system call.
pub(crate) const UNITS_PER_CHECKPOINT: u64 = 1 << 15;

thread_local! {
    static SPENT: Cell<u64> = const { Cell::new(0) };
    /// The value of `SPENT` at which the attempt ends.
    static LIMIT: Cell<u64> = const { Cell::new(UNLIMITED) };
}

struct GivenUp;

/// The units that this thread has spent since it began.
#[inline]
pub fn spent() -> u64 {
    SPENT.get()
}

#[inline]
pub fn spend(units: usize) {
    let before = SPENT.get();
    let after = before.wrapping_add(units as u64);
    SPENT.set(after);
    if after >= LIMIT.get() {
        give_up();
    }
    if after / UNITS_PER_CHECKPOINT != before / UNITS_PER_CHECKPOINT {
        turns::checkpoint();
    }
}

#[inline]
pub fn is_attempt() -> bool {
    LIMIT.get() != UNLIMITED
}

/// Ends the attempt, if this thread is in one.
pub fn give_up() {
    if is_attempt() && !std::thread::panicking() {
        LIMIT.set(0);
        resume_unwind(Box::new(GivenUp));
    }
}

/// Runs `work`. Returns `None` if it reaches `units`, gives up or panics.
pub fn attempt<T>(units: u64, work: impl FnOnce() -> T) -> Option<T> {
    if cfg!(panic = "abort") {
        return None;
    }
    LIMIT.set(SPENT.get().saturating_add(units));
    let outcome = catch_unwind(AssertUnwindSafe(work));
    // The work may have caught the unwinding itself, and made an error of it.
    let has_given_up = LIMIT.replace(UNLIMITED) == 0;
    outcome.ok().filter(|_| !has_given_up)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_ends_at_its_limit() {
        assert_eq!(attempt(10, || spend(9)), Some(()));
        assert_eq!(attempt(10, || std::iter::repeat_n(1, usize::MAX).for_each(spend)), None);
        assert_eq!(attempt(10, || catch_unwind(|| spend(10)).is_err()), None);

        let before = spent();
        spend(100);
        give_up();
        assert_eq!((spent() - before, is_attempt()), (100, false));
    }
}
