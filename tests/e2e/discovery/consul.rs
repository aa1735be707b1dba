//! A real Consul with ACLs. Debian builds Prometheus without this discovery, so the labels follow its documentation.

use serde_json::{Value, json};

use super::{TIMEOUT, await_failing_sources, await_text, await_values, job, line, run, send, start_node, targets};
use crate::support::program::Program;
use crate::support::{free_port, tool, until};

const TOKEN: &str = "7c0a1f0e-5b0c-4d1e-9a55-0f6d3c2b1a09";

struct Consul {
    dir: tempfile::TempDir,
    server: String,
    client: reqwest::Client,
}

impl Consul {
    fn new() -> Self {
        let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
        let config = json!({
            "bind_addr": "127.0.0.1", "advertise_addr": "127.0.0.1", "client_addr": "127.0.0.1",
            "ports": {"http": port, "server": free_port(), "serf_lan": free_port(), "serf_wan": -1, "dns": -1, "grpc": -1},
            "disable_update_check": true, "connect": {"enabled": false}, "datacenter": "lab", "primary_datacenter": "lab",
            "acl": {"enabled": true, "default_policy": "deny", "tokens": {"master": TOKEN}},
        });
        std::fs::write(dir.path().join("consul.json"), config.to_string()).unwrap();
        Self {
            dir,
            server: format!("127.0.0.1:{port}"),
            client: reqwest::Client::builder().no_proxy().build().unwrap(),
        }
    }

    /// Starts with an empty catalog.
    async fn start(&self) -> Option<Program> {
        let program = run(&tool("consul")?, self.dir.path(), "agent -dev -config-file=consul.json");
        let write = || async { self.put("kv/ready", &json!(1)).send().await.ok()?.error_for_status().ok() };
        until("Consul to accept writes", TIMEOUT, write).await;
        Some(program)
    }

    fn put(&self, path: &str, body: &Value) -> reqwest::RequestBuilder {
        self.client.put(format!("http://{}/v1/{path}", self.server)).header("X-Consul-Token", TOKEN).json(body)
    }

    async fn register(&self, node: &str, service: Value, (check, status): (&str, &str)) {
        let entry = json!({
            "Node": node, "Address": "127.0.0.2", "NodeMeta": {"rack-id": node}, "TaggedAddresses": {"wan": "127.0.0.3"},
            "Service": service, "Check": {"CheckID": check, "Name": check, "Status": status},
        });
        send(self.put("catalog/register", &entry)).await;
    }
}

#[tokio::test]
async fn targets_follow_the_catalog_and_outlast_an_outage() {
    let consul = Consul::new();
    let Some(mut agent) = consul.start().await else { return };
    let web = json!({"Service": "web", "ID": "web-1", "Port": 80, "Tags": ["a", "b"], "Meta": {"git-ref": "v1"}});
    consul.register("n1", web.clone(), ("disk", "warning")).await;
    consul
        .register("n2", json!({"Service": "web", "Address": "::1", "Port": 81, "Tags": ["a"]}), ("disk", "passing"))
        .await;
    let source = |key: &str, value: Value| json!({"server": consul.server, "token": TOKEN, "refresh_interval": "1s", key: value});
    let jobs = [
        ("allow_stale", json!(false)),
        ("services", json!(["web"])),
        ("tags", json!(["a", "b"])),
        ("node_meta", json!({"rack-id": "n2"})),
        ("health_filter", json!("Service.Port == 81")),
        ("token", json!("wrong")),
    ];
    let jobs = jobs.map(|(key, value)| job(key, "consul", source(key, value)));
    // A mock, which receives the node's own alerts.
    let alertmanager = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let alerting = json!({"alertmanagers": [{"consul_sd_configs": [source("services", json!(["am"]))]}]});
    let node = start_node(consul.dir.path(), &json!({"scrape_configs": jobs, "alerting": alerting})).await;
    let api = &node.api;

    await_values(api, "services", "__address__", &["127.0.0.2:80", "[::1]:81"]).await;
    for (job, node) in [("tags", "n1"), ("node_meta", "n2"), ("health_filter", "n2")] {
        await_values(api, job, "node", &[node]).await;
    }
    let expected = "__address__=127.0.0.2:80 address=127.0.0.2 dc=lab health=warning metadata_rack_id=n1 node=n1 \
        service=web service_id=web-1 service_metadata_git_ref=v1 service_port=80 tagged_address_wan=127.0.0.3 tags=,a,b,";
    assert_eq!(line(&targets(api, "tags").await[0]), expected);
    await_text(api, "/api/v1/targets", "answered 403").await;

    let port = alertmanager.local_addr().unwrap().port();
    consul
        .register(
            "n1",
            json!({"Service": "am", "Address": "127.0.0.1", "Port": port}),
            ("_node_maintenance", "critical"),
        )
        .await;
    await_values(api, "services", "health", &["maintenance", "passing"]).await;
    await_values(api, "allow_stale", "service", &["am", "consul", "web"]).await;
    await_text(api, "/api/v1/alertmanagers", &format!("http://127.0.0.1:{port}/api/v2/alerts")).await;
    send(consul.put("catalog/deregister", &json!({"Node": "n1"}))).await;
    await_values(api, "allow_stale", "service", &["consul", "web"]).await;
    await_values(api, "services", "node", &["n2"]).await;

    agent.kill9();
    await_failing_sources(api, "consul", jobs.len() + 1).await;
    await_values(api, "services", "node", &["n2"]).await;
    let _agent = consul.start().await;
    consul.register("n3", web, ("disk", "passing")).await;
    await_values(api, "services", "node", &["n3"]).await;
    await_failing_sources(api, "consul", 1).await;
}
