//! A real API server with etcd. No controller or kubelet runs: the test writes `objects.yaml`, with each status.
//!
//! `targets.txt` is what Prometheus 3.5 finds for them. The installed Prometheus must find the same.

use std::fs;

use reqwest::Method;
use serde_json::{Value, json};

use super::{TIMEOUT, await_failing_sources, await_text, await_values, job, line, run, send, start_node, targets};
use crate::support::http::Api;
use crate::support::program::Program;
use crate::support::{free_port, prometheus, tool, until};

const ROLES: [&str; 6] = ["node", "pod", "service", "endpoints", "endpointslice", "ingress"];
const SHOP: &str = "/api/v1/namespaces/shop";

pub(crate) struct Cluster {
    etcd: Program,
    pub(super) server: Program,
    pub(crate) url: String,
    client: reqwest::Client,
    pub(crate) dir: tempfile::TempDir,
}

impl Cluster {
    pub(crate) async fn start() -> Option<Self> {
        let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
        let [store, peer] = [free_port(), free_port()].map(|port| format!("http://127.0.0.1:{port}"));
        let flags = format!(
            "--listen-client-urls={store} --advertise-client-urls={store} --listen-peer-urls={peer}
             --initial-advertise-peer-urls={peer} --initial-cluster=default={peer}"
        );
        let mut etcd = run(&tool("etcd")?, dir.path(), &flags);
        etcd.ready(&format!("{store}/health"), TIMEOUT).await;
        let (url, tls) =
            (format!("https://127.0.0.1:{port}"), rcgen::generate_simple_self_signed(["127.0.0.1".into()]).unwrap());
        let kubeconfig = json!({
            "current-context": "c", "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
            "clusters": [{"name": "c", "cluster": {"server": url, "certificate-authority": "cert"}}],
            "users": [{"name": "u", "user": {"token": "admin-token"}}],
        });
        let tokens = "admin-token,admin,1,system:masters\nguest-token,guest,2\n".to_owned();
        let (cert, key) = (tls.cert.pem(), tls.signing_key.serialize_pem());
        for (name, text) in
            [("cert", &cert), ("key", &key), ("tokens", &tokens), ("kubeconfig", &kubeconfig.to_string())]
        {
            fs::write(dir.path().join(name), text).unwrap();
        }
        fs::write(dir.path().join("public"), tls.signing_key.public_key_pem()).unwrap();
        let flags = format!(
            "--etcd-servers={store} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={port}
             --endpoint-reconciler-type=none --service-cluster-ip-range=127.1.0.0/24 --tls-cert-file=cert
             --tls-private-key-file=key --service-account-key-file=public --service-account-signing-key-file=key
             --service-account-issuer={url} --token-auth-file=tokens --authorization-mode=RBAC
             --disable-admission-plugins=ServiceAccount"
        );
        let server = run(&tool("kube-apiserver")?, dir.path(), &flags);
        let ca = reqwest::Certificate::from_pem(cert.as_bytes()).unwrap();
        let client = reqwest::Client::builder().no_proxy().tls_certs_only([ca]).build().unwrap();
        let cluster = Self { etcd, server, url, client, dir };
        let ready = || async { cluster.request(Method::GET, "/readyz").send().await.ok()?.error_for_status().ok() };
        until("the API server", TIMEOUT, ready).await;
        Some(cluster)
    }

    pub(crate) fn request(&self, method: Method, path: &str) -> reqwest::RequestBuilder {
        self.client.request(method, format!("{}{path}", self.url)).bearer_auth("admin-token")
    }

    pub(crate) async fn patch(&self, path: &str, change: Value) {
        send(self.request(Method::PATCH, path).header("content-type", "application/merge-patch+json").json(&change))
            .await;
    }

    pub(super) async fn create_objects(&self) {
        let collections: Value = serde_saphyr::from_str(include_str!("objects.yaml")).unwrap();
        for (path, objects) in collections.as_object().unwrap() {
            for object in objects.as_array().unwrap() {
                send(self.request(Method::POST, path).json(object)).await;
                if let Some(status) = object.get("status") {
                    let name = object["metadata"]["name"].as_str().unwrap();
                    self.patch(&format!("{path}/{name}/status"), json!({"status": status})).await;
                }
            }
        }
    }

    /// A job that uses `api_server`.
    fn job(&self, name: &str, user: &str, mut source: Value) -> Value {
        source["api_server"] = json!(self.url);
        source["authorization"] = json!({"credentials": format!("{user}-token")});
        source["tls_config"] = json!({"ca_file": "cert"});
        job(name, "kubernetes", source)
    }
}

