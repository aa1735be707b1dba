//! What becomes of alerts, and of samples that wait for a mirror, when most or all disks are lost.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::http::StatusCode;
use axum::routing::post;
use bytes::Bytes;
use metrolith::proto::prometheus::WriteRequest;
use parking_lot::Mutex;
use prost::Message;
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::http::Api;
use crate::support::{now_ms, until};

const PATIENCE: Duration = Duration::from_secs(180);
const SERIES: usize = 500;

#[derive(Default)]
struct Receivers {
    /// The name and status of each notification.
    pages: Mutex<Vec<String>>,
    /// The values of each pushed series, in their order of arrival.
    mirrored: Mutex<BTreeMap<String, Vec<f64>>>,
    is_mirror_up: AtomicBool,
}

impl Receivers {
    fn page(&self, body: &str) {
        let page: Value = serde_json::from_str(body).unwrap();
        self.pages.lock().push(format!("{} {}", page["groupLabels"]["alertname"], page["status"]).replace('"', ""));
    }

    fn mirror(&self, body: &[u8]) -> StatusCode {
        if !self.is_mirror_up.load(Ordering::Relaxed) {
            return StatusCode::SERVICE_UNAVAILABLE;
        }
        let body = snap::raw::Decoder::new().decompress_vec(body).unwrap();
        for series in WriteRequest::decode(&*body).unwrap().timeseries {
            if let Some(label) = series.labels.iter().find(|label| label.name == "n") {
                let mut mirrored = self.mirrored.lock();
                let values = mirrored.entry(label.value.clone()).or_default();
                for sample in &series.samples {
                    // A new leader repeats a parcel.
                    values.extend((!values.contains(&sample.value)).then_some(sample.value));
                }
            }
        }
        StatusCode::NO_CONTENT
    }

    /// Returns the path of a configuration that sends to them.
    async fn serve(self: Arc<Self>, dir: &Path) -> String {
        let (listener, pager) = (tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::clone(&self));
        let url = format!("http://{}", listener.local_addr().unwrap());
        let routes = axum::Router::new()
            .route("/page", post(move |body: String| async move { pager.page(&body) }))
            .route("/write", post(move |body: Bytes| async move { self.mirror(&body) }));
        tokio::spawn(async move { axum::serve(listener, routes).await });
        let save = |name: &str, content: Value| {
            std::fs::write(dir.join(name), content.to_string()).unwrap();
            dir.join(name).display().to_string()
        };
        let receivers = json!({
            "route": {"receiver": "r", "group_by": ["alertname"], "group_wait": "0s", "group_interval": "1s"},
            "receivers": [{"name": "r", "webhook_configs": [{"url": format!("{url}/page")}]}],
        });
        let rules = json!([{"alert": "Lasting", "expr": "vector(1)"}, {"alert": "Ending", "expr": "absent(fixed_v)"}]);
        let config = json!({
            "builtin_alerts": false,
            "rule_files": [save("rules.yml", json!({"groups": [{"name": "g", "interval": "1s", "rules": rules}]}))],
            "alertmanager": {"config_file": save("alertmanager.yml", receivers)},
            "remote_write": [{"url": format!("{url}/write"), "mirror": true, "queue_config": {"batch_send_deadline": "1s"}}],
        });
        save("config.yml", config)
    }
}

async fn write(api: &Api, lines: String) {
    let post = || async { (api.post("/write", &[], lines.clone().into()).await.ok()?.0 == 204).then_some(()) };
    until("a write", PATIENCE, post).await;
}

async fn push(api: &Api, round: u32) {
    let t = now_ms();
    write(api, (0..SERIES).map(|n| format!("pushed,n={n} v={round} {t}000000\n")).collect()).await;
}

async fn eventually(what: &str, holds: impl Fn() -> bool) {
    until(what, PATIENCE, || async { holds().then_some(()) }).await;
}

async fn shows(api: &Api, path: &str, text: &str) -> String {
    until(text, PATIENCE, || async { Some(api.get(path).await.ok()?.1).filter(|body| body.contains(text)) }).await
}

async fn lasting_since(api: &Api) -> Value {
    let answer: Value = serde_json::from_str(&shows(api, "/api/v1/alerts", "Lasting").await).unwrap();
    let mut alerts = answer["data"]["alerts"].as_array().unwrap().iter();
    alerts.find(|alert| alert["labels"]["alertname"] == "Lasting").unwrap()["activeAt"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn a_survivor_keeps_alerts_and_waiting_samples_and_a_take_over_counts_them() {
    let (temporary, to) = (tempfile::tempdir().unwrap(), Arc::<Receivers>::default());
    let (dir, config) = (temporary.path(), Arc::clone(&to).serve(temporary.path()).await);
    let is_in_bucket =
        |keys: &str| glob::glob(&format!("{}/bucket/_metrolith/{keys}", dir.display())).unwrap().next().is_some();
    let flags =
        [("config", &*config), ("shards", "2"), ("archive-interval", "1s"), ("sending-max-memory-bytes", "64KiB")];
    let mut cluster = Cluster::start(dir, 3, &flags).await;
    let (api, data) = (cluster.setup(2).api(), cluster.setup(2).dir.join("data"));
    push(&api, 1).await;
    eventually("a backlog in the bucket", || is_in_bucket("outbox/*/*/*/*")).await;
    eventually("both alerts", || is_in_bucket("archive/*/0/*-2.firing") && to.pages.lock().len() >= 2).await;
    push(&api, 2).await;
    // A query waits until this node has the write.
    shows(&api, "/api/v1/query?query=sum(pushed_v)", &format!("\"{}\"", 2 * SERIES)).await;
    let since = lasting_since(&api).await;
    for node in 0..3 {
        cluster.stop(node).await;
    }
    to.pages.lock().clear();

    let mut recover = Command::new(env!("CARGO_BIN_EXE_metrolith"));
    let output = recover.args(["cluster", "recover", "--yes", "--data-dir"]).arg(&data).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let setup = cluster.setup(2).clone().with_new_grpc_port();
    let mut node = setup.start().await;
    write(&api, "fixed v=1".into()).await;
    push(&api, 3).await;
    to.is_mirror_up.store(true, Ordering::Relaxed);
    eventually("the mirror", || to.mirrored.lock().values().filter(|all| all.contains(&3.0)).count() == SERIES).await;
    to.mirrored.lock().values().for_each(|values| assert_eq!(*values, [1.0, 2.0, 3.0]));
    eventually("a notification", || !to.pages.lock().is_empty()).await;
    assert_eq!(*to.pages.lock(), ["Ending resolved"]);
    assert_eq!(lasting_since(&api).await, since);
    assert!(!is_in_bucket("archive/*/*/*.lost"));

    to.is_mirror_up.store(false, Ordering::Relaxed);
    push(&api, 4).await;
    // This brings the archive up to date, as its interval would.
    assert_eq!(api.get("/api/v1/admin/archive/settings").await.unwrap().0, 200);
    node.program.kill9();
    std::fs::remove_dir_all(&data).unwrap();
    let owner = std::fs::read_to_string(dir.join("bucket/_metrolith/cluster")).unwrap();
    setup.clone().flag("take-over-bucket", owner.trim()).start().await.program.kill9();
    let _restarted = setup.start().await;
    let status = shows(&api, "/api/v1/cluster", "up to 1 firing alerts, and").await;
    let samples = status.split_once("remote write of up to ").unwrap().1.split(' ').next().unwrap();
    assert!(samples.parse::<usize>().unwrap() >= SERIES, "{status}");
}
