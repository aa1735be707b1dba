//! HA pairs: of two senders distinguished by a replica label, only the elected one's samples are stored.

use std::time::Duration;

use crate::support::http::Api;
use crate::support::node::Setup;
use crate::support::writer::{Row, encode};
use crate::support::{now_ms, until};

/// Writes one sample for each of two HA clusters as `replica`.
async fn write(api: &Api, replica: &str, t: i64, value: f64) -> u16 {
    let headers = [("Content-Type", "application/x-protobuf"), ("Content-Encoding", "snappy")];
    let row = |cluster: &str| -> Row<'_> {
        let labels = [("__name__", "up"), ("__replica__", replica), ("cluster", cluster)];
        (labels.map(|(name, value)| (name, value.to_owned())).to_vec(), vec![(t, value)])
    };
    api.post("/api/v1/write", &headers, encode(&[row("one"), row("two")])).await.unwrap().0
}

#[tokio::test(flavor = "multi_thread")]
async fn samples_of_one_replica_are_stored_without_its_label() {
    let dir = tempfile::tempdir().unwrap();
    let setup = Setup::new(dir.path()).flag("limits-accept-ha-samples", "true");
    let (node, now) = (setup.start().await, now_ms());
    until("the HA tracker to be ready", Duration::from_secs(30), async || {
        (write(&node.api, "a", now - 4000, 0.0).await == 204).then_some(())
    })
    .await;
    let mut statuses = Vec::new();
    for (replica, t, value) in [("a", now - 3000, 1.0), ("b", now - 2500, 2.0), ("a", now - 2000, 3.0)] {
        statuses.push(write(&node.api, replica, t, value).await);
    }
    assert_eq!(statuses, [204; 3]);
    node.stop().await;
    // Replica `a` is still elected after a restart.
    let node = setup.start().await;
    assert_eq!(write(&node.api, "b", now - 1000, 4.0).await, 204);
    let found = node.api.instant("up[1m]", now).await.unwrap().to_string();
    assert!(found.contains(r#""cluster":"one""#) && found.contains(r#""cluster":"two""#), "{found}");
    assert!(!found.contains("__replica__") && !found.contains(r#""2""#) && !found.contains(r#""4""#), "{found}");
    assert_eq!((found.matches(r#""1""#).count(), found.matches(r#""3""#).count()), (2, 2), "{found}");
    let (_, status) = node.api.get("/api/v1/status/ha_tracker").await.unwrap();
    assert!(status.contains(r#""cluster":"one","#) && status.contains(r#""replica":"a""#), "{status}");
    let (_, metrics) = node.api.get("/metrics").await.unwrap();
    assert!(
        metrics.contains(r#"cluster="two",replica="a""#) && metrics.contains("ha_samples_dropped_total 2\n"),
        "{metrics}"
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_writes_are_not_rate_limited_and_only_excess_ha_clusters_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let setup = Setup::new(dir.path()).flag("limits-accept-ha-samples", "true").flag("limits-ha-max-clusters", "1");
    let node = setup.flag("limits-ingestion-rate", "0.001").flag("limits-ingestion-burst-size", "2").start().await;
    let now = now_ms();
    until("the HA tracker to be ready", Duration::from_secs(30), async || {
        (write(&node.api, "a", now - 2, 1.0).await != 503).then_some(())
    })
    .await;
    for replica in ["b", "b", "b", "a"] {
        assert_eq!(write(&node.api, replica, now - 1, 2.0).await, 400, "cluster two is over the limit");
    }
    let stored = node.api.instant("sum(count_over_time(up[1m]))", now).await.unwrap();
    assert_eq!(stored[0]["value"][1], "2");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_lags_loses_the_election_and_still_fills_the_time_before() {
    let dir = tempfile::tempdir().unwrap();
    let node = Setup::new(dir.path()).flag("limits-accept-ha-samples", "true").start().await;
    let start = now_ms() - 200_000;
    let send = async |replica: &str, second: i64| {
        write(&node.api, replica, start + second * 1000, if replica == "a" { 1.0 } else { 2.0 }).await
    };
    until("the HA tracker to be ready", Duration::from_secs(30), async || (send("a", 0).await == 204).then_some(()))
        .await;
    // `b` scrapes a second after `a`, and takes over once it is 30 s ahead. `a` then catches up, and passes it a little.
    let a = |seconds: std::ops::Range<i64>| seconds.step_by(2).map(|second| ("a", second));
    let b = (1..60).step_by(2).map(|second| ("b", second));
    for (replica, second) in a(2..8).chain(b).chain(a(8..70)) {
        assert_eq!(send(replica, second).await, 204);
    }
    let found = node.api.instant(r#"up{cluster="one"}[5m]"#, now_ms()).await.unwrap();
    let values =
        String::from_iter(found[0]["values"].as_array().unwrap().iter().map(|point| point[1].as_str().unwrap()));
    // A hole of two scrapes or less is not filled.
    assert_eq!(values, "1".repeat(14) + &"2".repeat(15));
    node.stop().await;
}
