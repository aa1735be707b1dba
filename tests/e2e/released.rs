//! The stopped clusters of all releases open whole. `tests/golden/clusters` has three nodes and the bucket of each.
//!
//! `make old-cluster FROM=REVISION` runs the tests that need that release's binary. With `RECORD=yes` it also adds the
//! release's cluster to the golden ones.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};

use crate::support::http::Api;
use crate::support::node::{Node, Setup};
use crate::support::writer::{Row, encode};
use crate::support::{now_ms, root, until};

const TIMEOUT: Duration = Duration::from_secs(120);
const SERIES: usize = 20;
const RULES: &str = "{name: g, interval: 1s, rules: [{alert: Stored, expr: vector(1), for: 1s}]}";
/// What the recorded cluster has answered.
const EXPECTED: &str = "expected.json";

async fn write(api: &Api, t: i64) {
    let row = |n: usize| (vec![("__name__", "stored".to_owned()), ("n", n.to_string())], vec![(t, n as f64)]);
    let rows: Vec<Row<'_>> = (0..SERIES).map(row).collect();
    let headers = [("Content-Type", "application/x-protobuf"), ("Content-Encoding", "snappy")];
    let send = async || api.post("/api/v1/write", &headers, encode(&rows)).await.ok().filter(|reply| reply.0 == 204);
    until("a write", TIMEOUT, send).await;
}

/// Returns `None` until the node can answer, and null if its release lacks the path.
async fn get(api: &Api, path: &str) -> Option<Value> {
    match api.get(path).await.ok()? {
        (200, text) => serde_json::from_str(&text).ok(),
        (404, _) => Some(Value::Null),
        _ => None,
    }
}

/// Returns whether the node's release has the path.
async fn post(api: &Api, path: &str, content_type: &str, body: &str) -> bool {
    let send = async || {
        let (status, _) = api.post(path, &[("Content-Type", content_type)], body.into()).await.ok()?;
        matches!(status, 200..300 | 404).then_some(status != 404)
    };
    until(path, TIMEOUT, send).await
}

/// All samples up to `end_ms`, the time since which the alert is active if it fires, and the silence.
async fn contents(api: &Api, end_ms: i64) -> Value {
    let read = async || {
        let samples = api.instant("stored[1d]", end_ms).await.ok()?;
        let alerts = get(api, "/api/v1/alerts").await?;
        let alert = Some(&alerts["data"]["alerts"][0]).filter(|alert| alert["state"] == "firing");
        let silence = &get(api, "/alertmanager/api/v2/silences").await?[0];
        Some(json!({
            "end_ms": end_ms,
            "samples": crate::support::http::sorted(&samples),
            "alert": alert.map(|alert| &alert["activeAt"]),
            "silence": silence["id"].as_str().map(|id| json!([id, silence["status"]["state"]])),
        }))
    };
    until("the stored data", TIMEOUT, read).await
}

/// Waits until every group has three members.
async fn wait_until_settled(api: &Api) {
    let is_settled = async || {
        let status = get(api, "/api/v1/cluster").await?;
        let has_three = |list: &Value| list.as_array().is_some_and(|list| list.len() == 3);
        let groups = status["data"]["groups"].as_array()?;
        groups.iter().all(|group| has_three(&group["replicas"]) && has_three(&group["members"])).then_some(())
    };
    until("three replicas of each group", TIMEOUT, is_settled).await;
}

fn setups(dir: &Path, address: impl Fn(usize, Setup) -> Setup) -> Vec<Setup> {
    let bucket = format!("file://{}", dir.join("bucket").display());
    let mut setups = Vec::new();
    for n in 0..3 {
        let home = dir.join(format!("n{n}"));
        std::fs::create_dir_all(&home).unwrap();
        let setup = Setup::new(&home).flag("node-name", &format!("n{n}")).flag("bucket", &bucket);
        // A release without an Alertmanager ignores the variable, but would refuse the flag.
        setups.push(address(n, setup.env("METROLITH_ALERTMANAGER_ENABLED", "true")));
    }
    let join = Vec::from_iter(setups.iter().map(Setup::grpc)).join(",");
    setups.into_iter().map(|setup| setup.flag("join", &join)).collect()
}

async fn start_all(setups: &[Setup]) -> Vec<Node> {
    join_all(setups.iter().map(Setup::start)).await
}

