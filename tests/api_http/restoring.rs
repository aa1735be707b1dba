//! Starting on an old copy of a data directory, or on a bucket with a damaged table.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::requests::{compress, metric};
use super::{TestNode, now_ms};

impl TestNode {
    /// Writes one sample and waits until the bucket has it.
    pub(super) async fn store_sample(&self, tenant: &str, age_ms: i64) {
        assert_eq!(self.write_as(tenant, vec![metric("up", &[(now_ms() - age_ms, 1.0)])]).await.status, 204);
        assert_eq!(self.post_form("admin/cluster/flush", &[]).await.status, 204);
    }

    /// The tenant's number of samples, or the status of the failed query.
    pub(super) async fn count_stored(&self, tenant: &str) -> Result<usize, u16> {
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
async fn a_node_that_is_told_another_bucket_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let [own, other] = ["own", "other"].map(|name| dir.path().join(name).display().to_string());
    TestNode::start_with(dir.path(), &[("bucket", &own)], &[]).await.stop().await;
    let error = TestNode::try_start(dir.path(), &[("bucket", &other)], &[]).await.err().expect("started").to_string();
    assert!(error.contains(&own) && error.contains(&other), "{error}");
    // A node that is told no bucket keeps its own.
    TestNode::start(dir.path()).await.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_owner_keeps_its_samples_out_of_the_bucket() {
    let dir = tempfile::tempdir().unwrap();
    let (node, bucket) = (TestNode::start(dir.path()).await, dir.path().join("data/bucket"));
    let marker = bucket.join("_metrolith/cluster");
    let owner = fs::read(&marker).unwrap();
    fs::write(&marker, "successor").unwrap();
    // Outlasts the permission to write that the start may have got.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(node.write_as("a", vec![metric("up", &[(now_ms() - 60_000, 1.0)])]).await.status, 204);
    let reply = node.post_form("admin/flush", &[]).await;
    assert!(reply.status == 503 && reply.body.contains("successor has taken over"), "{} {}", reply.status, reply.body);
    assert!(!bucket.join("tables/a").exists());
    fs::write(&marker, owner).unwrap();
    node.store_sample("a", 1000).await;
    assert_eq!(node.count_stored("a").await, Ok(2));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_carry_a_warning_until_the_node_has_compared_itself_with_the_bucket() {
    let dir = tempfile::tempdir().unwrap();
    TestNode::start(dir.path()).await.stop().await;
    // A link to itself fails every read.
    let (owner, saved) = (dir.path().join("data/bucket/_metrolith/cluster"), dir.path().join("saved"));
    fs::rename(&owner, &saved).unwrap();
    std::os::unix::fs::symlink(&owner, &owner).unwrap();
    let node = TestNode::start(dir.path()).await;
    assert_eq!(node.write_as("a", vec![metric("up", &[(now_ms() - 1000, 1.0)])]).await.status, 204);
    assert_eq!(node.count_stored("a").await, Ok(1));

    let range = "query_range?query=up&start=0&end=600&step=60";
    let paths = [range, "query?query=sum(up)", "labels", "series?match[]=up", "query_exemplars?query=up"];
    let others = ["search/metric_names", "status/tsdb", "status/usage"];
    let check = async |has_warning: bool| {
        for path in paths.iter().chain(&others) {
            let reply = node.get(&format!("/api/v1/{path}")).await;
            let is_uncached = reply.headers.get("cache-control").is_some_and(|value| value == "no-store");
            let found = (reply.status, reply.body.contains("may be incomplete"), is_uncached);
            assert_eq!(found, (200, has_warning, has_warning), "{path}: {}", reply.body);
        }
    };
    let read = async || node.client.post(format!("{}/api/v1/read", node.url)).body(compress(&[])).send().await.unwrap();
    check(true).await;
    assert_eq!(read().await.status(), 503);
    fs::rename(&saved, &owner).unwrap();
    let compared = async {
        while read().await.status() == 503 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), compared).await.unwrap();
    check(false).await;
    node.stop().await;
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

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_table_affects_only_its_tenant_until_it_is_restored_or_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let (bucket, successor) = (dir.path().join("data/bucket"), dir.path().join("successor"));
    let node = TestNode::start(dir.path()).await;
    for tenant in ["intact", "gap", "garbled", "no-log", "gone"] {
        node.store_sample(tenant, 60_000).await;
        node.store_sample(tenant, 30_000).await;
    }
    node.stop().await;
    let first_entry = |tenant: &str| bucket.join(format!("tables/{tenant}/_delta_log/{:020}.json", 0));
    fs::rename(first_entry("gap"), dir.path().join("backup")).unwrap();
    fs::write(first_entry("garbled"), "garbage").unwrap();
    fs::remove_dir_all(bucket.join("tables/no-log/_delta_log")).unwrap();
    let owner = fs::read_to_string(bucket.join("_metrolith/cluster")).unwrap();
    let settings = [("bucket", bucket.to_str().unwrap()), ("take_over_bucket", owner.trim())];
    TestNode::start_with(&successor, &settings, &[]).await.stop().await;
    fs::remove_dir_all(bucket.join("tables/gone")).unwrap();

    let node = TestNode::start_with(&successor, &settings, &[]).await;
    node.store_sample("intact", 1000).await;
    assert_eq!(node.count_stored("intact").await, Ok(3));
    assert_eq!(node.api_get("admin/tenants", &[]).await.status, 200);
    for tenant in ["gap", "garbled", "no-log", "gone"] {
        assert_eq!(node.count_stored(tenant).await, Err(500), "{tenant}");
        assert_eq!(node.api_get_as(Some(tenant), "admin/deletes", &[]).await.status, 500, "{tenant}");
    }

    fs::rename(dir.path().join("backup"), first_entry("gap")).unwrap();
    node.store_sample("gap", 1000).await;
    assert_eq!(node.count_stored("gap").await, Ok(3));
    for tenant in ["garbled", "no-log", "gone"] {
        let delete = node.client.post(format!("{}/compactor/delete_tenant", node.url)).header("X-Scope-OrgID", tenant);
        assert_eq!(delete.send().await.unwrap().status(), 200, "{tenant}");
        node.store_sample(tenant, 1000).await;
        assert_eq!(node.count_stored(tenant).await, Ok(1), "{tenant}");
    }
    node.compact().await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn table_commands_and_a_bucket_move_name_each_damaged_table() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    for tenant in ["intact", "garbled", "gone*"] {
        node.store_sample(tenant, 1000).await;
    }
    node.stop().await;
    let bucket = dir.path().join("moved");
    fs::rename(dir.path().join("data/bucket"), &bucket).unwrap();
    fs::remove_dir_all(bucket.join("tables/gone@")).unwrap();
    fs::write(bucket.join(format!("tables/garbled/_delta_log/{:020}.json", 0)), "garbage").unwrap();
    let table = |args: &[&str]| {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_metrolith"));
        let output = command.arg("table").args(args).arg("--bucket").arg(&bucket).output().unwrap();
        (output.status.code(), String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
    };
    for args in [&["verify"][..], &["verify", "--tenant", "gone*"]] {
        let (code, out, _) = table(args);
        assert!(code == Some(1) && out.contains("gone* catalog"), "{out}");
    }
    assert_eq!(table(&["verify", "--tenant", "intact"]).0, Some(0));
    for command in ["ls", "stats"] {
        let (code, out, error) = table(&[command]);
        assert!(code == Some(1) && out.contains("intact"), "{out}");
        assert!(error.contains("tenant garbled") && error.contains("tenant gone*"), "{error}");
    }
    let settings = [("bucket", bucket.to_str().unwrap())];
    let error = TestNode::try_start(dir.path(), &settings, &[]).await.err().expect("started").to_string();
    assert!(error.contains("tenant gone*") && error.contains("A damaged table"), "{error}");
}
