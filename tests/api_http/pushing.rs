//! What senders of OTLP, Influx lines and pushed groups are told, and the recipes of `docs/otlp.md`.

use serde_json::{Value, json};

use super::{Reply, TestNode, now_ms, seconds};

const MINUTE: i64 = 60_000;
const DELTA: u8 = 1;
pub(super) const CUMULATIVE: u8 = 2;
const TENANT: &str = "shop";

pub(super) fn point(start: i64, end: i64, value: i64) -> Value {
    json!({"startTimeUnixNano": start * 1_000_000, "timeUnixNano": end * 1_000_000, "asDouble": value})
}

pub(super) fn sum(name: &str, temporality: u8, points: Vec<Value>) -> Value {
    json!({"name": name, "sum": {"aggregationTemporality": temporality, "isMonotonic": true, "dataPoints": points}})
}

async fn post(node: &TestNode, tenant: &str, path: &str, body: &str) -> Reply {
    let request = node.client.post(format!("{}{path}", node.url)).header("X-Scope-OrgID", tenant);
    Reply::of(request.header("Content-Type", "application/json").body(body.to_owned()).send().await.unwrap()).await
}

/// Returns what the answer complains of.
pub(super) async fn export(node: &TestNode, tenant: &str, resource: &[(&str, &str)], metric: &Value) -> String {
    let pairs = resource.iter().chain(&[("service.name", "shop")]);
    let attributes = Vec::from_iter(pairs.map(|(key, value)| json!({"key": key, "value": {"stringValue": value}})));
    let resource = json!({"resource": {"attributes": attributes}, "scopeMetrics": [{"metrics": [metric]}]});
    let reply =
        post(node, tenant, "/opentelemetry/v1/metrics", &json!({"resourceMetrics": [resource]}).to_string()).await;
    assert_eq!(reply.status, 200, "{reply:?}");
    reply.json()["partialSuccess"]["errorMessage"].as_str().unwrap_or_default().to_owned()
}

async fn values(node: &TestNode, query: &str, t: i64) -> Vec<f64> {
    let data = node.data_as(Some(TENANT), "query", &[("query", query), ("time", &seconds(t))]).await;
    data["result"].as_array().unwrap().iter().map(|row| row["value"][1].as_str().unwrap().parse().unwrap()).collect()
}

/// The first block of code in a language after a heading of the manual.
fn documented(heading: &str, language: &str) -> &'static str {
    let (_, section) = include_str!("../../docs/otlp.md").split_once(&format!("## {heading}\n")).unwrap();
    section.split("```").find_map(|block| block.strip_prefix(language)).unwrap().trim()
}

