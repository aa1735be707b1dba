//! Probes the watched nodes (`peers::probes`) and the timekeepers (`clocks`), and closes unused connections.
//!
//! *Invariants:* a slow or unreachable node never delays the probe of another node.
//!
//! *Not here:* using the results (`quiesce`, `clocks`, `ingest::forward::distributor`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::clocks::timekeepers;
use crate::env::Clock;
use crate::env::clock::until_next;
use crate::meta::Views;
use crate::model::NodeId;
use crate::peers::Peers;
use crate::peers::probes::PROBE_INTERVAL;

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
        let mut nodes_in_flight = BTreeSet::new();
        let mut ticks = tokio::time::interval(PROBE_INTERVAL);
        loop {
            tokio::select! {
                _ = ticks.tick() => {
                    ticks.reset_after(until_next(PROBE_INTERVAL, &*self.clock));
                    in_flight.extend(self.begin_probes(&mut nodes_in_flight).into_iter().map(|node| self.probe(node)));
                    if self.clock.monotonic() >= close_at {
                        close_at = self.clock.monotonic() + IDLE_TIMEOUT;
                        self.peers.close_unused();
                    }
                }
                Some(node) = in_flight.next() => {
                    nodes_in_flight.remove(&node);
                }
            }
        }
    }

    /// Returns the nodes to probe now, except those `in_flight`, and adds them to it.
    fn begin_probes(&self, in_flight: &mut BTreeSet<NodeId>) -> Vec<NodeId> {
        let (state, probes, now) = (self.views.current(), self.peers.probes(), self.clock.monotonic());
        probes.retain(|node| state.has_node(node));
        let timekeepers = timekeepers(&state, self.me);
        let is_due = |node: &NodeId| {
            let max_age = if timekeepers.contains(node) { MAX_CLOCK_AGE } else { Duration::MAX };
            *node != self.me && probes.begin_probe(*node, now, max_age) && in_flight.insert(*node)
        };
        state.nodes.keys().copied().filter(is_due).collect()
    }

    async fn probe(&self, node: NodeId) -> NodeId {
        self.peers.probe(node, &*self.clock).await;
        node
    }
}
