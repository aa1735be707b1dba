//! Limits that are set through the admin API of one node hold on all nodes.

use std::time::Duration;

use reqwest::Method;

use crate::support::cluster::Cluster;
use crate::support::writer::{encode, send};
use crate::support::{now_ms, until};

const TIMEOUT: Duration = Duration::from_secs(120);

async fn change_limits(cluster: &mut Cluster, n: usize, method: Method, body: &'static str) {
    let url = format!("{}/api/v1/admin/tenants/anonymous/limits", cluster.node(n).api.url);
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let reply = client.request(method, url).body(body).send().await.unwrap();
    assert_eq!(reply.status(), 200, "{:?}", reply.text().await);
}

/// Waits until every running node answers a write with a label value of ten bytes with `status`.
async fn wait_for_status(cluster: &Cluster, status: u16) {
    for api in cluster.apis() {
        until("the limit to change", TIMEOUT, || async {
            let labels = vec![("__name__", "m".to_owned()), ("a", "0123456789".to_owned())];
            let reply = send(&api, encode(&[(labels, vec![(now_ms(), 1.0)])])).await;
            reply.ok().filter(|reply| reply.0 == status)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_reach_absent_and_new_nodes_and_survive_a_crash_of_all() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 3, &[("shards", "1")]).await;
    wait_for_status(&cluster, 204).await;
    cluster.stop(2).await;
    change_limits(&mut cluster, 1, Method::PUT, r#"{"max_label_value_length": 5}"#).await;
    cluster.restart(2).await;
    wait_for_status(&cluster, 400).await;

    (0..3).for_each(|n| cluster.kill9(n));
    cluster.restart_all(&[0, 1, 2]).await;
    cluster.add().await;
    wait_for_status(&cluster, 400).await;

    change_limits(&mut cluster, 3, Method::DELETE, "").await;
    wait_for_status(&cluster, 204).await;
    cluster.stop_all().await;
}
