//! The reserve above a tenant's series limit, and classic histograms at every limit.

use std::collections::BTreeMap;
use std::ops::Range;

use metrolith::model::labels::series_hash;

use super::requests::series;
use super::{TestNode, now_ms};

const LIMIT: (&str, &str) = ("limits.max_global_series_per_user", "1000");

/// Series as `name label=value …`, for each pattern of a list with each number in place of `#`.
fn many(patterns: &str, numbers: Range<usize>) -> Vec<String> {
    numbers.flat_map(|n| patterns.split(", ").map(move |pattern| pattern.replace('#', &n.to_string()))).collect()
}

fn ten_metrics(labels: &str) -> String {
    many(&format!("m# {labels}").replace("=#", "=@"), 0..10).join(", ").replace('@', "#")
}

/// It has ten parts.
fn histogram(labels: &str) -> String {
    let parts = [many("h_bucket le=#", 0..7), many("h_bucket le=+Inf, h_sum, h_count", 0..1)].concat();
    Vec::from_iter(parts.iter().map(|part| format!("{part} {labels}"))).join(", ")
}

fn shuffled(mut all: Vec<String>) -> Vec<String> {
    all.sort_by_key(|text| series_hash("", text));
    all
}

/// Returns how many are stored.
async fn send(node: &TestNode, tenant: &str, all: &[String]) -> usize {
    let mut stored = 0;
    for request in all.chunks(400) {
        let rows = request.iter().map(|text| {
            let mut labels =
                Vec::from_iter(text.split(' ').map(|word| word.split_once('=').unwrap_or(("__name__", word))));
            labels.sort_unstable();
            series(&labels, &[(now_ms(), 1.0)])
        });
        stored += node.write_as(tenant, rows.collect()).await.written().1[0].parse::<usize>().unwrap();
    }
    stored
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_explodes_stops_at_the_limit_and_a_larger_job_gets_the_reserve_after_a_restart() {
    let (dir, healthy) = (tempfile::tempdir().unwrap(), ten_metrics("job=big instance=#"));
    let explosions = [
        "requests job=bad user=#".to_owned(),
        "requests user=#".into(),
        "requests job=big instance=0 user=#".into(),
        "m0 job=bad instance=#".into(),
        "name# job=bad".into(),
        "name#".into(),
        "requests job=a user=#, requests job=b user=#, requests job=c user=#".into(),
        histogram("job=bad user=#"),
        ten_metrics("job=bad user=#"),
        ten_metrics("job=bad instance=#"),
        ten_metrics("job=#"),
    ];
    let node = TestNode::start_with(dir.path(), &[LIMIT], &[]).await;
    for (n, explosion) in explosions.iter().enumerate() {
        assert_eq!(send(&node, &format!("t{n}"), &many(&healthy, 0..70)).await, 700);
        assert_eq!(send(&node, &format!("t{n}"), &many(explosion, 0..800)[..800]).await, 300, "{explosion}");
    }
    node.stop().await;
    let node = TestNode::start_with(dir.path(), &[LIMIT], &[]).await;
    for (n, explosion) in explosions.iter().enumerate() {
        for (pods, stored) in [(70..78, 80), (78..85, 70), (85..99, 50)] {
            assert_eq!(send(&node, &format!("t{n}"), &many(explosion, 800..810)).await, 0, "{explosion}");
            assert_eq!(send(&node, &format!("t{n}"), &many(&healthy, pods)).await, stored, "{explosion}");
        }
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_explosion_in_a_nearly_full_tenant_is_not_blamed_on_the_job_that_filled_it() {
    let (dir, healthy) = (tempfile::tempdir().unwrap(), ten_metrics("job=big instance=#"));
    let node = TestNode::start_with(dir.path(), &[(LIMIT.0, "10000")], &[]).await;
    assert_eq!(send(&node, "t", &many(&healthy, 0..900)).await, 9000);
    assert_eq!(send(&node, "t", &many("requests job=bad user=#", 0..1600)).await, 1000);
    assert_eq!(send(&node, "t", &many(&healthy, 900..1000)).await, 1000);
    assert_eq!(send(&node, "t", &many("requests job=bad user=#", 1600..1700)).await, 0);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_gets_its_whole_limit_and_without_a_reserve_no_more() {
    for (reserve, above) in [("0.2", 1), ("0", 0)] {
        let dir = tempfile::tempdir().unwrap();
        let node = TestNode::start_with(dir.path(), &[LIMIT, ("limits.series_reserve", reserve)], &[]).await;
        assert_eq!(send(&node, "names", &many("name# job=a", 0..1500)).await, 1000);
        assert_eq!(send(&node, "names", &many("up job=a", 0..1)).await, above);
        let pod = [histogram("job=a instance=#"), ten_metrics("job=a instance=#")].join(", ");
        for (pods, stored) in [(0..25, 500), (25..50, 500), (50..60, 0)] {
            assert_eq!(send(&node, "rollout", &shuffled(many(&pod, pods))).await, stored);
        }
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_limit_leaves_a_histogram_in_parts() {
    for limit in [
        ("limits.max_global_series_per_user", "305"),
        ("limits.max_global_series_per_metric", "245"),
        ("limits.limits_per_label_set", "[{label_set: {job: a}, limits: {max_series: 305}}]"),
        ("limits.limits_per_label_set", "[{label_set: {}, limits: {max_series: 305}}]"),
        ("limits.limits_per_label_set", "[{label_set: {__name__: h_count}, limits: {max_series: 30}}]"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let node = TestNode::start_with(dir.path(), &[limit], &[]).await;
        send(&node, "t", &shuffled(many(&histogram("job=a user=#"), 0..120))).await;
        let mut parts = BTreeMap::new();
        for series in node.data_as(Some("t"), "series", &[("match[]", "{job='a'}")]).await.as_array().unwrap() {
            *parts.entry(series["user"].as_str().unwrap().to_owned()).or_insert(0) += 1;
        }
        assert_eq!(Vec::from_iter(parts.values().copied()), [10; 30], "{limit:?}");
        node.stop().await;

        let node = TestNode::start_with(dir.path(), &[limit], &[]).await;
        let buckets = Vec::from_iter(parts.keys().map(|user| format!("h_bucket le=9 job=a user={user}")));
        assert_eq!(send(&node, "t", &buckets).await, 30, "a new bucket at {limit:?}");
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_histogram_of_which_a_restart_has_left_one_bucket_is_completed() {
    let (dir, settings) = (tempfile::tempdir().unwrap(), [(LIMIT.0, "1"), ("shards", "1")]);
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    assert_eq!(send(&node, "t", &many("h_bucket le=3 user=#", 0..1)).await, 1);
    node.stop().await;
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    assert_eq!(send(&node, "t", &many(&histogram("user=#"), 0..5)).await, 10);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn histograms_in_the_order_of_their_buckets_stop_whole_and_a_new_bucket_takes_no_more_room() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &[LIMIT, ("shards", "1")], &[]).await;
    let mut sorted = many(&histogram("job=a user=#"), 0..300);
    sorted.sort();
    let stored = send(&node, "sorted", &sorted[..400]).await;
    // The histograms that the first request has begun fit the limit when they are complete.
    let begun = node.data_as(Some("sorted"), "label/user/values", &[]).await;
    let begun = Vec::from_iter(begun.as_array().unwrap().iter().map(|user| user.as_str().unwrap()));
    let rest = sorted[400..].iter().filter(|series| begun.contains(&series.rsplit('=').next().unwrap()));
    assert!((60..=100).contains(&begun.len()), "{}", begun.len());
    assert_eq!(stored + send(&node, "sorted", &Vec::from_iter(rest.cloned())).await, 10 * begun.len());

    assert_eq!(send(&node, "grown", &many(&histogram("job=a user=#"), 0..80)).await, 800);
    assert_eq!(send(&node, "grown", &many("h_bucket le=9 job=a user=#", 0..80)).await, 80);
    assert_eq!(send(&node, "grown", &many("up job=b instance=#", 0..120)).await, 120);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn histograms_whose_parts_travel_apart_get_exactly_the_room_that_is_left() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &[LIMIT, ("limits.series_reserve", "0"), ("shards", "1")], &[]).await;
    // A rollout that just fits, and an explosion.
    for (queues, end) in [(10, 100), (5, 100), (10, 200), (5, 200), (2, 130)] {
        let (tenant, new) = (format!("t{queues}-{end}"), many(&histogram("job=a user=#"), 50..end));
        let mut stored = send(&node, &tenant, &many(&histogram("job=a user=#"), 0..50)).await;
        for queue in (0..queues).rev() {
            stored += send(&node, &tenant, &Vec::from_iter(new.iter().skip(queue).step_by(queues).cloned())).await;
        }
        let users = node.data_as(Some(tenant.as_str()), "label/user/values", &[]).await;
        assert_eq!((stored, users.as_array().unwrap().len()), (1000, 100), "{tenant}");
    }
    node.stop().await;
}
