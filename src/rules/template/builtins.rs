//! The built-in functions of Go templates.
//!
//! *Invariants:* a float is never compared with an integer: `gt $value 0` is an error, as in Prometheus.
//!
//! *Not here:* functions of Prometheus (`functions`), verbs of `printf` (`format`).

use std::cmp::Ordering;

use super::dialect::{FunctionContext, FunctionError, FunctionResult, ParamType, Reads, TemplateFunction};
use super::format::{print, sprint, sprintf, sprintln};
use super::value::{MAX_TEXT_BYTES, Spend, TemplateValue, Underlying};

fn fail<T>(message: impl Into<String>) -> Result<T, FunctionError> {
    Err(FunctionError::Failed(message.into()))
}

/// Looks up a built-in function.
pub(crate) fn lookup(name: &str) -> Option<TemplateFunction> {
    use ParamType::{Any, Text};
    let reads = if matches!(name, "not" | "len" | "index" | "slice") { Reads::OneElement } else { Reads::Everything };
    // `fixed` lists the types of the required parameters.
    let function = |fixed, is_variadic, run| Some(TemplateFunction { fixed, is_variadic, reads, run });
    match name {
        // Placeholders: `exec` evaluates these itself in order to short-circuit.
        "and" | "or" => function(&[Any], true, |_, _| Ok(TemplateValue::Missing)),
        "not" => function(&[Any], false, |a, _| Ok(TemplateValue::Bool(!a[0].is_true()))),
        "len" => function(&[Any], false, length),
        "index" => function(&[Any], true, index),
        "slice" => function(&[Any], true, slice),
        "call" => function(&[Any], true, |a, _| fail(format!("non-function of type {}", a[0].type_name()))),
        "print" => function(&[], true, |a, _| Ok(TemplateValue::text(sprint(a)))),
        "printf" => function(&[Text], true, printf),
        "println" => function(&[], true, |a, _| Ok(TemplateValue::text(sprintln(a)))),
        "html" => function(&[], true, |a, _| escape_arguments(a, html)),
        "js" => function(&[], true, |a, _| escape_arguments(a, js)),
        "urlquery" => function(&[], true, |a, _| escape_arguments(a, query_escape)),
        "eq" => function(&[Any], true, |a, _| is_equal(a).map(TemplateValue::Bool)),
        "ne" => function(&[Any, Any], false, |a, _| is_equal(a).map(|equal| TemplateValue::Bool(!equal))),
        "lt" => function(&[Any, Any], false, |a, _| Ok(TemplateValue::Bool(compare(a)? == Some(Ordering::Less)))),
        "le" => function(&[Any, Any], false, |a, _| Ok(TemplateValue::Bool(compare(a)?.is_some_and(Ordering::is_le)))),
        // Go defines these as the negations of `le` and `lt`, so they are true for NaN.
        "gt" => function(&[Any, Any], false, |a, _| Ok(TemplateValue::Bool(compare(a)?.is_none_or(Ordering::is_gt)))),
        "ge" => function(&[Any, Any], false, |a, _| Ok(TemplateValue::Bool(compare(a)?.is_none_or(Ordering::is_ge)))),
        _ => None,
    }
}

fn printf(arguments: &[TemplateValue], context: &FunctionContext<'_>) -> FunctionResult {
    let (format, values) = (super::functions::text(&arguments[0]), &arguments[1..]);
    // A verb such as `%.0[1]s` reads an argument again, though it writes nothing.
    let rereads = format.as_bytes().windows(2).filter(|pair| pair[0] == b'[' && pair[1].is_ascii_digit()).count();
    if rereads > 0 {
        context.budget.spend(values.iter().filter_map(|value| value.size(0)).sum::<usize>().saturating_mul(rereads))?;
    }
    Ok(TemplateValue::text(sprintf(format, values)))
}

fn escape_arguments(arguments: &[TemplateValue], escape: fn(&str) -> String) -> FunctionResult {
    let text = sprint(arguments);
    // The executor refuses such a result anyway, and escaping would multiply it.
    Ok(TemplateValue::text(if text.len() > MAX_TEXT_BYTES { text } else { escape(&text) }))
}

