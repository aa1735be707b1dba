//! Remote write with zstd and gzip: from the real vmagent, and to the real Prometheus and VictoriaMetrics.

use std::io::{Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{RawQuery, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use serde_json::json;

use crate::discovery::run;
use crate::support::http::Api;
use crate::support::node::Setup;
use crate::support::program::Program;
use crate::support::{free_port, memory, now_ms, prometheus, tool, until};

const PATIENCE: Duration = Duration::from_secs(180);
const SERIES: usize = 200;

/// Starts a program of VictoriaMetrics in a directory of its own.
async fn start_vm(dir: &Path, name: &str, flags: &str) -> Option<(Program, Api)> {
    let (dir, address) = (dir.join(name), format!("127.0.0.1:{}", free_port()));
    std::fs::create_dir(&dir).unwrap();
    let mut program = run(&tool(name)?, &dir, &format!("-httpListenAddr={address} {flags}"));
    program.ready(&format!("http://{address}/health"), PATIENCE).await;
    Some((program, Api::new(&format!("http://{address}"))))
}

/// Writes [`SERIES`] series of the metric `NAME_v`.
async fn push(api: &Api, name: &str, time_ms: i64) {
    let lines: String = (0..SERIES).map(|n| format!("{name},n={n} v=1 {time_ms}000000\n")).collect();
    assert_eq!(api.post("/write", &[], lines.into()).await.unwrap().0, 204);
}

async fn count_series(api: &Api, selector: &str) -> usize {
    // VictoriaMetrics shows new series only after this. The others do not know the path.
    api.get("/internal/force_flush").await.unwrap();
    let (_, body) = api.get(&format!("/api/v1/query?query={selector}[1h]&nocache=1")).await.unwrap();
    body.matches("__name__").count()
}

async fn await_series(apis: &[&Api], selector: &str) {
    let count = async || join_all(apis.iter().map(|api| count_series(api, selector))).await.into_iter().sum::<usize>();
    until(selector, PATIENCE, || async { (count().await == SERIES).then_some(()) }).await;
}

#[derive(Clone)]
enum Backend {
    Real(String),
    /// Answers zstd with this status and discards it, and passes snappy on to a real receiver.
    WithoutZstd(StatusCode, String),
}

/// A load balancer that uses its backends in turn.
#[derive(Default)]
struct Balancer {
    backends: Vec<Backend>,
    /// The encoding of each request, or `handshake`.
    requests: Vec<String>,
}

type SharedBalancer = Arc<Mutex<Balancer>>;

impl Balancer {
    async fn start(backend: &Api) -> (String, SharedBalancer) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/api/v1/write", listener.local_addr().unwrap());
        let balancer = Arc::new(Mutex::new(Self { backends: vec![real(backend)], ..Self::default() }));
        let client = reqwest::Client::builder().no_proxy().build().unwrap();
        let routes = axum::Router::new().fallback(Self::forward).with_state((Arc::clone(&balancer), client));
        tokio::spawn(axum::serve(listener, routes).into_future());
        (url, balancer)
    }

    async fn forward(
        State((balancer, client)): State<(SharedBalancer, reqwest::Client)>,
        RawQuery(query): RawQuery,
        mut headers: HeaderMap,
        body: Bytes,
    ) -> Response {
        let encoding = headers[header::CONTENT_ENCODING].to_str().unwrap().to_owned();
        let backend = {
            let mut balancer = balancer.lock();
            balancer.requests.push(if query.is_some() { "handshake".to_owned() } else { encoding.clone() });
            balancer.backends.rotate_left(1);
            balancer.backends[0].clone()
        };
        let url = match backend {
            Backend::WithoutZstd(status, _) if encoding == "zstd" => return status.into_response(),
            Backend::WithoutZstd(_, url) | Backend::Real(url) => url,
        };
        headers.remove(header::HOST);
        let request = client.post(format!("{url}/api/v1/write?{}", query.unwrap_or_default()));
        let response = request.headers(headers).body(body).send().await.unwrap();
        (response.status(), response.headers().clone(), response.bytes().await.unwrap()).into_response()
    }

    fn count(&self, kind: &str) -> usize {
        self.requests.iter().filter(|request| *request == kind).count()
    }
}

fn real(api: &Api) -> Backend {
    Backend::Real(api.url.clone())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vmagent_keeps_sending_zstd_even_after_rejected_samples() {
    let dir = tempfile::tempdir().unwrap();
    let node = Setup::new(dir.path()).flag("shards", "1").start().await;
    let (url, balancer) = Balancer::start(&node.api).await;
    let flags = format!("-remoteWrite.url={url} -remoteWrite.flushInterval=100ms");
    let Some((vmagent, agent)) = start_vm(dir.path(), "newest-vmagent", &flags).await else { return };
    push(&agent, "first", now_ms()).await;
    await_series(&[&node.api], "first_v").await;

    push(&agent, "tomorrow", now_ms() + 86_400_000).await;
    // The log has the node's reason.
    until("a rejection", PATIENCE, || async { vmagent.log().contains("tomorrow_v").then_some(()) }).await;
    push(&agent, "last", now_ms()).await;
    await_series(&[&node.api], "last_v").await;
    let balancer = balancer.lock();
    assert_eq!(balancer.count("zstd"), balancer.requests.len(), "{}", vmagent.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_receiver_gets_what_it_takes_and_a_change_of_receivers_loses_nothing() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let dir = dirs[0].path();
    let Some(reference) = prometheus::start_with(dir, "{}", &["--web.enable-remote-write-receiver"]).await else {
        return;
    };
    let Some((_old, old_vm)) = start_vm(dir, "victoria-metrics", "").await else { return };
    let Some((_new, new_vm)) = start_vm(dir, "newest-victoria-metrics", "").await else { return };
    let other = Setup::new(dirs[1].path()).flag("shards", "1").start().await;
    let (prometheus, metrolith) = (&reference.api, &other.api);
    let without_zstd = |status| Backend::WithoutZstd(status, prometheus.url.clone());
    // The first receiver, whether it takes zstd, and the later ones.
    let cases = [
        (prometheus, false, vec![real(prometheus)]),
        (&old_vm, false, vec![real(&old_vm)]),
        (&new_vm, true, vec![real(prometheus)]),
        (&new_vm, true, vec![real(&new_vm), real(&old_vm)]),
        // Metrolith 0.3.0 answers like this.
        (metrolith, true, vec![real(metrolith), without_zstd(StatusCode::UNSUPPORTED_MEDIA_TYPE)]),
        (metrolith, true, vec![without_zstd(StatusCode::BAD_GATEWAY)]),
        (metrolith, true, vec![without_zstd(StatusCode::OK)]),
    ];
    let balancers = join_all(cases.iter().map(|(first, ..)| Balancer::start(first))).await;
    let entries = Vec::from_iter(balancers.iter().enumerate().map(|(case, (url, _))| {
        json!({
            "url": url, "mirror": true, "metadata_config": {"send": false},
            "queue_config": {"batch_send_deadline": "1s", "max_samples_per_send": 50},
            "write_relabel_configs": [{"target_label": "case", "replacement": case.to_string()}],
        })
    }));
    let file = dir.join("sender.yml");
    std::fs::write(&file, json!({"remote_write": entries}).to_string()).unwrap();
    let sender = Setup::new(dirs[2].path()).flag("shards", "1").flag("config", file.to_str().unwrap()).start().await;
    let send = async |name: &str| {
        push(&sender.api, name, now_ms()).await;
        for case in 0..cases.len() {
            await_series(&[prometheus, &old_vm, &new_vm, metrolith], &format!("{name}_v{{case='{case}'}}")).await;
        }
    };

    send("first").await;
    // It begins only after all answers to the first have arrived.
    send("second").await;
    for ((_, takes_zstd, later), (_, balancer)) in cases.iter().zip(&balancers) {
        let mut balancer = balancer.lock();
        assert_eq!(balancer.count("zstd") > 0, *takes_zstd, "{:?}", balancer.requests);
        balancer.backends.clone_from(later);
    }
    send("third").await;
    assert_eq!(balancers[0].1.lock().count("handshake"), 0);
    let (_, metrics) = sender.api.get("/metrics").await.unwrap();
    let failed = metrics.lines().filter(|line| line.starts_with("prometheus_remote_storage_samples_failed_total"));
    assert_eq!(failed.filter(|line| line.ends_with(" 0")).count(), cases.len(), "{metrics}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bodies_that_expand_beyond_the_limit_are_refused_within_the_budget() {
    const INFLIGHT_BYTES: u64 = 96 << 20;
    let dir = tempfile::tempdir().unwrap();
    // Freed pages would count too: a node gives them back at once only near its memory limit.
    let setup = Setup::new(dir.path()).flag("shards", "1").env("_RJEM_MALLOC_CONF", "dirty_decay_ms:0");
    let node = setup.flag("write-max-inflight-bytes", &INFLIGHT_BYTES.to_string()).start().await;
    // Each expands to 4 GiB. The zstd frames have no content size, and a window of 128 MiB.
    let zeros = vec![0; 16 << 20];
    let mut gzip = Vec::new();
    flate2::read::GzEncoder::new(&zeros[..], flate2::Compression::default()).read_to_end(&mut gzip).unwrap();
    let mut zstd = zstd::Encoder::new(Vec::new(), 1).unwrap();
    zstd.window_log(27).unwrap();
    zstd.write_all(&zeros).unwrap();
    let bodies = [("gzip", gzip.repeat(256)), ("zstd", zstd.finish().unwrap().repeat(256))];

    let before = memory::reset_peak(node.program.pid());
    let refuse = async |path: &str, status: u16, (encoding, body): &(&str, Vec<u8>)| {
        let headers = [("content-type", "application/x-protobuf"), ("content-encoding", *encoding)];
        let post = || async { node.api.post(path, &headers, body.clone()).await.ok().filter(|reply| reply.0 != 503) };
        let (found, message) = until("a refusal", PATIENCE, post).await;
        assert!(found == status && message.contains("longer than write.max_body_bytes"), "{path}: {found} {message}");
    };
    for (path, status) in [("/api/v1/write", 400), ("/v1/metrics", 413), ("/write", 413), ("/metrics/job/j", 413)] {
        join_all(bodies.iter().cycle().take(4).map(|body| refuse(path, status, body))).await;
    }
    let growth = memory::peak(node.program.pid()).saturating_sub(before);
    assert!(growth < INFLIGHT_BYTES + INFLIGHT_BYTES / 2, "{growth}");
}
