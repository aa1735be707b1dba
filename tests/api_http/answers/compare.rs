//! Compares a response with the recorded one.

use std::fmt;

use serde_json::Value;

/// The compared parts of a response.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ComparedResponse {
    pub status: u16,
    pub content_type: Option<String>,
    pub location: Option<String>,
    /// Parsed JSON, any other body as a string, or `null` if empty.
    pub body: Value,
}

/// An expected difference from Prometheus' response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Difference {
    /// Anything may differ, but the response must contain this text.
    Ours(&'static str),
    /// Only the order of the result differs.
    Order,
    /// The response has additional JSON members.
    ExtraMembers,
}

impl ComparedResponse {
    /// Parses a raw HTTP response that was read until the connection closed.
    pub(super) fn parse(bytes: &[u8]) -> Self {
        let end = bytes.windows(4).position(|w| w == b"\r\n\r\n").unwrap();
        let head = std::str::from_utf8(&bytes[..end]).unwrap();
        let header = |name: &str| {
            let mut lines = head.lines().skip(1).filter_map(|line| line.split_once(": "));
            lines.find(|(n, _)| n.eq_ignore_ascii_case(name)).map(|(_, value)| value.to_owned())
        };
        let mut body = bytes[end + 4..].to_vec();
        if header("transfer-encoding").is_some() {
            body = dechunk(&body);
        }
        let content_type = header("content-type");
        let text = String::from_utf8(body).unwrap();
        let body = match content_type.as_deref() {
            _ if text.is_empty() => Value::Null,
            Some("application/json") => serde_json::from_str(&text).unwrap(),
            _ => Value::String(text),
        };
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        Self { status, content_type, location: header("location"), body }
    }
}

impl fmt::Display for ComparedResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { status, content_type, location, body } = self;
        write!(f, "{status} {} {location:?} {body}", content_type.as_deref().unwrap_or("-"))
    }
}

fn dechunk(mut rest: &[u8]) -> Vec<u8> {
    let mut body = Vec::new();
    loop {
        let line_end = rest.windows(2).position(|w| w == b"\r\n").unwrap();
        let size = usize::from_str_radix(std::str::from_utf8(&rest[..line_end]).unwrap(), 16).unwrap();
        if size == 0 {
            return body;
        }
        body.extend_from_slice(&rest[line_end + 2..line_end + 2 + size]);
        rest = &rest[line_end + 2 + size + 2..];
    }
}

/// Checks that the responses are equal or, if a difference is listed, differ in exactly that way.
pub(super) fn check_response(
    expected: &ComparedResponse,
    actual: &ComparedResponse,
    ignore: &[String],
    difference: Option<Difference>,
) -> Result<(), String> {
    let (mut expected, mut actual) = (expected.clone(), actual.clone());
    for pointer in ignore {
        // Compare only the presence of this value.
        if let (Some(a), Some(b)) = (expected.body.pointer_mut(pointer), actual.body.pointer_mut(pointer)) {
            (*a, *b) = (Value::Null, Value::Null);
        }
    }
    match (difference, expected == actual) {
        (None, true) => return Ok(()),
        (None, false) => return Err("differs".into()),
        (Some(_), true) => return Err("is equal: remove it from the list of differences".into()),
        (Some(Difference::Ours(text)), false) => {
            let found = actual.to_string().contains(text);
            return if found { Ok(()) } else { Err(format!("lacks the listed text: {text}")) };
        }
        (Some(Difference::Order), false) => [&mut expected, &mut actual].into_iter().for_each(sort_result),
        (Some(Difference::ExtraMembers), false) => keep_members(&mut actual.body, &expected.body),
    }
    if expected == actual { Ok(()) } else { Err(format!("differs more than listed ({difference:?})")) }
}

fn sort_result(response: &mut ComparedResponse) {
    if let Some(Value::Array(items)) = response.body.pointer_mut("/data/result") {
        items.sort_by_cached_key(Value::to_string);
    }
}

/// Recursively removes the object members that `template` does not have.
fn keep_members(value: &mut Value, template: &Value) {
    if let (Value::Object(members), Value::Object(template)) = (value, template) {
        members.retain(|name, _| template.contains_key(name));
        members.iter_mut().for_each(|(name, value)| keep_members(value, &template[name]));
    }
}

#[test]
fn every_kind_of_difference_is_detected() {
    let response = |body: &str| ComparedResponse {
        status: 200,
        content_type: Some("application/json".into()),
        location: None,
        body: serde_json::from_str(body).unwrap(),
    };
    let passes = |expected: &str, actual: &str, ignore: &[&str], difference| {
        let ignore: Vec<String> = ignore.iter().map(|s| (*s).to_owned()).collect();
        check_response(&response(expected), &response(actual), &ignore, difference).is_ok()
    };
    let result = |items: &str| format!(r#"{{"data":{{"result":{items}}}}}"#);
    assert!(passes("[1]", "[1]", &[], None) && !passes("[1]", "[1.5]", &[], None));
    // A listed difference that no longer occurs is an error.
    let ours = Some(Difference::Ours("200 application/json None [2]"));
    assert!(passes("[1]", "[2]", &[], ours) && !passes("[1]", "[3]", &[], ours) && !passes("[2]", "[2]", &[], ours));
    assert!(passes(&result("[1,2]"), &result("[2,1]"), &[], Some(Difference::Order)));
    assert!(!passes(&result("[1,2]"), &result("[2,2]"), &[], Some(Difference::Order)));
    assert!(passes(r#"{"a":1}"#, r#"{"a":1,"b":2}"#, &[], Some(Difference::ExtraMembers)));
    assert!(!passes(r#"{"a":1}"#, r#"{"a":2,"b":2}"#, &[], Some(Difference::ExtraMembers)));
    assert!(passes(r#"{"a":1}"#, r#"{"a":2}"#, &["/a"], None) && !passes(r#"{"a":1}"#, "{}", &["/a"], None));
    assert!(check_response(&response("1"), &ComparedResponse { status: 400, ..response("1") }, &[], None).is_err());
}
