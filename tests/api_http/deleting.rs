//! Deleting series from heads and blocks.

use std::path::Path;

use metrolith::block::BlockReader;
use metrolith::model::TimeRange;
use metrolith::proto::prometheus::{MetricMetadata, WriteRequest};
use metrolith::store::{Bucket, Metrics, Tables};
use prost::Message;
use serde_json::json;

use super::requests::{compress, metric};
use super::{Reply, TestNode, now_ms, seconds};

const MINUTE: i64 = 60_000;
const DAY: i64 = 1440 * MINUTE;

impl TestNode {
    async fn delete(&self, form: &[(&str, &str)]) -> Reply {
        self.post_form("admin/tsdb/delete_series", form).await
    }

    /// The values of a metric in the last ten days, oldest first.
    async fn values(&self, name: &str) -> Vec<f64> {
        let result: serde_json::Value =
            serde_json::from_str(&self.instant(&format!("{name}[10d]"), now_ms()).await).unwrap();
        let samples = result[0]["values"].as_array().cloned().unwrap_or_default();
        samples.iter().map(|sample| sample[1].as_str().unwrap().parse().unwrap()).collect()
    }

    async fn metric_names(&self) -> serde_json::Value {
        self.api_get("label/__name__/values", &[]).await.json()["data"].clone()
    }

    async fn deletes(&self) -> serde_json::Value {
        self.api_get("admin/tsdb/deletes", &[]).await.json()["data"].clone()
    }
}

/// The metric name and value of every raw sample in the table's files, as a reader that knows no deletes finds them.
pub(super) async fn stored_samples(dir: &Path) -> Vec<(String, f64)> {
    let bucket = Bucket::open_dir(&dir.join("data/bucket")).unwrap();
    let tables = Tables::new(bucket.clone(), Metrics::register(&mut Default::default()));
    let table = tables.latest(&tables.all().await.unwrap()[0]).await.unwrap();
    let mut found = Vec::new();
    for block in table.blocks_in("raw", TimeRange::all()) {
        let reader = BlockReader::open(bucket.store().clone(), block.file_refs().unwrap()).await.unwrap();
        for series in reader.select(&[], TimeRange::all()).await.unwrap() {
            found.extend(series.samples.values.iter().map(|v| (series.labels.metric().to_owned(), *v)));
        }
    }
    found.sort_by(|a, b| a.partial_cmp(b).unwrap());
    found
}

