//! Changes of rule groups and limits that name a version: repeated ones, and those that meet a colleague's.

use futures::future::join_all;
use serde_json::{Value, json};

use crate::{Reply, TestNode};

const NAMESPACE: &str = "/prometheus/config/v1/rules/n";
const GROUP: &str = "/prometheus/config/v1/rules/n/g";
const LIMITS: &str = "/api/v1/admin/tenants/a/limits";

async fn send(node: &TestNode, (method, path): (&str, &str), version: &str, body: &Value) -> u16 {
    let request = node.client.request(method.parse().unwrap(), format!("{}{path}?if_version={version}", node.url));
    Reply::of(request.body(body.to_string()).send().await.unwrap()).await.status
}

/// Takes a subject through its life. `read` returns its number and version, and `body` makes it from a number.
async fn check_subject(
    node: &TestNode,
    (set, delete): ((&str, &str), (&str, &str)),
    body: fn(u64) -> Value,
    read: impl AsyncFn() -> (Value, String),
    accepted: u16,
) {
    for _ in ["first", "repeated"] {
        assert_eq!(send(node, set, "0", &body(1)).await, accepted);
    }
    assert_eq!(send(node, set, "0", &body(2)).await, 409);
    let (stored, first) = read().await;
    assert_eq!(stored, "1");

    let statuses = join_all((10..18).map(async |number| send(node, set, &first, &body(number)).await)).await;
    let winners = Vec::from_iter((10..).zip(&statuses).filter(|(_, status)| **status != 409));
    let (stored, second) = read().await;
    assert_eq!(Vec::from_iter(winners.iter().map(|(number, _)| json!(number.to_string()))), [stored], "{statuses:?}");

    assert_eq!(send(node, delete, &first, &Value::Null).await, 409);
    assert_eq!(send(node, delete, "", &Value::Null).await, 400);
    assert_eq!(read().await.1, second);
    for _ in ["first", "repeated"] {
        assert_eq!(send(node, delete, &second, &Value::Null).await, accepted);
    }
    assert_eq!(send(node, set, &second, &body(3)).await, 409, "a removed subject does not return");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_changes_to_one_version_one_wins_and_a_repeated_one_succeeds() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    node.set_rule_group("other", "{name: g, rules: [{alert: A, expr: none}]}").await;
    let group = |number: u64| json!({"name": "g", "rules": [{"record": "r", "expr": number.to_string()}]});
    let read = async || {
        let mut reply = node.get(&format!("{GROUP}?format=json")).await.json();
        (reply["data"]["rules"][0]["expr"].take(), reply["version"].as_str().unwrap().to_owned())
    };
    check_subject(&node, (("POST", NAMESPACE), ("DELETE", GROUP)), group, read, 202).await;
    assert_eq!(send(&node, ("DELETE", NAMESPACE), "0", &Value::Null).await, 400);
    assert_eq!(send(&node, ("POST", NAMESPACE), "0&replaces=g&replaces_namespace=other", &group(1)).await, 400);

    let limits = |number: u64| json!({"max_global_series_per_user": number});
    let read = async || {
        let mut data = node.get(LIMITS).await.json()["data"].take();
        (data["apiLimits"]["max_global_series_per_user"].take(), data["version"].as_str().unwrap().to_owned())
    };
    check_subject(&node, (("PUT", LIMITS), ("DELETE", LIMITS)), limits, read, 200).await;
    node.stop().await;
}
