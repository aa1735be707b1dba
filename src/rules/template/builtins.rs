//! The built-in functions of Go templates.
//!
//! *Invariants:* numbers of different types are never compared: `gt $value 0` is an error, as in Prometheus.
//!
//! *Not here:* functions of Prometheus (`functions`), verbs of `printf` (`format`).

use std::cmp::Ordering;

use super::format::{print, sprint, sprintf, sprintln};
use super::functions::{FunctionContext, FunctionError, ParamType, TemplateFunction};
use super::value::Value;

type BuiltinResult = Result<Value, FunctionError>;

fn fail<T>(message: impl Into<String>) -> Result<T, FunctionError> {
    Err(FunctionError::Failed(message.into()))
}

/// Looks up a built-in function.
pub(super) fn lookup(name: &str) -> Option<TemplateFunction> {
    use ParamType::{Any, Text};
    let function = |fixed, is_variadic, run| Some(TemplateFunction { fixed, is_variadic, run });
    match name {
        // Placeholders: `exec` evaluates these itself in order to short-circuit.
        "and" | "or" => function(&[Any], true, |_, _| Ok(Value::Missing)),
        "not" => function(&[Any], false, |a, _| Ok(Value::Bool(!a[0].is_true()))),
        "len" => function(&[Any], false, length),
        "index" => function(&[Any], true, index),
        "slice" => function(&[Any], true, slice),
        "call" => function(&[Any], true, |a, _| fail(format!("non-function of type {}", a[0].type_name()))),
        "print" => function(&[], true, |a, _| Ok(Value::text(sprint(a)))),
        "printf" => function(&[Text], true, |a, _| Ok(Value::text(sprintf(super::functions::text(&a[0]), &a[1..])))),
        "println" => function(&[], true, |a, _| Ok(Value::text(sprintln(a)))),
        "html" => function(&[], true, |a, _| Ok(Value::text(html(&joined(a))))),
        "js" => function(&[], true, |a, _| Ok(Value::text(js(&joined(a))))),
        "urlquery" => function(&[], true, |a, _| Ok(Value::text(query_escape(&joined(a))))),
        "eq" => function(&[Any], true, |a, _| is_equal(a).map(Value::Bool)),
        "ne" => function(&[Any, Any], false, |a, _| is_equal(a).map(|equal| Value::Bool(!equal))),
        "lt" => function(&[Any, Any], false, |a, _| Ok(Value::Bool(compare(a)? == Some(Ordering::Less)))),
        "le" => function(&[Any, Any], false, |a, _| Ok(Value::Bool(compare(a)?.is_some_and(Ordering::is_le)))),
        "gt" => function(&[Any, Any], false, |a, _| Ok(Value::Bool(compare(a)? == Some(Ordering::Greater)))),
        "ge" => function(&[Any, Any], false, |a, _| Ok(Value::Bool(compare(a)?.is_some_and(Ordering::is_ge)))),
        _ => None,
    }
}

fn joined(arguments: &[Value]) -> String {
    match arguments {
        [Value::Text(text)] => text.to_string(),
        _ => sprint(arguments),
    }
}

fn length(arguments: &[Value], _: &FunctionContext<'_>) -> BuiltinResult {
    let length = match &arguments[0] {
        Value::Text(text) => text.len(),
        Value::Strings(map) => map.len(),
        Value::Arguments(map) => map.len(),
        Value::List(list) => list.len(),
        Value::Samples(list) => list.len(),
        Value::Missing | Value::Nil => return fail("len of nil pointer"),
        other => return fail(format!("len of type {}", other.type_name())),
    };
    Ok(Value::Int(length as i64))
}

/// Converts a value to an index below `length`.
fn position(at: &Value, length: usize) -> Result<usize, FunctionError> {
    let at = match at {
        Value::Int(n) => *n,
        Value::Uint(n) => i64::try_from(*n).unwrap_or(i64::MAX),
        Value::Nil | Value::Missing => return fail("cannot index slice/array with nil"),
        other => return fail(format!("cannot index slice/array with type {}", other.type_name())),
    };
    match usize::try_from(at) {
        Ok(at) if at < length => Ok(at),
        _ => fail(format!("index out of range: {at}")),
    }
}

fn index(arguments: &[Value], _: &FunctionContext<'_>) -> BuiltinResult {
    let mut item = arguments[0].clone();
    for key in &arguments[1..] {
        let name = || match key {
            Value::Text(name) => Ok(name.to_string()),
            Value::Nil | Value::Missing => fail("value is nil; should be string"),
            other => fail(format!("value has type {}; should be string", other.type_name())),
        };
        item = match &item {
            Value::Missing | Value::Nil => return fail("index of untyped nil"),
            Value::Strings(map) => Value::text(map.get(&name()?).map_or("", String::as_str)),
            Value::Arguments(map) => map.get(&name()?).cloned().unwrap_or(Value::Missing),
            Value::List(list) => list[position(key, list.len())?].clone(),
            Value::Samples(list) => Value::Sample(list[position(key, list.len())?].clone()),
            Value::Text(text) => Value::Uint(u64::from(text.as_bytes()[position(key, text.len())?])),
            other => return fail(format!("can't index item of type {}", other.type_name())),
        };
    }
    Ok(item)
}

