//! Tenants gain and lose shards with their series, without losing a sample.

use std::path::Path;
use std::time::Duration;

use super::requests::series;
use super::{TestNode, now_ms};

/// A shard holds 500 series of a tenant.
const SETTINGS: [(&str, &str); 3] =
    [("shards", "12"), ("small_tenant_series", "100"), ("flush.check_interval", "100ms")];

async fn write(node: &TestNode, tenants: &[(&str, usize)], t: i64) {
    for (tenant, size) in tenants {
        let all = (0..*size).map(|n| series(&[("__name__", "m"), ("n", &n.to_string())], &[(t, 1.0)])).collect();
        assert_eq!(node.write_as(tenant, all).await.status, 204);
    }
}

async fn wait_for_epoch(node: &TestNode, epoch: u64) {
    let moved = async {
        let expected = serde_json::json!([{ "epoch": epoch, "shards": 12 }]);
        while node.data_as(None, "cluster", &[]).await["epochs"] != expected {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), moved).await.unwrap();
}

/// Checks that each series has two samples, in heads and in blocks. Returns the blocks that `epoch` has of each tenant.
async fn blocks(node: &TestNode, dir: &Path, tenants: &[(&str, usize)], (epoch, t): (u64, i64)) -> Vec<usize> {
    for _ in 0..2 {
        for (tenant, size) in tenants {
            let found = node.instant_as(Some(tenant), "sum(count_over_time(m[1m]))", t).await;
            assert!(found.contains(&format!("\"{}\"", 2 * size)), "{tenant}: {found}");
        }
        node.flush().await;
    }
    Vec::from_iter(tenants.iter().map(|(tenant, _)| {
        let dates = std::fs::read_dir(dir.join("data/bucket/tables").join(tenant).join("resolution=raw/kind=series"));
        let files = dates.unwrap().flat_map(|date| std::fs::read_dir(date.unwrap().path()).unwrap());
        files
            .filter(|file| file.as_ref().unwrap().file_name().to_string_lossy().starts_with(&format!("{epoch}-")))
            .count()
    }))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_gains_the_shards_that_its_series_need() {
    for (size, expected) in [(700, [1, 3]), (2000, [12, 12])] {
        let (dir, tenants) = (tempfile::tempdir().unwrap(), [("small", 400), ("growing", size)]);
        let (node, t) = (TestNode::start_with(dir.path(), &SETTINGS, &[]).await, now_ms());
        write(&node, &tenants[1..], t).await;
        wait_for_epoch(&node, 2).await;
        write(&node, &tenants[..1], t).await;
        write(&node, &tenants, t + 1).await;
        node.stop().await;
        let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
        assert_eq!(blocks(&node, dir.path(), &tenants, (2, t + 1)).await, expected);
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_existing_cluster_moves_its_small_tenants_to_one_shard_each() {
    let (dir, tenants) = (tempfile::tempdir().unwrap(), [("a", 200), ("b", 12)]);
    let (node, t) =
        (TestNode::start_with(dir.path(), &[SETTINGS[0], ("small_tenant_series", "0")], &[]).await, now_ms());
    write(&node, &tenants, t).await;
    node.stop().await;
    let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    wait_for_epoch(&node, 2).await;
    write(&node, &tenants, t + 1).await;
    assert_eq!(blocks(&node, dir.path(), &tenants, (2, t + 1)).await, [1, 1]);
    node.stop().await;
}
