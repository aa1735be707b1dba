//! Compares rule file validation with Prometheus, using the shared test data.

use serde_json::Value as Json;

use super::*;
use metrolith_fixtures::shared;

/// Positions of the invalid `for` and `interval` durations in the test data. Prometheus does not report them.
const DURATION_POSITIONS: [&str; 2] = ["6:10: ", "3:13: "];

/// Cases whose message differs, because ours names the tab.
const DIFFERENT_WORDING: [&str; 1] = ["tab indentation"];

#[test]
fn files_are_accepted_or_rejected_as_in_prometheus() {
    let Some(dir) = shared() else { return };
    let text = std::fs::read_to_string(dir.join("rules/testdata/rule_files.json")).unwrap();
    let all: Json = serde_json::from_str(&text).unwrap();
    let (mut mismatches, mut checked) = (Vec::new(), 0);
    for case in ["own", "upstream"].iter().flat_map(|part| all[part].as_array().unwrap()) {
        let name = case["name"].as_str().unwrap();
        let legacy = FileOptions { legacy_names: true, ..FileOptions::default() };
        let options = if case["name_validation"] == "legacy" { legacy } else { FileOptions::default() };
        let text = case["yaml"].as_str().unwrap();
        let got = read(text, options);
        let as_expected = match (case["loads"].as_bool().unwrap(), &got) {
            (true, got) => got.is_ok(),
            (false, Ok(_)) => false,
            (false, Err(_)) if DIFFERENT_WORDING.contains(&name) => true,
            (false, Err(e)) => {
                let matches_with_position =
                    |want: &str| DURATION_POSITIONS.iter().any(|position| e.strip_prefix(position) == Some(want));
                let is_same =
                    |want: &str| if want.contains("duration") { matches_with_position(want) } else { want == e };
                let exact = case["error"].as_str().is_none_or(is_same);
                exact && case["error_contains"].as_str().is_none_or(|part| e.contains(part))
            }
        };
        if !as_expected {
            mismatches.push(format!("{name}\n  want {}{}\n  got  {got:?}", case["error"], case["error_contains"]));
        }
        if let Some(want) = case["error_with_legacy_names"].as_str() {
            let got = read(text, legacy);
            if got.as_ref().err().map(String::as_str) != Some(want) {
                mismatches.push(format!("{name}, legacy names\n  want {want}\n  got  {got:?}"));
            }
        }
        checked += 1;
    }
    assert!(mismatches.is_empty(), "{} of {checked}:\n{}", mismatches.len(), mismatches.join("\n"));
}

#[test]
fn public_mixin_rules_load() {
    let Some(dir) = shared() else { return };
    let mut rules = 0;
    for entry in std::fs::read_dir(dir.join("rules/testdata/mixins")).unwrap() {
        let path = entry.unwrap().path();
        let file = read(&std::fs::read_to_string(&path).unwrap(), FileOptions::default());
        rules += file
            .unwrap_or_else(|e| panic!("{path:?}: {e}"))
            .groups
            .iter()
            .map(|group| group.rules.len())
            .sum::<usize>();
    }
    assert_eq!(rules, 565);
}

#[test]
fn api_groups_may_have_mimir_fields() {
    let text = "name: g\nsource_tenants: [a, b]\nalign_evaluation_time_on_interval: true\nevaluation_delay: 1m\n\
                rules: [{record: r, expr: up}]\n";
    let mimir = FileOptions { allows_extensions: true, ..FileOptions::default() };
    let group = read_group(text, mimir).unwrap();
    assert_eq!((group.source_tenants.len(), group.is_aligned, group.query_offset_ms), (2, true, Some(60_000)));
    assert!(read_group(text, FileOptions::default()).unwrap_err().contains("field source_tenants not found"));
    assert_eq!(read_group("", mimir).unwrap_err(), "Groupname must not be empty");
}

