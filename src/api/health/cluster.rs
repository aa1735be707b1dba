//! The problems that only the reports of all nodes together show.
//!
//! *Invariants:* no I/O. The work is linear in the groups and the reports. A group whose leader has not reported is
//! assumed to match its placement.
//!
//! *Not here:* collecting the reports (`monitor`), a node's checks of itself (`local`), quorums (`availability`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Availability;
use super::settings::WORK;
use metrolith_catalog::meta::{State, protocol};
use metrolith_config::Role;
use metrolith_env::problems::kinds;
use metrolith_env::problems::{Problem, TICK, list};
use metrolith_formats::proto::v1::{HealthFinding, HealthReport};
use metrolith_model::NodeId;
use metrolith_model::cold::{CollectTree, Tree};
use metrolith_raft::GroupId;

/// A node that has just returned still counts as slow for a while.
const NETWORK_HOLD: Duration = Duration::from_secs(20);
/// Nodes may word one finding differently, as when each lacks the leader of another shard.
const MAX_SUMMARIES: usize = 3;
/// In a large job, some targets are always starting or stopping.
const MAX_DOWN_PERCENT: u64 = 10;

/// What one node has learnt in a round.
pub(super) struct Survey<'a> {
    pub me: NodeId,
    pub state: &'a State,
    /// Of the nodes that answer. The report of a starting node is empty.
    pub reports: &'a BTreeMap<NodeId, HealthReport>,
    /// The verdict of the last round, whichever node reached it.
    pub earlier: &'a [HealthFinding],
}

