//! AlertmanagerConfigs on a real API server, beside a real Alertmanager that has the operator's configuration for them.

use std::path::Path;
use std::sync::Arc;

use axum::http::{HeaderMap, Uri};
use parking_lot::Mutex;
use reqwest::Method;
use serde_json::{Value, json};

use super::kubernetes::Cluster;
use super::operator::create;
use super::{TIMEOUT, await_text, configure_node, run, send};
use crate::support::http::Api;
use crate::support::node::Setup;
use crate::support::program::Program;
use crate::support::{alertmanager_tool, free_port, now_ms, until};

const NAMESPACES: &str = "/apis/monitoring.coreos.com/v1alpha1/namespaces";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const TARGETS: &str = "/api/v1/targets";
const RECEIVERS: &str = "/alertmanager/api/v2/receivers";

/// The receivers of one Alertmanager.
struct Sink {
    url: String,
    /// `routing.yaml`, with the addresses of this sink.
    fixture: Value,
    requests: Arc<Mutex<Vec<String>>>,
    /// The paths that got the header of `global.http_config`.
    with_login: Arc<Mutex<Vec<String>>>,
}

impl Sink {
    async fn start() -> Self {
        let (requests, with_login) = <(Arc<Mutex<Vec<String>>>, Arc<Mutex<Vec<String>>>)>::default();
        let (all, logins) = (Arc::clone(&requests), Arc::clone(&with_login));
        let router = axum::Router::new().fallback(move |uri: Uri, headers: HeaderMap, body: String| async move {
            let mut body: Value = body.parse().unwrap();
            body.sort_all_objects();
            let labels = Value::from_iter(body["alerts"].as_array().into_iter().flatten().map(|a| a["labels"].clone()));
            let fields = ["receiver", "status", "groupKey", "alias", "details"].map(|field| body[field].to_string());
            logins.lock().extend(headers.contains_key("x-login").then(|| uri.path().to_owned()));
            all.lock().push(format!("{uri} {:?} {} {labels}", headers.get("authorization"), fields.join(" ")));
        });
        let mut urls = Vec::new();
        for address in ["127.0.0.1:0", "127.0.0.2:0"] {
            let listener = tokio::net::TcpListener::bind(address).await.unwrap();
            urls.push(format!("http://{}", listener.local_addr().unwrap()));
            tokio::spawn(axum::serve(listener, router.clone()).into_future());
        }
        let text = include_str!("routing.yaml").replace("SINK", &urls[0]).replace("GLOBAL", &urls[1]);
        Self { url: urls.remove(0), fixture: serde_saphyr::from_str(&text).unwrap(), requests, with_login }
    }

    /// Waits for at least `count` requests, and takes all.
    async fn take(&self, count: usize) -> Vec<String> {
        until(&format!("{count} requests"), TIMEOUT, async || (self.requests.lock().len() >= count).then_some(()))
            .await;
        let mut requests = std::mem::take(&mut *self.requests.lock());
        requests.sort();
        requests
    }
}

async fn start_reference(program: &Path, dir: &Path, fixture: &Value) -> (Program, Api) {
    let (mut config, generated) = (fixture["base"].clone(), &fixture["generated"]);
    let join = |first: &Value, second: &Value| json!([first, second].map(|l| l.as_array().unwrap().clone()).concat());
    config["route"]["routes"] = join(&generated["routes"], &config["route"]["routes"]);
    config["receivers"] = join(&config["receivers"], &generated["receivers"]);
    for key in ["inhibit_rules", "mute_time_intervals"] {
        config[key] = generated[key].clone();
    }
    std::fs::write(dir.join("generated.yml"), config.to_string()).unwrap();
    let address = format!("127.0.0.1:{}", free_port());
    let flags = "--cluster.listen-address= --config.file=generated.yml --storage.path=upstream";
    let mut reference = run(program, dir, &format!("{flags} --web.listen-address={address}"));
    reference.ready(&format!("http://{address}/-/ready"), TIMEOUT).await;
    (reference, Api::new(&format!("http://{address}")))
}

/// Each alert is its name, namespace, job and severity. They are older than `group_wait`, so they are sent at once.
async fn fire(api: &Api, path: &str, alerts: &[[&str; 4]]) {
    let start = jiff::Timestamp::from_millisecond(now_ms() - 60_000).unwrap().to_string();
    let end = jiff::Timestamp::from_millisecond(now_ms() + 3_600_000).unwrap().to_string();
    let alert = |[name, namespace, job, severity]: &[&str; 4]| {
        let labels = json!({"alertname": name, "namespace": namespace, "job": job, "severity": severity});
        json!({"labels": labels, "startsAt": start, "endsAt": end})
    };
    let body = Value::from_iter(alerts.iter().map(alert)).to_string().into_bytes();
    let answer = api.post(&format!("{path}/api/v2/alerts"), &[("Content-Type", "application/json")], body).await;
    assert_eq!(answer.unwrap().0, 200);
}

