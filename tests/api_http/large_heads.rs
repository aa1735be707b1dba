//! Reads of more recent series than a query may hold, beside the replicas and on a node without them.

use serde_json::Value;

use super::requests::series;
use super::{TestNode, now_ms, seconds};

const SERIES: usize = 9600;
const FILL: (&str, &str) = ("query.features", "promql-binop-fill-modifiers");
const QUANTILES: &str = "count(histogram_quantile(0.5, label_replace(a, 'le', '+Inf', '', '')))";

/// Starts a node with 12 shards, and a querier that may hold less than half of their series.
async fn holder_and_querier(dir: &std::path::Path, t: i64) -> [TestNode; 2] {
    let bucket = dir.join("bucket").display().to_string();
    let holder = TestNode::start_with(&dir.join("a"), &[("bucket", &bucket), ("shards", "12"), FILL], &[]).await;
    let row = |n: usize| {
        let labels =
            [("__name__", ["a", "b"][n % 2]), ("id", &format!("{:0>900}", n % 50)), ("n", &(n / 50).to_string())];
        series(&labels, &[(t - 15_000, 0.1), (t, 1.0 / (n + 1) as f64)])
    };
    assert_eq!(holder.write((0..SERIES).map(row).collect()).await.status, 204);
    let cluster = holder.data_as(None, "cluster", &[]).await;
    let join = cluster["nodes"][0]["grpc"].as_str().unwrap();
    let settings = [
        ("bucket", &*bucket),
        ("join", join),
        ("roles", "query"),
        ("node_name", "q"),
        ("query.max_bytes", "5MiB"),
        FILL,
    ];
    [holder, TestNode::start_with(&dir.join("b"), &settings, &[]).await]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_budget_gives_the_answers_of_a_large_one() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms());
    let ([holder, querier], time) = (holder_and_querier(dir.path(), t).await, seconds(t));
    let answers = async |node: &TestNode| {
        let mut all = Vec::<Value>::new();
        for (path, parameters) in [
            ("query", [("query", "count by (__name__) ({n!=''})"), ("time", &time)]),
            ("query", [("query", "sum(rate(a[1m])) / avg(b)"), ("time", &time)]),
            ("query", [("query", "rate(a[1m]) > 1e9 or absent(b)"), ("time", &time)]),
            ("query", [("query", "stddev(a) / quantile(0.9, b)"), ("time", &time)]),
            ("query", [("query", "sum(a or b)"), ("time", &time)]),
            ("query", [("query", "sum(a - fill (1) b)"), ("time", &time)]),
            ("query", [("query", QUANTILES), ("time", &time)]),
            ("series", [("match[]", "{n!=''}"), ("limit", "7")]),
            ("status/tsdb", [("limit", "3"), ("end", &time)]),
            ("status/usage", [("by", "metric"), ("end", &time)]),
        ] {
            all.push(node.data_as(None, path, &parameters).await);
        }
        all
    };
    let expected = answers(&holder).await;
    assert_eq!(expected[0]["result"][1]["value"][1], (SERIES / 2).to_string());
    assert_eq!(answers(&querier).await, expected);
    querier.stop().await;
    holder.stop().await;
    let bucket = dir.path().join("bucket").display().to_string();
    let small =
        TestNode::start_with(&dir.path().join("a"), &[("bucket", &bucket), ("query.max_bytes", "5MiB"), FILL], &[])
            .await;
    assert_eq!(answers(&small).await, expected);
    assert_eq!(small.api_get("query", &[("query", "{n!=''}"), ("time", &time)]).await.status, 422, "the control");
    small.stop().await;
}
