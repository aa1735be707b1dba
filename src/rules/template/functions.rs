//! Prometheus's template functions. Go's own are in `builtins`.
//!
//! *Invariants:* each function returns exactly the same output as in Prometheus.
//!
//! *Not here:* calling the functions (`exec`).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use super::builtins;
use super::dialect::{Dialect, FunctionContext, FunctionError, FunctionResult, ParamType, Reads, TemplateFunction};
use super::time::display_time;
use super::value::{Strings, TemplateSample, TemplateValue};
use metrolith_model::cold::CollectTree;
use metrolith_model::labels::Quoted;
use metrolith_model::number::{format_g, format_g_precision, parse_float};
use metrolith_model::regexp::{Search, SyntaxError};
use metrolith_model::time::parse_duration_ms;

/// The templates of rules.
pub(crate) const PROMETHEUS: Dialect = Dialect { functions: lookup, max_steps: 1_000_000, max_output_bytes: 1 << 20 };

/// Looks up a Prometheus function or a Go built-in.
fn lookup(name: &str) -> Option<TemplateFunction> {
    use ParamType::{Any, Sample, Samples, Text};
    let function = |fixed, run| Some(TemplateFunction::new(fixed, run));
    match name {
        "query" => function(&[Text], query),
        "first" => Some(TemplateFunction::new(&[Samples], first).reading(Reads::OneElement)),
        "label" => function(&[Text, Sample], |a, _| {
            Ok(TemplateValue::text(sample(&a[1])?.labels.get(text(&a[0])).map_or("", |v| v)))
        }),
        "value" => function(&[Sample], |a, _| Ok(sample(&a[0])?.value.clone())),
        "strvalue" => function(&[Sample], |a, _| {
            Ok(TemplateValue::text(sample(&a[0])?.labels.get("__value__").map_or("", |v| v)))
        }),
        "sortByLabel" => function(&[Text, Samples], sort_by_label),
        "args" => Some(TemplateFunction::new(&[], arguments).variadic()),
        "match" => function(&[Text, Text], |a, _| {
            let pattern = Search::new(text(&a[0])).map_err(|e| FunctionError::Failed(e.to_string()))?;
            Ok(TemplateValue::Bool(pattern.is_match(text(&a[1]))))
        }),
        "reReplaceAll" => function(&[Text, Text, Text], |a, _| {
            let invalid = |e: SyntaxError| format!("regexp: Compile(`{}`): {e}", text(&a[0]));
            let pattern = Search::new(text(&a[0])).map_err(|e| FunctionError::Failed(invalid(e)))?;
            let replaced = pattern.replace_all_within(text(&a[2]), text(&a[1]), super::value::MAX_TEXT_BYTES);
            replaced.map(TemplateValue::text).ok_or_else(|| FunctionError::Failed("result is too large".to_owned()))
        }),
        "safeHtml" => function(&[Text], |a, _| Ok(a[0].clone())),
        "title" => function(&[Text], |a, _| Ok(TemplateValue::text(title(text(&a[0]))))),
        "toUpper" => {
            function(&[Text], |a, _| Ok(TemplateValue::text(text(&a[0]).chars().map(upper).collect::<String>())))
        }
        "toLower" => {
            function(&[Text], |a, _| Ok(TemplateValue::text(text(&a[0]).chars().map(lower).collect::<String>())))
        }
        "stripPort" => function(&[Text], |a, _| {
            Ok(TemplateValue::text(split_port(text(&a[0])).map_or(text(&a[0]), |(host, _)| host)))
        }),
        "stripDomain" => function(&[Text], |a, _| Ok(TemplateValue::text(strip_domain(text(&a[0]))))),
        "graphLink" => function(&[Text], |a, _| Ok(TemplateValue::text(link(text(&a[0]), 0)))),
        "tableLink" => function(&[Text], |a, _| Ok(TemplateValue::text(link(text(&a[0]), 1)))),
        "urlQueryEscape" => function(&[Text], |a, _| Ok(TemplateValue::text(builtins::query_escape(text(&a[0]))))),
        "externalURL" => function(&[], |_, context| Ok(TemplateValue::text(external_url(context)?))),
        "pathPrefix" => function(&[], |_, context| Ok(TemplateValue::text(path_of(external_url(context)?)))),
        "now" => function(&[], |_, context| Ok(TemplateValue::Float(context.now_ms as f64 / 1000.0))),
        "parseDuration" => function(&[Text], parse_duration),
        "humanize" => function(&[Any], |a, _| Ok(TemplateValue::text(humanize(float(&a[0])?)))),
        "humanize1024" => function(&[Any], |a, _| Ok(TemplateValue::text(humanize1024(float(&a[0])?)))),
        "humanizeDuration" => function(&[Any], |a, _| Ok(TemplateValue::text(humanize_duration(float(&a[0])?)))),
        "humanizePercentage" => {
            function(&[Any], |a, _| Ok(TemplateValue::text(four_digits(float(&a[0])? * 100.0) + "%")))
        }
        "humanizeTimestamp" => function(&[Any], humanize_timestamp),
        "toTime" => function(&[Any], |a, _| {
            Ok(TemplateValue::Time(nanoseconds(float(&a[0])?, "timestamp")? / 1_000_000 * 1_000_000))
        }),
        "toDuration" => function(&[Any], |a, _| Ok(TemplateValue::Duration(nanoseconds(float(&a[0])?, "duration")?))),
        _ => builtins::lookup(name),
    }
}