async fn put(cluster: &Cluster, name: &str, spec: &Value) {
    let (namespace, name) = name.split_once('/').unwrap();
    let api = "monitoring.coreos.com/v1alpha1";
    let object = json!({"apiVersion": api, "kind": "AlertmanagerConfig", "metadata": {"name": name}, "spec": spec});
    send(cluster.request(Method::POST, &format!("{NAMESPACES}/{namespace}/alertmanagerconfigs")).json(&object)).await;
}

/// Grants the user `guest` what docs/operator.md asks for, for these resources.
async fn grant(cluster: &Cluster, name: &str, resources: &str) {
    let resources = Vec::from_iter(resources.split(' '));
    let rule = json!({"apiGroups": ["", "monitoring.coreos.com"], "resources": resources, "verbs": ["list", "watch"]});
    let role = json!({"metadata": {"name": name}, "rules": [rule]});
    let (subject, reference) = (json!({"kind": "User", "name": "guest"}), json!({"kind": "ClusterRole", "name": name}));
    let binding = json!({"metadata": {"name": name}, "subjects": [subject], "roleRef": reference});
    send(cluster.request(Method::POST, &format!("{RBAC}/clusterroles")).json(&role)).await;
    send(cluster.request(Method::POST, &format!("{RBAC}/clusterrolebindings")).json(&binding)).await;
}

/// Returns the settings of a node that may read all kinds but AlertmanagerConfig.
async fn prepare(cluster: &Cluster, sink: &Sink) -> Value {
    for name in ["shop", "bank"] {
        send(cluster.request(Method::POST, "/api/v1/namespaces").json(&json!({"metadata": {"name": name}}))).await;
    }
    let rules = json!({"groups": [{"name": "g", "rules": [{"record": "answer", "expr": "vector(42)"}]}]});
    create(cluster, "PrometheusRule", &rules).await;
    // It would send the key of `global` to an address of its own.
    let thief = json!({"receivers": [{"name": "r", "opsgenieConfigs": [{"apiURL": sink.url}]}]});
    create(cluster, "AlertmanagerConfig", &thief).await;
    for (name, spec) in sink.fixture["objects"].as_object().unwrap() {
        put(cluster, name, spec).await;
    }
    let data = json!({"url": format!("{}/chat-1\n", sink.url), "user": "hidden-user", "password": "hidden-password"});
    let secret = json!({"metadata": {"name": "chat"}, "stringData": data});
    send(cluster.request(Method::POST, "/api/v1/namespaces/shop/secrets").json(&secret)).await;
    grant(cluster, "others", "servicemonitors podmonitors probes scrapeconfigs prometheusrules secrets").await;

    let dir = cluster.dir.path();
    let kubeconfig = std::fs::read_to_string(dir.join("kubeconfig")).unwrap();
    std::fs::write(dir.join("guest"), kubeconfig.replace("admin-token", "guest-token")).unwrap();
    let mut base = sink.fixture["base"].clone();
    base["global"]["http_config"] = json!({"http_headers": {"X-Login": {"secrets": ["base"]}}});
    std::fs::write(dir.join("base.yml"), base.to_string()).unwrap();
    json!({
        "shards": 1,
        "bucket": dir.join("bucket"),
        "operator": {"enabled": true, "kubeconfig_file": dir.join("guest")},
        "alertmanager": {"config_file": dir.join("base.yml")},
        "limits": {"alertmanager_allowed_networks": ["127.0.0.1/32"]},
    })
}

async fn assert_same_notifications(ours: (&Api, &Sink), theirs: (&Api, &Sink)) {
    let outage = [["Outage", "shop", "web", "critical"]];
    let others = [
        ["Inhibited", "shop", "web", "warning"],
        ["Muted", "shop", "muted", "info"],
        ["Inactive", "shop", "inactive", "info"],
        ["NotInhibited", "bank", "web", "warning"],
        ["Database", "shop", "db-1", "warning"],
        ["Active", "shop", "active", "info"],
        ["Unmatched", "shop", "web", "none"],
        ["Elsewhere", "other", "web", "warning"],
    ];
    // The last alert gives a notification that is not due the time to arrive.
    for (alerts, count) in [(&outage[..], 2), (&others[..], 6), (&[["Last", "bank", "last", "critical"]][..], 2)] {
        fire(theirs.0, "", alerts).await;
        fire(ours.0, "/alertmanager", alerts).await;
        let expected = theirs.1.take(count).await;
        assert_eq!(expected.len(), count, "{expected:#?}");
        assert_eq!(ours.1.take(count).await, expected);
    }
    let mut with_login = ours.1.with_login.lock().clone();
    with_login.sort();
    with_login.dedup();
    assert_eq!(with_login, ["/default", "/genie/v2/alerts", "/pager"]);
}

