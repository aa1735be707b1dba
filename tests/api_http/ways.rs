//! The settings that change series, on every way into a node and every way out of it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::http::Uri;
use metrolith::config::Config;
use metrolith::proto::client::MetricFamily;
use metrolith::proto::prometheus::label_matcher::Type;
use metrolith::proto::prometheus::read_request::ResponseType;
use metrolith::proto::{prometheus as v1, write_v2 as v2};
use parking_lot::Mutex;
use prost::Message;
use serde_json::{Value, json};

use crate::federation::{frames, request};
use crate::pushing::{CUMULATIVE, point, sum};
use crate::requests::{RequestV2, V2, body, compress, series};
use crate::{Reply, TestNode, now_ms};

const METRIC: &str = "arrivals_total";
const PROTOBUF: &str = "application/x-protobuf";
const FAMILIES: &str = "application/vnd.google.protobuf; proto=io.prometheus.client.MetricFamily; encoding=delimited";

/// The label `way` of a series, whether it passes a gateway with `extra_label`, and whether it has a start timestamp.
const WAYS_IN: [(&str, bool, bool); 8] = [
    ("write1", true, false),
    ("write2", true, true),
    ("otlp", true, true),
    ("influx", true, false),
    ("text", true, false),
    ("json", true, false),
    ("group", true, false),
    ("scrape", false, true),
];

#[derive(Debug, Clone, Copy)]
enum WayOut {
    Query,
    Increase,
    FederateText,
    FederateProtobuf,
    ReadSamples,
    ReadChunks,
    Export,
    RemoteWrite,
    Mirror,
    Alerts,
}

/// Each with whether it adds the external labels.
const WAYS_OUT: [(WayOut, bool); 10] = [
    (WayOut::Query, false),
    (WayOut::Increase, false),
    (WayOut::FederateText, true),
    (WayOut::FederateProtobuf, true),
    (WayOut::ReadSamples, true),
    (WayOut::ReadChunks, true),
    (WayOut::Export, false),
    (WayOut::RemoteWrite, true),
    (WayOut::Mirror, false),
    (WayOut::Alerts, true),
];

type Pairs = BTreeMap<String, String>;

/// The labels that a server of the test has received, by the path of the request.
type Received = Arc<Mutex<BTreeMap<String, Vec<Pairs>>>>;

fn pairs(labels: &[v1::Label]) -> Pairs {
    labels.iter().map(|label| (label.name.clone(), label.value.clone())).collect()
}

fn decompress(bytes: &[u8]) -> Vec<u8> {
    snap::raw::Decoder::new().decompress_vec(bytes).unwrap()
}

/// The label sets in `field` of each item of a JSON list.
fn pairs_in(list: &Value, field: &str) -> Vec<Pairs> {
    list.as_array().unwrap().iter().map(|item| serde_json::from_value(item[field].clone()).unwrap()).collect()
}

/// Plays the target, the destinations of remote write and the Alertmanager. Returns its address.
async fn serve(received: Received, start_ms: i64) -> String {
    let receive = move |uri: Uri, body: Bytes| {
        let labels: Vec<Pairs> = if uri.path() == "/api/v2/alerts" {
            pairs_in(&serde_json::from_slice(&body).unwrap(), "labels")
        } else {
            let written = v1::WriteRequest::decode(&decompress(&body)[..]).unwrap();
            written.timeseries.iter().map(|one| pairs(&one.labels)).collect()
        };
        received.lock().entry(uri.path().to_owned()).or_default().extend(labels);
        std::future::ready(())
    };
    let start = start_ms / 1000;
    let text = format!(
        "# TYPE arrivals counter\n{METRIC}{{way=\"scrape\"}} 3\narrivals_created{{way=\"scrape\"}} {start}\n# EOF\n"
    );
    let expose = move || std::future::ready(([("content-type", "application/openmetrics-text")], text.clone()));
    let routes = axum::Router::new().route("/metrics", axum::routing::get(expose)).fallback(receive);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(axum::serve(listener, routes).into_future());
    address
}

async fn start(dir: &Path, config: &Value) -> TestNode {
    let file = dir.join("config.yml");
    std::fs::write(&file, config.to_string()).unwrap();
    let loaded = Config::load(Some(&file), &|_| None, &TestNode::flags(dir, &[])).unwrap();
    TestNode::start_from(loaded.config).await.unwrap()
}

