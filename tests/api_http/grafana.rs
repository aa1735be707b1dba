//! The requests with which Grafana lists rules and begins an Alertmanager configuration.

use std::path::Path;
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::{Reply, TestNode};

const RULES: &str = "/config/v1/rules";

/// Starts a node whose tokens equal their names. `root` may do everything.
async fn start(dir: &Path, settings: &[(&str, &str)]) -> TestNode {
    let hash = |name: &str| String::from_iter(Sha256::digest(name).iter().map(|byte| format!("{byte:02x}")));
    let web = json!({
        "bearer_tokens": Value::from_iter(["root", "reader", "other", "team"].map(|name| (name, hash(name)))),
        "access": {
            "root": {"roles": ["read", "write", "admin"], "all_tenants": true},
            "reader": {"roles": ["read"], "tenants": ["anonymous"]},
            "other": {"roles": ["read", "write"], "tenants": ["b"]},
            "team": {"roles": ["read", "write"], "tenants": ["anonymous"], "selectors": ["{team='a'}"]},
        },
    });
    let file = dir.join("web.yml");
    std::fs::write(&file, web.to_string()).unwrap();
    let own = [("web_config_file", file.to_str().unwrap())];
    TestNode::start_with(dir, &[&own[..], settings].concat(), &[]).await
}

async fn send(node: &TestNode, token: &str, method: &str, path: &str, body: &str) -> Reply {
    let request = node.client.request(method.parse().unwrap(), format!("{}{path}", node.url));
    Reply::of(request.bearer_auth(token).body(body.to_owned()).send().await.unwrap()).await
}

async fn wait_for(node: &TestNode, path: &str, text: &str) -> Reply {
    for _ in 0..1200 {
        let reply = send(node, "root", "GET", path, "").await;
        if reply.body.contains(text) {
            return reply;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("{path} lacks {text}");
}

fn group(name: &str, alert: &str) -> String {
    format!("{{name: {name}, rules: [{{alert: {alert}, expr: none}}]}}")
}

fn path_of(namespace: &str) -> String {
    format!("{RULES}/{}", utf8_percent_encode(namespace, NON_ALPHANUMERIC))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_groups_of_files_are_shown_but_neither_changed_nor_synced() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("rules.yml");
    std::fs::write(&file, format!("groups: [{}]", group("g", "FromFile"))).unwrap();
    let node = start(dir.path(), &[("rule_files", file.to_str().unwrap())]).await;
    let running = wait_for(&node, "/api/v1/rules", "FromFile").await.json();
    let name = running["data"]["groups"][0]["file"].as_str().unwrap();
    let namespace = path_of(name);
    let encoded = utf8_percent_encode(name, NON_ALPHANUMERIC);
    let changed = group("g", "Changed");
    let renamed = group("h", "Changed");
    for (token, method, path, body, status, text) in [
        ("reader", "GET", format!("{RULES}?subtype=mimir"), "", 200, "FromFile"),
        ("reader", "GET", format!("{namespace}?subtype=mimir"), "", 200, "FromFile"),
        ("reader", "GET", format!("{namespace}/g?subtype=mimir"), "", 200, "FromFile"),
        ("root", "GET", RULES.to_owned(), "", 200, "{}"),
        ("root", "GET", namespace.clone(), "", 404, "no rule groups found"),
        ("root", "POST", format!("{namespace}?subtype=mimir"), changed.as_str(), 400, "rule file"),
        ("root", "POST", format!("{namespace}?subtype=mimir"), renamed.as_str(), 400, "rule file"),
        (
            "root",
            "POST",
            format!("{RULES}/n?subtype=mimir&replaces=g&replaces_namespace={encoded}"),
            changed.as_str(),
            400,
            "rule file",
        ),
        ("root", "DELETE", format!("{namespace}/g?subtype=mimir"), "", 400, "rule file"),
        ("root", "DELETE", format!("{namespace}?subtype=mimir"), "", 400, "rule file"),
        ("root", "DELETE", namespace.clone(), "", 404, "does not exist"),
        ("other", "GET", format!("{RULES}?subtype=mimir"), "", 200, "{}"),
        ("other", "GET", format!("{namespace}/g"), "", 404, "group does not exist"),
        ("other", "DELETE", namespace.clone(), "", 404, "does not exist"),
        ("team", "GET", format!("{RULES}?subtype=mimir"), "", 403, ""),
        ("team", "GET", format!("{namespace}/g"), "", 403, ""),
        ("team", "GET", "/api/v1/status/buildinfo".to_owned(), "", 200, r#""ruler_config_api":"false""#),
        ("reader", "GET", "/api/v1/status/buildinfo".to_owned(), "", 200, r#""ruler_config_api":"true""#),
    ] {
        let reply = send(&node, token, method, &path, body).await;
        assert!(reply.status == status && reply.body.contains(text), "{token} {method} {path}: {reply:?}");
    }
    let running = send(&node, "root", "GET", "/api/v1/rules", "").await;
    assert!(running.body.contains("FromFile") && !running.body.contains("Changed"), "{running:?}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_posted_group_stays_changeable_when_a_file_gets_its_name() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("rules.yml");
    let node = start(dir.path(), &[("rule_files", file.to_str().unwrap())]).await;
    let namespace = path_of(file.to_str().unwrap());
    wait_for(&node, RULES, "{}").await;
    assert_eq!(send(&node, "root", "POST", &namespace, &group("g", "Posted")).await.status, 202);
    std::fs::write(&file, format!("groups: [{}, {}]", group("g", "Hidden"), group("f", "FromFile"))).unwrap();
    assert_eq!(send(&node, "root", "POST", "/-/reload", "").await.status, 200);
    let listed = wait_for(&node, &format!("{namespace}?subtype=mimir"), "FromFile").await.body;
    assert!(listed.contains("Posted") && !listed.contains("Hidden"), "{listed}");
    let in_grafana = format!("{namespace}?subtype=mimir");
    for (name, status) in [("g", 202), ("new", 202), ("f", 400)] {
        assert_eq!(send(&node, "root", "POST", &in_grafana, &group(name, "Changed")).await.status, status, "{name}");
    }
    assert_eq!(send(&node, "root", "POST", &namespace, &group("f", "Moved")).await.status, 202);
    assert_eq!(send(&node, "root", "DELETE", &namespace, "").await.status, 202);
    wait_for(&node, &format!("{namespace}/g"), "Hidden").await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_can_begin_its_alertmanager_configuration() {
    const CONFIG: &str = "/mimir/api/v1/alerts";
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), &[("alertmanager.enabled", "true")]).await;
    for (prefix, application) in [("", "Metrolith"), ("/mimir", "Grafana Mimir")] {
        let build = send(&node, "reader", "GET", &format!("{prefix}/api/v1/status/buildinfo"), "").await.json();
        assert_eq!(build["data"]["application"], application);
    }
    assert_eq!(wait_for(&node, CONFIG, "alertmanager storage object not found").await.status, 404);
    let first =
        "template_files: {}\nalertmanager_config: |\n  route: {receiver: first}\n  receivers: [{name: first}]\n";
    assert_eq!(send(&node, "root", "POST", CONFIG, first).await.status, 201);
    wait_for(&node, CONFIG, "first").await;
    node.stop().await;
}
