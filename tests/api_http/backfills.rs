//! The state and the counts with which a backfill of recording rules ends.

use std::time::Duration;

use serde_json::Value;

use super::{TestNode, now_ms, seconds};

const MINUTE: i64 = 60_000;

/// Creates a group, backfills the `minutes` up to `end`, and returns the finished job.
pub(super) async fn backfill(node: &TestNode, (group, rules): (&str, &str), minutes: i64, end: i64) -> Value {
    node.set_rule_group("anonymous", &format!("{{name: {group}, interval: 1m, rules: [{rules}]}}")).await;
    let (start, end) = (seconds(end - minutes * MINUTE + 1), seconds(end));
    let reply = node.post_form("backfills", &[("group", group), ("start", &start), ("end", &end)]).await;
    assert_eq!(reply.status, 200, "{}", reply.body);
    for _ in 0..2400 {
        let job = node.data_as(None, "backfills", &[]).await.as_array_mut().unwrap().pop().unwrap();
        if job["state"] != "waiting" && job["state"] != "running" {
            return job;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("the job does not finish");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_abandons_a_rule_fails_after_the_other_rules() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let bad = r#"{record: bad, expr: 'vector(1) or label_replace(vector(2), "a", "b", "", "")', labels: {a: c}}"#;
    for (group, minutes) in [("long", 120), ("short", 5)] {
        let rules = format!("{bad}, {{record: {group}, expr: 'vector(1)'}}");
        let job = backfill(&node, (group, &rules), minutes, now_ms() - 3000 * MINUTE).await;
        assert!(job["state"] == "failed" && job["samples"] == minutes, "{job}");
        assert!(job["error"].as_str().unwrap().contains("rule \"bad\""), "{job}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_job_fills_only_the_intervals_without_a_sample() {
    let dir = tempfile::tempdir().unwrap();
    let (node, end) = (TestNode::start(dir.path()).await, now_ms() - 3000 * MINUTE);
    // The other group has other slots.
    for (group, minutes, new) in [("first", 10, 10), ("first", 30, 20), ("renamed", 20, 0)] {
        let job = backfill(&node, (group, "{record: r, expr: 'vector(1)', labels: {a: b}}"), minutes, end).await;
        assert!(job["state"] == "done" && job["samples"] == new, "{job}");
        assert_eq!(job["existing"].as_i64().unwrap_or(0), minutes - new);
    }
    assert!(node.instant("count_over_time(r[1h])", end).await.contains("\"30\""));
    node.stop().await;
}
