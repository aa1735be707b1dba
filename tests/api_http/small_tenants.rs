//! Tenants gain and lose shards with their series, without losing a sample.

use std::collections::BTreeSet;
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

/// Checks that each series has two samples, in heads and in blocks. Returns how many shards of `epoch` each tenant used.
async fn blocks(node: &TestNode, dir: &Path, tenants: &[(&str, usize)], (epoch, t): (u64, i64)) -> Vec<usize> {
    for _ in 0..2 {
        for (tenant, size) in tenants {
            let found = node.instant_as(Some(tenant), "sum(count_over_time(m[1m]))", t).await;
            assert!(found.contains(&format!("\"{}\"", 2 * size)), "{tenant}: {found}");
        }
        node.flush().await;
    }
    tenants.iter().map(|(tenant, _)| flushed_shards(dir, tenant, epoch)).collect()
}

fn flushed_shards(dir: &Path, tenant: &str, epoch: u64) -> usize {
    let dates = std::fs::read_dir(dir.join("data/bucket/tables").join(tenant).join("resolution=raw/kind=series"));
    let files = dates.unwrap().flat_map(|date| std::fs::read_dir(date.unwrap().path()).unwrap());
    let names = Vec::from_iter(files.map(|file| file.unwrap().file_name().into_string().unwrap()));
    let shards = names.iter().filter_map(|name| name.strip_prefix(&format!("{epoch}-"))?.split('-').next());
    BTreeSet::from_iter(shards).len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_gains_shards_without_an_epoch() {
    for (size, expected) in [(700, 3), (2000, 12)] {
        let (dir, mut tenants) = (tempfile::tempdir().unwrap(), [("small", 400), ("growing", size)]);
        let (node, t) = (TestNode::start_with(dir.path(), &SETTINGS, &[]).await, now_ms());
        write(&node, &tenants, t).await;
        node.flush().await;
        while flushed_shards(dir.path(), "growing", 1) < expected {
            assert!(tenants[1].1 < size + 700, "the tenant gains no shards");
            tokio::time::sleep(Duration::from_millis(500)).await;
            let new =
                (tenants[1].1..).take(20).map(|n| series(&[("__name__", "m"), ("n", &n.to_string())], &[(t, 1.0)]));
            assert_eq!(node.write_as("growing", new.collect()).await.status, 204);
            tenants[1].1 += 20;
            node.flush().await;
        }
        node.stop().await;
        let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
        write(&node, &tenants, t + 1).await;
        assert_eq!(blocks(&node, dir.path(), &tenants, (1, t + 1)).await, [1, expected]);
        wait_for_epoch(&node, 1).await;
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_histogram_lies_in_one_shard() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms());
    let node = TestNode::start_with(dir.path(), &[SETTINGS[0], ("small_tenant_series", "0")], &[]).await;
    let bucket = |le: u32| series(&[("__name__", "h_bucket"), ("le", &le.to_string())], &[(t, 1.0)]);
    let totals = ["h_sum", "h_count"].map(|name| series(&[("__name__", name)], &[(t, 1.0)]));
    assert_eq!(node.write((0..40).map(bucket).chain(totals).collect()).await.status, 204);
    node.flush().await;
    assert_eq!(flushed_shards(dir.path(), "anonymous", 1), 1);
    node.stop().await;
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