#[test]
fn labels_can_be_merged_from_several_maps() {
    let text = "a: &a {x: '1', y: '1'}\nb: &b {y: '2', z: '2'}\ngroups: [{name: g, rules: [{record: r, expr: up, labels: {<<: [*a, *b], x: '3'}}]}]\n";
    let options = FileOptions { ignores_unknown: true, ..FileOptions::default() };
    let file = read(text, options).unwrap();
    let labels: Vec<_> = file.groups[0].rules[0].labels.iter().map(|(name, value)| format!("{name}{value}")).collect();
    assert_eq!(labels, ["x3", "y1", "z2"]);
}

#[test]
fn error_messages_do_not_multiply_long_names() {
    let (name, rules) = ("n".repeat(100_000), |rule: &str| vec![rule; 2000].join(", "));
    let long_name = format!("name: {name}\nrules: [{}]\n", rules("{}"));
    let long_key = format!("name: g\nrules: [&r {{? {name} : 1}}, {}]\n", rules("*r"));
    for text in [long_name, long_key] {
        let message = read_group(&text, FileOptions::default()).unwrap_err();
        assert!(message.len() < 1 << 20, "{} bytes", message.len());
    }
}

#[test]
fn omitted_errors_are_counted() {
    let text = format!("name: g\nrules: [{}]\n", vec!["{record: r}"; MAX_ERRORS_PER_GROUP + 7].join(", "));
    let message = read_group(&text, FileOptions::default()).unwrap_err();
    assert_eq!(message.lines().last(), Some("group \"g\" has 7 more errors"));
}

#[test]
fn long_alias_chains_are_rejected() {
    let chain: String = (1..30_000).map(|n| format!("x{n}: &x{n} {{<<: *x{}}}\n", n - 1)).collect();
    let text = format!("x0: &x0 {{alert: A, expr: up}}\n{chain}groups: [{{name: g, rules: [*x29999]}}]\n");
    assert_eq!(read(&text, FileOptions::default()).unwrap_err(), "yaml: line 256: exceeded max depth of 256");
}

#[test]
fn excessive_aliasing_is_rejected_early() {
    let doubling_aliases: String = (1..60).map(|n| format!("x{n}: &x{n} {{<<: [*x{0}, *x{0}]}}\n", n - 1)).collect();
    let repeat = |item: &str| vec![item; 5000].join(", ");
    let lists = format!("r: &r {{record: r, expr: up}}\nrs: &rs [{}]\n", repeat("*r"));
    let texts = [
        format!("x0: &x0 {{alert: A, expr: up}}\n{doubling_aliases}groups: [{{name: g, rules: [*x59]}}]\n"),
        format!(
            "x0: &x0 {{a: b}}\n{doubling_aliases}groups: [{{name: g, rules: [{{record: r, expr: up, labels: *x59}}]}}]\n"
        ),
        format!("{lists}g: &g {{name: g, rules: *rs}}\ngroups: [{}]\n", repeat("*g")),
    ];
    let options = FileOptions { ignores_unknown: true, ..FileOptions::default() };
    for text in texts {
        assert_eq!(read(&text, options).unwrap_err(), "yaml: document contains excessive aliasing");
    }
}

fn read_extended(text: &str) -> Result<RuleFile, String> {
    read(text, FileOptions { allows_extensions: true, ..FileOptions::default() })
}

#[test]
fn null_items_and_keys_are_skipped() {
    let text = "groups:\n-\n- name: g\n  rules:\n  - # alert: B\n  - {record: r, expr: up, labels: {null: a}}\n";
    assert_eq!(read_extended(text), read_extended("groups: [{name: g, rules: [{record: r, expr: up}]}]"));
}

#[test]
fn foreign_fields_give_warnings_and_typos_give_errors() {
    let text = "groups:\n- name: g\n  type: prometheus\n  eval_delay: 5s\n  params: {nocache: ['1']}\n  \
                rules: [{alert: A, expr: up, debug: true}]\n";
    let file = read_extended(text).unwrap();
    assert_eq!(file.groups[0].query_offset_ms, Some(5000));
    let starts = Vec::from_iter(file.warnings.iter().filter_map(|warning| warning.split(" has no effect: ").next()));
    assert_eq!(starts, ["line 6: field debug", "line 5: field params.nocache"]);
    assert!(read_extended(&text.replace("debug", "fro")).unwrap_err().contains("line 6: field fro not found"));
    assert!(read_extended(&text.replace("prometheus", "vlogs")).unwrap_err().contains("only groups of type"));
}

