//! Text output of `metrolith cluster status`.

use std::fmt::Write as _;

use super::view::{ClusterStatus, ReportedGroup};
use crate::cli::columns;
use metrolith_config::value::SettingValue;
use metrolith_raft::GroupId;

/// Formats the problems, a cluster summary, the nodes and the groups.
pub(super) fn table(view: &ClusterStatus) -> String {
    let name = |id: Option<u64>| match view.nodes.iter().find(|node| Some(node.id) == id) {
        Some(node) => cell(&node.name),
        None => id.map_or_else(|| cell(""), |id| id.to_string()),
    };
    let mut out = view.format_problems();
    let is_healthy = out.is_empty() && view.findings.is_some() && !view.nodes.iter().any(|node| node.is_unreachable());
    if view.drill {
        out.insert_str(0, "DRILL: nothing is notified, sent or scraped until `metrolith cluster promote`\n");
    }
    out.push_str(&view.format_shard_advice());
    let cluster = cell(view.cluster.as_deref().unwrap_or_default());
    let cluster = columns::printable(&cluster);
    let _ = write!(out, "cluster {cluster}, {} shards in epoch {}", view.shards, view.epoch);
    let earlier_epochs = view.epochs.len().saturating_sub(1);
    if earlier_epochs > 0 {
        let _ = write!(out, " ({earlier_epochs} older still draining)");
    }
    let _ = writeln!(out, ", {} replicas wanted", view.replication);
    out.push_str(&view.format_protocol_level());
    out.push_str(if is_healthy { "health: no findings\n\n" } else { "\n" });
    let mut rows = vec![heading([
        "NODE", "ID", "ZONE", "STATUS", "META", "REPLICAS", "LEADS", "GRPC", "HTTP", "VERSION", "LEVEL", "ROLES",
    ])];
    for node in &view.nodes {
        let led_groups = view.groups.iter().filter(|group| group.leader == Some(node.id)).count();
        let meta = if node.votes_in_meta { "voter" } else { "learner" };
        // Being unreachable matters more than the node's administrative status.
        let status = if node.is_unreachable() { "silent" } else { &node.status };
        let mut row = vec![cell(&node.name), node.id.to_string(), cell(&node.zone), cell(status)];
        row.extend([meta.to_owned(), node.replicas.to_string(), led_groups.to_string()]);
        row.extend([cell(&node.grpc), cell(&node.http), cell(node.release()), node.protocol_level.to_string()]);
        row.push(node.roles().show());
        rows.push(row);
    }
    out.push_str(&columns::aligned(&rows));
    out.push('\n');
    let mut rows = vec![heading(["GROUP", "REPLICAS", "LEADER", "PREFERRED"])];
    for group in &view.groups {
        let replicas = group.replicas.iter().map(|replica| name(Some(replica.node))).collect::<Vec<_>>().join(" ");
        rows.push(vec![group_name(group), replicas, name(group.leader), name(group.preferred)]);
    }
    out.push_str(&columns::aligned(&rows));
    out
}

pub(super) fn group_name(group: &ReportedGroup) -> String {
    match group.shard {
        Some(shard) => format!("shard {shard}, epoch {}", group.epoch.unwrap_or_default()),
        None => group.group.parse().map_or_else(|_| group.group.clone(), |id| GroupId(id).name()),
    }
}

fn heading<const N: usize>(words: [&str; N]) -> Vec<String> {
    words.map(str::to_owned).to_vec()
}

/// Returns the text, or a dash if it is empty.
fn cell(text: &str) -> String {
    if text.is_empty() { "–" } else { text }.to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_cluster_is_shown_as_two_tables() {
        let node = |id: u64, name: &str, status: &str, is_voter: bool| {
            json!({"id": id, "name": name, "zone": "", "status": status, "answers": id != 13, "votesInMeta": is_voter,
                "replicas": 2, "grpc": format!("{name}:9010"), "http": "", "version": "0.1.0", "protocolLevel": 1})
        };
        let replicas_on = |nodes: &[u64]| nodes.iter().map(|node| json!({"node": node})).collect::<Vec<_>>();
        let data = json!({
            "cluster": "c1", "epoch": 2, "shards": 1, "replication": 1, "protocolLevel": 1, "settled": null,
            "epochs": [{"epoch": 1, "shards": 1}, {"epoch": 2, "shards": 1}],
            "nodes": [node(1, "a", "active", true), node(12, "b", "draining", false), node(13, "c", "active", false)],
            "groups": [
                {"group": "0", "shard": null, "replicas": replicas_on(&[1]), "leader": 1, "preferred": 1},
                {"group": "4294967296", "shard": null, "replicas": replicas_on(&[1]), "leader": 1, "preferred": null},
                {"group": "1", "shard": 0, "epoch": 2, "replicas": replicas_on(&[1, 12]), "leader": null, "preferred": 12},
            ],
        });
        let expected = "\
cluster c1, 1 shards in epoch 2 (1 older still draining), 1 replicas wanted
protocol level 1

NODE  ID  ZONE  STATUS    META     REPLICAS  LEADS  GRPC    HTTP  VERSION  LEVEL  ROLES
a      1     –  active    voter           2      2  a:9010     –  0.1.0        1  all
b     12     –  draining  learner         2      0  b:9010     –  0.1.0        1  all
c     13     –  silent    learner         2      0  c:9010     –  0.1.0        1  all

GROUP             REPLICAS  LEADER  PREFERRED
meta              a         a       a
alerting          a         a       –
shard 0, epoch 2  a b       –       b
";
        assert_eq!(table(&serde_json::from_value(data.clone()).unwrap()), expected);
        let mut skewed = data;
        skewed["nodes"][1]["clockOffsetSeconds"] = json!(-28_800.4);
        let warning = "the clock of b is 28800 s behind those of the other nodes: set it\n";
        assert_eq!(table(&serde_json::from_value(skewed.clone()).unwrap()), format!("{warning}{expected}"));
        skewed["findings"] =
            json!([{"kind": "clock_wrong", "severity": "warning", "summary": "It is off.", "action": "Set it."}]);
        let finding = "WARNING clock_wrong: It is off.\n  Set it.\n\n";
        assert_eq!(table(&serde_json::from_value(skewed).unwrap()), format!("{finding}{expected}"));
    }
}
