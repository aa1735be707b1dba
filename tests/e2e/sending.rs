//! Nodes send to a real Prometheus, a second Metrolith and a stand-in, under kills, outages, refusals and edits.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use metrolith::proto::prometheus::WriteRequest;
use parking_lot::Mutex;
use prost::Message;
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::http::{Api, sorted};
use crate::support::node::Setup;
use crate::support::{free_port, now_ms, prometheus, until};

const PATIENCE: Duration = Duration::from_secs(180);

fn save(dir: &Path, name: &str, content: &Value) -> String {
    std::fs::write(dir.join(name), content.to_string()).unwrap();
    dir.join(name).to_str().unwrap().to_owned()
}

async fn await_text(api: &Api, path: &str, text: &str) {
    until(text, PATIENCE, || async { api.get(path).await.ok()?.1.contains(text).then_some(()) }).await;
}

async fn push(api: &Api, round: usize) {
    let t = now_ms();
    let lines: String = (0..1000).map(|n| format!("pushed,n={n} v={round} {t}000000\n")).collect();
    let post = || async { (api.post("/write", &[], lines.clone().into()).await.ok()?.0 == 204).then_some(()) };
    until("a write", PATIENCE, post).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receivers_get_every_sample_despite_kills_and_outages() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let flags = ["--web.enable-remote-write-receiver"];
    let Some(reference) = prometheus::start_with(dir.path(), "{}", &flags).await else { return };
    let mirror = Setup::new(other.path()).flag("shards", "1");
    let (queue, url) = (json!({"batch_send_deadline": "1s", "max_samples_per_send": 100}), |api: &Api| {
        format!("{}/api/v1/write", api.url)
    });
    let rules =
        json!({"groups": [{"name": "g", "interval": "2s", "rules": [{"record": "recorded", "expr": "time()"}]}]});
    let config = json!({
        "rule_files": [save(dir.path(), "rules.yml", &rules)],
        "scrape_configs": [{"job_name": "down", "scrape_interval": "1s", "static_configs": [{"targets": [format!("127.0.0.1:{}", free_port())]}]}],
        "remote_write": [
            {"url": url(&reference.api), "queue_config": queue, "mirror": true},
            {"url": url(&mirror.api()), "queue_config": queue, "mirror": true, "protobuf_message": "io.prometheus.write.v2.Request"},
            {"url": url(&mirror.api()), "queue_config": queue, "headers": {"X-Scope-OrgID": "own"}},
        ],
    });
    let file = save(dir.path(), "sender.yml", &config);
    let flags = [("config", &*file), ("shards", "2"), ("sending-max-memory-bytes", "256KiB")];
    let mut cluster = Cluster::start(dir.path(), 3, &flags).await;
    let apis = cluster.apis();
    for node in 0..3 {
        for round in 0..4 {
            push(&apis[node], round).await;
        }
        cluster.kill9(node);
        push(&apis[(node + 1) % 3], 9).await;
        // A flush gets 503 while its shard changes leaders.
        let flush = || apis[(node + 1) % 3].post("/api/v1/admin/flush", &[], Vec::new());
        until("a flush", PATIENCE, || async { (flush().await.ok()?.0 == 204).then_some(()) }).await;
        cluster.restart(node).await;
    }
    let spills = || {
        glob::glob(&format!("{}/**/outbox/*/*/*/*[0-9]", dir.path().display()))
            .unwrap()
            .flatten()
            .filter(|path| !path.to_string_lossy().contains('#'))
            .count()
    };
    until("a backlog in the bucket", PATIENCE, || async { (spills() > 0).then_some(()) }).await;

    let (mirror, end) = (mirror.start().await, now_ms());
    // Without a window for them, Prometheus refuses the scrapes that a new owner stores late.
    for (api, query) in [(&reference.api, "pushed_v[1h]"), (&mirror.api, "{__name__!=''}[1h]")] {
        let samples = async |api: &Api| api.instant(query, end).await.ok().map(|result| sorted(&result));
        until(query, PATIENCE, || async { (samples(api).await? == samples(&apis[0]).await?).then_some(()) }).await;
        assert_eq!(api.instant("sum(count_over_time(pushed_v[1h]))", end).await.unwrap()[0]["value"][1], "15000");
    }
    until("only scrapes and rules", PATIENCE, || async {
        let (_, series) = mirror
            .api
            .post("/api/v1/series?match[]={__name__!=''}", &[("X-Scope-OrgID", "own")], Vec::new())
            .await
            .ok()?;
        assert!(!series.contains("pushed"));
        (series.contains("recorded") && series.contains("down")).then_some(())
    })
    .await;
    until("the backlog to go", PATIENCE, || async { (spills() == 0).then_some(()) }).await;
}

