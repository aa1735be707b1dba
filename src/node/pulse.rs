//! Probes the other nodes for liveness and reads their clocks.
//!
//! *Invariants:* a slow or unreachable node never delays the probe of another node.
//!
//! *Not here:* using the results (`quiet`, `clocks`, `ingest::distributor`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::MissedTickBehavior;

use crate::env::Clock;
use crate::meta::Views;
use crate::model::NodeId;
use crate::peers::{Peers, Pulse, Pulses};

const INTERVAL: Duration = Duration::from_millis(250);
const ANSWER: Duration = Duration::from_millis(500);

/// Keeps the probe results in [`Peers`] up to date.
pub struct PulseTaker {
    pub me: NodeId,
    pub views: Views,
    pub peers: Peers,
    pub clock: Arc<dyn Clock>,
}

impl PulseTaker {
    /// Runs until dropped.
    pub async fn run(self) {
        let pulses = self.peers.pulses();
        let mut asked = FuturesUnordered::new();
        let mut waiting = BTreeSet::new();
        let mut ticks = tokio::time::interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => {
                    let state = self.views.current();
                    pulses.retain(|node| state.has(node));
                    let others = state.nodes.keys().copied().filter(|node| *node != self.me);
                    asked.extend(others.filter(|node| waiting.insert(*node)).map(|node| self.ask(node, &pulses)));
                }
                Some(node) = asked.next() => {
                    waiting.remove(&node);
                }
            }
        }
    }

    async fn ask(&self, node: NodeId, pulses: &Pulses) -> NodeId {
        let at = self.clock.monotonic();
        if let Ok(Ok(wall_ms)) = tokio::time::timeout(ANSWER, self.peers.clock_of(node, ANSWER)).await {
            // Assume that the remote clock was read halfway through the round trip.
            let read = (at + self.clock.monotonic()) / 2;
            let ahead_ms = (wall_ms != 0).then(|| wall_ms - read.as_millis() as i64);
            pulses.note(node, Pulse { at, ahead_ms });
        }
        node
    }
}
