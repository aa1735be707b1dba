//! Renders templates whose output has a syntax: URLs, and the YAML of a webhook's `payload` and PagerDuty's `details`.
//!
//! *Invariants:* only the template's own text and functions such as `toJson` shape the payload. The output of any other
//! action stays one string, and is never run as a template.
//!
//! *Not here:* plain fields (`render`).

use std::ops::Range;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::alertmanager::section::{self, Section};
use crate::alertmanager::template::Renderer;

const MAX_URL_BYTES: usize = 32 << 10;
/// The colon stays, for a label that holds a host and its port.
const ESCAPED_IN_URLS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b':');
/// Of a tree in the settings, whose aliases are expanded.
const MAX_VALUES: usize = 1000;
/// Encloses the number of a printed text while the YAML around it is parsed. Unicode reserves it for such uses.
const MARK: char = '\u{FDD0}';

/// Percent-encodes what actions print. An action at the very start gives the URL itself, and is left as it is.
pub(super) fn render_url(renderer: &Renderer, source: &str) -> Result<String, String> {
    let (text, spans) = renderer.text_with_spans(source, MAX_URL_BYTES, &["urlquery", "safeUrl"])?;
    if text.len() > MAX_URL_BYTES {
        return Err(format!("the URL is longer than {MAX_URL_BYTES} bytes"));
    }
    Ok(replace_spans(&text, &spans, &mut |url, printed| match printed {
        _ if url.trim().is_empty() => url.push_str(printed),
        // URL parsers resolve these segments even if they are encoded once.
        "." | ".." if url.ends_with('/') && !url.contains('?') => url.push_str(&printed.replace('.', "%252E")),
        _ => url.extend(utf8_percent_encode(printed, ESCAPED_IN_URLS)),
    }))
}

/// Encodes a text as one segment of a URL's path.
pub(super) fn path_segment(text: &str) -> String {
    match text {
        "." | ".." => text.replace('.', "%252E"),
        _ => utf8_percent_encode(text, ESCAPED_IN_URLS).to_string(),
    }
}

fn replace_spans<'a>(text: &'a str, spans: &[Range<usize>], push: &mut dyn FnMut(&mut String, &'a str)) -> String {
    let (mut replaced, mut end) = (String::new(), 0);
    for span in spans.iter().filter(|span| !span.is_empty()) {
        replaced += &text[end..span.start];
        push(&mut replaced, &text[span.clone()]);
        end = span.end;
    }
    replaced + &text[end..]
}

/// Reads a setting of any shape, whose strings and keys are templates.
pub(super) fn read_tree(section: &Section, key: &str) -> Option<Value> {
    let tree = section.json(key)?;
    if count(&tree) > MAX_VALUES {
        section.fail(key, format!("at most {MAX_VALUES} values are allowed"));
    }
    Some(tree)
}

fn count(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(count).sum::<usize>(),
        Value::Object(fields) => 1 + fields.values().map(count).sum::<usize>(),
        _ => 1,
    }
}

pub(super) enum TreeError {
    TooLarge,
    Template(String),
}

/// `max_bytes` limits the output of all templates together.
pub(super) fn render_tree(renderer: &Renderer, tree: &Value, max_bytes: usize) -> Result<Value, TreeError> {
    let mut bytes_left = max_bytes;
    map_strings(tree, &mut |source, is_key| {
        let rendered = renderer.text_with_spans(source, bytes_left, &["toJson"]);
        let (text, spans) = rendered.map_err(TreeError::Template)?;
        bytes_left = bytes_left.checked_sub(text.len()).ok_or(TreeError::TooLarge)?;
        if is_key { Ok(text.into()) } else { parse(&text, &spans) }
    })
}

/// Reads a template's output as YAML, or else as text.
fn parse(text: &str, spans: &[Range<usize>]) -> Result<Value, TreeError> {
    let may_be_json =
        spans.is_empty() && text.trim_start().starts_with(['[', '{']) || is_number_or_boolean(text.trim());
    if may_be_json && let Ok(json) = serde_json::from_str(text) {
        return Ok(json);
    }
    let mut pieces = Vec::new();
    let outline = replace_spans(text, spans, &mut |outline, text| {
        if is_number_or_boolean(text) {
            return outline.push_str(text);
        }
        pieces.push(Piece { text, is_in_quotes: outline.ends_with(['"', '\'']) });
        *outline += &format!("{MARK}{}{MARK}", pieces.len() - 1);
    });
    match section::to_json(&outline) {
        // Aliases could make much of little.
        Ok(tree) if count(&tree) > text.len() + 1 => Err(TreeError::TooLarge),
        Ok(tree @ (Value::Array(_) | Value::Object(_))) => fill(&tree, &pieces, 2 * text.len()),
        // YAML would take `3 # of 5` for a number, and `#ops` for null.
        _ => Ok(text.into()),
    }
}

/// What one action has printed.
struct Piece<'a> {
    text: &'a str,
    is_in_quotes: bool,
}

/// Puts the pieces back in place of their marks.
fn fill(tree: &Value, pieces: &[Piece], mut bytes_left: usize) -> Result<Value, TreeError> {
    let piece = |number: &str| pieces.get(number.parse::<usize>().ok()?);
    map_strings(tree, &mut |outline, _| {
        let mut text = String::new();
        for (at, part) in outline.split(MARK).enumerate() {
            let part = piece(part).filter(|_| at % 2 == 1).map_or(part, |piece| piece.text);
            bytes_left = bytes_left.checked_sub(part.len()).ok_or(TreeError::TooLarge)?;
            text += part;
        }
        // A whole value may bring its own quotes, as from `printf "%q"`.
        let whole = outline.strip_prefix(MARK).and_then(|rest| piece(rest.strip_suffix(MARK)?));
        let unquoted = whole.filter(|piece| !piece.is_in_quotes).and_then(|_| serde_json::from_str(&text).ok());
        Ok(Value::String(unquoted.unwrap_or(text)))
    })
}

/// Only if JSON writes it the same way: `007` and the version `1.10` are text.
fn is_number_or_boolean(text: &str) -> bool {
    matches!(text, "true" | "false")
        || text.parse::<serde_json::Number>().is_ok_and(|number| number.to_string() == text)
}

/// Gets a string and whether it is a key. It must return a string for a key.
type MapString<'a> = dyn FnMut(&str, bool) -> Result<Value, TreeError> + 'a;

fn map_strings(tree: &Value, map: &mut MapString) -> Result<Value, TreeError> {
    match tree {
        Value::String(text) => map(text, false),
        Value::Array(items) => items.iter().map(|item| map_strings(item, map)).collect(),
        Value::Object(fields) => fields
            .iter()
            .map(|(key, value)| Ok((map(key, true)?.as_str().unwrap_or(key).to_owned(), map_strings(value, map)?)))
            .collect(),
        other => Ok(other.clone()),
    }
}
