//! What Alertmanagers receive while they fail, and while nodes restart and reload.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::{Json, Router};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::http::Api;
use crate::support::node::Setup;
use crate::support::writer::{encode, send_as};
use crate::support::{now_ms, until};

/// Shorter than the resend delay, so that no resend hides a lost notification.
const TIMEOUT: Duration = Duration::from_secs(45);

/// A mock Alertmanager. It never answers the tenant `hanging`, and rejects requests with the alert `Poison`.
#[derive(Default)]
struct Receiver {
    address: String,
    /// The tenant that gets 429.
    limited: Mutex<&'static str>,
    /// For each alert, its labels and annotations, with `org`, `token`, `status` and `resolved`.
    alerts: Mutex<Vec<Value>>,
}

impl Receiver {
    async fn start() -> Arc<Self> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let this = Arc::new(Self { address: listener.local_addr().unwrap().to_string(), ..Self::default() });
        let router = Router::new().route("/api/v2/alerts", axum::routing::post(receive)).with_state(Arc::clone(&this));
        tokio::spawn(async move { axum::serve(listener, router).await });
        this
    }

    /// Completes an entry of `alertmanagers`.
    fn entry(&self, mut entry: Value) -> Value {
        entry["static_configs"] = json!([{"targets": [self.address]}]);
        entry
    }

    fn count(&self, fields: &Value) -> usize {
        let matches = |alert: &&Value| fields.as_object().unwrap().iter().all(|(name, value)| alert[name] == *value);
        self.alerts.lock().iter().filter(matches).count()
    }

    async fn expect(&self, fields: Value) {
        until(&fields.to_string(), TIMEOUT, || async { (self.count(&fields) > 0).then_some(()) }).await;
    }
}

async fn receive(
    State(receiver): State<Arc<Receiver>>,
    headers: HeaderMap,
    Json(alerts): Json<Vec<Value>>,
) -> StatusCode {
    let [org, token] =
        ["X-Scope-OrgID", "Authorization"].map(|name| headers.get(name).map_or("", |value| value.to_str().unwrap()));
    let status: u16 = match alerts.iter().any(|alert| alert["labels"]["alertname"] == "Poison") {
        true => 422,
        false if org == *receiver.limited.lock() => 429,
        false => 200,
    };
    for alert in &alerts {
        let ends_at = alert["endsAt"].as_str().unwrap().parse::<jiff::Timestamp>().unwrap().as_millisecond();
        let mut fields = json!({"org": org, "token": token, "status": status, "resolved": ends_at < now_ms() + 60_000});
        for part in ["labels", "annotations"] {
            fields.as_object_mut().unwrap().extend(alert[part].as_object().unwrap().clone());
        }
        receiver.alerts.lock().push(fields);
    }
    if org == "hanging" {
        std::future::pending::<()>().await;
    }
    StatusCode::from_u16(status).unwrap()
}

fn setup(dir: &Path, config: &Value) -> Setup {
    let file = dir.join("metrolith.yml");
    std::fs::write(&file, config.to_string()).unwrap();
    Setup::new(dir).flag("shards", "1").flag("config", file.to_str().unwrap())
}

async fn reload(api: &Api, dir: &Path, config: &Value) -> u16 {
    std::fs::write(dir.join("metrolith.yml"), config.to_string()).unwrap();
    api.post("/-/reload", &[], Vec::new()).await.unwrap().0
}

async fn set_group(api: &Api, tenant: &str, name: &str, rules: &[Value]) {
    let (body, headers) =
        (json!({"name": name, "interval": "1s", "rules": rules}).to_string(), [("X-Scope-OrgID", tenant)]);
    until("the group to be accepted", TIMEOUT, || async {
        (api.post("/prometheus/config/v1/rules/ns", &headers, body.clone().into_bytes()).await.ok()?.0 == 202)
            .then_some(())
    })
    .await;
}

fn firing(name: &str) -> Value {
    json!({"alert": name, "expr": "vector(1)", "annotations": {"place": "in {{ $externalLabels.zone }}"}})
}

