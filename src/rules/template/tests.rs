//! Compares template expansion with Prometheus, using upstream and recorded cases from the shared test data.

use std::sync::Arc;

use serde_json::Value as Json;

use super::dialect::{Budget, FunctionContext, FunctionError};
use super::functions::PROMETHEUS;
use super::value::{TemplateSample, TemplateValue};
use super::{Data, Template, TemplateQueryResults, exec, parser, string_map};
use metrolith_fixtures::shared;

const NOW_MS: i64 = 1_353_755_652_000;
/// An incorrect input in the test data, and its correction from Prometheus's own test.
const WRONG_DURATION: (f64, f64) = (-2_117_045.0, -183_845.0);

pub(crate) fn cases(part: &str) -> Vec<Json> {
    let Some(dir) = shared() else { return Vec::new() };
    let text = std::fs::read_to_string(dir.join("rules/testdata/templates.json")).unwrap();
    let all: Json = serde_json::from_str(&text).unwrap();
    all[part].as_array().unwrap().clone()
}

/// Reads a number from a test case. Infinities are stored as strings.
fn number(json: &Json) -> f64 {
    json.as_f64().unwrap_or_else(|| json.as_str().unwrap().trim_start_matches('+').parse().unwrap())
}

fn typed_value(kind: &str, value: &Json) -> TemplateValue {
    match kind {
        "int" | "int64" => TemplateValue::Int(value.as_i64().unwrap()),
        "uint" | "uint64" => TemplateValue::Uint(value.as_u64().unwrap()),
        "float64" => TemplateValue::Float(number(value)),
        "string" => TemplateValue::text(value.as_str().unwrap()),
        other => panic!("no value of type {other}"),
    }
}

fn input(case: &Json) -> TemplateValue {
    let input = &case["input"];
    match input["type"].as_str() {
        None => TemplateValue::Missing,
        Some("sample") => TemplateValue::Sample(Arc::new(sample(&Json::Null, &input["value"]))),
        Some(list) if list.starts_with("[]") => {
            let corrected = |value: &Json| match value.as_f64() {
                Some(wrong) if wrong == WRONG_DURATION.0 => Json::from(WRONG_DURATION.1),
                _ => value.clone(),
            };
            let values =
                input["values"].as_array().unwrap().iter().map(|value| typed_value(&list[2..], &corrected(value)));
            TemplateValue::List(Arc::new(values.collect()))
        }
        Some(kind) => typed_value(kind, &input["values"]),
    }
}

fn sample(labels: &Json, value: &Json) -> TemplateSample {
    let pairs = labels.as_object().into_iter().flatten().map(|(name, value)| (name.as_str(), value.as_str().unwrap()));
    let value = match value.get("histogram") {
        Some(h) => TemplateValue::Histogram(format!("{{count:{}, sum:{}}}", h["count"], h["sum"]).into()),
        None => TemplateValue::Float(number(value)),
    };
    TemplateSample { labels: string_map(pairs), value }
}

#[test]
fn expansion_matches_prometheus() {
    let (mut mismatches, mut checked) = (Vec::new(), 0);
    for case in cases("expander") {
        // Skip console templates, which use HTML and their own options. Metrolith has no consoles.
        if case["html"] == true || case["options"].as_array().is_some_and(|options| !options.is_empty()) {
            continue;
        }
        let text = case["text"].as_str().unwrap();
        let result = case["query_result"].as_array().map(|samples| {
            let to_sample = |json: &Json| {
                let value = if json["histogram"].is_object() { json } else { &json["value"] };
                Arc::new(sample(&json["metric"], value))
            };
            Arc::new(samples.iter().map(to_sample).collect::<Vec<_>>())
        });
        let lookup = |_: &str| result.clone().map(Ok);
        let (budget, mut out) = (Budget::new(super::MAX_WORK_BYTES), String::new());
        let context = FunctionContext {
            external_url: Some("http://testhost:9090/path/prefix"),
            query_lookup: &lookup,
            ..FunctionContext::new(&PROMETHEUS, &budget, NOW_MS)
        };
        let got = match parser::parse(&PROMETHEUS, "test", text) {
            Err(e) => Err(format!("error parsing template test: {e}")),
            Ok(trees) => {
                let program = exec::Program { name: "test", text, trees: &trees, library: None };
                program.execute(&input(&case), &context, &mut out).map(|()| out).map_err(|interrupt| match interrupt {
                    FunctionError::Failed(reason) => format!("error executing template test: {reason}"),
                    interrupt => format!("{interrupt:?}"),
                })
            }
        };
        let want = match case["output"].as_str() {
            Some(output) => Ok(output.to_owned()),
            None => Err(case["error"].as_str().unwrap().to_owned()),
        };
        checked += 1;
        if got != want {
            mismatches.push(format!("{text}\n  want {want:?}\n  got  {got:?}"));
        }
    }
    assert!(mismatches.is_empty(), "{} of {checked}:\n{}", mismatches.len(), mismatches.join("\n"));
}

