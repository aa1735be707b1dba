//! Black-box tests of one node: its HTTP pages, its own metrics and the CLI.

use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Output};
use std::time::Duration;

use tokio::io::AsyncReadExt;

use crate::support::http::Api;
use crate::support::node::{Node, Setup};
use crate::support::writer::{Ledger, encode, send};
use crate::support::{free_port, now_ms, root, until};

fn metrolith(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_metrolith")).args(args).output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Starts a node and runs writes, a flush, and a query over both heads and blocks.
async fn busy_node(setup: &Setup) -> (Node, i64) {
    let node = setup.start().await;
    let base = now_ms() - 600_000;
    let mut ledger = Ledger::default();
    for i in 0..10 {
        assert!(ledger.write(&node.api, "busy", 0..5, base + i * 15_000).await);
    }
    node.api.flush().await;
    // A sample one hour in the future is rejected and counted.
    let future = encode(&[(vec![("__name__", "busy".to_owned())], vec![(now_ms() + 3_600_000, 1.0)])]);
    assert_eq!(send(&node.api, future).await.unwrap().0, 400);
    for i in 10..20 {
        assert!(ledger.write(&node.api, "busy", 0..5, base + i * 15_000).await);
    }
    ledger.check(&node.api, "busy", base, base + 20 * 15_000).await.unwrap();
    (node, base)
}

/// Metrics that exist only with rules, rate limits, TLS, a table modified by another tool, HA pairs, discovery, or
/// untranslated OTLP points, or after a backup.
const CONDITIONAL_METRICS: [&str; 8] = [
    "metrolith_backup_age_seconds",
    "metrolith_discovery_failing_sources",
    "metrolith_otlp_untranslated_points_total",
    "metrolith_rule_wait_seconds",
    "metrolith_write_rate_limited_total",
    "metrolith_grpc_certificate_expiry_timestamp_seconds",
    "metrolith_catalog_blocked_versions",
    "metrolith_ha_elected_replica_timestamp_seconds",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_pages_respond_and_documented_metrics_exist() {
    let dir = tempfile::tempdir().unwrap();
    let (node, _) = busy_node(&Setup::new(dir.path())).await;
    for page in ["/-/ready", "/-/healthy", "/ready"] {
        assert_eq!(node.api.get(page).await.unwrap().0, 200, "{page}");
    }
    // The gauges of tenants are updated periodically.
    let has_tenant_gauges = async {
        let has_all = |page: String| page.contains("tenant_requests_per_second{") && page.contains("tenant_limit{");
        while !has_all(node.api.get("/metrics").await.unwrap().1) {
            tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(120), has_tenant_gauges).await.unwrap();
    let (status, page) = node.api.get("/metrics").await.unwrap();
    assert_eq!(status, 200);
    let names: Vec<&str> = page.lines().filter_map(|l| l.strip_prefix("# TYPE ")?.split(' ').next()).collect();
    for name in &names {
        assert!(["metrolith_", "process_", "prometheus_"].iter().any(|prefix| name.starts_with(prefix)), "{name}");
    }
    let pages = ["operations", "monitoring", "backup", "clusters", "writes", "queries", "rules", "security"];
    for document in pages.map(|page| format!("docs/{page}.md")).into_iter().chain(["README.md".into()]) {
        let documented = metrics_in(&std::fs::read_to_string(root().join(&document)).unwrap());
        for name in documented.into_iter().filter(|name| !CONDITIONAL_METRICS.contains(&name.as_str())) {
            assert!(
                names.contains(&name.as_str()),
                "{document} names {name}, /metrics does not:\n{}",
                names.join("\n")
            );
        }
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_files_are_not_readable_by_other_users() {
    let dir = tempfile::tempdir().unwrap();
    let (node, _) = busy_node(&Setup::new(dir.path())).await;
    node.stop().await;
    let (mut pending, mut files) = (vec![dir.path().join("data")], 0);
    while let Some(path) = pending.pop() {
        let metadata = std::fs::metadata(&path).unwrap();
        let forbidden = if metadata.is_dir() { 0o027 } else { 0o137 };
        assert_eq!(metadata.permissions().mode() & forbidden, 0, "{} is {metadata:?}", path.display());
        if metadata.is_dir() {
            pending.extend(std::fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else {
            files += 1;
        }
    }
    assert!(files > 10, "log, snapshots, cache and bucket are there");
}

/// Names in a document that look like metrics.
fn metrics_in(document: &str) -> Vec<String> {
    let is_name_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    let words = document.split(|c| !is_name_char(c));
    words
        .filter(|w| !w.ends_with('_') && (w.starts_with("metrolith_") || w.starts_with("process_")))
        .map(str::to_owned)
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_query_command_prints_every_format() {
    let dir = tempfile::tempdir().unwrap();
    let (node, base) = busy_node(&Setup::new(dir.path())).await;
    let url = node.api.url.clone();
    let at = format!("{}", (base + 19 * 15_000) / 1000 + 1);
    let run_query = |args: &[&str]| metrolith(&[&["query", "--url", &url], args].concat());

    let table = run_query(&["--time", &at, "count(busy)"]);
    assert_eq!(text(&table.stdout), "VALUE\n5\n", "{}", text(&table.stderr));
    let csv = run_query(&["--time", &at, "--format", "csv", "sum(busy > bool 0)"]);
    assert!(
        text(&csv.stdout).starts_with("time,value\n") && text(&csv.stdout).ends_with(",5\n"),
        "{}",
        text(&csv.stdout)
    );
    let start = format!("{}", base / 1000);
    let plot = run_query(&["--start", &start, "--end", &at, "--step", "15s", "--format", "plot", "busy"]);
    assert!(text(&plot.stdout).contains("busy{series=\"0\"}"), "{}{}", text(&plot.stdout), text(&plot.stderr));
    let json = run_query(&["--time", &at, "--format", "json", "busy"]);
    let data: serde_json::Value = serde_json::from_slice(&json.stdout).unwrap();
    assert_eq!(data["result"].as_array().unwrap().len(), 5);

    let invalid = run_query(&["sum("]);
    assert_eq!(invalid.status.code(), Some(1));
    assert!(text(&invalid.stderr).contains("parse error"), "{}", text(&invalid.stderr));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn self_monitoring_is_enabled_by_default() {
    let dir = tempfile::tempdir().unwrap();
    let setup = Setup::with_self_monitoring(dir.path());
    let node = setup.start().await;
    until("the node's own metrics", Duration::from_secs(60), || async {
        // `instance` is the node name, because nodes on different hosts may have the same listen address.
        let query = r#"metrolith_build_info * on (job, instance) up{job="metrolith", instance!~".*:.*"}"#;
        let found = node.api.instant(query, now_ms()).await.ok()?;
        (found.as_array()?.len() == 1).then_some(())
    })
    .await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_cluster_can_use_a_bucket_only_after_its_marker_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = dir.path().join("bucket");
    let url = format!("file://{}", bucket.display());
    let setup = |name: &str| {
        let node_dir = dir.path().join(name);
        std::fs::create_dir(&node_dir).unwrap();
        Setup::new(&node_dir).flag("node-name", name).flag("bucket", &url)
    };
    let first = setup("first");
    let (node, _) = busy_node(&first).await;
    node.api.flush().await;

    let second = setup("second");
    let data = second.dir.join("data");
    let flags = ["--http", "127.0.0.1:0", "--grpc", "127.0.0.1:0", "--bucket", &url];
    for _ in 0..2 {
        let output = metrolith(&[&["serve", "--data-dir", data.to_str().unwrap()][..], &flags].concat());
        assert_eq!(output.status.code(), Some(1));
        let message = text(&output.stderr);
        assert!(message.contains("belongs to cluster") && message.contains("--take-over-bucket"), "{message}");
    }
    // The rejected node can still join the first cluster.
    let joined = second.flag("join", &first.grpc()).start().await;
    drop((joined, node));

    std::fs::remove_file(bucket.join("_metrolith/cluster")).unwrap();
    let node = setup("third").start().await;
    let found = node.api.instant("sum(count_over_time(busy[1h]))", now_ms()).await.unwrap();
    assert_eq!(found[0]["value"][1], "100", "the history of the first cluster: {found}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bucket_that_is_not_mounted_yet_is_no_invalid_setting() {
    let dir = tempfile::tempdir().unwrap();
    let share = dir.path().join("share");
    let url = format!("file://{}/metrics", share.display());
    let setup = Setup::new(dir.path()).flag("bucket", &url);
    setup.start().await.stop().await;
    std::fs::remove_dir_all(&share).unwrap();
    let data = setup.dir.join("data");
    let flags = ["--http", "127.0.0.1:0", "--grpc", "127.0.0.1:0", "--bucket", &url];
    let assert_refused = || {
        let output = metrolith(&[&["serve", "--data-dir", data.to_str().unwrap()][..], &flags].concat());
        assert_eq!(output.status.code(), Some(1), "systemd does not restart after 2");
        assert!(text(&output.stderr).contains("mounted"), "{}", text(&output.stderr));
        let reader = dir.path().join("reader");
        let read_only = ["serve", "--read-only", "true", "--data-dir", reader.to_str().unwrap()];
        let output = metrolith(&[&read_only[..], &flags].concat());
        assert!(output.status.code() == Some(1) && text(&output.stderr).contains(&url), "{output:?}");
    };
    assert_refused();
    assert!(!share.exists(), "`mv` would put the returning bucket inside a directory that the start had created");
    // An error other than a missing directory.
    std::fs::write(&share, "").unwrap();
    assert_refused();
}

#[test]
fn an_invalid_configuration_exits_with_code_2_and_a_suggestion() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("metrolith.yaml");
    std::fs::write(&file, "data_dir: x\nquery:\n  time_out: 5s\n").unwrap();
    for command in [&["serve", "--config"][..], &["config", "check"]] {
        let out = metrolith(&[command, &[file.to_str().unwrap()]].concat());
        assert_eq!(out.status.code(), Some(2), "{command:?}");
        let message = text(&out.stderr);
        assert!(message.contains("line 3") && message.contains("did you mean \"query.timeout\"?"), "{message}");
    }
}

#[test]
fn the_error_names_an_unreachable_server() {
    let out = metrolith(&["query", "--url", "http://127.0.0.1:1", "up"]);
    assert_eq!(out.status.code(), Some(1));
    assert!(text(&out.stderr).contains("querying http://127.0.0.1:1/api/v1/query"), "{}", text(&out.stderr));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_survives_more_connections_than_its_file_limit_allows() {
    let dir = tempfile::tempdir().unwrap();
    let setup = Setup::new(dir.path()).with_max_open_files(1100);
    let mut node = setup.start().await;
    let address = node.api.url.strip_prefix("http://").unwrap().to_owned();
    // One connection stays open for writes, like a remote write client's.
    let row = |t: i64| vec![(vec![("__name__", "up".to_owned())], vec![(t, 1.0)])];
    let t = now_ms() - 60_000;
    let mut connections = Vec::new();
    for _ in 0..700 {
        // A crowded server closes idle connections.
        assert_eq!(send(&node.api, encode(&row(t))).await.unwrap().0, 204);
        connections.push(tokio::net::TcpStream::connect(&address).await.unwrap());
    }
    // Excess connections get a 503 at once. A single one may get the place of an earlier client that has just left.
    let answers = connections.iter_mut().rev().take(20).map(|connection| {
        Box::pin(async move {
            let mut message = String::new();
            connection.read_to_string(&mut message).await.map(|_| message)
        })
    });
    let first = tokio::time::timeout(Duration::from_secs(20), futures::future::select_all(answers));
    let message = first.await.unwrap().0.unwrap();
    assert!(message.starts_with("HTTP/1.1 503") && message.contains("Retry-After"), "{message}");
    assert_eq!(send(&node.api, encode(&row(t + 1000))).await.unwrap().0, 204);
    drop(connections);
    let poll = || async { Api::new(&node.api.url).instant("count_over_time(up[5m])", t + 2000).await.ok() };
    let result = until("a new client to be served", Duration::from_secs(30), poll).await;
    assert_eq!(result[0]["value"][1], "2");
    node.program.ready(&format!("{}/-/ready", node.api.url), Duration::from_secs(30)).await;
    assert!(node.program.log().contains("refused a connection"));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_directory_and_the_bucket_can_be_moved() {
    let dir = tempfile::tempdir().unwrap();
    let (old, new, external_bucket) = (dir.path().join("old"), dir.path().join("new"), dir.path().join("apart"));
    std::fs::create_dir(&old).unwrap();
    let (node, t) = busy_node(&Setup::new(&old)).await;
    node.api.flush().await;
    let count = async |node: &Node| {
        node.api.instant("count(count_over_time({__name__=~\".+\"}[1h]))", t + 300_000).await.unwrap()
    };
    let before = count(&node).await;
    node.stop().await;
    std::fs::rename(&old, &new).unwrap();
    let node = Setup::new(&new).start().await;
    assert_eq!(count(&node).await, before);
    assert!(node.program.log().contains("the bucket has moved"));
    node.stop().await;
    std::fs::rename(new.join("data/bucket"), &external_bucket).unwrap();
    let setup = Setup::new(&new).flag("bucket", &format!("file://{}", external_bucket.display()));
    for _ in 0..2 {
        let node = setup.start().await;
        assert_eq!(count(&node).await, before);
        node.api.flush().await;
        node.stop().await;
    }
    assert!(!new.join("data/bucket").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_the_bucket_is_rejected_if_it_is_outdated_or_the_cluster_uses_the_original() {
    for (nodes, expected) in [(1, "is an outdated copy"), (2, "which the cluster uses")] {
        let dir = tempfile::tempdir().unwrap();
        let (original, copy) = (dir.path().join("bucket"), dir.path().join("copy"));
        let mut cluster = crate::support::cluster::Cluster::start(dir.path(), nodes, &[("shards", "1")]).await;
        assert!(std::process::Command::new("cp").arg("-a").args([&original, &copy]).status().unwrap().success());
        let (api, t, mut ledger) = (cluster.apis().remove(0), now_ms(), Ledger::default());
        assert!(ledger.write(&api, "kept", 0..5, t).await);
        assert!(metrolith(&["cluster", "flush", "--url", &api.url]).status.success());
        cluster.kill9(0);
        cluster.set(0, "bucket", copy.to_str().unwrap());
        let message = cluster.setup(0).start_expecting_failure().await;
        assert!(message.contains(expected), "{message}");
        cluster.set(0, "bucket", original.to_str().unwrap());
        cluster.restart(0).await;
        ledger.check(&api, "kept", t, t).await.unwrap();
        cluster.stop_all().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sighup_does_not_terminate_a_starting_node() {
    let dir = tempfile::tempdir().unwrap();
    let mut program = Setup::new(dir.path()).flag("join", &format!("127.0.0.1:{}", free_port())).run();
    let is_joining = async || program.log().contains("join").then_some(());
    until("the first attempt to join", Duration::from_secs(60), is_joining).await;
    assert!(Command::new("kill").args(["-HUP", &program.pid().to_string()]).status().unwrap().success());
    let status = program.terminate(Duration::from_secs(30)).await;
    assert!(status.success(), "ended with {status}:\n{}", program.tail());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_warns_of_an_open_web_configuration() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("web.yml");
    std::fs::write(&file, "http_server_config: {http2: true}\n# basic_auth_users:\n#   alice: hash\n").unwrap();
    let node = Setup::new(dir.path()).flag("shards", "1").flag("web-config-file", file.to_str().unwrap()).start().await;
    let warnings = |text| node.program.log().lines().filter(|l| l.contains("level=warn") && l.contains(text)).count();
    assert_eq!(warnings("HTTP authentication is off"), 1);
}
