//! Many small tenants move to one shard each, without losing a sample.

use std::time::Duration;

use super::requests::series;
use super::{TestNode, now_ms};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_tenant_is_flushed_as_one_block_and_a_large_one_stays_spread() {
    let dir = tempfile::tempdir().unwrap();
    let settings = [("shards", "12"), ("small_tenant_series", "100"), ("flush.check_interval", "100ms")];
    let (node, t) = (TestNode::start_with(dir.path(), &settings, &[]).await, now_ms());
    let tenants: Vec<(String, usize)> =
        [("large".to_owned(), 200)].into_iter().chain((0..23).map(|n| (format!("t{n}"), 12))).collect();
    let write = async |t: i64| {
        for (tenant, size) in &tenants {
            let all = (0..*size).map(|n| series(&[("__name__", "m"), ("n", &n.to_string())], &[(t, 1.0)])).collect();
            assert_eq!(node.write_as(tenant, all).await.status, 204);
        }
    };
    write(t).await;
    let moved = async {
        while node.api_get("cluster", &[]).await.json()["data"]["epochs"]
            != serde_json::json!([{ "epoch": 2, "shards": 12 }])
        {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), moved).await.expect("a second epoch replaces the first");
    write(t + 1).await;
    for _ in 0..2 {
        for (tenant, size) in &tenants {
            let found = node.instant_as(Some(tenant), "sum(count_over_time(m[1m]))", t + 1).await;
            assert!(found.contains(&format!("\"{}\"", 2 * size)), "{tenant}: {found}");
        }
        node.flush().await;
    }
    let blocks_of_second_epoch = |tenant: &str| {
        let dates =
            std::fs::read_dir(dir.path().join("data/bucket/tables").join(tenant).join("resolution=raw/kind=series"));
        let files = dates.unwrap().flat_map(|date| std::fs::read_dir(date.unwrap().path()).unwrap());
        files.filter(|file| file.as_ref().unwrap().file_name().to_string_lossy().starts_with("2-")).count()
    };
    assert_eq!(["t0", "t22", "large"].map(blocks_of_second_epoch), [1, 1, 12]);
    node.stop().await;
}
