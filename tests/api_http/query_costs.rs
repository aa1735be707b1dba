//! What a query reads and holds follows from its answer: with joins, with short-lived series, and over months.

use std::collections::BTreeSet;

use metrolith::model::stale_nan;
use serde_json::{Value, json};

use super::requests::series;
use super::{TestNode, now_ms, seconds};

const MINUTE: i64 = 60_000;
const DAY: i64 = 1440 * MINUTE;

/// A graph of the day before `end`, with a step of a minute.
async fn explained_day(node: &TestNode, query: &str, end: i64) -> Value {
    let (start, end) = (seconds(end - DAY), seconds(end));
    let parameters = [("query", query), ("start", &start), ("end", &end), ("step", "60"), ("explain", "true")];
    node.data_as(None, "query_range", &parameters).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_reads_only_the_targets_that_can_match() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms());
    // A selector with over a hundred series makes a query large.
    let settings = [("query.samples_per_node", "20000"), ("query.features", "promql-experimental-functions")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    let target = |n: usize| {
        let (instance, team) = (format!("i{n}"), format!("t{}", n / 2));
        let of =
            |name, more| series(&[("__name__", name), ("instance", &instance), ("job", "shop"), more], &[(t, 2.0)]);
        let team = ("team", &*team);
        [of("target_info", ("version", "1.1")), of("x", ("n", "1")), of("y", ("n", "1")), of("owner", team)]
    };
    assert_eq!(node.write((0..1000).flat_map(target).collect()).await.status, 204);
    let product = "x * on (instance) group_left () owner{team='t3'}";
    for (query, results, most_read) in [
        ("info(x{instance='i7'})".to_owned(), 1, 2),
        ("info(x{instance='none'})".to_owned(), 0, 0),
        (format!("{product} / y"), 2, 6),
        (format!("y / ({product})"), 2, 6),
        // The controls: nothing narrows these.
        ("info(x)".to_owned(), 1000, 2000),
        ("(x unless on (instance) owner{team='t3'}) / y".to_owned(), 998, 2002),
    ] {
        let data = node.data_as(None, "query", &[("query", &query), ("time", &seconds(t)), ("stats", "all")]).await;
        let found = data["result"].as_array().unwrap();
        assert_eq!(found.len(), results, "{query}");
        assert_eq!(data["stats"]["storage"]["seriesRead"], most_read, "{query}");
        assert!(found.iter().all(|series| query.starts_with("info") == (series["metric"]["version"] == "1.1")));
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn postings_make_a_query_large_and_neither_threads_nor_rounds_change_its_answer() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms() - MINUTE);
    let start = async |more: &[(&str, &str)]| {
        TestNode::start_with(dir.path(), &[&[("shards", "3"), ("write.timeout", "2m")], more].concat(), &[]).await
    };
    let ask = async |node: &TestNode, query: &str, explain: &str| {
        node.data_as(None, "query", &[("query", query), ("time", &seconds(t)), ("explain", explain)]).await
    };
    let divisions = async |node: &TestNode, query: &str| {
        let explained = ask(node, query, "true").await;
        Value::from_iter(explained["explain"]["attempts"].as_array().unwrap().iter().map(|it| it["division"].clone()))
    };
    let queries = [
        "sum by (le) (rate(x_bucket[5m]))",
        "topk(3, x_bucket)",
        "sort(x_bucket > 14990)",
        "sum(histogram_quantile(0.9, rate(x_bucket[5m])))",
        "sum(x_bucket / on (pod) group_left () x_bucket{le='+Inf'})",
    ];
    let answers = async |node: &TestNode| {
        let mut all = Vec::new();
        for query in queries {
            all.push(ask(node, query, "false").await["result"].take());
        }
        all
    };
    let node = start(&[("query.threads", "1")]).await;
    let bucket = |n: usize| {
        let (pod, le) = (format!("p{}", n / 3), ["1", "2", "+Inf"][n % 3]);
        series(&[("__name__", "x_bucket"), ("le", le), ("pod", &pod)], &[(t - MINUTE, 0.0), (t, n as f64)])
    };
    assert_eq!(node.write((0..15_000).map(bucket).collect()).await.status, 204);
    assert_eq!(divisions(&node, queries[0]).await, json!(["undivided"]));
    let expected = answers(&node).await;
    assert_eq!(expected[2].as_array().unwrap().len(), 9);
    node.stop().await;

    // Over a thousand series make a query large, and a piece is a part of a shard.
    let node =
        start(&[("query.threads", "4"), ("query.samples_per_node", "200000"), ("query.max_bytes", "6MiB")]).await;
    assert_eq!(divisions(&node, queries[0]).await, json!(["pieces"]));
    assert_eq!(divisions(&node, "sum(x_bucket{pod=~'p1.'})").await, json!(["undivided"]));
    assert_eq!(divisions(&node, queries[3]).await, json!(["rounds"]));
    assert_eq!(answers(&node).await, expected);
    node.flush().await;
    assert_eq!(answers(&node).await, expected);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn short_lived_pods_are_evaluated_in_slices_and_lasting_ones_at_once() {
    let (dir, end) = (tempfile::tempdir().unwrap(), now_ms() / DAY * DAY - DAY);
    let late = [("limits.out_of_order_time_window", "10d"), ("write.timeout", "2m")];
    let node = TestNode::start_with(dir.path(), &late, &[]).await;
    let pod = |n: i64| {
        let (born, name) = (end - DAY + (1 + 2 * n) * MINUTE, n.to_string());
        let life = [(born, n as f64), (born + 4 * MINUTE, stale_nan())];
        let on = |node| series(&[("__name__", "pod_info"), ("node", node), ("pod", &name)], &life);
        // Every tenth pod is on two nodes, which ties `topk`.
        let nodes = ["a", "b"].into_iter().take(if n % 10 == 0 { 2 } else { 1 }).map(on).collect::<Vec<_>>();
        nodes.into_iter().chain([series(&[("__name__", "memory"), ("pod", &name)], &life)])
    };
    let all_day: Vec<(i64, f64)> = (0..=360).map(|n| (end - DAY + 4 * n * MINUTE, 1.0)).collect();
    let lasting = (0..100).map(|n| series(&[("__name__", "lasting"), ("pod", &n.to_string())], &all_day));
    assert_eq!(node.write((0..700).flat_map(pod).chain(lasting).collect()).await.status, 204);
    let join = "sum by (node) (memory * on (pod) group_left (node) topk by (pod) (1, max by (pod, node) (pod_info)))";
    let whole = explained_day(&node, join, end).await;
    assert_eq!(whole["explain"]["attempts"].as_array().unwrap().len(), 1);
    node.stop().await;

    let node = TestNode::start_with(dir.path(), &[&late[..], &[("query.max_bytes", "4MiB")]].concat(), &[]).await;
    let sliced = explained_day(&node, join, end).await;
    assert_eq!(sliced["result"], whole["result"]);
    let attempts = sliced["explain"]["attempts"].as_array().unwrap();
    assert_eq!([&attempts[0]["sliceSeconds"], &attempts[0]["remedy"]], [&Value::Null, &json!("fewer_steps")]);
    assert!(attempts.iter().any(|attempt| attempt["error"].is_null() && attempt["runs"].as_u64() > Some(1)));
    let at_once = explained_day(&node, "sum(max by (pod) (lasting))", end).await;
    assert_eq!(at_once["explain"]["attempts"].as_array().unwrap().len(), 1);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rollups_of_many_series_reach_four_weeks_and_answer_look_ups() {
    let (dir, origin) = (tempfile::tempdir().unwrap(), (now_ms() / (28 * DAY) - 2) * 28 * DAY);
    // The days of a week add up to more series than a part, as in a table with millions.
    let settings =
        [("limits.out_of_order_time_window", "100d"), ("write.timeout", "2m"), ("compaction.part_series", "1000")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    let of_day = |day: i64| {
        let samples = [(origin + day * DAY + 58 * MINUTE, 1.0), (origin + day * DAY + 718 * MINUTE, 2.0)];
        let hosts = (0..200).map(move |host| format!("h{host}")).chain([format!("d{day}")]);
        // The range of one look-up lies in the gap of `away`.
        let away = (day == 0 || day == 27).then(|| "away".to_owned());
        hosts.chain(away).map(move |host| series(&[("__name__", "x"), ("host", &host)], &samples))
    };
    for day in 0..28 {
        assert_eq!(node.write(of_day(day).collect()).await.status, 204);
        node.flush().await;
    }
    let look_up = async |first_day: i64, last_day: i64| {
        let (start, end) = (seconds(origin + first_day * DAY), seconds(origin + (last_day + 1) * DAY - 1));
        node.data_as(None, "label/host/values", &[("start", &start), ("end", &end)]).await
    };
    let expected = |first_day: i64, last_day: i64| {
        let days = first_day.max(0)..=last_day.min(27);
        let away = (days.contains(&0) || days.contains(&27)).then(|| "away".to_owned());
        let hosts = (0..200).map(|host| format!("h{host}")).chain(days.map(|day| format!("d{day}"))).chain(away);
        json!(BTreeSet::from_iter(hosts))
    };
    node.compact().await;
    for (first_day, last_day) in [(-1, 30), (5, 30), (-1, 9), (3, 20)] {
        assert_eq!(look_up(first_day, last_day).await, expected(first_day, last_day), "days {first_day} to {last_day}");
    }
    let parameters =
        [("query", "sum(count_over_time(x[28d]))"), ("time", &seconds(origin + 28 * DAY)), ("stats", "all")];
    let data = node.data_as(None, "query", &parameters).await;
    assert_eq!(data["result"][0]["value"][1], (2 * (28 * 201 + 2)).to_string());
    assert!((1..7).contains(&data["stats"]["storage"]["rollupsRead"].as_u64().unwrap()), "{data}");
    node.stop().await;

    // Only a look-up that reads no raw block can answer now.
    std::fs::remove_dir_all(dir.path().join("data/bucket/tables/anonymous/resolution=raw")).unwrap();
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    let (start, end) = (seconds(origin - DAY), seconds(origin + 30 * DAY));
    assert_eq!(node.data_as(None, "label/host/values", &[("start", &start), ("end", &end)]).await, expected(0, 27));
    node.stop().await;
}
