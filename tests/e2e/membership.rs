//! Nodes that restart after their addresses or the cluster's membership have changed.

use std::time::Duration;

use serde_json::Value;

use crate::support::cluster::Cluster;
use crate::support::http::Api;
use crate::support::node::Setup;
use crate::support::writer::Ledger;
use crate::support::{now_ms, until};

const METRIC: &str = "moved";
const SHARDS: &[(&str, &str)] = &[("shards", "4"), ("flush-check-interval", "500ms")];

/// Retries the removal of a node until it succeeds.
async fn remove_node(api: &Api, parameters: &str) {
    let remove = format!("/api/v1/admin/cluster/remove?{parameters}");
    until("the node to be removed", Duration::from_secs(120), || async {
        let (status, _) = api.post(&remove, &[], Vec::new()).await.ok()?;
        (status == 204).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_new_addresses_find_each_other_through_the_join_list() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 3, SHARDS).await;
    let (mut ledger, t) = (Ledger::default(), now_ms() - 60_000);
    assert!(ledger.write(&cluster.apis()[0], METRIC, 0..50, t).await);
    let all = cluster.running();
    all.iter().for_each(|n| cluster.kill9(*n));
    cluster.move_all();
    cluster.restart_all(&all).await;
    cluster.wait_until_converged().await;
    for api in cluster.apis() {
        ledger.check(&api, METRIC, t, t).await.unwrap();
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn a_removed_or_foreign_node_exits_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 3, SHARDS).await;
    cluster.kill9(2);
    // A node configured with a name already in use keeps its old name.
    cluster.set(2, "node-name", "n1");
    cluster.restart(2).await;
    let log = || std::fs::read_to_string(cluster.setup(2).dir.join("metrolith.log")).unwrap();
    until("the name to be refused", Duration::from_secs(60), || async {
        log().contains("the cluster refused this node's name").then_some(())
    })
    .await;
    cluster.kill9(2);
    cluster.set(2, "node-name", "n2");
    let api = &cluster.apis()[0];
    let (status, message) = api.post("/api/v1/admin/cluster/remove?node=n1&force=true", &[], Vec::new()).await.unwrap();
    assert!(status == 400 && message.contains("node n1 answers"), "{status} {message}");
    cluster.restart(2).await;
    cluster.wait_until_converged().await;

    // No confirmation forces out a node that has returned.
    for confirmation in ["fewer_copies", "lose_data"] {
        let remove = format!("/api/v1/admin/cluster/remove?node=n2&force=true&{confirmation}=true");
        let (status, message) = api.post(&remove, &[], Vec::new()).await.unwrap();
        assert!(status == 400 && message.contains("node n2 answers"), "{status} {message}");
    }
    assert_eq!(cluster.status().await.unwrap()["nodes"][2]["status"], "active");
    cluster.stop(2).await;
    let (status, message) = api.post("/api/v1/admin/cluster/remove?node=n2&force=true", &[], Vec::new()).await.unwrap();
    let warning = "shards 0-3 of epoch 1 would be left with 1 copy instead of 3, because 1 node is missing";
    assert!(status == 400 && message.contains(warning) && message.contains("fewer_copies=true"), "{status} {message}");
    remove_node(&cluster.apis()[0], "node=n2&force=true&fewer_copies=true").await;
    let t = now_ms() - 60_000;
    until("all series to have a leader elsewhere", Duration::from_secs(30), || async {
        let mut ledger = Ledger::default();
        ledger.write(&cluster.apis()[0], METRIC, 0..50, t).await.then_some(())
    })
    .await;
    let message = cluster.setup(2).start_expecting_failure().await;
    assert!(message.contains("does not take this node back") && message.contains("empty data directory"), "{message}");
    cluster.set(2, "rejoin-after-removal", "true");
    cluster.restart(2).await;
    cluster.wait_until_converged().await;
    assert_eq!(cluster.status().await.unwrap()["nodes"][2]["id"], 4, "it joins as a new node");

    let standalone = dir.path().join("alone");
    std::fs::create_dir(&standalone).unwrap();
    let standalone = Setup::new(&standalone);
    standalone.start().await.stop().await;
    let message = standalone.flag("join", &cluster.setup(0).grpc()).start_expecting_failure().await;
    assert!(message.contains("setting join") && message.contains("this node is alone in cluster"), "{message}");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn a_cluster_continues_after_losing_the_only_replica_of_a_shard() {
    let dir = tempfile::tempdir().unwrap();
    // A two-node cluster keeps only one copy of each shard.
    let mut cluster = Cluster::start(dir.path(), 2, SHARDS).await;
    until("the second node to have a replica", Duration::from_secs(60), || async {
        let status = cluster.status().await?;
        (status["nodes"][1]["replicas"].as_u64()? > 0).then_some(())
    })
    .await;
    cluster.wait_until_converged().await;
    let (api, t) = (cluster.apis()[0].clone(), now_ms() - 60_000);
    let mut before = Ledger::default();
    assert!(before.write(&api, METRIC, 0..50, t).await);
    cluster.kill9(1);
    let (status, message) = api.post("/api/v1/admin/cluster/remove?node=n1&force=true", &[], Vec::new()).await.unwrap();
    assert!(status == 400 && message.contains("lose_data"), "{status} {message}");
    remove_node(&api, "node=n1&force=true&lose_data=true").await;
    cluster.wait_until_converged().await;
    let mut after = Ledger::default();
    assert!(after.write(&api, METRIC, 0..50, t + 15_000).await, "all series have a shard");
    after.check(&api, METRIC, t + 15_000, t + 15_000).await.unwrap();
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn a_node_with_a_new_disk_is_ready_only_once_its_old_replicas_are_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 4, SHARDS).await;
    let (mut ledger, t) = (Ledger::default(), now_ms() - 60_000);
    assert!(ledger.write(&cluster.apis()[0], METRIC, 0..50, t).await);
    // Unflushed samples would be lost if a second disk failed before the first one's replicas were rebuilt.
    for n in [1, 2, 3] {
        cluster.kill9(n);
        std::fs::remove_dir_all(cluster.setup(n).dir.join("data")).unwrap();
        cluster.restart(n).await;
        for (at, api) in cluster.apis().iter().enumerate() {
            let status: Value = serde_json::from_str(&api.get("/api/v1/cluster").await.unwrap().1).unwrap();
            let nodes = || status["data"]["nodes"].as_array().unwrap().iter();
            let is_lost = |node: &&Value| node["name"].as_str().unwrap().contains("-lost-");
            let lost: Vec<&Value> = nodes().filter(is_lost).map(|node| &node["id"]).collect();
            assert_eq!(lost.len(), n, "{status}");
            // Check only the groups that this node leads; its view of the others may lag.
            let node_id = &nodes().find(|node| node["name"] == format!("n{at}")).unwrap()["id"];
            for group in status["data"]["groups"].as_array().unwrap().iter().filter(|group| group["leader"] == *node_id)
            {
                let members = group["members"].as_array().into_iter().flatten();
                let lost_members = members.filter(|member| lost.contains(&&member["node"])).count();
                assert_eq!(lost_members, 0, "ready, but a group has a member on a lost disk: {group}");
            }
        }
    }
    for api in cluster.apis() {
        ledger.check(&api, METRIC, t, t).await.unwrap();
    }
    cluster.stop_all().await;
}

/// Copies the data directory of a stopped node, and returns a function that puts the copy back.
fn back_up(setup: &Setup) -> impl FnOnce() + use<> {
    let (data, copy) = (setup.dir.join("data"), setup.dir.join("copy"));
    assert!(std::process::Command::new("cp").arg("-a").args([&data, &copy]).status().unwrap().success());
    move || {
        std::fs::remove_dir_all(&data).unwrap();
        std::fs::rename(copy, data).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_on_an_old_copy_of_its_data_directory_exits() {
    for restarts_leader in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        // With two nodes, the first always leads meta, and each has the only replica of a shard.
        let mut cluster = Cluster::start(dir.path(), 2, &[("shards", "4")]).await;
        until("the second node to lead a shard", Duration::from_secs(60), || async {
            let status: Value = serde_json::from_str(&cluster.apis()[1].get("/api/v1/cluster").await.ok()?.1).ok()?;
            let is_moved = |group: &Value| group["leader"] == 2 && group["members"].as_array().map(Vec::len) == Some(1);
            // Meta and the alerting group come first.
            status["data"]["groups"].as_array()?.iter().skip(2).any(is_moved).then_some(())
        })
        .await;
        cluster.wait_until_converged().await;
        cluster.kill9(1);
        let roll_back = back_up(cluster.setup(1));
        cluster.restart(1).await;
        assert!(Ledger::default().write(&cluster.apis()[1], METRIC, 0..50, now_ms()).await);
        cluster.apis()[1].flush().await;
        cluster.kill9(1);
        roll_back();
        let restarted_leader = restarts_leader.then(|| {
            // The leader forgets what the member has acknowledged, so only the missing flush gives the copy away.
            cluster.kill9(0);
            cluster.setup(0).run()
        });
        let member = cluster.setup(1).clone();
        let message = member.start_expecting_failure().await;
        assert!(message.contains("is an old copy") && message.contains("an empty one"), "{message}");
        // The next start needs no other node to tell.
        drop((cluster, restarted_leader));
        member.start_expecting_failure().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_querier_serves_without_replicas_and_leaves_when_it_stops() {
    let (dir, querier_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let cluster = Cluster::start(dir.path(), 1, SHARDS).await;
    let setup = Setup::new(querier_dir.path()).flag("roles", "query").flag("join", &cluster.setup(0).grpc());
    let querier = setup.start().await;
    let (mut ledger, t) = (Ledger::default(), now_ms() - 60_000);
    assert!(ledger.write(&querier.api, METRIC, 0..50, t).await);
    ledger.check(&querier.api, METRIC, t, t).await.unwrap();
    let node = cluster.status().await.unwrap()["nodes"][1].take();
    assert!(node["roles"][0] == "query" && node["replicas"] == 0 && node["votesInMeta"] == false, "{node}");
    querier.stop().await;
    until("the querier to be gone", Duration::from_secs(30), || async {
        cluster.status().await?["nodes"][1].is_null().then_some(())
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rules_outlive_the_only_ruler() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("rules.yml");
    std::fs::write(&file, "groups: [{name: g, interval: 1s, rules: [{record: slot, expr: vector(time())}]}]").unwrap();
    let flags = [("shards", "1"), ("roles", "ingest"), ("rule-files", file.to_str().unwrap())];
    let mut cluster = Cluster::start(dir.path(), 3, &flags).await;
    let api = cluster.apis()[0].clone();
    let (_, answer) = api.post("/-/reload", &[], Vec::new()).await.unwrap();
    assert!(answer.contains("except rule_files"), "{answer}");
    cluster.stop(2).await;
    cluster.set(2, "roles", "all");
    cluster.restart(2).await;
    let next_result = async || {
        let query = format!("slot > {}", now_ms() / 1000 + 1);
        until("a new result of the rule", Duration::from_secs(90), || async {
            api.instant(&query, now_ms()).await.ok()?.get(0).map(|_| ())
        })
        .await;
    };
    next_result().await;
    cluster.kill9(2);
    next_result().await;
    cluster.stop_all().await;
}