#[test]
fn a_foreign_field_that_changes_a_result_applies_or_is_refused_by_name() {
    let group = |fields: &str| read_extended(&format!("groups: [{{name: g, {fields}, rules: []}}]"));
    for field in [
        "params: {extra_label: [env=prod]}",
        "params: {nocache: ['1'], <<: {extra_label: [env=prod]}}",
        "extra_filter_labels: {env: prod}",
        "tenant: '1:2'",
        "headers: ['X-Scope-OrgID: a']",
        "notifier_headers: ['X-Scope-OrgID: a']",
        "eval_offset: 5m",
        "remote_write: [{url: 'http://a'}]",
        "eval_delay: 1m, query_offset: 2m",
    ] {
        let error = group(field).unwrap_err();
        assert!(error.contains("group \"g\"") && error.contains(field.split(':').next().unwrap()), "{error}");
    }
    let file =
        group("params: {}, headers: [], tenant: '', eval_delay: 1m, query_offset: 60s, eval_alignment: true").unwrap();
    assert!(file.warnings.is_empty() && file.groups[0].is_aligned, "{file:?}");
}

#[test]
fn every_misspelt_field_is_refused_by_name() {
    let of_groups =
        GROUP_FIELDS.into_iter().chain(extensions::of_groups()).map(|field| (field, "groups: [{name: g, ?}]"));
    let in_rule = "groups: [{name: g, rules: [{alert: A, expr: up, ?}]}]";
    let of_rules = RULE_FIELDS.into_iter().chain(Place::Rule.names()).map(|field| (field, in_rule));
    for (field, text) in of_groups.chain(of_rules).chain([("groups", "?"), ("namespace", "?")]) {
        for wrong in [&field[1..], &field[..field.len() - 1], &format!("{field}x"), &field.to_uppercase()] {
            for value in ["", "x"] {
                let error = read_extended(&text.replace('?', &format!("{wrong}: {value}"))).unwrap_err();
                assert!(error.contains(&format!("field {wrong} not found")), "{wrong}: {error}");
            }
        }
    }
}

#[test]
fn manifests_have_several_documents_and_lists() {
    let object =
        |metadata: &str| format!("{{kind: PrometheusRule, metadata: {{{metadata}}}, spec: {{groups: [name: g]}}}}");
    let (a, b) = (object("name: a, uid: 1"), object("name: a, namespace: n"));
    let file = read_extended(&format!("---\n---\nkind: Service\n---\n{a}\n---\nkind: List\nitems: [{b}]\n")).unwrap();
    let names: Vec<_> = file.all_groups().map(|(object, group)| (object, group.name.as_str())).collect();
    assert_eq!(names, [(Some("a"), "g"), (Some("n/a"), "g")]);
    assert_eq!(file.warnings, ["line 3: objects of kind \"Service\" are skipped"]);
    for (text, expected) in [
        (format!("{a}\n---\n{a}"), "is repeated"),
        (format!("{a}\n---\n'"), "line 3: found unexpected end"),
        (format!("{a}\n---\ngroups: []"), "has no kind"),
        (a.replace("Rule", "Rules"), "expected an object of kind"),
        (a.replace("spec", "sepc"), "has no spec"),
        (a.replace("groups", "group"), "field group not found"),
    ] {
        assert!(read_extended(&text).unwrap_err().contains(expected), "{text}");
    }
}

#[test]
fn an_invalid_template_in_the_labels_of_a_group_loads() {
    let file = read_extended("groups: [{name: g, labels: {a: '{{'}, rules: [{alert: A, expr: up}]}]").unwrap();
    assert!(crate::compiled::CompiledRule::compile_group(&file.groups[0], ParseOptions::default()).is_ok());
}