fn slice(arguments: &[Value], _: &FunctionContext<'_>) -> BuiltinResult {
    let length = match &arguments[0] {
        Value::Text(text) => text.len(),
        Value::List(list) => list.len(),
        Value::Samples(list) => list.len(),
        Value::Missing | Value::Nil => return fail("slice of untyped nil"),
        other => return fail(format!("can't slice item of type {}", other.type_name())),
    };
    let mut bounds = [0, length];
    if arguments.len() > 3 {
        return fail(format!("too many slice indexes: {}", arguments.len() - 1));
    }
    for (bound, at) in bounds.iter_mut().zip(&arguments[1..]) {
        *bound = position(at, length + 1)?;
    }
    let [from, to] = bounds;
    if from > to {
        return fail(format!("invalid slice index: {from} > {to}"));
    }
    Ok(match &arguments[0] {
        Value::Text(text) => Value::text(String::from_utf8_lossy(&text.as_bytes()[from..to]).into_owned()),
        Value::List(list) => Value::List(list[from..to].to_vec().into()),
        Value::Samples(list) => Value::Samples(list[from..to].to_vec().into()),
        _ => Value::Missing,
    })
}

fn incompatible<T>(a: &Value, b: &Value) -> Result<T, FunctionError> {
    fail(format!("incompatible types for comparison: {} and {}", a.type_name(), b.type_name()))
}

fn is_equal(arguments: &[Value]) -> Result<bool, FunctionError> {
    let Some((first, others)) = arguments.split_first().filter(|(_, others)| !others.is_empty()) else {
        return fail("missing argument for comparison");
    };
    for other in others {
        let equal = match (first, other) {
            (Value::Bool(a), Value::Bool(b)) => a == b,
            (Value::Text(a), Value::Text(b)) => a == b,
            (Value::Float(a), Value::Float(b)) => a == b,
            (Value::Int(_) | Value::Uint(_), Value::Int(_) | Value::Uint(_)) => as_integer(first) == as_integer(other),
            (Value::Missing | Value::Nil, Value::Missing | Value::Nil) => true,
            (Value::Missing | Value::Nil, _) | (_, Value::Missing | Value::Nil) => false,
            (Value::Time(a), Value::Time(b)) | (Value::Duration(a), Value::Duration(b)) => a == b,
            (a, b) if a.type_name() != b.type_name() => return incompatible(a, b),
            (a, _) => {
                let mut shown = String::new();
                print(&mut shown, a);
                return fail(format!("non-comparable type {shown}: {}", a.type_name()));
            }
        };
        if equal {
            return Ok(true);
        }
    }
    Ok(false)
}

fn as_integer(value: &Value) -> i128 {
    match value {
        Value::Int(n) => i128::from(*n),
        Value::Uint(n) => i128::from(*n),
        _ => 0,
    }
}

fn compare(arguments: &[Value]) -> Result<Option<Ordering>, FunctionError> {
    let (a, b) = (&arguments[0], &arguments[1]);
    match (a, b) {
        (Value::Text(a), Value::Text(b)) => Ok(Some(a.cmp(b))),
        (Value::Float(a), Value::Float(b)) => Ok(a.partial_cmp(b)),
        (Value::Int(_) | Value::Uint(_), Value::Int(_) | Value::Uint(_)) => Ok(Some(as_integer(a).cmp(&as_integer(b)))),
        (Value::Duration(a), Value::Duration(b)) => Ok(Some(a.cmp(b))),
        _ if a.type_name() != b.type_name() => incompatible(a, b),
        _ => fail("invalid type for comparison"),
    }
}

/// Escapes text for HTML.
pub(super) fn html(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '"' => out.push_str("&#34;"),
            '\'' => out.push_str("&#39;"),
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '\0' => out.push('\u{fffd}'),
            c => out.push(c),
        }
    }
    out
}

/// Escapes text for JavaScript.
fn js(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\\' => out.push_str("\\\\"),
            '\'' => out.push_str("\\'"),
            '"' => out.push_str("\\\""),
            '<' | '>' | '&' | '=' => out.push_str(&format!("\\u{:04X}", c as u32)),
            c if c.is_control() => out.push_str(&format!("\\u{:04X}", c as u32)),
            c => out.push(c),
        }
    }
    out
}

/// Escapes text for a query string. Spaces become `+`.
pub(super) fn query_escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for b in text.bytes() {
        match b {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => out.push(char::from(b)),
            b' ' => out.push('+'),
            b => out.push_str(&format!("%{b:02X}")),
        }
    }
    out
}
