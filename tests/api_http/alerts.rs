//! Pages of rules and alerts, and trials of rules on past data.

use std::time::Duration;

use serde_json::{Value, json};

use super::requests::series;
use super::{TestNode, now_ms, seconds};

const MINUTE: i64 = 60_000;

impl TestNode {
    /// Like `data_as`, for the default tenant.
    pub(super) async fn data_of(&self, path: &str, parameters: &[(&str, &str)]) -> Value {
        self.data_as(None, path, parameters).await
    }

    /// Checks that a request is rejected with a message that contains `fragment`.
    pub(super) async fn assert_rejects(&self, path: &str, parameters: &[(&str, &str)], fragment: &str) {
        let reply = self.api_get(path, parameters).await;
        let has_fragment = reply.status == 400 && reply.json()["error"].as_str().unwrap().contains(fragment);
        assert!(has_fragment, "{path} {parameters:?}: {} {}", reply.status, reply.body);
    }
}

/// The value at a JSON pointer in each element of a list.
pub(super) fn column(list: &Value, pointer: &str) -> Value {
    list.as_array().unwrap().iter().map(|item| item.pointer(pointer).unwrap().clone()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_the_last_group_ends_its_series() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let until_series = |count: usize| {
        let node = &node;
        tokio::time::timeout(Duration::from_secs(120), async move {
            let query = [("query", "{__name__=~'one|ALERTS', kind='test'}")];
            while node.data_of("query", &query).await["result"].as_array().unwrap().len() != count {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        })
    };
    let rules = "[{record: one, expr: 'vector(1)', labels: {kind: test}}, {alert: A, expr: one}]";
    node.set_rule_group("anonymous", &format!("{{name: g, interval: 1s, rules: {rules}}}")).await;
    until_series(2).await.unwrap();
    let reply = node.client.delete(format!("{}/config/v1/rules/tests/g", node.url)).send().await.unwrap();
    assert_eq!(reply.status().as_u16(), 202);
    until_series(0).await.unwrap();
    node.stop().await;
}

/// Starts a node with five evaluated rules over the series `load{host="h0"…"h4"}`, whose values are 0 to 4.
async fn start_with_rules(dir: &std::path::Path) -> TestNode {
    let node = TestNode::start(dir).await;
    let load = |n| series(&[("__name__", "load"), ("host", &format!("h{n}"))], &[(now_ms() - 5000, f64::from(n))]);
    assert_eq!(node.write((0..5).map(load).collect()).await.status, 204);
    node.set_rule_group(
        "anonymous",
        "{name: hosts, interval: 1s, rules: [\
         {alert: Busy, expr: 'last_over_time(load[1h]) > 1', labels: {severity: warning}, \
          annotations: {summary: '{{ $labels.host }} at {{ $value }}'}}, \
         {alert: Busy, expr: 'last_over_time(load[1h]) > 3', labels: {severity: page}}, \
         {alert: Slow, expr: 'last_over_time(load[1h]) > 2', for: 1h, labels: {severity: critical}}]}",
    )
    .await;
    node.set_rule_group(
        "anonymous",
        "{name: other, interval: 1s, rules: [{record: total, expr: 'sum(last_over_time(load[1h]))'}, \
         {alert: Broken, expr: 'last_over_time(load[1h]) + on () last_over_time(load[1h])'}]}",
    )
    .await;
    // Reading a group through the configuration API waits until this node has applied both changes.
    let saved = node.get("/config/v1/rules/tests/hosts?format=json").await.json();
    assert_eq!((&saved["data"]["interval"], &saved["data"]["rules"][2]["for"]), (&json!("1s"), &json!("1h")));
    let evaluated = async {
        while node.data_of("alerting/rules", &[("health", "unknown")]).await["total"] != 0 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), evaluated).await.unwrap();
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alerts_are_grouped_by_rule_and_filtered_and_paged() {
    let dir = tempfile::tempdir().unwrap();
    let node = start_with_rules(dir.path()).await;
    let all = node.data_of("alerting/alerts", &[]).await;
    assert_eq!(column(&all["groups"], "/rule/name"), json!(["Busy", "Busy", "Slow"]));
    assert_eq!(column(&all["groups"], "/severity"), json!(["critical", "warning", "critical"]));
    assert_eq!(column(&all["groups"], "/alerts/firing"), json!([1, 3, 0]));
    assert_eq!(all["counts"]["firing"], json!({"critical": 1, "warning": 3, "info": 0}));
    assert_eq!(all["counts"]["pending"]["critical"], 2);
    assert_eq!((&all["rules"]["total"], &all["rules"]["failing"]), (&json!(4), &json!(1)));
    let warning = &all["groups"][1];
    assert_eq!(warning["commonLabels"], json!({"alertname": "Busy", "severity": "warning"}));
    assert_eq!(warning["annotations"], json!({"summary": "h2 at 2"}));

    let pending = node.data_of("alerting/alerts", &[("state", "pending")]).await;
    assert_eq!((&pending["total"], &pending["counts"]), (&json!(1), &all["counts"]));
    let page = node.data_of("alerting/alerts", &[("offset", "1"), ("limit", "1")]).await;
    assert_eq!((&page["total"], column(&page["groups"], "/severity")), (&json!(3), json!(["warning"])));

    let by_host = node.data_of("alerting/alerts", &[("by", "host")]).await;
    assert_eq!(column(&by_host["groups"], "/value"), json!(["h4", "h4", "h4", "h2", "h3", "h3"]));
    assert_eq!(column(&by_host["groups"], "/rule/name"), json!(["Busy", "Busy", "Slow", "Busy", "Busy", "Slow"]));
    assert_eq!((&by_host["total"], warning.get("value")), (&json!(6), None));

    let rule = warning["rule"]["id"].as_str().unwrap();
    let page = node.data_of("alerting/instances", &[("rule", rule), ("offset", "1")]).await;
    assert_eq!(column(&page["alerts"], "/annotations/summary"), json!(["h3 at 3", "h4 at 4"]));
    let fingerprint = page["alerts"][0]["fingerprint"].as_str().unwrap();
    for (filter, total) in [
        (("rule", rule), 3),
        (("fingerprint", fingerprint), 1),
        (("match[]", r#"{host!="h4"}"#), 3),
        (("severity", "critical"), 3),
        (("search", "H2"), 1),
        (("offset", "99"), 6),
    ] {
        assert_eq!(node.data_of("alerting/instances", &[filter]).await["total"], total, "{filter:?}");
    }
    let log = node.data_of("alerting/log", &[("fingerprint", fingerprint)]).await;
    assert_eq!(column(&log["events"], "/labels"), json!([page["alerts"][0]["labels"]]));

    for path in ["alerting/alerts", "alerting/instances", "alerting/rules", "alerting/groups"] {
        assert_eq!(node.api_get_as(Some("other"), path, &[]).await.json()["data"]["total"], 0, "{path}");
        node.assert_rejects(path, &[("limit", "501")], "from 0 to 500").await;
        node.assert_rejects(path, &[("offset", "-1")], "\"offset\"").await;
        node.assert_rejects(path, &[("state", "red")], "not one of firing, pending").await;
        node.assert_rejects(path, &[("rule", "Busy")], "hexadecimal").await;
        node.assert_rejects(path, &[("match", "{}")], "unknown parameter \"match\"").await;
    }
    node.assert_rejects("alerting/alerts", &[("match[]", "{host=")], "\"match[]\"").await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rules_and_groups_are_filtered_and_paged() {
    let dir = tempfile::tempdir().unwrap();
    let node = start_with_rules(dir.path()).await;
    for (filter, names) in [
        (&[][..], json!(["Busy", "Busy", "Slow", "total", "Broken"])),
        (&[("offset", "2"), ("limit", "2")], json!(["Slow", "total"])),
        (&[("health", "err")], json!(["Broken"])),
        (&[("type", "record")], json!(["total"])),
        (&[("state", "pending"), ("state", "inactive")], json!(["Slow", "Broken"])),
        (&[("search", "SUM(")], json!(["total"])),
        (&[("file", "tests"), ("group", "other")], json!(["total", "Broken"])),
    ] {
        assert_eq!(column(&node.data_of("alerting/rules", filter).await["rules"], "/name"), names, "{filter:?}");
    }
    let failing = node.data_of("alerting/groups", &[("health", "err")]).await;
    assert_eq!((&failing["total"], &failing["counts"]["groups"]), (&json!(1), &json!(2)));
    assert_eq!(failing["counts"]["health"], json!({"ok": 4, "err": 1, "unknown": 0}));
    assert_eq!(failing["counts"]["type"], json!({"alerting": 4, "recording": 1}));
    let group = &failing["groups"][0];
    assert_eq!(
        json!([group["name"], group["rules"], group["matching"], group["origin"]]),
        json!(["other", 2, 1, "api"])
    );
    assert!(group["nextEvaluation"].as_str() > group["lastEvaluation"].as_str(), "{group}");
    node.stop().await;
}

/// The periods of an alert, as minutes after `origin` at which each became active, fired and ended.
fn periods(alert: &Value, origin: i64) -> Value {
    let minute =
        |time: &Value| Some((time.as_str()?.parse::<jiff::Timestamp>().unwrap().as_millisecond() - origin) / MINUTE);
    let periods = alert["periods"].as_array().unwrap().iter();
    periods.map(|period| json!(["activeAt", "firedAt", "endedAt"].map(|field| minute(&period[field])))).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trial_shows_when_a_rule_would_have_fired() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let origin = (now_ms() / MINUTE - 40) * MINUTE;
    let pattern = |host: &str, text: &str| {
        let samples = (0..).zip(text.bytes()).map(|(n, digit)| (origin + n * MINUTE, f64::from(digit - b'0')));
        series(&[("__name__", "bad"), ("host", host)], &samples.collect::<Vec<_>>())
    };
    assert_eq!(
        node.write(vec![pattern("a", "0110111101100000111"), pattern("b", "0100000000000000000")]).await.status,
        204
    );
    let (start, end) = (seconds(origin), seconds(origin + 18 * MINUTE));
    let try_rule = async |more: &[(&str, &str)]| {
        let form = [more, &[("query", "bad > 0"), ("start", &start), ("end", &end), ("interval", "1m")]].concat();
        let reply = node.post_form("alerting/try", &form).await;
        assert_eq!(reply.status, 200, "{}", reply.body);
        reply.json()["data"].take()
    };
    let held = try_rule(&[("for", "2m"), ("alert", "Bad"), ("label", "on={{ $labels.host }}!")]).await;
    assert_eq!(held["alerts"][0]["labels"], json!({"alertname": "Bad", "host": "a", "on": "a!"}));
    assert_eq!(periods(&held["alerts"][0], origin), json!([[1, null, 3], [4, 6, 8], [9, null, 11], [16, 18, null]]));
    assert_eq!(periods(&held["alerts"][1], origin), json!([[1, null, 2]]));
    assert_eq!(json!([held["evaluations"], held["firings"], held["firingSeconds"]]), json!([19, 2, 120.0]));

    let kept = try_rule(&[("for", "2m"), ("keep_firing_for", "2m")]).await;
    assert_eq!(periods(&kept["alerts"][0], origin), json!([[1, null, 3], [4, 6, 13], [16, 18, null]]));
    let shifted = try_rule(&[("query_offset", "1m"), ("offset", "1")]).await;
    assert_eq!(periods(&shifted["alerts"][0], origin), json!([[2, 2, 3]]));
    // These 2,161 evaluations take two queries, and an alert is firing where the second begins.
    let fine = try_rule(&[("for", "90s"), ("interval", "500ms"), ("query", "bad > 0 or bad offset 2m > 0")]).await;
    assert_eq!(periods(&fine["alerts"][0], origin), json!([[1, 2, 13], [16, 17, null]]));
    let colliding = try_rule(&[("label", "host=same")]).await;
    assert_eq!(colliding["failedEvaluations"], 1, "{colliding}");

    let other = node.api_get_as(Some("other"), "alerting/try", &[("query", "bad > 0"), ("start", &start)]).await;
    assert_eq!(other.json()["data"]["total"], 0);
    for (parameter, fragment) in [
        (("query", "bad >"), "\"query\""),
        (("query", "bad[5m]"), "range vector"),
        (("query", "bad @ end()"), "cannot be tried"),
        (("interval", "1ms"), "maximum of 50000"),
        (("interval", "0"), "at least 1ms"),
        (("for", "-1"), "negative"),
        (("end", "1"), "between start and end"),
        (("label", "x"), "name=value"),
        (("label", "x={{"), "\"label\""),
        (("label", "x={{ query \"up\" }}"), "calls query"),
    ] {
        node.assert_rejects("alerting/try", &[parameter, ("query", "bad > 0"), ("start", &start)], fragment).await;
    }
    let too_long = node.api_get("alerting/try", &[("query", "bad > 0"), ("start", "0")]).await.json();
    assert_eq!(
        too_long["details"],
        json!({"reason": "too_many_evaluations", "interval": 60.0, "maxEvaluations": 50_000})
    );
    assert_eq!(node.api_get("alerting/try", &[]).await.json().get("details"), None);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_of_a_rule_omits_another_rule_of_its_name() {
    let dir = tempfile::tempdir().unwrap();
    let node = start_with_rules(dir.path()).await;
    let groups = node.data_of("alerting/alerts", &[]).await["groups"].take();
    for (at, severities) in [(0, json!(["page"])), (1, json!(["warning", "warning", "warning"]))] {
        let log = node.data_of("alerting/log", &[("rule", groups[at]["rule"]["id"].as_str().unwrap())]).await;
        assert_eq!(column(&log["events"], "/labels/severity"), severities);
    }
    assert_eq!(node.data_of("alerting/log", &[("alert", "Busy")]).await["events"].as_array().unwrap().len(), 4);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_fields_of_a_rule_are_read_as_in_a_rule_file() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let parse = async |name, text| node.post_form("alerting/parse_fields", &[(name, text)]).await.json()["data"].take();
    for (text, labels) in [
        ("", json!({})),
        ("team: db ", json!({"team": "db"})),
        ("size: 5\u{a0}GB", json!({"size": "5\u{a0}GB"})),
        ("    team:     db  # not ops\n    severity: 1\n", json!({"team": "db", "severity": "1"})),
        ("a: |\n  one\n  two\nb: '{{ $value }}'", json!({"a": "one\ntwo\n", "b": "{{ $value }}"})),
    ] {
        assert_eq!(parse("labels", text).await, json!({"labels": labels, "annotations": {}, "errors": {}}), "{text}");
    }
    for (name, text, reason) in [
        ("labels", "severity: page\n  team: db", "line 2"),
        ("labels", "  severity: page\nteam: db", "same indentation"),
        ("labels", "team: db\n---\nseverity: page", "more than one"),
        ("labels", "team=db", "line 1: expected keys and values"),
        ("labels", "labels:\n  team: db", "expected a string"),
        ("labels", "team: db\nteam: ops", "line 2: this key is already set"),
        ("labels", "team: “db”", "curly quotes"),
        ("labels", "team: db\u{a0}", "special space (U+00A0)"),
        ("labels", "\u{3000}team: db", "special space (U+3000)"),
        ("annotations", "summary: {{ $labels.job }} is down", "Quote a value that starts with {{"),
        ("for", "30s5m", r#""30s5m" is not a duration"#),
        ("interval", "5", "is not a duration"),
    ] {
        let errors = &parse(name, text).await["errors"];
        assert!(errors[name].as_str().is_some_and(|error| error.contains(reason)), "{text}: {errors}");
    }
    node.stop().await;
}
