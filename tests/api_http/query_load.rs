//! Tenants and their users share a node, and each is charged for its queries.

use std::time::Duration;

use reqwest::RequestBuilder;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::alerts::column;
use super::requests::series;
use super::{Reply, TestNode, now_ms};

const USER_HEADER: (&str, &str) = ("ui.user_header", "X-Grafana-User");

fn query_as(node: &TestNode, tenant: &str, user: &str, query: &str) -> RequestBuilder {
    let request = node.client.post(format!("{}/api/v1/query", node.url)).form(&[("query", query)]);
    request.header("X-Scope-OrgID", tenant).header(USER_HEADER.1, user)
}

async fn status(request: RequestBuilder) -> u16 {
    Reply::of(request.send().await.unwrap()).await.status
}

async fn write_series(node: &TestNode, tenant: &str, count: usize) {
    let one = |n: usize| series(&[("__name__", "m"), ("n", &n.to_string())], &[(now_ms() - 1000, 1.0)]);
    assert_eq!(node.write_as(tenant, (0..count).map(one).collect()).await.status, 204);
}

/// The value of `metrolith_tenant_NAME_total` for a tenant.
async fn counter(node: &TestNode, name: &str, tenant: &str) -> Option<f64> {
    let prefix = format!("metrolith_tenant_{name}_total{{tenant=\"{tenant}\"}} ");
    node.get("/metrics").await.body.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_query_is_answered_while_a_dashboard_fills_all_slots() {
    let dir = tempfile::tempdir().unwrap();
    let settings = [USER_HEADER, ("query.max_concurrency", "2"), ("query.timeout", "1h")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    // This query runs for hours.
    let panel = "max_over_time(quantile_over_time(0.5, vector(time())[6d:1s])[6d:1s])";
    let mut flood = JoinSet::new();
    for _ in 0..3 {
        flood
            .spawn(status(query_as(&node, "a", "", panel).header("X-Dashboard-Uid", "slow").header("X-Panel-Id", "7")));
    }
    let running = async || node.data_as(Some("a"), "status/active_queries", &[]).await;
    while running().await.as_array().unwrap().len() < 3 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(status(query_as(&node, "b", "", "1")).await, 200, "another tenant");
    assert_eq!(status(query_as(&node, "a", "bob", "1")).await, 200, "another user");
    assert_eq!(status(query_as(&node, "a", "", "1").header("X-Dashboard-Uid", "quick")).await, 200);
    let own = query_as(&node, "a", "", "1").header("X-Dashboard-Uid", "slow").query(&[("timeout", "50ms")]);
    assert_eq!(status(own).await, 503, "the dashboard itself waits for a slot");
    let running = running().await;
    assert_eq!(
        [column(&running, "/dashboard"), column(&running, "/panel")],
        [json!(["slow", "slow", "slow"]), json!(["7", "7", "7"])]
    );
    flood.shutdown().await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_and_the_list_say_who_has_caused_the_load() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &[USER_HEADER, ("tenant_federation.enabled", "true")], &[]).await;
    write_series(&node, "a", 3).await;
    let from_panel = |request: RequestBuilder| {
        request.header("X-Dashboard-Uid", "k8s").header("X-Dashboard-Title", "%C3%9Cbersicht").header("X-Panel-Id", "7")
    };
    for request in [
        from_panel(query_as(&node, "a", "ada", "m")),
        from_panel(query_as(&node, "a", "ada", "m")),
        query_as(&node, "a", "bob", "m"),
        query_as(&node, "invented", "eve", "m"),
    ] {
        assert_eq!(status(request).await, 200);
    }
    assert_eq!(status(query_as(&node, "a", "bob", "m +")).await, 400);

    for (name, expected) in [("queries", 4.0), ("query_failures", 1.0), ("query_samples", 9.0)] {
        assert_eq!(counter(&node, name, "a").await, Some(expected), "{name}");
    }
    assert!(counter(&node, "query_cpu_seconds", "a").await > Some(0.0));
    assert_eq!(counter(&node, "queries", "invented").await, None);
    assert_eq!(counter(&node, "queries", "__other").await, Some(1.0));

    let row = node.data_as(Some("a"), "status/top_queries", &[]).await["queries"][0].take();
    let describe = |runs: &Value| json!(["caller", "dashboard", "panel", "count"].map(|name| &runs[name])).to_string();
    let mut callers = Vec::from_iter(row["callers"].as_array().unwrap().iter().map(describe));
    callers.sort();
    assert_eq!(callers, [r#"["ada","Übersicht (k8s)","7",2]"#, r#"["bob",null,null,1]"#]);
    assert_eq!(describe(&row), r#"["bob",null,null,3]"#);
    let cpu = |runs: &Value| runs["cpuSeconds"].as_f64().unwrap();
    assert!(cpu(&row) > cpu(&row["callers"][0]) && cpu(&row["callers"][0]) >= cpu(&row["callers"][1]), "{row}");

    for tenants in ["~a", "a|invented"] {
        assert_eq!(status(query_as(&node, tenants, "bob", "m")).await, 200);
    }
    assert_eq!(counter(&node, "queries", "a").await, Some(6.0), "only one of these tenants has data");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compiling_a_pattern_is_charged_on_every_route() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    for (route, name) in [
        ("api/v1/query", "query"),
        ("api/v1/query_exemplars", "query"),
        ("api/v1/series", "match[]"),
        ("api/v1/labels", "match[]"),
        ("api/v1/label/n/values", "match[]"),
        ("api/v1/search/label_names", "match[]"),
        ("api/v1/cardinality/label_names", "selector"),
        ("federate", "match[]"),
    ] {
        let tenant = route.replace('/', "-");
        write_series(&node, &tenant, 1).await;
        // The pattern is invalid, so no job runs after it.
        let request = node.client.get(format!("{}/{route}", node.url)).query(&[(name, r#"m{n=~"("}"#)]);
        assert_eq!(status(request.header("X-Scope-OrgID", &tenant)).await, 400, "{route}");
        assert!(counter(&node, "query_cpu_seconds", &tenant).await > Some(0.0), "{route}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_answer_is_charged_to_its_tenant_in_every_encoding() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    write_series(&node, "a", 1).await;
    let url = format!("{}/api/v1/query", node.url);
    let client = reqwest::Client::builder().no_proxy().no_gzip().no_zstd().build().unwrap();
    let query = [("query", "vector(time())[2d:1s]"), ("stats", "storage")];
    for encoding in ["identity", "gzip", "zstd"] {
        let before = counter(&node, "query_cpu_seconds", "a").await.unwrap_or(0.0);
        let request = client.get(&url).query(&query).header("X-Scope-OrgID", "a");
        let sent = request.header("Accept-Encoding", encoding).send().await.unwrap().bytes().await.unwrap();
        let answer: Value = match encoding {
            "gzip" => serde_json::from_reader(std::io::BufReader::new(flate2::read::GzDecoder::new(&*sent))),
            "zstd" => serde_json::from_slice(&zstd::decode_all(&*sent).unwrap()),
            _ => serde_json::from_slice(&sent),
        }
        .unwrap();
        assert_eq!(answer["data"]["result"][0]["values"].as_array().unwrap().len(), 2 * 86_400, "{encoding}");
        let evaluation = answer["data"]["stats"]["storage"]["cpuTime"].as_f64().unwrap();
        let charged = counter(&node, "query_cpu_seconds", "a").await.unwrap() - before;
        assert!(charged > evaluation + 1e-6, "{encoding}: {charged} s, of which {evaluation} s are the evaluation");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_usage_report_charges_the_queries_of_all_nodes_across_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let [node, querier] = TestNode::with_querier(dir.path(), &[], "").await;
    write_series(&node, "a", 3).await;
    write_series(&node, "b", 1).await;
    node.flush().await;
    for (asked, tenant) in [(&node, "a"), (&querier, "a"), (&querier, "a"), (&node, "b")] {
        assert_eq!(status(query_as(asked, tenant, "", "m")).await, 200);
    }
    assert!(counter(&querier, "query_fetched_bytes", "a").await > Some(0.0));
    querier.stop().await;
    node.stop().await;

    let node = TestNode::start(dir.path()).await;
    let usage = node.data_of("admin/usage", &[("tenant", "a"), ("tenant", "b"), ("sort", "query_cpu")]).await;
    let row = |tenant: &str| usage["rows"].as_array().unwrap().iter().find(|row| row["name"] == tenant).unwrap();
    let figures = |row: &Value| json!([row["samples"], row["queries"], row["querySamples"]]);
    assert_eq!(
        [row("a"), row("b"), &usage["sum"]].map(figures),
        [json!([3, 3, 9]), json!([1, 1, 1]), json!([4, 4, 10])]
    );
    assert!(row("a")["queryCpuSeconds"].as_f64() > Some(0.0) && row("a")["queryBucketBytes"].as_u64() > Some(0));
    let own = node.data_as(Some("b"), "status/usage", &[]).await;
    assert_eq!((column(&own["rows"], "/name"), &own["sum"]["querySamples"]), (json!(["b"]), &json!(1)));
    assert_eq!(node.data_as(Some("b"), "status/usage", &[("by", "metric")]).await["sum"].get("queries"), None);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_usage_report_fails_rather_than_leave_out_the_tenants_of_a_dead_node() {
    let dir = tempfile::tempdir().unwrap();
    let [node, querier] = TestNode::with_querier(dir.path(), &[], "").await;
    write_series(&node, "a", 1).await;
    let names = column(&querier.data_of("admin/usage", &[]).await["rows"], "/name");
    assert!(names.as_array().unwrap().contains(&json!("a")), "{names}");
    node.stop().await;
    let reply = querier.api_get("admin/usage", &[]).await;
    assert!(reply.status == 503 && reply.body.contains("cannot list all tenants"), "{reply:?}");
    querier.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_list_of_queries_begins_when_its_nodes_did() {
    let dir = tempfile::tempdir().unwrap();
    let began = now_ms() as f64 / 1000.0;
    let [node, querier] = TestNode::with_querier(dir.path(), &[], "").await;
    let list = node.data_of("status/top_queries", &[("since", "24h"), ("all_nodes", "true")]).await;
    let [start, all_nodes_since] = ["start", "allNodesSince"].map(|name| list[name].as_f64().unwrap());
    assert!(began <= start && start < all_nodes_since, "{list}");
    assert_eq!(list["complete"], false, "the second node may have had queries before it started");
    assert_eq!(node.data_of("status/top_queries", &[("since", "24h")]).await["complete"], true);
    querier.stop().await;
    node.stop().await;
}
