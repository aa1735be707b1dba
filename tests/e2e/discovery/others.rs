//! Docker Swarm and the bridge to other systems, beside a real Prometheus that asks the same imitations.

use axum::http::Uri;
use serde_json::{Value, json};

use super::{TIMEOUT, await_failing_sources, job, line, start_node, targets};
use crate::support::http::Api;
use crate::support::{prometheus, until};

const EUREKA: &str = "<applications><application><name>SHOP</name>\
    <instance><instanceId>a:1</instanceId><hostName>a.invalid</hostName><status>UP</status>\
    <port enabled=\"true\">8080</port><metadata><zone>x</zone></metadata></instance>\
    <instance><instanceId>b:1</instanceId><hostName>b.invalid</hostName><port enabled=\"false\">80</port></instance>\
    </application></applications>";

/// Answers in the form of Docker's Engine API reference, and of Eureka's REST operations.
async fn imitation(uri: Uri) -> ([(&'static str, &'static str); 1], String) {
    let port =
        |protocol, port| json!({"Name": "p", "Protocol": protocol, "PublishedPort": port, "PublishMode": "host"});
    let container = json!({"ContainerSpec": {"Image": "web:1", "Hostname": "h", "Labels": {"a.b": "c"}}});
    let node = |id, manager: Value| {
        let description = json!({"Hostname": id, "Platform": {"Architecture": "x86_64", "OS": "linux"}, "Engine": {"EngineVersion": "27"}});
        json!({
            "ID": id, "Spec": {"Role": "manager", "Availability": "active", "Labels": {"rack-id": "1"}},
            "Description": description, "Status": {"State": "ready", "Addr": "192.0.2.1"}, "ManagerStatus": manager,
        })
    };
    let service = |id, mode: &str, ports: Value| {
        json!({
            "ID": id, "Spec": {"Name": id, "Labels": {"team": "db"}, "Mode": {mode: {}}, "TaskTemplate": container},
            "Endpoint": {"Ports": ports, "VirtualIPs": [{"NetworkID": "net", "Addr": "192.0.2.7/24"}]},
            "UpdateStatus": {"State": "completed"},
        })
    };
    let task = |id, service, ports: Value| {
        json!({
            "ID": id, "ServiceID": service, "NodeID": "n1", "Slot": 2, "DesiredState": "running", "Spec": container,
            "Status": {"State": "running", "ContainerStatus": {"ContainerID": "c"}, "PortStatus": {"Ports": ports}},
            "NetworksAttachments": [{"Network": {"ID": "net"}, "Addresses": ["192.0.2.9/24"]}],
        })
    };
    let leader = json!({"Leader": true, "Reachability": "reachable", "Addr": "192.0.2.1:2377"});
    let body = match uri.path().rsplit('/').next().unwrap() {
        "apps" => return ([("content-type", "application/xml")], EUREKA.to_owned()),
        "nodes" => json!([node("n1", leader), node("n2", Value::Null)]),
        "networks" => json!([{"Id": "net", "Name": "front", "Scope": "swarm", "Ingress": true, "Labels": {"x": "y"}}]),
        "services" => json!([
            service("web", "Replicated", json!([port("tcp", 80), port("udp", 53)])),
            service("agent", "Global", Value::Null),
        ]),
        "tasks" => json!([task("t1", "web", Value::Null), task("t2", "agent", json!([port("tcp", 9100)]))]),
        _ => json!({}),
    };
    ([("api-version", "1.44")], body.to_string())
}

async fn lines(api: &Api, job: &str) -> Vec<String> {
    until(&format!("targets of {job} in {}", api.url), TIMEOUT, async || {
        let mut lines = Vec::from_iter(targets(api, job).await.iter().map(line));
        lines.sort();
        (!lines.is_empty()).then_some(lines)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn targets_are_those_of_prometheus_and_outlast_it() {
    let (dir, listener) = (tempfile::tempdir().unwrap(), tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap());
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(imitation)).into_future());
    let swarm = ["nodes", "services", "tasks"].map(|role| job(role, "dockerswarm", json!({"host": url, "role": role})));
    let with = |other| json!({"scrape_configs": ([&swarm[..], &[other]].concat())});
    let config = with(job("found", "eureka", json!({"server": url})));
    let Some(mut reference) = prometheus::start_with(dir.path(), &config.to_string(), &[]).await else { return };
    let bridge = json!({"url": reference.api.url, "job": "found", "refresh_interval": "1s"});
    let node = start_node(dir.path(), &with(job("found", "prometheus", bridge))).await;
    for job in ["nodes", "services", "tasks", "found"] {
        assert_eq!(lines(&node.api, job).await, lines(&reference.api, job).await, "{job}");
    }
    reference.program.kill9();
    await_failing_sources(&node.api, "prometheus", 1).await;
    assert_eq!(lines(&node.api, "found").await.len(), 2);
}
