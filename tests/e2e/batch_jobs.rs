//! The Pushgateway's API, with the real Python client.

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::http::{Api, sorted};
use crate::support::{now_ms, python, until};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until samples that are stored from now on give the group that the script leaves, and returns their node.
async fn expect_group(api: &Api) -> usize {
    let (since, query) = (now_ms(), r#"{__name__=~"batch_[a-z]+|batch_seconds_bucket", le!="+Inf"}"#);
    let series = |name: &str, value: &str| json!([{"__name__": name, "job": "a/b", "path": "/var/é x"}, value]);
    let mut expected = [series("batch_kept", "2"), series("batch_seconds_bucket", "1"), series("batch_updated", "4")];
    expected[1][0]["le"] = json!("1.0");
    until("new samples of the pushed group", TIMEOUT, async || {
        api.instant(&format!("timestamp(push_time_seconds) * 1000 > {since}"), now_ms()).await.ok()?.get(0)?;
        let rows = sorted(&api.instant(query, now_ms()).await.ok()?);
        let found: Vec<Value> = rows.iter().map(|row| json!([row["metric"], row["value"][1]])).collect();
        let targets: Value = serde_json::from_str(&api.get("/api/v1/targets").await.ok()?.1).ok()?;
        let node = targets["data"]["activeTargets"][0]["node"].as_str()?.strip_prefix('n')?.parse::<usize>().ok();
        node.filter(|_| found == expected)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pushed_groups_survive_the_node_that_stores_them_until_they_expire() {
    let Some(python) = python::find_with("prometheus_client") else { return };
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 3, &[("shards", "1"), ("pushgateway-interval", "1s")]).await;
    let apis = cluster.apis();
    let urls: Vec<&str> = apis.iter().map(|api| api.url.as_str()).collect();
    python::run(&python, "clients/push_to_gateway.py", &urls, &[]);
    let owner = expect_group(&apis[0]).await;
    let api = &apis[(owner + 1) % 3];

    let (status, reason) = api.post("/metrics/job/bad", &[], b"a 1\nb 1 1000\n".to_vec()).await.unwrap();
    assert!(status == 400 && reason.starts_with("line 2: "), "{status} {reason}");
    let groups: Value = serde_json::from_str(&api.get("/api/v1/metrics").await.unwrap().1).unwrap();
    assert_eq!(groups["data"].as_array().unwrap().len(), 1, "{groups}");
    assert_eq!(groups["data"][0]["labels"], json!({"job": "a/b", "path": "/var/é x"}));

    cluster.kill9(owner);
    expect_group(api).await;

    let url = format!("{}/api/v1/admin/tenants/anonymous/limits", api.url);
    until("the expiry to be set", TIMEOUT, async || {
        let request = reqwest::Client::builder()
            .no_proxy()
            .build()
            .unwrap()
            .put(&url)
            .json(&json!({"pushed_group_expiry": "1s"}));
        request.send().await.ok()?.error_for_status().ok()
    })
    .await;
    until("the series to be stale", TIMEOUT, async || {
        api.instant(r#"{job="a/b"}"#, now_ms()).await.ok().filter(|rows| *rows == json!([]))
    })
    .await;
    cluster.stop_all().await;
}
