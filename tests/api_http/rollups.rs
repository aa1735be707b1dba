//! Rollups: queries give the same answers as from raw samples, at every stage of a rollup's life.

use std::path::Path;

use metrolith::env::{Rng, SeededRng};
use metrolith::model::stale_nan;
use metrolith::proto::prometheus::{Histogram, TimeSeries, histogram};
use serde_json::Value;

use super::requests::series;
use super::{TestNode, now_ms, seconds};

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;
const DAYS: i64 = 16;
const SETTINGS: [(&str, &str); 3] = [
    ("write.timeout", "2m"),
    ("limits.out_of_order_time_window", "100d"),
    ("query.features", "promql-experimental-functions"),
];

/// Functions that hours answer, and whether they give the same bits as raw samples.
const FUNCTIONS: [(&str, bool); 13] = [
    ("count_over_time", true),
    ("present_over_time", true),
    ("absent_over_time", true),
    ("first_over_time", true),
    ("last_over_time", true),
    ("ts_of_last_over_time", true),
    ("min_over_time", true),
    ("max_over_time", true),
    ("delta", true),
    ("rate", false),
    ("increase", false),
    ("sum_over_time", false),
    ("avg_over_time", false),
];

/// Midnight at the start of the data, which ends two days ago or earlier and includes two whole weeks.
fn origin() -> i64 {
    (now_ms() - (DAYS + 2) * DAY) / (7 * DAY) * (7 * DAY) - DAY
}

/// Series with gaps, jitter, resets, special values and samples exactly on the hour; and one that turns into histograms.
fn data(origin: i64, seed: u64) -> Vec<TimeSeries> {
    let rng = SeededRng::new(seed);
    let mut all: Vec<TimeSeries> = (0..5)
        .map(|n| {
            let (mut t, mut v, mut samples) = (origin, 0.0, Vec::new());
            while t < origin + DAYS * DAY {
                v = match (n, rng.below(60)) {
                    (0 | 1, 0..=3) => rng.below(5) as f64,
                    (0 | 1, _) => v + rng.below(1000) as f64 / 8.0,
                    (2, _) => 3.0,
                    _ => (rng.below(2000) as f64 - 1000.0) / 7.0,
                };
                let special = [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, stale_nan(), stale_nan()];
                samples.push((t, *special.get(rng.below(300) as usize).filter(|_| n == 4).unwrap_or(&v)));
                t += match (n, rng.below(100)) {
                    (0 | 2, _) => 12 * MINUTE,
                    (_, 0) => rng.below(30) as i64 * HOUR + 1,
                    _ => 1 + rng.below(20 * MINUTE as u64) as i64,
                };
            }
            series(&[("__name__", "x"), ("n", &n.to_string())], &samples)
        })
        .collect();
    let mut mixed = series(&[("__name__", "mixed")], &[(origin, 1.0), (origin + MINUTE, 2.0)]);
    let count = |n| Some(histogram::Count::CountInt(n));
    let zero_count = |n| Some(histogram::ZeroCount::ZeroCountInt(n));
    let sample = |n: u64| Histogram {
        count: count(n),
        zero_count: zero_count(n),
        timestamp: origin + DAY + n as i64 * 20 * MINUTE,
        ..Histogram::default()
    };
    mixed.histograms = (1..20).map(sample).collect();
    all.push(mixed);
    all
}

/// A query with its start, end and step.
type Query = (String, [i64; 3]);

/// Queries of every kind that rollups answer, each with whether it must have the same bits as from raw samples.
fn queries(origin: i64) -> Vec<(Query, bool)> {
    let (end, off_the_hour) = (origin + DAYS * DAY, origin + 3 * DAY + 1_043_000);
    let mut all = Vec::new();
    for (at, (function, is_exact)) in FUNCTIONS.into_iter().enumerate() {
        let (range, step) = [("1h", 7), ("6h4m", 5), ("1d", 12)][at % 3];
        all.push(((format!("{function}(x[{range}])"), [origin, end, step * HOUR]), is_exact));
        all.push(((format!("{function}(x[2d7m])"), [off_the_hour, end, 4 * DAY + 1]), is_exact));
    }
    for (query, is_exact) in [
        ("x", true),
        ("changes(x[5m])", true),
        ("rate(x[1h5m] offset 1h)", false),
        ("count_over_time(x[1h]) + min_over_time(x[1h])", true),
        ("count_over_time(mixed[2h])", true),
        ("histogram_count(rate(mixed[2h]))", true),
    ] {
        all.push(((query.to_owned(), [origin, end, 3 * HOUR]), is_exact));
    }
    all
}