#[tokio::test]
#[ignore = "make test-long"]
async fn a_loop_and_a_loss_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let setup = Setup::new(dir.path()).flag("shards", "1").flag("sending-max-backlog", "10s");
    let destinations = [("loop", setup.api().url), ("away", format!("http://127.0.0.1:{}", free_port()))];
    let destinations =
        destinations.map(|(name, url)| json!({"name": name, "url": url + "/api/v1/write", "mirror": true}));
    let receivers =
        save(dir.path(), "alertmanager.yml", &json!({"route": {"receiver": "r"}, "receivers": [{"name": "r"}]}));
    let config =
        json!({"remote_write": destinations, "alertmanager": {"config_file": receivers}, "builtin_alerts_for": "1s"});
    let node = setup.flag("config", &save(dir.path(), "sender.yml", &config)).start().await;
    let write = async |lines: &str| assert_eq!(node.api.post("/write", &[], lines.into()).await.unwrap().0, 204);
    write("a v=1").await;
    // The first parcel can pass for a repeat, whose refusal is only counted.
    await_counter(&node.api, "samples_failed_total").await;
    write("b v=1\nc v=1").await;
    await_text(&node.api, "/api/v1/cluster", "waited for longer").await;
    await_text(&node.api, "/api/v1/cluster", "leads back to the cluster").await;
    await_text(&node.api, "/mimir/alertmanager/api/v2/alerts", "MetrolithRemoteWriteFailing").await;
    let metrics = until("all losses", PATIENCE, || async {
        let (_, metrics) = node.api.get("/mimir/metrics").await.ok()?;
        let lost = metrics.lines().filter(|line| line.starts_with("prometheus_remote_storage_samples_failed_total"));
        let count = lost.filter(|line| line.ends_with(" 3")).count();
        (count == 2).then_some(metrics)
    })
    .await;

    let names = metrics.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split(['{', ' ']).next());
    let rules =
        Vec::from_iter(names.chain(["prometheus_tsdb_reloads_total"]).map(|name| json!({"alert": "A", "expr": name})));
    let file = save(dir.path(), "rules.yml", &json!({"groups": [{"name": "g", "rules": rules}]}));
    let output =
        Command::new(env!("CARGO_BIN_EXE_metrolith")).args(["rules", "check", "--lint=none", &file]).output().unwrap();
    let expected = "  warning: A reads prometheus_tsdb_reloads_total, which Metrolith does not export\n";
    assert_eq!(String::from_utf8_lossy(&output.stderr), expected);
}

#[tokio::test]
#[ignore = "make test-long"]
async fn mutual_mirrors_refuse_changed_labels_and_lose_nothing() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let setups = dirs.each_ref().map(|dir| Setup::new(dir.path()).flag("shards", "1"));
    let [a, b] = setups.each_ref().map(Setup::api);
    let configure = |own: usize, to: &Api, rules: Value| {
        let (url, queue) = (format!("{}/api/v1/write", to.url), json!({"batch_send_deadline": "1s"}));
        let entry = json!({"url": url, "mirror": true, "queue_config": queue, "write_relabel_configs": rules});
        save(dirs[own].path(), "node.yml", &json!({"remote_write": [entry]}))
    };
    let [first, second] = setups;
    let _a =
        first.flag("config", &configure(0, &b, json!([{"target_label": "from", "replacement": "a"}]))).start().await;
    let _b = second.flag("config", &configure(1, &a, json!([]))).flag("limits-drop-labels", "[n]").start().await;
    push(&a, 1).await;
    await_text(&a, "/api/v1/cluster", "write_relabel_configs must change no labels").await;
    configure(0, &b, json!([{"action": "drop", "source_labels": ["n"], "regex": "0"}]));
    assert_eq!(a.post("/-/reload", &[], Vec::new()).await.unwrap().0, 200);
    let headers = [("x-metrolith-mirror", "unchanged"), ("content-type", "application/x-protobuf")];
    assert_eq!(b.post("/api/v1/write?extra_label=via=a", &headers, vec![0]).await.unwrap().0, 412);
    await_text(&b, "/api/v1/query?query=count(pushed_v)", "\"999\"").await;
    await_text(&a, "/api/v1/query?query=count(pushed_v)", "\"1000\"").await;
}

/// Refuses whole requests: with 503 for the tenant in `away`, and with 429 if they have the metric `surplus_v`.
#[derive(Default)]
struct Receiver {
    away: &'static str,
    /// For each sample, the tenant and the values of its labels.
    samples: Vec<String>,
}

impl Receiver {
    async fn start(away: &'static str) -> (String, Arc<Mutex<Self>>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let receiver = Arc::new(Mutex::new(Self { away, ..Self::default() }));
        let served = Arc::clone(&receiver);
        let answer = move |headers: HeaderMap, body: Bytes| std::future::ready(served.lock().answer(&headers, &body));
        tokio::spawn(axum::serve(listener, axum::Router::new().route("/", axum::routing::post(answer))).into_future());
        (url, receiver)
    }

