//! The replicated state of an HA pair of Prometheus servers.
//!
//! *Not here:* the command that elects (`elections`), and its proposer (`ha_tracker`).

use std::collections::BTreeMap;

use metrolith_model::TenantId;

/// The tenant and name of an HA cluster.
pub(crate) type HaClusterKey = (TenantId, String);

/// The replica whose samples are accepted for an HA cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ElectedReplica {
    pub replica: String,
    /// When the replica was elected.
    pub since_ms: i64,
    /// The recorded time of its newest sample.
    pub seen_ms: i64,
    /// From level 14: how much later its last recorded request arrived.
    pub lag_ms: i64,
    /// The time until which the replica that it replaced may have sent samples.
    pub predecessor_until_ms: Option<i64>,
    /// From level 15: other replicas, and when their last recorded requests arrived (`standbys`).
    pub standbys: BTreeMap<String, i64>,
}

impl ElectedReplica {
    pub fn arrived_ms(&self) -> i64 {
        self.seen_ms.saturating_add(self.lag_ms)
    }
}
