//! Chooses the next node to send a shard's rows to, and the backoff between rounds.
//!
//! *Invariants:* the choice is a pure function of the current candidates and the earlier failures. No node is tried
//! twice without a pause in between. After a pause all nodes are tried again, which is safe because appends are
//! idempotent.
//!
//! *Not here:* sending, the clock and the deadline (`ingest::forward::distributor`).

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;

use metrolith_env::Rng;
use metrolith_model::NodeId;
use metrolith_raft::GroupId;

/// Initial and maximum backoff. It doubles with each round.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(250));

/// The nodes that may lead a shard.
#[derive(Debug, Clone, Default)]
pub(crate) struct LeaderCandidates {
    pub me: NodeId,
    /// Whether the local replica is in the leader state.
    pub is_local_leader: bool,
    /// The leader that the local replica follows.
    pub followed_leader: Option<NodeId>,
    /// The node that was the leader when this node last sent rows.
    pub hint: Option<NodeId>,
    /// Nodes that should have a replica.
    pub placement_nodes: Vec<NodeId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RouteStep {
    /// Append to the replica of this node.
    Local,
    /// Send the rows to a node.
    Send(NodeId),
    /// All candidates have failed: wait, then start again.
    Pause(Duration),
}

/// The attempts for one shard and one request.
#[derive(Debug, Default)]
pub(crate) struct DeliveryAttempts {
    /// Nodes tried since the last pause.
    tried: Vec<NodeId>,
    /// The leader most recently named in a response.
    redirect: Option<NodeId>,
    pauses: u32,
    /// Number of failed attempts.
    pub failures: u32,
    /// The node and error message of the last failed attempt.
    pub last: Option<(NodeId, String)>,
}

impl DeliveryAttempts {
    pub(crate) fn next(&mut self, candidates: &LeaderCandidates, rng: &dyn Rng) -> RouteStep {
        if candidates.is_local_leader && !self.tried.contains(&candidates.me) {
            return RouteStep::Local;
        }
        let remote_nodes = [self.redirect, candidates.followed_leader, candidates.hint]
            .into_iter()
            .flatten()
            .chain(candidates.placement_nodes.iter().copied());
        let is_untried = |node: &NodeId| *node != candidates.me && !self.tried.contains(node);
        if let Some(node) = remote_nodes.into_iter().find(is_untried) {
            return RouteStep::Send(node);
        }
        self.tried.clear();
        self.redirect = None;
        let (min_backoff, max_backoff) = BACKOFF;
        let pause = min_backoff.saturating_mul(1 << self.pauses.min(8)).min(max_backoff);
        self.pauses += 1;
        // Shorten the pause by up to half, so that requests that failed together do not retry together.
        let jitter = rng.below(pause.as_micros() as u64 / 2 + 1);
        RouteStep::Pause(pause - Duration::from_micros(jitter))
    }

    /// Records a failed attempt on `node`, and the leader it named.
    pub(crate) fn record_failure(&mut self, node: NodeId, leader: Option<NodeId>, message: String) {
        self.tried.push(node);
        self.redirect = leader.or(self.redirect);
        self.failures += 1;
        self.last = Some((node, message));
    }
}

/// The last known leader of each shard that is led by another node.
#[derive(Debug, Default)]
pub(crate) struct LeaderHints(Mutex<HashMap<GroupId, NodeId>>);

impl LeaderHints {
    pub(crate) fn get(&self, group: GroupId) -> Option<NodeId> {
        self.0.lock().get(&group).copied()
    }

    pub(crate) fn set(&self, group: GroupId, node: NodeId) {
        self.0.lock().insert(group, node);
    }

    /// Drops the hints for groups that no longer exist.
    pub(crate) fn retain(&self, exists: impl Fn(&GroupId) -> bool) {
        self.0.lock().retain(|group, _| exists(group));
    }

