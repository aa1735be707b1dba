//! The blocks that a flush leaves are merged and loaded before a query asks for them, and small queries need no thread.

use std::time::Duration;

use super::requests::series;
use super::{TestNode, now_ms, seconds};

const WINDOW: i64 = 2 * 3_600_000;

async fn wait_for(node: &TestNode, counter: &str, least: f64) {
    let value = |line: &str| line.strip_prefix(counter)?.trim().parse::<f64>().ok();
    let reached = async {
        while node.get("/metrics").await.body.lines().find_map(value).unwrap() < least {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), reached).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flushed_window_is_merged_and_its_first_query_needs_no_bucket() {
    let (dir, start) = (tempfile::tempdir().unwrap(), now_ms() / WINDOW * WINDOW - 3 * WINDOW);
    let settings = [
        ("shards", "3"),
        ("store.cache_disk_bytes", "64MiB"),
        ("flush.check_interval", "1h"),
        ("compaction.check_interval", "1d"),
    ];
    let first_query = async |node: &TestNode| {
        let time = seconds(start + WINDOW);
        let parameters = [("query", "sum(sum_over_time(load[2h]))"), ("time", &time), ("stats", "storage")];
        let data = node.data_as(None, "query", &parameters).await;
        assert_eq!(data["result"][0]["value"][1], "120000");
        assert_eq!(data["stats"]["storage"]["cacheMisses"], 0, "{data}");
    };
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    let samples = Vec::from_iter((1..=400).map(|n| (start + n * 15_000, 1.0)));
    let all = (0..300).map(|pod| series(&[("__name__", "load"), ("pod", &pod.to_string())], &samples));
    assert_eq!(node.write(all.collect()).await.status, 204);
    node.flush().await;
    wait_for(&node, "metrolith_compaction_compactions_total", 1.0).await;
    first_query(&node).await;
    assert!(
        node.get("/metrics").await.body.contains("metrolith_bucket_fetch_requests_total 0\n"),
        "it has what it wrote"
    );
    node.stop().await;

    std::fs::remove_dir_all(dir.path().join("data/cache")).unwrap();
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    // Only a block whose footers are loaded is read a second time, and these small files come whole with them.
    wait_for(&node, "metrolith_cache_hits_total", 1.0).await;
    first_query(&node).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_query_that_has_grown_sees_all_samples() {
    let (dir, now) = (tempfile::tempdir().unwrap(), now_ms());
    let node = TestNode::start(dir.path()).await;
    for (pods, is_flushed) in [(0..1, false), (1..2, false), (2..3, true), (3..3000, false)] {
        let all = pods.clone().map(|pod| series(&[("__name__", "load"), ("pod", &pod.to_string())], &[(now, 1.0)]));
        assert_eq!(node.write(all.collect()).await.status, 204);
        if is_flushed {
            node.flush().await;
        }
        // Enough to be tried on a worker again after a failed attempt.
        for _ in 0..20 {
            let sum = node.data_as(None, "query", &[("query", "sum(load)"), ("time", &seconds(now))]).await;
            assert_eq!(sum["result"][0]["value"][1], pods.end.to_string());
            assert_eq!(node.data_as(None, "label/pod/values", &[]).await.as_array().unwrap().len(), pods.end);
        }
    }
    node.stop().await;
}
