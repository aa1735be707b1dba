//! Lets a scheduler pause a thread that computes, so that another can have its core.
//!
//! *Terms:* a *turn* is a thread's standing with the scheduler. At a *checkpoint* the thread reports its CPU time, and
//! may be paused. `work_limit::spend` passes one about every millisecond.
//!
//! *Invariants:* a thread is not paused while it has a [`LockHeld`]. Without a turn, nothing here has any effect.
//!
//! *Not here:* which thread is paused (`query::jobs::cores`).

use std::cell::{Cell, RefCell};
use std::marker::PhantomData;

/// The scheduler's side of one thread. It begins as waiting, and its drop gives up the core.
pub trait Turn: Send {
    /// Returns when the thread may go on.
    fn checkpoint(&mut self);
    /// A waiting thread needs no core. The end of a wait never blocks, because the thread may have got a lock.
    fn set_waiting(&mut self, is_waiting: bool);
    /// A turn for another thread that works for the same job.
    fn for_helper(&self) -> Box<dyn Turn>;
}

thread_local! {
    static TURN: RefCell<Option<Box<dyn Turn>>> = const { RefCell::new(None) };
    static LOCKS: Cell<u32> = const { Cell::new(0) };
    /// Whether a lock has put off a checkpoint.
    static IS_DUE: Cell<bool> = const { Cell::new(false) };
}

fn with_turn<T>(action: impl FnOnce(&mut dyn Turn) -> T) -> Option<T> {
    TURN.with_borrow_mut(|turn| turn.as_mut().map(|turn| action(&mut **turn)))
}

/// Runs `work` on this thread under `turn`, which may pause it first.
pub fn take<T>(turn: Option<Box<dyn Turn>>, work: impl FnOnce() -> T) -> T {
    struct Restore(Option<Box<dyn Turn>>);
    impl Drop for Restore {
        fn drop(&mut self) {
            TURN.set(self.0.take());
        }
    }
    let _restore = Restore(TURN.replace(turn));
    set_waiting(false);
    checkpoint();
    work()
}

/// The turn to [`take`] on a thread that helps this one.
pub fn for_helper() -> Option<Box<dyn Turn>> {
    with_turn(|turn| turn.for_helper())
}

#[cold]
pub fn checkpoint() {
    let has_lock = LOCKS.get() > 0;
    IS_DUE.set(has_lock);
    if !has_lock {
        with_turn(|turn| turn.checkpoint());
    }
}

/// Call it around every wait, or the thread keeps a core from others.
pub fn set_waiting(is_waiting: bool) {
    with_turn(|turn| turn.set_waiting(is_waiting));
}

/// Runs `wait`, which blocks without computing.
pub fn waiting<T>(wait: impl FnOnce() -> T) -> T {
    set_waiting(true);
    let outcome = wait();
    set_waiting(false);
    outcome
}

/// Puts off checkpoints while this thread holds a lock that writers need.
pub struct LockHeld(PhantomData<*const ()>);

impl Default for LockHeld {
    #[inline]
    fn default() -> Self {
        LOCKS.set(LOCKS.get() + 1);
        Self(PhantomData)
    }
}

impl Drop for LockHeld {
    #[inline]
    fn drop(&mut self) {
        LOCKS.set(LOCKS.get() - 1);
    }
}

/// Whether the thread should release its only lock, and call [`checkpoint_unlocked`].
#[inline]
pub fn is_due() -> bool {
    IS_DUE.get() && LOCKS.get() == 1
}

/// A checkpoint for a thread that has released the lock of its [`LockHeld`].
pub fn checkpoint_unlocked() {
    IS_DUE.set(false);
    with_turn(|turn| turn.checkpoint());
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;
    use crate::work_limit::{UNITS_PER_CHECKPOINT, spend};

    struct Counting(Arc<AtomicUsize>);

    impl Turn for Counting {
        fn checkpoint(&mut self) {
            self.0.fetch_add(1, Relaxed);
        }

        fn set_waiting(&mut self, _: bool) {}

        fn for_helper(&self) -> Box<dyn Turn> {
            Box::new(Self(Arc::clone(&self.0)))
        }
    }

    #[test]
    fn work_passes_checkpoints_except_under_a_lock() {
        let passed = Arc::new(AtomicUsize::new(0));
        let work = || (0..UNITS_PER_CHECKPOINT).for_each(|_| spend(1));
        take(Some(Box::new(Counting(Arc::clone(&passed)))), || {
            work();
            assert_eq!(passed.load(Relaxed), 2, "one at the start");
            let _first = LockHeld::default();
            let second = LockHeld::default();
            work();
            assert_eq!((passed.load(Relaxed), is_due()), (2, false));
            drop(second);
            assert!(is_due());
            checkpoint_unlocked();
            assert_eq!((passed.load(Relaxed), is_due()), (3, false));
        });
        work();
        assert_eq!((passed.load(Relaxed), Arc::strong_count(&passed)), (3, 1), "the turn has ended");
    }
}