/// Repeats the request while a new node is not ready for it.
async fn send(node: &TestNode, method: &str, path: &str, content_type: &str, body: Vec<u8>) -> Reply {
    for _ in 0..600 {
        let mut request = node.client.request(method.parse().unwrap(), format!("{}{path}", node.url));
        if content_type.starts_with(PROTOBUF) {
            request = request.header("Content-Encoding", "snappy");
        }
        let request = request.header("Content-Type", content_type).body(body.clone());
        let reply = Reply::of(request.send().await.unwrap()).await;
        if reply.status != 503 {
            return reply;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("{path} stays unavailable");
}

/// Sends one sample. Its sender claims another team than the gateway gives it.
async fn push(node: &TestNode, way: &str, start_ms: i64) {
    let t = now_ms() - 1000;
    let labels = [("__name__", METRIC), ("team", "claimed"), ("way", way)];
    let line = format!("{METRIC}{{team=\"claimed\",way=\"{way}\"}} 3\n").into_bytes();
    let (path, content_type, content) = match way {
        "write1" => ("/api/v1/write", PROTOBUF, body(vec![series(&labels, &[(t, 3.0)])])),
        "write2" => {
            let mut request = RequestV2::new();
            let samples = vec![v2::Sample { value: 3.0, timestamp: t, start_timestamp: start_ms }];
            request.push(&labels, v2::TimeSeries { samples, ..Default::default() });
            ("/api/v1/write", V2, request.body())
        }
        "otlp" => {
            let mut point = point(start_ms, t, 3);
            let attribute = |(key, value): &(&str, &str)| json!({"key": key, "value": {"stringValue": value}});
            point["attributes"] = labels[1..].iter().map(attribute).collect();
            let metrics = [sum("arrivals", CUMULATIVE, vec![point])];
            let request = json!({"resourceMetrics": [{"scopeMetrics": [{"metrics": metrics}]}]});
            ("/otlp/v1/metrics", "application/json", request.to_string().into_bytes())
        }
        "influx" => ("/influx/write", "text/plain", b"arrivals,team=claimed,way=influx total=3".to_vec()),
        "text" => ("/api/v1/import/prometheus", "text/plain", line),
        "json" => {
            let row = json!({"metric": Value::from_iter(labels), "values": [3], "timestamps": [t]});
            ("/api/v1/import", "application/json", row.to_string().into_bytes())
        }
        "group" => ("/metrics/job/batch/team/claimed", "text/plain", line),
        other => panic!("{other} is no way to push"),
    };
    let reply = send(node, "POST", &format!("{path}?extra_label=team=shop"), content_type, content).await;
    assert!(reply.status < 300, "{way}: {reply:?}");
}

async fn query(node: &TestNode, text: &str) -> Vec<Pairs> {
    pairs_in(&node.data_as(None, "query", &[("query", text)]).await["result"], "metric")
}

async fn federate(node: &TestNode, tenant: &str, accept: &str) -> Bytes {
    let get = node.client.get(format!("{}/federate?match[]={METRIC}", node.url));
    get.header("X-Scope-OrgID", tenant).header("Accept", accept).send().await.unwrap().bytes().await.unwrap()
}

async fn read(node: &TestNode, tenant: &str, parameters: &str, request: &v1::ReadRequest) -> Bytes {
    let post = node.client.post(format!("{}/api/v1/read{parameters}", node.url)).header("X-Scope-OrgID", tenant);
    let response = post.body(compress(&request.encode_to_vec())).send().await.unwrap();
    response.error_for_status().unwrap().bytes().await.unwrap()
}

fn series_in(response: &[u8]) -> Vec<v1::TimeSeries> {
    v1::ReadResponse::decode(&decompress(response)[..]).unwrap().results.remove(0).timeseries
}

fn pairs_of_line(line: &str) -> Option<Pairs> {
    let (_, rest) = line.split_once('{')?;
    let (labels, _) = rest.split_once('}')?;
    let pairs = labels.split(',').filter_map(|pair| pair.split_once('='));
    Some(pairs.map(|(name, value)| (name.to_owned(), value.trim_matches('"').to_owned())).collect())
}

impl WayOut {
    /// Whether the series of a way in must come out here.
    fn needs(self, way: &str, has_start: bool) -> bool {
        match self {
            Self::Increase => has_start,
            Self::RemoteWrite => way == "scrape",
            Self::Mirror => ["write1", "write2", "otlp", "influx", "scrape"].contains(&way),
            _ => true,
        }
    }

    async fn labels(self, node: &TestNode, received: &Received) -> Vec<Pairs> {
        let sent_to = |path: &str| received.lock().get(path).cloned().unwrap_or_default();
        let all = |kind: ResponseType| request(&[(Type::Eq, "__name__", METRIC)], (0, now_ms()), &[kind]);
        match self {
            Self::Query => query(node, METRIC).await,
            Self::Increase => query(node, &format!("increase({METRIC}[10m]) > 0")).await,
            Self::FederateText => {
                let text = federate(node, "anonymous", "text/plain").await;
                String::from_utf8_lossy(&text).lines().filter_map(pairs_of_line).collect()
            }
            Self::FederateProtobuf => {
                let family = MetricFamily::decode_length_delimited(federate(node, "anonymous", FAMILIES).await);
                let labels = family.unwrap().metric.into_iter().map(|metric| metric.label);
                labels.map(|all| Pairs::from_iter(all.into_iter().map(|label| (label.name, label.value)))).collect()
            }
            Self::ReadSamples | Self::Export => {
                let parameters = if matches!(self, Self::Export) { "?external_labels=false" } else { "" };
                let response = read(node, "anonymous", parameters, &all(ResponseType::Samples)).await;
                series_in(&response).iter().map(|one| pairs(&one.labels)).collect()
            }
            Self::ReadChunks => {
                let response = read(node, "anonymous", "", &all(ResponseType::StreamedXorChunks)).await;
                frames(&response).iter().map(|frame| pairs(&frame.chunked_series[0].labels)).collect()
            }
            Self::RemoteWrite => sent_to("/ordinary"),
            Self::Mirror => sent_to("/mirror"),
            Self::Alerts => sent_to("/api/v2/alerts"),
        }
    }

    /// Waits until the series of a way in comes out here.
    async fn wait_for(self, node: &TestNode, received: &Received, way: &str) -> Pairs {
        for _ in 0..1200 {
            let all = self.labels(node, received).await;
            if let Some(found) = all.into_iter().find(|labels| labels.get("way").is_some_and(|own| own == way)) {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("{way} does not reach {self:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_setting_holds_from_every_way_in_to_every_way_out() {
    let dir = tempfile::tempdir().unwrap();
    let received = Received::default();
    let start_ms = now_ms() - 60_000;
    let address = serve(Arc::clone(&received), start_ms).await;
    let queue = json!({"batch_send_deadline": "1s"});
    let config = json!({
        // A series keeps its own `team`.
        "external_labels": {"site": "eu", "team": "none"},
        "scrape_start_timestamps": true,
        "query": {"features": ["use-start-timestamps"]},
        "pushgateway": {"interval": "1s"},
        "rule_query_offset": "0s",
        "scrape_configs": [{"job_name": "app", "scrape_interval": "1s", "static_configs": [{"targets": [address]}]}],
        "remote_write": [
            {"url": format!("http://{address}/ordinary"), "queue_config": queue},
            {"url": format!("http://{address}/mirror"), "queue_config": queue, "mirror": true},
        ],
        "alerting": {"alertmanagers": [{"static_configs": [{"targets": [address]}]}]},
    });
    let node = start(dir.path(), &config).await;
    let group = format!("{{name: g, interval: 1s, rules: [{{alert: Arrived, expr: {METRIC}}}]}}");
    node.set_rule_group("anonymous", &group).await;
    // The mirror gets only what is written once it runs.
    WayOut::Mirror.wait_for(&node, &received, "scrape").await;
    for (way, ..) in WAYS_IN.into_iter().filter(|(_, has_gateway, _)| *has_gateway) {
        push(&node, way, start_ms).await;
    }
    for (out, is_external) in WAYS_OUT {
        for (way, has_gateway, _) in WAYS_IN.into_iter().filter(|(way, _, has_start)| out.needs(way, *has_start)) {
            let labels = out.wait_for(&node, &received, way).await;
            let found = ["site", "team"].map(|name| labels.get(name).map(String::as_str));
            let team = if has_gateway { Some("shop") } else { is_external.then_some("none") };
            assert_eq!(found, [is_external.then_some("eu"), team], "from {way} to {out:?}");
        }
    }
    assert!(query(&node, "arrivals_created").await.is_empty());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn series_that_external_labels_make_equal_leave_as_one_and_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), &json!({"external_labels": {"site": "eu"}})).await;
    let t = now_ms() - 10_000;
    let of_site = |site, samples: &[(i64, f64)]| series(&[("__name__", METRIC), ("site", site)], samples);
    let without_site = series(&[("__name__", METRIC)], &[(t + 1000, 2.0)]);
    let asia = of_site("asia", &[(t, 5.0)]);
    let stored = vec![without_site, asia.clone(), of_site("eu", &[(t, 1.0)])];
    assert_eq!(node.write_as("b", stored.clone()).await.status, 204);

    let europe = of_site("eu", &[(t, 1.0), (t + 1000, 2.0)]);
    for (parameters, matcher, expected) in [
        ("", (Type::Eq, "__name__", METRIC), vec![asia.clone(), europe.clone()]),
        ("", (Type::Eq, "site", "eu"), vec![europe]),
        ("", (Type::Eq, "site", "asia"), vec![asia]),
        ("", (Type::Eq, "site", "us"), vec![]),
        ("?external_labels=false", (Type::Eq, "__name__", METRIC), stored),
    ] {
        let response = read(&node, "b", parameters, &request(&[matcher], (t, t + 1000), &[])).await;
        assert_eq!(series_in(&response), expected, "{parameters} {matcher:?}");
    }
    let expected = format!(
        "# TYPE {METRIC} untyped\n{METRIC}{{site=\"asia\",instance=\"\"}} 5 {t}\n\
         {METRIC}{{site=\"eu\",instance=\"\"}} 2 {}\n",
        t + 1000
    );
    assert_eq!(String::from_utf8_lossy(&federate(&node, "b", "text/plain").await), expected);
    assert_eq!(node.get("/federate?match[]=a&external_labels=maybe").await.status, 400);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_label_of_a_gateway_keeps_pushed_groups_apart() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    for (method, rest, status) in [
        ("PUT", "?extra_label=team=a", 200),
        ("PUT", "?extra_label=team=b", 200),
        ("DELETE", "/team/a?extra_label=team=b", 202),
        ("PUT", "?extra_label=team", 400),
        ("PUT", "?extra_label=__name__=other", 400),
    ] {
        let reply = send(&node, method, &format!("/metrics/job/j{rest}"), "text/plain", b"done 1\n".to_vec()).await;
        assert_eq!(reply.status, status, "{method} {rest}: {}", reply.body);
    }
    let groups = node.data_as(None, "metrics", &[]).await;
    assert_eq!(json!(pairs_in(&groups, "labels")), json!([{"job": "j", "team": "a"}]));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn equal_alerts_of_different_tenants_leave_as_different_ones() {
    let (dir, received) = (tempfile::tempdir().unwrap(), Received::default());
    let address = serve(Arc::clone(&received), 0).await;
    let group = |labels: Value| json!({"name": "g", "interval": "1s", "rules": [{"alert": "A", "expr": "vector(1)", "labels": labels}]});
    let (file, mut about_b) = (dir.path().join("rules.yml"), group(json!({"__tenant_id__": "b"})));
    about_b["source_tenants"] = json!(["b"]);
    std::fs::write(&file, json!({"groups": [about_b]}).to_string()).unwrap();
    let copy = json!({"source_labels": ["__tenant_id__"], "regex": "(copied)", "target_label": "tenant"});
    let config = json!({
        "rule_files": [file],
        "rule_files_tenant": "a",
        "builtin_alerts": false,
        "alerting": {"alert_relabel_configs": [copy], "alertmanagers": [{"static_configs": [{"targets": [address]}]}]},
    });
    let node = start(dir.path(), &config).await;
    for tenant in ["anonymous", "a", "copied"] {
        node.set_rule_group(tenant, &group(json!({})).to_string()).await;
    }
    node.set_rule_group("b", &group(json!({"__rule_tenant_id__": "a"})).to_string()).await;
    let expected = [
        json!({"alertname": "A"}),
        json!({"alertname": "A", "__tenant_id__": "a"}),
        json!({"alertname": "A", "__tenant_id__": "b"}),
        json!({"alertname": "A", "__tenant_id__": "b", "__rule_tenant_id__": "a"}),
        json!({"alertname": "A", "tenant": "copied"}),
    ];
    let sent = || BTreeSet::from_iter(received.lock().values().flatten().cloned());
    for _ in 0..1200 {
        if sent().len() < expected.len() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    assert_eq!(sent(), expected.map(|labels| serde_json::from_value::<Pairs>(labels).unwrap()).into());
    node.stop().await;
}
