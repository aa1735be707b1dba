//! The Prometheus Operator's objects on a real API server, beside a real Prometheus.

use std::collections::BTreeSet;

use axum::http::HeaderMap;
use reqwest::Method;
use serde_json::{Value, json};

use super::kubernetes::Cluster;
use super::{TIMEOUT, await_text, send, start_node};
use crate::support::http::Api;
use crate::support::{prometheus, until};

const SHOP: &str = "/apis/monitoring.coreos.com/v1/namespaces/shop";

/// Defines the kind without a schema, and creates one object of it.
pub(super) async fn create(cluster: &Cluster, kind: &str, spec: &Value) {
    let (plural, version) = (kind.to_lowercase() + "s", if kind.ends_with("Config") { "v1alpha1" } else { "v1" });
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let definition = json!({
        "metadata": {"name": format!("{plural}.monitoring.coreos.com")},
        "spec": {
            "group": "monitoring.coreos.com", "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
            "versions": [{"name": version, "served": true, "storage": true, "schema": schema}],
        },
    });
    send(cluster.request(Method::POST, "/apis/apiextensions.k8s.io/v1/customresourcedefinitions").json(&definition))
        .await;
    let api = format!("monitoring.coreos.com/{version}");
    let object =
        json!({"apiVersion": api, "kind": kind, "metadata": {"name": "m", "labels": {"release": "a"}}, "spec": spec});
    let post = || cluster.request(Method::POST, &format!("/apis/{api}/namespaces/shop/{plural}")).json(&object).send();
    until(kind, TIMEOUT, || async { post().await.ok()?.error_for_status().ok() }).await;
}

async fn active(api: &Api, count: usize) -> BTreeSet<String> {
    until(&format!("{count} targets of {}", api.url), TIMEOUT, || async {
        let mut body: Value = api.get("/api/v1/targets?state=active").await.ok()?.1.parse().ok()?;
        body.sort_all_objects();
        let line = |target: &Value| {
            ["scrapePool", "scrapeUrl", "scrapeInterval", "labels"].map(|field| target[field].to_string()).concat()
        };
        Some(BTreeSet::from_iter(body["data"]["activeTargets"].as_array()?.iter().map(line)))
            .filter(|all| all.len() == count)
    })
    .await
}

/// Only the PodMonitor asks for all namespaces.
async fn assert_narrowing_is_reported(cluster: &Cluster) {
    let (dir, kubeconfig) = (tempfile::tempdir().unwrap(), cluster.dir.path().join("kubeconfig"));
    let operator = json!({"enabled": true, "kubeconfig_file": kubeconfig, "namespaces": ["shop"]});
    let node = start_node(dir.path(), &json!({"operator": operator, "shards": 1})).await;
    await_text(&node.api, "/api/v1/targets", "PodMonitor shop/m: `any: true` finds targets only in shop").await;
    await_text(&node.api, "/api/v1/scrape_pools", "serviceMonitor/shop/m/0").await;
    assert_eq!(node.api.get("/api/v1/targets").await.unwrap().1.matches("any: true").count(), 1);
}

#[tokio::test]
async fn objects_give_the_targets_of_the_operator_and_follow_edits() {
    let Some(mut cluster) = Cluster::start().await else { return };
    cluster.create_objects().await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let text = include_str!("monitors.yaml").replace("PROXY", &format!("'http://{}'", listener.local_addr().unwrap()));
    let echo = async |headers: HeaderMap| {
        headers.get("authorization").map_or_else(String::new, |login| format!("login{{with={login:?}}} 1\n"))
    };
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(echo)).into_future());
    let fixture: Value = serde_saphyr::from_str(&text).unwrap();
    cluster
        .patch(
            "/api/v1/namespaces/shop/services/web",
            json!({"metadata": {"labels": {"app.kubernetes.io/name": "store"}}}),
        )
        .await;
    futures::future::join_all(
        fixture["objects"].as_object().unwrap().iter().map(|(kind, spec)| create(&cluster, kind, spec)),
    )
    .await;
    let (dir, jobs) = (cluster.dir.path(), json!({"scrape_configs": fixture["scrape_configs"]}).to_string());
    let Some(reference) = prometheus::start_with(dir, &jobs, &[]).await else { return };
    let operator = json!({"enabled": true, "kubeconfig_file": dir.join("kubeconfig"), "selector": "release=a", "namespace_selector": "team"});
    let routing = dir.join("alertmanager.yml");
    std::fs::write(&routing, "{route: {receiver: r}, receivers: [{name: r}]}").unwrap();
    let paging = json!({"config_file": routing});
    let settings = json!({"operator": operator, "shards": 1, "builtin_alerts_for": "1s", "alertmanager": paging});
    let node = start_node(dir, &settings).await;
    let api = &node.api;

    await_text(api, "/api/v1/targets", "ServiceMonitor shop/m: endpoints[0]: authorization: credentials: there is no")
        .await;
    await_text(api, "/mimir/alertmanager/api/v2/alerts", "Not in effect: ServiceMonitor shop/m. endpoints[0]").await;
    let secret = |token| json!({"metadata": {"name": "login"}, "stringData": {"token": token, "unread": "private"}});
    send(cluster.request(Method::POST, "/api/v1/namespaces/shop/secrets").json(&secret("first\n"))).await;
    assert_eq!(active(api, 9).await, active(&reference.api, 9).await);
    await_text(api, "/api/v1/query?query=login", "Bearer first").await;
    cluster.patch("/api/v1/namespaces/shop/secrets/login", secret("second")).await;
    await_text(api, "/api/v1/query?query=login", "Bearer second").await;

    await_text(api, "/api/v1/query?query=answer", "\"42\"").await;
    assert_eq!(api.get("/mimir/prometheus/config/v1/rules").await.unwrap().1.trim(), "{}");
    await_text(api, "/config/v1/rules?subtype=mimir", "prometheusRule/shop/m").await;
    let rules = format!("{SHOP}/prometheusrules/m");
    cluster.patch(&rules, json!({"spec": {"groups": [{"name": "h", "rules": [{"record": "r", "expr": "("}]}]}})).await;
    await_text(api, "/api/v1/cluster", "Not in effect: PrometheusRule shop/m").await;
    await_text(api, "/api/v1/rules", "answer").await;
    cluster.patch(&rules, json!({"metadata": {"labels": {"release": "b"}}})).await;
    await_text(api, "/api/v1/rules", "\"groups\":[]").await;
    send(cluster.request(Method::DELETE, &format!("{SHOP}/probes/m"))).await;
    let left = active(api, 6).await;
    assert!(!api.get("/api/v1/targets").await.unwrap().1.contains("any: true"));
    assert_narrowing_is_reported(&cluster).await;

    cluster.server.kill9();
    await_text(api, "/api/v1/targets", "changes of servicemonitors").await;
    assert_eq!(active(api, 6).await, left);

    let jobs = async |api: &Api| api.get("/api/v1/scrape_pools").await.unwrap().1;
    let before = jobs(api).await;
    drop(node);
    let node = start_node(dir, &settings).await;
    await_text(&node.api, "/api/v1/status/config", "serviceMonitor/shop/m/0").await;
    await_text(&node.api, "/api/v1/targets?state=active", "\"scrapePool\":\"scrapeConfig/shop/m").await;
    await_text(&node.api, "/api/v1/targets", "changes of servicemonitors").await;
    assert_eq!(jobs(&node.api).await, before);
    let saved = std::fs::read_to_string(dir.join("data/monitors.json")).unwrap();
    assert!(saved.contains("\"token\":") && !saved.contains("unread"), "{saved}");
}
