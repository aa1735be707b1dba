//! Samples older than their tenant's retention are deleted from the table; a reload applies a new retention. Crashed
//! and paused compactors remove nothing else.

use std::path::Path;
use std::time::Duration;

use crate::support::cluster::Cluster;
use crate::support::http::Api;
use crate::support::node::Setup;
use crate::support::writer::{Row, encode};
use crate::support::{now_ms, until};

const DAY: i64 = 86_400_000;
const TIMEOUT: Duration = Duration::from_secs(180);

async fn write(api: &Api, tenant: &str, times: &[i64]) -> (u16, String) {
    let headers =
        [("Content-Type", "application/x-protobuf"), ("Content-Encoding", "snappy"), ("X-Scope-OrgID", tenant)];
    let row: Row<'_> = (vec![("__name__", "years".to_owned())], times.iter().map(|t| (*t, 1.0)).collect());
    api.post("/api/v1/write", &headers, encode(&[row])).await.unwrap()
}

/// How many samples a tenant has.
async fn count(api: &Api, tenant: &str) -> u64 {
    let form = format!("query=sum(count_over_time(years[1y]))&time={}", now_ms() / 1000);
    let headers = [("Content-Type", "application/x-www-form-urlencoded"), ("X-Scope-OrgID", tenant)];
    let (status, text) = api.post("/api/v1/query", &headers, form.into_bytes()).await.unwrap();
    assert_eq!(status, 200, "{text}");
    let response: serde_json::Value = serde_json::from_str(&text).unwrap();
    response["data"]["result"][0]["value"][1].as_str().unwrap_or("0").parse().unwrap()
}