fn with_old_binary(setups: &[Setup]) -> Vec<Setup> {
    let binary = PathBuf::from(std::env::var_os("METROLITH_OLD_BIN").unwrap());
    setups.iter().map(|setup| setup.clone().with_binary(&binary)).collect()
}

/// Starts a cluster of the old release. It has samples in the bucket, in snapshots and in the logs.
async fn fill(setups: &[Setup]) -> (Vec<Node>, Value) {
    let old = with_old_binary(setups);
    let api = old[0].api();
    let now = now_ms() / 1000 * 1000;
    let nodes = start_all(&old).await;
    wait_until_settled(&api).await;
    write(&api, now - 3000).await;
    for node in &nodes {
        assert!(post(&node.api, "/api/v1/admin/flush", "text/plain", "").await);
    }
    write(&api, now - 2000).await;
    let has_rules = post(&api, "/prometheus/config/v1/rules/released", "application/yaml", RULES).await;
    for mut node in nodes {
        assert!(node.program.terminate(TIMEOUT).await.success());
    }
    let nodes = start_all(&old).await;
    write(&api, now - 1000).await;
    let silence = json!({
        "matchers": [{"name": "alertname", "value": "Stored", "isRegex": false}],
        "startsAt": "2026-01-01T00:00:00Z", "endsAt": "2126-01-01T00:00:00Z", "createdBy": "test", "comment": "stays",
    });
    let has_silences = post(&api, "/alertmanager/api/v2/silences", "application/json", &silence.to_string()).await;
    let is_complete =
        |found: &Value| found["alert"].is_null() != has_rules && found["silence"].is_null() != has_silences;
    let expected = until("the alert", TIMEOUT, async || Some(contents(&api, now).await).filter(is_complete)).await;
    (nodes, expected)
}

/// Every node has all that was stored, and takes a new sample.
async fn assert_whole(nodes: &[Node], expected: &Value) {
    let series = expected["samples"].as_array().unwrap();
    assert!(series.len() == SERIES && series.iter().all(|one| one["values"].as_array().unwrap().len() == 3));
    for node in nodes {
        assert_eq!(contents(&node.api, expected["end_ms"].as_i64().unwrap()).await, *expected);
        write(&node.api, now_ms()).await;
    }
}

async fn level(node: &Node) -> u64 {
    until("the level", TIMEOUT, async || get(&node.api, "/api/v1/cluster").await?["data"]["protocolLevel"].as_u64())
        .await
}

/// The alert is still the stored one after today's ruler has evaluated it.
async fn wait_for_evaluation(api: &Api, since_ms: i64) {
    let is_evaluated = async || {
        let found = api.instant("ALERTS{alertname='Stored'}[1h]", now_ms()).await.ok()?;
        let newest_s = found[0]["values"].as_array()?.last()?[0].as_f64()?;
        (newest_s * 1000.0 >= since_ms as f64).then_some(())
    };
    until("an evaluation", TIMEOUT, is_evaluated).await;
}

fn tar(dir: &Path, arguments: &[&str]) {
    assert!(Command::new("tar").current_dir(dir).args(arguments).status().unwrap().success());
}

fn archive_of(release: &str) -> String {
    root().join(format!("tests/golden/clusters/{release}.tar.gz")).display().to_string()
}

/// The nodes get new addresses, and the bucket a new path.
async fn open(release: &str, features: &[&str], running: usize) {
    let dir = tempfile::tempdir().unwrap();
    tar(dir.path(), &["-xzf", &archive_of(release)]);
    let expected: Value = serde_json::from_slice(&std::fs::read(dir.path().join(EXPECTED)).unwrap()).unwrap();
    assert!(features.iter().all(|feature| !expected[feature].is_null()), "{expected}");
    let setups = setups(dir.path(), |_, setup| setup);
    let started_ms = now_ms();
    let mut nodes = start_all(&setups[3 - running..]).await;
    if !expected["alert"].is_null() {
        wait_for_evaluation(&nodes[0].api, started_ms).await;
    }
    assert_whole(&nodes, &expected).await;
    if running < 3 {
        assert_eq!(level(&nodes[0]).await, u64::from(metrolith::meta::protocol::OLDEST));
        nodes.push(setups[0].start().await);
    }
    let current = u64::from(metrolith::meta::protocol::CURRENT);
    until("the current level", TIMEOUT, async || (level(&nodes[2]).await == current).then_some(())).await;
    assert_whole(&nodes, &expected).await;
}

