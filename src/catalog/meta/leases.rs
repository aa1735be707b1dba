//! The client side of leases: acquires them, renews them, and releases them on drop.
//!
//! *Invariants:* at most one member of the cluster considers a lease its own. A removed node may still consider a lease
//! its own after meta has granted it to another. A holder gives up after [`LEASE_VALIDITY`] without a committed
//! renewal, while other nodes wait for [`TAKEOVER_DELAY`] after seeing the last renewal. Only durations are measured,
//! each on one clock, so clocks may differ.
//!
//! *Not here:* the replicated lease table (`state`), the work done under a lease (`compact`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, try_join_all};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::client::Client;
use super::command::Command;
use super::reply::{MetaReply, Refusal};
use super::state::State;
use metrolith_model::NodeId;
use metrolith_model::cold::ColdSort;
use metrolith_model::error::{Error, HasKind, Kind};

/// How often a node renews its leases and checks the renewals of others.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// How long a holder considers its leases valid after a renewal.
const LEASE_VALIDITY: Duration = Duration::from_secs(15);
/// How long a holder must go without a renewal before other nodes may take its leases.
const TAKEOVER_DELAY: Duration = Duration::from_secs(20);

/// Manages this node's leases and tracks the renewals of other nodes.
pub struct Leases {
    me: NodeId,
    meta: Client,
    tracker: Mutex<LeaseTracker>,
    /// Notified when a lease guard is dropped.
    dropped: Notify,
}

#[derive(Default)]
struct LeaseTracker {
    /// The leases that this node holds or is acquiring.
    owned_names: BTreeSet<String>,
    /// When the last committed renewal was proposed, in monotonic time.
    renewed: Duration,
    /// Number of gaps between renewals that were long enough to lose the leases.
    lapses: u64,
    /// The log index of each holder's last renewal, and when this node first saw it.
    observed: BTreeMap<NodeId, (u64, Duration)>,
}

/// A lease that is held until it is dropped.
pub struct LeaseGuard {
    leases: Arc<Leases>,
    name: String,
    /// The tracker's `lapses` when the lease was granted. A later lapse invalidates the guard for good.
    lapses: u64,
}

impl Leases {
    pub fn new(me: NodeId, meta: Client) -> Arc<Self> {
        Arc::new(Self { me, meta, tracker: Mutex::default(), dropped: Notify::new() })
    }

    /// Acquires a lease; `None` if it is already held, on this node or another.
    pub async fn acquire(self: &Arc<Self>, name: &str) -> Result<Option<LeaseGuard>, Error> {
        if !self.tracker.lock().owned_names.insert(name.to_owned()) {
            return Ok(None);
        }
        // Create the guard first, so that the lease is released even if the reply is lost.
        let mut guard = LeaseGuard { leases: Arc::clone(self), name: name.to_owned(), lapses: 0 };
        let state = self.meta.views.current();
        let started_at = self.meta.clock.monotonic();
        let expired_renewal = match state.leases.get(name).filter(|lease| lease.node != self.me) {
            Some(lease) => match self.tracker.lock().expired_renewal(lease.node, started_at) {
                None => return Ok(None),
                renewal => renewal,
            },
            None => None,
        };
        let command = Command::Lease { name: name.to_owned(), node: self.me, expired_renewal };
        match self.meta.propose(command).await? {
            MetaReply::Leased(_) => {
                guard.lapses = self.tracker.lock().record_renewal(started_at, self.meta.clock.monotonic());
                Ok(Some(guard))
            }
            MetaReply::Refused(Refusal::LeaseHeld(_)) => Ok(None),
            MetaReply::Refused(refusal) => Err(Error::new(refusal.kind(), format!("acquire lease {name}: {refusal}"))),
            _ => Err(Error::new(Kind::Internal, format!("acquire lease {name}: unexpected reply from meta"))),
        }
    }

    /// The names of the leases that start with `prefix`, in the order of their grants. Leaves out those that this node
    /// has dropped, or could take over.
    pub fn held(&self, prefix: &str) -> Vec<String> {
        let (state, now, tracker) = (self.meta.views.current(), self.meta.clock.monotonic(), self.tracker.lock());
        let is_held = |name: &str, node: NodeId| match node == self.me {
            true => tracker.owned_names.contains(name),
            false => tracker.expired_renewal(node, now) != state.renewals.get(&node).copied(),
        };
        let leases = state.leases.range(prefix.to_owned()..).take_while(|(name, _)| name.starts_with(prefix));
        let mut held: Vec<_> = leases.filter(|(name, lease)| is_held(name, lease.node)).collect();
        held.cold_sort_by_key(|(_, lease)| lease.fence);
        held.into_iter().map(|(name, _)| name.clone()).collect()
    }

