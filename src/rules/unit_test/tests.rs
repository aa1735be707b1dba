//! Checks that rule tests pass or fail as they do in promtool, using the shared test data.

use serde_json::Value as Json;

use super::*;
use crate::file::{self, FileOptions, GroupSpec};
use metrolith_fixtures::shared;

/// Runs a test file, reading rule files with `load`. The error is the text printed below `FAILED`.
fn verdict(text: &str, ignores_unknown: bool, load: impl Fn(&str) -> Option<String>) -> Result<(), String> {
    let tests = read(text, ignores_unknown)?;
    let mut groups: Vec<GroupSpec> = Vec::new();
    for name in &tests.rule_files {
        let Some(text) = load(name) else { continue };
        let options = FileOptions { ignores_unknown, ..FileOptions::default() };
        groups.extend(file::read(&text, options)?.groups);
    }
    let failures = tests.tests.iter().flat_map(|test| run(&tests, test, &groups, RunOptions::default()));
    let failures: Vec<String> = failures.collect();
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
}

/// Trims every line.
fn trim_lines(text: &str) -> String {
    text.lines().map(str::trim).collect::<Vec<_>>().join("\n")
}

#[test]
fn inline_cases_match_promtool_verdicts_and_output() {
    let Some(dir) = shared() else { return };
    let text = std::fs::read_to_string(dir.join("rules/testdata/unit_tests/verdicts.json")).unwrap();
    let all: Json = serde_json::from_str(&text).unwrap();
    let (mut mismatches, mut checked) = (Vec::new(), 0);
    for case in all["cases"].as_array().unwrap() {
        let rules = |name: &str| (name == "rules.yml").then(|| case["rules.yml"].as_str().unwrap().to_owned());
        let got = verdict(case["test"].as_str().unwrap(), false, rules);
        let as_expected = match case["verdict"].as_str().unwrap() {
            "pass" => got.is_ok(),
            _ => got
                .as_ref()
                .is_err_and(|got| case["output"].as_str().is_none_or(|want| trim_lines(want) == trim_lines(got))),
        };
        checked += 1;
        if !as_expected {
            let (name, want) = (&case["name"], case["output"].as_str().unwrap_or("pass"));
            mismatches.push(format!("{name}\nwant {want}\ngot  {}", got.err().unwrap_or("pass".into())));
        }
    }
    assert!(mismatches.is_empty(), "{} of {checked}:\n{}", mismatches.len(), mismatches.join("\n\n"));
}

#[test]
fn test_files_match_promtool_verdicts() {
    let Some(dir) = shared() else { return };
    let dir = dir.join("rules/testdata/unit_tests");
    let text = |name: &str| std::fs::read_to_string(dir.join(name)).ok();
    let all: Json = serde_json::from_str(&text("verdicts.json").unwrap()).unwrap();
    for case in all["files"].as_array().unwrap() {
        let name = case["file"].as_str().unwrap();
        let got = verdict(&text(name).unwrap(), false, text);
        assert_eq!(got.is_ok(), case["verdict"] == "pass", "{name}: {got:?}");
    }
    let lenient = verdict(&text("rules_run_extrafields.yml").unwrap(), true, text);
    assert!(lenient.is_ok(), "{lenient:?}");
}

#[test]
fn template_queries_ignore_the_query_offset() {
    let rules = r#"groups:
- name: g
  query_offset: 1m
  rules: [{alert: A, expr: vector(1), annotations: {at: '{{ query "vector(time())" | first | value }}'}}]"#;
    let test = "rule_files: [r]\ntests:\n- alert_rule_test:\n  \
                - {eval_time: 2m, alertname: A, exp_alerts: [{exp_annotations: {at: '120'}}]}";
    assert_eq!(verdict(test, false, |_| Some(rules.to_owned())), Ok(()));
}

#[test]
fn a_series_may_be_listed_twice_and_last_for_ever() {
    let test = "tests:\n- input_series: [{series: a, values: 3x9}, {series: a, values: '0+1x4000000000 {{count:1}}x9999999'}]\n  \
                promql_expr_test: [{expr: a, eval_time: 5m, exp_samples: [{labels: a, value: 5}]}]";
    assert_eq!(verdict(test, false, |_| None), Ok(()));
    assert!(verdict(&test.replace("x9999999", "x?"), false, |_| None).unwrap_err().contains("invalid repetition"));
}