/// The string in a type-checked argument.
pub(crate) fn text(value: &TemplateValue) -> &str {
    if let TemplateValue::Text(text) = value { text } else { "" }
}

fn sample(value: &TemplateValue) -> Result<&TemplateSample, FunctionError> {
    match value {
        TemplateValue::Sample(sample) => Ok(sample),
        _ => Err(FunctionError::Failed("no sample".into())),
    }
}

fn samples(value: &TemplateValue) -> &[Arc<TemplateSample>] {
    if let TemplateValue::Samples(samples) = value { samples } else { &[] }
}

fn query(arguments: &[TemplateValue], context: &FunctionContext<'_>) -> FunctionResult {
    let query = text(&arguments[0]);
    match (context.query_lookup)(query) {
        Some(Ok(samples)) => Ok(TemplateValue::Samples(samples)),
        Some(Err(message)) => Err(FunctionError::Failed(message)),
        None => Err(FunctionError::NeedsQuery(query.to_owned())),
    }
}

fn first(arguments: &[TemplateValue], _: &FunctionContext<'_>) -> FunctionResult {
    let empty_error = || FunctionError::Failed("first() called on vector with no elements".into());
    samples(&arguments[0]).first().map(|first| TemplateValue::Sample(Arc::clone(first))).ok_or_else(empty_error)
}

fn sort_by_label(arguments: &[TemplateValue], _: &FunctionContext<'_>) -> FunctionResult {
    let (name, mut sorted) = (text(&arguments[0]), samples(&arguments[1]).to_vec());
    sorted.sort_by(|a, b| a.labels.get(name).cmp(&b.labels.get(name)));
    Ok(TemplateValue::Samples(Arc::new(sorted)))
}

fn arguments(arguments: &[TemplateValue], _: &FunctionContext<'_>) -> FunctionResult {
    let entries = arguments.iter().enumerate().map(|(i, value)| (format!("arg{i}"), value.clone()));
    Ok(TemplateValue::Arguments(Arc::new(entries.collect_tree::<BTreeMap<_, _>>())))
}

fn external_url<'a>(context: &FunctionContext<'a>) -> Result<&'a str, FunctionError> {
    // This is Prometheus's error when it has no external URL.
    let missing_error =
        || FunctionError::Failed("runtime error: invalid memory address or nil pointer dereference".into());
    context.external_url.ok_or_else(missing_error)
}

fn path_of(url: &str) -> &str {
    let after = url.split_once("://").map_or(url, |(_, after)| after);
    after.find('/').map_or("", |slash| &after[slash..])
}

