//! The Prometheus, Alertmanager and Grafana files are valid and use only metrics that nodes export.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use metrolith::promql;
use serde_json::{Value, json};

use super::*;
use crate::support::node::Setup;

/// Metrics that come from scraping or other programs, not from nodes.
const EXTERNAL_METRICS: [&str; 1] = ["up"];
/// The suffixes of a histogram's series.
const HISTOGRAM_SUFFIXES: [&str; 3] = ["_bucket", "_count", "_sum"];

/// The rule files: alerts that the nodes evaluate, and alerts that only an external Prometheus can evaluate.
const ALERTS: [&str; 2] = ["compose/alerts.yml", "compose/majority.yml"];

fn dashboard() -> Value {
    serde_json::from_str(&text("compose/grafana/provisioning/dashboards/metrolith.json")).unwrap()
}

/// Returns the expressions of all alerts and panels.
fn expressions() -> Vec<String> {
    let mut found = Vec::new();
    for alerts in ALERTS.map(|file| yaml(file).remove(0)) {
        let rules = list(&alerts, "/groups").iter().flat_map(|group| list(group, "/rules"));
        found.extend(rules.map(|rule| string(rule, "/expr").to_owned()));
    }
    for panel in list(&dashboard(), "/panels") {
        let targets = list(panel, "/targets").iter();
        // Grafana substitutes a duration for this variable.
        found.extend(targets.map(|target| string(target, "/expr").replace("$__rate_interval", "1m")));
    }
    found
}

/// Names of the metrics an expression selects.
fn metrics_of(expression: &str) -> BTreeSet<String> {
    let ast = promql::parse(expression, promql::ParseOptions::default());
    ast.unwrap_or_else(|e| panic!("{expression}: {e}"));
    let is_name_char = |c: char| c.is_alphanumeric() || c == '_';
    let words = expression
        .split(|c| !is_name_char(c))
        .filter(|w| w.starts_with("metrolith_") || w.starts_with("process_") || *w == "up");
    words.map(str::to_owned).collect()
}

/// Whether a `/metrics` page has the family that a series of this name belongs to.
fn has_metric(page: &str, name: &str) -> bool {
    let family = HISTOGRAM_SUFFIXES.iter().find_map(|part| name.strip_suffix(part)).unwrap_or(name);
    [family, name].iter().any(|n| page.contains(&format!("# TYPE {n} ")))
}

/// Asserts that a node's `/metrics` page has every metric that the alerts and panels use.
pub(crate) fn assert_has_metrics(page: &str) {
    let used: BTreeSet<String> = expressions().iter().flat_map(|e| metrics_of(e)).collect();
    assert!(used.len() > 10, "{used:?}");
    let missing: Vec<&String> =
        used.iter().filter(|n| !EXTERNAL_METRICS.contains(&n.as_str()) && !has_metric(page, n)).collect();
    assert!(missing.is_empty(), "no node has {missing:?}");
}

#[test]
fn every_alert_has_a_summary_a_severity_and_a_runbook_entry() {
    let runbook = text("../docs/runbook.md");
    for alerts in ALERTS.map(|file| yaml(file).remove(0)) {
        for rule in list(&alerts, "/groups/0/rules") {
            metrics_of(string(rule, "/expr"));
            assert!(["warning", "critical"].contains(&string(rule, "/labels/severity")));
            assert!(!string(rule, "/annotations/summary").is_empty());
            assert!(runbook.contains(&format!("### {}\n", string(rule, "/alert"))), "{rule}");
            let link = format!("/runbook#{}", string(rule, "/alert").to_lowercase());
            let origin = string(rule, "/annotations/runbook_url").replace(&link, "");
            assert!(["{{ $externalURL }}", "http://127.0.0.1:9009"].contains(&origin.as_str()), "{rule}");
        }
    }
}

#[test]
fn no_alert_mixes_clusters() {
    for alerts in ALERTS.map(|file| yaml(file).remove(0)) {
        for expression in list(&alerts, "/groups/0/rules").iter().map(|rule| string(rule, "/expr")) {
            let count = |parts: &[&str]| parts.iter().map(|part| expression.matches(part).count()).sum::<usize>();
            assert_eq!(count(&[" by (", " on ("]), count(&["(cluster, namespace, job"]), "{expression}");
            assert_eq!(count(&["sum(", "count(", "max(", "min(", "avg("]), 0, "{expression}");
        }
    }
}

#[test]
fn prometheus_accepts_its_configuration_and_alerts() {
    let Some(promtool) = support::tool("promtool") else { return };
    for (subcommand, file) in [("config", "compose/prometheus.yml"), ("rules", ALERTS[0]), ("rules", ALERTS[1])] {
        let out = Command::new(&promtool).args(["check", subcommand]).arg(path(file)).output().unwrap();
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&[out.stdout, out.stderr].concat()));
    }
}

#[test]
fn the_alerts_fire_and_end_with_the_right_labels() {
    assert_rule_tests_pass(&support::root().join("tests/project/deploy/alerts_test.yml"));
}

