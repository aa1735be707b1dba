//! Derives cluster time from the nodes' clocks, and warns if the local clock is wrong.
//!
//! *Terms:* the *timekeepers* are up to five stateful nodes, meta's voters first.
//!
//! *Invariants:*
//! - Cluster time is the median of the timekeepers' clocks, which tolerates one wrong clock in three, or two in five.
//! - Without readings from a majority, a node keeps its previous estimate. After a restart it has none.
//! - While some readings are missing, the median is known only to lie within a range. The node then keeps its previous
//!   estimate, clamped to that range.
//!
//! *Not here:* probing other nodes (`prober`), leadership transfer (`reconciler`).

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use metrolith_catalog::meta::placement::META_VOTERS;
use metrolith_catalog::meta::{META, Node, Placement, State, Views};
use metrolith_env::clock::until_next;
use metrolith_env::{CLOCK_TOLERANCE_MS, Clock, ClusterClock};
use metrolith_model::NodeId;
use metrolith_model::cold::ColdSort;
use metrolith_raft::peers::PeerProbes;

/// The time between clock comparisons: short until the first one succeeds, longer afterwards.
const COMPARE_INTERVALS: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(1)];
/// Older clock readings are ignored.
const MAX_READING_AGE: Duration = Duration::from_secs(10);
/// Consecutive comparisons that must find the clock wrong before warning, in case it is just being corrected.
const WARN_AFTER_COMPARISONS: u32 = 3;

/// Keeps the cluster clock up to date.
pub(super) struct ClockSynchroniser {
    pub me: NodeId,
    pub views: Views,
    /// Provides the other nodes' clock readings.
    pub probes: PeerProbes,
    /// The clock used by everything on this node.
    pub clock: Arc<ClusterClock>,
    pub metrics: Metrics,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Metrics {
    offset: Gauge<f64, std::sync::atomic::AtomicU64>,
}

impl Metrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let help = "How far the clock of this machine is ahead of the median of the nodes' clocks";
        registry.register("clock_offset_seconds", help, metrics.offset.clone());
        metrics
    }
}

impl ClockSynchroniser {
    /// Runs until dropped.
    pub(super) async fn run(self) {
        let mut wrong_count = 0;
        loop {
            self.compare();
            let offset_ms = self.clock.deviation_ms(self.clock.machine_ms());
            self.metrics.offset.set(offset_ms as f64 / 1000.0);
            wrong_count = if offset_ms.abs() > CLOCK_TOLERANCE_MS { wrong_count + 1 } else { 0 };
            if wrong_count == WARN_AFTER_COMPARISONS {
                let message = "the clock of this machine is wrong: this node will lead no shard until it is corrected";
                tracing::warn!(ahead_seconds = offset_ms / 1000, "{message}");
            }
            tokio::time::sleep(until_next(COMPARE_INTERVALS[usize::from(self.clock.is_synchronised())], &*self.clock))
                .await;
        }
    }

    fn compare(&self) {
        let state = self.views.current();
        if state.nodes.is_empty() {
            // An empty member list means that meta's state has not arrived, not that this is a single-node cluster.
            return;
        }
        let now = self.clock.monotonic();
        // Each reading is a node's wall clock minus this node's monotonic clock.
        let reading = |node: &NodeId| match *node == self.me {
            true => Some(self.clock.machine_ms() - now.as_millis() as i64),
            false => self.probes.of(*node).filter(|probe| now.saturating_sub(probe.at) < MAX_READING_AGE)?.ahead_ms,
        };
        let timekeepers = timekeepers(&state);
        if let Some(bounds) = median_bounds(timekeepers.iter().filter_map(reading).collect(), timekeepers.len()) {
            self.clock.set_offsets(clamp_estimate(self.clock.offsets(), bounds));
        }
    }
}

/// The nodes whose clocks count. They are few, because every node reads their clocks.
pub(super) fn timekeepers(state: &State) -> Vec<NodeId> {
    let voters = state.groups.get(&META).map(Placement::voting_nodes).unwrap_or_default();
    let mut nodes: Vec<&Node> = state.stateful_nodes().collect();
    nodes.cold_sort_by_key(|node| (!voters.contains(&node.id), node.is_lost()));
    nodes.iter().take(META_VOTERS).map(|node| node.id).collect()
}

