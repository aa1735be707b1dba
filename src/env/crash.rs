//! Crash points, at which a test can abort the process to mimic a power loss, or stop it to mimic a long pause.
//!
//! *Invariants:* without `METROLITH_CRASH_AT` in the environment a point is one atomic load.
//!
//! *Not here:* crashes of the simulated disk (`env::disk`).

use std::cell::RefCell;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::process::{Signal, getpid, kill_process};

use metrolith_model::NodeId;

/// `name`, `name:n` (the n-th time the point is passed, from 1), or `name:stop` (stops the process until SIGCONT).
const VARIABLE: &str = "METROLITH_CRASH_AT";

struct CrashPlan {
    name: String,
    remaining: AtomicU64,
    stops: bool,
}

/// Aborts or stops the process if `METROLITH_CRASH_AT` selects this point.
pub fn point(name: &str) {
    static PLAN: OnceLock<Option<CrashPlan>> = OnceLock::new();
    let plan = PLAN.get_or_init(|| {
        let spec = std::env::var(VARIABLE).ok()?;
        let (name, n) = spec.split_once(':').unwrap_or((&spec, "1"));
        Some(CrashPlan { name: name.to_owned(), remaining: AtomicU64::new(n.parse().unwrap_or(1)), stops: n == "stop" })
    });
    if let Some(plan) = plan
        && plan.name == name
        && plan.remaining.fetch_sub(1, Ordering::SeqCst) == 1
    {
        eprintln!("crash point {name} reached, as requested by {VARIABLE}");
        if !plan.stops || kill_process(getpid(), Signal::STOP).is_err() {
            std::process::abort();
        }
        // Another thread may receive the signal, and this one runs on until that thread is scheduled.
        std::thread::sleep(std::time::Duration::from_secs(1));
    }
}

type Observer = Box<dyn Fn(NodeId, &'static str)>;

thread_local! {
    static OBSERVER: RefCell<Option<Observer>> = const { RefCell::new(None) };
}

/// A [`point`] at which a simulation can kill `node`, too.
pub fn point_on(node: NodeId, name: &'static str) {
    point(name);
    OBSERVER.with_borrow(|observer| observer.iter().for_each(|observe| observe(node, name)));
}

/// Makes [`point_on`] call `observer` on this thread, which runs all nodes of a simulation.
#[cfg(any(test, feature = "testkit"))]
pub fn observe(observer: impl Fn(NodeId, &'static str) + 'static) {
    OBSERVER.set(Some(Box::new(observer)));
}
