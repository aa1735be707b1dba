//! Runs simulated processes in turns, on one clock.
//!
//! Each process has a tokio runtime of its own, so killing it ends all its tasks and closes its connections. In a
//! *round*, every process that has work runs until it has none. Time passes only between rounds.
//!
//! *Invariants:* one thread runs at a time, also among the blocking threads of queries and commands. Nothing depends
//! on real time.
//!
//! *Not here:* what a process can reach (`machine`).

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures::future::LocalBoxFuture;
use futures::task::AtomicWaker;
use metrolith::env::{Rng, rng};
use metrolith::testkit::programs::enter;
use parking_lot::{Condvar, Mutex};
use tokio::runtime::{Builder, Runtime};

use crate::machine::{Host, World};

/// Unoptimised futures are large.
pub(crate) const STACK_BYTES: usize = 16 << 20;
/// After so many rounds, a millisecond passes although there is work.
const ROUNDS_PER_MS: u64 = 16;

pub(crate) type Program = LocalBoxFuture<'static, Result<(), String>>;

#[derive(Default)]
struct Flag {
    is_set: AtomicBool,
    waiter: AtomicWaker,
}

impl Flag {
    fn raised() -> Arc<Self> {
        Arc::new(Self { is_set: true.into(), waiter: AtomicWaker::new() })
    }

    fn take(&self) -> bool {
        self.is_set.swap(false, SeqCst)
    }
}

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.is_set.store(true, SeqCst);
        self.waiter.wake();
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Turn {
    Waiting,
    Running,
    Ended,
}

/// A blocking thread, which runs only while the scheduler waits for it.
struct Thread {
    turn: Mutex<Turn>,
    changed: Condvar,
    woken: Arc<Flag>,
}

thread_local! {
    static THIS_THREAD: OnceCell<Arc<Thread>> = const { OnceCell::new() };
}

impl Thread {
    fn current() -> Arc<Self> {
        THIS_THREAD.with(|thread| Arc::clone(thread.get().expect("only a blocking thread may wait")))
    }

    fn set(&self, turn: Turn) {
        *self.turn.lock() = turn;
        self.changed.notify_all();
    }

    fn wait_while(&self, turn: Turn) {
        self.changed.wait_while(&mut self.turn.lock(), |current| *current == turn);
    }
}

/// Blocks this thread, and lets the others run. Unwinds if its process is killed.
pub(crate) fn wait(host: &Host, mut future: Pin<&mut dyn Future<Output = ()>>) {
    let thread = Thread::current();
    let waker = Waker::from(Arc::clone(&thread.woken));
    while host.is_running() {
        if future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
            return;
        }
        thread.set(Turn::Waiting);
        thread.wait_while(Turn::Waiting);
    }
    std::panic::resume_unwind(Box::new("the process was killed"));
}

type Threads = Arc<Mutex<VecDeque<Arc<Thread>>>>;

/// Makes tokio's blocking threads take turns. Each ends with its work, so new work always starts a thread.
fn control_threads(builder: &mut Builder, host: &'static Host) -> Threads {
    let (threads, starting) = (Threads::default(), Threads::default());
    let lists = [Arc::clone(&threads), Arc::clone(&starting)];
    // This is the only hook that tokio calls before the thread exists.
    builder.thread_name_fn(move || {
        let thread = Arc::new(Thread { turn: Turn::Waiting.into(), changed: Condvar::new(), woken: Flag::raised() });
        lists.iter().for_each(|list| list.lock().push_back(Arc::clone(&thread)));
        host.name.clone()
    });
    builder.on_thread_start(move || {
        let thread = starting.lock().pop_front().unwrap();
        THIS_THREAD.with(|this| this.get_or_init(|| thread).wait_while(Turn::Waiting));
        rng::seed_thread(host.world.rng.next_u64());
        enter(Some(host));
    });
    builder.on_thread_stop(|| Thread::current().set(Turn::Ended));
    builder.thread_keep_alive(Duration::ZERO).thread_stack_size(STACK_BYTES / 4);
    threads
}

