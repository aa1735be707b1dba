//! The endpoints about scrape targets, on a node that scrapes a server of the test.

use std::time::Duration;

use axum::Router;
use axum::routing::get;
use metrolith::config::Config;
use serde_json::{Value, json};

use crate::TestNode;

const JOBS: &str = "
global: {scrape_interval: 1s}
scrape_configs:
- {job_name: other, tenant: b}
- job_name: shop
  bearer_token: hunter2
  static_configs:
  - {targets: ['${AT}'], labels: {instance: api}}
  - {targets: ['${AT}'], labels: {instance: web, __metrics_path__: /missing}}
  - {targets: ['${AT}'], labels: {instance: batch}}
  relabel_configs:
  - {source_labels: [instance], regex: '(?P<AT>.).*', replacement: '${AT}', target_label: initial}
  - {source_labels: [initial], regex: b, action: drop}
";

async fn start(dir: &std::path::Path, jobs: &str) -> TestNode {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let exporter = Router::new().route("/metrics", get(|| async { "# HELP a Some.\n# TYPE a gauge\na 1\n" }));
    tokio::spawn(async move { axum::serve(listener, exporter).await });
    let file = dir.join("prometheus.yml");
    std::fs::write(&file, jobs).unwrap();
    let variables = |name: &str| (name == "AT").then(|| address.clone());
    let loaded = Config::load(Some(&file), &variables, &TestNode::flags(dir, &[("node_name", "n1")]));
    TestNode::start_from(loaded.unwrap().config).await.unwrap()
}

/// Returns the first answer of `/targets` in which both targets have their expected health.
async fn scraped_targets(node: &TestNode) -> Value {
    for _ in 0..600 {
        let data = node.data_as(None, "targets", &[]).await;
        if data["activeTargets"][0]["health"] == "up" && data["activeTargets"][1]["health"] == "down" {
            return data;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("the targets are not scraped");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_sees_its_own_targets_with_their_metadata_and_relabelling() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), JOBS).await;
    let all = scraped_targets(&node).await;
    let (api, labels) = (&all["activeTargets"][0], json!({"initial": "a", "instance": "api", "job": "shop"}));
    assert_eq!(json!([api["labels"], api["node"], api["lastSamples"]]), json!([labels, "n1", 1]));
    assert_eq!(all["droppedTargetCounts"], json!({"shop": 1}));
    assert!(!all.to_string().contains("hunter2"));

    let metadata = node.data_as(None, "targets/metadata", &[("match_target", "{initial='a'}"), ("metric", "a")]).await;
    assert_eq!(metadata, json!([{"target": labels, "type": "gauge", "help": "Some.", "unit": ""}]));

    let dropped = all["droppedTargets"][0]["discoveredLabels"].to_string();
    let trace = [("scrapePool", "shop"), ("labels", dropped.as_str())];
    let steps = node.data_as(None, "targets/relabel_steps", &trace).await["steps"].take();
    assert_eq!(json!([steps[0]["output"]["initial"], steps[0]["keep"], steps[1]["keep"]]), json!(["b", true, false]));
    assert_eq!(node.api_get("targets/relabel_steps", &[trace[0], ("labels", r#"{"":"a"}"#)]).await.status, 400);

    for (filter, instance) in [(("search", "MISSING"), "web"), (("match[]", "{initial!='w'}"), "api")] {
        let page = node.data_as(None, "status/targets", &[filter]).await;
        assert_eq!(json!([page["total"], page["targets"][0]["labels"]["instance"]]), json!([1, instance]));
        let opened = [("limit", "0"), ("opened", page["targets"][0]["id"].as_str().unwrap())];
        assert_eq!(node.data_as(None, "status/targets", &opened).await["opened"]["labels"]["instance"], instance);
    }

    assert_eq!(node.data_as(Some("b"), "scrape_pools", &[]).await, json!({"scrapePools": ["other"]}));
    assert_eq!(node.api_get_as(Some("b"), "targets/relabel_steps", &trace).await.status, 400);
    for path in ["targets", "targets/metadata", "status/targets"] {
        assert!(!node.data_as(Some("b"), path, &[]).await.to_string().contains("shop"), "{path}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn up_survives_each_limit_and_a_warning_names_the_job() {
    let dir = tempfile::tempdir().unwrap();
    let limits = json!({"labels": {"max_label_names_per_series": 2}, "series": {"max_global_series_per_user": 1},
        "rate": {"ingestion_rate": 1, "ingestion_burst_size": 2}});
    let tenants = ["labels", "series", "rate"];
    let jobs = tenants.map(|name| json!({"job_name": name, "tenant": name, "every_node": true, "static_configs": [{"targets": ["${AT}"]}]}));
    let file = json!({"global": {"scrape_interval": "1s"}, "scrape_configs": jobs, "overrides": limits});
    let node = start(dir.path(), &file.to_string()).await;
    for tenant in tenants {
        for attempt in 0.. {
            let up = node.data_as(Some(tenant), "query", &[("query", "up{node='n1'} == 1")]).await;
            let request = node.client.get(format!("{}/api/v1/targets", node.url)).header("X-Scope-OrgID", tenant);
            let targets = request.send().await.unwrap().text().await.unwrap();
            if up["result"][0].is_object() && targets.contains(&format!("job {tenant}: a limit refuses")) {
                break;
            }
            assert!(attempt < 600, "{up} {targets}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    node.stop().await;
}
