//! Usage by tenant, metric and label, and the statistics of metric names.

use std::path::Path;
use std::time::Duration;

use metrolith::proto::prometheus::metric_metadata::MetricType;
use metrolith::proto::prometheus::{MetricMetadata, WriteRequest};
use prost::Message;
use serde_json::{Value, json};

use super::alerts::column;
use super::requests::{compress, metric, series};
use super::{TestNode, now_ms, seconds};

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;

/// Writes `count` samples, a second apart, to each of `big{job="a"}`, `big{job="b"}` and `small`.
async fn write(node: &TestNode, start: i64, count: i64) {
    let samples: Vec<_> = (0..count).map(|n| (start + n * 1000, n as f64)).collect();
    let labels =
        [&[("__name__", "big"), ("job", "a")][..], &[("__name__", "big"), ("job", "b")], &[("__name__", "small")]];
    assert_eq!(node.write(labels.map(|labels| series(labels, &samples)).to_vec()).await.status, 204);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_adds_up_over_heads_and_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(
        dir.path(),
        &[("limits.out_of_order_time_window", "10d"), ("compaction.enabled", "false")],
        &[],
    )
    .await;
    let noon = (now_ms() / DAY - 3) * DAY + 12 * HOUR;
    write(&node, noon, 100).await;
    node.flush().await;
    write(&node, (now_ms() / MINUTE - 1) * MINUTE, 10).await;
    assert_eq!(node.write_as("other", vec![series(&[("__name__", "theirs")], &[(noon, 1.0)])]).await.status, 204);

    let tenant = node.data_of("status/usage", &[]).await;
    assert_eq!(column(&tenant["rows"], "/name"), json!(["anonymous"]));
    assert_eq!(column(&tenant["days"], "/samples"), json!([300, 30]));
    assert_eq!(tenant["estimated"], json!({"samples": false, "bytes": false, "days": false, "queries": false}));
    let blocks = node.data_of("status/tsdb/blocks", &[("include_rollups", "true")]).await["blocks"].take();
    let files = blocks.as_array().unwrap().iter().flat_map(|block| block["files"].as_array().unwrap());
    let size_of_file =
        |key: &Value| dir.path().join("data/bucket").join(key.as_str().unwrap()).metadata().unwrap().len();
    let stored_bytes: u64 = files.map(size_of_file).sum();
    assert_eq!(tenant["days"][0]["bucketBytes"], stored_bytes);

    let metrics = node.data_of("status/usage", &[("by", "metric"), ("sort", "samples")]).await;
    assert_eq!(column(&metrics["rows"], "/name"), json!(["big", "small"]));
    assert_eq!(column(&metrics["rows"], "/samples"), json!([220, 110]));
    assert_eq!(column(&metrics["rows"], "/series"), json!([2, 1]));
    assert_eq!((&metrics["sum"]["bytes"], &metrics["estimated"]["bytes"]), (&tenant["sum"]["bytes"], &json!(true)));
    let by_job = [("by", "label"), ("label", "job"), ("selector", r#"{job!="a"}"#), ("sort", "series")];
    assert_eq!(column(&node.data_of("status/usage", &by_job).await["rows"], "/name"), json!(["", "b"]));
    assert_eq!(node.data_of("status/usage", &[("include_heads", "false")]).await["sum"]["headSamples"], 0);
    let cut = node.data_of("status/usage", &[("end", &seconds(noon + 49_500))]).await;
    assert_eq!((&cut["sum"]["samples"], &cut["estimated"]["samples"]), (&json!(150), &json!(true)));
    let endless = node.data_of("status/usage", &[("end", "9e15")]).await;
    assert_eq!(json!([endless["end"], endless["sum"]["samples"]]), json!(["9999-12-30T00:00:00.000Z", 330]));

    let all = node.data_of("admin/usage", &[("sort", "samples")]).await;
    assert_eq!(column(&all["rows"], "/name"), json!(["anonymous", "other"]));
    assert_eq!(column(&node.data_of("admin/usage", &[("tenant", "other")]).await["rows"], "/samples"), json!([1]));
    for (parameter, fragment) in [
        (("by", "day"), "not one of tenant, metric, label"),
        (("by", "label"), "needs the name"),
        (("selector", "{"), "\"selector\""),
        (("end", "0"), "before start"),
        (("tenant", "other"), "unknown parameter"),
    ] {
        node.assert_rejects("status/usage", &[parameter], fragment).await;
    }
    node.stop().await;
}

/// Overwrites the commits of a tenant's table, wherever they are below `path`.
fn damage_commits(path: &Path, tenant: &str) {
    if path.is_dir() {
        path.read_dir().unwrap().for_each(|entry| damage_commits(&entry.unwrap().path(), tenant));
    } else if path.to_str().is_some_and(|path| path.contains(tenant) && path.ends_with(".json")) {
        std::fs::write(path, "{").unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_of_all_tenants_reports_an_unreadable_tenant_and_counts_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let start = now_ms() - HOUR / 2;
    for time in [start, start + 1000, start + 2000] {
        for tenant in ["damaged", "healthy"] {
            assert_eq!(node.write_as(tenant, vec![metric("m", &[(time, 1.0)])]).await.status, 204);
        }
        node.flush().await;
    }
    assert_eq!(node.write_as("damaged", vec![metric("m", &[(start + 3000, 1.0)])]).await.status, 204);
    node.stop().await;
    damage_commits(&dir.path().join("data/bucket"), "damaged");

    let node = TestNode::start(dir.path()).await;
    let all = node.data_of("admin/usage", &[("tenant", "damaged"), ("tenant", "healthy")]).await;
    assert_eq!(column(&all["failed"], "/tenant"), json!(["damaged"]), "{all}");
    assert_eq!(column(&all["rows"], "/name"), json!(["healthy"]));
    let in_days: u64 = all["days"].as_array().unwrap().iter().map(|day| day["samples"].as_u64().unwrap()).sum();
    assert_eq!(json!([all["sum"]["samples"], in_days]), json!([3, 3]));
    assert_ne!(node.api_get_as(Some("damaged"), "status/usage", &[]).await.status, 200);
    node.stop().await;
}

/// The results and the trailer of a search with statistics.
async fn search(node: &TestNode, more: &[(&str, &str)]) -> (Value, Value) {
    let reply = node.api_get("search/metric_names", &[more, &[("include_stats", "true")]].concat()).await;
    assert_eq!(reply.status, 200, "{}", reply.body);
    let mut lines = reply.body.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    (lines.next().unwrap()["results"].take(), lines.next().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metric_names_have_statistics_and_are_sorted_by_them() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let start = now_ms() - HOUR / 2;
    write(&node, start, 2).await;
    assert_eq!(node.write(vec![series(&[("__name__", "a.b")], &[(start, 1.0)])]).await.status, 204);
    node.flush().await;
    write(&node, start + 5000, 1).await;
    node.set_rule_group("anonymous",
        "{name: g, interval: 1s, rules: [{alert: A, expr: 'small + small < 0'}, {alert: B, expr: '{__name__=~\"sm.+|bi.\"} < 0'}]}",
    )
    .await;
    // Listing the groups waits until this node has applied the change.
    assert_eq!(node.get("/config/v1/rules").await.status, 200);
    node.data_of("query", &[("query", "sum(big)")]).await;
    node.data_of("query", &[("query", "small"), ("track", "false")]).await;
    assert_eq!(node.api_get_as(Some("other"), "query", &[("query", "small")]).await.status, 200);

    let (results, trailer) = search(&node, &[]).await;
    assert_eq!(column(&results, "/name"), json!(["a.b", "big", "small"]));
    assert_eq!(column(&results, "/series"), json!([1, 2, 1]));
    assert_eq!(column(&results, "/rule_names"), json!([[], ["B"], ["A", "B"]]));
    let newest = |at: usize| results[at]["newest_sample"].as_str().unwrap().parse::<jiff::Timestamp>().unwrap();
    assert_eq!([0, 1].map(|at| newest(at).as_millisecond()), [start, start + 5000]);
    assert_eq!([0, 1, 2].map(|at| results[at]["last_queried"].is_string()), [false, true, false]);
    assert_eq!(trailer["node"], node.data_as(None, "status/settings", &[]).await["node"].as_str().unwrap());
    assert!(trailer["queried_since"].as_str() <= results[1]["last_queried"].as_str(), "{trailer}");

    for (key, first) in [("series", "big"), ("last_queried", "big"), ("rules", "small"), ("newest_sample", "big")] {
        let (results, trailer) = search(&node, &[("sort_by", key), ("sort_dir", "dsc"), ("limit", "1")]).await;
        assert_eq!(column(&results, "/name"), json!([first]), "{key}");
        assert_eq!(json!([trailer["has_more"], trailer["total"]]), json!([true, 3]));
    }
    let (results, _) = search(&node, &[("match[]", r#"{job="a"}"#), ("match[]", r#"big{job!="b"}"#)]).await;
    assert_eq!(column(&results, "/series"), json!([1]));
    node.assert_rejects("search/metric_names", &[("sort_by", "series")], "invalid sort_by").await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metric_names_are_found_by_type_and_help() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let family = |name: &str, kind: MetricType, help: &str| MetricMetadata {
        r#type: kind as i32,
        metric_family_name: name.to_owned(),
        help: help.to_owned(),
        unit: String::new(),
    };
    let request = WriteRequest {
        timeseries: ["rpc_bucket", "jobs", "jobs_count"].map(|name| metric(name, &[(now_ms() - 1000, 1.0)])).to_vec(),
        metadata: vec![
            family("rpc", MetricType::Histogram, "Call Latency"),
            family("jobs", MetricType::Gauge, "Queue"),
        ],
    };
    assert_eq!(node.send("application/x-protobuf", compress(&request.encode_to_vec())).await.status, 204);
    for (filter, names) in [
        (&[("type", "histogram")][..], json!(["rpc_bucket"])),
        (&[("type", "gauge")], json!(["jobs"])),
        (&[("type", "unknown")], json!(["jobs_count"])),
        (&[("search[]", "latency")], json!([])),
        (&[("search[]", "latency"), ("search_help", "true")], json!(["rpc_bucket"])),
    ] {
        assert_eq!(column(&search(&node, filter).await.0, "/name"), names, "{filter:?}");
    }
    node.assert_rejects("search/metric_names", &[("type", "meter")], "not one of counter").await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_of_all_tenants_is_no_query_of_the_callers_tenant() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    node.data_of("admin/usage", &[]).await;
    assert_eq!(node.data_of("status/top_queries", &[]).await["queries"], json!([]));
    assert_eq!(column(&node.data_of("admin/top_queries", &[]).await["queries"], "/tenant"), json!(["__admin"]));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_federated_rule_counts_for_the_tenants_that_it_reads() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("rules.yml");
    let groups = "groups: [{name: g, source_tenants: [anonymous], rules: [{alert: Secret, expr: small < 0}]}]";
    std::fs::write(&file, groups).unwrap();
    let settings = [("rule_files", file.to_str().unwrap()), ("rule_files_tenant", "owner")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    write(&node, now_ms() - MINUTE, 1).await;
    assert_eq!(node.write_as("owner", vec![metric("small", &[(now_ms() - MINUTE, 1.0)])]).await.status, 204);
    let loaded = async {
        while node.data_as(Some("owner"), "alerting/rules", &[]).await["total"] == 0 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), loaded).await.unwrap();

    let (results, _) = search(&node, &[]).await;
    assert_eq!((column(&results, "/rules"), column(&results, "/rule_names")), (json!([0, 1]), json!([[], []])));
    let of_owner = node.api_get_as(Some("owner"), "search/metric_names", &[("include_stats", "true")]).await;
    assert!(of_owner.body.contains(r#""rules":0"#), "{}", of_owner.body);
    node.stop().await;
}
