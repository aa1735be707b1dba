//! Reports the targets as down that this node owns, but for whose tasks it has no memory.
//!
//! *Invariants:* a pool has one such write at a time, and none is repeated. A tick is written only after its timeout, so
//! that the scrape of a former owner comes first.
//!
//! *Not here:* which targets are left out (`pool`), scrapes that outgrow the memory (`scraper`).

use std::sync::Arc;

use tokio::task::{AbortHandle, JoinSet};

use crate::context::Context;
use crate::refusals::{push_up, store_report};
use crate::target::Target;
use crate::ticks::Ticks;
use metrolith_env::work::SpawnBoxed;
use metrolith_model::{BatchBuilder, TenantId};

pub(crate) const REASON: &str = "memory_limit_bytes leaves no room for further targets";
/// Few enough for the reserve of a small node.
const TARGETS_PER_WRITE: usize = 256;

#[derive(Default)]
pub(crate) struct LeftOut {
    pub targets: Vec<Arc<Target>>,
    /// Scrapes that would have timed out by then are dealt with.
    reported_ms: i64,
    write: Option<AbortHandle>,
}

impl LeftOut {
    pub(crate) fn replace(&mut self, targets: Vec<Arc<Target>>, now_ms: i64) {
        if self.targets.is_empty() {
            self.reported_ms = now_ms;
        }
        self.targets = targets;
    }

    /// Begins to write `up` for the ticks that have become due.
    pub(crate) fn report_due(&mut self, context: &Arc<Context>, tenant: &TenantId, tasks: &mut JoinSet<()>) {
        if self.write.as_ref().is_some_and(|write| !write.is_finished()) {
            return;
        }
        let now_ms = context.clock.now_ms();
        let since_ms = std::mem::replace(&mut self.reported_ms, now_ms);
        let is_due = |target: &&Arc<Target>| last_tick(target, now_ms) > last_tick(target, since_ms);
        let due: Vec<Arc<Target>> = self.targets.iter().filter(is_due).cloned().collect();
        // Out of contact, the targets may have another owner.
        if due.is_empty() || context.contact_since().is_none() {
            return;
        }
        context.scrapers.metrics().over_memory_limit.inc_by(due.len() as u64);
        let (context, tenant) = (Arc::clone(context), tenant.clone());
        self.write = Some(tasks.spawn_boxed(async move {
            for targets in due.chunks(TARGETS_PER_WRITE) {
                let mut rows = BatchBuilder::new(&tenant);
                for target in targets {
                    push_up(&mut rows, target, last_tick(target, now_ms), false);
                }
                if let Err(error) = Box::pin(store_report(&context, &tenant, rows)).await {
                    tracing::debug!(error, "cannot report targets as down, trying again at their next tick");
                }
            }
        }));
    }
}

/// The newest tick whose scrape would have ended by `now_ms`.
pub(crate) fn last_tick(target: &Target, now_ms: i64) -> i64 {
    let ticks = Ticks::of(target);
    ticks.after(now_ms - target.timeout.as_millis() as i64 - ticks.interval_ms)
}