struct Process {
    host: &'static Host,
    runtime: Runtime,
    program: Program,
    woken: Arc<Flag>,
    idle: Arc<Flag>,
    threads: Threads,
}

impl Process {
    /// Lets `time` pass, and does all work. Returns whether there was any.
    fn run(&mut self, time: Duration) -> bool {
        *self.host.world.running.lock() = &self.host.name;
        let has_run = run_threads(&self.threads, false);
        if time.is_zero() && !self.woken.is_set.load(SeqCst) && self.runtime.metrics().global_queue_depth() == 0 {
            return has_run;
        }
        let waker = Waker::from(Arc::clone(&self.woken));
        let until_idle = poll_fn(|context| {
            self.woken.waiter.register(context.waker());
            self.idle.waiter.register(context.waker());
            let is_idle = self.idle.take();
            if !self.woken.take() {
                return if is_idle { Poll::Ready(()) } else { Poll::Pending };
            }
            self.program.as_mut().poll(&mut Context::from_waker(&waker)).map(|exit| self.host.exit_with(exit))
        });
        enter(Some(self.host));
        self.runtime.block_on(async {
            if !time.is_zero() {
                tokio::time::advance(time).await;
            }
            until_idle.await;
        });
        enter(None);
        true
    }

    fn end(self) {
        enter(Some(self.host));
        let context = self.runtime.enter();
        drop(self.program);
        while run_threads(&self.threads, true) {}
        drop(context);
        self.runtime.shutdown_background();
        enter(None);
    }
}

fn run_threads(threads: &Threads, even_asleep: bool) -> bool {
    let due = Vec::from_iter(threads.lock().iter().filter(|thread| thread.woken.take() || even_asleep).cloned());
    for thread in &due {
        thread.set(Turn::Running);
        thread.wait_while(Turn::Running);
        threads.lock().retain(|thread| *thread.turn.lock() != Turn::Ended);
    }
    !due.is_empty()
}

pub(crate) struct Scheduler {
    world: &'static World,
    processes: Vec<Process>,
    pub(crate) rounds: u64,
}

impl Scheduler {
    pub(crate) fn new(world: &'static World) -> Self {
        Self { world, processes: Vec::new(), rounds: 0 }
    }

    pub(crate) fn start(&mut self, name: &str, program: Program) -> &'static Host {
        let (host, mut builder) = (Host::new(self.world, name), Builder::new_current_thread());
        let (threads, idle) = (control_threads(&mut builder, host), Arc::<Flag>::default());
        let on_idle = Waker::from(Arc::clone(&idle));
        // The wake-up also keeps tokio from moving the paused clock.
        builder.enable_all().start_paused(true).on_thread_park(move || on_idle.wake_by_ref());
        let runtime = builder.build().unwrap();
        self.processes.push(Process { host, runtime, program, woken: Flag::raised(), idle, threads });
        host
    }

    pub(crate) fn kill(&mut self, host: &Host) {
        host.exit_with(Err("killed".into()));
        self.remove_ended();
    }

    /// Runs a round. If nobody has work, `idle_ms` pass.
    pub(crate) fn round(&mut self, idle_ms: i64) {
        self.rounds += 1;
        self.world.next_round.notify_waiters();
        let has_run = self.run_all(Duration::ZERO);
        if !has_run || self.rounds.is_multiple_of(ROUNDS_PER_MS) {
            let ms = if has_run { 1 } else { idle_ms };
            self.world.pass(ms);
            self.run_all(Duration::from_millis(ms.unsigned_abs()));
        }
    }

    fn run_all(&mut self, time: Duration) -> bool {
        let first = self.world.rng.below(self.processes.len() as u64);
        self.processes.rotate_left(first as usize);
        let has_run = self.processes.iter_mut().fold(false, |has_run, process| process.run(time) | has_run);
        self.remove_ended();
        has_run
    }

    fn remove_ended(&mut self) {
        self.processes.extract_if(.., |process| !process.host.is_running()).for_each(Process::end);
    }
}
