//! The nodes whose last request failed, which a client avoids for a while.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;

use metrolith_model::NodeId;
use metrolith_model::cold::CollectTree;

pub(super) struct AvoidedNodes {
    duration: Duration,
    /// The monotonic time of each node's last failure.
    failures: Mutex<BTreeMap<NodeId, Duration>>,
}

impl AvoidedNodes {
    /// A node is avoided for `duration` after each failure.
    pub(super) fn new(duration: Duration) -> Self {
        Self { duration, failures: Mutex::default() }
    }

    pub(super) fn record_failure(&self, node: NodeId, now: Duration) {
        self.failures.lock().insert(node, now);
    }

    pub(super) fn at(&self, now: Duration) -> BTreeSet<NodeId> {
        let mut failures = self.failures.lock();
        failures.retain(|_, failed_at| now.saturating_sub(*failed_at) < self.duration);
        failures.keys().copied().collect_tree()
    }
}
