//! Queries across tenants in a cluster, where one tenant has split its shard and the others are kept in one.

use std::cell::RefCell;
use std::time::Duration;

use serde_json::Value;

use crate::support::cluster::Cluster;
use crate::support::{now_ms, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn a_query_across_tenants_is_divided_among_nodes_and_gives_the_same_bits() {
    let dir = tempfile::tempdir().unwrap();
    let flags = [
        ("shards", "12"),
        ("replication", "1"),
        ("small-tenant-series", "20"),
        ("flush-check-interval", "100ms"),
        ("query-samples-per-node", "2000"),
        ("write-influx-bare-value", "true"),
        ("tenant-federation-enabled", "true"),
    ];
    let (cluster, t) = (Cluster::start(dir.path(), 2, &flags).await, now_ms() - 60_000);
    let (api, tenants) = (cluster.apis().remove(0), (0..24).map(|n| format!("t{n}")).collect::<Vec<_>>());
    let post = async |tenant: &str, path: &str, body: String| {
        let (status, body) = api.post(path, &[("X-Scope-OrgID", tenant)], body.into()).await.unwrap();
        assert!(status < 300, "{path}: {body}");
        body
    };
    let write = async |t: i64, large: i32| {
        for (tenant, size) in tenants.iter().zip([large].into_iter().chain([40; 23])) {
            let lines = (0..size).map(|n| format!("m,n={n} value={} {t}\n", f64::from(n) / 7.0));
            post(tenant, "/write?precision=ms", lines.collect()).await;
        }
    };
    write(t, 200).await;
    let cluster = RefCell::new(cluster);
    until("the large tenant to get more shards", Duration::from_secs(120), async || {
        (0..2).any(|n| cluster.borrow_mut().node(n).program.log().contains("split a shard")).then_some(())
    })
    .await;
    write(t, 400).await;
    write(t + 1000, 400).await;

    let result = async |query: &str| {
        let body =
            post(&tenants.join("|"), &format!("/api/v1/query?time={}&query={query}", t / 1000 + 2), String::new())
                .await;
        serde_json::from_str::<Value>(&body).unwrap()["data"]["result"].take()
    };
    let merged = async || {
        let metrics = api.get("/metrics").await.unwrap().1;
        metrics.lines().find(|line| line.contains("query_distributed_total{outcome=\"Merged\"}")).unwrap().to_owned()
    };
    assert_eq!(result("sum(count_over_time(m[5m]))").await[0]["value"][1], (2 * (400 + 23 * 40)).to_string());
    for query in ["sum(sum_over_time(m[5m]))", "avg by(n)(m)", "count by(__tenant_id__)(m{__tenant_id__=~'t1.'})"] {
        // `or` needs all series in one place, so the receiving node aggregates them itself.
        let undivided = format!("{} or nothing)", query.strip_suffix(')').unwrap());
        let (expected, before) = (result(&undivided).await, merged().await);
        // While a shard moves, a query may fall back to local evaluation.
        until("the query to be divided", Duration::from_secs(60), async || {
            assert_eq!(result(query).await, expected, "{query}");
            (merged().await != before).then_some(())
        })
        .await;
    }
    cluster.into_inner().stop_all().await;
}
