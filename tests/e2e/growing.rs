//! A cluster that grows from one node keeps its history apart from every data directory.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use crate::support::http::Api;
use crate::support::node::Setup;
use crate::support::writer::Ledger;
use crate::support::{now_ms, until};

const TIMEOUT: Duration = Duration::from_secs(120);

/// A node whose data directory is `NAME/data`.
fn setup(root: &Path, name: &str) -> Setup {
    std::fs::create_dir_all(root.join(name)).unwrap();
    Setup::new(&root.join(name)).flag("node-name", name).flag("shards", "1")
}

async fn status(api: &Api) -> Option<Value> {
    let (_, text) = api.get("/api/v1/cluster?members=all").await.ok()?;
    Some(serde_json::from_str::<Value>(&text).ok()?["data"].take())
}

async fn wait_for_three_copies(api: &Api) {
    until("three copies", TIMEOUT, || async {
        let status = status(api).await?;
        let has_copies = |group: &Value| group["replicas"].as_array().is_some_and(|replicas| replicas.len() == 3);
        (status["settled"] == true && status["groups"].as_array()?.iter().all(has_copies)).then_some(())
    })
    .await;
}

async fn write_history(api: &Api) -> (Ledger, i64) {
    let (mut ledger, t) = (Ledger::default(), now_ms());
    assert!(ledger.write(api, "kept", 0..5, t).await);
    api.flush().await;
    (ledger, t)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_grew_from_a_default_node_outlives_its_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let (first, data) = (setup(dir.path(), "n1"), dir.path().join("n1/data"));
    let n1 = first.start().await;
    let (ledger, t) = write_history(&n1.api).await;
    // One node learns where the bucket is, and the other is told where it was.
    let second = setup(dir.path(), "n2").flag("join", &first.grpc());
    let third =
        setup(dir.path(), "n3").flag("join", &first.grpc()).flag("bucket", &format!("{}/bucket", data.display()));
    let (n2, n3) = tokio::join!(second.start(), third.start());
    wait_for_three_copies(&n1.api).await;
    n1.stop().await;
    let mut n1 = first.start().await;
    ledger.check(&n1.api, "kept", t, t).await.unwrap();

    n1.program.kill9();
    std::fs::remove_dir_all(&data).unwrap();
    until("the history", TIMEOUT, || async { ledger.check(&n2.api, "kept", t, t).await.ok() }).await;
    n3.stop().await;
    let n3 = third.start().await;
    until("the history after a restart", TIMEOUT, || async { ledger.check(&n3.api, "kept", t, t).await.ok() }).await;

    let mut alone = first.run();
    assert!(!alone.wait_for_exit(TIMEOUT).await.success());
    assert!(alone.log().contains("To add this node to that cluster, set join"), "{}", alone.tail());
    let n1 = first.flag("join", &second.grpc()).start().await;
    ledger.check(&n1.api, "kept", t, t).await.unwrap();
    assert!(!data.join("bucket").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_is_refused_until_a_bucket_that_cannot_move_has_been_moved() {
    let dir = tempfile::tempdir().unwrap();
    let (inside, apart) = (dir.path().join("n1/data/history"), dir.path().join("history"));
    let first = setup(dir.path(), "n1").flag("bucket", inside.to_str().unwrap());
    let n1 = first.start().await;
    let (ledger, t) = write_history(&n1.api).await;
    let second = setup(dir.path(), "n2").flag("join", &first.grpc());
    let message = second.start_expecting_failure().await;
    assert!(message.contains("all history would be lost") && message.contains("Move data"), "{message}");
    assert_eq!(status(&n1.api).await.unwrap()["nodes"].as_array().unwrap().len(), 1);
    // A stateless node promises no copies.
    setup(dir.path(), "q").flag("join", &first.grpc()).flag("roles", "query").start().await.stop().await;

    n1.stop().await;
    std::fs::rename(&inside, &apart).unwrap();
    let _n1 = first.flag("bucket", apart.to_str().unwrap()).start().await;
    let n2 = second.start().await;
    until("the history", TIMEOUT, || async { ledger.check(&n2.api, "kept", t, t).await.ok() }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_nodes_follow_the_bucket_of_a_cluster_that_grew_with_it_inside() {
    let dir = tempfile::tempdir().unwrap();
    let (first, data) = (setup(dir.path(), "n1"), dir.path().join("n1/data"));
    let n1 = first.start().await;
    let (ledger, t) = write_history(&n1.api).await;
    // Without its identity the directory is not recognised, so the cluster grows as in earlier releases.
    std::fs::rename(data.join("node.json"), data.join("hidden")).unwrap();
    let [second, third] = ["n2", "n3"].map(|name| setup(dir.path(), name).flag("join", &first.grpc()));
    let (n2, n3) = tokio::join!(second.start(), third.start());
    wait_for_three_copies(&n1.api).await;
    n1.stop().await;
    std::fs::rename(data.join("hidden"), data.join("node.json")).unwrap();

    let obstacle = dir.path().join("n1/data-bucket");
    std::fs::create_dir(&obstacle).unwrap();
    let mut n1 = first.start().await;
    let is_at_risk = async || Some(status(&n1.api).await?["findings"].to_string().contains("bucket_at_risk"));
    until("the finding", TIMEOUT, || async { is_at_risk().await?.then_some(()) }).await;
    // This node misses the move.
    n3.stop().await;
    std::fs::remove_dir(&obstacle).unwrap();
    until("the move", TIMEOUT, || async { n2.program.log().contains("the bucket has moved").then_some(()) }).await;
    until("the finding to end", TIMEOUT, || async { (!is_at_risk().await?).then_some(()) }).await;

    n1.program.kill9();
    std::fs::remove_dir_all(&data).unwrap();
    let n3 = third.start().await;
    for node in [&n2, &n3] {
        until("the history", TIMEOUT, || async { ledger.check(&node.api, "kept", t, t).await.ok() }).await;
    }
    assert!(!data.exists());
}
