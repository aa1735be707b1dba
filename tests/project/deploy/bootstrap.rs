//! Real nodes that share one `join` list, as in the deployments, bootstrap exactly one cluster.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use support::http::Api;
use support::program::Program;
use support::writer::{encode, send};
use support::{free_port, now_ms, until};

use super::*;

/// Allows for debug builds on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Nodes that share one `join` list and bucket, indexed from 0.
struct Nodes {
    dir: tempfile::TempDir,
    ports: Vec<(u16, u16)>,
    running: Vec<Option<Program>>,
}

impl Nodes {
    fn new(n: usize) -> Self {
        let ports = (0..n).map(|_| (free_port(), free_port())).collect();
        Self { dir: tempfile::tempdir().unwrap(), ports, running: (0..n).map(|_| None).collect() }
    }

    fn start(&mut self, n: usize) {
        let (http, grpc) = self.ports[n];
        self.running[n] = Some(self.run(n, &self.node_dir(n), http, grpc));
    }

    /// Starts a second node with the name and advertised address of node `n`, but its own directory and ports.
    fn twin(&self, n: usize) -> Program {
        self.run(n, &self.dir.path().join("twin"), free_port(), free_port())
    }

    fn run(&self, n: usize, dir: &Path, http: u16, grpc: u16) -> Program {
        let list: Vec<String> = self.ports.iter().map(|(_, grpc)| format!("127.0.0.1:{grpc}")).collect();
        let name = format!("n{n}");
        std::fs::create_dir_all(dir).unwrap();
        let bucket = format!("file://{}", self.dir.path().join("bucket").display());
        let mut command = Command::new(env!("CARGO_BIN_EXE_metrolith"));
        command.arg("serve").arg("--data-dir").arg(dir.join("data")).args(["--join", &list.join(",")]);
        command.args(["--grpc", &format!("127.0.0.1:{grpc}"), "--grpc-advertise", &list[n]]);
        command.args(["--http", &format!("127.0.0.1:{http}"), "--node-name", &name]);
        command.args(["--bucket", &bucket, "--shards", "2", "--enable-admin-api", "true"]);
        // Self-monitoring produces writes for the metrics to count.
        command.args(["--self-monitoring-interval", "1s", "--replace-after", "1h"]);
        Program::start("metrolith", dir, command)
    }

    fn node_dir(&self, n: usize) -> std::path::PathBuf {
        self.dir.path().join(format!("n{n}"))
    }

    fn lose_disk(&mut self, n: usize) {
        std::fs::remove_dir_all(self.node_dir(n).join("data")).unwrap();
    }

    fn kill(&mut self, n: usize) {
        self.running[n].take().unwrap().kill9();
    }

    fn api(&self, n: usize) -> Api {
        Api::new(&format!("http://127.0.0.1:{}", self.ports[n].0))
    }

    async fn ready(&mut self, n: usize) {
        let url = format!("http://127.0.0.1:{}/-/ready", self.ports[n].0);
        self.running[n].as_mut().unwrap().ready(&url, TIMEOUT).await;
    }

    /// Waits until the node's log contains `needle`.
    async fn wait_for_log(&self, n: usize, needle: &str) {
        let log = self.node_dir(n).join("metrolith.log");
        until(needle, TIMEOUT, || async { read(&log).contains(needle).then_some(()) }).await;
    }

