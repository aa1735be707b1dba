//! Explanations and usage in a cluster in which no node has all shards.

use std::time::Duration;

use serde_json::Value;

use crate::support::cluster::Cluster;
use crate::support::writer::Ledger;
use crate::support::{now_ms, until};

#[tokio::test(flavor = "multi_thread")]
async fn the_share_of_other_nodes_is_counted_or_marked() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), 2, &[("shards", "4"), ("replication", "1")]).await;
    let api = cluster.apis().remove(0);
    assert!(Ledger::default().write(&api, "m", 0..100, now_ms() - 1000).await);
    let data = async |path: &str| {
        let (status, text) = api.get(&format!("/api/v1/{path}")).await.unwrap();
        assert_eq!(status, 200, "{text}");
        serde_json::from_str::<Value>(&text).unwrap()["data"].take()
    };

    let whole = until("a shard to move to the other node", Duration::from_secs(120), async || {
        let explanation = data("query?query=m&explain=true").await["explain"].take();
        explanation["reads"][0]["totals"]["remote_head"]["series"].is_u64().then_some(explanation)
    })
    .await;
    assert_eq!((&whole["nodes"][0]["seriesOut"], &whole["nodes"][0]["partial"]), (&100.into(), &false.into()));

    // While another shard moves, a query may fall back to local evaluation.
    let pushed = until("an aggregation to be pushed down", Duration::from_secs(120), async || {
        Some(data("query?query=-count(m)&explain=true").await)
            .filter(|data| data["explain"]["nodes"][1]["partial"] == true)
    })
    .await;
    assert_eq!(pushed["result"][0]["value"][1], "-100");
    let (nodes, notes) = (&pushed["explain"]["nodes"], pushed["explain"]["notes"].to_string());
    assert_eq!([0, 1, 2].map(|at| &nodes[at]["partial"]), [false, true, true]);
    let remote = 100 - nodes[2]["seriesOut"].as_u64().unwrap();
    assert!(remote > 0 && notes.contains(&format!("read {remote} samples")), "{notes}");

    let sum = data("status/usage?by=metric&selector=m").await["sum"].take();
    assert_eq!([&sum["series"], &sum["samples"]], [100, 100]);
    cluster.stop_all().await;
}
