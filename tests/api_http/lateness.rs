//! Late samples and history: which are stored, and the responses to their writes.

use std::time::Duration;

use metrolith::config::Limits;
use metrolith::proto::prometheus::{Exemplar, Label, MetricMetadata, TimeSeries, WriteRequest};
use prost::Message;
use reqwest::Client;

use super::requests::{compress, metric, series};
use super::{TestNode, now_ms};

const STORED: u16 = 204;
/// Writing years of history on a busy machine can exceed the default timeout.
const LONG_TIMEOUT: [(&str, &str); 1] = [("write.timeout", "2m")];

const HOUR: i64 = 3_600_000;
const DAY: i64 = 24 * HOUR;

/// Returns a recent timestamp, aligned to a second.
fn recent() -> i64 {
    now_ms() / 1000 * 1000 - 60_000
}

/// Returns one series with a sample for each age in `days`.
fn daily(name: &str, now: i64, days: std::ops::Range<i64>) -> Vec<TimeSeries> {
    let samples: Vec<(i64, f64)> = days.rev().map(|day| (now - day * DAY, day as f64)).collect();
    vec![metric(name, &samples)]
}

/// Returns the value of the first series of an instant query, or `none` if the result is empty.
async fn count(node: &TestNode, tenant: &str, query: &str) -> String {
    let result = node.instant_as(Some(tenant), query, recent()).await;
    let result: serde_json::Value = serde_json::from_str(&result).unwrap();
    result[0]["value"][1].as_str().unwrap_or("none").to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn writing_eight_years_of_history_in_one_request_is_idempotent() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &LONG_TIMEOUT, &[]).await;
    let days = 8 * 365;
    let all = daily("years", recent(), 0..days);
    for _ in 0..2 {
        let reply = node.write_as("new", all.clone()).await;
        let (status, [samples, ..]) = reply.written();
        assert_eq!((status, samples), (STORED, days.to_string().as_str()), "{}", reply.body);
    }
    assert_eq!(count(&node, "new", "count_over_time(years[10y])").await, days.to_string());
    let tables = dir.path().join("data/bucket");
    let files = walk(&tables).iter().filter(|path| path.extension().is_some_and(|e| e == "parquet")).count();
    assert!(files <= 400, "{files} files for {days} samples");
    node.stop().await;
}