/// Clamps the previous estimate, an earliest and a latest offset, to the range that the median can lie in.
fn clamp_estimate(previous: Option<[i64; 2]>, [earliest, latest]: [i64; 2]) -> [i64; 2] {
    previous.unwrap_or([earliest, latest]).map(|offset| offset.clamp(earliest, latest))
}

/// Bounds the median of `nodes` clocks, given the available readings. Returns `None` without a majority.
fn median_bounds(mut clocks: Vec<i64>, nodes: usize) -> Option<[i64; 2]> {
    clocks.cold_sort();
    let (readings, nodes) = (clocks.len(), nodes.max(clocks.len()));
    // The missing clocks may all be behind the others, or all ahead.
    let missing = nodes - readings;
    let (earliest, latest) = (((nodes - 1) / 2).saturating_sub(missing), (nodes / 2).min(readings.saturating_sub(1)));
    (readings * 2 > nodes).then(|| [clocks[earliest], clocks[latest]])
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_env::clock::ManualClock;

    #[test]
    fn the_median_ignores_a_minority_of_wrong_clocks() {
        let hour = 3_600_000;
        assert_eq!(median_bounds(vec![8 * hour, 5, 0], 3), Some([5, 5]));
        assert_eq!(median_bounds(vec![-8 * hour, 5, 0], 3), Some([0, 0]));
        assert_eq!(median_bounds(vec![5, 0], 3), Some([0, 5]), "a majority");
        assert_eq!(median_bounds(vec![0], 3), None);
        assert_eq!(median_bounds(vec![8 * hour, 9 * hour, 5, 3, 4], 5), Some([5, 5]));
        assert_eq!(
            median_bounds(vec![8 * hour, 9 * hour, 5], 5),
            Some([5, 9 * hour]),
            "the other two may be right, too"
        );
        assert_eq!(median_bounds(vec![8 * hour, 9 * hour, 5, 4], 5), Some([5, 8 * hour]));
        assert_eq!(median_bounds(vec![7], 1), Some([7, 7]));
        assert_eq!(median_bounds(vec![7], 0), Some([7, 7]), "no other node reports its clock");
    }

    #[test]
    fn five_stateful_nodes_keep_the_time() {
        let mut state = State::default();
        for id in (1..=9).map(NodeId) {
            let version = if id.0 == 2 { "0.1.0+level.11.roles.query" } else { "0.1.0+level.11" };
            state.nodes.insert(id, Node { id, version: version.into(), ..Node::default() });
        }
        state.groups.insert(META, Placement::single(metrolith_raft::ReplicaId(1), NodeId(9)));
        assert_eq!(timekeepers(&state), [9, 1, 3, 4, 5].map(NodeId));
    }

    #[test]
    fn the_previous_estimate_is_clamped_when_readings_are_missing() {
        assert_eq!(clamp_estimate(None, [5, 900]), [5, 900]);
        assert_eq!(clamp_estimate(Some([7, 7]), [5, 900]), [7, 7]);
        assert_eq!(clamp_estimate(Some([5, 900]), [6, 6]), [6, 6], "all clocks are reported");
        assert_eq!(clamp_estimate(Some([7, 7]), [8, 900]), [8, 8]);
    }

    #[test]
    fn cluster_time_is_monotonic_time_plus_the_offsets() {
        let machine = Arc::new(ManualClock::at(1_000_000));
        let clock = ClusterClock::new(machine.clone());
        assert!(!clock.is_synchronised());
        assert_eq!(clock.now_ms(), 1_000_000);
        // A manual clock's monotonic time is its wall time.
        clock.set_offsets([5, 15_000]);
        machine.set(2_000_000);
        assert_eq!((clock.now_ms(), clock.latest_ms(), clock.machine_ms()), (2_000_005, 2_015_000, 2_000_000));
        assert_eq!([2_000_000, 2_000_005, 2_015_000, 2_016_000].map(|t| clock.deviation_ms(t)), [-5, 0, 0, 1000]);
    }
}
