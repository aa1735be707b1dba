//! What tools and proxies that were set up for Prometheus expect: its names of settings, and a path prefix.

use serde_json::json;

use super::*;

const CONFIG: &str = "
global: {scrape_interval: 20s, evaluation_interval: 30s, external_labels: {region: eu, replica: '01'}}
rule_files: [a-*.yml, b-*.yml]
overrides: {team: {retention: 30d, retention_1h: 400d}}
scrape_configs:
- job_name: probe
  basic_auth: {username: me, password: hidden}
  http_headers: {X-Key: {values: [hidden]}}
  params: {token: [hidden]}
  static_configs: [{targets: ['127.0.0.1:1', 'http://me:hidden@127.0.0.1:1'], labels: {__param_key: hidden, zone: a}}]
  relabel_configs: [{target_label: __param_code, replacement: hidden}, {action: drop}]
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_routes_have_the_names_of_prometheus_and_no_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("metrolith.yaml");
    std::fs::write(&file, CONFIG).unwrap();
    let config = Config::load(Some(&file), &|_| None, &TestNode::flags(dir.path(), &[])).unwrap().config;
    let node = TestNode::start_from(config).await.unwrap();
    let data = node.data_as(None, "status/config", &[]).await;
    let text = data["yaml"].as_str().unwrap();
    assert!(!text.contains("hidden"), "{text}");
    let shown: Value = serde_saphyr::from_str(text).unwrap();
    let global = json!({
        "scrape_interval": "20s", "scrape_timeout": "10s", "evaluation_interval": "30s",
        "external_labels": {"region": "eu", "replica": "01"},
    });
    assert_eq!((&shown["global"], &shown["shards"]), (&global, &json!(3)));
    assert_eq!(shown["rule_files"].as_array().unwrap().len(), 2);
    // The text that release 0.1 had in place of this list is still served.
    let files: Vec<&str> = shown["rule_files"].as_array().unwrap().iter().filter_map(Value::as_str).collect();
    let own: Value = serde_saphyr::from_str(&node.get("/config").await.body).unwrap();
    assert_eq!(own["rule_files"], files.join(","));
    let job = &shown["scrape_configs"][0];
    assert_eq!([&job["job_name"], &job["scrape_interval"]], ["probe", "20s"]);
    let group = json!({"targets": ["127.0.0.1:1", "<secret>"], "labels": {"__param_key": "<secret>", "zone": "a"}});
    assert_eq!(job["static_configs"], json!([group]));
    for (tenant, retention) in [(None, "100y"), (Some("team"), "400d")] {
        assert_eq!(node.data_as(tenant, "status/flags", &[]).await["storage.tsdb.retention.time"], retention);
        assert_eq!(node.data_as(tenant, "status/runtimeinfo", &[]).await["storageRetention"], retention);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_path_of_external_url_serves_the_routes_with_the_same_checks() {
    let dir = tempfile::tempdir().unwrap();
    let (file, hash) = (dir.path().join("web.yml"), bcrypt::hash("secret", 4).unwrap());
    let web =
        json!({"basic_auth_users": {"reader": hash}, "access": {"reader": {"roles": ["read"], "all_tenants": true}}});
    std::fs::write(&file, web.to_string()).unwrap();
    let settings = [("web_config_file", file.to_str().unwrap()), ("external_url", "https://m.example/ops/store/")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    for prefix in ["", "/ops/store"] {
        assert_eq!(node.get(&format!("{prefix}/-/ready")).await.status, 200);
        for (path, status, final_path) in [
            ("/api/v1/query?query=1", 200, "/api/v1/query"),
            ("/api/v1//labels", 200, "/api/v1/labels"),
            ("/api/v1/label/job/values", 200, "/api/v1/label/job/values"),
            ("/api/v1/admin/tenants", 403, "/api/v1/admin/tenants"),
            ("/graph?g0.expr=up", 200, "/ui/explore"),
            ("", 200, "/ui/"),
            ("/nothing", 404, "/nothing"),
        ] {
            assert_eq!(node.get(&format!("{prefix}{path}")).await.status, 401, "{prefix}{path}");
            let request = node.client.get(format!("{}{prefix}{path}", node.url)).header("Accept", "text/html");
            let response = request.basic_auth("reader", Some("secret")).send().await.unwrap();
            assert_eq!(
                (response.status().as_u16(), response.url().path()),
                (status, &*format!("{prefix}{final_path}"))
            );
        }
    }
    node.stop().await;
}
