//! Late samples, future samples and series limits in a cluster: all nodes accept and reject the same samples.

use crate::support::cluster::Cluster;
use crate::support::http::Api;
use crate::support::now_ms;
use crate::support::writer::{Row, encode};

const DAY: i64 = 86_400_000;
const SETTINGS: &[(&str, &str)] = &[("shards", "4"), ("limits-max-global-series-per-user", "1000")];

/// Writes as a tenant; returns the status and body.
async fn write(api: &Api, tenant: &str, rows: &[Row<'_>]) -> (u16, String) {
    let headers =
        [("Content-Type", "application/x-protobuf"), ("Content-Encoding", "snappy"), ("X-Scope-OrgID", tenant)];
    api.post("/api/v1/write", &headers, encode(rows)).await.unwrap()
}

fn row(name: &str, n: usize, points: Vec<(i64, f64)>) -> Row<'static> {
    (vec![("__name__", name.to_owned()), ("n", n.to_string())], points)
}

/// The value of a query with one result.
async fn value(api: &Api, tenant: &str, query: &str) -> String {
    let form = format!("query={query}&time={}", now_ms() / 1000);
    let headers = [("Content-Type", "application/x-www-form-urlencoded"), ("X-Scope-OrgID", tenant)];
    let (status, text) = api.post("/api/v1/query", &headers, form.into_bytes()).await.unwrap();
    assert_eq!(status, 200, "{text}");
    let response: serde_json::Value = serde_json::from_str(&text).unwrap();
    response["data"]["result"][0]["value"][1].as_str().unwrap_or("none").to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_enforce_lateness_and_series_limits_identically() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), 3, SETTINGS).await;
    let (apis, now) = (cluster.apis(), now_ms() / 1000 * 1000 - 1000);

    // Write a new tenant's history through each node in turn, and read it back.
    let years: Vec<Row<'_>> =
        (0..5).map(|n| row("years", n, (0..600).rev().map(|day| (now - day * DAY, day as f64)).collect())).collect();
    for api in &apis {
        assert_eq!(write(api, "new", &years).await, (204, String::new()));
        assert_eq!(value(api, "new", "sum(count_over_time(years[3y]))").await, "3000");
    }

    // Once a tenant has a recent sample, its old samples are rejected, whichever shard they hash to.
    let old: Vec<Row<'_>> = (0..100).map(|n| row("old", n, vec![(now - 30 * DAY, 1.0)])).collect();
    for (n, api) in apis.iter().enumerate() {
        let tenant = format!("live-{n}");
        assert_eq!(write(api, &tenant, &[row("up", 0, vec![(now, 1.0)])]).await.0, 204);
        for api in &apis {
            let (status, text) = write(api, &tenant, &old).await;
            assert!(status == 400 && text.starts_with("100 samples rejected (100 sample_too_old)"), "{status}: {text}");
        }
        assert_eq!(value(api, &tenant, "count(count_over_time(old[60d]))").await, "none");
    }

    // The series limit is exact when three nodes receive new series concurrently.
    let many = |from: usize| -> Vec<Row<'_>> { (from..from + 500).map(|n| row("many", n, vec![(now, 1.0)])).collect() };
    let (first, second, third) = (many(0), many(500), many(1000));
    let (a, b, c) = tokio::join!(
        write(&apis[0], "limited", &first),
        write(&apis[1], "limited", &second),
        write(&apis[2], "limited", &third)
    );
    let rejections: Vec<&String> =
        [&a, &b, &c].into_iter().filter(|(status, _)| *status == 400).map(|(_, text)| text).collect();
    assert!(
        !rejections.is_empty() && [&a, &b, &c].iter().all(|(status, _)| [204, 400].contains(status)),
        "{a:?} {b:?} {c:?}"
    );
    let expected = "limit of 1000 active series (limits.max_global_series_per_user) reached by many{";
    assert!(rejections.iter().all(|text| text.contains(expected)), "{rejections:?}");
    assert_eq!(value(&apis[0], "limited", "count(many)").await, "1000", "{a:?} {b:?} {c:?}");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_treat_recent_samples_identically_without_an_out_of_order_window() {
    let dir = tempfile::tempdir().unwrap();
    let settings = [("shards", "4"), ("limits-out-of-order-time-window", "0s")];
    let cluster = Cluster::start(dir.path(), 3, &settings).await;
    let (apis, now) = (cluster.apis(), now_ms() / 1000 * 1000 - 1000);
    for n in 0..apis.len() {
        let (one, other, tenant) = (&apis[n], &apis[(n + 1) % apis.len()], format!("live-{n}"));
        let rows = |name: &str, t: i64| -> Vec<Row<'_>> { (0..20).map(|n| row(name, n, vec![(t, 1.0)])).collect() };
        // Two senders write different series; the second one's timestamps are ten minutes behind.
        assert_eq!(write(one, &tenant, &rows("a", now)).await, (204, String::new()));
        assert_eq!(write(other, &tenant, &rows("b", now - 600_000)).await, (204, String::new()));
        // Samples older than the newest of their series are out of order.
        let (status, text) = write(other, &tenant, &rows("a", now - 300_000)).await;
        assert!(status == 400 && text.starts_with("20 samples rejected (20 sample_out_of_order)"), "{status}: {text}");
        let (status, text) = write(one, &tenant, &rows("a", now + 3_600_000)).await;
        assert!(status == 400 && text.starts_with("20 samples rejected (20 too_far_in_future)"), "{status}: {text}");
    }
    cluster.stop_all().await;
}