async fn assert_recorded_targets(api: &Api) {
    let expected: Vec<_> = include_str!("targets.txt").lines().collect();
    let mut found = until("all targets", TIMEOUT, || async {
        let mut lines = Vec::new();
        for role in ROLES {
            for mut target in targets(api, role).await {
                target.entry("pod_uid".into()).and_modify(|uid| *uid = "random".into());
                // Newer than Prometheus 3.5.
                target.retain(|name, _| !name.starts_with("node_condition_"));
                lines.push(format!("{role}: {}", line(&target)));
            }
        }
        (lines.len() >= expected.len()).then_some(lines)
    })
    .await;
    found.sort();
    assert!(found == expected, "these targets differ from targets.txt:\n{}\n", found.join("\n"));
}

#[tokio::test]
async fn all_roles_have_the_labels_of_prometheus_and_follow_changes() {
    let Some(mut cluster) = Cluster::start().await else { return };
    cluster.create_objects().await;
    let shop = json!({"names": ["shop"]});
    let source = |role| json!({"role": role, "kubeconfig_file": "kubeconfig", "namespaces": shop, "attach_metadata": {"node": true}});
    let mut jobs = ROLES.map(|role| job(role, "kubernetes", source(role))).to_vec();
    let config = json!({"scrape_configs": jobs}).to_string();
    if let Some(prometheus) = prometheus::start_with(cluster.dir.path(), &config, &[]).await {
        assert_recorded_targets(&prometheus.api).await;
    }
    let owners = json!({"namespace": true, "deployment": true, "job": true, "cronjob": true});
    let selector = json!({"role": "pod", "label": "tier in (front)", "field": "status.phase=Running"});
    jobs.extend([
        cluster.job("owners", "admin", json!({"role": "pod", "attach_metadata": owners})),
        cluster.job("selected", "admin", json!({"role": "pod", "selectors": [selector]})),
        cluster.job("zoned", "admin", json!({"role": "endpoints", "namespaces": shop})),
        cluster.job("guest", "guest", json!({"role": "pod", "namespaces": {"names": ["shop", "default"]}})),
    ]);
    let node = start_node(cluster.dir.path(), &json!({"scrape_configs": jobs})).await;
    let api = &node.api;
    assert_recorded_targets(api).await;
    for (job, label, value) in [
        ("node", "node_condition_ready", "true"),
        ("owners", "namespace_label_team", "sales"),
        ("owners", "pod_deployment_name", "web"),
        ("owners", "pod_job_name", "report-1"),
        ("owners", "pod_cronjob_name", "report"),
        ("selected", "pod_name", "web-1"),
        ("guest", "namespace", "shop"),
    ] {
        await_values(api, job, label, &[value]).await;
    }

    await_text(api, "/api/v1/targets", "/namespaces/default/pods: answered 403").await;
    let binding = json!({"subjects": [{"kind": "User", "name": "guest"}]});
    cluster.patch("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/pods", binding).await;

    // These jobs attach no node labels. The guest may not list nodes, and that fails none of its sources.
    cluster.patch("/api/v1/nodes/n1", json!({"metadata": {"labels": {"topology.kubernetes.io/zone": "z1"}}})).await;
    for job in ["owners", "zoned"] {
        await_values(api, job, "zone", &["z1"]).await;
    }

    let change = json!({"metadata": {"labels": {"tier": "back"}}});
    let related = [
        ("node", "/api/v1/nodes/n1"),
        ("service", &format!("{SHOP}/services/web")),
        ("pod", &format!("{SHOP}/pods/web-1")),
    ];
    for (role, path) in related {
        cluster.patch(path, change.clone()).await;
        await_values(api, "endpointslice", &format!("{role}_label_tier"), &["back"]).await;
    }
    await_values(api, "selected", "pod_name", &[]).await;
    cluster.patch(&format!("{SHOP}/pods/pending/status"), json!({"status": {"podIP": "127.0.2.9"}})).await;
    send(cluster.request(Method::DELETE, &format!("{SHOP}/pods/web-1?gracePeriodSeconds=0"))).await;
    await_values(api, "pod", "pod_name", &["pending", "report-1-a"]).await;
    await_values(api, "guest", "namespace", &["default", "shop"]).await;
    await_failing_sources(api, "kubernetes", 0).await;

    cluster.server.kill9();
    cluster.etcd.kill9();
    await_failing_sources(api, "kubernetes", jobs.len()).await;
    await_values(api, "pod", "pod_name", &["pending", "report-1-a"]).await;
}
