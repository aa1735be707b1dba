//! Alertmanager's template functions.
//!
//! *Invariants:* a function whose cost exceeds the size of its arguments and result charges the budget for the rest.
//!
//! *Not here:* Go's built-in functions (`template::builtins`), methods (`object`, `time`).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE;
use jiff::tz::TimeZone;

use super::json::push_value;
use super::object::{Object, join, string_list, strings};
use super::parse_time::parse_time;
use super::time::{LAYOUT_COST, Temporal, as_time, timestamp};
use crate::template::builtins;
use crate::template::dialect::{FunctionContext, FunctionError, FunctionResult, ParamType, Reads, TemplateFunction};
use crate::template::functions::{PROMETHEUS, float, humanize_duration, text};
use crate::template::time::{checked_layout, format_time, wrong_type_error};
use crate::template::value::{MAX_TEXT_BYTES, TemplateValue};
use metrolith_model::labels::Quoted;
use metrolith_model::regexp::{self, Search};
use metrolith_model::time_zone;

/// The least work charged for compiling a pattern or loading a time zone.
const LOAD_BYTES: usize = 8 << 10;
/// How many compiled patterns are kept. Each has a cache that grows as it matches.
const MAX_PATTERNS: usize = 64;
/// The memory of a small map.
const DICT_BYTES: usize = 640;

/// What the functions keep while a notification is rendered.
#[derive(Default)]
pub(super) struct FunctionState {
    /// `None` for a label that is not rendered yet.
    pub route_labels: BTreeMap<String, Option<Arc<str>>>,
    /// A loop over the alerts asks for the same patterns and zones again and again.
    patterns: RefCell<BTreeMap<String, Arc<Search>>>,
    zones: RefCell<BTreeMap<String, TimeZone>>,
}

fn state<'a>(context: &FunctionContext<'a>) -> Result<&'a FunctionState, &'static str> {
    context.extension.downcast_ref().ok_or("BUG: a notification is rendered without its state")
}

/// Looks up an Alertmanager function or a Go built-in.
pub(super) fn lookup(name: &str) -> Option<TemplateFunction> {
    use ParamType::{Any, Text};
    let function = TemplateFunction::new;
    let collection = |fixed, run| function(fixed, run).variadic().reading(Reads::Structure);
    Some(match name {
        "toUpper" | "toLower" => return (PROMETHEUS.functions)(name),
        "title" => function(&[Text], |a, _| Ok(TemplateValue::text(title(text(&a[0]))))),
        "trimSpace" => function(&[Text], |a, _| Ok(TemplateValue::text(text(&a[0]).trim()))),
        "join" => function(&[Text, Any], |a, _| Ok(join(text(&a[0]), string_list(&a[1])?)?)),
        "match" => function(&[Text, Text], |a, context| {
            Ok(TemplateValue::Bool(pattern(text(&a[0]), text(&a[1]).len(), context)?.is_match(text(&a[1]))))
        }),
        "reReplaceAll" => function(&[Text, Text, Text], replace_all),
        "safeHtml" => function(&[Text], |a, _| Ok(Object::Html(text(&a[0]).into()).into())),
        "safeUrl" => function(&[Text], |a, _| Ok(Object::Url(text(&a[0]).into()).into())),
        "urlUnescape" => function(&[Text], |a, _| url_unescape(text(&a[0]))),
        "base64encode" => function(&[Text], |a, _| Ok(TemplateValue::text(URL_SAFE.encode(text(&a[0]))))),
        "base64decode" => function(&[Text], |a, _| {
            let bytes = URL_SAFE.decode(text(&a[0]).replace(['\r', '\n'], ""));
            Ok(TemplateValue::text(String::from_utf8_lossy(&bytes.map_err(|e| format!("illegal base64 data: {e}"))?)))
        }),
        "toJson" => function(&[Any], to_json).reading(Reads::Structure),
        "routeLabels" => function(&[Text], |a, context| match state(context)?.route_labels.get(text(&a[0])) {
            Some(None) => Err(FunctionError::NeedsQuery(text(&a[0]).to_owned())),
            value => Ok(TemplateValue::Text(value.cloned().flatten().unwrap_or_default())),
        }),
        "stringSlice" => function(&[], |a, _| Ok(strings(a).map(|_| Object::Strings(a.to_vec()))?.into())).variadic(),
        "list" => collection(&[], |a, _| Ok(TemplateValue::List(Arc::new(a.to_vec())))),
        "append" => collection(&[Any], |a, _| match &a[0] {
            TemplateValue::List(items) => Ok(TemplateValue::List(Arc::new([items, &a[1..]].concat()))),
            TemplateValue::Nil => Ok(TemplateValue::List(Arc::new(a[1..].to_vec()))),
            other => Err(wrong_type_error("[]interface {}", other).into()),
        }),
        "dict" => collection(&[], dict),
        "now" => function(&[], |_, context| Ok(Temporal::utc(Some(context.now_ms)).into())),
        "since" => function(&[Any], |a, context| {
            Ok(Temporal::between(as_time(&a[0])?.timestamp(), timestamp(Some(context.now_ms))).into())
        }),
        "date" => function(&[Text, Any], |a, context| {
            Ok(TemplateValue::text(format_time(as_time(&a[1])?, layout(&a[0], context)?)))
        }),
        "tz" => function(&[Text, Any], |a, context| {
            Ok(Temporal::Time(as_time(&a[1])?.with_time_zone(zone(text(&a[0]), context)?)).into())
        }),
        "toDate" => function(&[Text, Text], |a, context| {
            Ok(parse_time(layout(&a[0], context)?, text(&a[1])).map_or(Temporal::utc(None), Temporal::Time).into())
        }),
        "mustToDate" => function(&[Text, Text], |a, context| {
            let invalid = || format!("cannot parse {} as {}", Quoted(text(&a[1])), Quoted(text(&a[0])));
            Ok(Temporal::Time(parse_time(layout(&a[0], context)?, text(&a[1])).ok_or_else(invalid)?).into())
        }),
        "humanizeDuration" => function(&[Any], |a, _| match Temporal::of(&a[0]) {
            Some(Temporal::Duration(ns)) => Ok(TemplateValue::text(humanize_duration(*ns as f64 / 1e9))),
            _ => Ok(TemplateValue::text(humanize_duration(float(&a[0])?))),
        }),
        _ => return builtins::lookup(name),
    })
}