fn inactive(name: &str) -> Value {
    json!({"alert": name, "expr": "vector(1) > 1"})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_tenant_or_alert_holds_up_no_other() {
    let (dir, receiver) = (tempfile::tempdir().unwrap(), Receiver::start().await);
    let entries =
        ["x", "y"].map(|token| receiver.entry(json!({"timeout": "1h", "authorization": {"credentials": token}})));
    let mut node = setup(dir.path(), &json!({"alerting": {"alertmanagers": entries}})).start().await;
    *receiver.limited.lock() = "limited";
    for tenant in ["hanging", "limited"] {
        set_group(&node.api, tenant, "g", &[firing("A")]).await;
        receiver.expect(json!({"org": tenant})).await;
    }
    set_group(&node.api, "other", "g", &[firing("Poison"), firing("A")]).await;
    for token in ["Bearer x", "Bearer y"] {
        receiver.expect(json!({"org": "other", "token": token, "status": 200})).await;
    }
    *receiver.limited.lock() = "";
    receiver.expect(json!({"org": "limited", "status": 200})).await;
    node.program.kill9();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_neither_loses_nor_repeats_a_resolution_and_none_ends_a_firing_alert() {
    let (dir, receiver) = (tempfile::tempdir().unwrap(), Receiver::start().await);
    let merge = json!({"source_labels": ["alertname"], "regex": "(Twin).", "target_label": "alertname"});
    let entry = receiver.entry(json!({"alert_relabel_configs": [merge]}));
    let setup = setup(dir.path(), &json!({"alerting": {"alertmanagers": [entry]}}));
    let mut node = setup.start().await;
    set_group(&node.api, "a", "twin", &["Twin1", "First"].map(firing)).await;
    set_group(&node.api, "a", "g", &["Twin2", "Early", "Late", "Removed"].map(firing)).await;
    for name in ["First", "Removed"] {
        receiver.expect(json!({"alertname": name})).await;
    }
    set_group(&node.api, "a", "g", &[inactive("Twin2"), inactive("Early"), firing("Late"), firing("Removed")]).await;
    receiver.expect(json!({"alertname": "Early", "resolved": true})).await;
    *receiver.limited.lock() = "a";
    set_group(&node.api, "a", "g", &["Twin2", "Early", "Late"].map(inactive)).await;
    receiver.expect(json!({"alertname": "Late", "resolved": true})).await;
    node.program.kill9();
    node = setup.start().await;
    *receiver.limited.lock() = "";
    for name in ["Late", "Removed"] {
        receiver.expect(json!({"alertname": name, "resolved": true, "status": 200})).await;
    }
    node.stop().await;
    assert_eq!(["Twin", "Early"].map(|name| receiver.count(&json!({"alertname": name, "resolved": true}))), [0, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_changes_labels_and_alertmanagers() {
    let (dir, shared, own) = (tempfile::tempdir().unwrap(), Receiver::start().await, Receiver::start().await);
    let config =
        |zone: &str, entries: Value| json!({"external_labels": {"zone": zone}, "alerting": {"alertmanagers": entries}});
    let entry = shared.entry(json!({}));
    let node = setup(dir.path(), &config("old", json!([entry]))).start().await;
    set_group(&node.api, "a", "g", &[firing("A")]).await;
    shared.expect(json!({"zone": "old"})).await;
    let invalid = own.entry(json!({"tls_config": {"ca_file": "missing.pem"}}));
    assert_eq!(reload(&node.api, dir.path(), &config("invalid", json!([entry, invalid]))).await, 500);
    let entries = json!([entry, own.entry(json!({"tenants": ["b"]}))]);
    assert_eq!(reload(&node.api, dir.path(), &config("new", entries)).await, 200);
    shared.expect(json!({"zone": "new", "place": "in new", "resolved": false})).await;
    shared.expect(json!({"zone": "old", "place": "in old", "resolved": true})).await;
    set_group(&node.api, "b", "g", &[firing("B")]).await;
    own.expect(json!({"org": "b"})).await;
    let listed = node.api.get("/api/v1/alertmanagers").await.unwrap().1;
    assert!(listed.contains(&shared.address) && !listed.contains(&own.address), "{listed}");
    node.stop().await;
    let strays = [
        shared.count(&json!({"zone": "invalid"})),
        shared.count(&json!({"org": "b"})),
        own.count(&json!({"org": "a"})),
    ];
    assert_eq!(strays, [0; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ruler_reports_its_own_problems() {
    let (dir, receiver) = (tempfile::tempdir().unwrap(), Receiver::start().await);
    std::fs::write(dir.path().join("rules.yml"), "groups: 1").unwrap();
    let alerting = json!({"alertmanagers": [receiver.entry(json!({}))]});
    let mut config = json!({"rule_files": ["rules.yml"], "builtin_alerts_for": "1s", "builtin_alerts_tenant": "ops", "alerting": alerting});
    let node = setup(dir.path(), &config).start().await;
    receiver.expect(json!({"alertname": "MetrolithRuleFilesRejected", "org": "ops"})).await;
    *receiver.limited.lock() = "limited";
    set_group(&node.api, "limited", "g", &[firing("A")]).await;
    let duplicate = json!({"alert": "A", "expr": "vector(1) or absent(none{a='b'})", "labels": {"a": "c"}});
    set_group(&node.api, "broken", "g", &[duplicate]).await;
    receiver.expect(json!({"alertname": "MetrolithNotificationsFailing", "org": "ops"})).await;
    receiver.expect(json!({"alertname": "MetrolithRuleFailing", "org": "broken", "rule_group": "ns;g"})).await;
    *receiver.limited.lock() = "";
    std::fs::write(dir.path().join("rules.yml"), "groups: []").unwrap();
    assert_eq!(reload(&node.api, dir.path(), &config).await, 200);
    for name in ["MetrolithRuleFilesRejected", "MetrolithNotificationsFailing"] {
        receiver.expect(json!({"alertname": name, "resolved": true})).await;
    }
    config["builtin_alerts"] = false.into();
    assert_eq!(reload(&node.api, dir.path(), &config).await, 200);
    receiver.expect(json!({"alertname": "MetrolithRuleFailing", "resolved": true})).await;
    node.stop().await;
}

async fn push_up(api: &Api, tenant: &str, job: &str) {
    let row = (vec![("__name__", "up".to_owned()), ("job", job.to_owned())], vec![(now_ms(), 0.0)]);
    assert_eq!(send_as(api, tenant, encode(&[row])).await.unwrap().0, 204);
}

/// Findings take several rounds.
async fn expect_finding(receiver: &Receiver, fields: Value) {
    until(&fields.to_string(), 8 * TIMEOUT, || async { (receiver.count(&fields) > 0).then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_cluster_pages_its_operator_once_for_a_finding_and_also_without_a_majority() {
    let (dir, receiver) = (tempfile::tempdir().unwrap(), Receiver::start().await);
    let [file, table, moved] = ["metrolith.yml", "bucket/tables/shop", "moved"].map(|name| dir.path().join(name));
    let alerting = json!({"alertmanagers": [receiver.entry(json!({}))]});
    let config = json!({"builtin_alerts_for": "1s", "builtin_alerts_tenant": "ops", "alerting": alerting});
    std::fs::write(&file, config.to_string()).unwrap();
    let mut cluster = Cluster::start(dir.path(), 3, &[("shards", "1"), ("config", file.to_str().unwrap())]).await;
    let apis = cluster.apis();
    // A sample of this age goes straight to the table.
    let old = (vec![("__name__", "up".to_owned())], vec![(now_ms() - 3 * 86_400_000, 1.0)]);
    assert_eq!(send_as(&apis[0], "shop", encode(&[old])).await.unwrap().0, 204);
    let first_commit = table.join("_delta_log/00000000000000000000.json");
    until("the table", TIMEOUT, || async { first_commit.exists().then_some(()) }).await;
    // Until meta has recorded the copy, it would write that version into the bucket again.
    until("the copy", TIMEOUT, || async {
        let pages = futures::future::try_join_all(apis.iter().map(|api| api.get("/metrics"))).await.ok()?;
        pages.iter().all(|(_, page)| page.contains("\nmetrolith_catalog_backlog_versions 0\n")).then_some(())
    })
    .await;
    for node in 0..3 {
        cluster.stop(node).await;
    }
    std::fs::rename(&table, &moved).unwrap();
    cluster.restart_all(&[0, 1, 2]).await;
    let page = json!({"alertname": "MetrolithTableUnreadable"});
    until("the page", 4 * TIMEOUT, || async {
        for api in &apis {
            api.post("/api/v1/query?query=up%5B7d%5D", &[("X-Scope-OrgID", "shop")], Vec::new()).await.ok()?;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        (receiver.count(&page) > 0).then_some(())
    })
    .await;
    std::fs::rename(&moved, &table).unwrap();
    expect_finding(&receiver, json!({"alertname": page["alertname"], "resolved": true})).await;
    let of_cluster = json!({"alertname": page["alertname"], "org": "ops", "node": null, "severity": "critical"});
    assert_eq!([receiver.count(&of_cluster), receiver.count(&json!({"org": "shop"}))], [receiver.count(&page), 0]);

    receiver.alerts.lock().clear();
    cluster.kill9(0);
    cluster.kill9(1);
    expect_finding(&receiver, json!({"alertname": "MetrolithMajorityLost", "org": "ops"})).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn rule_files_page_while_only_another_tenant_has_their_metrics() {
    let (dir, receiver) = (tempfile::tempdir().unwrap(), Receiver::start().await);
    let down = json!({"alert": "Down", "expr": "up{job!='db'} == 0"});
    // The tenant has what the other rules read, but no sender has provided it.
    let rules = json!([down, {"record": "one", "expr": "vector(1)"}, {"alert": "Two", "expr": "one > 1"}]);
    let groups = json!({"groups": [{"name": "g", "interval": "1s", "rules": rules}]});
    std::fs::write(dir.path().join("rules.yml"), groups.to_string()).unwrap();
    let alerting = json!({"alertmanagers": [receiver.entry(json!({}))]});
    let config = json!({"rule_files": ["rules.yml"], "builtin_alerts_for": "1s", "alerting": alerting});
    let node = setup(dir.path(), &config).flag("self-monitoring-enabled", "true").start().await;
    set_group(&node.api, "new", "g", &[down]).await;
    push_up(&node.api, "bystander", "db").await;
    push_up(&node.api, "shop", "web").await;
    let name = "MetrolithRulesMisplaced";
    expect_finding(&receiver, json!({"alertname": name})).await;
    push_up(&node.api, "anonymous", "db").await;
    expect_finding(&receiver, json!({"alertname": name, "resolved": true})).await;
    for alert in receiver.alerts.lock().iter().filter(|alert| alert["alertname"] == name) {
        assert!(alert["tenant"] == "anonymous" && alert.to_string().contains("Tenant shop has up."), "{alert}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_built_in_alert_resolves_under_its_old_labels_when_they_change() {
    let (dir, receiver) = (tempfile::tempdir().unwrap(), Receiver::start().await);
    let alerting = json!({"alertmanagers": [receiver.entry(json!({}))]});
    let config =
        |zone, hold| json!({"external_labels": {"zone": zone}, "builtin_alerts_for": hold, "alerting": alerting});
    let node = setup(dir.path(), &config("old", "1s")).start().await;
    let duplicate = json!({"alert": "A", "expr": "vector(1) or absent(none{a='b'})", "labels": {"a": "c"}});
    set_group(&node.api, "broken", "g", &[duplicate]).await;
    receiver.expect(json!({"alertname": "MetrolithRuleFailing", "zone": "old"})).await;
    // An alert that has merely vanished would now keep firing for longer than this test waits.
    assert_eq!(reload(&node.api, dir.path(), &config("new", "1h")).await, 200);
    for (zone, resolved) in [("old", true), ("new", false)] {
        receiver.expect(json!({"alertname": "MetrolithRuleFailing", "zone": zone, "resolved": resolved})).await;
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn posted_alerts_get_503_if_no_ruler_has_the_alertmanager() {
    let [dir, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let ruler = setup(dir.path(), &json!({"bucket": dir.path().join("bucket")}));
    let config =
        json!({"roles": "ingest", "node_name": "other", "join": ruler.grpc(), "alertmanager": {"enabled": true}});
    let ruler = ruler.start().await;
    // Without rules, the ruler would send no pulses, and the other node would stand in for it.
    set_group(&ruler.api, "a", "g", &[inactive("A")]).await;
    let node = setup(other.path(), &config).start().await;
    let (status, _) = until("the refusal", 4 * TIMEOUT, || async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let (headers, body) = ([("Content-Type", "application/json")], json!([{"labels": {"a": "b"}}]).to_string());
        let reply = node.api.post("/alertmanager/api/v2/alerts", &headers, body.into_bytes()).await;
        reply.ok().filter(|(_, text)| text.contains("the nodes with the role rule"))
    })
    .await;
    assert_eq!(status, 503);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_job_that_keeps_differing_between_nodes_pages_and_one_whose_rollout_ends_does_not() {
    let ([dir, other], receiver) = ([(); 2].map(|()| tempfile::tempdir().unwrap()), Receiver::start().await);
    let config = |forgotten: &str, rolled_out: &str| {
        let jobs = [("forgotten", forgotten), ("rolled-out", rolled_out)];
        let jobs = jobs.map(|(name, path)| json!({"job_name": name, "metrics_path": path}));
        let (alerting, bucket) = (json!({"alertmanagers": [receiver.entry(json!({}))]}), dir.path().join("bucket"));
        json!({"scrape_configs": jobs, "builtin_alerts_for": "1s", "alerting": alerting, "bucket": bucket})
    };
    let first = setup(dir.path(), &config("/new", "/new"));
    let second = setup(other.path(), &config("/old", "/old")).flag("node-name", "other").flag("join", &first.grpc());
    let (_first, second) = (first.start().await, second.start().await);
    assert_eq!(reload(&second.api, other.path(), &config("/old", "/new")).await, 200);
    expect_finding(&receiver, json!({"alertname": "MetrolithJobDiffers", "job": "forgotten"})).await;
    assert_eq!(reload(&second.api, other.path(), &config("/new", "/new")).await, 200);
    expect_finding(&receiver, json!({"alertname": "MetrolithJobDiffers", "resolved": true})).await;
    assert_eq!(receiver.count(&json!({"job": "rolled-out"})), 0);
}
