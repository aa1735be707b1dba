//! Gives the node's cores to the threads whose tenant, user and job have used the least CPU time lately.
//!
//! The kernel shares cores by thread, so twenty slow panels would leave a small query a tenth of a core.
//!
//! *Flow:* a thread starts computing at once. At each checkpoint it is charged its CPU time, and pauses if there are
//! enough threads with lower debts to fill the cores. A core that becomes free goes to the best paused thread.
//!
//! *Invariants:* no thread stays paused while a core is free, or for longer than [`MAX_PAUSE`] once it has begun.
//!
//! *Not here:* the debts (`accounts`), where a thread may pause (`model::turns`).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::accounts::JobAccount;
use metrolith_env::Clock;
use metrolith_env::work::lower_priority;
use metrolith_model::turns::Turn;

/// A thread computes this long before it makes way for a paused one, so that switches cost little.
const SLICE: Duration = Duration::from_millis(10);
/// A paused thread may hold a lock that the computing ones wait for. It therefore reaches a checkpoint this often.
const MAX_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct Cores {
    count: usize,
    clock: Arc<dyn Clock>,
    threads: Mutex<Threads>,
}

/// The threads that want a core.
#[derive(Default)]
struct Threads {
    computing: Vec<Arc<Thread>>,
    /// The longest paused first.
    paused: Vec<Arc<Thread>>,
}

struct Thread {
    job: Arc<JobAccount>,
    resumed: Condvar,
}

impl Threads {
    fn len(&self) -> usize {
        self.computing.len() + self.paused.len()
    }

    /// Pauses `thread` if others can fill the cores and come before it. Of equal debts, the older thread goes first.
    fn pause_if_behind(&mut self, thread: &Arc<Thread>, cores: usize, is_slice_over: bool) -> bool {
        if self.len() <= cores {
            return false;
        }
        let debts = thread.job.debts();
        let position = self.computing.iter().position(|other| Arc::ptr_eq(other, thread)).unwrap_or_default();
        let computing = self.computing.iter().enumerate();
        let computing = computing.filter(|(at, other)| (other.job.debts(), *at) < (debts, position));
        let paused = self.paused.iter().filter(|other| is_slice_over && other.job.debts() <= debts);
        if computing.count() + paused.count() < cores {
            return false;
        }
        self.paused.push(self.computing.remove(position));
        self.fill(cores);
        true
    }

    /// Resumes the best paused threads while there are free cores.
    fn fill(&mut self, cores: usize) {
        while self.computing.len() < cores {
            let Some(best) = (0..self.paused.len()).min_by_key(|at| self.paused[*at].job.debts()) else { return };
            let thread = self.paused.remove(best);
            thread.resumed.notify_one();
            self.computing.push(thread);
        }
    }
}

impl Cores {
    pub(super) fn new(count: usize, clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { count, clock, threads: Mutex::default() })
    }

    pub(super) fn has_free(&self) -> bool {
        self.threads.lock().computing.len() < self.count
    }

    /// The turn of the job's own thread.
    pub(super) fn turn(self: &Arc<Self>, job: &Arc<JobAccount>) -> Box<dyn Turn> {
        Box::new(ThreadTurn::new(self, job, false))
    }

    /// Charges short work on a thread that must not pause.
    pub(super) fn charge<T>(&self, job: &JobAccount, work: impl FnOnce() -> T) -> T {
        let before = self.thread_cpu();
        let outcome = work();
        let cpu = self.thread_cpu().saturating_sub(before);
        let threads = self.threads.lock();
        job.charge(cpu, threads.len() + 1);
        outcome
    }

    fn thread_cpu(&self) -> Duration {
        self.clock.thread_cpu().unwrap_or_default()
    }
}

