//! What rules take into account besides their query: limits, earlier alerts, and the lag of senders.

use std::time::Duration;

use serde_json::{Value, json};

use super::alerts::column;
use super::requests::series;
use super::{TestNode, now_ms};

/// Sets the first group and returns its rules after their first evaluation.
async fn evaluated(node: &TestNode, fields: &str) -> Value {
    node.set_rule_group("anonymous", &format!("{{name: g, interval: 1s, {fields}}}")).await;
    for _ in 0..2400 {
        let rules = node.data_of("rules", &[]).await["groups"][0]["rules"].clone();
        if rules.as_array().is_some_and(|rules| rules.iter().all(|rule| rule["health"] != "unknown")) {
            return rules;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("the rules are not evaluated");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rule_with_too_many_results_fails() {
    let (dir, limit) = (tempfile::tempdir().unwrap(), "limits.ruler_max_rule_evaluation_results");
    let node = TestNode::start_with(dir.path(), &[(limit, "1")], &[]).await;
    let up = ["a", "b"].map(|host| series(&[("__name__", "up"), ("host", host)], &[(now_ms() - 5000, 1.0)]));
    assert_eq!(node.write(up.into()).await.status, 204);
    let rules =
        evaluated(&node, "rules: [{record: all, expr: up}, {alert: All, expr: up}, {record: one, expr: sum(up)}]")
            .await;
    assert_eq!(column(&rules, "/health"), json!(["err", "err", "ok"]));
    assert!(rules[0]["lastError"].as_str().unwrap().contains(limit), "{rules}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alerts_keep_the_age_that_they_had_in_another_system() {
    let dir = tempfile::tempdir().unwrap();
    let (node, seen_at) = (TestNode::start(dir.path()).await, now_ms() - 1_200_000);
    let (active, ended) = ((seen_at, 1_600_000_000.0), (seen_at + 1, metrolith::model::stale_nan()));
    let earlier = |host: &str, samples: &[(i64, f64)]| {
        series(&[("__name__", "ALERTS_FOR_STATE"), ("alertname", "Down"), ("cluster", "eu"), ("host", host)], samples)
    };
    let mut all = vec![earlier("a", &[active]), earlier("b", &[active, ended])];
    all.extend(["a", "b", "c"].map(|host| series(&[("__name__", "up"), ("host", host)], &[(now_ms() - 5000, 0.0)])));
    assert_eq!(node.write(all).await.status, 204);
    let rules = evaluated(&node, "rules: [{alert: Down, expr: up == 0, for: 1h}]").await;
    assert_eq!(column(&rules[0]["alerts"], "/state"), json!(["firing", "pending", "pending"]));
    assert!(rules[0]["alerts"][0]["activeAt"].as_str().unwrap().starts_with("2020-09-13T12:26:40"), "{rules}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_groups_without_an_offset_wait_for_a_sender_whatever_its_name() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let sent_at = now_ms();
    // A first burst of requests does not show a sender's lag.
    for pause_ms in [2100, 0] {
        assert_eq!(node.write(vec![series(&[("__name__", "up")], &[(now_ms() - 30_000, 1.0)])]).await.status, 204);
        tokio::time::sleep(std::time::Duration::from_millis(pause_ms)).await;
    }
    node.set_rule_group("anonymous", "{name: waits, interval: 1s, rules: [{record: a, expr: up}]}").await;
    evaluated(&node, "query_offset: 0s, rules: [{record: b, expr: up}]").await;
    let groups = node.data_of("alerting/groups", &[]).await["groups"].take();
    assert_eq!(groups[0]["wait"], 0.0);
    let is_waiting = groups[1]["wait"].as_f64() >= Some(15.0) && groups[1]["lastEvaluation"].is_null();
    assert!(is_waiting || now_ms() - sent_at >= 30_000, "{groups}");
    node.stop().await;
}
