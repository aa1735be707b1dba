//! What silent nodes cost the cluster, and how many more may fail.
//!
//! *Invariants:* no I/O. Counts rest on the replicas that vote now, not on those that are planned. A failure is called
//! harmless only if every group has a leader and would keep its quorum.
//!
//! *Not here:* finding out which nodes answer (`monitor`, `http::status::cluster`).

use std::collections::{BTreeMap, BTreeSet};

use metrolith_catalog::meta::placement::copies;
use metrolith_catalog::meta::{META, NodeStatus, Placement, State};
use metrolith_env::problems::kinds::{self, CRITICAL, Kind};
use metrolith_env::problems::{Problem, list};
use metrolith_formats::proto::v1::HealthFinding;
use metrolith_model::NodeId;
use metrolith_model::cold::ColdSort;
use metrolith_raft::GroupId;

/// The cluster as one node reaches it.
pub(crate) struct Availability<'a> {
    pub me: NodeId,
    pub state: &'a State,
    pub answering: BTreeSet<NodeId>,
    /// The nodes that vote in each group. An unlisted group matches its placement.
    pub voters: BTreeMap<GroupId, BTreeSet<NodeId>>,
}

/// The voters of a group.
pub(crate) struct Quorum {
    group: GroupId,
    pub voters: BTreeSet<NodeId>,
    answering: Vec<NodeId>,
    /// How many more may fail; `None` if the quorum is lost.
    pub spare: Option<usize>,
}

impl Quorum {
    /// `voters` and `answering` are as in [`Availability`].
    pub(crate) fn of(
        (group, placement): (&GroupId, &Placement),
        voters: &BTreeMap<GroupId, BTreeSet<NodeId>>,
        answering: &BTreeSet<NodeId>,
    ) -> Self {
        let voters = voters.get(group).cloned().unwrap_or_else(|| placement.voting_nodes());
        let answering = Vec::from_iter(voters.intersection(answering).copied());
        Self { group: *group, spare: answering.len().checked_sub(voters.len() / 2 + 1), voters, answering }
    }
}

