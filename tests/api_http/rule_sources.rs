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
