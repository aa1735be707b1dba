//! Starting on an old copy of a data directory, or on a bucket with a damaged table.

use std::fs;
use std::path::Path;

use super::requests::metric;
use super::{TestNode, now_ms};

impl TestNode {
    /// Writes one sample and waits until the bucket has it.
    async fn store_sample(&self, tenant: &str, age_ms: i64) {
        assert_eq!(self.write_as(tenant, vec![metric("up", &[(now_ms() - age_ms, 1.0)])]).await.status, 204);
        assert_eq!(self.post_form("admin/cluster/flush", &[]).await.status, 204);
    }

    /// The tenant's number of samples, or the status of the failed query.
    async fn count_stored(&self, tenant: &str) -> Result<usize, u16> {
        let reply = self.api_get_as(Some(tenant), "query", &[("query", "up[1h]")]).await;
        let count = || reply.json()["data"]["result"][0]["values"].as_array().map_or(0, Vec::len);
        (reply.status == 200).then(count).ok_or(reply.status)
    }
}

fn copy(from: &Path, to: &Path) {
    assert!(std::process::Command::new("cp").arg("-r").args([from, to]).status().unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_refuses_an_old_copy_of_its_data_directory() {
    for later_tenant in ["known", "new"] {
        let dir = tempfile::tempdir().unwrap();
        let [original, old, bucket] = ["original", "old", "bucket"].map(|name| dir.path().join(name));
        let settings = [("bucket", bucket.to_str().unwrap())];
        let node = TestNode::start_with(&original, &settings, &[]).await;
        node.store_sample("known", 60_000).await;
        node.stop().await;
        copy(&original, &old);
        let node = TestNode::start_with(&original, &settings, &[]).await;
        node.store_sample(later_tenant, 1000).await;
        node.stop().await;

        let error = TestNode::try_start(&old, &settings, &[]).await.err().expect("started").to_string();
        for words in ["older than bucket", &format!("tenant {later_tenant}"), "--take-over-bucket"] {
            assert!(error.contains(words), "{error}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_that_the_cluster_did_not_write_do_not_stop_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    node.store_sample("a", 1000).await;
    node.stop().await;
    let tables = dir.path().join("data/bucket/tables");
    copy(&tables.join("a"), &tables.join("a-backup"));
    for (version, content) in [(1, r#"{"commitInfo":{"engineInfo":"delta-rs:1"}}"#), (2, "garbage")] {
        fs::write(tables.join(format!("a/_delta_log/{version:020}.json")), content).unwrap();
    }
    let node = TestNode::start(dir.path()).await;
    assert_eq!(node.count_stored("a").await, Ok(1));
    node.stop().await;
}