macro_rules! releases {
    ($($name:ident: $release:literal with $features:expr,)*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            open($release, &$features, 3).await;
            open($release, &$features, 2).await;
        }
    )*};
}

releases! {
    a_cluster_without_a_level_opens: "6f0d7849" with [],
    a_cluster_of_level_10_opens: "a4379d48" with ["alert"],
    a_cluster_of_level_11_opens: "a7109c3d" with ["alert", "silence"],
    a_cluster_of_level_12_opens: "4f6a62e1" with ["alert", "silence"],
    a_cluster_of_level_13_opens: "79ab7e6b" with ["alert", "silence"],
    a_cluster_of_level_14_opens: "dfcbbd72" with ["alert", "silence"],
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make old-cluster RECORD=yes"]
async fn record() {
    let dir = tempfile::tempdir().unwrap();
    // Whoever opens the cluster tries these addresses first, so nothing else should listen there.
    let setups = setups(dir.path(), |n, setup| setup.with_grpc(&format!("127.77.0.{}:19095", n + 1)));
    let (nodes, expected) = fill(&setups).await;
    nodes.into_iter().for_each(|mut node| node.program.kill9());
    std::fs::write(dir.path().join(EXPECTED), expected.to_string()).unwrap();
    let archive = archive_of(&std::env::var("METROLITH_OLD_REVISION").unwrap());
    let contents = [EXPECTED, "bucket", "n0/data", "n1/data", "n2/data"];
    tar(dir.path(), &[&["--numeric-owner", "--exclude=data/cache", "-czf", &archive][..], &contents].concat());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make old-cluster"]
async fn old_binary_and_new_one_never_work_together() {
    let dir = tempfile::tempdir().unwrap();
    let new = setups(dir.path(), |_, setup| setup);
    let old = with_old_binary(&new);
    let (mut nodes, expected) = fill(&new).await;

    // A new binary exits beside the running cluster, and the old one takes the directory back.
    nodes.pop().unwrap().program.kill9();
    let log = new[2].start_expecting_failure().await;
    assert!(log.contains("the old one that still runs on n0, n1. Stop all nodes"), "{log}");
    nodes.push(old[2].start().await);
    assert_whole(&nodes, &expected).await;

    // A new node does not join it.
    let home = tempfile::tempdir().unwrap();
    let mut joiner = Setup::new(home.path()).flag("node-name", "n3").flag("join", &new[0].grpc()).run();
    let waits = async || joiner.log().contains("its cluster is older than release 0.3.0").then_some(());
    until("the new node to wait", TIMEOUT, waits).await;
    joiner.kill9();
    let status = get(&nodes[0].api, "/api/v1/cluster").await.unwrap();
    assert_eq!(status["data"]["nodes"].as_array().unwrap().len(), 3);

    // A member that was missed comes back with the old binary. It exits, or runs without ever getting an entry.
    nodes.into_iter().for_each(|mut node| node.program.kill9());
    let mut alone = new[0].run();
    let api = new[0].api();
    let names_others = async || api.get("/-/ready").await.ok().filter(|reply| reply.1.contains("the others (n"));
    until("the node to name what it waits for", TIMEOUT, names_others).await;
    alone.kill9();
    let mut nodes = start_all(&new[..2]).await;
    let mut missed = old[2].run();
    let marker = "written-after-the-upgrade";
    let row = (vec![("__name__", "later".to_owned()), ("marker", marker.to_owned())], vec![(now_ms(), 1.0)]);
    let headers = [("Content-Type", "application/x-protobuf"), ("Content-Encoding", "snappy")];
    assert_eq!(nodes[0].api.post("/api/v1/write", &headers, encode(&[row])).await.unwrap().0, 204);
    let is_refused = async || missed.log().contains("upgrade this node").then_some(());
    until("the refusal", TIMEOUT, is_refused).await;
    assert_whole(&nodes, &expected).await;
    missed.kill9();
    let has_marker = |setup: &Setup| {
        let search = Command::new("grep").args(["-rqa", marker]).arg(setup.dir.join("data/raft")).status();
        search.unwrap().success()
    };
    assert_eq!([&new[0], &new[2]].map(has_marker), [true, false]);

    nodes.push(new[2].start().await);
    assert_whole(&nodes, &expected).await;
}
