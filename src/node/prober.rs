//! Probes the other nodes for liveness and reads their clocks.
//!
//! *Invariants:* a slow or unreachable node never delays the probe of another node.
//!
//! *Not here:* using the results (`quiesce`, `clocks`, `ingest::forward::distributor`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::MissedTickBehavior;

use crate::env::Clock;
use crate::meta::Views;
use crate::model::NodeId;
use crate::peers::{PeerProbe, PeerProbes, Peers};

const PROBE_INTERVAL: Duration = Duration::from_millis(250);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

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
        let probes = self.peers.probes();
        let mut in_flight = FuturesUnordered::new();
        let mut nodes_in_flight = BTreeSet::new();
        let mut ticks = tokio::time::interval(PROBE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => {
                    let state = self.views.current();
                    probes.retain(|node| state.has_node(node));
                    let others = state.nodes.keys().copied().filter(|node| *node != self.me);
                    in_flight.extend(others.filter(|node| nodes_in_flight.insert(*node)).map(|node| self.probe(node, &probes)));
                }
                Some(node) = in_flight.next() => {
                    nodes_in_flight.remove(&node);
                }
            }
        }
    }

    async fn probe(&self, node: NodeId, probes: &PeerProbes) -> NodeId {
        let sent_at = self.clock.monotonic();
        if let Ok(Ok(wall_ms)) = tokio::time::timeout(PROBE_TIMEOUT, self.peers.clock_of(node, PROBE_TIMEOUT)).await {
            // Assume that the remote clock was read halfway through the round trip.
            let read_at = (sent_at + self.clock.monotonic()) / 2;
            // The peer's wall clock minus this node's monotonic clock. An older release reports no clock, which reads
            // as 0.
            let ahead_ms = (wall_ms != 0).then(|| wall_ms - read_at.as_millis() as i64);
            probes.record(node, PeerProbe { at: sent_at, ahead_ms });
        }
        node
    }
}
