//! What people paste into a file or a query is refused with the change that makes it work.

use std::process::Command;

use metrolith::promql::{ParseOptions, parse};

fn check(config: &str, flags: &[&str]) -> (bool, String) {
    check_as("config", config, flags)
}

fn check_as(kind: &str, config: &str, flags: &[&str]) -> (bool, String) {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("rules")).unwrap();
    std::fs::write(dir.path().join("file.yml"), config).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_metrolith"));
    let output = command.args([kind, "check", "file.yml"]).args(flags).current_dir(&dir).output().unwrap();
    (output.status.success(), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn a_configuration_error_names_the_change() {
    for (config, advice) in [
        ("rule_files: [rules]", "rules/*.yml"),
        ("scrape_configs: [{job_name: a, static_configs: [{targets: ['https://u:hush@db/m']}]}]", r#"write "db:443""#),
        ("global: {resolve_timeout: 5m}\nroute: {receiver: a}", "metrolith alertmanager check"),
        ("groups: []", "metrolith rules check"),
    ] {
        let (is_valid, error) = check(config, &[]);
        assert!(!is_valid && error.contains(advice) && !error.contains("hush"), "{config}: {error}");
    }
}

/// Prometheus and Alertmanager load such files, so they are no error.
#[test]
fn a_value_in_curly_quotes_gets_a_warning() {
    for (kind, file) in [
        ("config", "scrape_configs:\n- {job_name: a, static_configs: [{targets: [VALUE]}]}"),
        ("rules", "groups:\n- {name: a, rules: [{alert: A, expr: up, labels: {severity: VALUE}}]}"),
        ("alertmanager", "receivers: [{name: a}]\nroute: {receiver: a, routes: [{match: {severity: VALUE}}]}"),
    ] {
        for (value, is_mistake) in [("“a”", true), ("‘a’", true), ("'“a”'", false), ("a“b”", false)] {
            let (is_valid, log) = check_as(kind, &file.replace("VALUE", value), &[]);
            assert!(is_valid && log.contains("line 2: curly quotes") == is_mistake, "{kind}, {value}: {log}");
        }
    }
}

#[test]
fn syntax_only_opens_no_other_file() {
    let config = "rule_files: [absent.yml]\nweb_config_file: absent.yml\nalertmanager: {config_file: absent.yml}";
    assert!(!check(config, &[]).0);
    assert_eq!(check(config, &["--syntax-only"]), (true, String::new()));
    assert!(!check("rule_file: []", &["--syntax-only"]).0);
}

#[test]
fn a_query_error_names_the_change() {
    for (query, advice) in [
        ("rate(up[$__rate_interval])", "Grafana's variables"),
        ("rate(up[5m:${step}])", "Grafana's variables"),
        ("sum by ($label) (up)", "Grafana's variables"),
        ("up{job=“a”}", "straight quotes"),
        ("up – 1", "plain minus"),
    ] {
        let error = parse(query, ParseOptions::default()).unwrap_err().to_string();
        assert!(error.contains(advice), "{query}: {error}");
    }
}
