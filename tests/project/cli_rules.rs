//! `metrolith rules`: output and exit codes.

use std::path::Path;
use std::process::{Command, Output};

const RULES: &str = "groups:\n- name: g\n  rules:\n  - alert: Down\n    expr: up == 0\n    for: 1m\n";
const TEST: &str = "rule_files: [r*.yml]\ntests:\n- name: fires\n  input_series: [{series: up, values: 0x5}]\n  \
                    alert_rule_test: [{eval_time: 1m, alertname: Down, exp_alerts: [{}]}]\n\
                    - name: too soon\n  input_series: [{series: up, values: 0x5}]\n  \
                    alert_rule_test: [{eval_time: 0m, alertname: Down, exp_alerts: [{}]}]\n";

fn rules(dir: &Path, arguments: &[&str]) -> (Option<i32>, String) {
    let Output { status, stdout, stderr } =
        Command::new(env!("CARGO_BIN_EXE_metrolith")).arg("rules").args(arguments).current_dir(dir).output().unwrap();
    (status.code(), String::from_utf8(stdout).unwrap() + &String::from_utf8(stderr).unwrap())
}

#[test]
fn rules_check_uses_promtools_exit_codes() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    write("good.yml", RULES);
    write("bad.yml", "groups:\n- name: g\n  rules:\n  - alert: A\n    expr: up ==\n");
    write("twice.yml", &(RULES.to_owned() + &RULES[RULES.find("  - alert").unwrap()..]));
    let (code, printed) = rules(dir.path(), &["check", "good.yml"]);
    assert_eq!((code, printed.as_str()), (Some(0), "Checking good.yml\n  SUCCESS: 1 rules found\n\n"));
    let (code, printed) = rules(dir.path(), &["check", "good.yml", "bad.yml"]);
    assert_eq!(code, Some(1));
    assert!(
        printed.contains("bad.yml: 5:11: group \"g\", rule 1, \"A\": could not parse expression: 1:6"),
        "{printed}"
    );
    assert_eq!(rules(dir.path(), &["check", "twice.yml"]).0, Some(0), "lint warnings are not fatal");
    let (code, printed) = rules(dir.path(), &["check", "--lint-fatal", "twice.yml"]);
    assert!(code == Some(3) && printed.contains("1 duplicate rule(s) found."), "{code:?} {printed}");
    assert_eq!(rules(dir.path(), &["check", "none.yml"]).0, Some(1));
}

#[test]
fn rules_test_runs_unit_tests_and_filters_them_by_name() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("rules.yml"), RULES).unwrap();
    std::fs::write(dir.path().join("test.yml"), TEST).unwrap();
    let (code, printed) = rules(dir.path(), &["test", "--junit", "out.xml", "test.yml"]);
    assert_eq!(code, Some(1));
    assert!(printed.contains("    name: too soon,\n    alertname: Down, time: 0s"), "{printed}");
    let xml = std::fs::read_to_string(dir.path().join("out.xml")).unwrap();
    assert!(xml.contains("<testsuite name=\"test.yml\" tests=\"2\" failures=\"1\""), "{xml}");
    let (code, printed) = rules(dir.path(), &["test", "--run", "^fires$", "test.yml"]);
    assert_eq!((code, printed.as_str()), (Some(0), "Unit Testing:  test.yml\n  SUCCESS\n\n"));
    let (_, printed) = rules(dir.path(), &["test", "--diff", "test.yml"]);
    assert!(printed.contains("- Labels:{alertname=\"Down\"}"), "{printed}");
}
