//! The last successful probe of each other node, and its clock offset.
//!
//! *Invariants:* probe times come from this node's monotonic clock, so a peer's response cannot shift them.
//!
//! *Not here:* sending probes (`node::prober`), acting on them (`node::quiesce`, `node::clocks`,
//! `ingest::forward::distributor`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;

use crate::env::Clock;
use crate::model::NodeId;

/// The result of a successful probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerProbe {
    /// When the probe was sent.
    pub at: Duration,
    /// The peer's wall clock minus this node's monotonic clock; `None` if the peer's release does not report its clock.
    pub ahead_ms: Option<i64>,
}

/// The last successful probe of each node; clones share the map.
#[derive(Debug, Clone, Default)]
pub struct PeerProbes(Arc<RwLock<BTreeMap<NodeId, PeerProbe>>>);

impl PeerProbes {
    pub fn record(&self, node: NodeId, probe: PeerProbe) {
        self.0.write().insert(node, probe);
    }

    /// Drops the probes of removed nodes.
    pub fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        self.0.write().retain(|node, _| is_member(*node));
    }

    /// The last successful probe of a node.
    pub fn of(&self, node: NodeId) -> Option<PeerProbe> {
        self.0.read().get(&node).copied()
    }

    /// Whether a node's last successful probe is more recent than `max_age`.
    pub fn is_alive(&self, node: NodeId, now: Duration, max_age: Duration) -> bool {
        self.of(node).is_some_and(|probe| now.saturating_sub(probe.at) < max_age)
    }

    /// How many milliseconds a node's clock is ahead (positive) or behind (negative). `clock` knows the current time
    /// only as a range, and any time in that range gives 0. `None` if no probe has succeeded, or if the last one did
    /// not return the node's clock.
    pub fn clock_deviation_ms(&self, node: NodeId, clock: &dyn Clock) -> Option<i64> {
        let ahead = self.of(node)?.ahead_ms?;
        Some(clock.deviation_ms(clock.monotonic().as_millis() as i64 + ahead))
    }

    /// The clock offsets (`ahead_ms`) of all probes more recent than `max_age`.
    pub fn clocks(&self, now: Duration, max_age: Duration) -> Vec<i64> {
        let fresh = |probe: &&PeerProbe| now.saturating_sub(probe.at) < max_age;
        self.0.read().values().filter(fresh).filter_map(|probe| probe.ahead_ms).collect()
    }
}
