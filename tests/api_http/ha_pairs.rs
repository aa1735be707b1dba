//! An HA pair is a property of the sender: a cluster label that targets or exporters set makes and breaks no pair.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use super::requests::series;
use super::{TestNode, now_ms};

async fn start(dir: &Path) -> TestNode {
    TestNode::start_with(dir, &[("limits.accept_ha_samples", "true"), ("limits.ha_max_clusters", "10")], &[]).await
}

/// Sends a series for each `metric:cluster` of `text`. The tenant keeps cases apart.
async fn send(node: &TestNode, tenant: &str, (site, replica): (&str, &str), text: &str, t: i64) {
    let row = |(name, cluster)| {
        series(&[("__name__", name), ("__replica__", replica), ("cluster", cluster), ("site", site)], &[(t, 1.0)])
    };
    let reply = node.write_as(tenant, text.split(' ').filter_map(|one| one.split_once(':')).map(row).collect()).await;
    assert_eq!(reply.status, 204, "{tenant}: {reply:?}");
}

/// The number of samples of a site at `t`.
async fn stored(node: &TestNode, tenant: &str, site: &str, t: i64) -> usize {
    let query = format!("{{site='{site}'}}[10m]");
    let data = node.data_as(Some(tenant), "query", &[("query", &query)]).await;
    let points = data["result"].as_array().unwrap().iter().flat_map(|one| one["values"].as_array().unwrap());
    points.filter(|point| (point[0].as_f64().unwrap() * 1000.0).round() as i64 == t).count()
}

async fn elections(node: &TestNode, tenant: &str) -> Vec<Value> {
    let data = node.data_as(Some(tenant), "status/ha_tracker", &[]).await;
    data.as_array().unwrap().iter().map(|one| one["cluster"].clone()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn two_sites_with_the_same_label_each_store_one_copy() {
    let (dir, now) = (tempfile::tempdir().unwrap(), now_ms() - 5000);
    let node = start(dir.path()).await;
    for (case, requests) in [
        ("exporter", &["m:search up:SITE", "n:search"][..]),
        ("exporter-apart", &["up:SITE", "m:search n:search"]),
        ("target", &["up:search up:SITE", "n:search"]),
        ("no-up", &["m:search m:SITE n:search"]),
    ] {
        let servers = [("eu", "eu-0"), ("us", "us-0"), ("eu", "eu-1"), ("us", "us-1")];
        for (t, (site, replica)) in (now..).zip(servers.into_iter().chain(servers)) {
            for request in requests {
                send(&node, case, (site, replica), &request.replace("SITE", site), t).await;
            }
            let expected = if replica.ends_with('0') { 3 } else { 0 };
            assert_eq!(stored(&node, case, site, t).await, expected, "{case}: {replica}");
        }
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exporters_series_fail_over_with_their_site_although_replicas_have_the_same_names() {
    let (dir, start_ms) = (tempfile::tempdir().unwrap(), now_ms() - 100_000);
    let node = start(dir.path()).await;
    for (second, site, replica, expected) in [
        (0, "eu", "a", 2),
        (1, "us", "a", 2),
        (2, "eu", "b", 0),
        (3, "us", "b", 0),
        (40, "eu", "b", 2),
        (41, "us", "a", 2),
        (42, "eu", "a", 0),
    ] {
        let t = start_ms + second * 1000;
        send(&node, "t", (site, replica), &format!("m:search up:{site}"), t).await;
        assert_eq!(stored(&node, "t", site, t).await, expected, "{site} {replica} at {second}");
    }
    assert_eq!(elections(&node, "t").await, ["eu", "us"]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn twins_that_have_each_won_an_election_store_one_copy() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    send(&node, "t", ("eu", "a"), "up:prod", now_ms() - 3).await;
    send(&node, "t", ("eu", "b"), "up:db", now_ms() - 2).await;
    // Standbys are recorded in the background.
    for round in 0.. {
        let (t, mut counts) = (now_ms(), Vec::new());
        for (t, replica) in [(t, "a"), (t + 1, "b")] {
            send(&node, "t", ("eu", replica), "up:prod up:db m:search", t).await;
            counts.push(stored(&node, "t", "eu", t).await);
        }
        assert!(counts[0] + counts[1] >= 3 && round < 300, "{counts:?}");
        if counts == [1, 2] {
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exporters_many_values_cost_no_series_and_leave_room_for_other_pairs() {
    let (dir, now) = (tempfile::tempdir().unwrap(), now_ms() - 5000);
    let node = start(dir.path()).await;
    let upstreams = String::from_iter((0..250).map(|n| format!("m:upstream-{n} ")));
    for (case, metric, count) in [("up", "up", 2), ("no-up", "n", 6)] {
        for t in [now, now + 1] {
            send(&node, case, ("eu", "a"), &format!("{upstreams}{metric}:eu"), t).await;
            assert_eq!(stored(&node, case, "eu", t).await, 251, "{case}");
        }
        send(&node, case, ("us", "c"), &format!("{metric}:us {upstreams}"), now).await;
        assert_eq!(stored(&node, case, "us", now).await, 251, "{case}");
        assert_eq!(elections(&node, case).await.len(), count, "{case}");
    }
    send(&node, "up", ("eu", "b"), &format!("{upstreams}up:eu"), now + 2).await;
    assert_eq!(stored(&node, "up", "eu", now + 2).await, 0);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_without_a_cluster_are_no_pair_although_their_exporters_have_one() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms() - 5000);
    let node = start(dir.path()).await;
    for site in ["eu", "us"] {
        send(&node, "t", (site, site), "up: m:search", t).await;
        send(&node, "t", (site, site), "n:search o:other", t).await;
        assert_eq!(stored(&node, "t", site, t).await, 4, "{site}");
    }
    node.stop().await;
}