impl Availability<'_> {
    /// A node that has been replaced is not expected to answer.
    pub(super) fn unreachable(&self) -> impl Iterator<Item = NodeId> {
        let expected = self.state.nodes.values().filter(|node| !node.is_lost()).map(|node| node.id);
        expected.filter(|node| !self.answering.contains(node))
    }

    fn quorums(&self) -> impl Iterator<Item = Quorum> {
        let needed = self.state.groups.iter().filter(|(group, _)| !self.state.emptied.contains(group));
        needed.map(|group| Quorum::of(group, &self.voters, &self.answering))
    }

    fn names(&self, nodes: impl IntoIterator<Item = NodeId>) -> String {
        list(nodes.into_iter().map(|node| self.state.name_of(node)))
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let me = self.state.name_of(self.me);
        let unreachable = self.unreachable().map(|node| self.state.name_of(node));
        let mut found = Vec::from_iter(
            unreachable
                .map(|name| Problem::new(&kinds::NODE_UNREACHABLE, format!("{name} does not answer {me}.")).on(&name)),
        );
        // A single node is a deployment of its own, not a cluster that lacks two nodes.
        let wanted = if self.state.has_single_stateful_node() { 1 } else { copies::desired(self.state.replication) };
        let (mut lost, mut short) = (Vec::new(), Vec::new());
        for Quorum { group, answering, spare, .. } in self.quorums() {
            if spare.is_none() {
                lost.push(group);
            } else if answering.len() < wanted && group.shard().is_some() {
                short.push(group);
            }
        }
        let names = |groups: &[GroupId]| list(groups.iter().map(|group| group.name()));
        if !lost.is_empty() {
            let effect = match (lost.iter().any(|group| group.shard().is_some()), lost.contains(&META)) {
                (true, _) => "Writes and queries fail",
                (false, true) => "Flushes and moves have stopped",
                (false, false) => "Rules have stopped",
            };
            let summary = format!("{effect}: {me} reaches no majority of {}.", names(&lost));
            found.push(Problem::new(&kinds::MAJORITY_LOST, summary));
        }
        if !short.is_empty() {
            let summary = format!("Fewer than {wanted} replicas answer for {}.", names(&short));
            found.push(Problem::new(&kinds::REPLICAS_MISSING, summary));
        }
        found
    }

    /// Brings `findings` up to date. They begin and end some rounds late, so that a restart raises no alert. A node
    /// that answers here may still be cut off from meta's leader, so its finding stays unless it `reaches_leader`.
    pub(crate) fn refresh(
        &self,
        mut findings: Vec<HealthFinding>,
        reaches_leader: impl Fn(NodeId) -> bool,
    ) -> Vec<HealthFinding> {
        if !self.state.has_node(self.me) {
            return vec![HealthFinding {
                severity: CRITICAL.into(),
                summary: "This node was removed from its cluster.".into(),
                action: "Stop it, and send requests to another node.".into(),
                ..HealthFinding::default()
            }];
        }
        let is_cut_off =
            |name: &str| self.answering.iter().any(|node| self.state.name_of(*node) == name && !reaches_leader(*node));
        let problems = self.problems();
        let has_quorum = problems.iter().all(|problem| *problem.kind != kinds::MAJORITY_LOST);
        findings.retain(|old| match old.kind.as_str() {
            kind if kind == kinds::NODE_UNREACHABLE.name => is_cut_off(&old.node),
            kind if kind == kinds::LEADER_MISSING.name => has_quorum,
            kind => ![kinds::MAJORITY_LOST.name, kinds::REPLICAS_MISSING.name].contains(&kind),
        });
        findings.extend(problems.into_iter().map(|problem| self.finding_of(problem)));
        findings.cold_sort_by_key(Kind::rank);
        findings
    }

    fn finding_of(&self, problem: Problem) -> HealthFinding {
        let mut finding = problem.kind.finding(&problem.node, problem.text);
        if *problem.kind == kinds::REPLICAS_MISSING && self.unreachable().next().is_none() {
            let drained = self.state.nodes.values().find(|node| node.status == NodeStatus::Draining && !node.is_lost());
            finding.action = match drained {
                Some(node) => format!("Stop no further node. Activate {}, or add a node.", node.name),
                None => {
                    "Stop no node. Add nodes until there are as many as `replication`, and wait for the moves.".into()
                }
            };
        }
        finding
    }

    /// Says how many nodes may fail; `None` if too many have. `findings` come from [`Self::refresh`].
    pub(crate) fn tolerance(&self, findings: &[HealthFinding], leaders: &BTreeMap<GroupId, NodeId>) -> Option<String> {
        let quorums = Vec::from_iter(self.quorums());
        let spare = quorums.iter().map(|quorum| quorum.spare).min()?.filter(|_| self.state.has_node(self.me))?;
        if self.state.nodes.len() == 1 {
            return Some("Writes, queries and rules stop when this node stops".into());
        }
        let with_finding = |test: fn(&HealthFinding) -> bool| {
            let has_one = move |name: String| findings.iter().any(|finding| finding.node == name && test(finding));
            self.answering.iter().copied().filter(move |node| has_one(self.state.name_of(*node)))
        };
        let tight = quorums.iter().filter(|quorum| quorum.spare == Some(0));
        let mut needed = BTreeSet::from_iter(tight.flat_map(|quorum| quorum.answering.iter().copied()));
        needed.extend(with_finding(|finding| finding.kind == kinds::WORK_UNSHARED.name));
        // A node that answers may be unable to stand in for another, as with a full disk.
        let mut unfit =
            with_finding(|finding| finding.severity == CRITICAL || finding.kind == kinds::NODE_UNREACHABLE.name);
        let is_led = |quorum: &Quorum| leaders.get(&quorum.group).is_some_and(|node| self.answering.contains(node));
        let further = if self.answering.len() < self.state.nodes.len() { "further " } else { "" };
        Some(match spare {
            _ if needed == self.answering => format!("No {further}node may fail"),
            _ if !needed.is_empty() => format!("{} must not fail now", self.names(needed)),
            _ if unfit.next().is_some() || !quorums.iter().all(is_led) => "Wait before you stop a node".into(),
            1 => format!("Any one {further}node may fail now"),
            _ => format!("Any {spare} {further}nodes may fail now"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_catalog::meta::{Node, shard_group};
    use metrolith_model::{Epoch, ShardId};
    use metrolith_raft::ReplicaId;

    const THREE: &[u64] = &[1, 2, 3];
    const FIVE: &[u64] = &[1, 2, 3, 4, 5];

    fn shard(number: usize) -> GroupId {
        shard_group(Epoch(1), ShardId(number as u32))
    }

    fn cluster(nodes: u64, placements: &[&[u64]]) -> State {
        let mut state = State { replication: 3, ..State::default() };
        for id in (1..=nodes).map(NodeId) {
            state.nodes.insert(id, Node { id, name: format!("n{}", id.0), ..Node::default() });
        }
        for (number, nodes) in placements.iter().enumerate() {
            let replicas = nodes.iter().map(|n| (ReplicaId(*n), NodeId(*n))).collect();
            state.groups.insert(shard(number), Placement { replicas, ..Placement::default() });
        }
        state
    }

    fn seen<'a>(state: &'a State, silent: &[u64]) -> Availability<'a> {
        let answering = state.nodes.keys().copied().filter(|node| !silent.contains(&node.0)).collect();
        Availability { me: NodeId(1), state, answering, voters: BTreeMap::new() }
    }

    /// With n1 as the leader of all groups.
    fn tolerance(seen: &Availability<'_>, findings: &[HealthFinding]) -> String {
        let leaders = seen.state.groups.keys().map(|group| (*group, NodeId(1))).collect();
        seen.tolerance(findings, &leaders).unwrap_or_default()
    }

    fn kinds_of(findings: &[HealthFinding]) -> Vec<&str> {
        findings.iter().map(|finding| finding.kind.as_str()).collect()
    }

    #[test]
    fn the_weakest_group_decides_how_many_nodes_may_fail() {
        let check = |nodes, placements: &[&[u64]], silent: &[u64], expected: &str| {
            assert_eq!(tolerance(&seen(&cluster(nodes, placements), silent), &[]), expected);
        };
        check(5, &[FIVE, FIVE], &[], "Any 2 nodes may fail now");
        check(5, &[FIVE, FIVE], &[5], "Any one further node may fail now");
        check(5, &[FIVE, THREE], &[], "Any one node may fail now");
        check(5, &[FIVE, THREE, &[1, 4, 5]], &[5], "n1, n4 must not fail now");
        check(2, &[&[1], &[2]], &[], "No node may fail");
        check(3, &[THREE], &[3], "No further node may fail");
        check(5, &[&[3, 4, 5], THREE], &[4, 5], "");
    }

    #[test]
    fn a_replica_that_is_only_planned_does_not_count() {
        let state = cluster(3, &[THREE, THREE]);
        let growing = Availability { voters: [(shard(1), [NodeId(1)].into())].into(), ..seen(&state, &[]) };
        assert_eq!(tolerance(&growing, &[]), "n1 must not fail now");
    }

    #[test]
    fn nothing_is_promised_without_a_leader_or_with_a_node_that_cannot_stand_in() {
        let state = cluster(3, &[THREE]);
        let with = |kind: &Kind| tolerance(&seen(&state, &[]), &[kind.finding("n2", String::new())]);
        assert_eq!(with(&kinds::WORK_UNSHARED), "n2 must not fail now");
        assert_eq!([with(&kinds::DISK_FULL), with(&kinds::NODE_UNREACHABLE)], ["Wait before you stop a node"; 2]);
        assert_eq!(with(&kinds::DISK_LOW), "Any one node may fail now");
        assert_eq!(seen(&state, &[]).tolerance(&[], &BTreeMap::new()).unwrap(), "Wait before you stop a node");
    }

    #[test]
    fn an_outage_and_its_end_show_before_the_next_round() {
        let state = cluster(3, &[THREE]);
        let outage = seen(&state, &[2, 3]).refresh(vec![kinds::DISK_LOW.finding("n1", String::new())], |_| false);
        assert_eq!(kinds_of(&outage), ["majority_lost", "node_unreachable", "node_unreachable", "disk_low"]);
        assert_eq!(kinds_of(&seen(&state, &[]).refresh(outage.clone(), |_| true)), ["disk_low"]);
        let partial = seen(&state, &[]).refresh(outage, |node| node != NodeId(3));
        assert_eq!((kinds_of(&partial), partial[0].node.as_str()), (vec!["node_unreachable", "disk_low"], "n3"));
    }

    #[test]
    fn a_drained_node_is_to_be_activated_and_a_removed_one_says_so() {
        let mut state = cluster(3, &[&[1]]);
        state.nodes.get_mut(&NodeId(3)).unwrap().status = NodeStatus::Draining;
        let found = seen(&state, &[]).refresh(Vec::new(), |_| true);
        assert_eq!(found[0].action, "Stop no further node. Activate n3, or add a node.");
        let removed = Availability { me: NodeId(4), ..seen(&state, &[]) };
        assert_eq!(removed.refresh(found, |_| true)[0].summary, "This node was removed from its cluster.");
        assert_eq!(tolerance(&removed, &[]), "");
    }
}