struct ThreadTurn {
    cores: Arc<Cores>,
    thread: Arc<Thread>,
    /// The pauses of a helper do not count as waiting: the job's own thread may go on meanwhile.
    is_helper: bool,
    is_waiting: bool,
    /// Whether it has passed a checkpoint. Before its work begins, it holds no lock.
    has_begun: bool,
    /// The thread's CPU time when it was last charged; `None` before it has begun.
    charged_until: Option<Duration>,
    /// What it has computed since it was last paused.
    slice: Duration,
}

impl ThreadTurn {
    fn new(cores: &Arc<Cores>, job: &Arc<JobAccount>, is_helper: bool) -> Self {
        let thread = Arc::new(Thread { job: Arc::clone(job), resumed: Condvar::new() });
        Self {
            cores: Arc::clone(cores),
            thread,
            is_helper,
            is_waiting: true,
            has_begun: false,
            charged_until: None,
            slice: Duration::ZERO,
        }
    }

    /// The CPU time that has not been charged yet.
    fn take_cpu(&mut self) -> Duration {
        let now = self.cores.thread_cpu();
        let cpu = now.saturating_sub(self.charged_until.replace(now).unwrap_or(now));
        self.slice += cpu;
        cpu
    }

    fn await_core(&self, mut threads: MutexGuard<'_, Threads>) {
        let since = self.cores.clock.monotonic();
        let position = |threads: &Threads| threads.paused.iter().position(|other| Arc::ptr_eq(other, &self.thread));
        let is_paused = |threads: &mut Threads| position(threads).is_some();
        if self.has_begun {
            self.thread.resumed.wait_while_for(&mut threads, is_paused, MAX_PAUSE);
        } else {
            // Otherwise all waiting threads would soon run at once, if their work has no checkpoints.
            self.thread.resumed.wait_while(&mut threads, is_paused);
        }
        if let Some(at) = position(&threads) {
            let overdue = threads.paused.remove(at);
            threads.computing.push(overdue);
        }
        if !self.is_helper {
            self.thread.job.add_wait(self.cores.clock.monotonic().saturating_sub(since));
        }
    }
}

impl Turn for ThreadTurn {
    fn checkpoint(&mut self) {
        if self.is_waiting {
            return;
        }
        let cpu = self.take_cpu();
        let mut threads = self.cores.threads.lock();
        self.thread.job.charge(cpu, threads.len());
        if threads.pause_if_behind(&self.thread, self.cores.count, self.slice >= SLICE) {
            self.await_core(threads);
            self.slice = Duration::ZERO;
        }
        self.has_begun = true;
    }

    fn set_waiting(&mut self, is_waiting: bool) {
        if std::mem::replace(&mut self.is_waiting, is_waiting) == is_waiting {
            return;
        }
        if self.is_helper && self.charged_until.is_none() {
            // Writes take no turns, so the kernel must prefer them.
            lower_priority();
        }
        let cpu = self.take_cpu();
        let mut threads = self.cores.threads.lock();
        self.thread.job.charge(cpu, threads.len());
        if is_waiting {
            threads.computing.retain(|other| !Arc::ptr_eq(other, &self.thread));
            threads.fill(self.cores.count);
        } else {
            threads.computing.push(Arc::clone(&self.thread));
        }
    }

    fn for_helper(&self) -> Box<dyn Turn> {
        Box::new(Self::new(&self.cores, &self.thread.job, true))
    }
}

