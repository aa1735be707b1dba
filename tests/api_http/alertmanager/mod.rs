//! The built-in Alertmanager: API v2, tenants and roles, and the routes of the web UI.

mod exchanges;
mod rule_alerts;
mod silence_changes;

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::{Config, Reply, TestNode, now_ms};

const ALERTS: &str = "/alertmanager/api/v2/alerts";
const SILENCES: &str = "/alertmanager/api/v2/silences";
const STATUS: &str = "/alertmanager/api/v2/status";
const TEST: &str = "/alertmanager/api/v2/receivers/test";
const CONFIG: &str = "/mimir/api/v1/alerts";

/// Starts a node with the external label `site`, and waits until it has loaded `config`.
async fn start(dir: &Path, config: &str, settings: &[(&str, &str)]) -> TestNode {
    let file = dir.join("alertmanager.yml");
    std::fs::write(&file, config).unwrap();
    let own = [("alertmanager.config_file", file.to_str().unwrap()), ("shards", "1"), ("cors_origin", ".*")];
    let mut config = Config::load(None, &|_| None, &TestNode::flags(dir, &[&own, settings].concat())).unwrap().config;
    config.external_labels.insert("site".into(), "eu".into());
    let node = TestNode::start_from(config).await.unwrap();
    wait_for(&node, "routes", |routes| routes["source"] == "file").await;
    node
}

