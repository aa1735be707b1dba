//! DuckDB, deltalake and Polars read the same samples from a table as PromQL does, in a directory or on S3, but cannot
//! write to it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use crate::support::http::Api;
use crate::support::node::Setup;
use crate::support::s3::{S3, S3Behaviour};
use crate::support::writer::{encode, send};
use crate::support::{now_ms, python, root, until};

const METRIC: &str = "room_temperature_celsius";
const HOUR: i64 = 3_600_000;
const TIMEOUT: Duration = Duration::from_secs(60);

/// The start of three recent hours within one day, because compaction merges no blocks across midnight.
fn first_of_three_hours(now_ms: i64) -> i64 {
    let hour = now_ms / HOUR - 4;
    hour.min(hour / 24 * 24 + 21) * HOUR
}

/// Writes three hours of samples, every 15 s with jitter, for three rooms: decimals, full doubles and integers.
async fn write_three_hours(api: &Api, first_hour: i64) {
    let hours = 3;
    for quarter_hour in 0..hours * 4 {
        let times: Vec<i64> =
            (0..60).map(|i| first_hour + 1 + quarter_hour * 900_000 + i * 15_000 + (i * 7919) % 97).collect();
        let room = |room: &str, value: &dyn Fn(i64) -> f64| {
            let labels = vec![("__name__", METRIC.to_owned()), ("job", "rooms".to_owned()), ("room", room.to_owned())];
            (labels, times.iter().map(|t| (*t, value(*t))).collect::<Vec<_>>())
        };
        let rows = [
            room("attic", &|t| (180 + (t / 60_000) % 90) as f64 / 10.0),
            room("cellar", &|t| ((t as f64) / 1e7).sin() * 5.0 + 12.0),
            room("hall", &|t| (t / 15_000 % 1000) as f64),
        ];
        let (status, text) = send(api, encode(&rows)).await.unwrap();
        assert_eq!(status, 204, "{text}");
    }
}

/// Returns the hourly average by PromQL, over all samples of all series in the hour that ends at each step.
async fn hourly_averages(api: &Api, first_hour: i64) -> BTreeMap<String, f64> {
    let query = format!("sum(sum_over_time({METRIC}[1h])) / sum(count_over_time({METRIC}[1h]))");
    let found = api.range(&query, first_hour + HOUR, first_hour + 3 * HOUR, HOUR).await.unwrap();
    let values = found[0]["values"].as_array().unwrap_or_else(|| panic!("no result: {found}"));
    let number = |value: &Value| value.as_str().unwrap().parse::<f64>().unwrap();
    values.iter().map(|p| (p[0].to_string(), number(&p[1]))).collect()
}

fn assert_equal(reader: &str, found: &Value, expected: &BTreeMap<String, f64>) {
    let found: BTreeMap<String, f64> = serde_json::from_value(found.clone()).unwrap();
    assert_eq!(found.keys().collect::<Vec<_>>(), expected.keys().collect::<Vec<_>>(), "hours of {reader}");
    for (hour, avg) in expected {
        // The order of additions differs between readers, nothing else may.
        let difference = (found[hour] - avg).abs() / avg.abs();
        assert!(difference < 1e-12, "{reader} returns {} for {hour}, PromQL {avg}", found[hour]);
    }
}

