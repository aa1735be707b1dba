//! The list of the most expensive finished queries.

use serde_json::{Value, json};

use crate::requests::series;
use crate::{TestNode, now_ms, seconds};

async fn run(node: &TestNode, tenant: &str, query: &str) -> u16 {
    node.api_get_as(Some(tenant), "query", &[("query", query)]).await.status
}

async fn top(node: &TestNode, tenant: &str, sort: &str) -> Value {
    node.data_as(Some(tenant), "status/top_queries", &[("sort", sort), ("limit", "1")]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finished_queries_are_summed_by_tenant_and_text() {
    let dir = tempfile::tempdir().unwrap();
    let (node, t) = (TestNode::start(dir.path()).await, now_ms() / 1000 * 1000 - 1000);
    let written = ["1", "2"].map(|n| series(&[("__name__", "m"), ("n", n)], &[(t, 1.0)]));
    assert_eq!(node.write_as("a", written.into()).await.status, 204);
    for _ in 0..3 {
        assert_eq!(run(&node, "a", "1").await, 200);
    }
    assert_eq!(run(&node, "a", "m + on() m").await, 422);
    assert_eq!(run(&node, "b", "1").await, 200);
    let range = [("query", "m or m or m"), ("start", &seconds(t)), ("end", &seconds(t + 10_000)), ("step", "5")];
    node.data_as(Some("a"), "query_range", &range).await;

    let by_count = top(&node, "a", "count").await;
    assert_eq!((&by_count["total"], &by_count["complete"]), (&json!(3), &json!(true)));
    let [frequent] = &by_count["queries"].as_array().unwrap()[..] else { panic!("{by_count}") };
    let fields = ["tenant", "kind", "query", "count", "failures", "caller", "lastError"].map(|name| &frequent[name]);
    assert_eq!(json!(fields), json!(["a", "instant", "1", 3, 0, "127.0.0.1", null]));
    assert!(frequent["totalSeconds"].as_f64() > frequent["maxSeconds"].as_f64(), "{frequent}");
    let failed = &top(&node, "a", "failures").await["queries"][0];
    assert_eq!((&failed["query"], &failed["failures"]), (&json!("m + on() m"), &json!(1)));
    assert!(failed["lastError"].as_str().unwrap().contains("duplicate series"), "{failed}");
    let widest = &top(&node, "a", "samples").await["queries"][0];
    assert_eq!((&widest["kind"], &widest["step"]), (&json!("range"), &json!(5.0)), "{widest}");

    assert_eq!(top(&node, "b", "count").await["total"], 1);
    assert_eq!(top(&node, "c", "count").await["queries"], json!([]));
    assert_eq!(node.data_as(None, "admin/top_queries", &[]).await["total"], 4);
    for (name, value) in [("sort", "size"), ("limit", "0"), ("since", "25h"), ("since", "-1"), ("since", "soon")] {
        let reply = node.api_get("status/top_queries", &[(name, value)]).await;
        assert!(reply.status == 400 && reply.body.contains(name), "{name}={value}: {reply:?}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_distinct_queries_displaces_neither_other_tenants_nor_frequent_queries() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    for (tenant, query) in [("quiet", "1"), ("noisy", "2"), ("noisy", "2")] {
        assert_eq!(run(&node, tenant, query).await, 200);
    }
    // The queries differ only after the part that is kept. They overflow a period even if the hour changes meanwhile.
    let padding = " ".repeat(5000);
    for n in 0..500 {
        assert_eq!(run(&node, "noisy", &format!("0 +{padding}{n}")).await, 200);
    }
    let noisy = node.data_as(Some("noisy"), "status/top_queries", &[("sort", "count")]).await;
    assert!(noisy["complete"] == false && noisy["total"].as_u64().unwrap() < 500, "{}", noisy["total"]);
    assert_eq!((&noisy["queries"][0]["query"], &noisy["queries"][0]["count"]), (&json!("2"), &json!(2)));
    let long = &noisy["queries"][1];
    assert_eq!((long["query"].as_str().unwrap().len(), &long["truncated"]), (4096, &json!(true)));
    let quiet = top(&node, "quiet", "count").await;
    assert_eq!((&quiet["queries"][0]["query"], &quiet["complete"]), (&json!("1"), &json!(true)));
    assert_eq!(top(&node, "unused", "count").await["complete"], true);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_rule_of_a_batch_is_listed_with_its_own_failures() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let written = ["1", "2"].map(|n| series(&[("__name__", "m"), ("n", n)], &[(now_ms(), 1.0)]));
    assert_eq!(node.write_as("a", written.into()).await.status, 204);
    let rules = "[{alert: A, expr: m > 3}, {alert: B, expr: m > 4}, {alert: C, expr: m + on() m}]";
    node.set_rule_group("a", &format!("{{name: g, interval: 1s, rules: {rules}}}")).await;
    let mut listed = Vec::new();
    for _ in 0..600 {
        let list = node.data_as(Some("a"), "status/top_queries", &[]).await;
        let describe = |entry: &Value| (entry["query"].as_str().unwrap().to_owned(), entry["failures"] != 0);
        listed = list["queries"].as_array().unwrap().iter().map(describe).collect();
        if listed.iter().any(|(_, has_failed)| *has_failed) && listed.len() >= 3 {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    listed.sort();
    assert_eq!(json!(listed), json!([["m + on() m", true], ["m > 3", false], ["m > 4", false]]));
    node.stop().await;
}
