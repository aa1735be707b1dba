//! Crash points, at which a test can abort the process to mimic a power loss.
//!
//! *Invariants:* without `METROLITH_CRASH_AT` in the environment a point is one atomic load.
//!
//! *Not here:* crashes of the simulated disk (`env::disk`).

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// `name` or `name:n` (the n-th time the point is passed, from 1).
const VARIABLE: &str = "METROLITH_CRASH_AT";

struct CrashPlan {
    name: String,
    remaining: AtomicU64,
}

/// Aborts the process if `METROLITH_CRASH_AT` selects this point.
pub fn point(name: &str) {
    static PLAN: OnceLock<Option<CrashPlan>> = OnceLock::new();
    let plan = PLAN.get_or_init(|| {
        let spec = std::env::var(VARIABLE).ok()?;
        let (name, n) = spec.split_once(':').unwrap_or((&spec, "1"));
        Some(CrashPlan { name: name.to_owned(), remaining: AtomicU64::new(n.parse().unwrap_or(1)) })
    });
    if let Some(plan) = plan
        && plan.name == name
        && plan.remaining.fetch_sub(1, Ordering::SeqCst) == 1
    {
        eprintln!("crash point {name} reached, aborting as requested by {VARIABLE}");
        std::process::abort();
    }
}
