//! Changes of a silence that are repeated, that meet a colleague's, or that make it an acknowledgement.

use super::*;

const NOBODY: &str = "{route: {receiver: a}, receivers: [{name: a}]}";

async fn post(node: &TestNode, query: &str, silence: &Value) -> Reply {
    send(node, "root", "POST", &format!("{SILENCES}?{query}"), silence).await
}

/// The silence that a successful post has saved.
async fn saved(node: &TestNode, query: &str, silence: &Value) -> Value {
    let reply = post(node, query, silence).await;
    assert_eq!(reply.status, 200, "{reply:?}");
    node.get(&path_of(&reply.json()["silenceID"])).await.json()
}

fn path_of(id: &Value) -> String {
    format!("/alertmanager/api/v2/silence/{}", id.as_str().unwrap())
}

fn with(silence: &Value, field: &str, value: impl Into<Value>) -> Value {
    let mut changed = silence.clone();
    changed[field] = value.into();
    changed
}

fn version_of(silence: &Value) -> String {
    format!("if_version={}", silence["updatedAt"].as_str().unwrap())
}

fn assert_conflict(reply: &Reply, reason: &str) {
    assert!(reply.status == 409 && reply.body.contains(reason), "{reply:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_is_safe_to_repeat_and_does_not_undo_another() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), NOBODY, &[]).await;
    let expire = async |seen: &Value| {
        send(&node, "root", "DELETE", &format!("{}?{}", path_of(&seen["id"]), version_of(seen)), &Value::Null).await
    };
    let new = silence("A");
    let first = saved(&node, "idempotency_key=one", &new).await;
    assert_eq!(saved(&node, "idempotency_key=one", &new).await, first);
    assert_conflict(&post(&node, "idempotency_key=one", &with(&new, "comment", "Other")).await, "earlier attempt");

    let longer = with(&first, "endsAt", time(now_ms() + 7_200_000));
    let second = saved(&node, &version_of(&first), &longer).await;
    assert_eq!(second["id"], first["id"]);
    assert_eq!(saved(&node, &version_of(&first), &longer).await, second);
    assert_conflict(&post(&node, &version_of(&first), &with(&first, "comment", "Late")).await, "was changed");
    assert_conflict(&expire(&first).await, "was changed");

    let query = format!("{}&idempotency_key=two", version_of(&second));
    let narrower = with(&second, "matchers", silence("B")["matchers"].take());
    let third = saved(&node, &query, &narrower).await;
    assert_eq!(saved(&node, &query, &narrower).await, third);
    assert_conflict(&post(&node, &version_of(&second), &second).await, "expired or replaced");
    assert_conflict(&expire(&second).await, "expired or replaced");

    assert_eq!(post(&node, "if_version=yesterday", &third).await.status, 400);
    assert_eq!(expire(&third).await.status, 200);
    let counts = &wait_for(&node, "silences", |_| true).await["counts"];
    assert_eq!(*counts, json!({"active": 0, "pending": 0, "expired": 2}));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silence_that_becomes_an_acknowledgement_covers_what_fires_at_that_time() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), NOBODY, &[]).await;
    let plain = saved(&node, "", &silence("A")).await;
    // An acknowledgement tolerates a second between its start and an alert.
    tokio::time::sleep(Duration::from_millis(1100)).await;
    assert_eq!(send(&node, "root", "POST", ALERTS, &json!([{"labels": {"alertname": "A"}}])).await.status, 200);
    let acknowledgement = saved(&node, "", &with(&plain, "annotations", json!({"until": "resolved"}))).await;
    assert_eq!(node.get(ALERTS).await.json()[0]["status"]["silencedBy"], json!([acknowledgement["id"]]));
    let edited = saved(&node, "", &with(&acknowledgement, "comment", "Disk ordered")).await;
    assert_eq!(edited["id"], acknowledgement["id"]);
    node.stop().await;
}