async fn assert_readers_agree(setup: Setup, table: &str, env: &[(&str, &str)]) {
    let Some(python) = python::find() else { return };
    let first_hour = first_of_three_hours(now_ms());
    let node = setup.start().await;
    write_three_hours(&node.api, first_hour).await;
    let before = hourly_averages(&node.api, first_hour).await;
    assert_eq!(before.len(), 3, "{before:?}");
    node.api.flush().await;
    let results = python::run(&python, "sql/hourly.py", &[table, METRIC], env);
    assert_equal("DuckDB", &results["duckdb"], &before);
    assert_equal("deltalake", &results["deltalake"], &before);
    let after = hourly_averages(&node.api, first_hour).await;
    assert_eq!(after, before, "PromQL over blocks and over heads");
    assert!(node.api.compact().await > 1, "compaction must merge the blocks of several windows and shards");
    let results = python::run(&python, "sql/hourly.py", &[table, METRIC], env);
    assert_equal("DuckDB, compacted,", &results["duckdb"], &before);
    assert_equal("deltalake, compacted,", &results["deltalake"], &before);
    assert_eq!(hourly_averages(&node.api, first_hour).await, before, "PromQL over compacted blocks");
    assert_eq!(node.api.compact().await, 0, "nothing is left to compact");
    // All samples are flushed, so the restarted node reads the same result from blocks alone.
    node.stop().await;
    let node = setup.start().await;
    assert_eq!(hourly_averages(&node.api, first_hour).await, before, "PromQL after a restart");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duckdb_and_deltalake_read_a_directory_as_promql_does() {
    let dir = tempfile::tempdir().unwrap();
    let setup = Setup::new(dir.path()).flag("limits-out-of-order-time-window", "8h");
    let table = dir.path().join("data/bucket/tables/anonymous");
    assert_readers_agree(setup, table.to_str().unwrap(), &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duckdb_and_deltalake_read_an_s3_bucket_as_promql_does() {
    let dir = tempfile::tempdir().unwrap();
    let s3 = S3::start(&dir.path().join("s3")).await;
    let bucket = format!("s3://{}/history", s3.bucket);
    let mut setup = Setup::new(dir.path()).flag("limits-out-of-order-time-window", "8h").flag("bucket", &bucket);
    let env = s3.env();
    for (name, value) in &env {
        setup = setup.env(name, value);
    }
    let env: Vec<(&str, &str)> = env.iter().map(|(name, value)| (*name, value.as_str())).collect();
    assert_readers_agree(setup, &format!("{bucket}/tables/anonymous"), &env).await;
}

/// Returns the number of samples in a table, asserting that all external readers agree on it.
fn count_by_readers(python: &PathBuf, table: &Path) -> u64 {
    let output = python::run(python, "sql/readers.py", &[table.to_str().unwrap()], &[]);
    let found: BTreeMap<String, u64> = serde_json::from_value(output.clone()).unwrap();
    assert!(found.len() == 3 && found.values().all(|n| *n == found["duckdb"]), "{output}");
    found["duckdb"]
}

/// Asserts that every write operation of another tool is rejected.
fn assert_others_cannot_write(python: &PathBuf, table: &Path) {
    // Give `vacuum` a file to remove.
    std::fs::write(table.join("stray.parquet"), b"x").unwrap();
    let attempts = python::run(python, "sql/writers.py", &[table.to_str().unwrap()], &[]);
    let attempts: BTreeMap<String, Option<String>> = serde_json::from_value(attempts).unwrap();
    assert_eq!(attempts.len(), 9);
    for (operation, refusal) in attempts {
        let refusal = refusal.unwrap_or_else(|| panic!("{operation} was not refused"));
        assert!(refusal.contains("metrolith"), "{operation}: {refusal}");
    }
    assert!(table.join("stray.parquet").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_tools_can_read_a_table_but_not_write_it() {
    let Some(python) = python::find() else { return };
    let dir = tempfile::tempdir().unwrap();
    let node = Setup::new(dir.path()).flag("limits-out-of-order-time-window", "8h").start().await;
    let first_hour = first_of_three_hours(now_ms());
    write_three_hours(&node.api, first_hour).await;
    let before = hourly_averages(&node.api, first_hour).await;
    node.api.flush().await;
    let table = dir.path().join("data/bucket/tables/anonymous");
    let found = count_by_readers(&python, &table);
    assert_eq!(found, 3 * 12 * 60);
    assert_others_cannot_write(&python, &table);
    assert!(node.api.compact().await > 1);
    assert_others_cannot_write(&python, &table);
    assert_eq!(count_by_readers(&python, &table), found);
    assert_eq!(hourly_averages(&node.api, first_hour).await, before);
    node.stop().await;
}

/// The tenant, directory and sample count of each table in `tests/golden/bucket_1`.
const FIRST_RELEASE: [(&str, &str, u64); 2] = [("anonymous", "anonymous", 720), ("team*", "team%2A", 720)];

/// Copies the bucket written by the first release into the data directory below `dir`.
fn copy_first_release_bucket(dir: &Path) -> PathBuf {
    copy_golden_bucket("bucket_1", dir)
}

fn copy_golden_bucket(name: &str, dir: &Path) -> PathBuf {
    let (from, to) = (root().join("tests/golden").join(name), dir.join("data/bucket"));
    std::fs::create_dir_all(dir.join("data")).unwrap();
    let copied = std::process::Command::new("cp").arg("-r").args([&from, &to]).status().unwrap();
    assert!(copied.success());
    to
}

/// Counts a first-release table's samples by PromQL. All are from the last hours of January 2026.
async fn count_by_promql(api: &Api, tenant: &str) -> u64 {
    let headers = [("X-Scope-OrgID", tenant), ("Content-Type", "application/x-www-form-urlencoded")];
    let query = "query=sum(count_over_time({__name__=~\".%2B\"}[1d]))&time=2026-02-01T00:00:00Z";
    let (status, text) = api.post("/api/v1/query", &headers, query.into()).await.unwrap();
    assert_eq!(status, 200, "{text}");
    let response: Value = serde_json::from_str(&text).unwrap();
    response["data"]["result"][0]["value"][1].as_str().map_or(0, |n| n.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tables_of_the_first_release_are_closed_to_other_writers_and_stay_readable() {
    let Some(python) = python::find() else { return };
    let dir = tempfile::tempdir().unwrap();
    let tables = copy_first_release_bucket(dir.path()).join("tables");
    let anonymous = tables.join("anonymous");
    assert_eq!(count_by_readers(&python, &anonymous), FIRST_RELEASE[0].2);
    let node = Setup::new(dir.path()).start().await;
    for (tenant, directory, expected) in FIRST_RELEASE {
        until("the table's new protocol", TIMEOUT, || async {
            let log = tables.join(directory).join("_delta_log");
            let entries = std::fs::read_dir(log).unwrap().map(|entry| std::fs::read(entry.unwrap().path()).unwrap());
            let writer_feature = br#""writerFeatures":["metrolith"]"#;
            entries
                .into_iter()
                .any(|bytes| bytes.windows(writer_feature.len()).any(|text| text == writer_feature))
                .then_some(())
        })
        .await;
        assert_eq!(count_by_promql(&node.api, tenant).await, expected, "{tenant}");
    }
    assert_eq!(count_by_readers(&python, &anonymous), FIRST_RELEASE[0].2);
    assert_others_cannot_write(&python, &anonymous);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_commits_to_a_table_are_reported_and_reverted() {
    let Some(python) = python::find() else { return };
    let dir = tempfile::tempdir().unwrap();
    let bucket = copy_first_release_bucket(dir.path());
    let table = bucket.join("tables/anonymous");
    let compacted = python::run(&python, "sql/compact.py", &[table.to_str().unwrap()], &[]);
    assert!(compacted["numFilesRemoved"].as_u64() > Some(1), "{compacted}");
    let setup = Setup::new(dir.path());
    let log = setup.start_expecting_failure().await;
    let url = format!("file://{}", bucket.display());
    for expected in ["table of tenant anonymous", "delta-rs", "metrolith table repair", &url] {
        assert!(log.contains(expected), "{expected} is not in\n{log}");
    }
    let repair = |args: &[&str]| {
        let program = env!("CARGO_BIN_EXE_metrolith");
        let out = std::process::Command::new(program).args(["table", "repair", "--bucket", &url]).args(args).output();
        let out = out.unwrap();
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
        String::from_utf8(out.stdout).unwrap()
    };
    assert!(repair(&[]).contains("revert these versions with --yes"));
    setup.start_expecting_failure().await;
    assert!(repair(&["--tenant", "anonymous", "--yes"]).contains("reverted;"));
    assert!(repair(&[]).contains("no other tool"));
    let node = setup.start().await;
    assert_eq!(count_by_promql(&node.api, "anonymous").await, FIRST_RELEASE[0].2);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_s3_test_server_lets_exactly_one_conditional_put_succeed() {
    use object_store::{ObjectStore, ObjectStoreExt, PutMode, PutOptions, path::Path};
    let dir = tempfile::tempdir().unwrap();
    let s3 = S3::start(&dir.path().join("s3")).await;
    let env = s3.env();
    let builder =
        env.iter().fold(object_store::aws::AmazonS3Builder::new().with_bucket_name(s3.bucket), |b, (k, v)| {
            b.with_config(k.to_ascii_lowercase().parse().unwrap(), v)
        });
    let store = std::sync::Arc::new(builder.build().unwrap());
    let path = Path::from("a/race");
    let racers = (0..32u8).map(|i| {
        let (store, path) = (store.clone(), path.clone());
        tokio::spawn(async move {
            let options = PutOptions { mode: PutMode::Create, ..PutOptions::default() };
            store.put_opts(&path, vec![i].into(), options).await.is_ok()
        })
    });
    let mut winners = 0;
    for racer in racers.collect::<Vec<_>>() {
        winners += usize::from(racer.await.unwrap());
    }
    assert_eq!(winners, 1);
    assert_eq!(store.get(&path).await.unwrap().bytes().await.unwrap().len(), 1);
}

/// Requests labels or series for the seconds around `at`; returns the status and body. `path` must end in `?` or `&`.
async fn look_up(api: &Api, path: &str, at: i64) -> (u16, String) {
    api.get(&format!("{path}start={}&end={}", (at - 1000) / 1000, at / 1000 + 1)).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn recent_samples_are_readable_after_a_restart_while_the_bucket_is_unavailable() {
    let dir = tempfile::tempdir().unwrap();
    let s3 = S3::start(&dir.path().join("s3")).await;
    let bucket = format!("s3://{}/history", s3.bucket);
    let mut setup = Setup::new(dir.path()).flag("bucket", &bucket).flag("store-cache-disk-bytes", "0");
    for (name, value) in s3.env() {
        setup = setup.env(name, &value);
    }
    let mut node = setup.start().await;
    let (old, recent) = (now_ms() - 1_800_000, now_ms() - 60_000);
    let sample = |metric: &str, t| encode(&[(vec![("__name__", metric.to_owned())], vec![(t, 7.0)])]);
    assert_eq!(send(&node.api, sample("flushed", old)).await.unwrap().0, 204);
    node.api.flush().await;
    assert_eq!(send(&node.api, sample("fresh", recent)).await.unwrap().0, 204);
    node.api.instant("fresh", recent).await.unwrap();
    until("the node to persist the table's horizon", Duration::from_secs(60), || async {
        let horizons = std::fs::read_to_string(dir.path().join("data/horizons")).ok()?;
        horizons.ends_with(" anonymous\n").then_some(())
    })
    .await;

    for behaviour in [S3Behaviour::Unavailable, S3Behaviour::Hangs] {
        s3.set_behaviour(behaviour);
        node.program.kill9();
        node = setup.start().await;
        let found = node.api.instant("count({__name__=~'fresh|flushed'})", recent).await.unwrap();
        assert_eq!(found[0]["value"][1], "1");
        let found = node.api.range("fresh", recent, recent + 30_000, 15_000).await.unwrap();
        assert_eq!(found[0]["values"].as_array().unwrap().len(), 3);
        assert_eq!(look_up(&node.api, "/api/v1/labels?", recent).await.0, 200);
        let (status, series) = look_up(&node.api, "/api/v1/series?match[]={__name__!=''}&", recent).await;
        assert!(status == 200 && series.contains("fresh") && !series.contains("flushed"), "{status} {series}");
        // A query that needs the bucket fails rather than returning a partial result.
        let error = node.api.instant_data("last_over_time({__name__=~'.+'}[1h])", recent).await.unwrap().unwrap_err();
        assert_eq!(error.status, 503);
        assert!(error.text.contains(&format!("bucket {bucket} cannot be read now: ")), "{}", error.text);
    }
    s3.set_behaviour(S3Behaviour::Healthy);
    let all = until("the bucket to be read again", Duration::from_secs(60), || async {
        node.api.instant("count(last_over_time({__name__=~'.+'}[1h]))", recent).await.ok()
    });
    assert_eq!(all.await[0]["value"][1], "2");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_on_an_old_data_directory_exits_once_the_bucket_is_back() {
    let dir = tempfile::tempdir().unwrap();
    let s3 = S3::start(&dir.path().join("s3")).await;
    let setup = Setup::new(dir.path()).flag("bucket", &format!("s3://{}", s3.bucket)).flag("shards", "1");
    let setup = s3.env().iter().fold(setup.flag("store-cache-disk-bytes", "0"), |setup, (k, v)| setup.env(k, v));
    setup.start().await.stop().await;
    let (data, old) = (dir.path().join("data"), dir.path().join("old"));
    assert!(std::process::Command::new("cp").arg("-r").args([&data, &old]).status().unwrap().success());
    let node = setup.start().await;
    let sample = encode(&[(vec![("__name__", METRIC.to_owned())], vec![(now_ms(), 7.0)])]);
    assert_eq!(send(&node.api, sample).await.unwrap().0, 204);
    assert_eq!(node.api.post("/api/v1/admin/cluster/flush", &[], Vec::new()).await.unwrap().0, 204);
    node.stop().await;
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&old, &data).unwrap();

    s3.set_behaviour(S3Behaviour::Unavailable);
    let mut node = setup.start().await;
    // A stateless node has no directory to be old, but would answer from the old cluster's tables.
    let (querier, _s3) = querier_with_its_own_way_to_the_bucket(&setup).await;
    assert!(querier.start_expecting_failure().await.contains("older than bucket"));
    s3.set_behaviour(S3Behaviour::Healthy);
    assert_eq!(node.program.wait_for_exit(TIMEOUT).await.code(), Some(2));
    assert!(node.program.log().contains("older than bucket"), "{}", node.program.tail());
}

async fn querier_with_its_own_way_to_the_bucket(ingester: &Setup) -> (Setup, S3) {
    let (s3, dir) = (S3::start(&ingester.dir.join("s3")).await, ingester.dir.join("querier"));
    std::fs::create_dir(&dir).unwrap();
    let setup = Setup::new(&dir).flag("roles", "query").flag("node-name", "querier").flag("join", &ingester.grpc());
    (s3.env().iter().fold(setup, |setup, (k, v)| setup.env(k, v)), s3)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_querier_that_cannot_estimate_a_query_leaves_it_to_the_replicas() {
    let dir = tempfile::tempdir().unwrap();
    let s3 = S3::start(&dir.path().join("s3")).await;
    let setup = Setup::new(dir.path()).flag("bucket", &format!("s3://{}", s3.bucket)).flag("shards", "1");
    let setup = s3.env().iter().fold(setup, |setup, (k, v)| setup.env(k, v));
    let (node, then) = (setup.start().await, now_ms() - 72 * HOUR);
    let sample = encode(&[(vec![("__name__", METRIC.to_owned())], vec![(then, 7.0)])]);
    assert_eq!(send(&node.api, sample).await.unwrap().0, 204);
    assert_eq!(node.api.post("/api/v1/admin/cluster/flush", &[], Vec::new()).await.unwrap().0, 204);
    let (querier, its_s3) = querier_with_its_own_way_to_the_bucket(&setup).await;
    its_s3.set_behaviour(S3Behaviour::Unavailable);
    let querier = querier.start().await;
    assert_eq!(querier.api.instant(&format!("sum({METRIC})"), then).await.unwrap()[0]["value"][1], "7");
    assert_eq!(querier.api.instant(METRIC, then).await.unwrap()[0]["value"][1], "7");
    // Raw samples are read where they are asked for.
    assert_eq!(querier.api.instant_data(&format!("{METRIC}[1m]"), then).await.unwrap().unwrap_err().status, 503);
}

/// In `tests/golden/bucket_2`, the pod `pN` of 1,100 has the samples 0, N and 2 N, in a raw block and its rollup.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocks_of_version_2_stay_readable() {
    let dir = tempfile::tempdir().unwrap();
    copy_golden_bucket("bucket_2", dir.path());
    let node = Setup::new(dir.path()).start().await;
    for (pods, expected) in [("p.*", "1813350"), ("p1042", "3126")] {
        for resolution in ["raw", "1h"] {
            let query = format!("sum(sum_over_time(requests_total{{pod=~'{pods}'}}[30d]))");
            let path = format!("/api/v1/query?query={query}&time=2026-02-01T00:00:00Z&resolution={resolution}");
            let answer: Value = serde_json::from_str(&node.api.get(&path).await.unwrap().1).unwrap();
            assert_eq!(answer["data"]["result"][0]["value"][1], expected, "{path}: {answer}");
        }
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cleaning_tombstones_fails_until_a_damaged_file_is_restored() {
    let dir = tempfile::tempdir().unwrap();
    let hours = copy_golden_bucket("bucket_2", dir.path()).join("tables/anonymous/resolution=1h/kind=hours");
    let file = std::fs::read_dir(hours.join("date=2026-01-31")).unwrap().next().unwrap().unwrap().path();
    let node = Setup::new(dir.path()).start().await;
    let post = async |call: &str| node.api.post(&format!("/api/v1/admin/tsdb/{call}"), &[], Vec::new()).await.unwrap();
    assert_eq!(post("delete_series?match[]={pod='p7'}").await.0, 204);
    for expected in [500, 204] {
        let mut bytes = std::fs::read(&file).unwrap();
        bytes[100] ^= 1;
        std::fs::write(&file, bytes).unwrap();
        let (status, text) = post("clean_tombstones").await;
        assert_eq!(status, expected, "{text}");
    }
    node.stop().await;
}

#[test]
fn the_printed_views_read_a_relative_directory_without_rollups() {
    let Some(python) = python::find() else { return };
    let dir = tempfile::tempdir().unwrap();
    let name = "it's [a] bucket";
    std::fs::rename(copy_first_release_bucket(dir.path()), dir.path().join(name)).unwrap();
    let (views, page) = (dir.path().join("views.sql"), root().join("tests/sql/view_sizes.md"));
    for (tenant, _, samples) in FIRST_RELEASE {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_metrolith"));
        command.args(["table", "sql", "--bucket", name, "--tenant", tenant]).current_dir(dir.path());
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        std::fs::write(&views, output.stdout).unwrap();
        let found =
            python::run(&python, "sql/documented.py", &["", views.to_str().unwrap(), page.to_str().unwrap()], &[]);
        assert_eq!(found["Points and hours"], serde_json::json!([[samples, 0]]), "{tenant}");
    }
}