impl TestNode {
    async fn range_at(&self, resolution: &str, (query, times): &Query) -> super::Reply {
        let [start, end, step] = times.map(seconds);
        let parameters = [("query", &**query), ("start", &start), ("end", &end), ("step", &step), ("stats", "true")];
        self.api_get("query_range", &[&parameters[..], &[("resolution", resolution)]].concat()).await
    }

    /// Checks a query against raw samples, and returns its result.
    async fn compare_with_raw(&self, query: &Query, is_exact: bool, stage: &str) -> Value {
        let (auto, raw) = (self.range_at("auto", query).await.json(), self.range_at("raw", query).await.json());
        assert_eq!(auto["status"], "success", "{stage}: {query:?}: {auto}");
        let counted = |reply: &Value| reply["data"]["stats"]["samples"]["totalQueryableSamples"].clone();
        assert_eq!(counted(&auto), counted(&raw), "{stage}: {query:?}");
        assert_eq!((&auto["infos"], &auto["warnings"]), (&raw["infos"], &raw["warnings"]), "{stage}: {query:?}");
        assert_close(&auto["data"]["result"], &raw["data"]["result"], is_exact, &format!("{stage}: {query:?}"));
        auto["data"]["result"].clone()
    }

    /// Checks all queries against raw samples, and returns their results.
    async fn check_against_raw(&self, origin: i64, stage: &str) -> Vec<Value> {
        let mut results = Vec::new();
        for (query, is_exact) in queries(origin) {
            results.push(self.compare_with_raw(&query, is_exact, stage).await);
        }
        results
    }

    /// The hours, rollups and raw samples that a query reads.
    async fn cost(&self, query: &Query) -> [u64; 3] {
        let storage = &self.range_at("auto", query).await.json()["data"]["stats"]["storage"];
        let [hours, rollups, values] =
            ["hoursRead", "rollupsRead", "samplesRead"].map(|name| storage[name].as_u64().unwrap());
        [hours, rollups, values.saturating_sub(hours)]
    }
}

fn assert_close(found: &Value, expected: &Value, is_exact: bool, context: &str) {
    match (found, expected) {
        (Value::Array(found), Value::Array(expected)) => {
            assert_eq!(found.len(), expected.len(), "{context}");
            found.iter().zip(expected).for_each(|(a, b)| assert_close(a, b, is_exact, context));
        }
        (Value::Object(_), Value::Object(_)) => {
            assert_eq!(found["metric"], expected["metric"], "{context}");
            assert_close(&found["values"], &expected["values"], is_exact, &format!("{context} {}", found["metric"]));
        }
        (Value::String(a), Value::String(b)) if a != b && !is_exact => {
            let (a, b): (f64, f64) = (a.parse().unwrap(), b.parse().unwrap());
            // The gauges are of the order of 100, and their terms cancel.
            assert!((a - b).abs() <= 1e-13 * b.abs().max(1000.0), "{context}: {a} instead of {b}");
        }
        _ => assert_eq!(found, expected, "{context}"),
    }
}