/// Compiles a pattern, and charges for searching `searched_bytes` with it.
fn pattern(source: &str, searched_bytes: usize, context: &FunctionContext<'_>) -> Result<Arc<Search>, String> {
    let mut patterns = state(context)?.patterns.borrow_mut();
    if !patterns.contains_key(source) {
        regexp::check_length(source)?;
        context.budget.spend(LOAD_BYTES + regexp::working_bytes(source))?;
        let compiled = Search::new(source).map_err(|error| error.to_string())?;
        context.budget.spend(compiled.heap_bytes())?;
        if patterns.len() == MAX_PATTERNS {
            patterns.pop_last();
        }
        patterns.insert(source.to_owned(), Arc::new(compiled));
    }
    let compiled = &patterns[source];
    // At worst, the time per byte grows with the size of the automaton.
    context.budget.spend(searched_bytes.saturating_mul(compiled.heap_bytes().div_ceil(2048).max(1)))?;
    Ok(Arc::clone(compiled))
}

fn replace_all(arguments: &[TemplateValue], context: &FunctionContext<'_>) -> FunctionResult {
    let (replacement, input) = (text(&arguments[1]), text(&arguments[2]));
    // At worst, each match scans the rest of the input and the replacement. That matters only if they are long.
    let searched_bytes = input.len() * (input.len() + replacement.len()).div_ceil(512);
    let pattern = pattern(text(&arguments[0]), searched_bytes, context)?;
    Ok(TemplateValue::text(
        pattern.replace_all_within(input, replacement, MAX_TEXT_BYTES).ok_or("result is too large")?,
    ))
}

fn zone(name: &str, context: &FunctionContext<'_>) -> Result<TimeZone, String> {
    let mut zones = state(context)?.zones.borrow_mut();
    if !zones.contains_key(name) {
        context.budget.spend(LOAD_BYTES)?;
        zones.insert(name.to_owned(), time_zone::find(name).ok_or_else(|| format!("unknown time zone {name}"))?);
    }
    Ok(zones[name].clone())
}

fn layout<'a>(argument: &'a TemplateValue, context: &FunctionContext<'_>) -> Result<&'a str, String> {
    context.budget.spend(text(argument).len() * LAYOUT_COST)?;
    checked_layout(argument)
}

fn to_json(arguments: &[TemplateValue], context: &FunctionContext<'_>) -> FunctionResult {
    let mut out = String::new();
    push_value(&mut out, &arguments[0]);
    // A field that is cut anyway must not fail because its group is huge.
    if context.wanted_bytes.is_some() {
        out.truncate(out.floor_char_boundary(MAX_TEXT_BYTES));
    }
    Ok(TemplateValue::text(out))
}

fn dict(arguments: &[TemplateValue], context: &FunctionContext<'_>) -> FunctionResult {
    context.budget.spend(DICT_BYTES)?;
    let mut map = BTreeMap::new();
    for pair in arguments.chunks(2) {
        let [key, value] = pair else { return Err("dict requires an even number of arguments".into()) };
        let TemplateValue::Text(key) = key else { return Err("dict keys must be strings".into()) };
        context.budget.spend(key.len())?;
        map.insert(key.to_string(), value.clone());
    }
    Ok(TemplateValue::Arguments(Arc::new(map)))
}

fn url_unescape(text: &str) -> FunctionResult {
    let is_escape = |rest: &&str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if let Some(rest) = text.split('%').skip(1).find(|rest| !is_escape(rest)) {
        return Err(format!("invalid URL escape \"%{rest:.2}\"").into());
    }
    Ok(TemplateValue::text(percent_encoding::percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy()))
}

/// Capitalizes each word. Unlike Prometheus' function of this name, it lowers the other letters.
fn title(text: &str) -> String {
    // One of these does not end a word, but two in a row do.
    let joins = |c| matches!(c, '.' | ':' | '\'' | '‘' | '’' | '·');
    let (mut out, mut in_word, mut before) = (String::with_capacity(text.len()), false, ' ');
    for c in text.chars() {
        if !c.is_lowercase() && !c.is_uppercase() {
            in_word &= c.is_numeric() || matches!(c, '_' | '\u{300}'..='\u{36f}') || joins(c) && !joins(before);
            out.push(c);
        } else if std::mem::replace(&mut in_word, true) {
            out.extend(c.to_lowercase());
        } else {
            out.extend(c.to_uppercase());
        }
        before = c;
    }
    out
}