async fn node_with(dir: &std::path::Path, yaml: &str) -> TestNode {
    let file = dir.join("config.yml");
    std::fs::write(&file, yaml).unwrap();
    let loaded = metrolith::config::Config::load(Some(&file), &|_| None, &TestNode::flags(dir, &[])).unwrap();
    TestNode::start_from(loaded.config).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn rare_deltas_have_the_rates_of_cumulative_points() {
    let (dir, first) = (tempfile::tempdir().unwrap(), now_ms() - 150 * MINUTE);
    let (node, at) = (TestNode::start(dir.path()).await, |minute: i64| first + minute * MINUTE);
    let deltas = sum("delta", DELTA, (1..=16).rev().map(|n| point(at(n * 8 - 1), at(n * 8), 10)).collect());
    // As from workers whose attribute was removed.
    let equal = sum("equal", DELTA, vec![point(first, at(1), 1); 5]);
    let totals = sum("cumulative", CUMULATIVE, (1..=128).map(|n| point(first, at(n), n / 8 * 10)).collect());
    for metric in [&deltas, &equal, &totals, &deltas, &equal] {
        assert_eq!(export(&node, TENANT, &[], metric).await, "");
    }
    for observed in [1, 2, 3, 2] {
        let point = json!({"timeUnixNano": at(1) * 1_000_000, "count": 1, "sum": observed, "bucketCounts": [1]});
        let metric = json!({"name": "wait", "histogram": {"aggregationTemporality": DELTA, "dataPoints": [point]}});
        assert_eq!(export(&node, TENANT, &[], &metric).await, "");
    }
    assert_eq!(values(&node, "wait_sum / wait_count", at(2)).await, [2.0]);
    let differences = "(abs(increase(delta_total[5m]) - increase(cumulative_total[5m])) < 0.01)[110m:1m]";
    assert_eq!(values(&node, &format!("count_over_time({differences})"), at(128)).await, [110.0]);
    assert_eq!(values(&node, "last_over_time(delta_total[1h])", now_ms()).await, [160.0]);
    assert_eq!(values(&node, "equal_total", at(2)).await, [5.0]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_are_kept_apart_or_all_but_one_are_told_what_they_lack() {
    let (dir, now) = (tempfile::tempdir().unwrap(), now_ms());
    let node = node_with(dir.path(), documented("One instance for each client", "yaml")).await;
    for (name, attribute, rate) in
        [("equal", None, 1.0), ("hashed", Some("other"), 3.0), ("named", Some("host.name"), 3.0)]
    {
        let mut said = String::new();
        for n in 0..30 {
            let (start, t, replica) = (now - (100 - n % 3) * MINUTE, now - (30 - n) * 10_000, (n % 3).to_string());
            let metric = sum(name, CUMULATIVE, vec![point(start, t, (t - start) / 1000)]);
            said += &export(&node, TENANT, attribute.map(|key| (key, &*replica)).as_slice(), &metric).await;
        }
        assert_eq!(said.contains("service.instance.id"), attribute.is_none(), "{said}");
        assert_eq!(values(&node, &format!("round(sum(rate({name}_total[2m])))"), now).await, [rate], "{name}");
    }
    assert_eq!(values(&node, "count(named_total{instance=~'0|1|2'})", now).await, [3.0]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn short_jobs_count_and_the_join_survives_a_restart() {
    let (dir, now) = (tempfile::tempdir().unwrap(), now_ms());
    let node = node_with(dir.path(), documented("Short jobs", "yaml")).await;
    for run in 1..=5 {
        let (end, id) = (now - run * 7 * MINUTE, format!("run-{run}"));
        let metric = sum("rows.imported", CUMULATIVE, vec![point(end - 9000, end, 100)]);
        assert_eq!(export(&node, TENANT, &[("service.instance.id", &id)], &metric).await, "");
    }
    for query in documented("Short jobs", "promql").lines() {
        assert_eq!(values(&node, query, now).await, [500.0], "{query}");
    }
    for n in 0..10 {
        let (start, version) = (now - (10 - n / 7 * 7) * MINUTE, (n / 7).to_string());
        let metric = sum("http.requests", CUMULATIVE, vec![point(start + 1, now - (9 - n) * MINUTE, 60 * (n % 7 + 1))]);
        assert_eq!(
            export(&node, TENANT, &[("service.instance.id", "a"), ("service.version", &version)], &metric).await,
            ""
        );
    }
    let join = documented("Resource attributes", "promql");
    assert_eq!(
        values(&node, &format!("round({join}) and on (service_version) target_info{{service_version='1'}}"), now).await,
        [1.0]
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn success_means_stored() {
    let (dir, now) = (tempfile::tempdir().unwrap(), now_ms());
    let settings = [("write.influx_bucket_label", "store"), ("limits.max_global_series_per_user", "10")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    let empty =
        json!({"name": "ratio", "gauge": {"dataPoints": [{"timeUnixNano": now * 1_000_000, "asDouble": null}]}});
    assert!(export(&node, TENANT, &[], &empty).await.contains("neither asDouble nor asInt"));
    let events = format!("e n=1 {now}000001\ne n=1 {now}000002\ne n=1 {now}000002");
    let many = String::from_iter((0..9).map(|n| format!("m{n} 1\n")));
    for (path, body, status, text) in [
        ("/influx/api/v2/write?bucket=a", "m f=1,s=\"text\"", 204, ""),
        ("/influx/api/v2/write?bucket=b", "m f=2", 204, ""),
        ("/influx/write", "m s=\"text\"", 400, "the line has none"),
        ("/influx/write", "# filem f=1", 400, "--data-binary"),
        ("/api/v1/import/prometheus", "# TYPE ok gaugeok 0", 400, "--data-binary"),
        ("/influx/write", &events, 400, "dropped=1"),
        ("/metrics/job/a", "# HELP ok Text.# TYPE ok gaugeok 0", 400, "--data-binary"),
        ("/metrics/job/a", "# nothing to report\n", 200, ""),
        ("/metrics/job/a", "ok 1", 200, ""),
        ("/metrics/job/b", &many, 400, "max_global_series_per_user"),
        ("/metrics/job/b", &many, 400, "max_global_series_per_user"),
        ("/metrics/job/a", "ok 1", 200, ""),
    ] {
        let reply = post(&node, TENANT, path, body).await;
        assert!(reply.status == status && reply.body.contains(text), "{path} {body}: {reply:?}");
    }
    assert_eq!(values(&node, "ratio or m_f{store=~'a|b'}", now_ms()).await, [1.0, 2.0]);
    node.stop().await;
}