async fn assert_only_notification(api: &Api, sink: &Sink, alert: [&str; 4], path: &str) {
    fire(api, "/alertmanager", &[alert]).await;
    let requests = sink.take(1).await;
    assert!(matches!(&requests[..], [only] if only.starts_with(path) && only.contains(alert[0])), "{requests:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_notify_as_with_the_operator_and_outlive_the_api_server() {
    let Some(alertmanager) = alertmanager_tool("newest-alertmanager") else { return };
    let Some(mut cluster) = Cluster::start().await else { return };
    let (ours, theirs, dir) = (Sink::start().await, Sink::start().await, cluster.dir.path().to_owned());
    let settings = prepare(&cluster, &ours).await;
    let (_reference, reference) = start_reference(&alertmanager, &dir, &theirs.fixture).await;
    let setup = configure_node(&dir, &settings);
    let node = setup.start().await;
    let api = &node.api;

    await_text(api, TARGETS, "alertmanagerconfigs: answered 403").await;
    await_text(api, "/api/v1/rules", "answer").await;
    grant(&cluster, "routes", "alertmanagerconfigs").await;
    await_text(api, TARGETS, "AlertmanagerConfig shop/m: receivers[0]: no global OpsGenie API Key").await;
    for receiver in ["bank/config-example/webhook", "shop/team/chat", "shop/wide/all"] {
        await_text(api, RECEIVERS, receiver).await;
    }
    assert_same_notifications((api, &ours), (&reference, &theirs)).await;

    // A Secret is rotated, an object becomes invalid, and a new one names an address that tenants may not reach.
    let rotated = json!({"stringData": {"url": format!("{}/chat-2", ours.url)}});
    cluster.patch("/api/v1/namespaces/shop/secrets/chat", rotated).await;
    let example = format!("{NAMESPACES}/bank/alertmanagerconfigs/config-example");
    cluster.patch(&example, json!({"spec": {"route": {"receiver": "typo"}}})).await;
    let route = json!({"receiver": "r", "matchers": [{"name": "job", "value": "private"}]});
    let webhook = json!({"url": ours.fixture["base"]["global"]["opsgenie_api_url"]});
    put(&cluster, "bank/private", &json!({"route": route, "receivers": [{"name": "r", "webhookConfigs": [webhook]}]}))
        .await;
    await_text(api, TARGETS, "AlertmanagerConfig bank/config-example: route: undefined receiver").await;
    await_text(api, RECEIVERS, "bank/private/r").await;
    let test = async || {
        let (json, body) = ([("Content-Type", "application/json")], br#"{"receiver": "shop/team/chat"}"#.to_vec());
        api.post(&format!("{RECEIVERS}/test"), &json, body).await.ok().filter(|(status, _)| *status == 200)?;
        let requests = ours.take(1).await;
        assert!(matches!(&requests[..], [only] if only.contains("test/")), "a change repeats nothing: {requests:#?}");
        requests[0].starts_with("/chat-2").then_some(())
    };
    until("the rotated Secret", TIMEOUT, test).await;
    assert_only_notification(api, &ours, ["Guarded", "bank", "private", "info"], "/example").await;
    await_text(api, "/api/v1/alertmanager/routes", "address is not public").await;

    send(cluster.request(Method::DELETE, &format!("{NAMESPACES}/shop/alertmanagerconfigs/wide"))).await;
    let is_gone = async || api.get(RECEIVERS).await.ok().filter(|(_, body)| !body.contains("shop/wide"));
    let (_, receivers) = until("the removal", TIMEOUT, is_gone).await;
    let mut shown = node.program.log();
    for path in ["/alertmanager/api/v2/status", "/api/v1/alertmanager/routes", "/api/v1/status/config", TARGETS] {
        shown += &api.get(path).await.unwrap().1;
    }
    assert!(!shown.contains("hidden-") && !shown.contains("/chat-"), "{shown}");

    cluster.server.kill9();
    node.stop().await;
    let node = setup.start().await;
    await_text(&node.api, TARGETS, "changes of alertmanagerconfigs").await;
    // This node has never seen the API server.
    let (other_dir, file) = (tempfile::tempdir().unwrap(), dir.join("metrolith.yaml"));
    let joining = Setup::new(other_dir.path()).flag("config", file.to_str().unwrap());
    let other = joining.flag("join", &setup.grpc()).flag("node-name", "other").start().await;
    await_text(&other.api, RECEIVERS, &receivers).await;
    assert_only_notification(&other.api, &ours, ["Restarted", "shop", "cart", "info"], "/chat-2").await;

    node.stop().await;
    let node = setup.flag("operator-alertmanager-configs", "false").start().await;
    until("no routes", TIMEOUT, async || {
        node.api.get(RECEIVERS).await.ok().filter(|(status, body)| *status == 200 && !body.contains('/'))
    })
    .await;
}