/// Polls a route of the web UI.
async fn wait_for(node: &TestNode, path: &str, is_done: impl Fn(&Value) -> bool) -> Value {
    let mut reply = Value::Null;
    for _ in 0..1200 {
        reply = send(node, "root", "GET", &format!("/api/v1/alertmanager/{path}"), &Value::Null).await.json();
        if is_done(&reply["data"]) {
            return reply["data"].take();
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("{path} stays {reply}");
}

async fn send(node: &TestNode, token: &str, method: &str, path: &str, body: &Value) -> Reply {
    let request = node.client.request(method.parse().unwrap(), format!("{}{path}", node.url)).bearer_auth(token);
    Reply::of(if body.is_null() { request } else { request.json(body) }.send().await.unwrap()).await
}

fn time(ms: i64) -> String {
    jiff::Timestamp::from_millisecond(ms).unwrap().to_string()
}

fn silence(name: &str) -> Value {
    let matchers = json!([{"name": "alertname", "value": name, "isRegex": false}]);
    let (start, end) = (time(now_ms()), time(now_ms() + 3_600_000));
    json!({"matchers": matchers, "startsAt": start, "endsAt": end, "createdBy": "ada", "comment": "New disks"})
}

/// Each role has a token of its name for the tenant `a`. The token `root` may do everything.
fn web_config() -> String {
    let names = ["root", "read", "push", "write", "receivers", "admin"];
    let hash = |name: &str| Sha256::digest(name).iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let tokens = Value::from_iter(names.map(|name| (name, hash(name))));
    let mut access = Value::from_iter(names.map(|name| (name, json!({"roles": [name], "tenants": ["a"]}))));
    access["root"] = json!({"roles": ["read", "write", "admin"], "all_tenants": true});
    json!({"bearer_tokens": tokens, "access": access}).to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn roles_tenants_and_origins_restrict_access() {
    let dir = tempfile::tempdir().unwrap();
    let web = dir.path().join("web.yml");
    std::fs::write(&web, web_config()).unwrap();
    let file =
        "{route: {receiver: all, routes: [{matchers: [team!=hidden]}]}, receivers: [{name: all}, {name: hidden}]}";
    let node = start(dir.path(), file, &[("web_config_file", web.to_str().unwrap())]).await;
    let own = "{route: {receiver: all}, receivers: [{name: all}, {name: own, webhook_configs: [{url: 'http://127.0.0.1:1/hidden'}]}]}";
    let [own, with_file] = [own, &own.replace("url:", "url_file:")].map(|text| json!({"alertmanager_config": text}));
    let (none, alerts, test) = (Value::Null, json!([{"labels": {"alertname": "A"}}]), json!({"receiver": "all"}));
    for (token, method, path, body, status, text) in [
        ("unknown", "GET", "/alertmanager/-/ready", &none, 200, "OK"),
        ("unknown", "GET", ALERTS, &none, 401, ""),
        ("push", "POST", ALERTS, &alerts, 403, "write"),
        ("read", "POST", SILENCES, &silence("A"), 403, "write"),
        ("write", "POST", ALERTS, &alerts, 200, ""),
        ("write", "POST", SILENCES, &silence("A"), 200, "silenceID"),
        ("write", "POST", "/alertmanager/-/reload", &none, 403, "admin"),
        ("write", "POST", "/api/v1/alerts", &own, 403, "receivers"),
        ("write", "DELETE", CONFIG, &none, 403, "receivers"),
        ("write", "POST", TEST, &test, 403, "role"),
        ("read", "GET", CONFIG, &none, 403, "receivers"),
        ("read", "GET", "/mimir/alertmanager/api/v2/alerts", &none, 200, "suppressed"),
        ("read", "GET", "/mimir/api/v1/status/buildinfo", &none, 200, r#""alertmanager_config_api":"true""#),
        ("read", "GET", "/alertmanager/metrics", &none, 200, "alertmanager_build_info{version="),
        ("read", "GET", "/alertmanager/api/v2/receivers", &none, 200, "[]"),
        ("read", "GET", "/api/v1/alertmanager/routes", &none, 200, "shared"),
        ("read", "GET", "/api/v1/alertmanager/try?labels={}", &none, 200, r#""receiver":"all""#),
        ("read", "GET", STATUS, &none, 200, "not-shown"),
        ("root", "GET", STATUS, &none, 200, "hidden"),
        ("receivers", "POST", TEST, &test, 403, "no receivers of its own"),
        ("receivers", "POST", CONFIG, &with_file, 400, "url_file"),
        ("receivers", "POST", "/api/v1/alerts", &own, 201, ""),
        ("receivers", "POST", TEST, &test, 200, "integrations"),
        ("admin", "GET", CONFIG, &none, 200, "hidden"),
        ("root", "GET", CONFIG, &none, 404, "not found"),
        ("read", "GET", STATUS, &none, 200, "<secret>"),
        ("read", "GET", "/api/v1/alerts", &none, 200, r#"{"alerts":[]}"#),
        ("receivers", "DELETE", "/api/v1/alerts", &none, 200, ""),
        ("receivers", "GET", CONFIG, &none, 404, "alertmanager storage object not found"),
    ] {
        let reply = send(&node, token, method, path, body).await;
        let leaks = reply.body.contains("hidden") && text != "hidden" && status != 400;
        assert!(reply.status == status && reply.body.contains(text) && !leaks, "{token} {method} {path}: {reply:?}");
    }
    for path in [ALERTS, SILENCES] {
        assert_eq!(send(&node, "root", "GET", path, &none).await.body, "[]");
        let request = node.client.get(format!("{}{path}", node.url)).bearer_auth("read");
        assert_eq!(request.header("X-Scope-OrgID", "anonymous").send().await.unwrap().status(), 403);
    }
    for (token, status) in [("receivers", 403), ("admin", 200)] {
        let reply = send(&node, token, "POST", "/multitenant_alertmanager/delete_tenant_config", &none).await;
        assert_eq!(reply.status, status);
    }
    assert_eq!(send(&node, "read", "GET", SILENCES, &none).await.body, "[]");
    check_origins(&node).await;
    node.stop().await;
}

async fn check_origins(node: &TestNode) {
    let send = async |method: &str, path: &str| {
        let request = node.client.request(method.parse().unwrap(), format!("{}{path}", node.url));
        Reply::of(request.bearer_auth("root").header("Origin", "http://other.example").send().await.unwrap()).await
    };
    for path in [ALERTS, SILENCES, TEST, CONFIG, "/api/v1/alerts", "/alertmanager/-/reload"] {
        assert_eq!(send("POST", path).await.status, 403, "{path}");
    }
    assert_eq!(send("OPTIONS", "/api/v1/alerts").await.status, 204);
    assert_eq!(send("GET", ALERTS).await.header("access-control-allow-origin"), "http://other.example");
    let config = send("GET", CONFIG).await;
    assert_eq!([config.header("access-control-allow-origin"), config.header("cache-control")], ["", "no-store"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_story_says_what_mutes_an_alert_and_what_its_receiver_answered() {
    let (dir, listener) = (tempfile::tempdir().unwrap(), tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap());
    let address = listener.local_addr().unwrap();
    // Both read the body, or the connection could close while the node is still sending it.
    let receiver = axum::Router::new()
        .route("/works", axum::routing::post(async |_: String| ()))
        .fallback(async |_: String| axum::http::StatusCode::NOT_FOUND);
    tokio::spawn(async move { axum::serve(listener, receiver).await });
    let webhooks = ["works", "missing"].map(|path| json!({"url": format!("http://{address}/{path}")}));
    let config = json!({
        "route": {"receiver": "pager", "group_wait": "0s", "group_by": ["alertname"]},
        "receivers": [{"name": "pager", "webhook_configs": webhooks}],
    });
    let node = start(dir.path(), &config.to_string(), &[]).await;
    assert_eq!(send(&node, "root", "POST", SILENCES, &silence("Muted")).await.status, 200);
    // Long enough to be decoded on another thread, and listed in several chunks.
    let alert = |name| json!({"labels": {"alertname": name, "site": "eu"}, "annotations": {"a": "x".repeat(40_000)}});
    let mut alerts = json!(["Sent", "Muted", "Over"].map(alert));
    alerts[2]["endsAt"] = time(now_ms() - 1000).into();
    assert_eq!(send(&node, "root", "POST", ALERTS, &alerts).await.status, 200);
    assert_eq!(node.get("/alertmanager/api/v2/alerts/groups").await.json()[1]["labels"]["alertname"], "Sent");

    let are_tried = |story: &Value| (0..2).all(|at| story["routes"][0]["integrations"][at]["attempts"][0].is_object());
    let story = wait_for(&node, r#"story?labels={"alertname":"Sent"}"#, are_tried).await;
    let (route, integrations) = (&story["routes"][0], &story["routes"][0]["integrations"]);
    assert!(route["group"]["alerts"] == 1 && route["repeatsEvery"] == 14_700.0, "{route}");
    assert!(integrations[0]["notified"]["as"] == "firing" && integrations[1]["notified"].is_null(), "{route}");
    assert!(integrations[1]["attempts"][0]["answer"].as_str().unwrap().contains("404"), "{route}");
    let by_fingerprint = format!("story?fingerprint={}", story["alert"]["fingerprint"].as_str().unwrap());
    for (path, pointer, expected) in [
        (&*by_fingerprint, "/labels/alertname", json!("Sent")),
        ("story?fingerprint=0", "/alert", Value::Null),
        (r#"story?labels={"alertname":"Over"}"#, "/alert/status/state", json!("resolved")),
        (r#"try?labels={"alertname":"Muted"}"#, "/silencedBy/0/createdBy", json!("ada")),
        ("routes", "/receivers/0/integrations/1/lastAttempt/ok", json!(false)),
        ("alerts?limit=0", "/counts", json!({"active": 1, "suppressed": 1, "resolved": 1})),
        ("alerts?filter={site=eu,alertname=~M.*}&receiver=pager", "/total", json!(1)),
        ("alerts?search=SEN", "/alerts/0/labels/alertname", json!("Sent")),
        ("silences?search=new", "/silences/0/alerts", json!(1)),
        ("silences?state=expired", "/total", json!(0)),
    ] {
        assert_eq!(wait_for(&node, path, |_| true).await.pointer(pointer), Some(&expected), "{path}");
    }
    let id = node.get(SILENCES).await.json()[0]["id"].as_str().unwrap().to_owned();
    let expired = send(&node, "root", "DELETE", &format!("/alertmanager/api/v2/silence/{id}"), &Value::Null).await;
    assert_eq!(expired.status, 200);
    wait_for(&node, r#"story?labels={"alertname":"Muted"}"#, |story| story["onceSilencedBy"][0]["id"] == id).await;
    let test = send(&node, "root", "POST", TEST, &json!({"receiver": "pager"})).await.json();
    assert!(test["integrations"][0]["ok"] == true && test["integrations"][1]["ok"] == false, "{test}");
    for (link, page) in
        [("/alertmanager", "/ui/alerts"), ("/prometheus/alertmanager/t/a/", "/prometheus/ui/alerts?t=a")]
    {
        let reply = node.client.get(format!("{}{link}", node.url)).header("Accept", "text/html").send().await.unwrap();
        assert_eq!(reply.url().as_str(), format!("{}{page}", node.url));
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failing_receiver_raises_an_alert_even_if_the_tenant_is_full() {
    let dir = tempfile::tempdir().unwrap();
    let config =
        "{route: {receiver: a, group_wait: 0s}, receivers: [{name: a, webhook_configs: [{url_file: missing}]}]}";
    let node =
        start(dir.path(), config, &[("builtin_alerts_for", "1s"), ("limits.alertmanager_max_alerts_count", "1")]).await;
    assert_eq!(send(&node, "root", "POST", ALERTS, &json!([{"labels": {"alertname": "A"}}])).await.status, 200);
    let found = wait_for(&node, "alerts?search=MetrolithReceiverFailing", |list| list["total"] == 1).await;
    assert_eq!(found["alerts"][0]["labels"]["integration"], "webhook[0]");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failing_template_raises_an_alert() {
    let (dir, listener) = (tempfile::tempdir().unwrap(), tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap());
    let slack = json!({"api_url": format!("http://{}", listener.local_addr().unwrap()), "text": "{{ .No }}"});
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback("ok")).into_future());
    let receiver = json!({"name": "a", "slack_configs": [slack]});
    let config = json!({"route": {"receiver": "a", "group_wait": "0s"}, "receivers": [receiver]});
    let node = start(dir.path(), &config.to_string(), &[("builtin_alerts_for", "1s")]).await;
    assert_eq!(send(&node, "root", "POST", ALERTS, &json!([{"labels": {"alertname": "A"}}])).await.status, 200);
    let found = wait_for(&node, "alerts?search=Metrolith", |list| list["total"] == 1).await;
    assert_eq!(found["alerts"][0]["labels"]["alertname"], "MetrolithTemplateFailing");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenants_share_a_limit_of_alerts_and_leave_room_for_the_next() {
    let (dir, config) = (tempfile::tempdir().unwrap(), "{route: {receiver: a}, receivers: [{name: a}]}");
    let node = start(dir.path(), config, &[("alertmanager.max_total_alerts_bytes", "1MiB")]).await;
    let post = async |tenant: &str, count: usize| {
        let alert = |n| json!({"labels": {"alertname": format!("A{n}")}, "annotations": {"text": "x".repeat(60_000)}});
        let request = node.client.post(format!("{}{ALERTS}", node.url)).header("X-Scope-OrgID", tenant);
        Reply::of(request.json(&Vec::from_iter((0..count).map(alert))).send().await.unwrap()).await
    };
    for (tenant, refused) in [("a", 2), ("b", 6), ("c", 8)] {
        let Reply { status, body, .. } = post(tenant, 10).await;
        assert!(status == 429 && body.contains(&format!("no room for {refused} of")), "{tenant}: {status} {body}");
        assert!(body.contains("alertmanager.max_total_alerts_bytes"), "{body}");
    }
    assert_eq!([post("a", 8).await.status, post("a", 9).await.status, post("d", 1).await.status], [200, 429, 200]);
    for late in ["e", "f", "g", "h"] {
        assert_eq!([post(late, 2).await.status, post(late, 3).await.status], [200, 429], "{late}");
    }
    node.stop().await;
}
