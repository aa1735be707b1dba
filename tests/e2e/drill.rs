//! A cluster on a marked bucket, and a tenant that is restored under another name, reach nobody until they are promoted.
//! They then tell nothing of what came before.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::http::Uri;
use parking_lot::Mutex;
use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::http::Api;
use crate::support::writer::{encode, send_as};
use crate::support::{now_ms, until};

const TIMEOUT: Duration = Duration::from_secs(120);
const WITHHELD: &str = "not sent: this cluster is a drill";

/// A cluster, and one server that is its pager, external Alertmanager, mirror and scrape target.
struct Drill {
    cluster: Cluster,
    /// The path and the body of each request to that server.
    requests: Arc<Mutex<Vec<String>>>,
    dir: tempfile::TempDir,
}

impl Drill {
    async fn start(nodes: usize) -> Self {
        Self::start_with(nodes, true).await
    }

    /// Without the mark it is production, and mirrors the tenant `copy`.
    async fn start_with(nodes: usize, is_marked: bool) -> Self {
        let (dir, requests) = (tempfile::tempdir().unwrap(), Arc::new(Mutex::new(Vec::new())));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, log) = (listener.local_addr().unwrap().to_string(), Arc::clone(&requests));
        let outside = axum::Router::new().fallback(async move |uri: Uri, body: Bytes| {
            let body = snap::raw::Decoder::new().decompress_vec(&body).unwrap_or_else(|_| body.to_vec());
            log.lock().push(format!("{uri} {}", String::from_utf8_lossy(&body)));
        });
        tokio::spawn(async move { axum::serve(listener, outside).await });
        let save = |name: &str, content: serde_json::Value| {
            std::fs::write(dir.path().join(name), content.to_string()).unwrap();
            dir.path().join(name).display().to_string()
        };
        // With this interval, only the promotion can cause a second flush.
        let routing = json!({
            "route": {"receiver": "pager", "group_wait": "0s", "group_interval": "1h", "group_by": ["id"]},
            "receivers": [{"name": "pager", "webhook_configs": [{"url": format!("http://{address}/pager")}]}],
        });
        let rule = json!({"alert": "Broken", "expr": "broken == 1"});
        let rules = json!({"groups": [{"name": "g", "interval": "1s", "query_offset": "0s", "rules": [rule]}]});
        let (targets, queue) = (json!([{"targets": [address]}]), json!({"batch_send_deadline": "100ms"}));
        let mut config = json!({
            "rule_files": [save("rules", rules)],
            "alertmanager": {"config_file": save("routing", routing)},
            "alerting": {"alertmanagers": [{"static_configs": targets}]},
            "scrape_configs": [{"job_name": "j", "scrape_interval": "1s", "static_configs": targets}],
            "remote_write": [{"url": format!("http://{address}/mirror"), "mirror": true, "queue_config": queue}],
        });
        if is_marked {
            std::fs::create_dir_all(dir.path().join("bucket/_metrolith")).unwrap();
            std::fs::write(dir.path().join("bucket/_metrolith/drill"), "").unwrap();
        } else {
            config["remote_write"][0]["tenant"] = "copy".into();
            config["limits"] = json!({"alertmanager_allowed_networks": ["127.0.0.1/32"]});
            config["archive"] = json!({"key_file": save("key", "k".repeat(32).into())});
        }
        let config = save("config", config);
        let cluster = Cluster::start(dir.path(), nodes, &[("config", config.as_str()), ("shards", "1")]).await;
        Self { cluster, requests, dir }
    }

    fn api(&self) -> Api {
        self.cluster.setup(0).api()
    }

    async fn write(&self, metric: &str, id: &str, value: f64) {
        self.write_as("anonymous", metric, id, value).await;
    }

    async fn write_as(&self, tenant: &str, metric: &str, id: &str, value: f64) {
        let body = encode(&[(vec![("__name__", metric.into()), ("id", id.into())], vec![(now_ms(), value)])]);
        let is_stored = || async { (send_as(&self.api(), tenant, body.clone()).await.ok()?.0 == 204).then_some(()) };
        until("a write", TIMEOUT, is_stored).await;
    }

    async fn shows(&self, path: &str, is_right: impl Fn(&str) -> bool) {
        self.shows_to("anonymous", path, is_right).await;
    }

    async fn shows_to(&self, tenant: &str, path: &str, is_right: impl Fn(&str) -> bool) {
        until(path, TIMEOUT, || async {
            self.api().as_tenant(tenant).get(path).await.ok().filter(|(s, text)| *s == 200 && is_right(text))
        })
        .await;
    }

    fn has_sent(&self, path: &str, text: &str) -> bool {
        self.requests.lock().iter().any(|request| request.starts_with(path) && request.contains(text))
    }

    async fn sends(&self, path: &str, text: &str) {
        until(path, TIMEOUT, || async { self.has_sent(path, text).then_some(()) }).await;
    }

    async fn run(&self, args: &[&str]) -> String {
        self.command(&format!("cluster {}", args.join(" "))).await
    }

    async fn command(&self, line: &str) -> String {
        let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_metrolith"));
        let output = command
            .args(line.split(' '))
            .current_dir(&self.dir)
            .env("METROLITH_URL", self.api().url)
            .output()
            .await
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Leaves one alert firing and one resolved.
    async fn rehearse(&self) {
        for (metric, id) in [("broken", "lasting"), ("broken", "brief"), ("sample", "of-the-drill")] {
            self.write(metric, id, 1.0).await;
        }
        self.shows("/alertmanager/api/v2/alerts", |text| text.contains("brief") && text.contains("lasting")).await;
        for path in ["/api/v1/alertmanager/routes", "/api/v1/alerting/alerts"] {
            self.shows(path, |text| text.contains(WITHHELD)).await;
        }
        self.write("broken", "brief", 0.0).await;
        self.shows("/alertmanager/api/v2/alerts", |text| !text.contains("brief")).await;
        let test = json!({"receiver": "pager"}).to_string().into_bytes();
        let reply = self
            .api()
            .post("/alertmanager/api/v2/receivers/test", &[("Content-Type", "application/json")], test)
            .await
            .unwrap();
        assert!(reply.1.contains(WITHHELD), "{reply:?}");
    }

    async fn promote(&self) {
        assert!(self.run(&["promote"]).await.contains("unless muted: 1\n"));
        assert!(self.run(&["status"]).await.starts_with("DRILL"));
        self.shows("/api/v1/status/session", |text| text.contains(r#""drill":true"#)).await;
        self.shows("/metrics", |text| text.contains("\nmetrolith_cluster_drill 1")).await;
        assert_eq!(*self.requests.lock(), Vec::<String>::new());
        assert!(self.run(&["promote", "--yes"]).await.ends_with("promoted\n"));
        assert!(self.run(&["promote", "--yes"]).await.contains("is not a drill"));
        assert!(!self.dir.path().join("bucket/_metrolith/drill").exists());
        self.write("sample", "for-real", 1.0).await;
        for (path, text) in [("/pager", "lasting"), ("/api/v2", "lasting"), ("/mirror", "for-real"), ("/metrics", "")] {
            self.sends(path, text).await;
        }
        for (path, text) in [("/pager", "brief"), ("/api/v2", "brief"), ("/mirror", "of-the-drill")] {
            assert!(!self.has_sent(path, text), "{path} got {text}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drill_is_silent_until_it_is_promoted() {
    let drill = Drill::start(1).await;
    drill.rehearse().await;
    drill.promote().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_under_another_name_is_silent_until_it_is_promoted() {
    const WITHHELD: &str = "not sent: this tenant is a drill";
    let site = Drill::start_with(1, false).await;
    let (original, copy) = (site.api().as_tenant("team"), site.api().as_tenant("copy"));
    let rule = json!({"alert": "Broken", "expr": "broken == 1"});
    let rules = json!({"name": "g", "interval": "1s", "query_offset": "0s", "rules": [rule]}).to_string();
    assert_eq!(original.post("/prometheus/config/v1/rules/team", &[], rules.into()).await.unwrap().0, 202);
    let routing = json!({"alertmanager_config": std::fs::read_to_string(site.dir.path().join("routing")).unwrap()});
    assert_eq!(original.post("/mimir/api/v1/alerts", &[], routing.to_string().into()).await.unwrap().0, 201);
    site.write_as("team", "sample", "saved", 1.0).await;
    site.command("backup --to ./backup").await;
    let restored = site.command("restore --from ./backup --tenant team --as copy --yes").await;
    assert!(restored.contains("`metrolith cluster promote --tenant copy`"), "{restored}");

    for (metric, id) in [("broken", "lasting"), ("broken", "brief"), ("sample", "of-the-drill")] {
        site.write_as("copy", metric, id, 1.0).await;
    }
    let alerts = "/alertmanager/api/v2/alerts";
    site.shows_to("copy", alerts, |text| text.contains("brief") && text.contains("lasting")).await;
    for path in ["/api/v1/alertmanager/routes", "/api/v1/alerting/alerts"] {
        site.shows_to("copy", path, |text| text.contains(WITHHELD)).await;
    }
    site.write_as("copy", "broken", "brief", 0.0).await;
    site.shows_to("copy", alerts, |text| !text.contains("brief")).await;
    let test = json!({"receiver": "pager"}).to_string().into_bytes();
    let reply = copy.post("/alertmanager/api/v2/receivers/test", &[("Content-Type", "application/json")], test).await;
    assert!(reply.as_ref().unwrap().1.contains(WITHHELD), "{reply:?}");
    site.shows("/api/v1/cluster", |text| text.contains("tenant_silent")).await;
    assert!(site.run(&["promote", "--yes"]).await.contains("--tenant copy"));
    assert!(site.run(&["promote", "--tenant", "copy"]).await.contains("unless muted: 1\n"));
    site.write_as("team", "broken", "original", 1.0).await;
    for path in ["/pager", "/api/v2"] {
        site.sends(path, "original").await;
        assert!(!site.has_sent(path, "lasting"), "{path}");
    }
    assert!(!site.has_sent("/mirror", ""));

    assert!(site.run(&["promote", "--tenant", "copy", "--yes"]).await.ends_with("promoted\n"));
    site.write_as("copy", "sample", "for-real", 1.0).await;
    for (path, text) in [("/pager", "lasting"), ("/api/v2", "lasting"), ("/mirror", "for-real")] {
        site.sends(path, text).await;
    }
    for (path, text) in [("/pager", "brief"), ("/api/v2", "brief"), ("/mirror", "of-the-drill")] {
        assert!(!site.has_sent(path, text), "{path} got {text}");
    }
    site.shows("/api/v1/cluster", |text| !text.contains("tenant_silent")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn members_keep_a_drill_and_its_end_whatever_the_bucket_says() {
    let mut drill = Drill::start(3).await;
    let mark = drill.dir.path().join("bucket/_metrolith/drill");
    std::fs::remove_file(&mark).unwrap();
    (0..3).for_each(|n| drill.cluster.kill9(n));
    drill.cluster.restart_all(&[0, 1, 2]).await;
    drill.rehearse().await;
    drill.promote().await;

    std::fs::write(&mark, "").unwrap();
    drill.cluster.stop(0).await;
    (1..3).for_each(|n| drill.cluster.kill9(n));
    drill.requests.lock().clear();
    let _alone = drill.cluster.setup(0).run();
    drill.sends("/metrics", "").await;
}