    /// Returns the cluster status that a node reports.
    async fn status(&self, n: usize) -> Value {
        let (status, text) = self.api(n).get("/api/v1/cluster").await.unwrap();
        assert_eq!(status, 200, "{text}");
        serde_json::from_str::<Value>(&text).unwrap()["data"].take()
    }
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

fn names(status: &Value) -> BTreeSet<String> {
    list(status, "/nodes").iter().map(|node| string(node, "/name").to_owned()).collect()
}

/// Waits until node `n` reports that every group has a leader and replicas on exactly these nodes. Before that, losing
/// a leader's disk could lose state that is not yet replicated.
async fn wait_for_replicas(nodes: &Nodes, n: usize, expected: [&str; 3]) {
    until("the groups to have their replicas", TIMEOUT, || async {
        let status = nodes.status(n).await;
        // Ids are assigned in join order, which is not deterministic.
        let name = |id: &Value| list(&status, "/nodes").iter().find(|node| node["id"] == *id)?["name"].as_str();
        let is_placed = |group: &Value| {
            let members = group["members"].as_array().into_iter().flatten();
            members.filter_map(|m| name(&m["node"])).collect::<BTreeSet<&str>>() == BTreeSet::from(expected)
        };
        list(&status, "/groups").iter().all(|group| is_placed(group) && group["leader"].is_u64()).then_some(())
    })
    .await;
}

/// Waits until node `n` lists exactly these nodes.
async fn wait_for_nodes(nodes: &Nodes, n: usize, expected: &[&str]) -> Value {
    let expected: BTreeSet<String> = expected.iter().map(|e| (*e).to_owned()).collect();
    until("the node to list the expected nodes", TIMEOUT, || async {
        let status = nodes.status(n).await;
        (names(&status) == expected).then_some(status)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shared_join_list_bootstraps_one_cluster_even_if_the_first_node_loses_its_disk() {
    let mut nodes = Nodes::new(3);
    nodes.start(0);
    nodes.start(1);
    nodes.wait_for_log(0, "before creating the cluster").await;
    assert!(!nodes.node_dir(0).join("data/raft").exists(), "bootstrapped before all listed nodes responded");
    nodes.start(2);
    for n in 0..3 {
        nodes.ready(n).await;
    }
    let first = wait_for_nodes(&nodes, 0, &["n0", "n1", "n2"]).await;
    let first = string(&first, "/cluster").to_owned();
    for n in [1, 2] {
        assert_eq!(string(&nodes.status(n).await, "/cluster"), first);
    }
    for page in ["/-/healthy", "/-/ready"] {
        assert_eq!(nodes.api(0).get(page).await.unwrap().0, 200);
    }
    let page = until("the metrics of a tenant to appear", TIMEOUT, || async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let rows = [(vec![("__name__", "m".to_owned())], vec![(now_ms(), 1.0)])];
        send(&nodes.api(0), encode(&rows)).await.ok()?;
        // Only the leader of the tenant's shard counts its series.
        let mut page = String::new();
        for n in 0..3 {
            page += &nodes.api(n).get("/metrics").await.unwrap().1;
        }
        ["metrolith_tenant_active_series{", "metrolith_tenant_samples_per_second{", "metrolith_tenant_limit{"]
            .iter()
            .all(|name| page.contains(name))
            .then_some(page)
    });
    monitoring::assert_has_metrics(&page.await);

    // A second node with the name and address of a running one does not replace it.
    let twin = nodes.twin(1);
    let log = nodes.dir.path().join("twin/metrolith.log");
    until("the twin to be refused", TIMEOUT, || async {
        read(&log).contains("two nodes were given one address").then_some(())
    })
    .await;
    drop(twin);
    wait_for_nodes(&nodes, 0, &["n0", "n1", "n2"]).await;

    // All nodes stop, and the first restarts with an empty disk. It reaches no peer and must wait.
    for n in 0..3 {
        wait_for_replicas(&nodes, n, ["n0", "n1", "n2"]).await;
    }
    for n in 0..3 {
        nodes.kill(n);
    }
    nodes.lose_disk(0);
    std::fs::remove_file(nodes.node_dir(0).join("metrolith.log")).unwrap();
    nodes.start(0);
    nodes.wait_for_log(0, "cannot join yet").await;
    assert!(!nodes.node_dir(0).join("data/raft").exists(), "it bootstrapped a second cluster");
    // Nodes 1 and 2 are still members and restart without joining. They admit node 0 in place of its old identity.
    nodes.start(1);
    nodes.start(2);
    for n in 0..3 {
        nodes.ready(n).await;
    }
    let status = wait_for_nodes(&nodes, 0, &["n0-lost-1", "n1", "n2", "n0"]).await;
    assert_eq!(string(&status, "/cluster"), first, "the same cluster");
    let lost = list(&status, "/nodes").iter().find(|node| string(node, "/name") == "n0-lost-1").unwrap();
    assert!(lost["replicas"] == 0 && lost["votesInMeta"] == false, "ready, but the old node has replicas: {lost}");
    wait_for_replicas(&nodes, 0, ["n0", "n1", "n2"]).await;
    let form = [("content-type", "application/x-www-form-urlencoded")];
    let try_remove = || async {
        let response =
            nodes.api(1).post("/api/v1/admin/cluster/remove", &form, b"node=n0-lost-1".to_vec()).await.unwrap();
        (response.0 < 300).then_some(())
    };
    until("the old node to be removed", TIMEOUT, try_remove).await;
    wait_for_nodes(&nodes, 0, &["n1", "n2", "n0"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_of_three_acknowledges_no_write_with_one_copy() {
    let mut nodes = Nodes::new(3);
    let t = now_ms();
    let body = encode(&[(vec![("__name__", "first".to_owned())], vec![(t, 1.0)])]);
    let headers = [("content-type", "application/x-protobuf"), ("content-encoding", "snappy")];
    let write = async |api: Api| api.post("/api/v1/write", &headers, body.clone()).await.map(|(status, _)| status).ok();
    // The third node lets the first create the cluster, and dies before it can join.
    nodes.start(0);
    nodes.start(2);
    nodes.wait_for_log(0, "before creating the cluster").await;
    nodes.kill(2);
    nodes.start(1);
    for n in [0, 1] {
        nodes.wait_for_log(n, "2 of the 3 nodes in join have joined").await;
        assert_eq!(write(nodes.api(n)).await, Some(503));
    }
    nodes.kill(0);
    std::fs::remove_file(nodes.node_dir(0).join("metrolith.log")).unwrap();
    nodes.start(0);
    nodes.wait_for_log(0, "takes no writes until it has three copies").await;
    assert_eq!(write(nodes.api(0)).await, Some(503), "a restart does not end the wait");

    nodes.start(2);
    until("the first write", TIMEOUT, || async { (write(nodes.api(0)).await? == 204).then_some(()) }).await;
    nodes.kill(0);
    nodes.lose_disk(0);
    let found =
        until("an answer without the first node", TIMEOUT, || async { nodes.api(1).instant("first", t).await.ok() });
    assert_eq!(found.await[0]["value"][1], "1");
}
