//! Matchers parse, match and print as upstream's do.

use serde_json::{Value, json};

use super::condition::strip_operator;
use super::*;

#[test]
fn upstream_cases() {
    let Some(shared) = metrolith_fixtures::shared() else { return };
    let file = std::fs::read(shared.join("rules/testdata/matchers.json")).unwrap();
    let file: Value = serde_json::from_slice(&file).unwrap();
    let cases = |name: &str| file[name].as_array().unwrap();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let check = |name: &str, parse: fn(&str) -> Result<Vec<Matcher>, String>| {
        for case in cases(name) {
            match parse(&text(&case["input"])) {
                Ok(list) => {
                    let triples: Value = list.iter().map(|m| json!([m.name, m.op.as_str(), m.value])).collect();
                    assert_eq!(triples, case["matchers"], "{name}: {case}");
                }
                Err(error) => assert_eq!(error, case["error"], "{name}: {case}"),
            }
        }
    };
    check("utf8_list", utf8::parse_list);
    check("utf8_single", |text| Ok(vec![utf8::parse_one(text)?]));
    check("classic_list", classic::parse_list);
    check("fallback_list", parse_list);
    check("fallback_single", |text| Ok(vec![parse_one(text)?]));
    let new = |name: &str, op, value| Matcher::new(name, strip_operator(&text(op)).unwrap().0, &text(value)).unwrap();
    for case in cases("match") {
        assert_eq!(new("a", &case["op"], &case["pattern"]).matches(&text(&case["value"])), case["matches"], "{case}");
    }
    for case in cases("print") {
        let parts = &case["matcher"];
        assert_eq!(new(&text(&parts[0]), &parts[1], &parts[2]).to_string(), case["text"]);
    }
}

#[test]
fn common_patterns_need_no_regex_engine_and_stop_at_a_line_break() {
    for pattern in ["web-.*", ".+", ".*eb.*", "web-1|web-2", "^(?:web-.*)$"] {
        let matcher = parse_one(&format!("a=~{pattern}")).unwrap();
        assert!(matcher.heap_bytes() < 100 && matcher.matches("web-1") && !matcher.matches("web-\n1"), "{pattern}");
    }
}

#[test]
fn a_list_has_a_memory_limit() {
    assert!(parse_list(&"a=~b+c+,".repeat(200)).unwrap_err().contains("16 MiB"));
}
