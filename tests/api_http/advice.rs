//! The rules that are proposed for unread labels, and the sources of metrics.

use serde_json::{Value, json};

use super::requests::series;
use super::{TestNode, now_ms};

/// Writes three pods for each of two teams. Their values double within a minute.
async fn fill(node: &TestNode, metric: &str, values: [f64; 6]) {
    let t = now_ms() - 400_000;
    let pods = values.iter().enumerate().map(|(pod, value)| {
        let name = pod.to_string();
        let labels = [("__name__", metric), ("pod", name.as_str()), ("team", ["a", "b"][pod / 3])];
        series(&labels, &[(t, *value), (t + 60_000, 2.0 * value), (t + 390_000, 2.0 * value)])
    });
    assert_eq!(node.write(pods.collect()).await.status, 204);
}

async fn advice_after(node: &TestNode, metric: &str, query: &str) -> Value {
    fill(node, metric, [80.0, 2.0, 60.0, 1.0, 5.0, 7.0]).await;
    node.data_as(None, "query", &[("query", query)]).await;
    advice(node, metric).await
}

async fn advice(node: &TestNode, metric: &str) -> Value {
    node.data_as(None, "advice/labels", &[("metric", metric)]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_compute_what_the_readers_compute() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    for (metric, query, rules) in [
        ("free", "min(free) < 5", json!({"free:min": "min(free)"})),
        ("open_count", "sum(open_count{team='a'})", json!({"open_count:sum": "sum by (team) (open_count)"})),
        ("c", "sum(rate(c[10m])) / max(c)", json!({"c:sum_rate10m": "sum(rate(c[10m]))", "c:max": "max(c)"})),
        ("a.b", "sum({'a.b'})", json!({"a.b:sum": "sum({\"a.b\"})"})),
    ] {
        assert_eq!(advice_after(&node, metric, query).await["rules"], rules, "{query}");
    }
    node.data_as(None, "query", &[("query", "min(free)"), ("extra_label", "team=a")]).await;
    let stats = "/api/v1/search/metric_names?include_stats=true&match[]=free";
    let (before, proposed) = (node.get(stats).await.body, advice(&node, "free").await);
    assert_eq!(proposed["readers"][1], json!({"before": "min by (team) (free)", "after": "min by (team) (free:min)"}));
    assert_eq!(node.get(stats).await.body, before, "a proof is no use");
    node.set_rule_group("anonymous", "{name: g, rules: [{record: 'free:min', expr: min by (team) (free)}]}").await;
    node.set_rule_group("anonymous", &json!({"name": "check", "rules": [proposed["check"]]}).to_string()).await;
    assert_eq!(advice(&node, "free").await, proposed, "the advice stays while it is followed");
    let sources = node.data_as(None, "advice/sources", &[("metric", "free")]).await;
    assert_eq!(json!([sources["pushed"], sources["jobs"]]), json!([true, []]));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_proposed_rule_is_no_reader_to_move() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    fill(&node, "free", [1.0; 6]).await;
    let reader = json!({"before": "min(free)", "after": "min(free:min)"});
    for (other, readers) in [("min(free)", json!([reader])), ("min(free:min)", json!([]))] {
        let rules = json!([{"record": "free:min", "expr": "min(free)"}, {"record": "lowest", "expr": other}]);
        node.set_rule_group("anonymous", &json!({"name": "g", "rules": rules}).to_string()).await;
        let found = advice(&node, "free").await;
        assert_eq!(found["rules"], json!({"free:min": "min(free)"}), "{found}");
        assert_eq!(found["readers"], readers, "{other}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_do_not_move_to_a_rule_that_lags_by_the_lookback() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    advice_after(&node, "free", "min(free)").await;
    for (interval, offset, lags) in [("1m", "11m", true), ("10m", "0s", true), ("1m", "1m", false)] {
        let rules = json!([{"record": "free:min", "expr": "min(free)"}]);
        let group = json!({"name": "g", "interval": interval, "query_offset": offset, "rules": rules});
        node.set_rule_group("anonymous", &group.to_string()).await;
        let found = advice(&node, "free").await;
        assert_eq!(found["withheld"].as_str().map(|text| text.contains("empty")), lags.then_some(true), "{found}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn advice_that_could_change_an_answer_is_withheld() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    fill(&node, "taken:sum", [1.0; 6]).await;
    node.set_rule_group("anonymous", "{name: g, rules: [{alert: A, expr: sum(ceil(ruled))}]}").await;
    let quoting = r#"{name: t, rules: [{alert: Quoting, expr: never, annotations: {a: '{{ query "quoted" }}'}}]}"#;
    node.set_rule_group("anonymous", quoting).await;
    assert_eq!(node.get("/api/v1/query_exemplars?query=traced").await.status, 200);
    for (metric, query, reason) in [
        ("quoted", "sum(quoted)", "single series"),
        ("traced", "sum(traced)", "single series"),
        ("a", "sum(a) + sum(abs(a))", "single series"),
        ("ruled", "sum(ruled)", "single series"),
        ("b", "sum by (__name__) (b)", "single series"),
        ("c", "sum(rate(c[1s]))", "no result"),
        ("d", "sum by (team) (d) + min(d) + max(d)", "save no series"),
        ("e", "sum(e) + sum({__name__=~'e:.+'})", "pattern"),
        ("taken", "sum(taken)", "exists already"),
    ] {
        let found = advice_after(&node, metric, query).await;
        assert!(found["withheld"].as_str().is_some_and(|text| text.contains(reason)), "{query}: {found}");
    }
    let stats = node.get("/api/v1/search/metric_names?include_stats=true&match[]=quoted").await.body;
    assert!(stats.contains(r#""rule_names":["Quoting"]"#), "{stats}");
    // Only the evaluation shows that the sums of the teams lose the small values.
    fill(&node, "wide", [1e30, 1.0, 1.0, -1e30, 1.0, 1.0]).await;
    node.data_as(None, "query", &[("query", "sum(wide{team='a'}) / sum(wide)")]).await;
    assert_eq!(advice(&node, "wide").await, json!({"withheld": "the rule would change the result of sum(wide)"}));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_decides_access_or_retention_is_kept_although_nobody_has_read_it() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("web.yml");
    let access = r#"
bearer_tokens: # each token is its name
  root: 4813494d137e1631bba301d5acab6e7bb7aa74ce1185d456565ef51d737677b2
  a: ca978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bb
  other: d9298a10d1b0735837dc4bd85dac641b0f3cef27a47e5d53a54f2f3f5b2fcffa
access:
  root: {roles: [read, write, admin], all_tenants: true}
  a: {roles: [read, write], tenants: [anonymous], selectors: ['{team="a"}', '{__name__="public"}']}
  other: {roles: [read, write], tenants: [other], selectors: ['{pod="1"}']}
"#;
    std::fs::write(&file, access).unwrap();
    let retention = ("limits.retention_rules", r#"[{match: '{env="dev"}', keep: 30d, keep_1h: 1y}]"#);
    let mut node =
        TestNode::start_with(dir.path(), &[("web_config_file", file.to_str().unwrap()), retention], &[]).await;
    let login = [(reqwest::header::AUTHORIZATION, "Bearer root".parse().unwrap())];
    node.client = reqwest::Client::builder().no_proxy().default_headers(login.into_iter().collect()).build().unwrap();
    assert_eq!(advice_after(&node, "m", "sum(m)").await["rules"], json!({"m:sum": "sum by (env, team) (m)"}));
    let stats = node.get("/api/v1/search/metric_names?include_stats=true&include_labels=true").await.body;
    assert!(stats.contains(r#""names":["pod"]"#), "{stats}");
    assert_eq!(advice(&node, "m").await["keep_1h"], "100y");
    let named = advice_after(&node, "public", "sum(public)").await;
    assert_eq!(named["withheld"], "its access or its retention depends on its name");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_metric_gets_no_rule_if_it_arrives_late_but_does_if_its_pods_are_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    // How many minutes ago the samples of each pod begin and end.
    for (metric, query, pods, is_late) in [
        ("all", "sum(all offset 10m)", [(25_i64, 7_i64); 3], true),
        ("one", "sum(one)", [(25, 0), (25, 0), (25, 7)], true),
        ("rated", "sum(rate(rated[10m]))", [(40, 4); 3], true),
        ("replaced", "sum(replaced)", [(25, 0), (25, 7), (6, 0)], false),
    ] {
        let now = now_ms();
        let all = pods.into_iter().zip(["a", "b", "c"]).map(|((first, last), pod)| {
            let samples = Vec::from_iter((last..=first).rev().map(|minutes| (now - minutes * 60_000, 1.0)));
            series(&[("__name__", metric), ("pod", pod)], &samples)
        });
        assert_eq!(node.write(all.collect()).await.status, 204);
        node.data_as(None, "query", &[("query", query)]).await;
        let found = advice(&node, metric).await;
        assert_eq!(found["withheld"].as_str().map(|text| text.contains("late")), is_late.then_some(true), "{found}");
    }
    node.stop().await;
}

/// The samples that arrive in a step of five minutes, besides those of the steady pods: pod, age in seconds and value.
fn odd_samples(case: &str, step: i64) -> Vec<(i64, i64, f64)> {
    let stale = f64::from_bits(0x7ff0_0000_0000_0002);
    match (case, step) {
        ("late", _) | ("restarted", 5 | 6) => vec![(100, 420, 2.0)],
        // It was scraped a second before the last evaluation.
        ("in_flight", _) => vec![(100, 301, 2.0)],
        // One pod ends with a backdated marker, and one without any.
        ("churning", _) => vec![(100 + step, 120, 2.0), (99 + step, 390, stale), (200 + step, 120, 2.0)],
        _ => Vec::new(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_may_move_only_after_an_hour_in_which_no_series_was_regularly_late() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    for case in ["late", "restarted", "in_flight", "churning"] {
        let (now, record) = (now_ms(), format!("{case}:samples_in_time"));
        let expr = format!("sum(count_over_time({case}[5m] offset 1m))");
        let pod = |pod: i64, samples: &[(i64, f64)]| {
            series(&[("__name__", case), ("pod", pod.to_string().as_str())], samples)
        };
        let steady = Vec::from_iter((0..35_i64).rev().map(|age| (now - age * 120_000, 1.0)));
        assert_eq!(node.write((0..99).map(|name| pod(name, &steady)).collect()).await.status, 204);
        node.data_as(None, "query", &[("query", format!("min({case})").as_str())]).await;
        // Replays an hour of the checking rule.
        for step in 0..12_i64 {
            let t = now - (11 - step) * 300_000;
            for (name, age, value) in odd_samples(case, step) {
                assert_eq!(node.write(vec![pod(name, &[(t - age * 1000, value)])]).await.status, 204);
            }
            if step == 11 {
                assert_ne!(advice(&node, case).await["verified"], true, "{case}");
            }
            let time = format!("{}.{:03}", t / 1000, t % 1000);
            let form = [("query", expr.as_str()), ("time", time.as_str()), ("track", "false")];
            let found = node.data_as(None, "query", &form).await;
            let count: f64 = found["result"][0]["value"][1].as_str().unwrap().parse().unwrap();
            assert_eq!(node.write(vec![series(&[("__name__", record.as_str())], &[(t, count)])]).await.status, 204);
        }
        let found = advice(&node, case).await;
        if case == "late" {
            assert!(found["withheld"].as_str().is_some_and(|text| text.contains("keep arriving")), "{found}");
        } else {
            assert_eq!(found["verified"], true, "{case}: {found}");
            assert_eq!(found["check"], json!({"record": record, "expr": expr}));
        }
    }
    node.stop().await;
}