fn walk(dir: &std::path::Path) -> Vec<std::path::PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { walk(&path) } else { vec![path] }).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn old_samples_of_a_live_tenant_are_accepted_only_within_its_window() {
    let dir = tempfile::tempdir().unwrap();
    let wide = Limits { out_of_order_time_window: Duration::from_secs(10 * 365 * 86_400), ..Limits::default() };
    let node = TestNode::start_with(dir.path(), &LONG_TIMEOUT, &[("wide", wide)]).await;
    let now = recent();
    let old: Vec<_> =
        (0..100).map(|n| series(&[("__name__", "old"), ("n", &n.to_string())], &[(now - 30 * DAY, 1.0)])).collect();
    for tenant in ["live", "wide"] {
        assert_eq!(node.write_as(tenant, vec![metric("up", &[(now, 1.0)])]).await.status, STORED);
    }
    let reply = node.write_as("live", old.clone()).await;
    assert_eq!((reply.status, reply.written().1[0]), (400, "0"), "{}", reply.body);
    let expected = "is older than 4h behind the tenant's newest sample of";
    assert!(
        reply.body.starts_with("100 samples rejected (100 sample_too_old)") && reply.body.contains(expected),
        "{}",
        reply.body
    );
    assert_eq!(count(&node, "live", "count(count_over_time(old[60d]))").await, "none");
    assert_eq!(node.write_as("wide", old).await.status, STORED);
    assert_eq!(count(&node, "wide", "count(count_over_time(old[60d]))").await, "100");
    // Even with a wide out-of-order window, history goes into the table rather than the heads.
    assert_eq!(node.write_as("wide", daily("years", now, 0..3000)).await.status, STORED);
    assert_eq!(count(&node, "wide", "count_over_time(years[10y])").await, "3000");
    let metrics = node.get("/metrics").await.body;
    let flushes = metrics.lines().find_map(|line| line.strip_prefix("metrolith_flushes_total ")).unwrap();
    assert!(flushes.parse::<u32>().unwrap() < 10, "{flushes} windows were flushed");
    // With the default out-of-order window, only the newest sample of a request that spans years is stored.
    let reply = node.write_as("live", daily("years", now, 0..1000)).await;
    assert_eq!((reply.status, reply.written().1[0]), (400, "1"), "{}", reply.body);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_window_recent_samples_are_rejected_only_if_out_of_order() {
    let dir = tempfile::tempdir().unwrap();
    let no_window = Limits { out_of_order_time_window: Duration::ZERO, ..Limits::default() };
    let node = TestNode::start_with(dir.path(), &[], &[("strict", no_window)]).await;
    let now = recent();
    let rows = |sender: &str, t: i64, v: f64| vec![series(&[("__name__", "live"), ("sender", sender)], &[(t, v)])];
    for n in 0..50 {
        for (sender, lag) in [("a", 0), ("b", 10 * 60_000)] {
            let reply = node.write_as("strict", rows(sender, now - 50_000 + n * 1000 - lag, 1.0)).await;
            assert_eq!(reply.status, STORED, "{}", reply.body);
        }
    }
    assert_eq!(count(&node, "strict", "sum(count_over_time(live[1h]))").await, "100");
    // Resending the newest sample or an older stored one counts as a duplicate.
    for t in [now - 1000, now - 20_000] {
        assert_eq!(node.write_as("strict", rows("a", t, 1.0)).await.status, STORED, "a repeat");
    }
    let reply = node.write_as("strict", rows("a", now - 5 * 60_000, 1.0)).await;
    assert_eq!(reply.status, 400, "{}", reply.body);
    assert!(
        reply.body.contains("sample_out_of_order") && reply.body.contains("(err-mimir-sample-out-of-order)"),
        "{}",
        reply.body
    );
    let repeated = [now - 6 * 60_000, now - 7 * 60_000, now].map(|t| rows("a", t, 1.0)).concat();
    let reply = node.write_as("strict", repeated).await;
    assert!(reply.body.starts_with("2 samples rejected (2 sample_out_of_order)"), "{}", reply.body);
    assert_eq!(count(&node, "strict", "sum(count_over_time(live[1h]))").await, "101");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unavailable_bucket_blocks_much_history_but_not_little_or_live_samples() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let now = recent();
    assert_eq!(node.write_as("t", vec![metric("up", &[(now, 1.0)])]).await.status, STORED);
    let bucket = dir.path().join("data/bucket");
    let moved_bucket = dir.path().join("away");
    std::fs::rename(&bucket, &moved_bucket).unwrap();
    std::fs::write(&bucket, "not a directory").unwrap();
    let reply = node.write_as("new", daily("years", now, 300..500)).await;
    assert_eq!(reply.status, 503, "{}", reply.body);
    assert!(reply.body.contains("upload history to the bucket"), "{}", reply.body);
    assert_eq!(node.write_as("little", daily("years", now, 300..400)).await.status, STORED);
    assert_eq!(count(&node, "little", "count_over_time(years[10y])").await, "100");
    assert_eq!(node.write_as("t", vec![metric("up", &[(now + 1000, 1.0)])]).await.status, STORED);
    std::fs::remove_file(&bucket).unwrap();
    std::fs::rename(&moved_bucket, &bucket).unwrap();
    assert_eq!(node.write_as("new", daily("years", now, 300..500)).await.status, STORED);
    assert_eq!(count(&node, "new", "count_over_time(years[10y])").await, "200");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_request_counts_the_samples_that_it_stored() {
    let (dir, now) = (tempfile::tempdir().unwrap(), recent());
    let node = TestNode::start_with(dir.path(), &[("limits.out_of_order_time_window", "1y")], &[]).await;
    let bucket = dir.path().join("data/bucket");
    std::fs::rename(&bucket, dir.path().join("away")).unwrap();
    std::fs::write(&bucket, "not a directory").unwrap();
    let reply = node.write([daily("m", now, 9..200), vec![metric("m", &[(now - 1, 1.0), (now, 1.0)])]].concat()).await;
    assert_eq!(reply.written(), (503, ["2", "0", "0"]), "{}", reply.body);
    std::fs::remove_file(&bucket).unwrap();
    std::fs::rename(dir.path().join("away"), &bucket).unwrap();
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn known_series_keep_their_quota_across_a_flush() {
    let dir = tempfile::tempdir().unwrap();
    let limited = Limits { max_global_series_per_user: 100, ..Limits::default() };
    let node = TestNode::start_with(dir.path(), &[], &[("limited", limited)]).await;
    let write = async |name: &str| {
        let rows = (0..100).map(|n| series(&[("__name__", name), ("n", &n.to_string())], &[(now_ms(), 1.0)]));
        node.write_as("limited", rows.collect()).await.status
    };
    assert_eq!([write("known").await, write("new").await], [STORED, 400]);
    for _ in 0..2 {
        node.flush().await;
        assert_eq!([write("new").await, write("known").await, write("new").await], [400, STORED, 400]);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs the address 127.0.0.2")]
async fn a_single_node_returns_503_when_two_senders_contradict_its_clock() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = TestNode::start(dir.path()).await;
    let mut replies = Vec::new();
    for sender in [1, 2, 1] {
        let address = std::net::IpAddr::from([127, 0, 0, sender]);
        node.client = Client::builder().no_proxy().local_address(address).build().unwrap();
        let ahead = now_ms() + 8 * HOUR;
        replies.push(node.write_as("t", vec![metric("up", &[(ahead, 1.0)])]).await);
    }
    assert_eq!(replies.iter().map(|reply| reply.status).collect::<Vec<_>>(), [400, 503, 503]);
    assert!(replies[2].body.contains("the samples of 2 senders are 2"), "{}", replies[2].body);
    let ready = node.get("/-/ready").await;
    assert!(ready.status == 200 && ready.body.contains("ahead of the clock of this machine"), "{}", ready.body);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exemplar_without_a_sample_is_stored_from_a_request_with_late_samples() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let now = recent();
    assert_eq!(node.write_as("t", vec![metric("up", &[(now, 1.0)])]).await.status, STORED);
    let mut exemplar_only = metric("up", &[]);
    let trace = Label { name: "trace_id".into(), value: "abc".into() };
    exemplar_only.exemplars = vec![Exemplar { labels: vec![trace], value: 1.0, timestamp: now + 1 }];
    let reply = node.write_as("t", vec![metric("late", &[(now - 3 * HOUR, 1.0), (now, 1.0)]), exemplar_only]).await;
    assert_eq!(reply.written(), (STORED, ["2", "0", "1"]), "{}", reply.body);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn self_monitoring_on_a_single_node_does_not_make_other_samples_late() {
    let dir = tempfile::tempdir().unwrap();
    let settings = [("self_monitoring.enabled", "true"), ("self_monitoring.interval", "1s")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    while node.get("/api/v1/query?query=up").await.body.contains("\"result\":[]") {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // Simulate a local clock that is six hours ahead of the senders.
    let sender_time = |n: i64| recent() - 6 * HOUR + n * 1000;
    for n in 0..5 {
        let reply = node.write_as("anonymous", vec![metric("live", &[(sender_time(n), n as f64)])]).await;
        assert_eq!(reply.written(), (STORED, ["1", "0", "0"]), "{}", reply.body);
    }
    assert_eq!(count(&node, "anonymous", "count_over_time(live[7h])").await, "5");
    // Once a client sends current samples, the older ones count as late.
    assert_eq!(node.write_as("anonymous", vec![metric("now", &[(now_ms(), 1.0)])]).await.status, STORED);
    assert_eq!(node.write_as("anonymous", vec![metric("stray", &[(sender_time(9), 9.0)])]).await.status, 400);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_samples_are_checked_for_conflicts_with_flushed_ones() {
    let dir = tempfile::tempdir().unwrap();
    let wide = Limits { out_of_order_time_window: Duration::from_secs(365 * 86_400), ..Limits::default() };
    let (node, now) = (TestNode::start_with(dir.path(), &LONG_TIMEOUT, &[("wide", wide)]).await, recent());
    let rows = |t, value| vec![metric("flushed", &[(t, value)])];
    assert_eq!(node.write(rows(now, 1.0)).await.status, STORED);
    node.flush().await;
    for _ in 0..2 {
        let conflict = node.write(rows(now, 2.0)).await;
        assert_eq!((conflict.status, conflict.written().1[0]), (400, "0"), "{}", conflict.body);
        let expected = format!("another value is stored for this timestamp of flushed: {now}");
        assert!(conflict.body.contains(&expected), "{}", conflict.body);
        let repeated = node.write(rows(now, 1.0)).await;
        assert_eq!((repeated.status, repeated.written().1[0]), (STORED, "1"), "{}", repeated.body);
    }
    // The other samples of a request with a conflict are stored.
    let mixed_rows = vec![metric("flushed", &[(now - 1000, 3.0), (now, 2.0), (now + 1000, 4.0)])];
    let reply = node.write(mixed_rows).await;
    assert_eq!((reply.status, reply.written().1[0]), (400, "2"), "{}", reply.body);
    let stored = node.instant("flushed[1m]", now + 1000).await;
    let stored: serde_json::Value = serde_json::from_str(&stored).unwrap();
    let values = stored[0]["values"].as_array().unwrap().iter().map(|point| point[1].as_str().unwrap());
    assert_eq!(values.collect::<Vec<_>>(), ["3", "1", "4"]);
    // Conflicts are also detected in history, which goes directly into the table.
    for (t, value, status) in
        [(now, 1.0, 204), (now - 9 * DAY, 1.0, 204), (now - 9 * DAY, 2.0, 400), (now - 9 * DAY, 1.0, 204)]
    {
        let reply = node.write_as("wide", rows(t, value)).await;
        assert_eq!(reply.status, status, "{value} at {t}: {}", reply.body);
    }
    assert_eq!(count(&node, "wide", "sum_over_time(flushed[10d])").await, "2");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metadata_is_stored_even_if_the_sample_is_rejected_as_out_of_order() {
    let (dir, now) = (tempfile::tempdir().unwrap(), recent());
    let node =
        TestNode::start_with(dir.path(), &[("shards", "1"), ("limits.out_of_order_time_window", "0s")], &[]).await;
    assert_eq!(node.write(vec![metric("m", &[(now, 1.0)])]).await.status, STORED);
    let metadata = MetricMetadata { metric_family_name: "m".into(), help: "its help".into(), ..Default::default() };
    let request = WriteRequest { timeseries: vec![metric("m", &[(now - 60_000, 1.0)])], metadata: vec![metadata] };
    let reply = node.send("application/x-protobuf", compress(&request.encode_to_vec())).await;
    assert_eq!(reply.status, 400, "{}", reply.body);
    assert!(node.get("/api/v1/metadata").await.body.contains("its help"));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_is_stored_with_its_new_series_after_another_sender_has_caught_up() {
    let dir = tempfile::tempdir().unwrap();
    let (node, cut_at) = (TestNode::start_with(dir.path(), &LONG_TIMEOUT, &[]).await, recent() - 30 * HOUR);
    let write = async |name: &str, t: i64| node.write_as("anonymous", vec![metric(name, &[(t, 1.0)])]).await.status;
    assert_eq!([write("slow", cut_at).await, write("fast", cut_at).await, write("fast", recent()).await], [STORED; 3]);
    assert_eq!([write("stray", cut_at + HOUR).await, write("fast", cut_at - HOUR).await], [400; 2]);
    let (start, end) = ((cut_at / HOUR + 20) * 3600, (cut_at / HOUR + 22) * 3600);
    let cached = format!("/api/v1/query_range?query=count_over_time(slow[2h])&start={start}&end={end}&step=60");
    assert!(node.get(&cached).await.body.contains("\"result\":[]"));
    for hour in (2..30).step_by(2) {
        let t = cut_at + hour * HOUR;
        assert_eq!([write("slow", t).await, write(&format!("new_{hour}"), t + HOUR).await], [STORED; 2], "{hour}");
    }
    assert_eq!(count(&node, "anonymous", "count_over_time(slow[2d])").await, "15");
    assert_eq!(node.get(&cached).await.body.matches("\"1\"]").count(), 121);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backlog_is_stored_in_any_order_but_a_sample_between_regular_ones_is_too_old() {
    let dir = tempfile::tempdir().unwrap();
    let (node, now) = (TestNode::start(dir.path()).await, recent());
    let write = async |tenant: &str, ages: &[i64]| {
        let samples = Vec::from_iter(ages.iter().map(|minutes| (now - minutes * 60_000, 1.0)));
        node.write_as(tenant, vec![metric("load", &samples)]).await.status
    };
    let backlog = Vec::from_iter((1..=420).rev());
    let oldest_first = Vec::from_iter(backlog.chunks(20));
    let newest_first = Vec::from_iter(backlog.chunks(20).rev());
    for (tenant, requests) in [("oldest", oldest_first), ("newest", newest_first)] {
        for ages in [&[422, 421][..], &[0]].into_iter().chain(requests) {
            assert_eq!(write(tenant, ages).await, 204, "{tenant} {ages:?}");
        }
        assert_eq!(count(&node, tenant, "count_over_time(load[1d])").await, "423");
    }
    assert_eq!(write("regular", &Vec::from_iter((0..=210).rev().map(|n| 2 * n))).await, 204);
    assert_eq!(write("regular", &[401]).await, 400);
    node.stop().await;
}
