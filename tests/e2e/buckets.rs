//! A node on a bucket whose objects are archived or lost, and the bounds by which other readers skip its files.

use std::path::Path;

use serde_json::json;

use crate::support::http::Api;
use crate::support::node::Setup;
use crate::support::s3::{S3, S3Behaviour};
use crate::support::writer::{encode, send};
use crate::support::{now_ms, python, until};

const DAY_MS: i64 = 86_400_000;

fn setup(dir: &Path) -> Setup {
    let flags = [("limits-out-of-order-time-window", "1y"), ("shards", "1"), ("compaction-check-interval", "24h")];
    flags.into_iter().fold(Setup::new(dir), |setup, (name, value)| setup.flag(name, value))
}

/// Writes a sample of `level` in each of two hours of a past day, as a block each.
async fn write_day(api: &Api, days_ago: i64) {
    for hour in [3, 9] {
        let t = (now_ms() / DAY_MS - days_ago) * DAY_MS + hour * 3_600_000 + 7000;
        let reply = send(api, encode(&[(vec![("__name__", "level".into())], vec![(t, 1.0)])])).await.unwrap();
        assert_eq!(reply.0, 204, "{reply:?}");
        api.flush().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_archived_block_costs_only_the_queries_that_need_it() {
    let dir = tempfile::tempdir().unwrap();
    let s3 = S3::start(&dir.path().join("s3")).await;
    let setup = setup(dir.path()).flag("bucket", &format!("s3://{}/prod", s3.bucket));
    let node = s3.env().iter().fold(setup, |setup, (name, value)| setup.env(name, value)).start().await;
    write_day(&node.api, 200).await;
    write_day(&node.api, 3).await;
    let date = metrolith::model::time::date_of(now_ms() - 200 * DAY_MS);
    s3.set_behaviour(S3Behaviour::Archives(date.leak()));

    let (status, summary) = node.api.post("/api/v1/admin/compact", &[], Vec::new()).await.unwrap();
    assert!(status == 200 && summary.contains(r#""failed":0"#), "{summary}");
    assert!(glob::glob(&format!("{}/s3/**/resolution=1h/**/*.parquet", dir.path().display())).unwrap().count() > 0);
    assert!(node.api.get("/metrics").await.unwrap().1.contains("quarantined_blocks 0"), "it pages nobody");
    let count = async |range: &str| node.api.get(&format!("/api/v1/query?query=count_over_time(level[{range}])")).await;
    assert!(count("100d").await.unwrap().1.contains(r#""2"]"#));
    let (status, error) = count("300d").await.unwrap();
    assert!(status == 500 && error.contains(".parquet is in an archive tier"), "{status} {error}");

    s3.set_behaviour(S3Behaviour::Healthy);
    assert!(count("300d").await.unwrap().1.contains(r#""4"]"#));
    assert!(node.api.compact().await > 0, "the block is merged once it is back");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_that_leaves_a_file_of_any_kind_missing_fails() {
    let dir = tempfile::tempdir().unwrap();
    let node = setup(dir.path()).start().await;
    let run = |arguments: &[&str]| {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_metrolith"));
        let output = command.args(arguments).current_dir(&dir).env("METROLITH_URL", &node.api.url).output().unwrap();
        (output.status.success(), String::from_utf8(output.stderr).unwrap())
    };
    let restore = || run(&["restore", "--from", "backup", "--to", "data/bucket", "--yes"]);
    let files =
        || Vec::from_iter(glob::glob(&format!("{}/data/bucket/tables/*/res*/*/*/*", dir.path().display())).unwrap());
    write_day(&node.api, 9).await;
    assert!(run(&["backup", "--to", "backup"]).0);
    let saved = Vec::from_iter(files().into_iter().map(Result::unwrap));
    write_day(&node.api, 5).await;
    node.api.compact().await;
    assert_eq!(node.api.post("/api/v1/admin/cluster/flush", &[], Vec::new()).await.unwrap().0, 204);
    let blocks = node.api.get("/api/v1/status/tsdb/blocks?include_rollups=true").await.unwrap().1;
    let is_new = |name: &str| name.starts_with("compact-") && blocks.contains(name);
    let compacted = files().into_iter().map(Result::unwrap);
    let compacted = Vec::from_iter(compacted.filter(|file| is_new(file.file_stem().unwrap().to_str().unwrap())));
    assert!(compacted.iter().any(|file| file.to_str().unwrap().contains("resolution=1h")));

    for file in compacted {
        std::fs::rename(&file, dir.path().join("aside")).unwrap();
        let (succeeds, errors) = restore();
        assert!(!succeeds && errors.contains(file.file_name().unwrap().to_str().unwrap()), "{file:?}: {errors}");
        std::fs::rename(dir.path().join("aside"), &file).unwrap();
    }
    std::fs::remove_file(&saved[0]).unwrap();
    assert!(restore().0, "a file that the backup has");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_bounds_the_times_of_each_file_that_has_some() {
    let Some(python) = python::find() else { return };
    let dir = tempfile::tempdir().unwrap();
    let node = setup(dir.path()).start().await;
    write_day(&node.api, 80).await;
    write_day(&node.api, 40).await;
    node.api.compact().await;
    write_day(&node.api, 2).await;
    assert_eq!(node.api.post("/api/v1/admin/cluster/flush", &[], Vec::new()).await.unwrap().0, 204);
    let table = dir.path().join("data/bucket/tables/anonymous");
    let found = python::run(&python, "sql/time_bounds.py", &[table.to_str().unwrap()], &[]);
    assert_eq!([&found["wrong"], &found["opened"]], [&json!([]), &json!(0)]);
    assert!(found["timed"].as_u64() > Some(9), "{found}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rule_that_expires_the_files_stops_a_new_cluster_and_is_reported_by_an_old_one() {
    let (dir, timeout) = (tempfile::tempdir().unwrap(), std::time::Duration::from_secs(60));
    let s3 = S3::start(&dir.path().join("s3")).await;
    let setup = setup(dir.path()).flag("bucket", &format!("s3://{}/prod", s3.bucket));
    let setup = s3.env().iter().fold(setup, |setup, (name, value)| setup.env(name, value));
    s3.set_behaviour(S3Behaviour::Expires("prod/"));
    let mut refused = setup.run();
    assert!(!refused.wait_for_exit(timeout).await.success());
    assert!(refused.log().contains("deletes files that are still in use"), "{}", refused.tail());

    s3.set_behaviour(S3Behaviour::Expires("logs/"));
    setup.start().await.stop().await;

    s3.set_behaviour(S3Behaviour::Expires(""));
    let node = setup.start().await;
    let is_reported = async || node.api.get("/api/v1/cluster").await.ok()?.1.contains("bucket_at_risk").then_some(());
    until("the finding", timeout, is_reported).await;
}
