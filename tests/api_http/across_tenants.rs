//! Queries across tenants. The reference is the tenant `both`, which has the series of `a` and `b` with a label that
//! stands in for `__tenant_id__`.

use metrolith::proto::prometheus::{Exemplar, LabelMatcher, Query, ReadRequest, ReadResponse, TimeSeries};
use prost::Message;
use serde_json::json;

use super::requests::{compress, metric, series};
use super::*;

const HOUR: i64 = 3_600_000;
const DAY: i64 = 24 * HOUR;
const SETTINGS: [(&str, &str); 3] =
    [("tenant_federation.enabled", "true"), ("write.timeout", "2m"), ("limits.out_of_order_time_window", "100d")];
const TENANT: &str = "__tenant_id__";
const STAND_IN: &str = "__tenant_ix__";

impl TestNode {
    /// Writes series `x{n}` to a tenant and to the reference.
    async fn write_twice(&self, tenant: &str, count: usize, samples: &[(i64, f64)]) {
        for (target, label) in [(tenant, None), ("both", Some((STAND_IN, tenant)))] {
            let one = |n: usize| TimeSeries {
                exemplars: vec![Exemplar { timestamp: samples[0].0, value: 1.0, labels: Vec::new() }],
                ..series(&[&[("__name__", "x")], label.as_slice(), &[("n", &n.to_string())]].concat(), samples)
            };
            let reply = self.write_as(target, (0..count).map(one).collect()).await;
            assert_eq!(reply.status, 204, "{}", reply.body);
        }
    }

    async fn get_as(&self, tenant: &str, path: &str) -> Reply {
        let request = self.client.get(format!("{}/{path}", self.url)).header("X-Scope-OrgID", tenant);
        Reply::of(request.send().await.unwrap()).await
    }

    async fn assert_like_reference(&self, path: &str) {
        let expected = self.get_as("both", &path.replace(TENANT, STAND_IN)).await.body.replace(STAND_IN, TENANT);
        let found = self.get_as("b|empty|a", path).await;
        assert_eq!((found.status, found.body), (200, expected), "{path}");
    }
}

fn range_query(query: &str, start: i64, end: i64) -> String {
    format!("api/v1/query_range?query={query}&start={}&end={}&step=6h", seconds(start), seconds(end))
}

