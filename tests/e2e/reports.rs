//! Figures that a node collects from the others: resources, leaders, moves and the series of tenants.

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::http::Api;
use crate::support::writer::{encode, send, value_of};
use crate::support::{now_ms, until};

const TIMEOUT: Duration = Duration::from_secs(120);
const SERIES: usize = 10_000;
/// The only shard has one replica. It moves as a snapshot, and slowly.
const FLAGS: &[(&str, &str)] = &[
    ("shards", "1"),
    ("replication", "1"),
    ("raft-segment-bytes", "256KiB"),
    ("raft-snapshot-log-bytes", "1MiB"),
    ("raft-snapshot-send-bytes-per-second", "1MiB"),
];

/// Polls `/api/v1/<path>` until its `data` satisfies `is_expected`.
async fn wait_for(api: &Api, path: &str, description: &str, is_expected: impl Fn(&Value) -> bool) -> Value {
    until(description, TIMEOUT, || async {
        let (_, text) = api.get(&format!("/api/v1/{path}")).await.ok()?;
        Some(serde_json::from_str::<Value>(&text).unwrap()["data"].take()).filter(&is_expected)
    })
    .await
}

/// Writes series whose labels take 20 MB and hardly compress.
async fn write_large_series(api: &Api) {
    let t = now_ms();
    let label = |series: usize| (0..125).map(|part| format!("{:016x}", value_of(series, part).to_bits())).collect();
    for first in (0..SERIES).step_by(500) {
        let labels = |n: usize| vec![("__name__", "m".to_owned()), ("n", n.to_string()), ("padding", label(n))];
        let rows: Vec<_> = (first..first + 500).map(|n| (labels(n), vec![(t, 1.0)])).collect();
        assert_eq!(send(api, encode(&rows)).await.unwrap().0, 204);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_replicas_reports_the_others_and_the_progress_of_a_move() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 1, FLAGS).await;
    write_large_series(&cluster.apis()[0]).await;
    cluster.add().await;
    let apis = cluster.apis();
    let has_reports = |status: &Value| (0..2).all(|n| status["nodes"][n]["resources"].is_object());
    let is_quiet = |status: &Value| has_reports(status) && status["moves"] == json!([]);
    let status = wait_for(&apis[1], "cluster", "both nodes to report", is_quiet).await;
    let (first, second) = (&status["nodes"][0], &status["nodes"][1]);
    assert_eq!(json!([status["seenFrom"], first["leaders"], second["leaders"]]), json!([2, 1, 0]), "{status}");
    let figure = |node: &Value, name: &str| node["resources"][name].as_f64().unwrap();
    assert!(figure(first, "uptimeSeconds") > figure(second, "uptimeSeconds"), "{status}");
    for (used, limit) in [("memoryBytes", "memoryLimitBytes"), ("diskFreeBytes", "diskBytes")] {
        assert!(0.0 < figure(first, used) && figure(first, used) <= figure(first, limit), "{first}");
    }
    let is_timed = |status: &Value| {
        let resources = &status["nodes"][0]["resources"];
        [&resources["fsyncSeconds"], &resources["roundTripSeconds"]["2"]].iter().all(|time| time.as_f64() > Some(0.0))
    };
    wait_for(&apis[1], "cluster", "the other node's fsync time and round trip", is_timed).await;
    let tenant = wait_for(&apis[1], "status/tenant", "a complete count", |tenant| tenant["complete"] == true).await;
    assert_eq!(tenant["usage"][0]["used"], SERIES as f64);

    let drain = apis[1].post("/api/v1/admin/cluster/drain?node=n0", &[], Vec::new()).await.unwrap();
    assert_eq!(drain.0, 204, "{drain:?}");
    let shard_move = |status: &Value| status["moves"].as_array()?.iter().find(|entry| entry["shard"] == 0).cloned();
    let is_sending = |status: &Value| shard_move(status).is_some_and(|entry| entry["secondsLeft"].is_number());
    let progress = shard_move(&wait_for(&apis[1], "cluster", "the snapshot to be sent", is_sending).await).unwrap();
    assert_eq!((&progress["from"], &progress["to"]), (&json!([1]), &json!([2])));
    assert!(progress["bytesDone"].as_u64().unwrap() <= progress["bytesTotal"].as_u64().unwrap(), "{progress}");

    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_figures_of_a_silent_node_are_unknown_rather_than_zero() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 2, FLAGS).await;
    let api = &cluster.apis()[1];
    wait_for(api, "status/tenant", "a complete count", |tenant| tenant["complete"] == true).await;
    cluster.kill9(0);
    let status = wait_for(api, "cluster", "n0 to be silent", |status| status["nodes"][0]["answers"] == false).await;
    let silent = &status["nodes"][0];
    assert_eq!(json!([silent["replicas"], silent["leaders"], silent["resources"]]), json!([1, null, null]));
    assert!(silent["silentSeconds"].is_number(), "{silent}");
    wait_for(api, "status/tenant", "an incomplete count", |tenant| tenant["complete"] == false).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_are_compared_between_the_nodes_that_answer() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 3, &[("shards", "1")]).await;
    cluster.stop(1).await;
    cluster.set(1, "query-timeout", "7s");
    cluster.set(1, "replication", "5");
    cluster.restart(1).await;
    cluster.kill9(2);
    let states = |data: &Value| (0..3).map(|n| data["nodes"][n]["state"].clone()).collect::<Value>();
    let has_two_reports = |data: &Value| states(data) == json!(["compared", "compared", "silent"]);
    let data = wait_for(&cluster.apis()[0], "status/settings/differences", "two reports", has_two_reports).await;
    let (expected, unexpected): (Vec<_>, Vec<_>) =
        data["differences"].as_array().unwrap().iter().partition(|difference| difference["expected"] == true);
    let values = json!([{"node": 1, "value": "2m", "origin": null}, {"node": 2, "value": "7s", "origin": "flag"}]);
    assert_eq!(json!(unexpected), json!([{"key": "query.timeout", "expected": false, "values": values}]));
    for key in ["node_name", "replication"] {
        assert!(expected.iter().any(|difference| difference["key"] == key), "{key} in {data}");
    }
    cluster.stop_all().await;
}
