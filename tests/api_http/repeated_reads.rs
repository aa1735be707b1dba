//! Selectors and look-ups that are repeated over flushed time, which the node then answers from one cache entry.

use metrolith::model::stale_nan;
use metrolith::proto::prometheus::{BucketSpan, Histogram, TimeSeries, histogram};
use serde_json::Value;

use super::requests::series;
use super::{TestNode, now_ms, seconds};

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;

const QUERIES: [&str; 6] = [
    "requests_total",
    "sum(rate(requests_total[10m]))",
    r#"avg_over_time(requests_total{pod=~"p1.*"}[50m])"#,
    "count_over_time(requests_total[3m])",
    "histogram_quantile(0.7, sum(rate(latency[10m])))",
    "resets(latency[30m])",
];

/// Pod `n` lives for an hour from minute `15 * n`. This gives its samples in `minutes`.
fn pod(n: i64, start: i64, minutes: std::ops::Range<i64>) -> Vec<TimeSeries> {
    let (name, minutes) = (format!("p{n}"), minutes.start.max(15 * n)..minutes.end.min(15 * n + 61));
    let value = |minute: i64| if minute == 15 * n + 60 { stale_nan() } else { (minute * (n + 1)) as f64 / 10.0 };
    let floats = Vec::from_iter(minutes.clone().map(|minute| (start + minute * MINUTE + n, value(minute))));
    let native = |minute: i64| Histogram {
        count: Some(histogram::Count::CountInt(3 * (minute % 40) as u64)),
        zero_count: Some(histogram::ZeroCount::ZeroCountInt(0)),
        positive_spans: vec![BucketSpan { offset: n as i32, length: 2 }],
        positive_deltas: vec![minute % 40; 2],
        timestamp: start + minute * MINUTE,
        ..Histogram::default()
    };
    let labels = |metric| [("__name__", metric), (if n == 3 { "canary" } else { "app" }, "a"), ("pod", name.as_str())];
    let latency = TimeSeries { histograms: minutes.map(native).collect(), ..series(&labels("latency"), &[]) };
    if floats.is_empty() { Vec::new() } else { vec![series(&labels("requests_total"), &floats), latency] }
}

/// Asks three times, and returns the answer, which must not change, and whether the last request read no block.
async fn repeated(node: &TestNode, path: &str, parameters: &[(&str, &str)]) -> (Value, bool) {
    let mut answers = Vec::new();
    for _ in 0..3 {
        let mut data =
            node.data_as(None, path, &[parameters, &[("nocache", "1"), ("stats", "storage")]].concat()).await;
        let storage = data.as_object_mut().and_then(|data| data.remove("stats")).unwrap_or_default()["storage"].clone();
        answers.push((data, storage["cacheHits"] == 0 && storage["cacheMisses"] == 0));
    }
    assert!(answers.iter().all(|(data, _)| *data == answers[0].0), "{path} {parameters:?}: {answers:?}");
    answers.remove(2)
}

/// The answers for ranges that move through the data, so that each finds the entries of the one before.
async fn answers(node: &TestNode, start: i64) -> Vec<Value> {
    let mut all = Vec::new();
    for (from, to) in [(20, 250), (27, 257), (130, 140), (135, 145), (170, 200)] {
        let [from, to] = [from, to].map(|minute| seconds(start + minute * MINUTE));
        let range = [("start", from.as_str()), ("end", &to), ("step", "7m")];
        for query in QUERIES {
            let (answer, is_cached) = repeated(node, "query_range", &[&range[..], &[("query", query)]].concat()).await;
            assert!(is_cached, "{query} from {from}");
            all.push(answer);
        }
        for path in ["labels", "label/pod/values"] {
            all.push(repeated(node, path, &range).await.0);
        }
        for path in ["labels", "label/pod/values", "series"] {
            all.push(repeated(node, path, &[&range[..], &[("match[]", r#"{pod=~"p.*",pod!="p4"}"#)]].concat()).await.0);
        }
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_read_gives_what_the_heads_gave_and_follows_writes_and_deletes() {
    let (dirs, start) = ([0; 2].map(|_| tempfile::tempdir().unwrap()), now_ms() / (2 * HOUR) * 2 * HOUR - 6 * HOUR);
    let settings = [("flush.check_interval", "1h"), ("limits.out_of_order_time_window", "12h")];
    let heads = TestNode::start_with(dirs[0].path(), &settings, &[]).await;
    let flushed = TestNode::start_with(dirs[1].path(), &settings, &[]).await;
    // The flush cuts through the lives of pods, and others begin after it.
    for minutes in [0..180, 180..240] {
        for node in [&heads, &flushed] {
            let all = (0..15).flat_map(|n| pod(n, start, minutes.clone())).collect();
            assert_eq!(node.write_as("anonymous", all).await.status, 204);
        }
        if minutes.start == 0 {
            flushed.flush().await;
        }
        assert_eq!(answers(&flushed, start).await, answers(&heads, start).await, "{minutes:?}");
    }
    let late =
        series(&[("__name__", "requests_total"), ("app", "a"), ("pod", "p8")], &[(start + 138 * MINUTE + 9, 1e6)]);
    for node in [&heads, &flushed] {
        assert_eq!(node.write_as("anonymous", vec![late.clone()]).await.status, 204);
    }
    let at = seconds(start + 140 * MINUTE);
    let peak = [("query", "max(max_over_time(requests_total[5m]))"), ("time", at.as_str())];
    assert_eq!(repeated(&flushed, "query", &peak).await.0["result"][0]["value"][1], "1000000");
    for node in [&heads, &flushed] {
        assert_eq!(node.post_form("admin/tsdb/delete_series", &[("match[]", r#"{pod="p8"}"#)]).await.status, 204);
    }
    for (path, parameters) in [("query", &peak[..]), ("label/pod/values", &[])] {
        assert_eq!(repeated(&flushed, path, parameters).await.0, repeated(&heads, path, parameters).await.0);
    }
    heads.stop().await;
    flushed.stop().await;
}
