//! Rules whose range begins where only rollups are left.

use std::time::Duration;

use serde_json::{Value, json};

use super::{DAY, HOUR, MINUTE, SETTINGS, TestNode, metric, node_after_expiry, now_ms, seconds};
use crate::backfills::backfill;

/// Waits for the second evaluation after `since_ms`, because the first runs in no batch.
async fn evaluated_rules(node: &TestNode, mut since_ms: i64) -> Value {
    let mut evaluations = 0;
    for _ in 0..2400 {
        let rules = node.data_as(None, "rules", &[]).await["groups"][0]["rules"].take();
        let at = rules[0]["lastEvaluation"].as_str().and_then(|at| at.parse::<jiff::Timestamp>().ok());
        if let Some(at_ms) = at.map(jiff::Timestamp::as_millisecond).filter(|at_ms| *at_ms > since_ms) {
            (since_ms, evaluations) = (at_ms, evaluations + 1);
        }
        if evaluations == 2 {
            return rules;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("the rules are not evaluated");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_budget_goes_on_after_its_start_has_expired_and_says_that_it_estimates() {
    let (dir, now) = (tempfile::tempdir().unwrap(), now_ms());
    // With samples at both ends of each hour, a range begins between two of the same hour at any time of day.
    let times =
        (now / HOUR - 12 * 24..=now / HOUR).flat_map(|hour| [1, HOUR / 3, HOUR / 2, HOUR - 1].map(|t| hour * HOUR + t));
    let samples = Vec::from_iter(times.filter(|t| *t < now).map(|t| (t, (t / 1000) as f64)));
    let batches = samples.chunks(4 * 96).map(|samples| vec![metric("errors", samples)]).collect();
    let mut node = node_after_expiry(dir.path(), &["anonymous"], batches, 4).await;
    let rules =
        ["10d", "2d"].map(|range| json!({"alert": range, "expr": format!("abs(rate(errors[{range}]) - 1) < 0.02")}));
    node.set_rule_group("anonymous", &json!({"name": "budget", "interval": "1100ms", "rules": rules}).to_string())
        .await;
    for retention in ["short", "raised again"] {
        let rules = evaluated_rules(&node, now_ms()).await;
        let shown = [0, 1].map(|rule| ["health", "state", "estimated"].map(|field| &rules[rule][field]));
        assert_eq!(json!(shown), json!([["ok", "firing", true], ["ok", "firing", null]]), "{retention}: {rules}");
        node.stop().await;
        node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    }
    let start = seconds(now - 5 * MINUTE);
    let trial = node.data_as(None, "alerting/try", &[("query", "rate(errors[10d]) > 0.98"), ("start", &start)]).await;
    assert!(trial["firings"] == 1 && trial["estimated"] == true, "{trial}");
    let job = backfill(&node, ("past", "{record: month, expr: 'rate(errors[10d]) > 0.98'}"), 5, now - DAY).await;
    assert!(job["samples"] == 5 && job["estimated"] == true, "{job}");
    node.stop().await;
}
