//! Explanations and usage in a cluster in which no node has all shards.

use std::time::Duration;

use serde_json::Value;

use crate::cluster::merged_query_count;
use crate::support::cluster::Cluster;
use crate::support::writer::Ledger;
use crate::support::{now_ms, until};

#[tokio::test(flavor = "multi_thread")]
async fn the_share_of_other_nodes_is_counted_and_restricted() {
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
        // Only a query for raw samples copies remote heads.
        let explanation = data("query?query=m[5m]&explain=true").await["explain"].take();
        explanation["reads"][0]["totals"]["remote_head"]["series"].is_u64().then_some(explanation)
    })
    .await;
    assert_eq!((&whole["nodes"][0]["seriesOut"], &whole["nodes"][0]["partial"]), (&100.into(), &false.into()));

    // While another shard moves, a query may fall back to local evaluation.
    let pushed = until("an aggregation to be pushed down", Duration::from_secs(120), async || {
        Some(data("query?query=-count(m)&explain=true").await)
            .filter(|data| data["explain"]["notes"].to_string().contains("Other nodes read"))
    })
    .await;
    assert_eq!(pushed["result"][0]["value"][1], "-100");
    let (nodes, totals) = (&pushed["explain"]["nodes"], &pushed["explain"]["reads"][0]["totals"]);
    assert_eq!([0, 1, 2].map(|at| &nodes[at]["partial"]), [false; 3]);
    assert_eq!([0, 1, 2].map(|at| &nodes[at]["seriesOut"]), [1, 1, 100]);
    let series_read = totals.as_object().unwrap().values().filter_map(|total| total["series"].as_u64());
    assert_eq!(series_read.sum::<u64>(), 100, "{totals}");

    until("a peer to evaluate for a restricted reader", Duration::from_secs(120), async || {
        let before = merged_query_count(&api).await;
        let visible = data("query?query=count(m)&extra_filters[]={series=~'.*[05]'}").await;
        assert_eq!(visible["result"][0]["value"][1], "20");
        (merged_query_count(&api).await > before).then_some(())
    })
    .await;

    let sum = data("status/usage?by=metric&selector=m").await["sum"].take();
    assert_eq!([&sum["series"], &sum["samples"]], [100, 100]);
    cluster.stop_all().await;
}