#[test]
fn parse_errors_match_go() {
    let mut mismatches = Vec::new();
    for case in cases("alert_parse") {
        let text = case["template"].as_str().unwrap();
        let got = Template::parse("T", text).err();
        if got.as_deref() != case["error"].as_str() {
            mismatches.push(format!("{text}\n  want {}\n  got  {got:?}", case["error"]));
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

#[test]
fn value_formatting_matches_go() {
    let labels = string_map([("i", "a")]);
    let data =
        Data { labels, external_labels: string_map([]), external_url: "".into(), value: TemplateValue::Float(1.0) };
    let sample = TemplateSample { labels: string_map([("i", "a")]), value: TemplateValue::Float(1.0) };
    let results = TemplateQueryResults::from([("x".to_owned(), Ok(Arc::new(vec![Arc::new(sample)])))]);
    let data = Arc::new(data);
    let expand = |text: &str| Template::parse("A", text).unwrap().expand(&data, 0, None, &results).unwrap();
    // The expected values come from promtool 2.42.
    let numbers = expand("{{ printf \"%x|%X|%x|%x|%8x|%+x|%x\" 0.1 255.5 0.0 -1e-310 1.0 2.0 1e300 }}");
    let want =
        "0x1.999999999999ap-04|0X1.FFP+07|0x0p+00|-0x1.2688b70e62bp-1030| 0x1p+00|+0x1p+01|0x1.7e43c8800759cp+996";
    assert_eq!(numbers, want);
    assert_eq!(expand("{{ printf \"%.3x|%x\" 0.1 0x1p-1074 }}"), "0x1.99ap-04|0x1p-1074");
    assert_eq!(
        expand("{{ printf \"%.0x|%.2x|%.15x\" 1.96875 1.999 1.5 }}"),
        "0x1p+01|0x1.00p+01|0x1.800000000000000p+00"
    );
    assert_eq!(expand("a{{/*/ x */}}b"), "ab");
    assert_eq!(expand("{{ query \"x\" | first }}"), "{map[i:a] 1}");
    assert_eq!(expand("{{ (86400 | toTime).UTC.Format \"2006-01-02\" }}"), "1970-01-02");
    assert_eq!(expand("{{ (86400 | toTime).UTC.Format \"Jan_2006\" }}"), "Jan_1970");
    assert_eq!(expand("{{ $x := 1 }}{{ range $externalLabels }}{{ else }}{{ $x := 2 }}{{ end }}{{ $x }}"), "1");
}

#[test]
fn nan_compares_as_in_go() {
    let (labels, value) = (string_map([]), TemplateValue::Float(f64::NAN));
    let data = Arc::new(Data { labels, external_labels: string_map([]), external_url: "".into(), value });
    let text = "{{ lt $value 1.0 }} {{ le $value 1.0 }} {{ gt $value 1.0 }} {{ ge $value 1.0 }}";
    let expanded = Template::parse("A", text).unwrap().expand(&data, 0, None, &TemplateQueryResults::new());
    assert_eq!(expanded.unwrap(), "false false true true");
}

#[test]
fn unbounded_recursion_and_nesting_are_stopped() {
    let data = Arc::new(Data {
        labels: string_map([]),
        external_labels: string_map([]),
        external_url: "".into(),
        value: TemplateValue::Float(1.0),
    });
    let expand =
        |text: &str| Template::parse("A", text).unwrap().expand(&data, 0, None, &TemplateQueryResults::new()).unwrap();
    let self_recursion = expand("{{define \"a\"}}{{template \"a\"}}{{end}}{{template \"a\"}}");
    assert!(self_recursion.contains("exceeded maximum template depth"), "{self_recursion}");
    let doubling_templates: String = (0..60)
        .map(|n| {
            format!("{{{{define \"t{n}\"}}}}x{{{{template \"t{0}\"}}}}{{{{template \"t{0}\"}}}}{{{{end}}}}", n + 1)
        })
        .collect();
    let exponential_output = expand(&(doubling_templates + "{{define \"t60\"}}x{{end}}{{template \"t0\"}}"));
    assert!(exponential_output.contains("steps"), "{exponential_output:.200}");
    let nested = |inner: &str| format!("{}{inner}{}", "{{if true}}".repeat(90), "{{end}}".repeat(90));
    let chain: String = (0..90)
        .map(|n| format!("{{{{define \"n{n}\"}}}}{}{{{{end}}}}", nested(&format!("{{{{template \"n{}\"}}}}", n + 1))))
        .collect();
    let deep_output = expand(&(chain + "{{define \"n90\"}}x{{end}}{{template \"n0\"}}"));
    assert!(deep_output.contains("exceeded maximum template depth"), "{deep_output:.200}");
    let deep = format!("{{{{ {}1{} }}}}", "(".repeat(5000), ")".repeat(5000));
    assert!(Template::parse("A", &deep).unwrap_err().contains("nested deeper"));
}

#[test]
fn templates_cannot_exhaust_memory() {
    let data = Arc::new(Data {
        labels: string_map([]),
        external_labels: string_map([]),
        external_url: "".into(),
        value: TemplateValue::Nil,
    });
    let expand =
        |text: &str| Template::parse("A", text).unwrap().expand(&data, 0, None, &TemplateQueryResults::new()).unwrap();
    assert_eq!(expand(r#"{{ printf "%*d" 100000000000 1 | len }}"#), "10000");
    for growth in [
        "print $x $x",
        "args $x $x",
        "args $x",
        r#"reReplaceAll "" $x $x"#,
        r#"printf (reReplaceAll "." "%[1]s" $x) $x"#,
    ] {
        let text = expand(&format!(r#"{{{{ $x := "abc" }}}}{{{{ range 9999 }}}}{{{{ $x = {growth} }}}}{{{{ end }}}}"#));
        assert!(text.contains("too large"), "{growth}: {text:.200}");
    }
    // In November, the layout `1` gives `11`.
    let text = expand(r#"{{ $x := "1" }}{{ range 20 }}{{ $x = (1700000000 | toTime).Format $x }}{{ end }}"#);
    assert!(text.contains("too large"), "{text:.200}");
}
