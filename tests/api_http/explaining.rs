//! The parameter `explain`: the cost of each expression, and the data that was read.

use serde_json::{Value, json};

use super::alerts::column;
use super::requests::series;
use super::{TestNode, now_ms, seconds};

const MINUTE: i64 = 60_000;

/// Starts a node with four series `x_total{n, odd}` of ten samples, a minute apart; series n grows by n a second.
/// Returns the time of the last sample too.
async fn start(dir: &std::path::Path) -> (TestNode, i64) {
    let (node, end) = (TestNode::start(dir).await, now_ms() - MINUTE);
    let counter = |n: i64| {
        let samples: Vec<_> = (0..10).map(|at| (end - (9 - at) * MINUTE, (1000 + n * at * 60) as f64)).collect();
        series(&[("__name__", "x_total"), ("n", &n.to_string()), ("odd", &(n % 2).to_string())], &samples)
    };
    assert_eq!(node.write((0..4).map(counter).collect()).await.status, 204);
    (node, end)
}

/// Explains a query over the last three minutes, and checks that this does not change the result.
async fn explain(node: &TestNode, query: &str, end: i64) -> Value {
    let (start, end) = (seconds(end - 2 * MINUTE), seconds(end));
    let parameters = [("query", query), ("start", &start), ("end", &end), ("step", "1m"), ("explain", "true")];
    let mut explained = node.data_of("query_range", &parameters).await;
    let explanation = explained.as_object_mut().unwrap().remove("explain").unwrap();
    assert_eq!(explained, node.data_of("query_range", &parameters[..4]).await, "{query}");
    explanation
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_expression_has_its_series_and_samples() {
    let dir = tempfile::tempdir().unwrap();
    let (node, end) = start(dir.path()).await;
    let query = "sum by (odd) ((rate(x_total[3m]) > 0.5))";
    let nodes = explain(&node, query, end).await["nodes"].take();
    let texts = json!([query, "rate(x_total[3m]) > 0.5", "rate(x_total[3m])", "x_total[3m]", "0.5"]);
    assert_eq!(column(&nodes, "/text"), texts);
    assert_eq!(json!([nodes[3]["start"], nodes[3]["end"]]), json!([20, 31]));
    assert_eq!(column(&nodes, "/parent"), json!([null, 0, 1, 2, 1]));
    assert_eq!(column(&nodes, "/seriesIn"), json!([3, 4, 4, 4, null]));
    assert_eq!(column(&nodes, "/seriesOut"), json!([2, 3, 4, 4, null]));
    assert_eq!(column(&nodes, "/samplesOut"), json!([6, 9, 12, 20, null]));
    assert_eq!(column(&nodes, "/samplesRead"), json!([null, null, null, 20, null]));
    assert_eq!(nodes[0]["meaning"], "Adds up all series, grouped by odd");
    let own_seconds: f64 = nodes.as_array().unwrap().iter().map(|node| node["seconds"].as_f64().unwrap()).sum();
    assert!((own_seconds - nodes[0]["totalSeconds"].as_f64().unwrap()).abs() < 1e-6, "{nodes}");

    for (query, series_out) in [
        ("sum(x_total) / sum(x_total)", json!([1, 1, 4, 1, null])),
        ("max_over_time(topk(1, x_total)[2m:1m])", json!([1, 1, 1, null, 4])),
        ("x_total unless x_total{odd=\"1\"} @ end()", json!([2, 4, 2])),
        ("abs(-missing) or vector(1)", json!([1, 0, 0, 0, 1, null])),
        ("timestamp(x_total)", json!([4, null])),
    ] {
        assert_eq!(column(&explain(&node, query, end).await["nodes"], "/seriesOut"), series_out, "{query}");
    }
    let shared = explain(&node, "sum(x_total) / sum(x_total)", end).await;
    assert_eq!(column(&shared["nodes"], "/reused"), json!([false, false, false, true, false]));
    let raw = node.data_of("query", &[("query", "x_total[3m]"), ("time", &seconds(end)), ("explain", "1")]).await;
    assert_eq!(column(&raw["explain"]["nodes"], "/samplesRead"), json!([12]));

    node.assert_rejects("query", &[("query", "1"), ("explain", "yes")], "must be boolean").await;
    node.assert_rejects("query", &[("query", "1 +"), ("explain", "true")], "parse error").await;
    node.assert_rejects("query", &[("query", &["x"; 501].join("+")), ("explain", "true")], "at most 1000").await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_name_the_heads_and_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let (node, end) = start(dir.path()).await;
    let explanation = explain(&node, "x_total + x_total{odd=\"1\"}", end).await;
    let reads_of = |at: usize| &explanation["reads"][explanation["nodes"][at]["read"].as_u64().unwrap() as usize];
    assert_eq!([1, 2].map(|at| &reads_of(at)["totals"]["head"]["series"]), [4, 2]);
    assert_eq!(reads_of(1)["totals"].get("block"), None);

    node.flush().await;
    let time = seconds(end);
    let data =
        node.data_of("query", &[("query", "x_total"), ("time", &time), ("explain", "1"), ("stats", "storage")]).await;
    let (totals, storage) = (&data["explain"]["reads"][0]["totals"], &data["stats"]["storage"]);
    assert_eq!(totals["head"]["series"], 0);
    // The lookback may span the blocks of two windows.
    assert!(totals["block"]["series"].as_u64() >= Some(4), "{totals}");
    let parts = |stats: &Value| stats["cacheHits"].as_u64().unwrap() + stats["cacheMisses"].as_u64().unwrap();
    assert!(parts(&totals["block"]) > 0 && parts(&totals["block"]) <= parts(storage), "{totals} {storage}");
    assert_eq!(data["stats"]["samples"].get("totalQueryableSamples"), None);
    node.stop().await;
}
