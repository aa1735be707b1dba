//! Mimir-compatible tenant limits: write rates and query limits.

use metrolith::config::Limits;

use super::requests::{metric, series};
use super::{TestNode, now_ms, seconds};

const STORED: u16 = 204;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_above_the_rate_limits_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let slow = Limits { ingestion_rate: 0.001, ..Limits::default() };
    let with_429 = Limits { request_rate: 0.001, rate_limits_answer_429: true, ..Limits::default() };
    let node = TestNode::start_with(dir.path(), &[], &[("slow", slow), ("told", with_429)]).await;
    let t = now_ms();
    for (tenant, status, setting) in [("slow", 503, "limits.ingestion_rate"), ("told", 429, "limits.request_rate")] {
        assert_eq!(node.write_as(tenant, vec![metric("first", &[(t, 1.0)])]).await.status, STORED);
        let rejection = node.write_as(tenant, vec![metric("second", &[(t, 1.0)])]).await;
        assert_eq!(rejection.status, status, "{}", rejection.body);
        // The rate is 0.001 per second and the burst is 0.01, so after the first write the next must wait 990 s.
        let wait: u64 = rejection.header("retry-after").parse().unwrap();
        assert!((980..=991).contains(&wait), "{wait}");
        assert!(rejection.body.contains(setting), "{}", rejection.body);
        let metric_line = format!("metrolith_write_rate_limited_total{{tenant=\"{tenant}\"}} 1");
        assert!(node.get("/metrics").await.body.contains(&metric_line));
        assert_eq!(node.instant_as(Some(tenant), "count({__name__=~'.+'}) == 1", t).await.matches("value").count(), 1);
    }
    assert_eq!(node.write(vec![metric("free", &[(t, 1.0)]); 2]).await.status, STORED);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn query_limits_are_enforced() {
    let dir = tempfile::tempdir().unwrap();
    let (minute, now) = (60_000, now_ms());
    let limits = Limits {
        max_fetched_series_per_query: 2,
        max_query_lookback: std::time::Duration::from_secs(1800),
        max_total_query_length: std::time::Duration::from_secs(7200),
        ..Limits::default()
    };
    let unlimited_lookback = Limits { max_query_lookback: std::time::Duration::ZERO, ..limits.clone() };
    let node = TestNode::start_with(dir.path(), &[], &[("team", limits), ("far", unlimited_lookback)]).await;
    let old = now - 50 * minute;
    let samples = [
        metric("a", &[(old, 1.0), (now - 3 * minute, 3.0), (now, 2.0)]),
        metric("b", &[(now, 1.0)]),
        metric("gone", &[(old, 1.0)]),
    ];
    assert_eq!(node.write_as("team", samples.to_vec()).await.status, STORED);
    let range_as = async |tenant: &str, query: &str, start: i64| {
        let (start, end) = (seconds(start), seconds(now));
        let parameters = [("query", query), ("start", &start), ("end", &end), ("step", "60")];
        node.api_get_as(Some(tenant), "query_range", &parameters).await
    };
    let range = async |query: &str, start: i64| range_as("team", query, start).await;
    // Run range and instant queries, before and after a flush.
    for _ in 0..2 {
        let found = range("a", now - 60 * minute).await;
        assert_eq!((found.status, found.body.matches("\"1\"").count()), (200, 0), "{}", found.body);
        assert_eq!(found.body.matches("\"2\"").count(), 1);
        let steps = range("vector(7)", now - 60 * minute).await.body.matches("\"7\"").count();
        assert_eq!(steps, 30, "steps beyond the lookback limit are omitted");
        assert_eq!(node.instant_as(Some("team"), "a or gone", old).await, "[]");
        let names = node.api_get_as(Some("team"), "label/__name__/values", &[]).await.body;
        assert!(names.contains(r#"["a","b"]"#), "{names}");
        node.flush().await;
    }
    assert_eq!(range("a", now - 121 * minute).await.status, 200, "only the range within the lookback counts");
    // The steps are within `max_query_lookback`, but their 25-minute ranges reach beyond it.
    let bypasses = async || {
        let metrics = node.get("/metrics").await.body;
        metrics.lines().find(|line| line.contains("reason=\"Hidden\"")).map(str::to_owned)
    };
    let before = bypasses().await;
    assert_eq!(range("count_over_time(a[25m])", now - 10 * minute).await.status, 200);
    assert_ne!(bypasses().await, before, "clipped windows must bypass the results cache");
    let too_long = range_as("far", "a", now - 121 * minute).await;
    assert_eq!(too_long.status, 422);
    assert!(too_long.body.contains("query spans 2h1m, limits.max_total_query_length is 2h"), "{}", too_long.body);
    assert_eq!(range("a + b", now - minute).await.status, 200);
    for query in ["a + b + a offset 1m", "{__name__=~'a|b'} or a offset 2m"] {
        let rejection = range(query, now - minute).await;
        assert_eq!(rejection.status, 422, "{query}");
        assert!(
            rejection.body.contains("more than 2 series (limits.max_fetched_series_per_query)"),
            "{}",
            rejection.body
        );
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn known_series_above_the_series_limit_survive_a_reshard() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms());
    let node = TestNode::start_with(dir.path(), &[("flush.check_interval", "100ms")], &[]).await;
    let write = async |node: &TestNode, prefix: &str, t| {
        node.write((0..40).map(|n| metric(&format!("{prefix}{n}"), &[(t, 1.0)])).collect()).await.status
    };
    assert_eq!(write(&node, "known", t).await, STORED);
    node.stop().await;

    let settings = [("flush.check_interval", "100ms"), ("limits.max_global_series_per_user", "10")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    assert_eq!(write(&node, "new", t).await, 400);
    assert_eq!(node.post_form("admin/cluster/reshard?shards=3", &[]).await.status, 204);
    let moved = async {
        while node.api_get("cluster", &[]).await.json()["data"]["epochs"].as_array().unwrap().len() > 1 {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(120), moved).await.expect("the first epoch is retired");
    assert_eq!(write(&node, "known", t + 1).await, STORED);
    assert_eq!(write(&node, "new", t + 1).await, 400);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_series_counts_once_whether_or_not_it_has_reached_the_new_epoch() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms());
    let settings = [
        ("flush.check_interval", "100ms"),
        ("limits.max_global_series_per_user", "50"),
        ("limits.series_reserve", "0"),
    ];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    let write = async |series: std::ops::Range<u32>, t| {
        node.write(series.map(|n| metric(&format!("m{n}"), &[(t, 1.0)])).collect()).await.status
    };
    assert_eq!(write(0..40, t).await, STORED);
    for (step, shards) in [(1, 3), (2, 5)] {
        assert_eq!(node.post_form(&format!("admin/cluster/reshard?shards={shards}"), &[]).await.status, 204);
        while node.api_get("cluster", &[]).await.json()["data"]["epochs"].as_array().unwrap().len() > 1 {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
        assert_eq!(write(0..20, t + step).await, STORED);
        assert_eq!(write(40..40 + 5 * step as u32, t + step).await, STORED, "moved series count only once");
    }
    assert_eq!(write(50..51, t + 3).await, 400, "series that have not moved still count");
    assert_eq!(write(0..50, t + 3).await, STORED);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_heads_take_the_series_that_move_to_a_new_epoch() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms());
    let settings =
        [("flush.check_interval", "100ms"), ("head.max_memory_bytes", "64MiB"), ("small_tenant_series", "0")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    let write = async |name: &str, t| node.write(vec![metric(name, &[(t, 1.0)])]).await;
    assert_eq!(write("known", t).await.status, STORED);
    // A file in place of the table keeps the heads from being flushed.
    let tables = dir.path().join("data/bucket/tables");
    std::fs::create_dir_all(&tables).unwrap();
    std::fs::write(tables.join("anonymous"), "").unwrap();
    let wide = |n: u32| series(&[("__name__", "wide"), ("id", &format!("{n:>2000}"))], &[(t, 1.0)]);
    let mut batches = (0..).step_by(400).map(|first| (first..first + 400).map(wide).collect());
    while node.write(batches.next().unwrap()).await.status == STORED {}
    assert_eq!(node.post_form("admin/cluster/reshard?shards=2", &[]).await.status, 204);
    for step in 1..=20 {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        let (known, new) = (write("known", t + step).await, write("new", t + step).await);
        assert_eq!([known.status, new.status], [STORED, 503], "{}", known.body);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_of_series_obeys_the_series_limit_of_queries() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &[("limits.max_fetched_series_per_query", "2")], &[]).await;
    assert_eq!(node.write(["a", "b", "c"].map(|name| metric(name, &[(now_ms(), 1.0)])).to_vec()).await.status, STORED);
    for (names, limit, status) in [("a|b", "0", 200), (".+", "2", 200), (".+", "3", 422), (".+", "0", 422)] {
        let reply = node.api_get("series", &[("match[]", &format!("{{__name__=~'{names}'}}")), ("limit", limit)]).await;
        assert_eq!(reply.status, status, "{names}, limit {limit}: {}", reply.body);
        assert_eq!(reply.body.contains("max_fetched_series_per_query"), status == 422);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flushed_series_keep_their_quota_across_a_restart() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms());
    let start = || TestNode::start_with(dir.path(), &[("limits.max_global_series_per_user", "10")], &[]);
    let series = |prefix: &str, t| (0..10).map(|n| metric(&format!("{prefix}{n}"), &[(t, 1.0)])).collect();
    let node = start().await;
    assert_eq!(node.write(series("known", t)).await.status, STORED);
    node.flush().await;
    node.stop().await;

    let node = start().await;
    assert_eq!(node.write(series("new", t + 1)).await.status, 400);
    assert_eq!(node.write(series("known", t + 1)).await.status, STORED);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cardinality_counts_a_series_once_during_a_reshard() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms());
    let node = TestNode::start_with(dir.path(), &[("flush.check_interval", "100ms")], &[]).await;
    let write = async |t| assert_eq!(node.write(vec![metric("up", &[(t, 1.0)])]).await.status, STORED);
    let statistics = async || node.api_get("status/tsdb", &[]).await.json()["data"].clone();
    // A file in place of the table keeps the old epoch from being flushed.
    let tables = dir.path().join("data/bucket/tables");
    std::fs::create_dir_all(&tables).unwrap();
    std::fs::write(tables.join("anonymous"), "").unwrap();
    write(t).await;
    assert_eq!(node.post_form("admin/cluster/reshard?shards=2", &[]).await.status, 204);
    for n in 1..=100 {
        write(t + n).await;
        if statistics().await["headStats"]["chunkCount"].as_u64() >= Some(2) {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    }
    let found = statistics().await;
    assert!(found["headStats"]["chunkCount"].as_u64() >= Some(2), "both epochs have the series: {found}");
    assert_eq!([&found["headStats"]["numSeries"], &found["seriesCountByMetricName"][0]["value"]], [1, 1]);
    let values = node.api_get("cardinality/label_values", &[("label_names[]", "__name__")]).await.json();
    assert_eq!(values["series_count_total"], 1);
    node.stop().await;
}
