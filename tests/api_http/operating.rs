//! Status endpoints for operators and tools: active queries, series statistics and settings.

use super::requests::{metric, series};
use super::{Reply, TestNode, now_ms};

async fn get_data(node: &TestNode, path: &str) -> serde_json::Value {
    let reply = node.api_get(path, &[]).await;
    assert_eq!(reply.status, 200, "{path}: {}", reply.body);
    reply.json()["data"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_active_query_is_listed_for_its_tenant_and_cancelled_by_id() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    assert_eq!(get_data(&node, "status/active_queries").await, serde_json::json!([]));
    // This query runs for minutes and checks for cancellation after each term.
    let query = vec!["vector(time())"; 50_000].join(" + ");
    let form = [("query", query.as_str()), ("start", "0"), ("end", "10000"), ("step", "1")];
    let post = node.client.post(format!("{}/api/v1/query_range", node.url)).form(&form);
    let response = tokio::spawn(async move { Reply::of(post.send().await.unwrap()).await });
    let active = loop {
        let active = get_data(&node, "status/active_queries").await;
        if active[0].is_object() {
            break active[0].clone();
        }
    };
    assert_eq!((active["query"].as_str(), active["tenant"].as_str()), (Some(query.as_str()), Some("anonymous")));
    assert_eq!((&active["kind"], &active["end"], &active["step"]), (&"range".into(), &1e4.into(), &1.0.into()));
    assert!(active["age"].as_f64().unwrap() >= 0.0 && active["peakBytes"].is_u64(), "{active}");
    assert_eq!(active["caller"], "127.0.0.1");
    let id = active["id"].as_str().unwrap();

    let others = node.api_get_as(Some("other"), "status/active_queries", &[]).await.json();
    assert_eq!(others["data"], serde_json::json!([]));
    let path = format!("{}/api/v1/status/active_queries/{id}", node.url);
    let foreign_delete = node.client.delete(&path).header("X-Scope-OrgID", "other").send().await.unwrap();
    assert_eq!(foreign_delete.status(), 404);
    assert_eq!(get_data(&node, "admin/active_queries").await[0]["id"], active["id"]);
    assert_eq!(node.client.delete(&path).send().await.unwrap().status(), 204);
    let response = response.await.unwrap();
    let canceled = r#"{"status":"error","errorType":"canceled","error":"query was canceled in expression evaluation"}"#;
    assert_eq!((response.status, response.body.as_str()), (499, canceled));
    let unknown_id_url = format!("{}/api/v1/admin/active_queries/xyz", node.url);
    let reply = Reply::of(node.client.delete(unknown_id_url).send().await.unwrap()).await;
    assert_eq!((reply.status, reply.json()["error"].as_str()), (404, Some("no active query has the id \"xyz\"")));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_endpoints_are_served_only_when_enabled() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &[("enable_admin_api", "false")], &[]).await;
    let disabled_error =
        r#"{"status":"error","errorType":"unavailable","error":"admin APIs disabled (setting enable_admin_api)"}"#;
    for path in ["flush", "active_queries"] {
        let post = node.client.post(format!("{}/api/v1/admin/{path}", node.url)).send().await.unwrap();
        let reply = Reply::of(post).await;
        assert_eq!((reply.status, reply.body.as_str(), reply.header("retry-after")), (500, disabled_error, ""));
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_are_listed_with_their_defaults() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &[("query.timeout", "1m")], &[]).await;
    let settings = get_data(&node, "status/settings").await["settings"].take();
    let settings = settings.as_array().unwrap();
    let timeout = settings.iter().find(|setting| setting["key"] == "query.timeout").unwrap();
    assert_eq!((&timeout["value"], &timeout["default"]), (&"1m".into(), &"2m".into()));
    assert_eq!(timeout["help"], "Maximum duration of a query; a request may set a shorter timeout.");
    // The flags with a dot are second names, for tools that expect Prometheus.
    let flags = get_data(&node, "status/flags").await;
    assert_eq!(settings.len(), flags.as_object().unwrap().keys().filter(|name| !name.contains('.')).count());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn look_ups_respect_the_query_memory_limit() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &[("query.max_bytes", "1MiB")], &[]).await;
    let t = now_ms() - 60_000;
    let long = "x".repeat(500);
    let row = |i: u32| series(&[("__name__", "wide"), ("id", &format!("{long}{i}"))], &[(t, 1.0)]);
    let reply = node.write((0..4000).map(row).collect()).await;
    assert_eq!(reply.status, 204, "{}", reply.body);
    for (path, parameters) in [
        ("series", &[("match[]", "wide")][..]),
        ("series", &[("match[]", "wide"), ("limit", "3000")]),
        ("label/id/values", &[]),
        ("status/tsdb", &[]),
    ] {
        let reply = node.api_get(path, parameters).await;
        assert_eq!((reply.status, reply.json()["errorType"].as_str()), (422, Some("execution")), "{path}");
        assert!(reply.body.contains("query.max_bytes is 1048576"), "{}", reply.body);
    }
    // The failed look-ups have released their memory, and one with a limit holds only its answer.
    let first = node.api_get("series", &[("match[]", "wide"), ("limit", "1")]).await;
    assert_eq!(first.json()["data"], serde_json::json!([{"__name__": "wide", "id": format!("{long}0")}]));
    assert_eq!(get_data(&node, "labels").await, serde_json::json!(["__name__", "id"]));
    assert_eq!(node.api_get("series", &[("match[]", &format!("wide{{id=\"{long}7\"}}"))]).await.status, 200);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tsdb_status_lists_the_highest_cardinalities() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let empty = get_data(&node, "status/tsdb").await;
    assert_eq!(empty["headStats"]["minTime"], i64::MAX);
    assert_eq!(empty["seriesCountByMetricName"], serde_json::json!([]));
    let t = now_ms() / 10_000 * 10_000 - 60_000;
    let row = |i: u32| series(&[("__name__", "many"), ("pod", &format!("pod-{i}"))], &[(t, 1.0), (t + 1, 2.0)]);
    let rows = (0..12).map(row).chain([metric("few", &[(t + 5, 1.0)])]).collect();
    assert_eq!(node.write(rows).await.status, 204);
    let all = get_data(&node, "status/tsdb").await;
    assert_eq!(
        all["headStats"],
        serde_json::json!({"numSeries": 13, "numLabelPairs": 14, "chunkCount": 13, "minTime": t, "maxTime": t + 5})
    );
    assert_eq!(
        all["seriesCountByMetricName"],
        serde_json::json!([{"name": "many", "value": 12}, {"name": "few", "value": 1}])
    );
    assert_eq!(
        all["labelValueCountByLabelName"],
        serde_json::json!([{"name": "pod", "value": 12}, {"name": "__name__", "value": 2}])
    );
    // Value bytes: 10 * 5 + 2 * 6 for `pod`, 12 * 4 + 3 for `__name__`.
    assert_eq!(
        all["memoryInBytesByLabelName"],
        serde_json::json!([{"name": "pod", "value": 62}, {"name": "__name__", "value": 51}])
    );
    assert_eq!(all["seriesCountByLabelValuePair"].as_array().unwrap().len(), 10);
    assert_eq!(all["seriesCountByLabelValuePair"][0], serde_json::json!({"name": "__name__=many", "value": 12}));
    let first = node.api_get("status/tsdb", &[("limit", "1")]).await.json();
    assert_eq!(first["data"]["seriesCountByMetricName"].as_array().unwrap().len(), 1);
    for (limit, error) in [
        ("0", "limit must be a positive number"),
        ("x", "limit must be a positive number"),
        ("10001", "limit must not exceed 10000"),
    ] {
        let reply = node.api_get("status/tsdb", &[("limit", limit)]).await;
        assert_eq!((reply.status, reply.json()["error"].as_str()), (400, Some(error)));
    }
    assert_eq!(get_data(&node, "status/tsdb/blocks").await, serde_json::json!({"blocks": []}));
    node.flush().await;
    let blocks = get_data(&node, "status/tsdb/blocks").await["blocks"].clone();
    let sum =
        |name: &str| -> u64 { blocks.as_array().unwrap().iter().map(|b| b["stats"][name].as_u64().unwrap()).sum() };
    assert_eq!((sum("numSamples"), sum("numSeries")), (25, 13));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_endpoints_and_empty_stubs_respond() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    assert_eq!(get_data(&node, "status/flags").await["shards"], "3");
    let runtime = get_data(&node, "status/runtimeinfo").await;
    assert!(runtime["startTime"].as_str() <= runtime["serverTime"].as_str() && runtime["hostname"].is_string());
    assert_eq!(get_data(&node, "status/walreplay").await, serde_json::json!({"min": 0, "max": 0, "current": 0}));
    let features = get_data(&node, "features").await;
    assert_eq!(
        (&features["promql_functions"]["rate"], &features["promql_operators"]["@"]),
        (&true.into(), &true.into())
    );
    assert!(node.api_get("features", &[]).await.body.contains(r#""<=":true"#), "not escaped for HTML");
    for (path, data) in [
        ("rules", r#"{"groups":[]}"#),
        ("rules?type=alert", r#"{"groups":[]}"#),
        ("alerts", r#"{"alerts":[]}"#),
        ("alertmanagers", r#"{"activeAlertmanagers":[],"droppedAlertmanagers":[]}"#),
        ("targets?state=active", r#"{"activeTargets":[],"droppedTargets":[],"droppedTargetCounts":{}}"#),
        ("targets/metadata", "[]"),
        ("scrape_pools", r#"{"scrapePools":[]}"#),
        ("notifications", "[]"),
    ] {
        for prefix in ["/api/v1", "/prometheus/api/v1"] {
            let reply = node.get(&format!("{prefix}/{path}")).await;
            assert_eq!(reply.body, format!(r#"{{"status":"success","data":{data}}}"#), "{path}");
        }
    }
    let reply = node.api_get("rules", &[("type", "none")]).await;
    assert_eq!(reply.json()["error"], "invalid parameter \"type\": not supported value \"none\"");
    let options = node.client.request(reqwest::Method::OPTIONS, format!("{}/api/v1/query", node.url));
    let reply = Reply::of(options.header("Origin", "http://a.example").send().await.unwrap()).await;
    assert_eq!((reply.status, reply.header("access-control-allow-methods")), (204, ""));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_openapi_operation_returns_a_documented_status() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &[("alertmanager.enabled", "true")], &[]).await;
    let reply = node.get("/api/v1/openapi.yaml").await;
    assert_eq!((reply.status, reply.header("content-type")), (200, "application/yaml; charset=utf-8"));
    let document: serde_json::Value = serde_saphyr::from_str(&reply.body).unwrap();
    assert_eq!(document["openapi"], "3.1.0");
    let newer = node.get("/prometheus/api/v1/openapi.yaml?openapi_version=3.2").await;
    assert_eq!(newer.body, reply.body.replacen("3.1.0", "3.2.0", 1));
    assert_eq!(node.get("/api/v1/openapi.yaml?openapi_version=2").await.status, 400);

    let client = reqwest::Client::builder().no_proxy().redirect(reqwest::redirect::Policy::none()).build().unwrap();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let url = format!("{}{}", node.url, path.replace("{name}", "job").replace("{id}", "none"));
            let response = client.request(method.to_uppercase().parse().unwrap(), url).send().await.unwrap();
            if response.headers().get("content-type").is_some_and(|value| value == "text/event-stream") {
                // The body does not end.
                assert!(operation["responses"][response.status().as_str()]["content"]["text/event-stream"].is_object());
                continue;
            }
            let reply = Reply::of(response).await;
            assert!(reply.status != 405 && !reply.body.contains("page not found"), "{method} {path}: {reply:?}");
            let documented_response = &operation["responses"][reply.status.to_string()];
            let is_success = (200..300).contains(&reply.status);
            let is_documented =
                documented_response.is_object() || (!is_success && operation["responses"]["default"].is_object());
            assert!(is_documented, "{method} {path} returns {}, which is not documented", reply.status);
        }
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_reports_its_metrics_as_json() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let families = get_data(&node, "status/self_metrics").await;
    let families = families.as_array().unwrap();
    let page = node.get("/metrics").await.body;
    let names = page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let (mut on_page, mut in_json): (Vec<_>, Vec<_>) =
        (names.collect(), families.iter().map(|f| f["name"].as_str().unwrap()).collect());
    on_page.sort_unstable();
    in_json.sort_unstable();
    assert_eq!(in_json, on_page);
    assert!(families.iter().all(|f| f["metric"].is_array() && f["type"].as_str().is_some_and(|t| t != "SUMMARY")));
    let filtered = get_data(&node, "status/self_metrics?metric_name_pattern=process_(open|max)_fds").await;
    let filtered: Vec<_> = filtered.as_array().unwrap().iter().map(|f| (&f["name"], &f["type"])).collect();
    assert!(!filtered.is_empty() && filtered.iter().all(|(_, kind)| *kind == "GAUGE"), "{filtered:?}");
    assert!(
        filtered.len() < 3
            && get_data(&node, "status/self_metrics?metric_name_pattern=process").await == serde_json::json!([])
    );
    let invalid = node.get("/api/v1/status/self_metrics?metric_name_pattern=(").await;
    assert_eq!(invalid.status, 400);
    assert!(
        invalid.json()["error"].as_str().unwrap().starts_with("invalid parameter \"metric_name_pattern\": "),
        "{invalid:?}"
    );
    node.stop().await;
}
