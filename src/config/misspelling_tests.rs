//! Misspells every key and variable in turn: none may be accepted.

use serde_json::{Value, json};

use crate::ignored::{IGNORED, Place};
use crate::*;

fn misspellings(name: &str) -> [String; 3] {
    [format!("{name}7"), format!("7{}", &name[1..]), format!("{}7", &name[..name.len() - 1])]
}

fn load(text: &str, variables: &[(&str, &str)]) -> Result<LoadedConfig, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let names = variables.iter().map(|(name, _)| (*name).to_owned());
    let value = |name: &str| variables.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned());
    let loaded = strays::with_variables(names, &value, |variables| Config::load(Some(file.path()), variables, &[]));
    loaded.map_err(|error| error.to_string())
}

/// A file with `value` at `path`, in which `-` stands for an item of a list.
fn file(path: &[&str], value: Value) -> String {
    path.iter()
        .rev()
        .fold(value, |inner, key| if *key == "-" { json!([inner]) } else { json!({*key: inner}) })
        .to_string()
}

fn expect_refusals(parents: &[&str], key: &str) {
    for wrong in misspellings(key) {
        let text = file(&[parents, &[&wrong]].concat(), "1".into());
        let error = load(&text, &[]).map(drop).expect_err(&text);
        assert!(error.contains("line 1: ") && error.contains(&wrong), "{text}: {error}");
        assert!(key.len() < 4 || error.contains("did you mean") || wrong.ends_with("_sd_configs"), "{text}: {error}");
    }
}

#[test]
fn every_misspelt_setting_and_override_is_refused_by_name() {
    for key in keys_of(&mut Config::default()) {
        let path = Vec::from_iter(key.split('.'));
        (0..path.len()).for_each(|at| expect_refusals(&path[..at], path[at]));
    }
    for key in keys_of(&mut Limits::default()) {
        expect_refusals(&["overrides", "a"], &key);
    }
    for wrong in Place::Overrides.names().flat_map(misspellings) {
        assert!(load(&file(&["overrides", "a", &wrong], Value::Null), &[]).unwrap_err().contains(&wrong));
    }
}

/// Misspells the keys of the section at `path`, and of all below it. Returns their number.
fn misspell_section(path: &[&str]) -> usize {
    // The error about a key that resembles none lists them all.
    let probe = "qqqqqqqq";
    let error = load(&file(&[path, &[probe]].concat(), "1".into()), &[]).err().unwrap_or_default();
    if error.contains("expected a list") && path.last() != Some(&"-") {
        return misspell_section(&[path, &["-"]].concat());
    }
    let Some((_, keys)) = error.split_once(&format!("unknown key {probe:?}, expected one of ")) else { return 0 };
    let misspell = |key| {
        expect_refusals(path, key);
        1 + misspell_section(&[path, &[key]].concat())
    };
    keys.split(", ").map(misspell).sum()
}

#[test]
fn every_misspelt_key_of_a_nested_section_is_refused_by_name() {
    for key in file::STRUCTURED_KEYS {
        expect_refusals(&[], key);
        let has_fixed_keys = !["overrides", "external_labels", "scrape_config_files"].contains(&key);
        assert_eq!(misspell_section(&[key]) > 0, has_fixed_keys, "{key}");
    }
}

#[test]
fn a_misspelt_key_within_a_limit_is_refused() {
    for (limit, item) in [
        ("metric_relabel_configs", json!({"action": "drop", "source_labels": ["a"], "regex": "b"})),
        ("limits_per_label_set", json!({"label_set": {"a": "b"}, "limits": {"max_series": 1}})),
        ("blocked_queries", json!({"pattern": "a", "regex": true, "reason": "b"})),
        ("retention_rules", json!({"match": "{a=\"b\"}", "keep": "1d", "keep_1h": "2d"})),
    ] {
        let text = file(&["overrides", "a", limit, "-"], item.clone());
        load(&text, &[]).unwrap();
        let keys = item.as_object().unwrap().keys().map(String::as_str).chain(["max_series"]);
        for wrong in keys.map(|key| text.replace(&format!("{key:?}:"), &format!("\"{key}q\":"))) {
            assert!(wrong == text || load(&wrong, &[]).is_err(), "{wrong}");
        }
    }
}

#[test]
fn every_misspelt_variable_is_refused_by_name() {
    for name in keys_of(&mut Config::default()).iter().map(|key| variable_name(key)) {
        let error = load("", &[(&format!("{name}Q"), "hunter2")]).unwrap_err();
        assert_eq!(error, format!("environment variable {name}Q: it names no setting, did you mean {name}?"));
    }
    assert!(load("", &[("METROLITH_PORT", "9090")]).is_err(), "Kubernetes would write an address");
}

#[test]
fn variables_of_services_and_commands_and_those_that_the_file_names_are_no_error() {
    let address = "tcp://10.0.0.1:9009";
    for service in ["METROLITH", "METROLITH_QUERY", "METROLITH_0"] {
        for ending in "SERVICE_HOST SERVICE_PORT SERVICE_PORT_HTTP PORT PORT_9009_TCP PORT_9009_TCP_ADDR".split(' ') {
            load("", &[(&format!("{service}_{ending}"), address)]).unwrap();
        }
    }
    load("", &[("METROLITH_URL", "a"), ("METROLITH", "a"), ("METROLITHIC", "a")]).unwrap();
    let job = "scrape_configs: [{job_name: a, bearer_token: '${METROLITH_OWN}'}]";
    let read_only = format!("{job}\nread_only: true\nbucket: /b");
    for text in ["zone: ${METROLITH_OWN}", job, &read_only] {
        load(text, &[("METROLITH_OWN", "a")]).unwrap();
    }
}

#[test]
fn no_name_is_both_ignored_and_a_limit_and_each_is_a_single_word() {
    let limits = keys_of(&mut Limits::default());
    assert!(Place::Overrides.names().all(|name| !limits.iter().any(|limit| limit == name)));
    assert!(IGNORED.iter().flat_map(|(place, ..)| place.names()).all(|name| !name.is_empty() && name.trim() == name));
}
