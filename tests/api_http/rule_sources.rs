//! Where rule groups come from: files, the configuration API, and the defaults of both.

use std::time::Duration;

use serde_json::{Value, json};

use crate::{Reply, TestNode};

const RULES: &str = "rules: [{alert: A, expr: none}]";

/// Waits until the groups in force have these names and intervals.
async fn expect_groups(node: &TestNode, expected: Value) {
    let mut found = Value::Null;
    for _ in 0..600 {
        let reply = node.api_get("rules", &[]).await.json();
        let groups = reply["data"]["groups"].as_array().into_iter().flatten();
        found = groups.map(|group| json!([group["name"], group["interval"].as_f64().unwrap() as u64])).collect();
        if found == expected {
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("expected {expected}, found {found}");
}

async fn post(node: &TestNode, path: &str, body: String) -> Reply {
    Reply::of(node.client.post(format!("{}{path}", node.url)).body(body).send().await.unwrap()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_follow_the_files_and_the_settings() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("a.yml"), format!("groups: [{{name: file, {RULES}}}]")).unwrap();
    std::fs::write(dir.path().join("b.yml"), "groups: [").unwrap();
    let pattern = dir.path().join("*.yml").display().to_string();
    let node = TestNode::start_with(dir.path(), &[("rule_files", pattern.as_str())], &[]).await;
    node.set_rule_group("anonymous", &format!("{{name: api, {RULES}}}")).await;
    expect_groups(&node, json!([["file", 60], ["api", 60]])).await;
    assert_eq!(post(&node, "/-/reload", String::new()).await.status, 500);
    node.stop().await;

    let node = TestNode::start_with(dir.path(), &[("evaluation_interval", "30s")], &[]).await;
    expect_groups(&node, json!([["api", 30]])).await;
    let put = node.client.put(format!("{}/api/v1/admin/tenants/anonymous/limits", node.url));
    let reply = Reply::of(put.body(r#"{"ruler_evaluation_interval": "20s"}"#).send().await.unwrap()).await;
    assert_eq!(reply.status, 200, "{}", reply.body);
    expect_groups(&node, json!([["api", 20]])).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_api_takes_the_rules_of_other_systems() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &[("limits.ruler_max_rule_groups_per_tenant", "3")], &[]).await;
    let group = json!({"name": "g", "evaluation_delay": "1m", "rules": [{"alert": "\u{85} \u{7f}", "expr": "\tup\n"}]});
    node.set_rule_group("anonymous", &group.to_string()).await;
    assert_eq!(node.get("/config/v1/rules/tests/g?format=json").await.json()["data"], group);

    let object = |names: &[&str], field: &str| {
        let groups: Vec<String> =
            names.iter().map(|name| format!("{{name: {name}, {field}: warn, {RULES}}}")).collect();
        format!("kind: PrometheusRule\nmetadata: {{name: o}}\nspec: {{groups: [{}]}}", groups.join(", "))
    };
    for (body, status, text) in [
        (object(&["x", "y", "z"], "partial_response_strategy"), 400, "limit: 3 actual: 4"),
        (object(&["x"], "intervall"), 400, "field intervall not found"),
        (object(&["h", "i"], "partial_response_strategy"), 202, "partial_response_strategy has no effect"),
    ] {
        let reply = post(&node, "/config/v1/rules/tests", body).await;
        assert!(reply.status == status && reply.body.contains(text), "{reply:?}");
    }
    expect_groups(&node, json!([["g", 60], ["h", 60], ["i", 60]])).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_directory_is_valid_but_removes_no_rules() {
    let dir = tempfile::tempdir().unwrap();
    let (pattern, file) = (dir.path().join("*.yml").display().to_string(), dir.path().join("a.yml"));
    let node = TestNode::start_with(dir.path(), &[("rule_files", pattern.as_str())], &[]).await;
    // This waits for the alerting group.
    node.set_rule_group("anonymous", &format!("{{name: api, {RULES}}}")).await;
    assert_eq!(post(&node, "/-/reload", String::new()).await.status, 200);
    std::fs::write(&file, format!("groups: [{{name: file, {RULES}}}]")).unwrap();
    assert_eq!(post(&node, "/-/reload", String::new()).await.status, 200);
    std::fs::remove_file(&file).unwrap();
    let reply = post(&node, "/-/reload", String::new()).await;
    assert!(reply.status == 500 && reply.body.contains("no file matches"), "{reply:?}");
    expect_groups(&node, json!([["file", 60], ["api", 60]])).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_absent_file_fails_a_reload_only_if_its_rules_are_in_force() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b] = ["a.yml", "b.yml"].map(|name| dir.path().join(name).display().to_string());
    let node = TestNode::start_with(dir.path(), &[("rule_files", &format!("{a},{b}"))], &[]).await;
    node.set_rule_group("anonymous", &format!("{{name: api, {RULES}}}")).await;
    for file in [&a, &b] {
        std::fs::write(file, format!("groups: [{{name: file, {RULES}}}]")).unwrap();
        assert_eq!(post(&node, "/-/reload", String::new()).await.status, 200);
    }
    std::fs::remove_file(&b).unwrap();
    assert_eq!(post(&node, "/-/reload", String::new()).await.status, 500);
    expect_groups(&node, json!([["file", 60], ["file", 60], ["api", 60]])).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rule_whose_range_a_limit_shortens_says_so_and_still_fires() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &[("limits.max_query_lookback", "1h")], &[]).await;
    node.set_rule_group(
        "anonymous",
        "{name: g, interval: 1s, rules: [{alert: A, expr: 'absent_over_time(a[1h] offset 1h)'}]}",
    )
    .await;
    let mut rule = Value::Null;
    for _ in 0..600 {
        rule = node.api_get("rules", &[]).await.json()["data"]["groups"][0]["rules"][0].take();
        if rule["state"] == "firing" {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let error = "the rule reads 2h, but sees only 1h: raise limits.max_query_lookback";
    assert_eq!(json!([rule["state"], rule["lastError"]]), json!(["firing", error]));
    node.stop().await;
}

/// Waits until the rules of a tenant have these values of a field.
async fn expect_rules(node: &TestNode, tenant: &str, field: &str, expected: Value) {
    let mut found = Value::Null;
    for _ in 0..600 {
        let request = node.client.get(format!("{}/api/v1/rules", node.url)).header("X-Scope-OrgID", tenant);
        let reply = Reply::of(request.send().await.unwrap()).await.json();
        let groups = reply["data"]["groups"].as_array().into_iter().flatten();
        found = groups.flat_map(|group| group["rules"].as_array().unwrap()).map(|rule| rule[field].clone()).collect();
        if found == expected {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("expected {expected}, found {found}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rules_are_unhealthy_until_one_of_their_tenants_has_had_a_sample() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("a.yml");
    let rules = "[{alert: A, expr: none}, {alert: Gone, expr: absent(none)}, {alert: Watchdog, expr: vector(1)}]";
    std::fs::write(&file, format!("groups: [{{name: g, interval: 1s, source_tenants: [a, b], rules: {rules}}}]"))
        .unwrap();
    let node = TestNode::start_with(dir.path(), &[("rule_files", file.to_str().unwrap())], &[]).await;
    expect_rules(&node, "anonymous", "health", json!(["err", "err", "ok"])).await;
    expect_rules(&node, "anonymous", "state", json!(["inactive", "firing", "firing"])).await;
    let import = node.client.post(format!("{}/api/v1/import/prometheus", node.url)).header("X-Scope-OrgID", "b");
    assert!(import.body("other 1\n").send().await.unwrap().status().is_success());
    expect_rules(&node, "anonymous", "health", json!(["ok", "ok", "ok"])).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_files_follow_scrape_tenant_but_leave_anonymous_only_when_told() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("a.yml");
    std::fs::write(&file, format!("groups: [{{name: g, {RULES}}}]")).unwrap();
    for (scrape_tenant, rule_files_tenant, status, expected) in [
        ("a", "", 200, "a"),
        ("b", "", 200, "b"),
        ("b", "anonymous", 200, "anonymous"),
        // As after an upgrade from 0.3.0.
        ("b", "", 500, "anonymous"),
        ("b", "b", 200, "b"),
    ] {
        let settings = [
            ("rule_files", file.to_str().unwrap()),
            ("scrape_tenant", scrape_tenant),
            ("rule_files_tenant", rule_files_tenant),
        ];
        let node = TestNode::start_with(dir.path(), &settings, &[]).await;
        expect_rules(&node, expected, "name", json!(["A"])).await;
        let reply = post(&node, "/-/reload", String::new()).await;
        assert!(reply.status == status && reply.body.contains("set rule_files_tenant") == (status == 500), "{reply:?}");
        expect_rules(&node, expected, "name", json!(["A"])).await;
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_in_force_outlast_a_start_with_a_file_that_is_now_refused() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("a.yml");
    for (field, status) in [("limit: 0", 200), ("params: {extra_label: [env=prod]}", 500)] {
        std::fs::write(&file, format!("groups: [{{name: g, {field}, {RULES}}}]")).unwrap();
        let node = TestNode::start_with(dir.path(), &[("rule_files", file.to_str().unwrap())], &[]).await;
        expect_groups(&node, json!([["g", 60]])).await;
        let reply = post(&node, "/-/reload", String::new()).await;
        assert!(reply.status == status && reply.body.contains("field params") == (status == 500), "{reply:?}");
        expect_groups(&node, json!([["g", 60]])).await;
        node.stop().await;
    }
}
