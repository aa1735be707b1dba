//! Samples older than their tenant's retention are deleted from the table; a reload applies a new retention.

use std::path::Path;

use crate::support::http::Api;
use crate::support::node::Setup;
use crate::support::now_ms;
use crate::support::writer::{Row, encode};

const DAY: i64 = 86_400_000;

async fn write(api: &Api, tenant: &str, times: &[i64]) -> (u16, String) {
    let headers =
        [("Content-Type", "application/x-protobuf"), ("Content-Encoding", "snappy"), ("X-Scope-OrgID", tenant)];
    let row: Row<'_> = (vec![("__name__", "years".to_owned())], times.iter().map(|t| (*t, 1.0)).collect());
    api.post("/api/v1/write", &headers, encode(&[row])).await.unwrap()
}

/// How many samples a tenant has.
async fn count(api: &Api, tenant: &str) -> u64 {
    let form = format!("query=sum(count_over_time(years[1y]))&time={}", now_ms() / 1000);
    let headers = [("Content-Type", "application/x-www-form-urlencoded"), ("X-Scope-OrgID", tenant)];
    let (status, text) = api.post("/api/v1/query", &headers, form.into_bytes()).await.unwrap();
    assert_eq!(status, 200, "{text}");
    let response: serde_json::Value = serde_json::from_str(&text).unwrap();
    response["data"]["result"][0]["value"][1].as_str().unwrap_or("0").parse().unwrap()
}

async fn reload(api: &Api, file: &Path, text: &str) -> (u16, String) {
    std::fs::write(file, text).unwrap();
    api.post("/-/reload", &[], Vec::new()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn samples_expire_once_a_retention_is_set_and_reloaded() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("metrolith.yaml");
    std::fs::write(&file, "query:\n  timeout: 60s\n").unwrap();
    let node = Setup::new(dir.path()).flag("config", &file.display().to_string()).flag("shards", "2").start().await;
    let (api, now) = (&node.api, now_ms() / 1000 * 1000);
    // Let the compactor record the time while there is no data: retention applies only once the clock is trusted.
    assert_eq!(api.compact().await, 0);
    let days: Vec<i64> = (0..200).rev().map(|day| now - day * DAY).collect();
    for tenant in ["month", "year"] {
        assert_eq!(write(api, tenant, &days).await, (204, String::new()));
    }
    api.flush().await;

    let text = "query: {timeout: 50s}\nlimits: {retention: 30d}\noverrides:\n  year: {compactor_blocks_retention_period: 1y}\n";
    let (status, message) = reload(api, &file, text).await;
    assert_eq!(status, 200, "{message}");
    let (_, config) = api.get("/config").await.unwrap();
    assert!(config.contains(&format!("  retention: 30d # {}:2\n", file.display())), "{config}");
    assert!(config.contains("  timeout: 1m # ") && node.program.log().contains("settings=query.timeout"), "{config}");
    assert!(config.contains("overrides:\n  year:\n    retention: 1y\n"), "{config}");
    api.compact().await;
    let remaining = count(api, "month").await;
    // Thirty daily samples remain, plus those that share a four-week block with the oldest of them.
    assert!((30..=57).contains(&remaining), "{remaining}");
    assert_eq!(count(api, "year").await, 200);
    let (status, message) = write(api, "month", &[now - 31 * DAY]).await;
    assert!(status == 400 && message.contains("is older than 30d (limits.retention)"), "{status} {message}");

    // With a 30-day retention, history is written as one block per day, so that each day can expire separately.
    assert_eq!(write(api, "new", &days[days.len() - 29..]).await.0, 204);
    assert!(node.program.log().contains("tenant=new samples=27 blocks=27"), "{}", node.program.log());

    let (status, message) = reload(api, &file, "limits:\n  retention: 5m\n").await;
    assert!(status == 500 && message.contains("line 2: limits.retention: must be 0s"), "{status} {message}");
    assert!(api.get("/config").await.unwrap().1.contains("  retention: 30d # "));
    node.stop().await;
}