    fn answer(&mut self, headers: &HeaderMap, body: &[u8]) -> StatusCode {
        let tenant = headers.get("x-scope-orgid").map_or("none", |value| value.to_str().unwrap());
        let request = WriteRequest::decode(&snap::raw::Decoder::new().decompress_vec(body).unwrap()[..]).unwrap();
        if tenant == self.away {
            return StatusCode::SERVICE_UNAVAILABLE;
        }
        if request.timeseries.iter().any(|series| series.labels[0].value == "surplus_v") {
            return StatusCode::TOO_MANY_REQUESTS;
        }
        for series in request.timeseries {
            let labels = Vec::from_iter(series.labels.into_iter().map(|label| label.value)).join(" ");
            self.samples.extend(series.samples.iter().map(|_| format!("{tenant} {labels}")));
        }
        StatusCode::NO_CONTENT
    }
}

async fn await_samples(receiver: &Mutex<Receiver>, text: &str, count: usize) {
    let found = || receiver.lock().samples.iter().filter(|sample| sample.contains(text)).count();
    until(text, PATIENCE, || async { (found() >= count).then_some(()) }).await;
}

async fn await_counter(api: &Api, name: &str) {
    until(name, PATIENCE, || async {
        let (_, metrics) = api.get("/mimir/metrics").await.ok()?;
        metrics.lines().any(|line| !line.starts_with('#') && line.contains(name) && !line.ends_with(" 0")).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "make test-long"]
async fn sending_goes_on_even_if_the_first_parcel_has_only_refused_series() {
    let (dir, (url, receiver)) = (tempfile::tempdir().unwrap(), Receiver::start("").await);
    let file = save(dir.path(), "node.yml", &json!({"remote_write": [{"url": url, "mirror": true}]}));
    let node = Setup::new(dir.path()).flag("shards", "1").flag("config", &file).start().await;
    assert_eq!(node.api.post("/write", &[], b"surplus v=1".to_vec()).await.unwrap().0, 204);
    await_counter(&node.api, "samples_retried_total").await;
    push(&node.api, 0).await;
    await_samples(&receiver, "pushed_v 999", 1).await;
    await_text(&node.api, "/api/v1/cluster", "has lost samples").await;
}

#[tokio::test]
async fn removing_an_entry_keeps_the_backlog_of_another_with_its_url() {
    let (dir, (url, receiver)) = (tempfile::tempdir().unwrap(), Receiver::start("slow").await);
    let configure = |tenants: &[&str]| {
        let queue = json!({"batch_send_deadline": "1s"});
        let entry = |t| json!({"url": url, "mirror": true, "queue_config": queue, "headers": {"X-Scope-OrgID": t}});
        save(dir.path(), "node.yml", &json!({"remote_write": Vec::from_iter(tenants.iter().map(entry))}))
    };
    let node = Setup::new(dir.path()).flag("shards", "1").flag("config", &configure(&["fast", "slow"])).start().await;
    for round in 1..=2 {
        push(&node.api, round).await;
        await_samples(&receiver, "fast", 1000 * round).await;
    }
    configure(&["slow"]);
    assert_eq!(node.api.post("/-/reload", &[], Vec::new()).await.unwrap().0, 200);
    receiver.lock().away = "";
    await_samples(&receiver, "slow", 2000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_keeps_its_external_labels_until_they_are_edited() {
    let (dir, (url, receiver)) = (tempfile::tempdir().unwrap(), Receiver::start("").await);
    let configure = |dc: &str, host: &str| {
        let targets = json!([{"targets": [url.trim_start_matches("http://")]}]);
        let config = json!({
            "external_labels": {"dc": dc, "host": host},
            "scrape_configs": [{"job_name": "j", "scrape_interval": "1s", "static_configs": targets}],
            "remote_write": [{"url": url, "queue_config": {"batch_send_deadline": "1s"}}],
        });
        save(dir.path(), "node.yml", &config)
    };
    let mut cluster = Cluster::start(dir.path(), 1, &[("config", &configure("old", "n0")), ("shards", "1")]).await;
    await_samples(&receiver, "up old n0", 1).await;
    for host in ["n1", "n2"] {
        configure("old", host);
        cluster.add().await;
    }
    cluster.wait_until_converged().await;
    cluster.kill9(0);
    let before = receiver.lock().samples.len();
    await_samples(&receiver, "old", before + 30).await;
    for (node, host) in [(1, "n1"), (2, "n2")] {
        configure("new", host);
        assert_eq!(cluster.apis()[node].post("/-/reload", &[], Vec::new()).await.unwrap().0, 200);
    }
    await_samples(&receiver, "up new", 1).await;
    assert_eq!(receiver.lock().samples.iter().find(|sample| !sample.contains(" n0 ")), None);
}