#[tokio::test(flavor = "multi_thread")]
async fn read_routes_answer_as_if_one_tenant_had_all_series() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms() - 1000);
    let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    node.write_twice("a", 3, &[(t, 1.0)]).await;
    node.write_twice("b", 5, &[(t, 2.0)]).await;
    assert_eq!(node.write_as("c", vec![metric("x", &[(t, 4.0)])]).await.status, 204);
    assert_eq!(node.data_as(Some("a|b"), "status/tsdb", &[]).await["headStats"]["numSeries"], 8);
    let stats = node.get_as("a|b", "api/v1/search/metric_names?include_stats=true").await.body;
    assert!(stats.contains(r#""series":8"#), "{stats}");
    for _ in ["heads", "blocks"] {
        for selector in ["x", "x{n='4'}", "{__tenant_id__='a'}", "x{__tenant_id__!~'a|c'}", "x{__tenant_id__='c'}"] {
            for path in [
                "query?query=$",
                "query?query=count($)",
                "query?query=count by(__tenant_id__)($)",
                "query?query=$ / on(n) group_left sum by(n)(x)",
                "query_exemplars?query=$",
                "series?match[]=$&match[]=x{n='0'}&limit=4",
                "labels?match[]=$",
                "label/n/values?match[]=$",
                "label/__tenant_id__/values?match[]=$",
                "search/label_values?label=__tenant_id__&match[]=$",
                "cardinality/label_names?selector=$",
                "cardinality/label_values?label_names[]=__tenant_id__&label_names[]=n&selector=$",
            ] {
                node.assert_like_reference(&format!("api/v1/{}&time={}", path.replace('$', selector), seconds(t)))
                    .await;
            }
            node.assert_like_reference(&format!("federate?match[]={selector}")).await;
        }
        node.flush().await;
    }

    let matchers = vec![LabelMatcher { name: "n".into(), value: "0".into(), ..LabelMatcher::default() }];
    let queries = vec![Query { start_timestamp_ms: t, end_timestamp_ms: t, matchers, ..Query::default() }];
    let body = compress(&ReadRequest { queries, ..ReadRequest::default() }.encode_to_vec());
    let read = node.client.post(format!("{}/api/v1/read", node.url)).header("X-Scope-OrgID", "a|b").body(body);
    let bytes = snap::raw::Decoder::new().decompress_vec(&read.send().await.unwrap().bytes().await.unwrap()).unwrap();
    let expected =
        [("a", 1.0), ("b", 2.0)].map(|(of, v)| series(&[("__name__", "x"), (TENANT, of), ("n", "0")], &[(t, v)]));
    assert_eq!(ReadResponse::decode(&bytes[..]).unwrap().results[0].timeseries, expected);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn info_adds_only_the_labels_of_a_series_own_tenant() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms() - 1000);
    let settings = [SETTINGS[0], SETTINGS[1], ("query.features", "promql-experimental-functions")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    let of = |name, label| series(&[("__name__", name), label, ("instance", "i"), ("job", "j")], &[(t, 1.0)]);
    for tenant in ["a", "b", "c"] {
        let info = (tenant != "c").then(|| of("target_info", ("data", tenant)));
        let all = [of("x", (TENANT, tenant))].into_iter().chain(info).collect();
        assert_eq!(node.write_as(tenant, all).await.status, 204);
    }
    for (tenants, query, expected) in [
        ("a|b|c", "info(x)", json!([["a", "a"], ["b", "b"], ["c", null]])),
        ("a|c", "info(x, {data=~'.+'})", json!([["a", "a"]])),
        ("a|b", "info(sum by (instance, job) (x))", json!([[null, null]])),
        ("a", "info(x)", json!([["a", "a"]])),
    ] {
        let sorted = format!("sort_by_label({query}, '{TENANT}')");
        let data = node.data_as(Some(tenants), "query", &[("query", sorted.as_str())]).await;
        let labels = data["result"].as_array().unwrap().iter().map(|series| &series["metric"]);
        assert_eq!(labels.map(|l| json!([l[TENANT], l["data"]])).collect::<Value>(), expected, "{query}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_tenant_can_pose_as_another_or_see_the_queries_of_a_union() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms());
    let node = TestNode::start_with(dir.path(), &[SETTINGS[0], ("tenant_federation.max_tenants", "2")], &[]).await;
    let posing = || vec![series(&[("__name__", "x"), (TENANT, "b")], &[(t, 1.0)])];
    for (tenant, status) in [("a", 204), ("b", 204), ("a|b", 400)] {
        assert_eq!(node.write_as(tenant, posing()).await.status, status);
    }
    let expected = ["a", "b"].map(|tenant| json!({"__name__": "x", TENANT: tenant, "original___tenant_id__": "b"}));
    for (selector, expected) in [
        ("{original___tenant_id__='b'}", &expected[..]),
        ("{__tenant_id__='b'}", &expected[1..]),
        ("x{original___tenant_id__=''}", &[]),
    ] {
        assert_eq!(node.data_as(Some("a|b"), "series", &[("match[]", selector)]).await, json!(expected), "{selector}");
    }
    for (tenant, total) in [("a", 0), ("b|a", 3)] {
        assert_eq!(node.data_as(Some(tenant), "status/top_queries", &[]).await["total"], total);
    }
    for tenant in ["a|b|c", "a|", "a|__admin", "a|b, a"] {
        assert_eq!(node.api_get_as(Some(tenant), "labels", &[]).await.status, 400, "{tenant}");
    }
    assert_eq!(
        node.api_get_as(Some("a|b"), "user_limits", &[]).await.json()["details"]["reason"],
        "single_tenant_route"
    );

    for tenant in ["a", "b", "c"] {
        node.set_rule_group(tenant, "{name: g, rules: [{alert: A, expr: x, labels: {__tenant_id__: b}}]}").await;
    }
    let mut token = String::new();
    for tenant in ["a", "b"] {
        let page = node.data_as(Some("a|b"), "rules", &[("group_limit", "1"), ("group_next_token", &token)]).await;
        assert_eq!(page["groups"][0]["rules"][0]["labels"][TENANT], tenant);
        token = page["groupNextToken"].as_str().unwrap_or_default().to_owned();
    }
    assert_eq!(token, "");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_strictest_limit_of_the_tenants_holds() {
    let (dir, t, day) = (tempfile::tempdir().unwrap(), now_ms() - 2 * DAY, Duration::from_secs(86_400));
    let overrides = [
        ("few", Limits { max_fetched_series_per_query: 3, ..Limits::default() }),
        ("recent", Limits { max_query_lookback: day, ..Limits::default() }),
        ("short", Limits { max_total_query_length: day, ..Limits::default() }),
    ];
    let node = TestNode::start_with(dir.path(), &SETTINGS, &overrides).await;
    node.write_twice("a", 2, &[(t, 1.0)]).await;
    node.write_twice("b", 2, &[(t, 1.0)]).await;
    for (tenants, expected) in [
        ("a|b", r#""4"]"#),
        ("a|few", r#""2"]"#),
        ("a|b|few", "max_fetched_series_per_query"),
        ("a|recent", r#""result":[]"#),
        ("a|short", "max_total_query_length"),
    ] {
        let body = node.get_as(tenants, &range_query("sum(x)", t, t + 2 * DAY)).await.body;
        assert!(body.contains(expected), "{tenants}: {body}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_tenant_has_its_own_rollups_and_any_can_outdate_a_cached_result() {
    let (dir, start) = (tempfile::tempdir().unwrap(), (now_ms() / DAY - 9) * DAY);
    let samples: Vec<_> = (1..96).map(|n| (start + n * HOUR / 2, n as f64)).collect();
    let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    // Records the time before there is data, without which retention would pause.
    node.compact().await;
    node.write_twice("a", 2, &samples).await;
    node.write_twice("b", 3, &samples).await;
    let query = range_query("sum by(__tenant_id__)(sum_over_time(x[6h]))", start, start + 2 * DAY);
    for late in ["a", "b"] {
        node.assert_like_reference(&query).await;
        let stats = node.get_as("a|b|empty", &format!("{query}&stats=storage")).await.body;
        assert!(stats.contains(r#""cachedSteps":9"#), "{stats}");
        node.write_twice(late, 1, &[(start + 1, 1000.0)]).await;
    }
    node.assert_like_reference(&query).await;
    node.stop().await;

    let retention = [("limits.retention", "1d"), ("limits.retention_1h", "1y")];
    let overrides = [("b", Limits { rollups: false, ..Limits::default() }), ("both", Limits::default())];
    let node = TestNode::start_with(dir.path(), &[&SETTINGS[..], &retention].concat(), &overrides).await;
    node.compact().await;
    node.compact().await;
    assert_eq!(node.get_as("a", &format!("{query}&resolution=raw")).await.json()["data"]["result"], json!([]));
    node.assert_like_reference(&query).await;
    // Off the hour, the windows of both tenants move to where `a` can answer.
    let moved = range_query("sum(count_over_time(x{n='1'}[6h]))", start + DAY + 60_000, start + DAY + 7 * HOUR);
    let answer = node.get_as("a|b", &moved).await.json();
    assert_eq!(answer["data"]["result"][0]["values"][0][1], "24", "{answer}");
    assert!(answer["warnings"].to_string().contains("hourly resolution"), "{answer}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_selection_is_read_in_batches() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms() - 3 * DAY);
    let node = TestNode::start_with(dir.path(), &[&SETTINGS[..], &[("query.max_bytes", "1MiB")]].concat(), &[]).await;
    node.write_twice("a", 3, &[(t, 1.0)]).await;
    node.write_twice("b", 3000, &[(t, 2.0)]).await;
    for query in ["sum by(__tenant_id__)(x)", "max(x) - min(x)", "x < 2", "topk(2, x)"] {
        node.assert_like_reference(&format!("api/v1/query?query={query}&time={}", seconds(t))).await;
    }
    node.stop().await;
}
