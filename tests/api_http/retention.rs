//! Retention rules: series expire one by one, as the configuration file says.

use serde_json::json;

use super::requests::series;
use super::{TestNode, now_ms};

const DAY: i64 = 86_400_000;

#[tokio::test(flavor = "multi_thread")]
async fn each_series_is_kept_as_long_as_its_first_rule_says() {
    let (dir, now) = (tempfile::tempdir().unwrap(), now_ms());
    let rules = "[{match: audit, keep: 0s}, {match: '{env=\"dev\"}', keep: 16d}]";
    let settings = [("write.timeout", "2m"), ("limits.retention", "64d"), ("limits.retention_rules", rules)];
    let node = TestNode::start_with(dir.path(), &settings[..1], &[]).await;
    // Records the time before there is data, without which retention would pause.
    node.compact().await;
    let samples = [100, 30, 5].map(|days| (now - days * DAY, days as f64));
    let labels = [("audit", "dev"), ("up", "dev"), ("up", "prod")];
    let all = labels.map(|(name, env)| series(&[("__name__", name), ("env", env)], &samples));
    assert_eq!(node.write_as("anonymous", all.to_vec()).await.status, 204);
    node.stop().await;
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    node.compact().await;
    // `changes` makes the first query read raw samples. The second reads rollups.
    for query in ["max_over_time({}[1y]) + 0 * changes({}[1y])", "max_over_time({}[1y])"] {
        for ((name, env), oldest) in labels.into_iter().zip(["100", "5", "30"]) {
            let query = query.replace("{}", &format!("{name}{{env='{env}'}}"));
            let result: serde_json::Value = serde_json::from_str(&node.instant(&query, now).await).unwrap();
            assert_eq!(result[0]["value"][1], json!(oldest), "{query}");
        }
    }
    let blocks = async || node.api_get("status/tsdb/blocks", &[]).await.body;
    let before = blocks().await;
    assert_eq!(node.compact().await["periods"], 0);
    assert_eq!(blocks().await, before, "a second pass rewrites nothing");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exact_query_fails_if_a_rule_left_only_the_rollups_of_its_series() {
    let (dir, day) = (tempfile::tempdir().unwrap(), (now_ms() / DAY - 40) * DAY);
    let settings = [("write.timeout", "2m"), ("limits.retention_rules", "[{match: short, keep: 8d, keep_1h: 1y}]")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    node.compact().await;
    let samples = [1, 2, 3, 4].map(|n| (day + n * 1_800_000, 1.0));
    assert_eq!(
        node.write(["short", "long"].map(|name| series(&[("__name__", name)], &samples)).to_vec()).await.status,
        204
    );
    for _ in 0..2 {
        node.compact().await;
    }
    let end = day + 7_200_000;
    for (query, value) in [("count_over_time(short[2h])", "4"), ("short", "1"), ("changes(long[2h])", "0")] {
        assert!(node.instant(query, end).await.contains(&format!(",\"{value}\"]")), "{query}");
    }
    let reply = node
        .api_get("query", &[("query", "changes(short[2h])"), ("resolution", "exact"), ("time", &super::seconds(end))])
        .await;
    assert!(reply.status == 422 && reply.body.contains("have expired"), "{reply:?}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_sample_does_not_hide_that_a_rule_has_emptied_its_day() {
    let (dir, day) = (tempfile::tempdir().unwrap(), (now_ms() / DAY - 40) * DAY);
    let settings = [("write.timeout", "2m"), ("limits.retention_rules", "[{match: short, keep: 8d, keep_1h: 1y}]")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    for (name, t) in [("short", day + 1_800_000), ("long", day + 1000)] {
        node.compact().await;
        assert_eq!(node.write(vec![series(&[("__name__", name)], &[(t, 1.0)])]).await.status, 204);
    }
    let time = super::seconds(day + 1_801_000);
    let reply = node.api_get("query", &[("query", "short"), ("resolution", "exact"), ("time", &time)]).await;
    assert!(reply.status == 422 && reply.body.contains("have expired"), "{reply:?}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sum_says_that_it_lacks_series_that_expired_under_an_earlier_rule() {
    const HOUR: i64 = DAY / 24;
    let (dir, day) = (tempfile::tempdir().unwrap(), (now_ms() / DAY - 40) * DAY);
    let start = async |rules| {
        TestNode::start_with(dir.path(), &[("write.timeout", "2m"), ("limits.retention_rules", rules)], &[]).await
    };
    let node = start("[{match: '{env=\"dev\"}', keep: 8d, keep_1h: 1y}]").await;
    node.compact().await;
    let up = |env, hours: [i64; 2]| series(&[("__name__", "up"), ("env", env)], &hours.map(|n| (day + n * HOUR, 1.0)));
    assert_eq!(node.write(vec![up("dev", [2, 9]), up("prod", [2, 5])]).await.status, 204);
    node.compact().await;
    node.stop().await;

    // At 9:00 no raw block is left. At 5:00 the expired series had no sample.
    let cases = [("sum(up)", 2, true), ("sum(up)", 9, true), ("sum(up)", 5, false), ("up{env='prod'}", 2, false)];
    let cases = cases.map(|(query, hour, is_partial)| (query, super::seconds(day + hour * HOUR + 1000), is_partial));
    for (rules, status) in [("[{match: '{env=\"dev\"}', keep: 90d, keep_1h: 1y}]", 422), ("", 200)] {
        let node = start(rules).await;
        for (query, time, is_partial) in &cases {
            let nearest = node.api_get("query", &[("query", query), ("time", time)]).await;
            assert_eq!((nearest.status, nearest.body.contains("hourly resolution")), (200, *is_partial), "{nearest:?}");
            let reply = node.api_get("query", &[("query", query), ("time", time), ("resolution", "exact")]).await;
            let expected = if *is_partial { (status, true) } else { (200, false) };
            assert_eq!((reply.status, reply.body.contains("expired")), expected, "{rules} {query} {time}: {reply:?}");
        }
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn samples_that_have_expired_for_their_series_are_rejected() {
    let (dir, now) = (tempfile::tempdir().unwrap(), now_ms());
    let rules = "[{match: audit, keep: 0s}, {match: dev, keep: 16d}]";
    let settings = [("write.timeout", "2m"), ("limits.retention", "64d"), ("limits.retention_rules", rules)];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    node.compact().await;
    let samples = [100, 30, 5].map(|days| (now - days * DAY, 1.0));
    for (name, status, written, message) in [
        ("audit", 204, "3", ""),
        ("dev", 400, "1", "is older than 16d (limits.retention_rules: dev)"),
        ("other", 400, "2", "is older than 64d (limits.retention)"),
    ] {
        let reply = node.write_as(name, vec![series(&[("__name__", name)], &samples)]).await;
        assert_eq!(reply.written(), (status, [written, "0", "0"]), "{name}: {}", reply.body);
        assert!(reply.body.contains(message), "{}", reply.body);
        let import = node.client.post(format!("{}/api/v1/import/prometheus", node.url));
        let reply = super::Reply::of(import.body(format!("{name} 1 {}\n", samples[0].0)).send().await.unwrap()).await;
        assert!(reply.status == status && reply.body.contains(message), "{reply:?}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_size_expires_the_oldest_days_and_never_the_last() {
    let (dir, now) = (tempfile::tempdir().unwrap(), now_ms());
    let node =
        TestNode::start_with(dir.path(), &[("write.timeout", "2m"), ("limits.retention_size", "1MiB")], &[]).await;
    node.compact().await;
    // Random values take their eight bytes.
    let days_after = async |start: i64, kib: i64| {
        let value = |t: i64| f64::from_bits(xxhash_rust::xxh3::xxh3_64(&t.to_le_bytes()) >> 2);
        let samples = Vec::from_iter((start..start + kib * 128).map(|t| (t, value(t))));
        assert_eq!(
            node.write(vec![series(&[("__name__", "m"), ("start", &start.to_string())], &samples)]).await.status,
            204
        );
        node.flush().await;
        node.compact().await;
        let found = node.instant("count_over_time(m[30d])", now).await;
        assert!(found.contains(&start.to_string()), "{found}");
        found.matches("start").count()
    };
    for (days_ago, left) in [(9, 1), (8, 2), (7, 2)] {
        assert_eq!(days_after((now / DAY - days_ago) * DAY + 1, 400).await, left);
    }
    assert_eq!(days_after(now - 3_600_000, 1200).await, 1);
    node.stop().await;
}
