//! A cluster of real nodes: every node serves all acknowledged writes, whichever node crashes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use metrolith::env::{Clock, SystemClock};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::support::cluster::Cluster;
use crate::support::http::Api;
use crate::support::writer::{Ledger, encode, send};
use crate::support::{now_ms, until};

const METRIC: &str = "cluster_test";
/// The number of concurrent writers, each with its own series.
const WRITERS: usize = 4;
/// Series of one writer, all in one request.
const SERIES: usize = 25;
/// The timestamp increment between requests, in milliseconds.
const STEP_MS: i64 = 100;
/// Few shards, so that a debug build moves them quickly.
const SHARDS: &[(&str, &str)] = &[("shards", "4")];

/// Writers that send to the nodes round-robin until stopped.
struct Load {
    end: Arc<AtomicBool>,
    /// The longest time without an acknowledgement, in milliseconds.
    longest_gap: Arc<AtomicU64>,
    next: Arc<AtomicI64>,
    writers: Vec<tokio::task::JoinHandle<Ledger>>,
}

impl Load {
    fn start(apis: &[Api], base: i64) -> Self {
        let (end, longest_gap) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let next = Arc::new(AtomicI64::new(base));
        let last_ack = Arc::new((SystemClock::new(), AtomicU64::new(0)));
        let start = |writer: usize| {
            let (apis, end, next) = (apis.to_vec(), Arc::clone(&end), Arc::clone(&next));
            let (gap, last_ack) = (Arc::clone(&longest_gap), Arc::clone(&last_ack));
            tokio::spawn(async move {
                let mut ledger = Ledger::default();
                let series = writer * SERIES..(writer + 1) * SERIES;
                let mut turn = writer;
                while !end.load(Ordering::SeqCst) {
                    let t = next.fetch_add(STEP_MS, Ordering::SeqCst);
                    let before = ledger.acknowledged();
                    turn += 1;
                    ledger.send(&apis[turn % apis.len()], METRIC, series.clone(), t).await;
                    if ledger.acknowledged() > before {
                        let now = last_ack.0.monotonic().as_millis() as u64;
                        let previous = last_ack.1.swap(now, Ordering::SeqCst);
                        gap.fetch_max(now.saturating_sub(previous), Ordering::SeqCst);
                    } else {
                        tokio::time::sleep(Duration::from_millis(20)).await;
                    }
                }
                ledger
            })
        };
        let writers = (0..WRITERS).map(start).collect();
        Self { end, longest_gap, next, writers }
    }

    /// Stops the writers. Returns the record of their writes and the end of the written time range.
    async fn end(self) -> (Ledger, i64) {
        self.end.store(true, Ordering::SeqCst);
        let mut all = Ledger::default();
        for writer in self.writers {
            all.merge(writer.await.unwrap());
        }
        println!("{} acknowledged, longest gap {} ms", all.acknowledged(), self.longest_gap.load(Ordering::SeqCst));
        (all, self.next.load(Ordering::SeqCst))
    }
}

