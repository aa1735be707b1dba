//! Old samples in small requests go through the log, and reach the bucket together.

use std::path::Path;

use metrolith::config::Limits;

use super::requests::{metric, series};
use super::{TestNode, now_ms, seconds};

const HOUR: i64 = 3_600_000;
const DAY: i64 = 24 * HOUR;
const SETTINGS: [(&str, &str); 2] = [("flush.check_interval", "1h"), ("limits.out_of_order_time_window", "2y")];

/// The start of a period of 28 days, all of which is history.
fn long_ago() -> i64 {
    (now_ms() / (28 * DAY) - 6) * 28 * DAY
}

fn blocks(dir: &Path) -> usize {
    let dates = std::fs::read_dir(dir.join("data/bucket/tables/a/resolution=raw/kind=series")).into_iter().flatten();
    dates.map(|date| std::fs::read_dir(date.unwrap().path()).unwrap().count()).sum()
}

async fn write_hours(node: &TestNode, from: i64, hours: i64) {
    let samples = Vec::from_iter((0..hours).map(|hour| (from + hour * HOUR + 60_000, 1.0)));
    let reply = node.write_as("a", vec![metric("m", &samples)]).await;
    assert_eq!((reply.status, reply.written().1[0]), (204, &*hours.to_string()), "{}", reply.body);
}

/// Counts the samples of 140 days, in steps that the results cache keeps.
async fn count(node: &TestNode, from: i64) -> i64 {
    let (start, end) = (seconds(from + DAY), seconds(from + 140 * DAY));
    let query = [("query", "count_over_time(m[1d])"), ("start", &start), ("end", &end), ("step", "1d")];
    let steps = node.data_as(Some("a"), "query_range", &query).await["result"][0]["values"].take();
    steps.as_array().into_iter().flatten().map(|step| step[1].as_str().unwrap().parse::<i64>().unwrap()).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_requests_are_seen_at_once_and_become_one_block_for_each_period() {
    let (dir, from) = (tempfile::tempdir().unwrap(), long_ago());
    let mut node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    for (done, day) in (1..).zip((0..30).rev()) {
        write_hours(&node, from + day * DAY, 24).await;
        assert_eq!(count(&node, from).await, 24 * done);
    }
    assert_eq!(blocks(dir.path()), 0);
    node.stop().await;
    node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    for _ in 0..2 {
        write_hours(&node, from, 48).await;
        assert_eq!(node.write_as("a", vec![metric("m", &[(from + 60_000, 2.0)])]).await.status, 400);
        assert_eq!(count(&node, from).await, 720);
        node.flush().await;
        assert_eq!(blocks(dir.path()), 2);
    }
    // The day gets a rollup, which must not hide what the heads have.
    node.compact().await;
    assert_eq!(node.write_as("a", vec![metric("m", &[(from + 120_000, 1.0)])]).await.status, 204);
    for _ in 0..2 {
        assert_eq!(count(&node, from).await, 721);
        node.flush().await;
        node.compact().await;
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_that_fills_the_heads_is_still_stored_and_leaves_room_for_live_samples() {
    let (dir, from) = (tempfile::tempdir().unwrap(), long_ago());
    let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    for day in (0..140).step_by(10) {
        write_hours(&node, from + day * DAY, 240).await;
        let live = metric("live", &[(now_ms() - (day / 10 % 4) * 2 * HOUR, 1.0)]);
        assert_eq!(node.write_as("a", vec![live]).await.status, 204);
    }
    assert_eq!(count(&node, from).await, 140 * 24);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_uses_none_of_the_series_limit() {
    let dir = tempfile::tempdir().unwrap();
    let limits = Limits { max_global_series_per_user: 10, ..Limits::default() };
    let node = TestNode::start_with(dir.path(), &SETTINGS, &[("a", limits)]).await;
    let write = async |name, count: usize, t| {
        let all = (0..count).map(|n| series(&[("__name__", name), ("n", &n.to_string())], &[(t, 1.0)]));
        node.write_as("a", all.collect()).await.status
    };
    assert_eq!(write("old", 50, long_ago()).await, 204);
    assert_eq!(write("live", 10, now_ms()).await, 204);
    assert_eq!(write("more", 10, now_ms()).await, 400);
    node.stop().await;
}