/// Converts a value to a float.
pub(crate) fn float(value: &TemplateValue) -> Result<f64, FunctionError> {
    match value {
        TemplateValue::Float(v) => Ok(*v),
        TemplateValue::Int(n) => Ok(*n as f64),
        TemplateValue::Uint(n) => Ok(*n as f64),
        TemplateValue::Duration(ns) => Ok(*ns as f64 / 1e9),
        TemplateValue::Text(text) => {
            let special = match text.trim_start_matches(['+', '-']).to_ascii_lowercase().as_str() {
                "inf" | "infinity" if text.starts_with('-') => Some(f64::NEG_INFINITY),
                "inf" | "infinity" => Some(f64::INFINITY),
                "nan" => Some(f64::NAN),
                _ => None,
            };
            let invalid = || format!("strconv.ParseFloat: parsing {}: invalid syntax", Quoted(text));
            special.or_else(|| parse_float(text)).ok_or_else(|| FunctionError::Failed(invalid()))
        }
        other => Err(FunctionError::Failed(format!("can't convert {} to float", other.type_name()))),
    }
}

/// Formats with four significant digits.
fn four_digits(v: f64) -> String {
    format_g_precision(v, 4)
}

/// Scales a number down to between 1 and `base`, and returns it with its unit prefix.
fn scale_down(mut v: f64, base: f64, prefixes: &[&'static str]) -> (f64, &'static str) {
    let mut prefix = "";
    for next in prefixes {
        if v.abs() < base {
            break;
        }
        (prefix, v) = (next, v / base);
    }
    (v, prefix)
}

/// Scales up a number below 1, and returns it with its unit prefix.
fn scale_up(mut v: f64) -> (f64, &'static str) {
    let mut prefix = "";
    for next in ["m", "u", "n", "p", "f", "a", "z", "y"] {
        if v.abs() >= 1.0 {
            break;
        }
        (prefix, v) = (next, v * 1000.0);
    }
    (v, prefix)
}

fn humanize(v: f64) -> String {
    if v == 0.0 || !v.is_finite() {
        return four_digits(v);
    }
    let (v, prefix) = match v.abs() >= 1.0 {
        true => scale_down(v, 1000.0, &["k", "M", "G", "T", "P", "E", "Z", "Y"]),
        false => scale_up(v),
    };
    four_digits(v) + prefix
}

fn humanize1024(v: f64) -> String {
    if v.abs() <= 1.0 || !v.is_finite() {
        return four_digits(v);
    }
    let (v, prefix) = scale_down(v, 1024.0, &["ki", "Mi", "Gi", "Ti", "Pi", "Ei", "Zi", "Yi"]);
    four_digits(v) + prefix
}

pub(crate) fn humanize_duration(v: f64) -> String {
    if !v.is_finite() {
        return four_digits(v);
    }
    if v == 0.0 {
        return "0s".into();
    }
    if v.abs() < 1.0 {
        let (v, prefix) = scale_up(v);
        return format!("{}{prefix}s", four_digits(v));
    }
    let (sign, v) = if v < 0.0 { ("-", -v) } else { ("", v) };
    // On overflow, Go on amd64 converts a float to `i64::MIN`, whereas Rust saturates.
    let whole = if v >= 9_223_372_036_854_775_808.0 { i64::MIN } else { v as i64 };
    let (seconds, minutes, hours, days) = (whole % 60, whole / 60 % 60, whole / 3600 % 24, whole / 86_400);
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{sign}{}s", four_digits(v)),
        (0, 0, _) => format!("{sign}{minutes}m {seconds}s"),
        (0, _, _) => format!("{sign}{hours}h {minutes}m {seconds}s"),
        _ => format!("{sign}{days}d {hours}h {minutes}m {seconds}s"),
    }
}