#[test]
fn a_finding_raises_one_alert_however_many_nodes_export_it() {
    let expressions = expressions();
    let kinds: Vec<&str> =
        expressions.iter().filter_map(|e| e.split_once("finding{kind=\"")?.1.split('"').next()).collect();
    let input = |kind: &&str| {
        let shared = |node| format!(r#"metrolith_health_finding{{kind="{kind}",node_name="c",instance="{node}"}}"#);
        let own = format!(r#"metrolith_health_own_finding{{kind="{kind}",instance="c"}}"#);
        [shared("a"), shared("b"), own].map(|series| json!({"series": series, "values": "0 1x6 0"}))
    };
    let firing = |time: &str, count: usize| {
        let expr = r#"count(ALERTS{alertstate="firing"}) or vector(0)"#;
        json!({"expr": expr, "eval_time": time, "exp_samples": [{"labels": "{}", "value": count}]})
    };
    // Four alerts have no `for`, and the longest has six hours.
    let checks = [firing("0h", 0), firing("1h", 4), firing("7h", kinds.len()), firing("8h", 0)];
    let scraped = json!({"series": r#"up{job="metrolith"}"#, "values": "1x8"});
    let series: Vec<Value> = kinds.iter().flat_map(input).chain([scraped]).collect();
    let test = json!({"interval": "1h", "input_series": series, "promql_expr_test": checks});
    let cases = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(
        &cases,
        json!({"rule_files": ALERTS.map(path), "evaluation_interval": "1h", "tests": [test]}).to_string(),
    )
    .unwrap();
    assert_rule_tests_pass(cases.path());
}

fn assert_rule_tests_pass(cases: &std::path::Path) {
    let out = Command::new(env!("CARGO_BIN_EXE_metrolith")).args(["rules", "test"]).arg(cases).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&[out.stdout, out.stderr].concat()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_built_in_alertmanager_has_the_metrics_of_its_alerts() {
    let (dir, file) = (tempfile::tempdir().unwrap(), path("compose/alertmanager.yml"));
    let setup = Setup::new(dir.path()).flag("shards", "1").flag("limits-alertmanager-max-alerts-count", "1");
    let node = setup.flag("alertmanager-config-file", file.to_str().unwrap()).start().await;
    let expressions = expressions().join(" ");
    let words = expressions.split(|c: char| !c.is_alphanumeric() && c != '_');
    let used: Vec<&str> = words.filter(|word| word.starts_with("alertmanager_")).collect();
    let (json, too_many) = ([("Content-Type", "application/json")], r#"[{"labels":{"a":"1"}},{"labels":{"a":"2"}}]"#);
    support::until(&format!("{used:?}"), Duration::from_secs(60), async || {
        node.api.post("/alertmanager/api/v2/alerts", &json, too_many.into()).await.unwrap();
        let page = node.api.get("/metrics").await.unwrap().1;
        used.iter().all(|name| has_metric(&page, name)).then_some(())
    })
    .await;
}

#[test]
fn prometheus_scrapes_every_node_and_remote_writes_to_the_cluster() {
    let (prometheus, compose) = (yaml("compose/prometheus.yml").remove(0), yaml("compose/compose.yaml").remove(0));
    let services = at(&compose, "/services");
    for job in list(&prometheus, "/scrape_configs") {
        for target in strings(job, "/static_configs/0/targets") {
            assert!(services.get(target.split(':').next().unwrap()).is_some(), "{target}");
        }
    }
    let nodes = strings(&prometheus, "/scrape_configs/0/static_configs/0/targets");
    let expected: Vec<String> = (1..=3).map(|n| format!("metrolith-{n}:{}", PORTS[0])).collect();
    assert_eq!(nodes, expected);
    let url = string(&prometheus, "/remote_write/0/url");
    let path = url.strip_prefix(&format!("http://metrolith:{}", PORTS[0])).unwrap_or_else(|| panic!("{url}"));
    assert_is_route(path);
    for config in [&prometheus, &yaml("compose/metrolith.yaml").remove(0)] {
        let alertmanager = string(config, "/alerting/alertmanagers/0/static_configs/0/targets/0");
        assert_eq!(alertmanager, "alertmanager:9093");
    }
    assert!(services.get("alertmanager").is_some());
}

#[test]
fn every_route_of_the_alertmanager_has_a_receiver() {
    let config = yaml("compose/alertmanager.yml").remove(0);
    let known: Vec<&str> = list(&config, "/receivers").iter().map(|r| string(r, "/name")).collect();
    assert!(known.contains(&string(&config, "/route/receiver")));
    if let Some(amtool) = support::tool("amtool") {
        let out = Command::new(amtool).arg("check-config").arg(path("compose/alertmanager.yml")).output().unwrap();
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    }
}

#[test]
fn grafana_reads_from_the_nodes() {
    let sources = yaml("compose/grafana/provisioning/datasources/metrolith.yaml").remove(0);
    let source = at(&sources, "/datasources/0");
    assert_eq!((string(source, "/type"), string(source, "/url")), ("prometheus", "http://metrolith:9009"));
    let kind = (string(source, "/jsonData/prometheusType"), string(source, "/jsonData/prometheusVersion"));
    assert_eq!(kind, ("Prometheus", "3.14.0"));
    let mut ids = BTreeSet::new();
    for panel in list(&dashboard(), "/panels") {
        assert_eq!(at(panel, "/datasource/uid"), at(source, "/uid"));
        assert!(ids.insert(at(panel, "/id").as_u64()), "{panel}");
    }
    let compose = yaml("compose/compose.yaml").remove(0);
    let grafana = at(&compose, "/services/grafana");
    let target = "/etc/grafana/provisioning";
    assert!(strings(grafana, "/volumes").contains(&format!("./grafana/provisioning:{target}:ro")));
    let home = string(grafana, "/environment/GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH");
    assert!(path("compose/grafana/provisioning").join(home.strip_prefix(&format!("{target}/")).unwrap()).exists());
    let provider = yaml("compose/grafana/provisioning/dashboards/metrolith.yaml").remove(0);
    assert!(home.starts_with(string(&provider, "/providers/0/options/path")));
}