    /// Removes the group's hint if it points to `node`.
    pub(crate) fn forget(&self, group: GroupId, node: NodeId) {
        let mut hints = self.0.lock();
        if hints.get(&group) == Some(&node) {
            hints.remove(&group);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_env::SeededRng;

    const ME: NodeId = NodeId(1);

    fn candidates(is_local_leader: bool, followed_leader: u64, hint: u64, placement_nodes: &[u64]) -> LeaderCandidates {
        let node = |n: u64| (n > 0).then_some(NodeId(n));
        let placement_nodes = placement_nodes.iter().map(|n| NodeId(*n)).collect();
        LeaderCandidates {
            me: ME,
            is_local_leader,
            followed_leader: node(followed_leader),
            hint: node(hint),
            placement_nodes,
        }
    }

    /// The next step after these nodes have failed, each naming a leader (0 for none).
    fn next_step_after(failures: &[(u64, u64)], candidates: &LeaderCandidates) -> RouteStep {
        let mut attempts = DeliveryAttempts::default();
        for (node, leader) in failures {
            attempts.record_failure(NodeId(*node), (*leader > 0).then_some(NodeId(*leader)), "no".into());
        }
        match attempts.next(candidates, &SeededRng::new(1)) {
            RouteStep::Pause(_) => RouteStep::Pause(Duration::ZERO),
            step => step,
        }
    }

    #[test]
    fn tries_the_most_likely_leader_first() {
        let (send, pause) = (|n| RouteStep::Send(NodeId(n)), RouteStep::Pause(Duration::ZERO));
        let none: &[(u64, u64)] = &[];
        let cases = [
            ("the leader is here", none, candidates(true, 1, 2, &[1, 2, 3]), RouteStep::Local),
            ("the local replica has a leader", none, candidates(false, 2, 3, &[1, 2, 3]), send(2)),
            ("no replica here", none, candidates(false, 0, 3, &[2, 3]), send(3)),
            ("nothing but the placement", none, candidates(false, 0, 0, &[1, 2, 3]), send(2)),
            ("no candidates", none, candidates(false, 0, 0, &[]), pause),
            ("the only replica is local and is not the leader", none, candidates(false, 1, 1, &[1]), pause),
            ("a redirect wins", &[(2, 4)], candidates(false, 2, 3, &[1, 2, 3]), send(4)),
            ("a redirect wins over local state", &[(1, 4)], candidates(true, 1, 3, &[1, 2, 3]), send(4)),
            ("the leader does not respond", &[(2, 0)], candidates(false, 2, 0, &[1, 2, 3]), send(3)),
            ("each names the other", &[(2, 3), (3, 2)], candidates(false, 2, 3, &[1, 2, 3]), pause),
            ("a redirect names this node", &[(2, 1)], candidates(false, 2, 2, &[1, 2]), pause),
            (
                "a redirect names this node, which is the leader",
                &[(2, 1)],
                candidates(true, 2, 2, &[1, 2]),
                RouteStep::Local,
            ),
            ("all nodes failed", &[(1, 0), (2, 0), (3, 0)], candidates(true, 2, 3, &[1, 2, 3]), pause),
        ];
        for (case, failures, candidates, want) in cases {
            assert_eq!(next_step_after(failures, &candidates), want, "{case}");
        }
    }

    #[test]
    fn hints_are_dropped_for_failed_nodes_and_removed_groups() {
        let (hints, old, new) = (LeaderHints::default(), GroupId(1 << 32 | 1), GroupId(2 << 32 | 1));
        hints.set(old, NodeId(2));
        hints.forget(old, NodeId(3));
        assert_eq!(hints.get(old), Some(NodeId(2)));
        hints.set(new, NodeId(3));
        assert_eq!((hints.get(old), hints.get(new)), (Some(NodeId(2)), Some(NodeId(3))));
        hints.retain(|group| *group == new);
        assert_eq!((hints.get(old), hints.get(new)), (None, Some(NodeId(3))));
        hints.forget(new, NodeId(3));
        assert_eq!(hints.get(new), None);
    }

    #[test]
    fn nodes_are_retried_with_growing_backoff() {
        let (mut attempts, candidates, rng) =
            (DeliveryAttempts::default(), candidates(false, 2, 0, &[1, 2]), SeededRng::new(7));
        let mut pauses = Vec::new();
        for _ in 0..8 {
            assert_eq!(attempts.next(&candidates, &rng), RouteStep::Send(NodeId(2)));
            attempts.record_failure(NodeId(2), None, "away".into());
            let RouteStep::Pause(pause) = attempts.next(&candidates, &rng) else { panic!("retried without a pause") };
            pauses.push(pause.as_micros() as u64);
        }
        for (pause, max_pause) in pauses.iter().zip([20, 40, 80, 160, 250, 250, 250, 250].map(|ms| ms * 1000)) {
            assert!((max_pause / 2..=max_pause).contains(pause), "{pauses:?}");
        }
        assert_eq!((attempts.failures, attempts.last), (8, Some((NodeId(2), "away".into()))));
    }
}
