//! The part of the cluster status that only the nodes themselves know: resources, leaders and moving replicas.
//!
//! *Terms:* a *move* is a difference between the nodes of a group's voters and those of its placement.
//!
//! *Invariants:* a node that is slow or silent has no report, and causes no error.
//!
//! *Not here:* the content of a report (`api::report`), the rest of the status (`cluster`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};

use crate::http::app::App;
use crate::report::node_report;
use metrolith_catalog::meta::{self, Placement, shard_of_group};
use metrolith_formats::proto::v1::{NodeReport, SnapshotProgress};
use metrolith_model::NodeId;
use metrolith_model::cold::CollectTree;
use metrolith_raft::{GroupId, Members};

const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// The reports of the nodes that replied.
pub(super) struct ClusterReports {
    nodes: BTreeMap<NodeId, NodeReport>,
    /// The leader of each group, and the nodes of the group's voters according to it.
    led_groups: BTreeMap<GroupId, (NodeId, BTreeSet<NodeId>)>,
}

impl ClusterReports {
    pub(super) async fn fetch(app: &App, nodes: &BTreeSet<NodeId>) -> Self {
        let requests = nodes.iter().map(|node| async move {
            let limit = app.cluster.peers.timing().reply_deadline(*node, REPORT_TIMEOUT);
            Some((*node, tokio::time::timeout(limit, report_of(app, *node, limit)).await.ok()??))
        });
        let nodes: BTreeMap<NodeId, NodeReport> = join_all(requests).await.into_iter().flatten().collect_tree();
        let mut led_groups = BTreeMap::new();
        for (node, report) in &nodes {
            for led in &report.led_groups {
                led_groups
                    .insert(GroupId(led.group), (*node, led.voting_nodes.iter().copied().map(NodeId).collect_tree()));
            }
        }
        Self { nodes, led_groups }
    }

    /// The node that reports leading `group`.
    pub(super) fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.led_groups.get(&group).map(|(leader, _)| *leader)
    }

    pub(super) fn resources(&self, node: NodeId) -> Option<Value> {
        let report = self.nodes.get(&node)?;
        Some(json!({
            "uptimeSeconds": report.uptime_seconds,
            "cpuSeconds": report.cpu_seconds,
            "cores": report.cores,
            "load1": report.load1,
            "memoryBytes": report.memory_bytes,
            "memoryLimitBytes": report.memory_limit_bytes,
            "headBytes": report.head_bytes,
            "headLimitBytes": report.head_limit_bytes,
            "logBytes": report.log_bytes,
            "diskBytes": report.disk_bytes,
            "diskFreeBytes": report.disk_free_bytes,
            "fsyncSeconds": report.fsync_seconds,
            "roundTripSeconds": report.round_trip_seconds,
        }))
    }

    /// Whether `node` has lately answered a probe of `prober`.
    pub(super) fn has_answered(&self, node: NodeId, prober: NodeId) -> bool {
        node == prober || self.nodes.get(&prober).is_some_and(|report| report.round_trip_seconds.contains_key(&node.0))
    }

    /// The nodes that vote in each group, as far as known. `members` serves for groups whose leader has not reported.
    pub(super) fn voters(&self, members: &BTreeMap<GroupId, Members>) -> BTreeMap<GroupId, BTreeSet<NodeId>> {
        let mut voters: BTreeMap<GroupId, BTreeSet<NodeId>> =
            members.iter().map(|(group, known)| (*group, known.voters.values().copied().collect_tree())).collect_tree();
        voters.extend(self.led_groups.iter().map(|(group, (_, nodes))| (*group, nodes.clone())));
        // A replica that has only just started knows no voters.
        voters.retain(|_, nodes| !nodes.is_empty());
        voters
    }

    /// The moves under way.
    pub(super) fn moves(&self, state: &meta::State, voters: &BTreeMap<GroupId, BTreeSet<NodeId>>) -> Vec<Value> {
        let describe = |(group, placement): (&GroupId, &Placement)| {
            let (voters, placed) = (voters.get(group)?, placement.voting_nodes());
            (*voters != placed).then(|| self.describe_move(*group, voters, &placed))
        };
        state.groups.iter().filter_map(describe).collect()
    }

    fn describe_move(&self, group: GroupId, voters: &BTreeSet<NodeId>, placed: &BTreeSet<NodeId>) -> Value {
        let (from, to): (Vec<_>, Vec<_>) = (voters.difference(placed).collect(), placed.difference(voters).collect());
        let all_snapshots = self.nodes.values().flat_map(|report| &report.snapshots);
        let snapshots: Vec<&SnapshotProgress> = all_snapshots
            .filter(|snapshot| snapshot.group == group.0 && to.contains(&&NodeId(snapshot.node)))
            .collect();
        let sum = |bytes: fn(&SnapshotProgress) -> u64| snapshots.iter().copied().map(bytes).reduce(|a, b| a + b);
        let shard = shard_of_group(group);
        json!({
            "group": group.to_string(),
            "epoch": shard.map(|(epoch, _)| epoch.0),
            "shard": shard.map(|(_, shard)| shard.0),
            "from": from,
            "to": to,
            "bytesDone": sum(|snapshot| snapshot.sent_bytes),
            "bytesTotal": sum(|snapshot| snapshot.total_bytes),
            "secondsLeft": snapshots.iter().copied().filter_map(seconds_left).reduce(f64::max),
        })
    }
}

async fn report_of(app: &App, node: NodeId, limit: Duration) -> Option<NodeReport> {
    match app.cluster.peers.me().is_some_and(|me| me.node == node) {
        true => Some(node_report(&app.host, &app.ingest).await),
        false => app.cluster.peers.node_report(node, limit).await.ok(),
    }
}

/// Extrapolates the rate so far; `None` before the first byte.
fn seconds_left(snapshot: &SnapshotProgress) -> Option<f64> {
    let left_bytes = snapshot.total_bytes.saturating_sub(snapshot.sent_bytes);
    (snapshot.sent_bytes > 0).then(|| snapshot.elapsed_seconds * left_bytes as f64 / snapshot.sent_bytes as f64)
}