fn length(arguments: &[TemplateValue], context: &FunctionContext<'_>) -> FunctionResult {
    let length = match &*arguments[0].plain() {
        TemplateValue::Text(text) => text.len(),
        TemplateValue::Strings(map) => map.len(),
        TemplateValue::Arguments(map) => map.len(),
        TemplateValue::Object(object) if let Underlying::Map(entries) = object.underlying() => {
            let length = entries.count();
            context.budget.spend(length)?;
            length
        }
        value if let Some(list) = value.as_list() => list.len(),
        TemplateValue::Samples(list) => list.len(),
        TemplateValue::Missing | TemplateValue::Nil => return fail("len of nil pointer"),
        other => return fail(format!("len of type {}", other.type_name())),
    };
    Ok(TemplateValue::Int(length as i64))
}

/// Converts a value to an index below `length`.
fn checked_index(at: &TemplateValue, length: usize) -> Result<usize, FunctionError> {
    let at = match &*at.plain() {
        TemplateValue::Int(n) => *n,
        TemplateValue::Uint(n) => i64::try_from(*n).unwrap_or(i64::MAX),
        TemplateValue::Nil | TemplateValue::Missing => return fail("cannot index slice/array with nil"),
        other => return fail(format!("cannot index slice/array with type {}", other.type_name())),
    };
    match usize::try_from(at) {
        Ok(at) if at < length => Ok(at),
        _ => fail(format!("index out of range: {at}")),
    }
}

fn index(arguments: &[TemplateValue], context: &FunctionContext<'_>) -> FunctionResult {
    let mut item = arguments[0].clone();
    for key in &arguments[1..] {
        let name = || match key {
            TemplateValue::Text(name) => context.budget.spend(name.len()).map(|()| &**name).or_else(fail),
            TemplateValue::Nil | TemplateValue::Missing => fail("value is nil; should be string"),
            other => fail(format!("value has type {}; should be string", other.type_name())),
        };
        item = match &item {
            TemplateValue::Missing | TemplateValue::Nil => return fail("index of untyped nil"),
            TemplateValue::Strings(map) => TemplateValue::text(map.get(name()?).map_or("", String::as_str)),
            TemplateValue::Arguments(map) => map.get(name()?).cloned().unwrap_or(TemplateValue::Missing),
            TemplateValue::Object(object) if let Underlying::Map(entries) = object.underlying() => {
                map_value(entries, name()?, &|bytes| context.budget.spend(bytes))?
            }
            value if let Some(list) = value.as_list() => list[checked_index(key, list.len())?].clone(),
            TemplateValue::Samples(list) => TemplateValue::Sample(list[checked_index(key, list.len())?].clone()),
            TemplateValue::Text(text) => {
                TemplateValue::Uint(u64::from(text.as_bytes()[checked_index(key, text.len())?]))
            }
            other => return fail(format!("can't index item of type {}", other.type_name())),
        };
    }
    Ok(item)
}

/// Looks up a key among the entries of a map. A missing key gives the empty string.
pub(crate) fn map_value<'a>(
    entries: impl Iterator<Item = (&'a str, &'a str)>,
    key: &str,
    spend: Spend<'_>,
) -> Result<TemplateValue, &'static str> {
    let mut scanned = 0;
    let value = entries.inspect(|_| scanned += 1).find(|(name, _)| *name == key).map_or("", |(_, value)| value);
    spend(scanned).map(|()| TemplateValue::text(value))
}

