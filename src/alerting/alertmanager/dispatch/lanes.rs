//! Limits how much a tenant sends at once, and how fast.
//!
//! *Terms:* a *lane* holds the requests to one integration of one receiver.
//!
//! *Invariants:* tenants share nothing. A request waits in its lane first, so a lane that hangs or floods holds only a
//! small part of its tenant's budget.
//!
//! *Not here:* retries (`flush`).

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use foldhash::HashMap;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit, SetOnce};
use tokio::time::{Instant, sleep_until};

use metrolith_rules::alertmanager::receivers::{Integration, Kind};

const REQUESTS_PER_LANE: usize = 32;
const REQUESTS_PER_TENANT: usize = 1024;
const RENDERINGS_PER_TENANT: usize = 2;
/// A tenant may use this much of its rate at once.
const BURST: Duration = Duration::from_secs(10);
/// Neither a wrong `Retry-After` nor a tiny rate stops notifications for longer.
const MAX_PAUSE: Duration = Duration::from_secs(3600);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// What all lanes of a tenant share.
pub(super) struct Budget {
    pub requests: Semaphore,
    pub renderings: Semaphore,
    /// When the notifications so far would have ended at exactly the allowed rate.
    spent_until: tokio::sync::Mutex<Instant>,
}

impl Budget {
    pub(super) fn new() -> Self {
        let (requests, renderings) = (Semaphore::new(REQUESTS_PER_TENANT), Semaphore::new(RENDERINGS_PER_TENANT));
        Self { requests, renderings, spent_until: Instant::now().into() }
    }

    /// Waits until the rate allows one more notification; 0 allows all. A cancelled call spends nothing.
    pub(super) async fn spend(&self, per_second: f64) {
        let Ok(cost) = Duration::try_from_secs_f64(per_second.recip()) else { return };
        let mut spent_until = self.spent_until.lock().await;
        if *spent_until > Instant::now() + BURST {
            sleep_until(*spent_until - BURST).await;
        }
        *spent_until = Instant::now().max(*spent_until) + cost.min(MAX_PAUSE);
    }
}

pub(super) struct Lane {
    requests: Semaphore,
    paused_until: Mutex<Instant>,
    quiet_until: Mutex<Instant>,
    /// Whether the last request got no answer at all, which may be the fault of this node.
    pub is_unreachable: AtomicBool,
}

impl Lane {
    pub(super) async fn enter(&self) -> Option<SemaphorePermit<'_>> {
        let permit = self.requests.acquire().await.ok();
        loop {
            let until = *self.paused_until.lock();
            if until <= Instant::now() {
                return permit;
            }
            sleep_until(until).await;
        }
    }

    /// A service limits its client, not one group, so `Retry-After` holds for the whole lane.
    pub(super) fn pause(&self, duration: Duration) {
        let mut until = self.paused_until.lock();
        *until = (Instant::now() + duration.min(MAX_PAUSE)).max(*until);
    }

    /// Whether a failure should be logged. Thousands of groups fail alike.
    pub(super) fn may_warn(&self) -> bool {
        let (mut until, now) = (self.quiet_until.lock(), Instant::now());
        let is_due = *until <= now;
        if is_due {
            *until = now + WARNING_INTERVAL;
        }
        is_due
    }
}

type LaneKey = (Arc<str>, Kind, usize);

/// A tenant's lanes, until its configuration or the node's mode changes.
pub(super) struct Lanes {
    pub budget: Arc<Budget>,
    /// Once set, requests under way finish and no other starts.
    pub closed: SetOnce<()>,
    lanes: Mutex<HashMap<LaneKey, Arc<Lane>>>,
}

impl Lanes {
    pub(super) fn new(budget: Arc<Budget>) -> Arc<Self> {
        Arc::new(Self { budget, closed: SetOnce::new(), lanes: Mutex::default() })
    }

    /// Closes these lanes, and returns their successors.
    pub(super) fn renew(&self) -> Arc<Self> {
        // Closing twice is harmless.
        let _ = self.closed.set(());
        Self::new(Arc::clone(&self.budget))
    }

    pub(super) fn of(&self, receiver: &Arc<str>, integration: &Integration) -> Arc<Lane> {
        let now = || Mutex::new(Instant::now());
        let new = || {
            Arc::new(Lane {
                requests: Semaphore::new(REQUESTS_PER_LANE),
                paused_until: now(),
                quiet_until: now(),
                is_unreachable: AtomicBool::new(false),
            })
        };
        Arc::clone(
            self.lanes.lock().entry((Arc::clone(receiver), integration.kind, integration.index)).or_insert_with(new),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_burst_passes_at_once_and_the_rest_at_the_rate() {
        let (budget, start) = (Budget::new(), Instant::now());
        for (count, per_second, elapsed_s) in [(21, 2.0, 0), (10, 2.0, 5), (100, 0.0, 5)] {
            for _ in 0..count {
                budget.spend(per_second).await;
            }
            assert_eq!(start.elapsed().as_secs(), elapsed_s);
        }
    }
}