/// Checks that every running node returns all acknowledged samples, and that their results are identical.
async fn check(cluster: &Cluster, ledger: &Ledger, base: i64, to: i64) {
    let apis = cluster.apis();
    let query = format!("{METRIC}[{}ms]", to - base + 1);
    let mut first: Option<String> = None;
    for n in cluster.running() {
        let found = apis[n].instant(&query, to).await.unwrap();
        ledger.compare(&found).unwrap_or_else(|error| panic!("node {n}: {error}"));
        let text = found.to_string();
        match &first {
            None => first = Some(text),
            Some(first) => assert!(*first == text, "node {n} and the first node return different results"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_acknowledged_by_one_node_are_readable_on_all() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), 3, SHARDS).await;
    let base = now_ms() - 60_000;
    let apis = cluster.apis();
    for round in 0..30 {
        let mut ledger = Ledger::default();
        let t = base + round * STEP_MS;
        let (writer, reader) = (&apis[round as usize % 3], &apis[(round as usize + 1) % 3]);
        assert!(ledger.write(writer, METRIC, 0..100, t).await);
        assert_eq!(ledger.acknowledged(), 100);
        // A read that begins after the acknowledgement sees the write, even on another node.
        ledger.check(reader, METRIC, t, t).await.unwrap();
    }
    cluster.stop_all().await;
}

/// Returns the value of one of a node's own counters.
async fn counter(api: &Api, series: &str) -> u64 {
    let (_, text) = api.get("/metrics").await.unwrap();
    text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')).map_or(0, |n| n.parse().unwrap())
}

/// Returns the number of queries for which a node has merged fragments from other nodes.
pub(crate) async fn merged_query_count(api: &Api) -> u64 {
    counter(api, "metrolith_query_distributed_total{outcome=\"Merged\"}").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_read_files_through_their_owners_and_survive_the_loss_of_one() {
    let dir = tempfile::tempdir().unwrap();
    let s3 = crate::support::s3::S3::start(&dir.path().join("s3")).await;
    let flags = [("shards", "4"), ("bucket", &*format!("s3://{}/history", s3.bucket))];
    let mut cluster = Cluster::start_with_env(dir.path(), 3, &flags, s3.env()).await;
    let (mut ledger, t, apis) = (Ledger::default(), now_ms() - 60_000, cluster.apis());
    for i in 0..3 {
        assert!(ledger.write(&apis[0], METRIC, 0..SERIES, t + i * 1000).await);
        assert!(command(&apis[0].url, &["flush"]).await.status.success());
    }
    let total = async |name: &str| {
        futures::future::join_all(apis.iter().map(|api| counter(api, name))).await.into_iter().sum::<u64>()
    };
    let fetched = "metrolith_bucket_fetched_bytes_total";
    ledger.check(&apis[0], METRIC, t, t + 2000).await.unwrap();
    let once = total(fetched).await;
    ledger.check(&apis[1], METRIC, t, t + 2000).await.unwrap();
    let from_peers = total("metrolith_cache_peer_fetched_bytes_total").await;
    assert!(from_peers > 0 && total(fetched).await < 2 * once, "{from_peers} bytes from peers, {once} from the bucket");
    cluster.kill9(0);
    until("a read without one owner", Duration::from_secs(60), || async {
        ledger.check(&apis[2], METRIC, t, t + 2000).await.ok()
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn distributed_aggregation_gives_the_same_result_on_every_node() {
    let dir = tempfile::tempdir().unwrap();
    let flags = [("shards", "4"), ("replication", "1"), ("query-features", "promql-per-step-stats")];
    let cluster = Cluster::start(dir.path(), 3, &flags).await;
    let (base, apis) = (now_ms() - 40 * 60 * 1000, cluster.apis());
    let mut ledger = Ledger::default();
    for round in 0..40 {
        if round == 20 {
            // The data ends up in a multi-shard block, single-shard blocks and heads.
            for api in &apis {
                api.flush().await;
            }
            assert!(apis[0].compact().await > 0);
        }
        if round == 30 {
            apis[1].flush().await;
        }
        assert!(ledger.write(&apis[round as usize % 3], METRIC, 0..200, base + round * 15_000).await);
    }
    let range = format!("start={}&end={}&step=30", base / 1000, base / 1000 + 600);
    for query in [
        format!("sum({METRIC} / 7)"),
        format!("avg by (series) (rate({METRIC}[2m]))"),
        format!("avg(sqrt({METRIC}))"),
        format!("topk(3, sum without (x) ({METRIC} / 3))"),
        format!("sum(rate({METRIC}[1m])) / count(rate({METRIC}[1m]))"),
    ] {
        let path = format!("/api/v1/query_range?query={query}&{range}");
        // Each node has other shards, and so divides the query in another way.
        let (status, local) = apis[0].get(&format!("{path}&stats=all")).await.unwrap();
        let local: serde_json::Value = serde_json::from_str(&local).unwrap();
        assert_eq!(status, 200, "{local}");
        assert!(!local["data"]["result"].as_array().unwrap().is_empty(), "{local}");
        for (n, api) in apis.iter().enumerate() {
            let before = merged_query_count(api).await;
            let (_, found) = api.get(&path).await.unwrap();
            let found: serde_json::Value = serde_json::from_str(&found).unwrap();
            for field in ["result", "infos", "warnings"] {
                assert_eq!(found["data"][field], local["data"][field], "node {n}: {query}: {field}");
                assert_eq!(found[field], local[field], "node {n}: {query}: {field}");
            }
            assert!(merged_query_count(api).await > before, "node {n}: {query}");
        }
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_aggregation_over_history_is_divided_among_all_nodes() {
    let dir = tempfile::tempdir().unwrap();
    // With one replica, most leaves read the heads of their shards from other nodes.
    let flags = [("shards", "6"), ("replication", "1"), ("query-samples-per-node", "2000")];
    let cluster = Cluster::start(dir.path(), 3, &flags).await;
    let (mut ledger, base, apis) = (Ledger::default(), now_ms() - 40 * 60 * 1000, cluster.apis());
    // The flush then often meets a replica that has moved away, and is not stopped yet.
    until("the replicas to have moved", Duration::from_secs(120), || async {
        let (_, text) = apis[0].get("/api/v1/cluster?members=all").await.ok()?;
        (serde_json::from_str::<serde_json::Value>(&text).ok()?["data"]["settled"] == true).then_some(())
    })
    .await;
    for round in 0..6 {
        if round == 5 {
            futures::future::join_all(apis.iter().map(Api::flush)).await;
        }
        assert!(ledger.write(&apis[0], METRIC, 0..200, base + round * 15_000).await);
    }
    let query = async |api: &Api, function: &str| {
        let (query, time) = (format!("sum({function}({METRIC}[10m]) / 3)"), base / 1000 + 80);
        let (status, body) = api.get(&format!("/api/v1/query?query={query}&time={time}")).await.unwrap();
        assert_eq!(status, 200, "{body}");
        let answer: serde_json::Value = serde_json::from_str(&body).unwrap();
        answer["data"]["result"][0]["value"][1].as_str().unwrap().to_owned()
    };
    assert_eq!(query(&apis[0], "count_over_time").await, "400");
    // The node that is asked evaluates its share as part of the query.
    for api in &apis[1..] {
        assert!(
            counter(api, "metrolith_queries_total{kind=\"Fragment\",outcome=\"Answered\"}").await > 0,
            "{}",
            api.url
        );
    }
    assert_eq!(query(&apis[0], "sum_over_time").await, query(&apis[1], "sum_over_time").await);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_flush_writes_the_samples_of_all_nodes_to_the_bucket() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), 3, SHARDS).await;
    let mut ledger = Ledger::default();
    let t = now_ms() - 60_000;
    let apis = cluster.apis();
    assert!(ledger.write(&apis[0], METRIC, 0..SERIES, t).await);
    let flushed = command(&apis[2].url, &["flush"]).await;
    assert!(flushed.status.success(), "{flushed:?}");
    for api in &apis {
        // The metrics lag by up to a second.
        until("empty heads and an empty catalog backlog", Duration::from_secs(10), || async {
            let (_, metrics) = api.get("/metrics").await.unwrap();
            let is_zero = |name: &str| metrics.lines().any(|line| line == format!("{name} 0"));
            (is_zero("metrolith_head_samples") && is_zero("metrolith_catalog_backlog_versions")).then_some(())
        })
        .await;
    }
    check(&cluster, &ledger, t, t).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn nothing_acknowledged_is_lost_when_nodes_are_killed_one_after_another() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 3, SHARDS).await;
    let base = now_ms() - 40 * 60 * 1000;
    let load = Load::start(&cluster.apis(), base);
    let mut rng = StdRng::seed_from_u64(3);
    for kill in 0..4 {
        tokio::time::sleep(Duration::from_millis(rng.random_range(500..1500))).await;
        let victim = kill % 3;
        cluster.kill9(victim);
        tokio::time::sleep(Duration::from_millis(rng.random_range(1500..3000))).await;
        let status = cluster.status().await.unwrap();
        let unreachable = status["nodes"].as_array().unwrap().iter().filter(|node| node["answers"] == false).count();
        assert_eq!(unreachable, 1, "{}", status["nodes"]);
        cluster.restart(victim).await;
    }
    let (ledger, to) = load.end().await;
    assert!(ledger.acknowledged() > 0);
    check(&cluster, &ledger, base, to).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_acknowledged_is_lost_when_all_nodes_are_killed_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 3, SHARDS).await;
    let mut base = now_ms() - 50 * 60 * 1000;
    for _ in 0..2 {
        let load = Load::start(&cluster.apis(), base);
        tokio::time::sleep(Duration::from_millis(1500)).await;
        let all = cluster.running();
        all.iter().for_each(|n| cluster.kill9(*n));
        let (ledger, to) = load.end().await;
        assert!(ledger.acknowledged() > 0);
        cluster.restart_all(&all).await;
        check(&cluster, &ledger, base, to).await;
        base = to + 1;
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_reaches_none_of_the_others_is_not_ready() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 3, SHARDS).await;
    let api = cluster.apis()[0].clone();
    let wait_for_status = async |wanted: u16| {
        until(&format!("{wanted} from /-/ready"), Duration::from_secs(60), || async {
            let (status, _) = api.get("/-/ready").await.ok()?;
            (status == wanted).then_some(())
        })
        .await;
    };
    wait_for_status(200).await;
    cluster.kill9(1);
    cluster.kill9(2);
    wait_for_status(503).await;
    cluster.restart(2).await;
    wait_for_status(200).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn without_a_quorum_errors_name_the_shard_and_unreachable_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 3, SHARDS).await;
    let (api, now) = (cluster.apis()[0].clone(), now_ms());
    let sample = encode(&[(vec![("__name__", "up".to_owned())], vec![(now, 1.0)])]);
    assert_eq!(send(&api, sample.clone()).await.unwrap().0, 204);
    cluster.kill9(1);
    cluster.kill9(2);
    let assert_no_quorum = |status: u16, message: &str| {
        assert_eq!(status, 503, "{message}");
        assert!(message.contains("shard ") && message.contains("answers (n1, n2 do not)"), "{message}");
    };
    let error = api.instant_data("up", now).await.unwrap().unwrap_err();
    assert_no_quorum(error.status, &error.text);
    let error = api.range_data("sum(up)", now - 60_000, now, 15_000).await.unwrap().unwrap_err();
    assert_no_quorum(error.status, &error.text);
    let selector = "match[]=up";
    for path in [
        "/api/v1/labels".to_owned(),
        "/api/v1/label/__name__/values".to_owned(),
        format!("/api/v1/series?{selector}"),
        "/api/v1/metadata".to_owned(),
        format!("/api/v1/query_exemplars?query=up&start={}&end={}", now / 1000 - 60, now / 1000),
        format!("/federate?{selector}"),
    ] {
        let (status, message) = api.get(&path).await.unwrap();
        assert_no_quorum(status, &message);
    }
    for path in ["/-/ready", "/ready"] {
        let message = until("a node that is not ready", Duration::from_secs(60), || async {
            let (status, message) = api.get(path).await.ok()?;
            (status == 503).then_some(message)
        });
        assert_no_quorum(503, &message.await);
    }
    let (status, message) = send(&api, sample.clone()).await.unwrap();
    assert_no_quorum(status, &message);

    cluster.restart(2).await;
    let found = until("a majority", Duration::from_secs(60), || async { api.instant("up", now).await.ok() });
    assert_eq!(found.await[0]["value"][1], "1");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resharding_works_under_load() {
    let dir = tempfile::tempdir().unwrap();
    let flags = [("shards", "3"), ("flush-check-interval", "500ms")];
    let cluster = Cluster::start(dir.path(), 3, &flags).await;
    let base = now_ms() - 40 * 60 * 1000;
    let apis = cluster.apis();
    let load = Load::start(&apis, base);
    tokio::time::sleep(Duration::from_millis(500)).await;
    let (status, message) = apis[1].post("/api/v1/admin/cluster/reshard?shards=5", &[], Vec::new()).await.unwrap();
    assert_eq!(status, 204, "{message}");
    // The old shards are sealed, flushed and then removed.
    crate::support::until("the old epoch to retire", Duration::from_secs(120), || async {
        let status = cluster.status().await?;
        (status["epochs"].as_array()?.len() == 1 && status["shards"] == 5).then_some(())
    })
    .await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    let (ledger, to) = load.end().await;
    check(&cluster, &ledger, base, to).await;
    cluster.stop_all().await;
}

/// The groups that quiesce: four shards and the alerting group, which has no rules.
const QUIESCED_GROUPS: u64 = 5;

/// Waits until every running node reports `groups` quiesced groups.
async fn wait_until_quiesced(cluster: &Cluster, groups: u64) {
    let apis = cluster.apis();
    let want = format!("metrolith_raft_quiet_groups {groups}\n");
    for n in cluster.running() {
        crate::support::until("groups to quiesce", Duration::from_secs(60), || async {
            let (_, text) = apis[n].get("/metrics").await.ok()?;
            text.contains(&want).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn quiesced_groups_accept_writes_even_after_their_leader_dies() {
    let dir = tempfile::tempdir().unwrap();
    let flags = [("shards", "4"), ("raft-quiesce-after", "1s")];
    let mut cluster = Cluster::start(dir.path(), 3, &flags).await;
    let apis = cluster.apis();
    let base = now_ms() - 60_000;
    let mut ledger = Ledger::default();
    wait_until_quiesced(&cluster, QUIESCED_GROUPS).await;
    ledger.send(&apis[1], METRIC, 0..100, base).await;
    assert_eq!(ledger.acknowledged(), 100, "quiesced groups accept a write immediately");
    ledger.check(&apis[2], METRIC, base, base).await.unwrap();
    wait_until_quiesced(&cluster, QUIESCED_GROUPS).await;
    // Leadership is spread, so n2 leads a group. Its quiesced followers must notice its death without heartbeats.
    cluster.kill9(2);
    ledger.send(&apis[0], METRIC, 0..100, base + STEP_MS).await;
    assert_eq!(ledger.acknowledged(), 200, "the others have found another leader");
    // Draining n1 is rejected: its groups have only two live replicas, and no node could take one over.
    let (status, message) = apis[0].post("/api/v1/admin/cluster/drain?node=n1", &[], Vec::new()).await.unwrap();
    assert!(status == 400 && message.contains("do not answer: n2"), "{status} {message}");
    check(&cluster, &ledger, base, base + STEP_MS).await;
    cluster.restart(2).await;
    check(&cluster, &ledger, base, base + STEP_MS).await;
    cluster.stop_all().await;
}

/// Runs `metrolith cluster`.
async fn command(url: &str, args: &[&str]) -> std::process::Output {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_metrolith"));
    command.args(["cluster", "--url", url]).args(args).output().await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn a_cluster_grows_and_shrinks_under_load() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 1, SHARDS).await;
    let base = now_ms() - 50 * 60 * 1000;
    // Writers use only the first node, which never leaves.
    let first = cluster.apis();
    let load = Load::start(&first, base);
    for _ in 0..4 {
        cluster.add().await;
    }
    cluster.wait_until_converged().await;
    let status = command(&first[0].url, &["status"]).await;
    let table = String::from_utf8(status.stdout).unwrap();
    assert!((0..5).all(|node| table.contains(&format!("n{node}"))), "{table}");
    for leaving_node in [4, 3, 2, 1] {
        let node = format!("n{leaving_node}");
        let message = |output: &std::process::Output| {
            String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
        };
        if leaving_node == 2 {
            // A two-node cluster keeps only one copy of each shard.
            let output = command(&first[0].url, &["drain", &node]).await;
            let warning = "would be left with 1 copy instead of 3, because 1 node is missing";
            assert!(output.status.code() == Some(1) && message(&output).contains(warning), "{output:?}");
        }
        let mut args = vec!["drain", &node, "--wait"];
        args.extend((leaving_node == 2).then_some("--fewer-copies"));
        let output = command(&first[0].url, &args).await;
        assert!(output.status.success() && message(&output).contains("has no replicas"), "{output:?}");
        crate::support::until("a drained node to be removed", Duration::from_secs(120), || async {
            let output = command(&first[0].url, &["remove", &node]).await;
            (output.status.success() && message(&output).contains("removed from the cluster")).then_some(())
        })
        .await;
        cluster.stop(leaving_node).await;
    }
    let (ledger, to) = load.end().await;
    check(&cluster, &ledger, base, to).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn concurrent_writes_of_overlapping_new_series_are_not_rejected_below_the_limit() {
    use crate::support::writer::{encode, send};

    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), 3, SHARDS).await;
    let (apis, t) = (cluster.apis(), now_ms());
    for round in 0..40_u64 {
        let write = async |writer: u64| {
            tokio::time::sleep(Duration::from_millis(writer * (round % 8))).await;
            let row = |i: u64| (vec![("__name__", format!("m{round}")), ("i", i.to_string())], vec![(t, 1.0)]);
            send(&apis[0], encode(&(0..5 + 3 * writer).map(row).collect::<Vec<_>>())).await.unwrap()
        };
        for (status, body) in futures::future::join_all((0..6).map(write)).await {
            // A busy machine may cause an election, and with it a 503.
            assert!(matches!(status, 204 | 503), "{status} {body}");
        }
    }
    cluster.stop_all().await;
}
