//! The YAML dialect, and the round trip of arbitrary text.

use proptest::prelude::*;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::document::YamlKind;
use super::*;

fn to_json(node: &YamlNode) -> Value {
    match &node.kind {
        _ if node.is_null() => Value::Null,
        YamlKind::Scalar(text, _) => json!(text),
        YamlKind::List(items) => items.iter().map(|item| to_json(item)).collect(),
        YamlKind::Map(_) => node.entries().map(|(key, value)| (key, to_json(value))).collect(),
    }
}

fn read(text: &str) -> Value {
    to_json(&parse(text).unwrap_or_else(|e| panic!("{text:?}: {e}")).roots[0])
}

#[test]
fn values_are_read_as_by_prometheus() {
    for (text, expected) in [
        ("\"a\nb\n\n\tc\"", json!("a b\nc")),
        ("'it''s\nb'# c", json!("it's b")),
        ("\"\\'\\x41\\\n  b\"", json!("'Ab")),
        ("a#b\r\n  c # d", json!("a#b c")),
        ("'a\u{85}b \u{2028} c'", json!("a b\u{2028}c")),
        ("|\n  a", json!("a")),
        ("|+1#c\n  a\n\n", json!(" a\n\n")),
        (">-\n  a\n  b\n\n  c\n   d\n", json!("a b\nc\n d")),
        ("\n|\n a\n", json!("a\n")),
        ("!!str null", json!("null")),
        ("!!binary YQ==", json!("a")),
        ("[&x a,\n*x, b: -,]", json!(["a", "a", {"b": "-"}])),
        ("{a:b, \"c\":d}", json!({"a:b": null, "c": "d"})),
        ("\n-\n- ? a\n  : b", json!([null, {"a": "b"}])),
        ("a\n---\n'", json!("a")),
    ] {
        assert_eq!(read(&format!("k: {text}"))["k"], expected, "{text:?}");
    }
}

#[test]
fn harmless_forms_of_yaml_1_2_are_accepted() {
    let text = "%YAML 1.2\n---\n-\t&a.b \"\\ud83d\\ude00\"\n\t\n- {a: :b?}\n- c\u{2028}d\n";
    assert_eq!(read(text), json!(["😀", {"a": ":b?"}, "c\u{2028}d"]));
}

fn settings<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    Ok(from_node(&parse_bounded(text, Dialect::Standard, 1 << 20)?.roots[0])?)
}

/// Released versions read settings with serde-saphyr.
#[test]
fn settings_keep_their_meaning_where_the_dialects_differ() {
    for text in [
        "k: |\n  a",
        "k: {a:, b:}",
        "k: {\"a\"\n : b}",
        "k: [?a, &x :b, ! ~, !t , !!null x]",
        "j: &a:b? c\nk: *a:b?",
        "k: 'a\u{85}b \u{2028} c'",
        "%OTHER\n---\nk: a\n---\n",
        "j: &x {a: b, c: d}\nk: {a: e, <<: [*x, {c: f, g: h}]}",
    ] {
        assert_eq!(
            settings::<Value>(text),
            Ok(serde_saphyr::from_str(text.trim_end_matches("---\n")).unwrap()),
            "{text:?}"
        );
    }
}

#[test]
fn scalars_keep_their_meaning_for_every_type() {
    fn compare<T: DeserializeOwned + PartialEq + std::fmt::Debug>() -> usize {
        let texts = "007|12|'12'|+3|0x1F|0o17|0b11|1_000|1.5|1e3|.inf|18446744073709551615|yes|'No'|oN|' true'|~|''|'null'|\
                     !!str 1|!!binary YQ==|[]|[1, a]|{}|{1: 2}";
        let released = texts.split('|').filter_map(|text| Some((text, serde_saphyr::from_str::<T>(text).ok()?)));
        released.map(|(text, value)| assert_eq!(settings(text), Ok(value), "{text}")).count()
    }
    let scalars = [compare::<bool>, compare::<u16>, compare::<u64>, compare::<f64>, compare::<Option<String>>];
    assert!(scalars.iter().all(|compare| compare() > 3));
    assert!(compare::<Vec<String>>() > 1 && compare::<std::collections::BTreeMap<String, String>>() > 1);
}

#[test]
fn syntax_errors_name_their_line() {
    for (text, expected) in [
        ("a: b\nc\nd: e", "line 2: could not find expected ':'"),
        ("a: b\nc: d: e", "line 2: mapping values are not allowed in this context"),
        ("a: 'b\n\n", "line 1: found unexpected end of stream"),
        ("a:\n\tb: c", "line 2: found a tab character that violates indentation"),
        ("a:\n  b: c\n d: e", "line 3: did not find expected key"),
        ("a: b\n\0", "line 2: control characters are not allowed"),
        (&"[".repeat(10_000), "line 1: exceeded max depth of 256"),
        (&"- ".repeat(10_000), "line 1: exceeded max depth of 256"),
    ] {
        assert_eq!(parse(text).unwrap_err(), format!("yaml: {expected}"));
    }
}

#[test]
fn integers_have_the_forms_of_go() {
    for (text, expected) in [("1e+06", 1_000_000), ("010", 8), ("09", 9), ("-0x1_0", -16), ("2.9", 2), ("0", 0)] {
        let mut decoder = YamlDecoder::new(false);
        assert_eq!((decoder.int(parse(text).unwrap().first()), decoder.finish()), (expected, Ok(())), "{text}");
    }
}

#[test]
fn utf_16_is_read_and_other_encodings_are_named() {
    for bytes in [&b"\xff\xfe\xe9\0"[..], b"\xfe\xff\0\xe9", b"\xef\xbb\xbf\xc3\xa9"] {
        assert_eq!(read(&read_text(bytes).unwrap()), "é");
    }
    assert!(read_text(&b"a\n\xe9"[..]).unwrap_err().to_string().starts_with("line 2: invalid UTF-8"));
}

fn awkward_text() -> impl Strategy<Value = String> {
    let pieces = prop_oneof![
        8 => "[a \n]",
        8 => "[-?:,#&*!|>'\"%~\\[\\]{}\\\\\t\r\u{7f}\u{85}\u{2028}\u{feff}\u{ffff}]",
        2 => "null|<<|---|No|0x1d|1e3|5m|a{1100}",
        1 => any::<char>().prop_map(String::from),
    ];
    prop::collection::vec(pieces, 0..8).prop_map(|pieces| pieces.concat())
}

proptest! {
    #[test]
    fn any_text_survives_yaml_and_json(key in awkward_text(), text in awkward_text()) {
        let value = json!({&key: [{&key: {&key: text}, "empty": []}, text]});
        let yaml = to_yaml(&value).unwrap();
        prop_assert_eq!(&read(&yaml), &value, "{}", yaml);
        prop_assert_eq!(&read(&value.to_string()), &value);
        prop_assert_eq!(&serde_saphyr::from_str::<Value>(&yaml).unwrap(), &value, "{}", yaml);
    }

    #[test]
    fn parsing_ends_without_a_panic(texts in prop::collection::vec(awkward_text(), 0..6)) {
        let _ = parse(&texts.concat());
 let _ = parse_bounded(&texts.concat(), Dialect::Standard, 0).map(|all| all.first().map(from_node::<Value>));
    }
}
