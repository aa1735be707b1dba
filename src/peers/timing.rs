//! Measured round trips and fsync times, and the deadlines that follow from them.
//!
//! *Terms:* a *floor* is a deadline that suits a fast network and fast disks.
//!
//! *Invariants:*
//! - A deadline is its floor plus a bounded allowance, so deadlines of one kind keep the order of their floors.
//! - Only completed probes and fsyncs are measured, and a single slow one is ignored.
//! - Deadlines serve progress only. Nodes measure different times, so no lease may be derived from them.
//!
//! *Not here:* taking the measurements (`probes`, `raft::writer`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;

use crate::model::NodeId;

/// How many times the measured duration a deadline allows.
const MARGIN: u32 = 4;

/// The measurements of one node; clones share them. Without any, each deadline is its floor.
#[derive(Debug, Clone, Default)]
pub(crate) struct Timing(Arc<RwLock<Measurements>>);

#[derive(Debug, Default)]
struct Measurements {
    fsync: Duration,
    peers: BTreeMap<NodeId, (Duration, Duration)>,
}

impl Timing {
    /// The deadline of work that may involve any node and its disk, such as a proposal or a read barrier.
    pub(crate) fn deadline(&self, floor: Duration) -> Duration {
        floor + self.commit_time() * MARGIN
    }

    /// The deadline of a small request that `node` answers from memory.
    pub(crate) fn reply_deadline(&self, node: NodeId, floor: Duration) -> Duration {
        floor + self.round_trip(node).unwrap_or_default() * MARGIN
    }

    /// How long a commit takes over the slowest link and disk: a round trip, the running fsync and its own.
    pub(crate) fn commit_time(&self) -> Duration {
        let measured = self.0.read();
        measured.peers.values().map(|peer| peer.0 + peer.1 * 2).fold(measured.fsync * 2, Duration::max)
    }

    /// The round trip to a node; `None` if it does not answer.
    pub(crate) fn round_trip(&self, node: NodeId) -> Option<Duration> {
        self.0.read().peers.get(&node).map(|peer| peer.0)
    }

    /// How long an fsync of this node's log takes.
    pub(crate) fn fsync(&self) -> Duration {
        self.0.read().fsync
    }
}
