//! Keeps long computations, and the waits for their locks, from stalling the runtime.
//!
//! *Flow:* the thread hands its other tasks to another thread, which costs some microseconds, and then works or waits.
//! Unlike `work::offload`, this can borrow its input and can be cancelled.
//!
//! *Invariants:* on a runtime of one thread, as in a simulation, nothing is handed over.

use std::future::poll_fn;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::runtime::{Handle, RuntimeFlavor};

use metrolith_model::turns;

/// Appends, and the slices of reads, hold a lock for less than this.
const SHORT_WAIT: Duration = Duration::from_millis(2);

/// Runs `work`, whose duration grows with the stored data. Other futures of the calling task wait for it.
pub fn run<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Like [`run`], for a future. It takes no thread while it waits.
pub fn poll<T>(mut work: BoxFuture<'_, T>) -> impl Future<Output = T> {
    poll_fn(move |context| run(|| work.as_mut().poll(context)))
}

/// A lock that long work may hold.
pub trait LongLock<T> {
    fn lock_read(&self) -> RwLockReadGuard<'_, T>;
    fn lock_write(&self) -> RwLockWriteGuard<'_, T>;
}

impl<T> LongLock<T> for RwLock<T> {
    fn lock_read(&self) -> RwLockReadGuard<'_, T> {
        self.try_read_for(SHORT_WAIT).unwrap_or_else(|| run(|| turns::waiting(|| self.read())))
    }

    fn lock_write(&self) -> RwLockWriteGuard<'_, T> {
        self.try_write_for(SHORT_WAIT).unwrap_or_else(|| run(|| self.write()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn tasks_run_while_others_hold_or_await_a_lock() {
        let (lock, (sender, receiver)) = (Arc::new(RwLock::new(0)), mpsc::channel());
        let holder = tokio::spawn(async move {
            let (mut value, lock) = (lock.lock_write(), Arc::clone(&lock));
            let waiter = tokio::spawn(async move {
                tokio::spawn(async move { sender.send(1) });
                *lock.lock_read()
            });
            *value = run(|| receiver.recv_timeout(Duration::from_secs(60))).unwrap();
            [waiter]
        });
        let [waiter] = holder.await.unwrap();
        assert_eq!(waiter.await.unwrap(), 1);
    }
}
