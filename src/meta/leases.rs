//! The client side of leases: acquires them, renews them, and releases them on drop.
//!
//! *Invariants:* two nodes never both consider a lease theirs. A holder gives up after [`LEASE_VALIDITY`] without a
//! committed renewal, while other nodes wait for [`TAKEOVER_DELAY`] after seeing the last renewal. Only durations are
//! measured, each on one clock, so clocks may differ.
//!
//! *Not here:* the replicated lease table (`state`), the work done under a lease (`compact`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::answer::{Answer, Refusal};
use super::client::Client;
use super::command::Command;
use super::state::State;
use crate::error::{Error, HasKind, Kind};
use crate::model::NodeId;

/// How often a node renews its leases and checks the renewals of others.
const PULSE: Duration = Duration::from_secs(5);
/// How long a holder considers its leases valid after a renewal.
const LOST: Duration = Duration::from_secs(15);
/// How long a holder must go without a renewal before other nodes may take its leases.
const SILENT: Duration = Duration::from_secs(20);

/// Manages this node's leases and tracks the renewals of other nodes.
pub struct Leases {
    me: NodeId,
    meta: Client,
    known: Mutex<Known>,
    /// Notified when a lease guard is dropped.
    dropped: Notify,
}

#[derive(Default)]
struct Known {
    /// The leases that this node holds or is acquiring.
    mine: BTreeSet<String>,
    /// The start time of the last committed renewal.
    pulsed: Duration,
    /// Number of gaps between renewals that were long enough to lose the leases.
    losses: u64,
    /// Each holder's last renewal, and when this node first saw it.
    heard: BTreeMap<NodeId, (u64, Duration)>,
}

/// A lease that is held until it is dropped.
pub struct Held {
    leases: Arc<Leases>,
    name: String,
    losses: u64,
}

impl Leases {
    pub fn new(me: NodeId, meta: Client) -> Arc<Self> {
        Arc::new(Self { me, meta, known: Mutex::default(), dropped: Notify::new() })
    }

    /// Acquires a lease; `None` if it is already held, on this node or another.
    pub async fn take(self: &Arc<Self>, name: &str) -> Result<Option<Held>, Error> {
        if !self.known.lock().mine.insert(name.to_owned()) {
            return Ok(None);
        }
        // Create the guard first, so that the lease is released even if the reply is lost.
        let mut held = Held { leases: Arc::clone(self), name: name.to_owned(), losses: 0 };
        let state = self.meta.views.current();
        let began = self.meta.clock.monotonic();
        let silent_since = match state.leases.get(name).filter(|lease| lease.node != self.me) {
            Some(lease) => match self.known.lock().silent(lease.node, began) {
                None => return Ok(None),
                pulse => pulse,
            },
            None => None,
        };
        let command = Command::Lease { name: name.to_owned(), node: self.me, silent_since };
        match self.meta.propose(command).await? {
            Answer::Leased(_) => {
                held.losses = self.known.lock().pulsed(began);
                Ok(Some(held))
            }
            Answer::Refused(Refusal::Held(_)) => Ok(None),
            Answer::Refused(refusal) => Err(Error::new(refusal.kind(), format!("acquire lease {name}: {refusal}"))),
            _ => Err(Error::new(Kind::Internal, format!("acquire lease {name}: unexpected reply from meta"))),
        }
    }

    /// Renews held leases and releases dropped ones, until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        loop {
            let again = tokio::time::timeout(PULSE, self.dropped.notified());
            // A timeout and a notification are handled alike.
            let _ = again.await;
            let (state, now) = (self.meta.views.current(), self.meta.clock.monotonic());
            self.known.lock().listen(&state, now);
            if let Err(e) = self.keep(&state, now).await {
                tracing::debug!(error = %e, "could not renew or release this node's leases");
            }
        }
    }

    async fn keep(&self, state: &State, now: Duration) -> Result<(), Error> {
        let of_me = state.leases.iter().filter(|(_, lease)| lease.node == self.me);
        let (kept, over): (Vec<_>, Vec<_>) = of_me.partition(|(name, _)| self.known.lock().mine.contains(*name));
        for (name, lease) in over {
            self.meta.propose(Command::Release { name: name.clone(), fence: lease.fence }).await?;
        }
        if !kept.is_empty() {
            self.meta.propose(Command::Pulse(self.me)).await?;
            self.known.lock().pulsed(now);
        }
        Ok(())
    }
}

impl Known {
    /// Records a committed renewal and returns the updated `losses`.
    fn pulsed(&mut self, began: Duration) -> u64 {
        self.losses += u64::from(began.saturating_sub(self.pulsed) >= LOST);
        self.pulsed = self.pulsed.max(began);
        self.losses
    }

    /// Records new renewals by lease holders.
    fn listen(&mut self, state: &State, now: Duration) {
        self.heard.retain(|node, _| state.pulses.contains_key(node));
        for (node, pulse) in &state.pulses {
            let heard = self.heard.entry(*node).or_insert((*pulse, now));
            if heard.0 != *pulse {
                *heard = (*pulse, now);
            }
        }
    }

    /// Returns a node's last renewal if it is at least [`TAKEOVER_DELAY`] old.
    fn silent(&self, node: NodeId, now: Duration) -> Option<u64> {
        let (pulse, since) = self.heard.get(&node)?;
        (now.saturating_sub(*since) >= SILENT).then_some(*pulse)
    }
}

impl Held {
    /// Whether the lease is still valid.
    pub fn is_mine(&self) -> bool {
        let (now, known) = (self.leases.meta.clock.monotonic(), self.leases.known.lock());
        now.saturating_sub(known.pulsed) < LOST && known.losses == self.losses
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.leases.known.lock().mine.remove(&self.name);
        self.leases.dropped.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);

    #[test]
    fn what_was_held_before_a_long_silence_is_lost_for_good() {
        let (mut known, secs) = (Known::default(), Duration::from_secs);
        let first = known.pulsed(secs(100));
        assert_eq!([105, 119].map(|at| known.pulsed(secs(at))), [first, first]);
        assert_ne!(known.pulsed(secs(134)), first, "another node may have taken it in between");
    }

    #[test]
    fn a_holder_is_silent_only_after_a_while_without_a_new_pulse() {
        let (mut known, secs) = (Known::default(), Duration::from_secs);
        let pulse = |pulse| State { pulses: [(A, pulse)].into(), ..State::default() };
        assert_eq!(known.silent(A, secs(100)), None, "no renewal was observed yet");
        known.listen(&pulse(7), secs(100));
        known.listen(&pulse(7), secs(115));
        assert_eq!([119, 120].map(|at| known.silent(A, secs(at))), [None, Some(7)]);
        known.listen(&pulse(8), secs(120));
        assert_eq!([139, 140].map(|at| known.silent(A, secs(at))), [None, Some(8)]);
        known.listen(&State::default(), secs(141));
        assert_eq!(known.silent(A, secs(1000)), None);
    }
}
