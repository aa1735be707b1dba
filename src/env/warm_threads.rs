//! Runs blocking work on the thread that became idle last.
//!
//! tokio's blocking pool wakes the thread that has been idle longest. One query after another then visits all threads of
//! the pool, and each keeps half a megabyte in its stack and its allocator cache.
//!
//! *Invariants:* work never waits for a thread, so callers must limit their concurrency. Idle threads end.

use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, ThreadId};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::rng;
use crate::work::run_blocking;

type Task = Box<dyn FnOnce() + Send>;

/// A pool of threads that are reused last in, first out.
pub struct WarmThreads {
    name: &'static str,
    idle_timeout: Duration,
    idle: Mutex<Vec<(ThreadId, SyncSender<Task>)>>,
}

impl WarmThreads {
    pub const fn new(name: &'static str, idle_timeout: Duration) -> Self {
        Self { name, idle_timeout, idle: Mutex::new(Vec::new()) }
    }

    /// Runs `work` in the context of the current runtime. Fails if it panics, or if no thread can be started.
    pub async fn run<T: Send + 'static>(&'static self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        if rng::is_seeded() {
            // A simulation's paused clock waits only for tokio's own threads.
            return run_blocking(work).await.map_err(io::Error::other);
        }
        let ((result_tx, result_rx), runtime) = (oneshot::channel(), Handle::current());
        self.start(Box::new(move || {
            let _context = runtime.enter();
            // The caller may have been cancelled.
            drop(result_tx.send(work()));
        }))?;
        result_rx.await.map_err(|_| io::Error::other(format!("a {} thread panicked", self.name)))
    }

    fn start(&'static self, task: Task) -> io::Result<()> {
        let idle = self.idle.lock().pop();
        match idle {
            Some((_, task_tx)) => task_tx.send(task).map_err(|_| io::Error::other("BUG: an idle thread has ended")),
            None => thread::Builder::new().name(self.name.into()).spawn(move || self.serve(task)).map(drop),
        }
    }

    fn serve(&self, mut task: Task) {
        let me = thread::current().id();
        loop {
            task();
            let (task_tx, task_rx) = sync_channel(1);
            self.idle.lock().push((me, task_tx));
            let next = task_rx.recv_timeout(self.idle_timeout).or_else(|_| {
                self.idle.lock().retain(|(thread, _)| *thread != me);
                // Returns at once, unless `start` has just taken the sender.
                task_rx.recv()
            });
            let Ok(next) = next else { return };
            task = next;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Barrier};

    use futures::future::try_join_all;

    use super::*;

    async fn until_idle(pool: &WarmThreads, count: usize) {
        while pool.idle.lock().len() != count {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn concurrent_work_gets_a_thread_each_and_sequential_work_shares_one() {
        static POOL: WarmThreads = WarmThreads::new("test", Duration::from_secs(3600));
        let barrier = Arc::new(Barrier::new(4));
        let meet = |barrier: Arc<Barrier>| POOL.run(move || barrier.wait());
        try_join_all(std::iter::repeat_n(barrier, 4).map(meet)).await.unwrap();
        let mut threads = Vec::new();
        for _ in 0..8 {
            until_idle(&POOL, 4).await;
            threads.push(POOL.run(|| thread::current().id()).await.unwrap());
        }
        assert_eq!(threads, [threads[0]; 8]);
    }

    #[tokio::test]
    async fn no_work_is_lost_while_threads_end() {
        static POOL: WarmThreads = WarmThreads::new("test", Duration::from_micros(20));
        for n in 0..1000 {
            assert_eq!(POOL.run(move || n).await.unwrap(), n);
        }
        until_idle(&POOL, 0).await;
    }

    #[tokio::test]
    async fn a_panic_fails_only_its_own_work() {
        static POOL: WarmThreads = WarmThreads::new("test", Duration::from_secs(1));
        assert_eq!(POOL.run::<()>(|| panic!("on purpose")).await.unwrap_err().to_string(), "a test thread panicked");
        assert!(POOL.run(|| Handle::try_current().is_ok()).await.unwrap());
    }
}