/// Starts a node on which `a` and `b` have the values 1 and 2 as history, 3 and 4 in a flush, and 5 and 6 in the heads.
/// Also returns the timestamps of the values.
async fn node_with_samples(dir: &Path) -> (TestNode, [i64; 6]) {
    let (node, now) = (TestNode::start(dir).await, now_ms() / 1000 * 1000);
    let times = [4 * DAY, 3 * DAY, 40 * MINUTE, 30 * MINUTE, 20 * MINUTE, 10 * MINUTE].map(|age| now - age);
    for first in [0, 2, 4] {
        node.flush().await;
        let samples = [first, first + 1].map(|i| (times[i], i as f64 + 1.0));
        assert_eq!(node.write_as("anonymous", vec![metric("a", &samples), metric("b", &samples)]).await.status, 204);
    }
    (node, times)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_range_is_gone_and_can_be_written_again() {
    let dir = tempfile::tempdir().unwrap();
    let (node, times) = node_with_samples(dir.path()).await;
    let range = [("match[]", "a"), ("start", &seconds(times[1])), ("end", &seconds(times[4]))];
    let preview = node.delete(&[&range[..], &[("dry_run", "true")]].concat()).await.json();
    assert_eq!((&preview["data"]["series"], &preview["data"]["examples"]), (&json!(1), &json!(["a"])));
    assert_eq!(node.values("a").await.len(), 6);

    assert_eq!(node.delete(&range).await.status, 204);
    assert_eq!(node.values("a").await, [1.0, 6.0]);
    assert_eq!(node.values("b").await, [1.0, 2.0, 3.0, 4.0, 5.0, 6.0]);
    let replacements = metric("a", &[(times[2], 30.0), (times[4], 50.0)]);
    assert_eq!(node.write_as("anonymous", vec![replacements]).await.status, 204);
    assert_eq!(node.values("a").await, [1.0, 30.0, 50.0, 6.0]);
    let hidden = node.deletes().await;
    assert_eq!((&hidden[0]["state"], &hidden[0]["selectors"]), (&json!("hidden"), &json!(["a"])));

    node.stop().await;
    let node = TestNode::start(dir.path()).await;
    assert_eq!(node.values("a").await, [1.0, 30.0, 50.0, 6.0]);
    node.flush().await;
    assert_eq!(node.post_form("admin/tsdb/clean_tombstones", &[]).await.status, 204);
    assert_eq!(node.values("a").await, [1.0, 30.0, 50.0, 6.0]);
    let finished = node.deletes().await;
    assert_eq!(finished[0]["state"], "finished");
    for field in ["selectors", "start", "end", "requested"] {
        assert_eq!(finished[0][field], hidden[0][field], "{field}");
    }
    assert_eq!(node.post_form("admin/cluster/flush", &[]).await.status, 204);
    let of_a = stored_samples(dir.path()).await.into_iter().filter(|(name, _)| name == "a").map(|(_, v)| v);
    assert_eq!(of_a.collect::<Vec<_>>(), [1.0, 6.0, 30.0, 50.0]);
    assert_eq!(node.values("b").await.len(), 6);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unflushed_samples_come_back_although_the_bucket_first_refused_them() {
    let (dir, now) = (tempfile::tempdir().unwrap(), now_ms() / 1000 * 1000);
    let node = TestNode::start_with(dir.path(), &[("shards", "1")], &[]).await;
    let samples = [3, 2, 1].map(|age| (now - age * MINUTE, age as f64));
    assert_eq!(node.write(vec![metric("a", &samples)]).await.status, 204);
    assert_eq!(node.delete(&[("match[]", "other")]).await.status, 204);
    // A file in the place of the directory fails every upload.
    let trash = dir.path().join("data/bucket/tables/anonymous/_deleted");
    std::fs::write(&trash, "").unwrap();
    assert_eq!(node.delete(&[("match[]", "a"), ("start", &seconds(samples[1].0))]).await.status, 204);
    assert_eq!(node.write(vec![metric("a", &[(samples[2].0, 10.0)])]).await.status, 204);
    assert_eq!((node.values("a").await, stored_samples(dir.path()).await), (vec![3.0, 10.0], vec![]));
    node.stop().await;

    std::fs::remove_file(&trash).unwrap();
    let node = TestNode::start_with(dir.path(), &[("shards", "1")], &[]).await;
    // Version 0 has created the table.
    let reply = node.post_form("admin/tables/anonymous/restore", &[("delete", "2"), ("yes", "true")]).await;
    assert_eq!((reply.status, node.values("a").await), (200, vec![3.0, 2.0, 10.0]), "{reply:?}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_series_leaves_look_ups_and_cached_results() {
    let dir = tempfile::tempdir().unwrap();
    let (node, times) = node_with_samples(dir.path()).await;
    let range = [("query", "a"), ("start", &seconds(times[0])), ("end", &seconds(times[1])), ("step", "1h")];
    let series = async || node.api_get("query_range", &range).await.json()["data"]["result"].as_array().unwrap().len();
    assert_eq!(series().await, 1);
    assert_eq!(node.delete(&[("match[]", "{__name__=~\"a|c\"}")]).await.status, 204);
    assert_eq!((series().await, node.metric_names().await), (0, json!(["b"])));
    node.compact().await;
    assert_eq!((series().await, node.metric_names().await), (0, json!(["b"])));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delete_outlives_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let (node, times) = node_with_samples(dir.path()).await;
    assert_eq!(node.delete(&[("match[]", "a")]).await.status, 204);
    node.stop().await;
    let (other, bucket) = (tempfile::tempdir().unwrap(), dir.path().join("data/bucket"));
    let owner = std::fs::read_to_string(bucket.join("_metrolith/cluster")).unwrap();
    let node = TestNode::start_with(
        other.path(),
        &[("bucket", bucket.to_str().unwrap()), ("take_over_bucket", owner.trim())],
        &[],
    )
    .await;
    assert_eq!((node.values("a").await, node.values("b").await.len()), (vec![], 4));
    assert_eq!(node.write_as("anonymous", vec![metric("a", &[(times[3], 40.0)])]).await.status, 204);
    node.flush().await;
    assert_eq!(node.values("a").await, [40.0]);
    node.compact().await;
    assert_eq!(node.values("a").await, [40.0]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_doubtful_request_deletes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (node, _) = node_with_samples(dir.path()).await;
    for (form, message) in [
        (&[][..], "no match[] parameter provided"),
        (&[("match[]", "{job=~\".*\"}")], "at least one non-empty matcher"),
        (&[("match[]", "a"), ("dryrun", "true")], "unknown parameter \"dryrun\""),
        (&[("match[]", "a"), ("dry_run", "yes")], "expected true or false"),
        (&[("match[]", "a"), ("start", "yesterday")], "invalid time value"),
        (&[("match[]", "a"), ("start", "20"), ("end", "10")], "must not be before start"),
    ] {
        let reply = node.delete(form).await;
        assert_eq!(reply.status, 400, "{form:?}");
        assert!(reply.json()["error"].as_str().unwrap().contains(message), "{form:?}: {}", reply.body);
    }
    assert_eq!(node.values("a").await.len(), 6);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_tenant_spares_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let (node, times) = node_with_samples(dir.path()).await;
    assert_eq!(node.write_as("other", vec![metric("a", &[(times[5], 7.0)])]).await.status, 204);
    let response = node.client.post(format!("{}/compactor/delete_tenant", node.url)).send().await.unwrap();
    assert_eq!((response.status().as_u16(), node.metric_names().await), (200, json!([])));
    let status = async || node.get("/compactor/delete_tenant_status").await.json();
    assert_eq!(status().await, json!({"tenant_id": "anonymous", "blocks_deleted": false}));
    node.compact().await;
    assert_eq!(status().await["blocks_deleted"], true);
    assert!(node.instant_as(Some("other"), "a", times[5]).await.contains("\"7\""));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_delete_of_whole_metrics_removes_their_metadata() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &[("shards", "2"), ("flush.check_interval", "100ms")], &[]).await;
    let row =
        |name: &str| MetricMetadata { metric_family_name: name.into(), help: "text".into(), ..Default::default() };
    let request =
        WriteRequest { timeseries: vec![metric("a", &[(now_ms(), 1.0)])], metadata: vec![row("a"), row("b")] };
    assert_eq!(node.send("application/x-protobuf", compress(&request.encode_to_vec())).await.status, 204);
    assert_eq!(node.post_form("admin/cluster/reshard?shards=3", &[]).await.status, 204);
    let moved = async {
        while node.api_get("cluster", &[]).await.json()["data"]["epochs"].as_array().unwrap().len() > 1 {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(120), moved).await.expect("the first epoch is retired");
    let listed = async || node.get("/api/v1/metadata").await.json()["data"].as_object().unwrap().len();
    for (form, left) in [
        (vec![("match[]", r#"a{pod="x"}"#)], 2),
        (vec![("match[]", "a"), ("end", "1700000000")], 2),
        (vec![("match[]", "a"), ("start", "1700000000")], 2),
        (vec![("match[]", "a")], 1),
    ] {
        assert_eq!((node.delete(&form).await.status, listed().await), (204, left), "{form:?}");
    }
    let response = node.client.post(format!("{}/compactor/delete_tenant", node.url)).send().await.unwrap();
    assert_eq!((response.status().as_u16(), listed().await), (200, 0));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_parameter_of_a_delete_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let (node, now) = (TestNode::start(dir.path()).await, now_ms());
    assert_eq!(node.write(vec![super::requests::metric("m", &[(now, 1.0)])]).await.status, 204);
    let put = || node.client.put(format!("{}/api/v1/admin/tsdb/delete_series?match[]=m", node.url));
    let requests = [
        (put().form(&[("dry_run", "true")]), 200),
        (put().form(&[("end", "1700000000")]), 204),
        (put().header("Content-Type", "application/json").body(r#"{"dry_run":true}"#), 400),
        (put().form(&[("end", "")]), 400),
        (put().form(&[("end", "1700000000000")]), 400),
    ];
    for (request, status) in requests {
        let reply = Reply::of(request.send().await.unwrap()).await;
        assert_eq!((reply.status, node.instant("m", now).await != "[]"), (status, true), "{reply:?}");
    }
    node.stop().await;
}

/// The files below `dir` that contain `text`.
fn files_containing(dir: &Path, text: &str) -> Vec<std::path::PathBuf> {
    let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    // A file may be deleted between the listing and the read.
    let contains = |path: &Path| std::fs::read(path).is_ok_and(|b| memchr::memmem::find(&b, text.as_bytes()).is_some());
    paths
        .flat_map(|p| if p.is_dir() { files_containing(&p, text) } else { Vec::from_iter(contains(&p).then_some(p)) })
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_deleted_series_leaves_the_raft_log_and_the_cache_of_an_idle_node() {
    let (dir, t, secret) = (tempfile::tempdir().unwrap(), now_ms(), "Xq7vZ2kPw9");
    let settings = [("store.gc_interval", "10s"), ("store.cache_disk_bytes", "64MiB"), ("query.timeout", "1s")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    let deleted = super::requests::series(&[("__name__", "logins"), ("user", secret)], &[(t, 1.0)]);
    assert_eq!(node.write_as("anonymous", vec![deleted, metric("kept", &[(t, 2.0)])]).await.status, 204);
    let raft = dir.path().join("data/raft");
    assert_ne!(files_containing(&raft, secret), [] as [&Path; 0]);
    assert_eq!(node.delete(&[("match[]", "logins")]).await.status, 204);
    let erased = async {
        while !files_containing(&raft, secret).is_empty() {
            tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        }
    };
    let timeout = tokio::time::timeout(std::time::Duration::from_secs(120), erased).await;
    assert!(timeout.is_ok(), "{:?}", files_containing(&raft, secret));
    let record = dir.path().join("data/cache/erased.json");
    assert_eq!(node.post_form("admin/tsdb/clean_tombstones", &[]).await.status, 204);
    let erased = async {
        while !std::fs::read_to_string(&record).is_ok_and(|text| text.contains("anonymous")) {
            tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(120), erased).await.expect("the cache is not erased");
    node.stop().await;
    let node = TestNode::start(dir.path()).await;
    assert_eq!(node.values("kept").await, [2.0]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletes_are_created_and_listed_under_one_path() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    assert_eq!(node.write(vec![metric("m", &[(now_ms() - MINUTE, 1.0)])]).await.status, 204);
    node.flush().await;
    let preview = node.post_form("admin/deletes", &[("match[]", "m"), ("dry_run", "true")]).await;
    assert_eq!((&preview.json()["data"]["series"], node.values("m").await), (&json!(1), vec![1.0]));
    assert_eq!(node.post_form("admin/deletes", &[("match[]", "m")]).await.status, 204);
    assert!(node.values("m").await.is_empty());
    let listed = node.data_of("admin/deletes", &[]).await;
    assert_eq!((&listed[0]["selectors"], &listed), (&json!(["m"]), &node.deletes().await));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_block_is_not_rewritten() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms());
    let node = TestNode::start_with(dir.path(), &[("shards", "1")], &[]).await;
    let all = ["kept", "deleted"].map(|name| metric(name, &[(t, 1.0)]));
    assert_eq!(node.write(all.to_vec()).await.status, 204);
    node.flush().await;
    let first_in = |dir: std::path::PathBuf| std::fs::read_dir(dir).unwrap().next().unwrap().unwrap().path();
    let file = first_in(first_in(dir.path().join("data/bucket/tables/anonymous/resolution=raw/kind=samples")));
    let mut bytes = std::fs::read(&file).unwrap();
    // No decoder reads the magic bytes at the start, so only the hash can reveal this damage.
    bytes[0] ^= 4;
    std::fs::write(&file, bytes).unwrap();

    assert_eq!(node.post_form("admin/tsdb/delete_series", &[("match[]", "deleted")]).await.status, 204);
    node.post_form("admin/tsdb/clean_tombstones", &[]).await;
    let delete = node.api_get("admin/tsdb/deletes", &[]).await.json()["data"][0].clone();
    assert_eq!(delete["unreadableBlocks"].as_array().map(Vec::len), Some(1), "{delete}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_list_shows_whole_hours_where_only_rollups_are_left() {
    let dir = tempfile::tempdir().unwrap();
    let hour = (now_ms() / DAY - 5) * DAY + 60 * MINUTE;
    let node = TestNode::start(dir.path()).await;
    // A pass records the time, without which retention would pause.
    node.compact().await;
    let samples: Vec<_> = (1..180).map(|minute| (hour + minute * MINUTE, 1.0)).collect();
    assert_eq!(node.write_as("anonymous", vec![metric("a", &samples)]).await.status, 204);
    node.stop().await;
    let node =
        TestNode::start_with(dir.path(), &[("limits.retention", "1d"), ("limits.retention_1h", "1y")], &[]).await;
    node.compact().await;
    assert_ne!(node.compact().await["expired"], 0);

    let cases =
        [((10 * MINUTE, 20 * MINUTE), (1, 60 * MINUTE)), ((70 * MINUTE, 3 * DAY + 7), (60 * MINUTE + 1, 3 * DAY + 7))];
    for (i, ((start, end), deleted)) in cases.into_iter().enumerate() {
        let form = [("match[]", "a"), ("start", &seconds(hour + start)), ("end", &seconds(hour + end))];
        assert_eq!(node.delete(&form).await.status, 204);
        let listed = node.deletes().await[i].take();
        let time =
            |name: &str| listed[name].as_str().unwrap().parse::<jiff::Timestamp>().unwrap().as_millisecond() - hour;
        assert_eq!((time("start"), time("end")), deleted, "{listed}");
        assert_eq!(listed["wholeHours"], true);
    }
    node.stop().await;
}
