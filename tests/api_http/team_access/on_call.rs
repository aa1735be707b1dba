//! Alerts, silences, rules and targets, and every other route that receives no samples.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::{Value, json};

use super::writes::receives_samples;
use super::{TEAMS, get, request, send, serve, start, wait_for};
use crate::access_matrix::{allowed_roles, operations};
use crate::{Reply, TestNode, now_ms};

const SILENCES: &str = "/alertmanager/api/v2/silences";
const ALERTS: &str = "/alertmanager/api/v2/alerts";
/// The routes that must show a team something of its own.
const NEEDED: &str = "rules alerts alerting/alerts alerting/instances alerting/rules alerting/groups alerting/log \
    alerting/try alertmanager/alerts alertmanager/silences alertmanager/story targets targets/metadata scrape_pools \
    status/targets metrics search/metric_names v2/alerts v2/alerts/groups v2/silences";

/// Each team has a target, a pushed group and a group of rules. One more rule fires for both, and one fails.
async fn start_firing(dir: &Path) -> TestNode {
    let (target, teams) = (serve("# HELP depth Of a queue.\n# TYPE depth gauge\ndepth 9\n").await, ["ours", "foreign"]);
    let jobs = teams
        .map(|team| json!({"job_name": team, "static_configs": [{"targets": [target], "labels": {"team": team}}]}));
    let alerts = teams.map(|team| json!({"alert": team, "expr": format!("depth{{team='{team}'}}")}));
    let failing = json!({"alert": "Failing", "expr": "depth + on () depth", "labels": {"team": "ours"}});
    let groups = json!([
        {"name": "ours", "rules": [alerts[0], alerts[1], {"alert": "Both", "expr": "depth"}, failing]},
        {"name": "foreign", "rules": [{"record": "foreign:depth", "expr": "depth{team='foreign'}"}]},
    ]);
    let routing = json!({
        "route": {"receiver": "all", "routes": [{"receiver": "foreign", "matchers": ["team=foreign"]}]},
        "receivers": [{"name": "all"}, {"name": "foreign"}],
        "inhibit_rules": [{"source_matchers": ["alertname=foreign"], "target_matchers": ["alertname=ours"]}],
    });
    let (rule_file, routing_file) = (dir.join("rules.yml"), dir.join("alertmanager.yml"));
    std::fs::write(&rule_file, json!({"groups": groups}).to_string()).unwrap();
    std::fs::write(&routing_file, routing.to_string()).unwrap();
    let config = json!({
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"}, "builtin_alerts_for": "1s",
        "pushgateway": {"interval": "1s"},
        "scrape_configs": jobs, "rule_files": [rule_file], "alertmanager": {"config_file": routing_file},
    });
    let node = start(dir, config).await;
    for team in teams {
        let push = request(&node, "root", "PUT", &format!("/metrics/job/batch/team/{team}"));
        assert_eq!(send(push.body(format!("{team}_done 1\n"))).await.status, 200);
        let series = request(&node, "root", "POST", "/api/v1/import/prometheus");
        assert_eq!(
            send(series.body(format!("{team}_size{{team=\"{team}\"}} 1 {}\n", now_ms() - 9000))).await.status,
            204
        );
        wait_for(&node, &format!("{ALERTS}?filter=alertname={team}"), &[team]).await;
    }
    wait_for(&node, &format!("{ALERTS}?filter=alertname=Both"), &teams).await;
    wait_for(&node, &format!("{ALERTS}?filter=alertname=MetrolithRuleFailing"), &["foreign"]).await;
    node
}

fn silence(name: &str, pattern: &str, comment: &str) -> Value {
    json!({
        "matchers": [{"name": name, "value": pattern, "isRegex": true}], "createdBy": "somebody", "comment": comment,
        "startsAt": "2020-01-01T00:00:00Z", "endsAt": "2100-01-01T00:00:00Z",
    })
}

async fn post(node: &TestNode, token: &str, silence: &Value) -> Reply {
    send(request(node, token, "POST", SILENCES).json(silence)).await
}

