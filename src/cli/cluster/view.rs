//! The response of `/api/v1/cluster`.
//!
//! *Invariants:* no I/O. A group whose membership is unknown is assumed to match its placement.
//!
//! *Not here:* requests (`cli::cluster`), printing the status as text tables (`table`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use serde::Deserialize;

use crate::cli::columns;
use metrolith_catalog::meta::placement::copies::{self, ShardRanges};
use metrolith_catalog::meta::protocol;
use metrolith_catalog::meta::state::SHARDS_MAX;
use metrolith_config::{Role, RoleSet};
use metrolith_env::CLOCK_TOLERANCE_MS;
use metrolith_model::cold::CollectTree;
use metrolith_model::{Epoch, ShardId};

/// With fewer shards per node, the loads of the nodes differ too much.
const MIN_SHARDS_PER_NODE: usize = 2;
/// A suggested number of shards is a multiple of this, so that each shard lies in one stripe of a block.
const SHARD_MULTIPLE: usize = 12;

/// The cluster status as reported by one node.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct ClusterStatus {
    pub cluster: Option<String>,
    pub drill: bool,
    pub epoch: u64,
    pub shards: u32,
    pub replication: u32,
    pub protocol_level: u32,
    /// Whether no replica moves are running or planned.
    pub settled: Option<bool>,
    /// Shards that serve neither writes nor reads, with the reason.
    unavailable: Option<String>,
    pub findings: Option<Vec<ReportedFinding>>,
    pub epochs: Vec<serde::de::IgnoredAny>,
    pub nodes: Vec<ReportedNode>,
    pub groups: Vec<ReportedGroup>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct ReportedNode {
    pub id: u64,
    pub name: String,
    pub zone: String,
    pub grpc: String,
    pub http: String,
    pub status: String,
    roles: Option<Vec<String>>,
    /// Whether the node is reachable.
    pub answers: Option<bool>,
    version: String,
    pub protocol_level: u32,
    pub votes_in_meta: bool,
    pub replicas: usize,
    clock_offset_seconds: Option<f64>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ReportedFinding {
    kind: String,
    severity: String,
    summary: String,
    action: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ReportedGroup {
    /// The group id, in decimal.
    pub group: String,
    pub epoch: Option<u64>,
    pub shard: Option<u32>,
    /// The placement: the replicas that meta assigns to the group.
    pub replicas: Vec<ReportedReplica>,
    /// The group's current Raft membership, if known.
    pub members: Option<Vec<ReportedReplica>>,
    pub leader: Option<u64>,
    /// The node that should lead the group.
    pub preferred: Option<u64>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ReportedReplica {
    pub node: u64,
}

impl ReportedNode {
    pub(super) fn is_unreachable(&self) -> bool {
        self.answers == Some(false)
    }

    pub(super) fn roles(&self) -> RoleSet {
        self.roles.as_ref().map_or(RoleSet::ALL, |names| RoleSet::of_names(names.iter().map(String::as_str)))
    }

    fn accepts_replicas(&self) -> bool {
        self.status == "active" && self.roles().has(Role::Ingest) && !self.is_unreachable()
    }

    pub(super) fn release(&self) -> &str {
        protocol::release_of(&self.version)
    }
}

impl ClusterStatus {
    /// Formats the findings, and then what this status shows by itself: a finding takes some seconds to appear.
    pub(super) fn format_problems(&self) -> String {
        let (findings, mut out) = (self.findings.as_deref().unwrap_or_default(), String::new());
        for ReportedFinding { kind, severity, summary, action } in findings {
            let headline = format!("{} {kind}: {summary}", severity.to_uppercase());
            let _ = writeln!(out, "{}\n  {}\n", columns::printable(&headline), columns::printable(action));
        }
        out.push_str(&self.format_shortages());
        for (kind, lines) in
            [("clock_wrong", self.format_clock_warnings()), ("role_missing", self.format_missing_roles())]
        {
            if findings.iter().all(|finding| finding.kind != kind) {
                out.push_str(&lines);
            }
        }
        out
    }

    /// Formats a warning line for each kind of work that no reachable node does.
    fn format_missing_roles(&self) -> String {
        let mut out = String::new();
        for (role, effect) in
            [(Role::Compact, "nothing is compacted or expires"), (Role::Rule, "no rule file is loaded")]
        {
            if !self.nodes.iter().any(|node| node.roles().has(role) && !node.is_unreachable()) {
                let _ = writeln!(out, "no running node has the role {}, so {effect}: add it to roles", role.name());
            }
        }
        out
    }

    /// Formats a warning line if there are too few shards to load the nodes evenly.
    pub(super) fn format_shard_advice(&self) -> String {
        let (shards, nodes) = (self.shards as usize, self.eligible_nodes().count());
        let suggested = (nodes * (MIN_SHARDS_PER_NODE + 1)).next_multiple_of(SHARD_MULTIPLE).min(SHARDS_MAX as usize);
        let has_all_on_each_node = nodes <= copies::desired(self.replication);
        if has_all_on_each_node || shards >= suggested.min(nodes * MIN_SHARDS_PER_NODE) {
            return String::new();
        }
        format!("too few shards ({shards}) to load {nodes} nodes evenly: run `metrolith cluster reshard {suggested}`\n")
    }

    /// Formats a warning line for each node whose clock is outside the tolerance.
    fn format_clock_warnings(&self) -> String {
        let mut out = String::new();
        for node in &self.nodes {
            let offset = node.clock_offset_seconds.unwrap_or_default();
            if offset.abs() * 1000.0 > CLOCK_TOLERANCE_MS as f64 {
                let direction = if offset > 0.0 { "ahead of" } else { "behind" };
                let name = columns::printable(&node.name);
                let _ = writeln!(
                    out,
                    "the clock of {name} is {:.0} s {direction} those of the other nodes: set it",
                    offset.abs()
                );
            }
        }
        out
    }
}

impl ReportedGroup {
    fn id(&self) -> Option<(Epoch, ShardId)> {
        Some((Epoch(self.epoch?), ShardId(self.shard?)))
    }

    fn placement_nodes(&self) -> BTreeSet<u64> {
        self.replicas.iter().map(|replica| replica.node).collect_tree()
    }

    /// The nodes of the group's current members; those of its placement if the membership is unknown.
    pub(super) fn member_nodes(&self) -> BTreeSet<u64> {
        let members = self.members.as_ref().map(|members| members.iter().map(|member| member.node).collect_tree());
        members.unwrap_or_else(|| self.placement_nodes())
    }

    pub(super) fn is_moving(&self) -> bool {
        self.member_nodes() != self.placement_nodes()
    }
}

impl ClusterStatus {
    pub(super) fn node(&self, id_or_name: &str) -> Option<&ReportedNode> {
        let named = self.nodes.iter().find(|node| node.name == id_or_name);
        named.or_else(|| self.nodes.iter().find(|node| node.id.to_string() == id_or_name))
    }

    /// The groups that are shards: not meta or the alerting group.
    pub(super) fn shard_groups(&self) -> impl Iterator<Item = &ReportedGroup> {
        self.groups.iter().filter(|group| group.shard.is_some())
    }

    pub(super) fn eligible_nodes(&self) -> impl Iterator<Item = &ReportedNode> {
        self.nodes.iter().filter(|node| node.accepts_replicas())
    }

    /// Describes shards that are unavailable or have too few replicas on reachable nodes; empty if all are healthy.
    pub(super) fn format_shortages(&self) -> String {
        let desired_copies = copies::desired(self.replication);
        let unreachable: BTreeMap<u64, &str> = self
            .nodes
            .iter()
            .filter(|node| node.is_unreachable())
            .map(|node| (node.id, node.name.as_str()))
            .collect_tree();
        let (mut shards_by_copies, mut unreachable_holders) = (BTreeMap::<usize, BTreeSet<_>>::new(), BTreeSet::new());
        for (group, id) in self.shard_groups().filter_map(|group| Some((group, group.id()?))) {
            let members = group.member_nodes();
            let reachable = members.iter().filter(|node| !unreachable.contains_key(node)).count();
            if reachable < desired_copies {
                shards_by_copies.entry(reachable).or_default().insert(id);
                unreachable_holders.extend(members.iter().filter_map(|node| unreachable.get(node).copied()));
            }
        }
        let mut out = self.unavailable.iter().map(|reason| format!("Not available: {reason}\n\n")).collect::<String>();
        if shards_by_copies.is_empty() {
            return out;
        }
        out.push_str("Too few copies:\n");
        for (reachable, shards) in &shards_by_copies {
            let _ = writeln!(out, "  {reachable} of {desired_copies}: {}", ShardRanges(shards));
        }
        let (eligible_nodes, has_unreachable) = (self.eligible_nodes().count(), !unreachable_holders.is_empty());
        if has_unreachable {
            let unreachable_holders = unreachable_holders.into_iter().collect::<Vec<_>>().join(", ");
            let _ = writeln!(out, "  These nodes hold copies but are unreachable: {unreachable_holders}");
        }
        match desired_copies.saturating_sub(eligible_nodes) {
            _ if has_unreachable && self.unavailable.is_some() => {
                out.push_str("  Start them: a shard without a quorum cannot be copied to other nodes\n");
            }
            0 if has_unreachable => out.push_str("  Their copies move to other nodes once replace_after has passed\n"),
            0 => out.push_str("  Copies are being added on other nodes, a few shards at a time\n"),
            missing => {
                let alternative = if has_unreachable { ", or start the unreachable ones" } else { "" };
                let _ = writeln!(
                    out,
                    "  {desired_copies} copies need {desired_copies} nodes that ingest: add {missing} more{alternative}"
                );
            }
        }
        out.push('\n');
        out
    }

    /// Whether draining a node takes a zone away and leaves fewer than three.
    pub(super) fn lacks_zones_without(&self, name: &str) -> bool {
        let Some(leaving) = self.node(name) else { return false };
        let holders = || self.nodes.iter().filter(|node| node.status == "active" && node.roles().has(Role::Ingest));
        let before: BTreeSet<&str> = holders().map(|node| node.zone.as_str()).collect_tree();
        let after: BTreeSet<&str> =
            holders().filter(|node| node.id != leaving.id).map(|node| node.zone.as_str()).collect_tree();
        after.len() < before.len().min(3)
    }

    /// Formats the cluster's protocol level and the nodes that keep it from being higher.
    pub(super) fn format_protocol_level(&self) -> String {
        let cluster_level = self.protocol_level;
        let newest = self.nodes.iter().map(|node| node.protocol_level).max().unwrap_or(0);
        let downgraded = self.nodes.iter().filter(|node| node.protocol_level < cluster_level && !node.grpc.is_empty());
        let downgraded = downgraded.map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
        if !downgraded.is_empty() {
            return format!("protocol level {cluster_level}; upgrade these nodes, which lack it: {downgraded}\n");
        }
        if newest <= cluster_level {
            return format!("protocol level {cluster_level}\n");
        }
        let outdated = self.nodes.iter().filter(|node| node.protocol_level < newest).map(|node| node.name.as_str());
        let outdated = outdated.collect::<Vec<_>>().join(", ");
        format!("protocol level {cluster_level}; {newest} once these nodes run the newer release: {outdated}\n")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn view(data: Value) -> ClusterStatus {
        serde_json::from_value(data).unwrap()
    }

    /// Builds a cluster of three nodes and four shards. `unreachable` is the id of a node that is down, or 0.
    fn cluster(members: [Option<&[u64]>; 4], unreachable: u64) -> ClusterStatus {
        let replicas_on = |nodes: &[u64]| nodes.iter().map(|node| json!({"node": node})).collect::<Vec<_>>();
        let node =
            |id: u64| json!({"id": id, "name": format!("n{id}"), "status": "active", "answers": id != unreachable});
        let group = |(shard, members): (usize, &Option<&[u64]>)| json!({"epoch": 1, "shard": shard, "replicas": replicas_on(&[1, 2, 3]), "members": members.map(replicas_on)});
        view(json!({"replication": 3, "nodes": [node(1), node(2), node(3)],
            "groups": members.iter().enumerate().map(group).collect::<Vec<_>>()}))
    }

    #[test]
    fn nodes_that_hold_the_protocol_level_back_are_named() {
        let node = |name: &str, level: u32| json!({"name": name, "protocolLevel": level});
        let summary = |level: u32| {
            let nodes = [node("a", 15), node("b", level), node("c", level)];
            view(json!({"protocolLevel": level, "nodes": nodes})).format_protocol_level()
        };
        assert_eq!(summary(14), "protocol level 14; 15 once these nodes run the newer release: b, c\n");
        assert_eq!(summary(15), "protocol level 15\n");
    }

    #[test]
    fn shards_with_shortages_are_named_with_the_reason() {
        let all: Option<&[u64]> = Some(&[1, 2, 3]);
        assert_eq!(cluster([all; 4], 0).format_shortages(), "");
        assert_eq!(cluster([None; 4], 0).format_shortages(), "", "their membership is unknown");
        let message = cluster([all, Some(&[1]), Some(&[1]), Some(&[2, 3])], 0).format_shortages();
        let expected = "\
Too few copies:
  1 of 3: shards 1-2 of epoch 1
  2 of 3: shard 3 of epoch 1
  Copies are being added on other nodes, a few shards at a time

";
        assert_eq!(message, expected);
        let message = cluster([all; 4], 2).format_shortages();
        let expected = "\
Too few copies:
  2 of 3: shards 0-3 of epoch 1
  These nodes hold copies but are unreachable: n2
  3 copies need 3 nodes that ingest: add 1 more, or start the unreachable ones

";
        assert_eq!(message, expected);
        let mut with_spare = cluster([all; 4], 2);
        with_spare.nodes.extend(view(json!({"nodes": [{"id": 4, "status": "active", "answers": true}]})).nodes);
        let expected = "unreachable: n2\n  Their copies move to other nodes once replace_after has passed\n\n";
        assert!(with_spare.format_shortages().ends_with(expected), "{}", with_spare.format_shortages());
        let status = ClusterStatus { unavailable: Some("shard 0: no majority".into()), ..cluster([all; 4], 2) };
        assert!(status.format_shortages().contains("unreachable: n2\n  Start them"), "{}", status.format_shortages());
        let status = ClusterStatus { unavailable: Some("shard 0: no majority".into()), ..cluster([all; 4], 0) };
        assert_eq!(status.format_shortages(), "Not available: shard 0: no majority\n\n");
    }

    #[test]
    fn too_few_shards_and_missing_roles_are_named_with_the_remedy() {
        let status = |shards: u32, ingesters: usize| {
            let mut nodes = vec![json!({"status": "active", "roles": ["query", "compact"]}); 10];
            nodes.extend(vec![json!({"status": "active", "roles": ["ingest"]}); ingesters]);
            view(json!({"shards": shards, "replication": 3, "nodes": nodes}))
        };
        for (shards, nodes) in [(1, 3), (12, 6), (24, 7)] {
            assert_eq!(status(shards, nodes).format_shard_advice(), "");
        }
        let advice = "too few shards (12) to load 7 nodes evenly: run `metrolith cluster reshard 24`\n";
        assert_eq!(status(12, 7).format_shard_advice(), advice);
        let warning = "no running node has the role rule, so no rule file is loaded: add it to roles\n";
        assert_eq!(status(12, 3).format_missing_roles(), warning);
    }

    #[test]
    fn draining_the_last_node_of_a_third_zone_is_noticed() {
        let node = |id: u64, zone: &str| json!({"id": id, "name": format!("n{id}"), "zone": zone, "status": "active"});
        let status = view(json!({"nodes": [node(1, "a"), node(2, "a"), node(3, "b"), node(4, "c")]}));
        assert!(status.lacks_zones_without("n4"));
        assert!(!status.lacks_zones_without("n1"));
    }
}
