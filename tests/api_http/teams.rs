//! Relabelling of pushes, limits on groups of series, blocked queries, and the use of metrics.

use std::path::Path;
use std::time::Duration;

use metrolith::config::Config;
use serde_json::{Value, json};

use super::requests::series;
use super::{Reply, TestNode, now_ms};

async fn start(dir: &Path, limits: &str) -> TestNode {
    let file = dir.join("config.yml");
    std::fs::write(&file, format!("pushgateway: {{interval: 1s}}\noverrides:\n  anonymous:{limits}")).unwrap();
    TestNode::start_from(Config::load(Some(&file), &|_| None, &TestNode::flags(dir, &[])).unwrap().config)
        .await
        .unwrap()
}

async fn push(node: &TestNode, metric: &str, team: &str, pods: usize) -> Reply {
    let t = now_ms();
    node.write(
        (0..pods)
            .map(|pod| series(&[("__name__", metric), ("pod", &pod.to_string()), ("team", team)], &[(t, 1.0)]))
            .collect(),
    )
    .await
}

async fn await_text(node: &TestNode, path: &str, text: &str) {
    for _ in 0..600 {
        if node.get(path).await.body.contains(text) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    panic!("{path} lacks {text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn pushes_are_relabelled_once_and_equal_series_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let limits = "
    drop_labels: [pod]
    metric_relabel_configs:
    - {action: drop, source_labels: [team], regex: 1.10}
    - {source_labels: [team], target_label: team, replacement: '${1}x'}";
    let node = start(dir.path(), limits).await;
    for team in ["a", "a", "1.10"] {
        assert_eq!(push(&node, "m_v", team, 1).await.status, 204);
    }
    for (path, body) in [
        ("metrics/job/k/pod/1", "grouped 1\n"),
        ("metrics/job/k/pod/2", "grouped 2\n"),
        ("write", "m,pod=1,team=b v=1"),
        ("api/v1/import/prometheus", "m_v{pod=\"1\",team=\"c\"} 1"),
        ("metrics/job/j", "m_v{pod=\"1\",team=\"d\"} 1\n"),
    ] {
        assert!(
            node.client.post(format!("{}/{path}", node.url)).body(body).send().await.unwrap().status().is_success(),
            "{path}"
        );
    }
    assert_eq!(push(&node, "twice", "a", 2).await.status, 204);
    await_text(&node, "/api/v1/cluster", "relabelling makes twice{").await;
    await_text(&node, "/api/v1/cluster", "relabelling makes grouped{").await;
    await_text(&node, "/api/v1/label/team/values", "dx").await;
    assert_eq!(node.data_as(None, "label/team/values", &[("match[]", "m_v")]).await, json!(["ax", "bx", "cx", "dx"]));
    assert_eq!(node.data_as(None, "label/pod/values", &[]).await, json!([]));

    let rules = [
        ("selector", "m_v"),
        ("drop_labels", "[team]"),
        ("metric_relabel_configs", "- {action: drop, source_labels: [job], regex: j}"),
    ];
    let report = node.data_as(None, "relabel_dry_run", &rules).await;
    assert_eq!(
        json!(["unchanged", "changed", "dropped", "merged"].map(|effect| &report[effect]["series"])),
        json!([0, 1, 1, 2])
    );
    let rules = [rules[0], ("metric_relabel_configs", "- {action: labelkeep, regex: team}")];
    assert_eq!(node.data_as(None, "relabel_dry_run", &rules).await["dropped"]["series"], 4, "they have no name");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn series_that_become_equal_on_different_nodes_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = TestNode::with_querier(dir.path(), &[("limits.drop_labels", "[pod]")], "none").await;
    // The order of the first few writes proves nothing if the nodes' clocks differ by more than they take. So go on
    // sending, as pods do. Each node gets only one of the series, and can learn of the merge only from the other.
    let start = now_ms();
    for round in 0.. {
        for (at, node) in (0_i64..).zip(&nodes) {
            let sent = series(&[("__name__", "m"), ("pod", &at.to_string())], &[(start + 2 * round + at, 1.0)]);
            assert_eq!(node.write(vec![sent]).await.status, 204);
        }
        if nodes[0].get("/api/v1/cluster").await.body.contains("relabelling makes") {
            break;
        }
        assert!(round < 600, "the merge is not reported");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    for node in nodes.into_iter().rev() {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn relabelling_reads_the_tenant_from_a_label_that_is_not_stored() {
    let dir = tempfile::tempdir().unwrap();
    let rules = "[{source_labels: [__meta_tenant_id], target_label: team}]";
    let node = start(dir.path(), &format!(" {{metric_relabel_configs: {rules}}}")).await;
    let forged = series(&[("__meta_tenant_id", "other"), ("__name__", "m")], &[(now_ms(), 1.0)]);
    assert_eq!(node.write(vec![forged]).await.status, 204);
    let push = node.client.post(format!("{}/metrics/job/grouped", node.url)).body("m 1\n");
    assert_eq!(push.send().await.unwrap().status(), 200);
    await_text(&node, "/api/v1/series?match[]=m", "grouped").await;
    assert_eq!(
        node.data_as(None, "series", &[("match[]", "m{team='anonymous',__meta_tenant_id=''}")])
            .await
            .as_array()
            .unwrap()
            .len(),
        2
    );
    let report = node.data_as(None, "relabel_dry_run", &[("selector", "m"), ("metric_relabel_configs", rules)]).await;
    assert_eq!(report["unchanged"]["series"], 2);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_and_label_sets_have_limits_of_their_own() {
    let dir = tempfile::tempdir().unwrap();
    let limits = "
    max_global_series_per_metric: 30
    limits_per_label_set:
    - {label_set: {team: a}, limits: {max_series: 40}}
    - {label_set: {}, limits: {max_series: 5}}";
    let node = start(dir.path(), limits).await;
    for (metric, team, sent, stored, limit) in
        [("m", "a", 50, 30, "per_metric"), ("n", "a", 20, 10, "per_label_set"), ("o", "b", 20, 5, "per_label_set")]
    {
        let reply = push(&node, metric, team, sent).await;
        assert!(reply.status == 400 && reply.body.contains(limit), "{reply:?}");
        assert_eq!(node.data_as(None, "series", &[("match[]", metric)]).await.as_array().unwrap().len(), stored);
    }
    let bucket = |n: usize| {
        series(&[("__name__", "h"), ("le", &(n % 25).to_string()), ("pod", &(n / 25).to_string())], &[(now_ms(), 1.0)])
    };
    let reply = node.write((0..100).map(bucket).collect()).await;
    assert!(reply.body.contains("its label pod"), "{reply:?}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_are_blocked_and_rules_are_not() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), " {blocked_queries: [{pattern: 'vector( 1 )', reason: costly}]}").await;
    let added = json!({"blocked_queries": [{"pattern": "a", "expires_at": "2020-01-01T00:00:00Z"}, {"pattern": "b.*", "regex": true}, {"pattern": "c", "time_range_longer_than": "1h"}]});
    let put = node.client.put(format!("{}/api/v1/admin/tenants/anonymous/limits", node.url)).json(&added);
    assert_eq!(put.send().await.unwrap().status(), 200);
    for (query, end, status) in [
        ("vector(1) ", "1", 400),
        ("a", "1", 200),
        ("b1", "1", 400),
        ("ab", "1", 200),
        ("c", "3600", 200),
        ("c", "3601", 400),
    ] {
        let reply =
            node.api_get("query_range", &[("query", query), ("start", "0"), ("end", end), ("step", "60")]).await;
        assert_eq!((reply.status, reply.body.contains("costly")), (status, query.starts_with('v')), "{query}");
    }
    node.set_rule_group("anonymous", "{name: g, interval: 1s, rules: [{record: recorded, expr: vector(1)}]}").await;
    await_text(&node, "/api/v1/query?query=recorded", "recorded").await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_reads_of_a_querier_count_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let [node, querier] = TestNode::with_querier(dir.path(), &[], "none").await;
    for name in ["a", "b1", "c", "d"] {
        assert_eq!(push(&node, name, name, 3).await.status, 204);
    }
    for query in ["sum by (team) (a)", "{__name__=~'b.+'}", "{team='c'}", "count({__name__=~'.+'})"] {
        let get = querier.client.get(format!("{}/api/v1/query", querier.url)).query(&[("query", query)]);
        assert_eq!(get.header("X-Dashboard-Uid", "shop").send().await.unwrap().status(), 200);
    }
    let path = "/api/v1/search/metric_names?include_stats=true&include_labels=true";
    let expected = querier.get(path).await.body.lines().next().unwrap().to_owned();
    await_text(&node, path, &expected).await;
    querier.stop().await;
    node.stop().await;
    let node =
        TestNode::start_with(dir.path(), &[("bucket", &format!("file://{}/bucket", dir.path().display()))], &[]).await;
    assert!(node.get(path).await.body.starts_with(&expected));
    let results = &expected.parse::<Value>().unwrap()["results"];
    assert_eq!([0, 1, 2, 3].map(|at| results[at]["readers"]["dashboard shop"].is_string()), [true, true, true, false]);
    assert_eq!(results[0]["unread_labels"], json!({"names": ["pod"], "series": 3, "series_left": 1}));
    node.stop().await;
}
