//! Writes YAML in block style.
//!
//! *Invariants:* parsers of YAML 1.1 and 1.2 read every string back unchanged. A string is quoted and escaped unless it
//! is plainly safe in both.
//!
//! *Not here:* the fields of rule groups (`rules::serialize`).

use serde::Serialize;
use serde_json::Value;

use super::cursor::{BYTE_ORDER_MARK, UNICODE_BREAKS, is_printable};

/// Parsers look no further than this for the colon after a key.
const MAX_SIMPLE_KEY_BYTES: usize = 1000;
const KEYWORDS: [&str; 9] = ["null", "true", "false", "yes", "no", "y", "n", "on", "off"];

pub fn to_yaml(data: &impl Serialize) -> serde_json::Result<String> {
    let mut out = String::new();
    write(&mut out, &serde_json::to_value(data)?, "");
    Ok(out)
}

/// Continues the current line with `value`, and starts its further lines with `indent`.
fn write(out: &mut String, value: &Value, indent: &str) {
    let deeper = format!("{indent}  ");
    let line_starts = std::iter::once("").chain(std::iter::repeat(indent));
    match value {
        Value::Array(items) if !items.is_empty() => {
            for (start, item) in line_starts.zip(items) {
                out.extend([start, "- "]);
                write(out, item, &deeper);
            }
        }
        Value::Object(entries) if !entries.is_empty() => {
            for (start, (key, value)) in line_starts.zip(entries) {
                match one_line(key) {
                    key if key.len() > MAX_SIMPLE_KEY_BYTES => out.extend([start, "? ", &key, "\n", indent, ":"]),
                    key => out.extend([start, &key, ":"]),
                }
                let (separator, indent) = match value {
                    Value::Array(items) if !items.is_empty() => (["\n", indent], indent),
                    Value::Object(entries) if !entries.is_empty() => (["\n", &deeper], &*deeper),
                    _ => ([" ", ""], &*deeper),
                };
                out.extend(separator);
                write(out, value, indent);
            }
        }
        Value::String(text) if !indent.is_empty() && fits_block(text) => {
            out.push_str(if text.ends_with('\n') { "|\n" } else { "|-\n" });
            text.lines().for_each(|line| out.extend([if line.is_empty() { "" } else { indent }, line, "\n"]));
        }
        Value::String(text) => out.extend([&one_line(text), "\n"]),
        other => out.extend([&other.to_string(), "\n"]),
    }
}

fn needs_escape(c: char) -> bool {
    c.is_control() || !is_printable(c) || c == BYTE_ORDER_MARK || UNICODE_BREAKS.contains(&c)
}

fn fits_block(text: &str) -> bool {
    let has_simple_ends = !text.starts_with([' ', '\n']) && !text.ends_with("\n\n");
    text.contains('\n') && has_simple_ends && !text.contains(|c| c != '\n' && needs_escape(c))
}

fn fits_plain(text: &str) -> bool {
    let is_word = text.starts_with(char::is_alphabetic) && !KEYWORDS.iter().any(|word| word.eq_ignore_ascii_case(text));
    let is_duration = text.starts_with(|c: char| c.is_ascii_digit())
        && text.ends_with(char::is_alphabetic)
        && text.chars().all(|c| c.is_ascii_digit() || "smhdwy".contains(c));
    (is_word || is_duration) && !text.ends_with([' ', ':']) && !text.contains(": ") && !text.contains(" #")
}

fn one_line(text: &str) -> String {
    if fits_plain(text) && !text.contains(needs_escape) {
        return text.to_owned();
    }
    let mut out = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' | '\n' | '\r' | '\t' => out.extend(c.escape_default()),
            c if needs_escape(c) => out.push_str(&format!("\\u{:04x}", u32::from(c))),
            c => out.push(c),
        }
    }
    out + "\""
}
