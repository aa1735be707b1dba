//! Probes the watched nodes (`peers::probes`) and the timekeepers (`clocks`), and closes unused connections.
//!
//! *Invariants:* no probe waits for another, so a far node answers as often as a near one.
//!
//! *Not here:* using the results (`quiesce`, `clocks`, `ingest::forward::distributor`).

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::clocks::timekeepers;
use metrolith_catalog::meta::{State, Views};
use metrolith_env::Clock;
use metrolith_env::clock::until_next;
use metrolith_model::NodeId;
use metrolith_raft::peers::Peers;
use metrolith_raft::peers::probes::PROBE_INTERVAL;

/// A timekeeper is probed at the first tick after this time, which makes once a second.
const MAX_CLOCK_AGE: Duration = Duration::from_millis(900);
/// A connection is closed if it is unused for one to two such periods, because its keep-alives are traffic too.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Keeps the probe results in [`Peers`] up to date.
pub(super) struct Prober {
    pub me: NodeId,
    pub views: Views,
    pub peers: Peers,
    pub clock: Arc<dyn Clock>,
}

impl Prober {
    /// Runs until dropped.
    pub(super) async fn run(self) {
        let mut close_at = Duration::ZERO;
        let mut in_flight = FuturesUnordered::new();
        let mut ticks = tokio::time::interval(PROBE_INTERVAL);
        let mut state = self.views.current();
        let mut keepers = timekeepers(&state);
        loop {
            tokio::select! {
                _ = ticks.tick() => {
                    ticks.reset_after(until_next(PROBE_INTERVAL, &*self.clock));
                    let earlier = std::mem::replace(&mut state, self.views.current());
                    if !Arc::ptr_eq(&earlier, &state) {
                        keepers = timekeepers(&state);
                    }
                    for node in self.begin_probes(&state, &keepers) {
                        in_flight.push(self.peers.probe_patiently(node, &*self.clock));
                    }
                    if self.clock.monotonic() >= close_at {
                        close_at = self.clock.monotonic() + IDLE_TIMEOUT;
                        self.peers.close_unused();
                    }
                }
                Some(()) = in_flight.next() => {}
            }
        }
    }

    /// Returns the nodes to probe now.
    fn begin_probes(&self, state: &State, timekeepers: &[NodeId]) -> Vec<NodeId> {
        let (probes, now) = (self.peers.probes(), self.clock.monotonic());
        probes.retain(|node| state.has_node(node));
        let is_due = |node: &NodeId| {
            let max_age = if timekeepers.contains(node) { MAX_CLOCK_AGE } else { Duration::MAX };
            *node != self.me && probes.begin_probe(*node, now, max_age)
        };
        state.nodes.keys().copied().filter(is_due).collect()
    }
}