    /// Renews held leases and releases dropped ones, until the future is dropped.
    #[metrolith_macros::boxed]
    pub async fn run(self: Arc<Self>) {
        let mut pause = RENEW_INTERVAL;
        loop {
            let wakeup = tokio::time::timeout(pause, self.dropped.notified());
            // A timeout and a notification are handled alike.
            let _ = wakeup.await;
            let (state, now) = (self.meta.views.current(), self.meta.clock.monotonic());
            self.tracker.lock().observe(&state, now);
            if let Err(e) = self.renew_and_release(&state, now).await {
                tracing::debug!(error = %e, "could not renew or release this node's leases");
            }
            pause = (now + RENEW_INTERVAL).saturating_sub(self.meta.clock.monotonic());
        }
    }

    async fn renew_and_release(&self, state: &State, now: Duration) -> Result<(), Error> {
        let owned = state.leases.iter().filter(|(_, lease)| lease.node == self.me);
        let (kept, dropped): (Vec<_>, Vec<_>) =
            owned.partition(|(name, _)| self.tracker.lock().owned_names.contains(*name));
        let mut releases = Vec::new();
        for (name, lease) in dropped {
            // The fencing token identifies the grant, so a delayed release cannot end a later one.
            releases.push(self.meta.propose(Command::Release { name: name.clone(), fence: lease.fence }));
        }
        let renewal = async {
            if !kept.is_empty() {
                self.meta.propose(Command::RenewLeases(self.me)).await?;
                self.tracker.lock().record_renewal(now, self.meta.clock.monotonic());
            }
            Ok::<_, Error>(())
        };
        // One after the other, a few slow commits would outlast the leases.
        let (released, renewed) = join(try_join_all(releases), renewal).await;
        released.and(renewed)
    }
}

impl LeaseTracker {
    /// Records a committed renewal and returns the updated `lapses`.
    fn record_renewal(&mut self, started_at: Duration, committed_at: Duration) -> u64 {
        // Meta accepts a renewal even after another node has taken the leases, so a late renewal counts as a lapse.
        self.lapses += u64::from(committed_at.saturating_sub(self.renewed) >= LEASE_VALIDITY);
        self.renewed = self.renewed.max(started_at);
        self.lapses
    }

    /// Records new renewals by lease holders.
    fn observe(&mut self, state: &State, now: Duration) {
        self.observed.retain(|node, _| state.renewals.contains_key(node));
        for (node, renewal) in &state.renewals {
            let observed = self.observed.entry(*node).or_insert((*renewal, now));
            if observed.0 != *renewal {
                *observed = (*renewal, now);
            }
        }
    }

    /// Returns a node's last renewal if this node first saw it at least [`TAKEOVER_DELAY`] ago.
    fn expired_renewal(&self, node: NodeId, now: Duration) -> Option<u64> {
        let (renewal, since) = self.observed.get(&node)?;
        (now.saturating_sub(*since) >= TAKEOVER_DELAY).then_some(*renewal)
    }
}

impl LeaseGuard {
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether the lease is still valid.
    pub fn is_valid(&self) -> bool {
        let (now, tracker) = (self.leases.meta.clock.monotonic(), self.leases.tracker.lock());
        now.saturating_sub(tracker.renewed) < LEASE_VALIDITY && tracker.lapses == self.lapses
    }
}

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        self.leases.tracker.lock().owned_names.remove(&self.name);
        self.leases.dropped.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);

    #[test]
    fn leases_are_lost_after_a_long_renewal_gap() {
        let (mut tracker, secs) = (LeaseTracker::default(), Duration::from_secs);
        let initial_lapses = tracker.record_renewal(secs(100), secs(100));
        assert_eq!([105, 119].map(|at| tracker.record_renewal(secs(at), secs(at))), [initial_lapses, initial_lapses]);
        assert_ne!(
            tracker.record_renewal(secs(134), secs(134)),
            initial_lapses,
            "another node may have taken it in between"
        );
    }

    #[test]
    fn a_renewal_that_commits_late_does_not_revive_leases() {
        let (mut tracker, secs) = (LeaseTracker::default(), Duration::from_secs);
        let initial_lapses = tracker.record_renewal(secs(100), secs(100));
        assert_ne!(
            tracker.record_renewal(secs(110), secs(121)),
            initial_lapses,
            "another node may have taken over at 120 s"
        );
    }

    #[test]
    fn lease_expires_only_after_the_takeover_delay() {
        let (mut tracker, secs) = (LeaseTracker::default(), Duration::from_secs);
        let renewal = |renewal| State { renewals: [(A, renewal)].into(), ..State::default() };
        assert_eq!(tracker.expired_renewal(A, secs(100)), None, "no renewal was observed yet");
        tracker.observe(&renewal(7), secs(100));
        tracker.observe(&renewal(7), secs(115));
        assert_eq!([119, 120].map(|at| tracker.expired_renewal(A, secs(at))), [None, Some(7)]);
        tracker.observe(&renewal(8), secs(120));
        assert_eq!([139, 140].map(|at| tracker.expired_renewal(A, secs(at))), [None, Some(8)]);
        tracker.observe(&State::default(), secs(141));
        assert_eq!(tracker.expired_renewal(A, secs(1000)), None);
    }
}
