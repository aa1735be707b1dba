//! The state and the counts with which a backfill of recording rules ends.

use std::time::Duration;

use serde_json::Value;

use super::requests::{metric, series};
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

/// Runs the command line, and returns what it has printed on both outputs.
async fn run(node: &TestNode, words: &str) -> String {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_metrolith"));
    let output = command.args(words.split(' ')).args(["--url", &node.url]).output().await.unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success(), "{words}: {text}");
    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_replaces_wrong_results_only_if_asked_and_that_can_be_undone() {
    // The results are in the heads, in the table, and behind the newest of a series that takes no older one.
    for (age, window) in [(20, "4h"), (3000, "1y"), (20, "0s")] {
        let dir = tempfile::tempdir().unwrap();
        let node = TestNode::start_with(dir.path(), &[("limits.out_of_order_time_window", window)], &[]).await;
        let end = now_ms() - age * MINUTE;
        let samples = Vec::from_iter((0..20).rev().map(|n| (end - n * MINUTE, 1.0)));
        let site = |name| series(&[("__name__", "load"), ("site", name)], &samples);
        let foreign = series(&[("__name__", "total"), ("from", "elsewhere")], &samples);
        assert_eq!(
            node.write_as("anonymous", vec![site("east"), foreign, metric("now", &[(end, 1.0)])]).await.status,
            204
        );
        // The reader's group comes first by its name.
        let rules = "{record: total, expr: 'sum(load)'}, {record: missing, expr: 'absent(load{site=\"west\"})'}";
        backfill(&node, ("writer", rules), 10, end).await;
        backfill(&node, ("reader", "{record: double, expr: '2 * total{from=\"\"}'}"), 10, end).await;
        assert_eq!(node.write_as("anonymous", vec![site("west")]).await.status, 204);
        let sums = async || {
            let mut sums = Vec::new();
            for range in ["total{from=''}[30m]", "double[5m]", "total{from='elsewhere'}[30m]", "missing[30m]"] {
                let found = node.instant(&format!("sum(sum_over_time({range})) or vector(0)"), end).await;
                sums.push(serde_json::from_str::<Value>(&found).unwrap()[0]["value"][1].as_str().unwrap().to_owned());
            }
            sums
        };
        let command = format!("rules backfill --start {} --end {}", seconds(end - 10 * MINUTE + 1), seconds(end));
        run(&node, &command).await;
        assert_eq!(sums().await, ["10", "10", "20", "10"]);

        let printed = run(&node, &format!("{command} --replace")).await;
        assert_eq!(sums().await, ["20", "20", "20", "0"], "{age} {window}: {printed}");
        assert!(!run(&node, &format!("{command} --replace")).await.contains("To undo"), "nothing differs any more");

        let versions = printed.split_once("for v in ").unwrap().1.split_once(';').unwrap().0;
        for version in versions.split(' ') {
            // Forgetting the flag at first must not use up the undo.
            for flags in ["--yes", "--overwrite --yes"].into_iter().skip(usize::from(window == "0s")) {
                run(&node, &format!("table restore --tenant anonymous --delete {version} {flags}")).await;
            }
        }
        assert_eq!(sums().await, ["10", "10", "20", "10"], "{age} {window}");
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_replaces_nothing_whose_input_may_have_expired() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &[("limits.retention", "2d")], &[]).await;
    node.set_rule_group("anonymous", "{name: g, rules: [{record: r, expr: 'rate(x[1d])'}]}").await;
    for (hours, status) in [(25, 400), (23, 200)] {
        let reply = node.post_form("admin/backfills", &[("start", &seconds(now_ms() - hours * 60 * MINUTE))]).await;
        assert_eq!(reply.status, status, "{}", reply.body);
    }
    node.stop().await;
}