impl Survey<'_> {
    pub(super) fn problems(&self) -> Vec<Problem> {
        let compared = [self.network(), self.zones(), self.roles(), self.releases(), self.settings(), self.targets()];
        let mut all = self.availability().problems();
        all.extend(compared.into_iter().flatten());
        all.extend(self.unshared_work().into_iter().chain(self.stopped_work()));
        all.extend(self.reported().iter().filter_map(Problem::of_finding));
        // One outage should page once.
        if all.iter().any(|problem| problem.kind.name == kinds::MAJORITY_LOST.name) {
            all.retain(|problem| problem.kind.name != kinds::LEADER_MISSING.name);
        }
        all
    }

    pub(super) fn availability(&self) -> Availability<'_> {
        let moving = self.reports.values().flat_map(|report| &report.moving_groups);
        let voters =
            moving.map(|led| (GroupId(led.group), led.voting_nodes.iter().copied().map(NodeId).collect_tree()));
        let answering = self.reports.keys().copied().collect_tree();
        Availability { me: self.me, state: self.state, answering, voters: voters.collect_tree() }
    }

    fn answers(&self, node: NodeId) -> bool {
        self.reports.contains_key(&node)
    }

    fn names(&self, nodes: &[NodeId]) -> String {
        list(nodes.iter().map(|node| self.state.name_of(*node)))
    }

    /// The nodes' own findings. Those about the cluster are merged by kind.
    pub(super) fn reported(&self) -> Vec<HealthFinding> {
        type Reporters<'r> = BTreeMap<&'r str, Vec<NodeId>>;
        let mut merged: BTreeMap<(&str, &str), (&HealthFinding, Reporters<'_>)> = BTreeMap::new();
        for (node, report) in self.reports {
            for found in report.findings.iter().filter(|found| found.kind != kinds::WORK_STOPPED.name) {
                let (_, reporters) = merged.entry((&found.kind, &found.node)).or_insert((found, Reporters::new()));
                reporters.entry(&found.summary).or_default().push(*node);
            }
        }
        let merge = |(first, reporters): (&HealthFinding, Reporters<'_>)| {
            let mut finding = first.clone();
            if finding.node.is_empty() && self.state.nodes.len() > 1 {
                let shown = reporters.iter().take(MAX_SUMMARIES);
                let mut parts =
                    Vec::from_iter(shown.map(|(text, by)| format!("{text} Reported by {}.", self.names(by))));
                let others = Vec::from_iter(reporters.values().skip(MAX_SUMMARIES).flatten().copied());
                parts.extend((!others.is_empty()).then(|| format!("Also found by {}.", self.names(&others))));
                finding.summary = parts.join(" ");
            }
            finding
        };
        merged.into_values().map(merge).collect()
    }

    fn network(&self) -> Option<Problem> {
        let mut links = BTreeSet::new();
        for (node, report) in self.reports {
            let peers = report.slow_peers.iter().copied().map(NodeId).filter(|peer| self.answers(*peer));
            links.extend(peers.map(|peer| (peer.min(*node), peer.max(*node))));
        }
        let names = links.iter().map(|(a, b)| format!("{} to {}", self.state.name_of(*a), self.state.name_of(*b)));
        let summary = format!("Requests between nodes are slow or lost: {}.", list(names));
        (!links.is_empty()).then(|| Problem::new(&kinds::NETWORK_DEGRADED, summary).after(NETWORK_HOLD))
    }

    /// Nodes that are all in one zone promise nothing about its loss.
    fn zones(&self) -> Option<Problem> {
        let zones = BTreeSet::of(self.state.stateful_nodes().map(|node| &node.zone));
        let holds_majority = |zone: &&&String| {
            self.state.groups.values().filter(|group| group.replicas.len() > 1).any(|group| {
                let nodes = group.replicas.values().filter_map(|node| self.state.nodes.get(node));
                nodes.filter(|node| node.zone == ***zone).count() * 2 > group.replicas.len()
            })
        };
        let critical = Vec::from_iter(zones.iter().filter(holds_majority));
        let summary =
            format!("Losing one zone would stop the cluster, because it holds a majority: {}.", list(&critical));
        (zones.len() > 1 && !critical.is_empty()).then(|| Problem::new(&kinds::ZONE_HOLDS_MAJORITY, summary))
    }

    fn roles(&self) -> Option<Problem> {
        let is_played = |role| self.state.nodes.values().any(|node| node.plays(role) && self.answers(node.id));
        let effects = [(Role::Compact, "nothing is compacted or expires"), (Role::Rule, "no rule file is loaded")];
        let missing = effects.into_iter().filter(|(role, _)| !is_played(*role));
        let sentences: Vec<String> = missing
            .map(|(role, effect)| format!("No running node has the role {}, so {effect}.", role.name()))
            .collect();
        (!sentences.is_empty()).then(|| Problem::new(&kinds::ROLE_MISSING, sentences.join(" ")))
    }

    fn releases(&self) -> Option<Problem> {
        let mut releases: BTreeMap<(u32, &str), Vec<NodeId>> = BTreeMap::new();
        for node in self.state.nodes.values().filter(|node| !node.is_lost()) {
            let release = (protocol::level_of(&node.version), protocol::release_of(&node.version));
            releases.entry(release).or_default().push(node.id);
        }
        let names =
            releases.iter().map(|((level, name), nodes)| format!("{name} at level {level} ({})", self.names(nodes)));
        (releases.len() > 1).then(|| {
            Problem::new(&kinds::RELEASES_DIFFER, format!("The nodes run different releases: {}.", list(names)))
        })
    }

    /// A node that lacks a setting, because of its roles or its release, does not differ in it.
    fn settings(&self) -> Option<Problem> {
        let mut settings: BTreeMap<&str, BTreeMap<u64, Vec<NodeId>>> = BTreeMap::new();
        for (node, report) in self.reports {
            for (key, hash) in &report.settings {
                settings.entry(key).or_default().entry(*hash).or_default().push(*node);
            }
        }
        settings.retain(|_, values| values.len() > 1);
        let differences = settings.iter().filter_map(|(key, values)| {
            Some(format!("{key} (on {})", self.names(values.values().min_by_key(|nodes| nodes.len())?)))
        });
        let summary = format!("Settings differ between nodes: {}.", list(differences));
        (!settings.is_empty()).then(|| Problem::new(&kinds::SETTINGS_DIFFER, summary))
    }

    /// What only one of several rulers has. While a node is silent, that cannot be told.
    fn unshared_work(&self) -> Vec<Problem> {
        let mut holders: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
        for (node, report) in self.reports {
            for work in report.settings.keys().filter_map(|key| key.strip_prefix(WORK)) {
                holders.entry(work).or_default().push(*node);
            }
        }
        let rulers = self.state.nodes.values().filter(|node| node.plays(Role::Rule) && !node.is_lost()).count();
        if rulers < 2 || holders.get("").is_none_or(|comparable| comparable.len() < rulers) {
            return Vec::new();
        }
        let mut by_node: BTreeMap<NodeId, Vec<&str>> = BTreeMap::new();
        for (work, nodes) in holders.into_iter().filter(|(_, nodes)| nodes.len() == 1) {
            by_node.entry(nodes[0]).or_default().push(work);
        }
        let problem = |(node, work): (NodeId, Vec<&str>)| {
            let name = self.state.name_of(node);
            let summary = format!("Only {name} has {}, which no other node can take over.", list(work));
            Problem::new(&kinds::WORK_UNSHARED, summary).on(&name)
        };
        by_node.into_iter().map(problem).collect()
    }

    /// A silent node cannot say what it has. The verdict remembers that, and so do the reports, for a judge that is new.
    fn stopped_work(&self) -> Vec<Problem> {
        let remembered = || self.earlier.iter().chain(self.reports.values().flat_map(|report| &report.findings));
        let problem = |node: NodeId| {
            let name = self.state.name_of(node);
            let summary_of = |kind: &kinds::Kind| {
                remembered().find(|old| old.kind == kind.name && old.node == name).map(|old| old.summary.clone())
            };
            let first =
                || Some(format!("{name} is silent, so its work has stopped. {}", summary_of(&kinds::WORK_UNSHARED)?));
            let summary = summary_of(&kinds::WORK_STOPPED).or_else(first)?;
            Some(Problem::new(&kinds::WORK_STOPPED, summary).on(&name).after(TICK))
        };
        self.availability().unreachable().filter_map(problem).collect()
    }

    fn targets(&self) -> Option<Problem> {
        let mut jobs: BTreeMap<(&str, &str), (u64, u64)> = BTreeMap::new();
        for job in self.reports.values().flat_map(|report| &report.jobs) {
            let (down, targets) = jobs.entry((&job.tenant, &job.name)).or_default();
            (*down, *targets) = (*down + u64::from(job.down), *targets + u64::from(job.targets));
        }
        jobs.retain(|_, (down, targets)| *down * 100 > *targets * MAX_DOWN_PERCENT);
        let names =
            jobs.iter().map(|((tenant, job), (down, all))| format!("{down} of {all} in job {job} (tenant {tenant})"));
        (!jobs.is_empty()).then(|| Problem::new(&kinds::TARGETS_DOWN, format!("Targets are down: {}.", list(names))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_catalog::meta::{Node, Placement, shard_group};
    use metrolith_formats::proto::v1::{JobHealth, LedGroup};
    use metrolith_model::{Epoch, ShardId};
    use metrolith_raft::ReplicaId;

    /// Each shard has a replica on every node.
    fn cluster(nodes: u64, shards: u32) -> State {
        let mut state = State { replication: 3, ..State::default() };
        for id in (1..=nodes).map(NodeId) {
            state
                .nodes
                .insert(id, Node { id, name: format!("n{}", id.0), version: "1+level.11".into(), ..Node::default() });
        }
        for shard in 0..shards {
            let replicas = (1..=nodes).map(|n| (ReplicaId(n), NodeId(n))).collect();
            state.groups.insert(shard_group(Epoch(1), ShardId(shard)), Placement { replicas, ..Placement::default() });
        }
        state
    }

    /// The summaries if the first `answering` nodes answer, with reports that `fill` has filled.
    fn judge(state: &State, answering: u64, fill: impl Fn(u64, &mut HealthReport)) -> Vec<String> {
        let mut reports: BTreeMap<_, _> = (1..=answering).map(|n| (NodeId(n), HealthReport::default())).collect();
        reports.iter_mut().for_each(|(node, report)| fill(node.0, report));
        let problems = Survey { me: NodeId(1), state, reports: &reports, earlier: &[] }.problems();
        problems.into_iter().map(|problem| problem.text).collect()
    }

    #[test]
    fn silent_nodes_cost_replicas_and_then_the_majority() {
        assert_eq!([judge(&cluster(1, 2), 1, |_, _| ()), judge(&cluster(3, 2), 3, |_, _| ())].concat(), [""; 0]);
        let short = "Fewer than 3 replicas answer for shard 0, shard 1, shard 2, shard 3, shard 4 and 995 more.";
        assert_eq!(
            judge(&cluster(3, 1000), 2, |_, report| report.slow_peers = vec![3]),
            ["n3 does not answer n1.", short]
        );
        assert_eq!(
            judge(&cluster(3, 1), 1, |_, _| ())[2..],
            ["Writes and queries fail: n1 reaches no majority of shard 0."]
        );
    }

    #[test]
    fn one_of_two_zones_holds_a_majority() {
        let mut state = cluster(3, 1);
        state.nodes.values_mut().for_each(|node| node.zone = format!("z{}", node.id.0 % 2));
        assert_eq!(
            judge(&state, 3, |_, _| ()),
            ["Losing one zone would stop the cluster, because it holds a majority: z1."]
        );
        state.nodes.values_mut().for_each(|node| node.zone = node.name.clone());
        assert_eq!(judge(&state, 3, |_, _| ()), [""; 0]);
    }

    #[test]
    fn a_planned_replica_does_not_count() {
        let moving = LedGroup { group: shard_group(Epoch(1), ShardId(1)).0, voting_nodes: vec![1] };
        let found = judge(&cluster(3, 2), 3, |_, report| report.moving_groups = vec![moving.clone()]);
        assert_eq!(found, ["Fewer than 3 replicas answer for shard 1."]);
    }

    #[test]
    fn reports_are_compared_and_merged() {
        let found = judge(&cluster(3, 1), 3, |node, report| {
            let job = |name: &str, targets| JobHealth {
                tenant: "t".into(),
                name: name.into(),
                targets,
                down: u32::from(node == 2),
            };
            report.jobs = vec![job("large", 5), job("small", 1)];
            report.settings =
                [("a".into(), u64::from(node == 3)), ("b".into(), 7), (format!("only{node}"), node)].into();
            if node > 1 {
                report.slow_peers = vec![5 - node];
                report.findings = vec![kinds::BUCKET_UNAVAILABLE.finding("", "Gone.".into())];
            }
        });
        let expected = [
            "Requests between nodes are slow or lost: n2 to n3.",
            "Settings differ between nodes: a (on n3).",
            "Targets are down: 1 of 3 in job small (tenant t).",
            "Gone. Reported by n2, n3.",
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn work_that_one_node_has_alone_is_named_unless_others_cannot_say_what_they_have() {
        let found = |answering, upgraded| {
            let mut all = judge(&cluster(3, 1), answering, |node, report| {
                let keys = [("", upgraded), ("a", 1), ("b", 2)].into_iter().filter(|(_, last)| node <= *last);
                report.settings = keys.map(|(work, _)| (format!("{WORK}{work}"), 0)).collect();
            });
            all.retain(|text| text.starts_with("Only"));
            all
        };
        assert_eq!(found(3, 3), ["Only n1 has a, which no other node can take over."]);
        assert_eq!([found(2, 3), found(3, 2)].concat(), [""; 0]);
    }

    #[test]
    fn unshared_work_is_reported_as_stopped_until_its_node_answers() {
        let state = cluster(3, 1);
        let stopped = |silent: u64, kind: &kinds::Kind| {
            let reports = (1..=3).filter(|n| *n != silent).map(|n| (NodeId(n), HealthReport::default())).collect();
            let earlier = [kind.finding("n3", String::new())];
            let problems = Survey { me: NodeId(1), state: &state, reports: &reports, earlier: &earlier }.problems();
            problems.iter().any(|problem| *problem.kind == kinds::WORK_STOPPED && problem.node == "n3")
        };
        assert!(stopped(3, &kinds::WORK_UNSHARED) && stopped(3, &kinds::WORK_STOPPED));
        assert!(
            !stopped(2, &kinds::WORK_UNSHARED) && !stopped(0, &kinds::WORK_STOPPED) && !stopped(3, &kinds::DISK_LOW)
        );
    }

    #[test]
    fn a_judge_that_has_restarted_learns_of_stopped_work_from_the_others() {
        let stopped = |answering| {
            let all = judge(&cluster(3, 1), answering, |node, report| {
                report.findings.extend((node == 2).then(|| kinds::WORK_STOPPED.finding("n3", "Stopped.".into())));
            });
            all.iter().filter(|text| *text == "Stopped.").count()
        };
        assert_eq!([2, 3].map(stopped), [1, 0]);
    }

    #[test]
    fn a_node_is_named_only_beside_what_it_reported() {
        let found = judge(&cluster(3, 1), 3, |node, report| {
            report.findings = vec![kinds::LEADER_MISSING.finding("", format!("Shard {}.", node % 2))];
        });
        assert_eq!(found, ["Shard 0. Reported by n2. Shard 1. Reported by n1, n3."]);
    }

    #[test]
    fn missing_roles_and_mixed_releases_are_named() {
        let mut state = cluster(3, 1);
        state.nodes.values_mut().for_each(|node| node.version = format!("{}+level.11.roles.ingest", node.id.0.min(2)));
        let found = judge(&state, 3, |_, _| ());
        assert!(found[0].contains("the role compact") && found[0].contains("the role rule"), "{found:?}");
        assert_eq!(found[1..], ["The nodes run different releases: 1 at level 11 (n1), 2 at level 11 (n2, n3)."]);
    }
}