async fn reload(api: &Api, file: &Path, text: &str) -> (u16, String) {
    std::fs::write(file, text).unwrap();
    api.post("/-/reload", &[], Vec::new()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn samples_expire_once_a_retention_is_set_and_reloaded() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("metrolith.yaml");
    std::fs::write(&file, "query:\n  timeout: 60s\n").unwrap();
    let node = Setup::new(dir.path()).flag("config", &file.display().to_string()).flag("shards", "2").start().await;
    let (api, now) = (&node.api, now_ms() / 1000 * 1000);
    // Let the compactor record the time while there is no data: retention applies only once the clock is trusted.
    assert_eq!(api.compact().await, 0);
    let days: Vec<i64> = (0..200).rev().map(|day| now - day * DAY).collect();
    for tenant in ["month", "year"] {
        assert_eq!(write(api, tenant, &days).await, (204, String::new()));
    }
    api.flush().await;

    let text = "query: {timeout: 50s}\nlimits: {retention: 30d}\noverrides:\n  year: {compactor_blocks_retention_period: 1y}\n";
    let (status, message) = reload(api, &file, text).await;
    assert_eq!(status, 200, "{message}");
    let (_, config) = api.get("/config").await.unwrap();
    assert!(config.contains(&format!("  retention: 30d # {}:2\n", file.display())), "{config}");
    assert!(config.contains("  timeout: 1m # ") && node.program.log().contains("settings=query.timeout"), "{config}");
    assert!(config.contains("overrides:\n  year:\n    retention: 1y\n"), "{config}");
    api.compact().await;
    let remaining = count(api, "month").await;
    // Thirty daily samples remain, plus those that share a four-week block with the oldest of them.
    assert!((30..=57).contains(&remaining), "{remaining}");
    assert_eq!(count(api, "year").await, 200);
    let (status, message) = write(api, "month", &[now - 31 * DAY]).await;
    assert!(status == 400 && message.contains("is older than 30d (limits.retention)"), "{status} {message}");

    // With a 30-day retention, history is written as one block per day, so that each day can expire separately.
    assert_eq!(write(api, "new", &days[days.len() - 29..]).await.0, 204);
    api.flush().await;
    let days = glob::glob(&format!("{}/data/bucket/tables/new/resolution=raw/kind=samples/*/*", dir.path().display()));
    assert_eq!(days.unwrap().count(), 29);

    let (status, message) = reload(api, &file, "limits:\n  retention: 5m\n").await;
    assert!(status == 500 && message.contains("line 2: limits.retention: must be 0s"), "{status} {message}");
    assert!(api.get("/config").await.unwrap().1.contains("  retention: 30d # "));
    node.stop().await;
}

/// Writes one sample for each of the `envs` on each of the days that are `ages` old.
async fn write_days(api: &Api, envs: &[&str], ages: &[i64]) {
    let samples: Vec<_> = ages.iter().map(|age| (now_ms() - age * DAY, 1.0)).collect();
    let row = |env: &&str| (vec![("__name__", "years".to_owned()), ("env", (*env).to_owned())], samples.clone());
    let rows: Vec<Row<'_>> = envs.iter().map(row).collect();
    crate::support::writer::import(api, &rows).await;
}

/// The number of samples of each `env`.
async fn counts(api: &Api) -> Vec<String> {
    let result = api.instant("count_over_time(years[1y])", now_ms()).await.unwrap();
    let count = |s: &serde_json::Value| format!("{} {}", s["metric"]["env"], s["value"][1]).replace('"', "");
    result.as_array().unwrap().iter().map(count).collect()
}

/// Every start lets the compactor make one more commit, and crashes it before or after that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_at_any_commit_of_a_retention_pass_removes_only_expired_samples() {
    let dir = tempfile::tempdir().unwrap();
    let setup = Setup::new(dir.path()).flag("shards", "1").flag("compaction-enabled", "false");
    let node = setup.start().await;
    node.api.compact().await;
    write_days(&node.api, &["dev", "prod"], &[200, 60, 3]).await;
    node.api.flush().await;
    node.stop().await;
    let setup =
        setup.flag("limits-retention", "100d").flag("limits-retention-rules", "[{match: '{env=\"dev\"}', keep: 20d}]");
    let (mut seen, mut crashes) = (Vec::new(), 0);
    for point in ["compact-uploaded", "compact-committed"].iter().cycle() {
        let mut node = setup.clone().env("METROLITH_CRASH_AT", point).start().await;
        seen.push(counts(&node.api).await.join(", "));
        if node.api.post("/api/v1/admin/compact", &[], Vec::new()).await.is_ok() {
            node.stop().await;
            break;
        }
        assert!(!node.program.wait_for_exit(Duration::from_secs(60)).await.success());
        crashes += 1;
        assert!(crashes < 30, "the pass does not end: {seen:?}");
    }
    seen.dedup();
    assert_eq!(seen, ["dev 3, prod 3", "dev 2, prod 2", "dev 1, prod 2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stateless_compactor_applies_only_a_retention_that_the_cluster_has() {
    let (dir, compactor_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let bucket = dir.path().join("bucket").display().to_string();
    let setup = |dir: &Path| Setup::new(dir).flag("bucket", &bucket).flag("compaction-enabled", "false");
    let ingester = setup(dir.path()).flag("shards", "1").flag("limits-retention", "100d");
    let node = ingester.start().await;
    node.api.compact().await;
    write_days(&node.api, &["prod"], &[90, 8]).await;
    let compactor = setup(compactor_dir.path()).flag("roles", "compact").flag("join", &ingester.grpc());
    let compactor = compactor.flag("node-name", "compactor").flag("limits-retention", "20d").start().await;
    post_until_done(&compactor.api, "compact").await;
    assert_eq!(counts(&node.api).await, ["prod 2"]);
    node.stop().await;
    let node = ingester.flag("limits-retention", "20d").start().await;
    until("the same compactor to expire the old day", TIMEOUT, || async {
        post_until_done(&compactor.api, "compact").await;
        (counts(&node.api).await == ["prod 1"]).then_some(())
    })
    .await;
    compactor.stop().await;
    node.stop().await;
}

/// Starts three nodes that compact only on request.
async fn cluster_with_idle_compactors(dir: &Path) -> Cluster {
    let flags = [("shards", "1"), ("compaction-enabled", "false"), ("limits-out-of-order-time-window", "100d")];
    let cluster = Cluster::start(dir, 3, &flags).await;
    // Records the time before there is data, without which retention would pause.
    cluster.apis()[0].compact().await;
    cluster
}

async fn post_until_done(api: &Api, call: &str) {
    let path = format!("/api/v1/admin/{call}");
    let is_done = |reply: &(u16, String)| matches!(reply.0, 200 | 204);
    until(call, TIMEOUT, || async { api.post(&path, &[], Vec::new()).await.ok().filter(is_done) }).await;
}

/// Node 2 begins `call` and is paused between the check of its lease and its first commit. Meanwhile node 0 deletes
/// `env="dev"`, takes the lease, rewrites the blocks and compacts. Node 2 then wakes, fails to commit, and is killed.
async fn pause_a_compactor_and_overtake_it(mut cluster: Cluster, call: &'static str, expected: &str) {
    cluster.stop(2).await;
    cluster.set_env(2, "METROLITH_CRASH_AT", "compact-uploaded:stop");
    cluster.restart(2).await;
    let apis = cluster.apis();
    let (paused, pid) = (apis[2].clone(), cluster.node(2).program.pid().to_string());
    // The request may time out while the node is stopped.
    let pass = tokio::spawn(async move { paused.post(&format!("/api/v1/admin/{call}"), &[], Vec::new()).await.ok() });
    let program = &cluster.node(2).program;
    let has_logged = async |text: &str| program.log().contains(text).then_some(());
    until("the pause between the check of the lease and the commit", TIMEOUT, || has_logged("crash point")).await;

    for call in ["tsdb/delete_series?match[]={env='dev'}", "tsdb/clean_tombstones", "compact"] {
        post_until_done(&apis[0], call).await;
    }
    let (_, deletes) = apis[0].get("/api/v1/admin/tsdb/deletes").await.unwrap();
    assert!(deletes.contains("finished") && !deletes.contains("hidden"), "{deletes}");
    assert!(std::process::Command::new("kill").args(["-CONT", &pid]).status().unwrap().success());
    if call == "compact" {
        until("the refusal of the stale commit", TIMEOUT, || has_logged("compaction failed")).await;
    }
    pass.await.unwrap();
    cluster.kill9(2);
    cluster.restart(2).await;
    cluster.wait_until_converged().await;
    for api in &cluster.apis() {
        assert_eq!(counts(api).await, [expected]);
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn a_merge_that_has_lost_its_lease_brings_nothing_back() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = cluster_with_idle_compactors(dir.path()).await;
    write_days(&cluster.apis()[0], &["dev", "prod"], &[9, 8]).await;
    write_days(&cluster.apis()[0], &["dev", "prod"], &[9, 8]).await;
    pause_a_compactor_and_overtake_it(cluster, "compact", "prod 4").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn a_rollup_that_has_lost_its_lease_brings_nothing_back() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = cluster_with_idle_compactors(dir.path()).await;
    write_days(&cluster.apis()[0], &["dev", "prod"], &[9]).await;
    pause_a_compactor_and_overtake_it(cluster, "compact", "prod 1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn a_rewrite_that_has_lost_its_lease_brings_nothing_back() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = cluster_with_idle_compactors(dir.path()).await;
    write_days(&cluster.apis()[0], &["dev", "prod", "test"], &[9, 8]).await;
    post_until_done(&cluster.apis()[0], "tsdb/delete_series?match[]={env='test'}").await;
    pause_a_compactor_and_overtake_it(cluster, "tsdb/clean_tombstones", "prod 2").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn an_expiry_that_has_lost_its_lease_removes_only_expired_samples() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = cluster_with_idle_compactors(dir.path()).await;
    write_days(&cluster.apis()[0], &["dev", "prod"], &[90, 8]).await;
    for n in 0..3 {
        cluster.stop(n).await;
        cluster.set(n, "limits-retention", "50d");
        cluster.set(n, "limits-out-of-order-time-window", "30d");
        cluster.restart(n).await;
    }
    pause_a_compactor_and_overtake_it(cluster, "compact", "prod 1").await;
}