async fn node_with_history(dir: &Path, origin: i64, seed: u64) -> TestNode {
    let node = TestNode::start_with(dir, &SETTINGS, &[]).await;
    // Records the time before there is data, without which retention would pause.
    node.compact().await;
    let reply = node.write_as("anonymous", data(origin, seed)).await;
    assert_eq!(reply.status, 204, "{}", reply.body);
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_equal_those_from_raw_samples_at_every_stage() {
    let (dir, origin) = (tempfile::tempdir().unwrap(), origin());
    let node = node_with_history(dir.path(), origin, 7).await;
    let hourly = ("rate(x[1h])".to_owned(), [origin, origin + DAYS * DAY, 6 * HOUR]);
    let before = node.check_against_raw(origin, "without rollups").await;
    assert_eq!(node.cost(&hourly).await[..2], [0, 0]);

    assert!(node.compact().await["rollups"].as_u64() > Some(DAYS as u64));
    assert_eq!(node.check_against_raw(origin, "rolled up").await, before);
    let [hours, rollups, samples] = node.cost(&hourly).await;
    assert!(
        hours > 0 && (1..6).contains(&rollups) && samples == 0,
        "{hours} hours, {rollups} rollups, {samples} samples"
    );
    assert!(node.cost(&("x".to_owned(), hourly.1)).await[1] > 0);
    assert_eq!(node.cost(&(hourly.0.clone(), hourly.1.map(|t| t + 1))).await[..2], [0, 0]);

    let late = [(origin + 5 * DAY - 1, 1e6), (origin + 5 * DAY + 7, -4.0), (origin + 9 * DAY - MINUTE, 0.5)];
    let late = ["0", "new"].map(|n| series(&[("__name__", "x"), ("n", n)], &late));
    assert_eq!(node.write_as("anonymous", late.to_vec()).await.status, 204);
    let (start, end) = (seconds(origin + 6 * DAY + 17 * MINUTE), seconds(origin + 8 * DAY - 2 * MINUTE));
    let delete = [("match[]", "x{n=~'1|2'}"), ("start", &start), ("end", &end)];
    assert_eq!(node.post_form("admin/tsdb/delete_series", &delete).await.status, 204);
    let changed = node.check_against_raw(origin, "with late and deleted samples").await;
    assert_ne!(changed, before);
    node.compact().await;
    assert_eq!(node.check_against_raw(origin, "rolled up again").await, changed);
    assert_eq!(node.cost(&hourly).await[2], 0);
    assert_eq!(node.api_get("admin/tsdb/deletes", &[]).await.json()["data"][0]["state"], "finished");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn random_queries_read_hours_only_on_the_hour_and_equal_raw() {
    for seed in 1..=3 {
        let (dir, origin, rng) = (tempfile::tempdir().unwrap(), origin(), SeededRng::new(!seed));
        let node = node_with_history(dir.path(), origin, seed).await;
        node.compact().await;
        let below = |n| rng.below(n) as i64;
        for (function, is_exact) in FUNCTIONS {
            let range = (1 + below(30)) * HOUR + below(2) * below(5 * MINUTE as u64 + 1);
            let (offset, start, step) = (below(3) * HOUR, origin + below(12) * HOUR, (2 + below(11)) * HOUR);
            let query = |[offset, start, step]: [i64; 3]| {
                (format!("{function}(x[{range}ms] offset {offset}ms)"), [start, origin + DAYS * DAY, step])
            };
            let on_the_hour = query([offset, start, step]);
            node.compare_with_raw(&on_the_hour, is_exact, &format!("seed {seed}")).await;
            assert_ne!(node.cost(&on_the_hour).await[0], 0, "seed {seed}: {on_the_hour:?}");
            let mut moved = [offset, start, step];
            moved[below(3) as usize] += 1;
            assert_eq!(node.cost(&query(moved)).await[..2], [0, 0], "seed {seed}: {:?}", query(moved));
        }
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rollups_outlive_raw_samples() {
    let (dir, origin) = (tempfile::tempdir().unwrap(), origin());
    let node = node_with_history(dir.path(), origin, 7).await;
    let on_the_hour = ["rate(x[1h15s])", "x", "max_over_time(x[1d])"]
        .map(|query| (query.to_owned(), [origin, origin + DAYS * DAY, 6 * HOUR]));
    let results = async |node: &TestNode| {
        let replies = futures::future::join_all(on_the_hour.iter().map(|query| node.range_at("auto", query))).await;
        replies.iter().map(|reply| reply.json()["data"]["result"].clone()).collect::<Vec<_>>()
    };
    let before = results(&node).await;
    node.stop().await;

    let retention = [("limits.retention", "1d"), ("limits.retention_1h", "1y")];
    let node = TestNode::start_with(dir.path(), &[&SETTINGS[..], &retention].concat(), &[]).await;
    assert_eq!(node.compact().await["expired"], 0, "raw samples wait for their rollups");
    assert_ne!(node.compact().await["expired"], 0);
    assert_eq!(results(&node).await, before);
    assert_eq!(node.api_get("label/n/values", &[]).await.json()["data"].as_array().unwrap().len(), 5);

    for (start, is_warned) in [(origin + DAY + MINUTE, true), (origin - 9 * DAY, false)] {
        let (start, end) = (seconds(start), seconds(start + MINUTE));
        let delete = [("match[]", "x"), ("start", &start), ("end", &end), ("dry_run", "true")];
        assert_eq!(node.post_form("admin/tsdb/delete_series", &delete).await.json()["data"]["wholeHours"], is_warned);
    }

    let off_the_hour = ("rate(x[30m])".to_owned(), [origin + DAY + 1, origin + 2 * DAY, 10 * MINUTE]);
    let reply = node.range_at("exact", &off_the_hour).await;
    assert!(reply.status == 422 && reply.body.contains("raw samples, which have expired"), "{reply:?}");
    assert!(reply.body.contains("resolution=1h"), "the web UI offers whole hours if it finds these words: {reply:?}");
    assert_eq!(reply.json()["details"]["reason"], "raw_samples_expired", "{reply:?}");
    assert_eq!(node.range_at("raw", &off_the_hour).await.json()["data"]["result"], serde_json::json!([]));
    let aligned = node.range_at("1h", &off_the_hour).await.json();
    assert_eq!(aligned["data"]["result"][0]["values"].as_array().unwrap().len(), 25, "{aligned}");
    assert!(aligned["infos"].to_string().contains("whole hours: rate(x[1h])"), "{aligned}");

    let short = [("rate(x[1h])", HOUR), ("x", HOUR)].map(|(q, step)| (q.to_owned(), [origin, origin + 2 * DAY, step]));
    let short_results = async |node: &TestNode| {
        let replies = futures::future::join_all(short.iter().map(|query| node.range_at("auto", query))).await;
        replies.iter().map(|reply| reply.json()["data"]["result"].clone()).collect::<Vec<_>>()
    };
    let expected = short_results(&node).await;
    assert!(expected.iter().all(|result| result.as_array().unwrap().len() == 5), "{expected:?}");
    node.stop().await;
    let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    // Older raw samples must not make the time in between look complete.
    let old = series(&[("__name__", "old")], &[(origin - 30 * DAY, 1.0)]);
    assert_eq!(node.write_as("anonymous", vec![old]).await.status, 204);
    assert_eq!(short_results(&node).await, expected, "after the retention is lifted");
    let incomplete = node.range_at("exact", &off_the_hour).await.json();
    assert!(incomplete["warnings"].to_string().contains("expired under an earlier retention"), "{incomplete}");
    assert_eq!(node.range_at("auto", &short[1]).await.json()["warnings"], Value::Null);
    assert_eq!(node.api_get("label/n/values", &[]).await.json()["data"].as_array().unwrap().len(), 5);
    node.stop().await;
    let node = TestNode::start_with(dir.path(), &[&SETTINGS[..], &retention].concat(), &[]).await;
    assert_eq!(node.range_at("exact", &off_the_hour).await.status, 422);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn look_ups_find_a_series_of_which_a_rule_has_left_only_rollups() {
    let (dir, t) = (tempfile::tempdir().unwrap(), origin() + HOUR);
    let rules = [("limits.retention_rules", "[{match: dev, keep: 2d, keep_1h: 1y}]")];
    let node = TestNode::start_with(dir.path(), &[&SETTINGS[..], &rules].concat(), &[]).await;
    node.compact().await;
    let all =
        [("dev", t + 1), ("prod", t)].map(|(name, last)| series(&[("__name__", name)], &[(t - 9, 1.0), (last, 1.0)]));
    assert_eq!(node.write_as("anonymous", all.to_vec()).await.status, 204);
    node.compact().await;
    assert_eq!(
        node.range_at("raw", &("dev".to_owned(), [t, t, 1])).await.json()["data"]["result"],
        serde_json::json!([])
    );
    assert_eq!(node.api_get("label/__name__/values", &[]).await.json()["data"], serde_json::json!(["dev", "prod"]));
    let off_the_hour = async |name: &str| node.range_at("exact", &(name.to_owned(), [t + 7, t + 7, 1])).await.status;
    assert_eq!([off_the_hour("dev").await, off_the_hour("prod").await], [422, 200]);
    for (name, is_warned) in [("dev", true), ("prod", false)] {
        let (start, end) = (seconds(t - 5), seconds(t));
        let delete = [("match[]", name), ("start", &start), ("end", &end), ("dry_run", "true")];
        assert_eq!(node.post_form("admin/tsdb/delete_series", &delete).await.json()["data"]["wholeHours"], is_warned);
    }
    let answers = async |node: &TestNode| {
        let mut answers = vec![node.api_get("label/__name__/values", &[]).await.json()["data"].clone()];
        for query in ["dev", "count_over_time(dev[1h])"] {
            let reply = node.range_at("auto", &(query.to_owned(), [t, t + HOUR, HOUR])).await.json();
            assert_eq!(reply["data"]["result"].as_array().unwrap().len(), 1, "{query}: {reply}");
            answers.push(reply["data"]["result"].clone());
        }
        answers
    };
    let expected = answers(&node).await;
    node.stop().await;

    let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    assert_eq!(answers(&node).await, expected, "after the rule is removed");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_whose_blocks_exceed_the_memory_budget_is_read_in_slices() {
    let (dir, origin, rng) = (tempfile::tempdir().unwrap(), origin(), SeededRng::new(3));
    let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    for day in 0..DAYS {
        let samples = || {
            (0..1440)
                .map(|i| (origin + day * DAY + i * MINUTE, f64::from_bits(rng.next_u64() >> 12)))
                .collect::<Vec<_>>()
        };
        let noise = (0..8).map(|n| series(&[("__name__", "x"), ("n", &n.to_string())], &samples())).collect();
        assert_eq!(node.write_as("anonymous", noise).await.status, 204);
        node.flush().await;
    }
    let query = |text: &str| (text.to_owned(), [origin + 1000, origin + DAYS * DAY, 5 * HOUR]);
    let (independent, dependent) = (query("sum(max_over_time(x[7h]))"), query("max_over_time(x[7h]) * x @ end()"));
    let whole = node.range_at("raw", &independent).await.json()["data"].clone();
    node.stop().await;

    let node = TestNode::start_with(dir.path(), &[&SETTINGS[..], &[("query.max_bytes", "1MiB")]].concat(), &[]).await;
    let sliced = node.range_at("raw", &independent).await.json();
    assert_eq!(sliced["data"]["result"], whole["result"], "{}", sliced["error"]);
    let counted = |data: &Value| data["stats"]["samples"]["totalQueryableSamples"].clone();
    assert_eq!(counted(&sliced["data"]), counted(&whole));
    let refused = node.range_at("raw", &dependent).await;
    assert!(refused.status == 422 && refused.body.contains("query.max_bytes"), "{refused:?}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_series_limit_applies_to_all_slices_together() {
    let (dir, origin, rng) = (tempfile::tempdir().unwrap(), origin(), SeededRng::new(3));
    let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    for day in 0..DAYS {
        let sample = |i| (origin + day * DAY + i * MINUTE, f64::from_bits(rng.next_u64() >> 12));
        let new_series =
            |n| series(&[("__name__", "x"), ("n", &format!("{day}-{n}"))], &Vec::from_iter((0..1440).map(sample)));
        assert_eq!(node.write_as("anonymous", (0..8).map(new_series).collect()).await.status, 204);
    }
    node.stop().await;
    let query = ("sum(max_over_time(x[7h]))".to_owned(), [origin + 1000, origin + DAYS * DAY, 5 * HOUR]);
    for (limit, status) in [(8 * DAYS, 200), (8 * DAYS - 1, 422)] {
        let limit = limit.to_string();
        let limits = [("query.max_bytes", "1MiB"), ("limits.max_fetched_series_per_query", &limit)];
        let node = TestNode::start_with(dir.path(), &[&SETTINGS[..], &limits].concat(), &[]).await;
        let response = node.range_at("raw", &query).await;
        assert_eq!(response.status, status, "{response:?}");
        assert_eq!(response.body.contains("max_fetched_series_per_query"), status == 422, "{response:?}");
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_raw_block_under_a_pending_delete_does_not_stall_the_compactor() {
    let (dir, monday) = (tempfile::tempdir().unwrap(), origin() + DAY);
    let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    let write = async |t: i64| {
        let all = ["0", "1"].map(|n| series(&[("__name__", "x"), ("n", n)], &[(t + HOUR, 1.0)]));
        assert_eq!(node.write_as("anonymous", all.to_vec()).await.status, 204);
    };
    write(monday).await;
    node.compact().await;
    std::fs::remove_dir_all(dir.path().join("data/bucket/tables/anonymous/resolution=raw")).unwrap();
    write(monday + DAY).await;
    assert_eq!(node.post_form("admin/tsdb/delete_series", &[("match[]", "x{n='0'}")]).await.status, 204);
    let pass = tokio::time::timeout(std::time::Duration::from_secs(120), node.compact()).await;
    assert_eq!(pass.expect("the pass ends")["failed"], 0);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_compaction_rolls_up_yesterday_although_today_has_samples() {
    let (dir, now) = (tempfile::tempdir().unwrap(), now_ms());
    let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    for t in [now - DAY, now] {
        assert_eq!(node.write_as("anonymous", vec![series(&[("__name__", "x")], &[(t, 1.0)])]).await.status, 204);
    }
    node.flush().await;
    assert_ne!(node.compact().await["rollups"], 0);
    node.stop().await;
}
