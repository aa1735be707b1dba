//! Third-party clients against a node: promtool, curl, Python libraries, Prometheus, a browser and Grafana's requests.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use axum::response::Html;
use axum::routing::{get, post};
use metrolith::proto::prometheus::{BucketSpan, Histogram, Label, TimeSeries, WriteRequest, histogram};
use prost::Message;
use serde_json::{Value, json};

use crate::support::http::sorted;
use crate::support::node::{Node, Setup};
use crate::support::program::Program;
use crate::support::writer::{Row, encode, send};
use crate::support::{now_ms, prometheus, python, tool, until};

/// Starts a node with `m{series="0"|"1"}`, sampled every ten seconds over the last five minutes.
async fn node_with_data(setup: &Setup) -> (Node, i64) {
    let node = setup.start().await;
    let end = now_ms() / 10_000 * 10_000;
    let row = |s: i64| -> Row<'_> {
        let labels = vec![("__name__", "m".to_owned()), ("series", s.to_string())];
        (labels, (0..=30).map(|i| (end - (30 - i) * 10_000, (s * 1000 + i * i) as f64)).collect())
    };
    let (status, reply) = send(&node.api, encode(&[row(0), row(1)])).await.unwrap();
    assert_eq!(status, 204, "{reply}");
    (node, end)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promtool_queries() {
    let Some(promtool) = tool("promtool") else { return };
    let dir = tempfile::tempdir().unwrap();
    let (node, end) = node_with_data(&Setup::new(dir.path())).await;
    let url = node.api.url.as_str();
    let run = |args: &[&str]| {
        let out = Command::new(&promtool).arg("query").args(args).output().unwrap();
        let stderr = String::from_utf8(out.stderr).unwrap();
        assert!(out.status.success(), "promtool query {args:?}: {stderr}");
        String::from_utf8(out.stdout).unwrap()
    };
    let time = format!("--time={}", end / 1000);
    let instant = run(&["instant", &time, url, "m{series=\"1\"}"]);
    assert_eq!(instant.trim(), format!("m{{series=\"1\"}} => 1900 @[{}]", end / 1000));
    let (start, stop) = (format!("--start={}", end / 1000 - 20), format!("--end={}", end / 1000));
    let range = run(&["range", &start, &stop, "--step=10s", url, "sum(m)"]);
    let at = |ago: i64| end / 1000 - ago;
    assert_eq!(range.trim(), format!("{{}} =>\n2568 @[{}]\n2682 @[{}]\n2800 @[{}]", at(20), at(10), at(0)));
    let series = run(&["series", "--match=m", url]);
    assert_eq!(series.trim(), "{__name__=\"m\", series=\"0\"}\n{__name__=\"m\", series=\"1\"}");
    assert_eq!(run(&["labels", url, "series"]).trim(), "0\n1");
    let invalid = Command::new(&promtool).args(["query", "instant", url, "sum("]).output().unwrap();
    let stderr = String::from_utf8_lossy(&invalid.stderr).into_owned();
    assert!(!invalid.status.success() && stderr.contains("unclosed left parenthesis"), "{stderr}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_python_prometheus_api_client_works() {
    let Some(python) = python::find_with("prometheus_api_client") else { return };
    let dir = tempfile::tempdir().unwrap();
    let (node, end) = node_with_data(&Setup::new(dir.path())).await;
    let (start, stop) = ((end / 1000 - 60).to_string(), (end / 1000).to_string());
    let reply = python::run(&python, "clients/api_client.py", &[&node.api.url, "m", &start, &stop], &[]);
    assert_eq!(reply["connection"], true);
    assert_eq!(reply["all_metrics"], json!(["m"]));
    assert_eq!(reply["label_names"], json!(["__name__", "series"]));
    assert_eq!(reply["label_values"], json!(["0", "1"]));
    let labels = |series: &str| json!({"__name__": "m", "series": series});
    assert_eq!(reply["series"], json!([labels("0"), labels("1")]));
    assert_eq!(reply["current"], json!([{"metric": labels("1"), "value": [end / 1000, "1900"]}]));
    let range = reply["range_data"][0]["values"].as_array().unwrap();
    assert_eq!((range.len(), &range[0]), (6, &json!([end / 1000 - 50, "1625"])));
    assert_eq!(reply["query"][0]["value"][1], "2");
    assert_eq!(reply["query_range"][0]["values"].as_array().unwrap().len(), 7);
    assert_eq!((&reply["scrape_pools"], &reply["targets"]["activeTargets"]), (&json!([]), &json!([])));
    assert_eq!(reply["metadata"], json!([]));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_read_by_prometheus_matches_direct_queries() {
    let dir = tempfile::tempdir().unwrap();
    let (node, end) = node_with_data(&Setup::new(dir.path())).await;
    let config = format!("remote_read:\n- url: {}/api/v1/read\n  read_recent: true\n", node.api.url);
    let Some(reader) = prometheus::start_with(dir.path(), &config, &[]).await else { return };
    for flushed in [false, true] {
        if flushed {
            node.api.flush().await;
        }
        for query in ["m", "m{series!~\"0|x\"}[2m]", "sum_over_time(m[3m])", "sum(m offset 1m)", "none"] {
            let direct = node.api.instant(query, end).await.unwrap();
            let remote = reader.api.instant(query, end).await.unwrap();
            assert_eq!(sorted(&remote), sorted(&direct), "{query}, flushed {flushed}");
        }
        let direct = node.api.range("m", end - 120_000, end, 10_000).await.unwrap();
        assert_eq!(sorted(&reader.api.range("m", end - 120_000, end, 10_000).await.unwrap()), sorted(&direct));
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prometheus_federates_from_a_node() {
    let dir = tempfile::tempdir().unwrap();
    let (node, end) = node_with_data(&Setup::new(dir.path())).await;
    let target = node.api.url.strip_prefix("http://").unwrap();
    let config = format!(
        "scrape_configs:\n- job_name: federate\n  honor_labels: true\n  metrics_path: /federate\n  \
         scrape_interval: 1s\n  scrape_timeout: 1s\n  params:\n    'match[]': ['m{{series=\"1\"}}']\n  \
         static_configs:\n  - targets: ['{target}']\n"
    );
    let Some(federator) = prometheus::start_with(dir.path(), &config, &[]).await else { return };
    let found = until("federated samples", Duration::from_secs(30), || async {
        let found = federator.api.instant("m", end).await.ok()?;
        found.get(0).cloned()
    })
    .await;
    assert_eq!((&found["metric"]["series"], &found["value"][1]), (&json!("1"), &json!("1900")));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prometheus_federates_native_histograms_from_a_node() {
    let dir = tempfile::tempdir().unwrap();
    let node = Setup::new(dir.path()).start().await;
    let t = now_ms() / 1000 * 1000;
    let histogram = Histogram {
        count: Some(histogram::Count::CountInt(21)),
        sum: 61.25,
        schema: 1,
        zero_threshold: 0.001,
        zero_count: Some(histogram::ZeroCount::ZeroCountInt(2)),
        negative_spans: vec![BucketSpan { offset: 0, length: 1 }],
        negative_deltas: vec![4],
        positive_spans: vec![BucketSpan { offset: -1, length: 2 }, BucketSpan { offset: 3, length: 1 }],
        positive_deltas: vec![5, 2, -4],
        timestamp: t,
        ..Histogram::default()
    };
    let labels = [("__name__", "lat"), ("job", "x")].map(|(n, v)| Label { name: n.to_owned(), value: v.to_owned() });
    let series = TimeSeries { labels: labels.to_vec(), histograms: vec![histogram], ..TimeSeries::default() };
    let request = WriteRequest { timeseries: vec![series], ..WriteRequest::default() };
    let body = snap::raw::Encoder::new().compress_vec(&request.encode_to_vec()).unwrap();
    let (status, reply) = send(&node.api, body).await.unwrap();
    assert_eq!(status, 204, "{reply}");

    let target = node.api.url.strip_prefix("http://").unwrap();
    let config = format!(
        "scrape_configs:\n- job_name: federate\n  honor_labels: true\n  metrics_path: /federate\n  \
         scrape_interval: 1s\n  scrape_timeout: 1s\n  params:\n    'match[]': ['lat']\n  \
         static_configs:\n  - targets: ['{target}']\n"
    );
    let flags = ["--enable-feature=native-histograms"];
    let Some(federator) = prometheus::start_with(dir.path(), &config, &flags).await else { return };
    let found = until("a federated histogram", Duration::from_secs(30), || async {
        let found = federator.api.instant("lat{job=\"x\"}", t).await.ok()?;
        found.get(0).cloned()
    })
    .await;
    let direct = node.api.instant("lat", t).await.unwrap();
    assert_eq!((found["histogram"][1]["count"].as_str(), &found["histogram"]), (Some("21"), &direct[0]["histogram"]));
    let query = "histogram_quantile(0.8, lat{job=\"x\"}) + histogram_sum(lat{job=\"x\"})";
    let values = (node.api.instant(query, t).await.unwrap(), federator.api.instant(query, t).await.unwrap());
    assert!(values.0[0]["value"].is_array() && values.1[0]["value"].is_array(), "{values:?}");
    node.stop().await;
}

/// The number of series of `big`; an instant query over them returns more than 10 MB.
const BIG_SERIES: usize = 10_000;
const MIN_RESPONSE_BYTES: usize = 10_000_000;

/// A node with `big`, and the time of its samples.
async fn node_with_large_data(dir: &Path) -> (Node, i64) {
    let node = Setup::new(dir).flag("cors-origin", "http://127.0.0.1:.*").start().await;
    let t = now_ms() / 1000 * 1000;
    let row = |n: usize| -> Row<'_> {
        let labels = vec![("__name__", "big".to_owned()), ("n", n.to_string()), ("pad", format!("{n:0>1000}"))];
        (labels, vec![(t, n as f64)])
    };
    for first in (0..BIG_SERIES).step_by(1_000) {
        let (status, reply) =
            send(&node.api, encode(&(first..first + 1_000).map(row).collect::<Vec<_>>())).await.unwrap();
        assert_eq!(status, 204, "{reply}");
    }
    (node, t)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_fetch_a_large_response_compressed() {
    let (Some(curl), Some(promtool)) = (tool("curl"), tool("promtool")) else { return };
    let Some(python) = python::find_with("requests") else { return };
    let dir = tempfile::tempdir().unwrap();
    let (node, t) = node_with_large_data(dir.path()).await;
    let url = format!("{}/api/v1/query?query=big&time={}", node.api.url, t / 1000);

    let plain = node.api.plain().instant("big", t).await.unwrap();
    assert!(plain.to_string().len() > MIN_RESPONSE_BYTES);
    assert!(node.api.instant("big", t).await.unwrap() == plain, "the compressed response differs");

    let (response, headers) = (dir.path().join("answer"), dir.path().join("headers"));
    let curl_output = Command::new(curl)
        .args(["--noproxy", "*", "--silent", "--show-error", "--fail", "--compressed", "--max-time", "120", "--output"])
        .args([response.as_os_str(), "--dump-header".as_ref(), headers.as_os_str(), url.as_ref()])
        .output()
        .unwrap();
    assert!(curl_output.status.success(), "curl: {}", String::from_utf8_lossy(&curl_output.stderr));
    let headers = std::fs::read_to_string(headers).unwrap().to_lowercase();
    assert!(headers.contains("\ncontent-encoding: "), "not compressed:\n{headers}");
    let response: Value = serde_json::from_slice(&std::fs::read(response).unwrap()).unwrap();
    assert!(response["data"]["result"] == plain, "curl's response differs");

    let reply = python::run(&python, "clients/large_answer.py", &[&url], &[]);
    assert!(reply["encoding"].is_string(), "not compressed: {reply}");
    assert_eq!(reply["series"], json!(BIG_SERIES));
    assert!(reply["bytes"].as_u64().unwrap() as usize > MIN_RESPONSE_BYTES, "{reply}");

    let time = format!("--time={}", t / 1000);
    let promtool_output =
        Command::new(promtool).args(["query", "instant", &time, &node.api.url, "big"]).output().unwrap();
    assert!(promtool_output.status.success(), "promtool: {}", String::from_utf8_lossy(&promtool_output.stderr));
    assert_eq!(String::from_utf8(promtool_output.stdout).unwrap().lines().count(), BIG_SERIES);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prometheus_reads_and_federates_a_large_response() {
    let dir = tempfile::tempdir().unwrap();
    let (node, t) = node_with_large_data(dir.path()).await;
    let read_config = format!("remote_read:\n- url: {}/api/v1/read\n  read_recent: true\n", node.api.url);
    // The first scrape waits for up to an interval, which is at least the timeout. The slow job is for busy machines.
    let jobs = ["4s", "30s"].map(|interval| {
        json!({
            "job_name": interval, "scrape_interval": interval, "scrape_timeout": interval, "honor_labels": true,
            "metrics_path": "/federate", "params": {"match[]": ["big"]},
            "static_configs": [{"targets": [node.api.url.strip_prefix("http://")], "labels": {"job": "federate"}}],
        })
    });
    let federation_config = json!({"scrape_configs": jobs}).to_string();
    // Federate first, because federation omits samples older than five minutes.
    for (name, config) in [("federating", federation_config), ("reading", read_config)] {
        let prometheus_dir = dir.path().join(name);
        std::fs::create_dir(&prometheus_dir).unwrap();
        let Some(server) = prometheus::start_with(&prometheus_dir, &config, &[]).await else { return };
        let found = until(&format!("a {name} Prometheus to have all series"), Duration::from_secs(200), || async {
            let count = server.api.instant("count(big)", t).await.ok()?;
            count.get(0).map(|count| count["value"][1].clone())
        })
        .await;
        assert_eq!(found, json!(BIG_SERIES.to_string()), "{name}");
    }
    node.stop().await;
}

/// Grafana and other web pages use `fetch`, which always requests compression.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_browser_fetches_a_large_response() {
    let Some(chromium) = tool("chromium") else { return };
    let dir = tempfile::tempdir().unwrap();
    let (node, t) = node_with_large_data(dir.path()).await;
    let page = format!(
        "<!doctype html><script>fetch('{}/api/v1/query?query=big&time={}').then(answer => answer.json())\
         .then(answer => String(answer.data.result.length), String).then(body => fetch('/told', {{method: 'POST', body}}))\
         </script>",
        node.api.url,
        t / 1000
    );
    let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
    let routes = axum::Router::new()
        .route("/", get(async || Html(page)))
        .route("/told", post(async move |body: String| sender.send(body).await.unwrap()));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let page_server = tokio::spawn(async { axum::serve(listener, routes).await });

    let mut command = Command::new(chromium);
    command
        .args(["--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking"])
        .args(["--disable-component-update", "--disable-sync"])
        .arg(format!("--user-data-dir={}", dir.path().join("chromium").display()));
    if rustix::process::geteuid().is_root() {
        // Chromium does not start as root otherwise.
        command.arg("--no-sandbox");
    }
    command.arg(format!("http://{address}/"));
    let browser = Program::start("chromium", dir.path(), command);
    let found = tokio::time::timeout(Duration::from_secs(120), receiver.recv()).await;
    assert_eq!(found.expect("the page reported no result"), Some(BIG_SERIES.to_string()), "{}", browser.tail());
    drop(browser);
    page_server.abort();
    node.stop().await;
}

/// Replays the requests that Grafana sends to test a Prometheus data source, to open Explore and to draw a panel.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grafanas_requests_succeed() {
    let dir = tempfile::tempdir().unwrap();
    let (node, end) = node_with_data(&Setup::new(dir.path())).await;
    let (start, stop) = ((end / 1000 - 300).to_string(), (end / 1000).to_string());
    let time = format!("start={start}&end={stop}");
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let post = async |path: &str, body: String| {
        let (status, text) = node.api.post(path, &form, body.into_bytes()).await.unwrap();
        (status, serde_json::from_str::<Value>(&text).unwrap_or_else(|e| panic!("{path}: {e}: {text}"))["data"].clone())
    };
    let (status, health) = post("/api/v1/query", "query=1%2B1&time=1".into()).await;
    assert_eq!((status, &health["result"]), (200, &json!([1, "2"])));
    let panel = format!("query=rate(m%5B1m%5D)&{time}&step=15&stats=all");
    let (status, panel) = post("/api/v1/query_range", panel).await;
    assert_eq!((status, panel["result"].as_array().unwrap().len()), (200, 2));
    assert_eq!(post("/api/v1/labels", format!("match%5B%5D=m&{time}")).await.1, json!(["__name__", "series"]));
    assert_eq!(post("/api/v1/series", format!("match%5B%5D=m&{time}&limit=1")).await.1.as_array().unwrap().len(), 1);
    assert_eq!(post("/api/v1/query_exemplars", format!("query=m&{time}")).await, (200, json!([])));
    for (path, data) in [
        (format!("/api/v1/label/__name__/values?{time}&limit=40000"), json!(["m"])),
        (format!("/api/v1/label/series/values?match%5B%5D=m&{time}"), json!(["0", "1"])),
        ("/api/v1/metadata?limit=40000".into(), json!({})),
        ("/api/v1/rules".into(), json!({"groups": []})),
        ("/api/v1/alerts".into(), json!({"alerts": []})),
        ("/api/v1/query_exemplars?query=test&start=1&end=2".into(), json!([])),
    ] {
        let (status, text) = node.api.get(&path).await.unwrap();
        assert_eq!((status, &serde_json::from_str::<Value>(&text).unwrap()["data"]), (200, &data), "{path}");
    }
    let (_, build) = node.api.get("/api/v1/status/buildinfo").await.unwrap();
    let build: Value = serde_json::from_str(&build).unwrap();
    assert!(build["data"]["features"]["ruler_config_api"].is_string() && build["data"]["version"].is_string());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_queries_are_logged_with_their_cost() {
    let dir = tempfile::tempdir().unwrap();
    let setup = Setup::new(dir.path()).flag("query-slow-log-threshold", "1ms");
    let (node, end) = node_with_data(&setup).await;
    // 11,000 steps take more than a millisecond on any machine.
    let start = end - 10_999_000;
    node.api.range("sum by (series) (rate(m[1m]))\n", start, end, 1000).await.unwrap();
    node.api.instant("sum(", end).await.unwrap_err();
    let log = std::fs::read_to_string(dir.path().join("metrolith.log")).unwrap();
    let line =
        log.lines().find(|l| l.contains("slow query") && l.contains("kind=range")).unwrap_or_else(|| panic!("{log}"));
    let field = |name: &str, ms: i64| format!(" {name}={ms}");
    for part in [
        "tenant=anonymous caller=127.0.0.1 ",
        r#"query="sum by (series) (rate(m[1m]))\n""#,
        &field("start_ms", start),
        &field("end_ms", end),
        " step_ms=1000",
        "outcome=answered",
        " series=2 samples=62 ",
        " bucket_bytes=0 ",
        " cache_hits=0 ",
        " peak_bytes=",
        " took_ms=",
        " cpu_ms=",
        "level=warn target=metrolith::query::slow",
    ] {
        assert!(line.contains(part), "{part} in {line}");
    }
    assert!(!log.contains("query=sum("), "a parse error is not a slow query");
    node.stop().await;
}