/// Query strings of which each route accepts at least one.
async fn queries(node: &TestNode) -> Vec<String> {
    let range = format!("start={}&end={}", now_ms() / 1000 - 30, now_ms() / 1000 + 30);
    let fixed = ["", "alertmanager=true", "grouped=true", "state=dropped", "include_stats=true", "match[]=depth"];
    let mut all = Vec::from_iter(fixed.map(str::to_owned));
    all.push(format!("query=count by (team) ({{team!=''}})&interval=1s&{range}"));
    all.push(format!("query=depth&step=1&label=team&label_names[]=team&{range}"));
    for alert in get(node, "root", &format!("{ALERTS}?filter=alertname=~ours|foreign")).await.json().as_array().unwrap()
    {
        all.push(format!("fingerprint={}", alert["fingerprint"].as_str().unwrap()));
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn no_route_shows_or_changes_what_another_team_has() {
    let dir = tempfile::tempdir().unwrap();
    let node = start_firing(dir.path()).await;
    assert_eq!(post(&node, "negative", &silence("team", "ours", "ours")).await.status, 200);
    let wide = post(&node, "root", &silence("team", "ours|foreign", "foreign")).await.json();
    send(request(&node, "root", "GET", "/api/v1/query?query=depth").header("X-Dashboard-Title", "foreign")).await;
    wait_for(&node, "/api/v1/targets/metadata", &["foreign_done"]).await;
    let (queries, before) = (queries(&node).await, get(&node, "root", SILENCES).await.body);
    for (token, _) in TEAMS {
        let mut shown = BTreeSet::new();
        for (method, path) in operations().into_iter().filter(|(method, path)| !receives_samples(method, path)) {
            let is_silence = path.contains("/v2/silence");
            let url = match path.split_once("/silence/") {
                Some((start, _)) => format!("{start}/silence/{}", wide["silenceID"].as_str().unwrap()),
                None => path.replace("{name}", "team").replace(['{', '}'], ""),
            };
            let only_reads =
                allowed_roles(&method, &path).contains(&"read") || path.ends_with("/query") || path.ends_with("/ping");
            let is_document = path == "/runbook" || path.ends_with(".yaml");
            // Parameters are tried with the selector that admits most, and where a team must find something.
            let route = path.replace("/api/v1/", "").replace("/alertmanager/api/", "");
            let is_thorough = token == "negative" || NEEDED.split(' ').any(|needed| needed == route);
            for query in queries.iter().take(if is_thorough && !path.starts_with("/ui") { usize::MAX } else { 1 }) {
                let reply = send(request(&node, token, &method, &format!("{url}?{query}"))).await;
                assert!(
                    is_document || !reply.body.contains("foreign"),
                    "{token}: {method} {url}?{query}: {}",
                    reply.body
                );
                if reply.status == 403 || is_document {
                    break;
                }
                assert!(is_silence || (only_reads && method != "DELETE"), "{token}: {method} {path}: {}", reply.status);
                if reply.status == 200 && reply.body.contains("ours") {
                    shown.insert(route.clone());
                }
            }
        }
        assert_eq!(NEEDED.split(' ').find(|route| !shown.contains(*route)), None, "{token}");
    }
    assert_eq!(get(&node, "root", SILENCES).await.body, before);
    for path in ["/metrics", "/api/v1/events?topic=queries", "/api/v1/alerts?extra_label=a=b"] {
        assert_eq!(get(&node, "equal", path).await.status, 403, "{path}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_team_acknowledges_only_its_own_alerts_and_under_its_own_name() {
    let dir = tempfile::tempdir().unwrap();
    let node = start_firing(dir.path()).await;
    let mut acknowledgement = silence("alertname", "Both", "on it");
    acknowledgement["annotations"] = json!({"until": "resolved"});
    let id = post(&node, "equal", &acknowledgement).await.json()["silenceID"].take();
    let loud = get(&node, "root", &format!("{ALERTS}?filter=alertname=Both&silenced=false")).await.body;
    assert!(loud.contains("foreign") && !loud.contains("ours"), "{loud}");
    for list in ["alerting/alerts?alertmanager=true", "alerting/instances?alertmanager=true", "alertmanager/alerts"] {
        let body = get(&node, "equal", &format!("/api/v1/{list}")).await.body;
        assert_eq!(body.matches(r#""acknowledgedBy":["equal"]"#).count(), 1, "{body}");
    }

    let mut takeover = silence("team", "ours", "c");
    takeover["id"] = post(&node, "root", &silence("team", "foreign", "c")).await.json()["silenceID"].take();
    for (token, silence, status) in [
        ("equal", takeover, 404),
        ("equal", silence("team", "foreign", "c"), 400),
        ("equal", silence("alertname", ".*", "c"), 400),
        ("negative", silence("alertname", "MetrolithRuleFailing", "c"), 400),
        ("several", silence("alertname", "Both", "c"), 400),
        ("several", silence("team", "ours", "c"), 200),
    ] {
        assert_eq!(post(&node, token, &silence).await.status, status, "{token}: {silence}");
    }
    let own = format!("/alertmanager/api/v2/silence/{}", id.as_str().unwrap());
    assert_eq!(send(request(&node, "equal", "DELETE", &own)).await.status, 200);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_team_learns_that_a_scrape_was_refused_but_not_why() {
    let (dir, target) = (tempfile::tempdir().unwrap(), serve("m{foreign=\"1\"} 1\nm{foreign=\"2\"} 1\n").await);
    let config = json!({
        "global": {"scrape_interval": "1s"}, "limits": {"max_global_series_per_metric": 1},
        "scrape_configs": [{"job_name": "ours", "static_configs": [{"targets": [target], "labels": {"team": "ours"}}]}],
    });
    let node = start(dir.path(), config).await;
    for path in ["/api/v1/targets", "/api/v1/status/targets"] {
        wait_for(&node, path, &["max_global_series_per_metric"]).await;
        let body = get(&node, "equal", path).await.body;
        assert!(body.contains(r#""lastWriteError":"not all samples are stored"#), "{body}");
        assert!(!body.contains("foreign") && !body.contains("max_global_series_per_metric"), "{body}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_external_label_makes_no_alert_a_teams() {
    let dir = tempfile::tempdir().unwrap();
    let rules = json!([
        {"alert": "foreign", "expr": "vector(1)"},
        {"alert": "ours", "expr": "vector(1)", "labels": {"team": "ours"}},
    ]);
    let (rule_file, routing_file) = (dir.path().join("rules.yml"), dir.path().join("alertmanager.yml"));
    std::fs::write(&rule_file, json!({"groups": [{"name": "g", "rules": rules}]}).to_string()).unwrap();
    std::fs::write(&routing_file, "{route: {receiver: all}, receivers: [{name: all}]}").unwrap();
    let config = json!({
        "global": {"evaluation_interval": "1s"}, "external_labels": {"public": "1", "team": "platform"},
        "rule_files": [rule_file], "alertmanager": {"config_file": routing_file},
    });
    let node = start(dir.path(), config).await;
    wait_for(&node, ALERTS, &["ours", "foreign"]).await;
    for path in [ALERTS, "/api/v1/alertmanager/alerts", "/api/v1/alerting/alerts?alertmanager=true"] {
        let body = get(&node, "several", path).await.body;
        assert!(body.contains("ours") && !body.contains("foreign"), "{path}: {body}");
    }
    assert_eq!(post(&node, "several", &silence("public", "1", "c")).await.status, 200);
    let loud = get(&node, "root", &format!("{ALERTS}?filter=alertname=~ours|foreign&silenced=false")).await.body;
    assert!(loud.contains("foreign") && !loud.contains("ours"), "{loud}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_that_cannot_use_the_web_ui_is_named_and_can_sign_out() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), json!({"ui": {"sign_out_url": "/out?a&b"}})).await;
    let page = send(request(&node, "mirror", "GET", "/ui/alerts").header("Accept", "text/html")).await;
    assert_eq!(page.status, 403);
    assert!(page.body.contains("mirror") && page.body.contains(r#"href="/out?a&amp;b""#), "{page:?}");
    node.stop().await;
}