fn slice(arguments: &[TemplateValue], context: &FunctionContext<'_>) -> FunctionResult {
    let length = match &*arguments[0].plain() {
        TemplateValue::Text(text) => text.len(),
        value if let Some(list) = value.as_list() => list.len(),
        TemplateValue::Samples(list) => list.len(),
        TemplateValue::Missing | TemplateValue::Nil => return fail("slice of untyped nil"),
        other => return fail(format!("can't slice item of type {}", other.type_name())),
    };
    let mut bounds = [0, length];
    if arguments.len() > 3 {
        return fail(format!("too many slice indexes: {}", arguments.len() - 1));
    }
    for (bound, at) in bounds.iter_mut().zip(&arguments[1..]) {
        *bound = checked_index(at, length + 1)?;
    }
    let [from, to] = bounds;
    if from > to {
        return fail(format!("invalid slice index: {from} > {to}"));
    }
    if !matches!(arguments[0], TemplateValue::Text(_)) {
        context.budget.spend((to - from) * size_of::<TemplateValue>())?;
    }
    Ok(match &*arguments[0].plain() {
        value @ TemplateValue::Object(object) if let Some(list) = value.as_list() => {
            object.with_items(list[from..to].to_vec())
        }
        TemplateValue::Text(text) => {
            TemplateValue::text(String::from_utf8_lossy(&text.as_bytes()[from..to]).into_owned())
        }
        TemplateValue::List(list) => TemplateValue::List(list[from..to].to_vec().into()),
        TemplateValue::Samples(list) => TemplateValue::Samples(list[from..to].to_vec().into()),
        _ => TemplateValue::Missing,
    })
}

fn incompatible<T>(a: &TemplateValue, b: &TemplateValue) -> Result<T, FunctionError> {
    fail(format!("incompatible types for comparison: {} and {}", a.type_name(), b.type_name()))
}

fn is_equal(arguments: &[TemplateValue]) -> Result<bool, FunctionError> {
    let Some((first, others)) = arguments.split_first().filter(|(_, others)| !others.is_empty()) else {
        return fail("missing argument for comparison");
    };
    for other in others {
        let (first, other) = (&*first.plain(), &*other.plain());
        let equal = match (first, other) {
            (TemplateValue::Bool(a), TemplateValue::Bool(b)) => a == b,
            (TemplateValue::Text(a), TemplateValue::Text(b)) => a == b,
            (TemplateValue::Float(a), TemplateValue::Float(b)) => a == b,
            (TemplateValue::Int(_) | TemplateValue::Uint(_), TemplateValue::Int(_) | TemplateValue::Uint(_)) => {
                as_integer(first) == as_integer(other)
            }
            (TemplateValue::Missing | TemplateValue::Nil, TemplateValue::Missing | TemplateValue::Nil) => true,
            (TemplateValue::Missing | TemplateValue::Nil, _) | (_, TemplateValue::Missing | TemplateValue::Nil) => {
                false
            }
            (TemplateValue::Time(a), TemplateValue::Time(b))
            | (TemplateValue::Duration(a), TemplateValue::Duration(b)) => a == b,
            (a, b) if a.type_name() != b.type_name() => return incompatible(a, b),
            (TemplateValue::Object(a), TemplateValue::Object(b)) if matches!(a.underlying(), Underlying::Struct) => {
                a == b
            }
            (a, _) => {
                let mut printed = String::new();
                print(&mut printed, a);
                return fail(format!("non-comparable type {printed}: {}", a.type_name()));
            }
        };
        if equal {
            return Ok(true);
        }
    }
    Ok(false)
}

fn as_integer(value: &TemplateValue) -> i128 {
    match value {
        TemplateValue::Int(n) => i128::from(*n),
        TemplateValue::Uint(n) => i128::from(*n),
        _ => 0,
    }
}

fn compare(arguments: &[TemplateValue]) -> Result<Option<Ordering>, FunctionError> {
    let (a, b) = (&*arguments[0].plain(), &*arguments[1].plain());
    match (a, b) {
        (TemplateValue::Text(a), TemplateValue::Text(b)) => Ok(Some(a.cmp(b))),
        (TemplateValue::Float(a), TemplateValue::Float(b)) => Ok(a.partial_cmp(b)),
        (TemplateValue::Int(_) | TemplateValue::Uint(_), TemplateValue::Int(_) | TemplateValue::Uint(_)) => {
            Ok(Some(as_integer(a).cmp(&as_integer(b))))
        }
        (TemplateValue::Duration(a), TemplateValue::Duration(b)) => Ok(Some(a.cmp(b))),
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
