//! Load runs against a real HTTP server that decodes requests and injects failures.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use clap::Parser;

use super::*;
use metrolith_ingest::decode::{DecodeLimits, Decoder};
use metrolith_model::TenantId;

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    args: Args,
}

#[derive(Default)]
struct MockReceiver {
    /// Labels and timestamp of every stored sample, with its value.
    stored: Mutex<BTreeMap<(String, i64), f64>>,
    /// Number of stored samples to omit from query results.
    omitted: usize,
    requests: AtomicUsize,
    /// Every n-th request fails with 503 before anything is stored; 0 disables this.
    fail_every: usize,
    refuse_all: bool,
}

async fn write(State(server): State<Arc<MockReceiver>>, headers: HeaderMap, body: Bytes) -> Response {
    let n = server.requests.fetch_add(1, Ordering::SeqCst) + 1;
    if server.refuse_all {
        return (StatusCode::BAD_REQUEST, "no such luck").into_response();
    }
    if server.fail_every > 0 && n.is_multiple_of(server.fail_every) {
        return (StatusCode::SERVICE_UNAVAILABLE, [("Retry-After", "0")], "not now").into_response();
    }
    let text = |name: &str| headers.get(name).map(|v| v.to_str().unwrap());
    let (protocol, _) = WriteProtocol::negotiate(text("content-type"), text("content-encoding")).unwrap();
    let mut decoder = Decoder::default();
    let tenant = TenantId::new(text("x-scope-orgid").unwrap()).unwrap();
    decoder.decode(protocol, &body, &tenant, &DecodeLimits::default()).unwrap();
    let mut stored = server.stored.lock();
    for row in &decoder.batch.series {
        for s in decoder.batch.samples_of(row) {
            let previous = stored.insert((decoder.batch.labels_of(row).to_owned(), s.t), s.v);
            assert!(previous.is_none(), "sent twice although acknowledged");
        }
    }
    StatusCode::NO_CONTENT.into_response()
}

/// Returns all stored samples of the queried target.
async fn query(State(server): State<Arc<MockReceiver>>, body: String) -> String {
    let instance = body.split("%22").nth(1).unwrap().replace("%3A", ":");
    let mut found = BTreeMap::<String, Vec<(f64, String)>>::new();
    for ((labels, t), v) in server.stored.lock().iter().skip(server.omitted) {
        if labels.contains(&instance) {
            found.entry(labels.clone()).or_default().push((*t as f64 / 1e3, v.to_string()));
        }
    }
    let series = found.into_iter().map(|(labels, values)| {
        let labels = metrolith_model::Labels::from_canonical(&labels).unwrap();
        let metric: BTreeMap<_, _> = labels.iter().map(|(n, v)| (n.to_owned(), v.to_owned())).collect();
        serde_json::json!({"metric": metric, "values": values})
    });
    serde_json::json!({"status": "success", "data": {"result": series.collect::<Vec<_>>()}}).to_string()
}

#[tokio::test]
async fn acknowledged_samples_can_be_verified() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("acks");
    let flags = ["--series", "900", "--scrapes", "3", "--batch", "64", "--ack-log", log.to_str().unwrap()];
    let (server, _) = run_against(MockReceiver::default(), &flags).await;
    // Simulate a second run with larger batches, and so different ranges, appending to the log.
    let t = ack_log::read(&log).unwrap().1[0].t;
    AckLog::open(&log, 1).unwrap().write(&ack_log::Ack { series: 0..900, t }).unwrap();
    let mut reports = Vec::new();
    for omitted in [0, 2] {
        let stored = Mutex::new(server.stored.lock().clone());
        let server = Arc::new(MockReceiver { stored, omitted, ..MockReceiver::default() });
        let router = axum::Router::new().route("/api/v1/query", axum::routing::post(query)).with_state(server);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let server_task = tokio::spawn(async move { axum::serve(listener, router).await });
        reports.push(verify::verify(&reqwest::Client::new(), &url, Some("a"), &log).await.unwrap().to_string());
        server_task.abort();
    }
    assert!(reports[0].starts_with("900 series, 2700 samples, 0 missing, 0 wrong, digest "), "{reports:?}");
    assert!(reports[1].starts_with("900 series, 2698 samples, 2 missing, 0 wrong") && reports[1].contains("is lost"));
}

async fn run_against(server: MockReceiver, flags: &[&str]) -> (Arc<MockReceiver>, LoadReport) {
    let server = Arc::new(server);
    let router = axum::Router::new().route("/api/v1/write", axum::routing::post(write)).with_state(Arc::clone(&server));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let server_task = tokio::spawn(async move { axum::serve(listener, router).await });
    let args = Cli::parse_from(["load", "--url", &url, "--tenant", "a", "--max-speed"].iter().chain(flags)).args;
    let report = generate_load(args).await.unwrap();
    server_task.abort();
    (server, report)
}

#[tokio::test]
async fn every_acknowledged_sample_is_in_the_log_and_on_the_server() {
    for protocol in ["1", "2"] {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("acks");
        let flags = ["--series", "500", "--scrapes", "3", "--batch", "64", "--seed", "5", "--protocol", protocol];
        let flags = [&flags[..], &["--ack-log", log.to_str().unwrap()]].concat();
        let (server, report) = run_against(MockReceiver { fail_every: 5, ..MockReceiver::default() }, &flags).await;
        assert_eq!((report.samples_acked, report.samples_lost, report.samples_rejected), (1500, 0, 0));
        assert!(report.retries > 0 && report.first_error.as_deref() == Some("503 Service Unavailable: not now"));
        let (seed, acks) = ack_log::read(&log).unwrap();
        let workload = Workload::new(seed);
        let mut stored = server.stored.lock();
        for ack in acks {
            for i in ack.series {
                let value = stored.remove(&(workload.labels(i).canonical().to_owned(), ack.t));
                assert_eq!(value, Some(workload.value(i, ack.t)));
            }
        }
        assert!(stored.is_empty());
    }
}

#[tokio::test]
async fn refused_samples_are_reported_as_rejected() {
    let (_, report) = run_against(
        MockReceiver { refuse_all: true, ..MockReceiver::default() },
        &["--series", "10", "--scrapes", "2"],
    )
    .await;
    assert_eq!((report.samples_acked, report.samples_rejected, report.samples_lost, report.retries), (0, 20, 0, 0));
    assert_eq!(report.first_error.as_deref(), Some("400 Bad Request: no such luck"));
}

#[test]
fn a_url_without_a_path_gets_the_default_write_path() {
    let urls = write_urls("http://a:1, http://b:1/api/v1/push").unwrap();
    assert_eq!(
        urls.iter().map(|url| url.as_str()).collect::<Vec<_>>(),
        ["http://a:1/api/v1/write", "http://b:1/api/v1/push"]
    );
}