impl Drop for ThreadTurn {
    fn drop(&mut self) {
        self.set_waiting(true);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    use super::*;
    use crate::jobs::accounts::{Accounts, MAX_DEBT};
    use metrolith_env::SystemClock;
    use metrolith_model::turns;

    fn start(threads: &mut Threads, job: Arc<JobAccount>) -> Arc<Thread> {
        threads.computing.push(Arc::new(Thread { job, resumed: Condvar::new() }));
        Arc::clone(threads.computing.last().unwrap())
    }

    #[test]
    fn a_flood_has_all_cores_until_another_user_needs_one() {
        for other in ["b/eve", "a/bob"] {
            let (accounts, mut threads) = (Accounts::default(), Threads::default());
            let flood = [0; 3].map(|_| start(&mut threads, accounts.job_of("a/ada")));
            flood.iter().for_each(|thread| thread.job.charge(MAX_DEBT / 4, 3));
            assert_eq!(flood.each_ref().map(|thread| threads.pause_if_behind(thread, 2, false)), [false, false, true]);

            let small = start(&mut threads, accounts.job_of(other));
            small.job.charge(2 * SLICE, 4);
            assert!(!threads.pause_if_behind(&small, 2, true), "{other}");
            assert!(threads.pause_if_behind(&flood[1], 2, false), "{other}");
            assert_eq!((threads.computing.len(), threads.paused.len()), (2, 2));
        }
    }

    #[test]
    fn equals_take_turns_by_the_slice() {
        let (accounts, mut threads) = (Accounts::default(), Threads::default());
        let [first, second] = ["a/ada", "b/eve"].map(|owner| start(&mut threads, accounts.job_of(owner)));
        assert!(threads.pause_if_behind(&second, 1, false));
        first.job.charge(SLICE, 2);
        assert!(!threads.pause_if_behind(&first, 1, false));
        assert!(threads.pause_if_behind(&first, 1, true));
        assert!(Arc::ptr_eq(&threads.computing[0], &second));
    }

    #[test]
    fn a_waiting_thread_leaves_its_core_to_a_paused_one() {
        let (accounts, cores) = (Accounts::default(), Cores::new(1, Arc::new(SystemClock::new())));
        let (heavy, is_done) = (accounts.job_of("a/ada"), AtomicBool::new(false));
        heavy.charge(MAX_DEBT, 1);
        std::thread::scope(|scope| {
            turns::take(Some(cores.turn(&accounts.job_of("b/eve"))), || {
                scope.spawn(|| turns::take(Some(cores.turn(&heavy)), || is_done.store(true, Relaxed)));
                while cores.threads.lock().paused.is_empty() {
                    assert!(!is_done.load(Relaxed), "the heavy job was never paused");
                    std::thread::yield_now();
                }
                turns::waiting(|| assert!(cores.threads.lock().paused.is_empty()));
            });
        });
        assert!(is_done.load(Relaxed) && heavy.wait() > Duration::ZERO);
        assert_eq!(cores.threads.lock().len(), 0);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn only_helpers_give_way_to_writes() {
        let niceness = || {
            let status = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
            status.rsplit_once(") ").unwrap().1.split(' ').nth(16).unwrap().parse::<i32>().unwrap()
        };
        let (cores, before) = (Cores::new(2, Arc::new(SystemClock::new())), niceness());
        turns::take(Some(cores.turn(&Accounts::default().job_of("a/ada"))), || {
            let turn = turns::for_helper();
            let of_helper = std::thread::spawn(move || turns::take(turn, niceness)).join().unwrap();
            assert_eq!((niceness(), of_helper), (before, (before + 5).min(19)));
        });
    }

    #[test]
    fn a_thread_that_is_paused_with_a_lock_is_no_deadlock() {
        let (accounts, cores) = (Accounts::default(), Cores::new(1, Arc::new(SystemClock::new())));
        let (heavy, shared, has_lock) = (accounts.job_of("a/ada"), Mutex::new(0), Barrier::new(2));
        heavy.charge(MAX_DEBT, 1);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                turns::take(Some(cores.turn(&heavy)), || {
                    let mut value = shared.lock();
                    has_lock.wait();
                    while cores.threads.lock().computing.len() < 2 {
                        std::thread::yield_now();
                    }
                    turns::checkpoint();
                    *value = 7;
                });
            });
            has_lock.wait();
            turns::take(Some(cores.turn(&accounts.job_of("b/eve"))), || assert_eq!(*shared.lock(), 7));
        });
        assert!(heavy.wait() >= MAX_PAUSE);
    }
}