/// Converts seconds to nanoseconds. `quantity` names the value in the overflow error.
fn nanoseconds(seconds: f64, quantity: &str) -> Result<i64, FunctionError> {
    const LIMIT: f64 = 9_223_372_036_854_775_808.0;
    let ns = seconds * 1e9;
    if !(-LIMIT..LIMIT).contains(&ns) {
        let seconds = format_g(seconds);
        let message = format!("{seconds} cannot be represented as a nanoseconds {quantity} since it overflows int64");
        return Err(FunctionError::Failed(message));
    }
    Ok(ns as i64)
}

fn humanize_timestamp(arguments: &[TemplateValue], _: &FunctionContext<'_>) -> FunctionResult {
    let v = float(&arguments[0])?;
    if !v.is_finite() {
        return Ok(TemplateValue::text(four_digits(v)));
    }
    // Prometheus truncates to milliseconds.
    let ms = nanoseconds(v, "timestamp")? / 1_000_000;
    Ok(TemplateValue::text(display_time(ms * 1_000_000)))
}

fn parse_duration(arguments: &[TemplateValue], _: &FunctionContext<'_>) -> FunctionResult {
    let input = text(&arguments[0]);
    let (sign, unsigned) = input.strip_prefix('-').map_or((1.0, input), |unsigned| (-1.0, unsigned));
    let invalid = |_| FunctionError::Failed(format!("not a valid duration string: {}", Quoted(input)));
    let ms = parse_duration_ms(unsigned).map_err(invalid)?;
    Ok(TemplateValue::Float(sign * ms as f64 / 1000.0))
}

fn link(expr: &str, tab: u8) -> String {
    format!("/graph?g0.expr={}&g0.tab={tab}", builtins::query_escape(expr))
}

/// Splits an address into host and port. Returns `None` if it is malformed or has no port.
fn split_port(address: &str) -> Option<(&str, &str)> {
    if let Some(rest) = address.strip_prefix('[') {
        let (host, port) = rest.split_once("]:")?;
        return (!host.contains(['[', ']']) && !port.contains([':', '[', ']'])).then_some((host, port));
    }
    let (host, port) = address.rsplit_once(':')?;
    (!host.contains([':', '[', ']']) && !port.contains(['[', ']'])).then_some((host, port))
}

fn strip_domain(address: &str) -> String {
    let (host, port) = split_port(address).unwrap_or((address, ""));
    if host.parse::<IpAddr>().is_ok() {
        return address.to_owned();
    }
    let name = host.split('.').next().unwrap_or_default();
    match (port, name.contains(':')) {
        ("", _) => name.to_owned(),
        (_, true) => format!("[{name}]:{port}"),
        (_, false) => format!("{name}:{port}"),
    }
}

/// Returns the converted character, or `c` if the conversion yields several. Go maps case one to one.
fn single_char_or(c: char, mut converted: impl Iterator<Item = char>) -> char {
    match (converted.next(), converted.next()) {
        (Some(only), None) => only,
        _ => c,
    }
}

fn upper(c: char) -> char {
    single_char_or(c, c.to_uppercase())
}

fn lower(c: char) -> char {
    single_char_or(c, c.to_lowercase())
}

/// Converts the first letter of each word to title case.
fn title(text: &str) -> String {
    let is_separator = |c: char| match c.is_ascii() {
        true => !(c.is_ascii_alphanumeric() || c == '_'),
        false => !c.is_alphanumeric() && c.is_whitespace(),
    };
    let mut before = ' ';
    let titled = text.chars().map(|c| {
        let starts_word = is_separator(std::mem::replace(&mut before, c));
        match c {
            c if !starts_word => c,
            // Digraphs have their own title-case form.
            'Ǆ' | 'ǅ' | 'ǆ' => 'ǅ',
            'Ǉ' | 'ǈ' | 'ǉ' => 'ǈ',
            'Ǌ' | 'ǋ' | 'ǌ' => 'ǋ',
            'Ǳ' | 'ǲ' | 'ǳ' => 'ǲ',
            c => upper(c),
        }
    });
    titled.collect()
}

/// Converts label pairs to a template map.
pub fn string_map<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Strings {
    Arc::new(pairs.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect_tree())
}
