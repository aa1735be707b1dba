//! The JSON of notification data, for webhooks and `toJson`.
//!
//! *Invariants:* the bytes are those of Go's `encoding/json`: fields in upstream's order, map keys sorted, and `<`, `>`
//! and `&` escaped.
//!
//! *Not here:* the payloads of other services (`receivers`).

use std::fmt::Write;

use super::data::{AlertData, Data, status};
use super::object::Object;
use super::time::{Temporal, timestamp};
use crate::template::time::format_time;
use crate::template::value::{MAX_TEXT_BYTES, TemplateValue};
use metrolith_model::number::format_json;

impl Data {
    /// The body of a webhook request. `truncated_alerts` counts the alerts that `max_alerts` has left out.
    pub fn webhook_json(&self, group_key: &str, truncated_alerts: usize) -> String {
        self.versioned_json("4", group_key, truncated_alerts)
    }

    /// Like [`Self::webhook_json`], for a service that numbers the format itself.
    pub(crate) fn versioned_json(&self, version: &str, group_key: &str, truncated_alerts: usize) -> String {
        let mut out = String::new();
        push_unclosed_data(&mut out, self);
        push_field(&mut out, r#","version":"#, version);
        push_field(&mut out, r#","groupKey":"#, group_key);
        out.extend([r#","truncatedAlerts":"#, itoa::Buffer::new().format(truncated_alerts), "}\n"]);
        out
    }
}

/// Appends a quoted string.
fn push_json_string(out: &mut String, mut text: &str) {
    out.push('"');
    // 0xE2 starts U+2028 and U+2029.
    while let Some(at) = text.bytes().position(|b| matches!(b, ..b' ' | b'"' | b'\\' | b'<' | b'>' | b'&' | 0xe2)) {
        out.push_str(&text[..at]);
        let mut rest = text[at..].chars();
        match rest.next().unwrap_or_default() {
            c @ ('"' | '\\') => out.extend(['\\', c]),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\x08' => out.push_str("\\b"),
            '\x0c' => out.push_str("\\f"),
            c @ (..='\x7f' | '\u{2028}' | '\u{2029}') => _ = write!(out, "\\u{:04x}", u32::from(c)),
            c => out.push(c),
        }
        text = rest.as_str();
    }
    out.extend([text, "\""]);
}

fn push_field(out: &mut String, prefix: &str, text: &str) {
    out.push_str(prefix);
    push_json_string(out, text);
}

fn comma(index: usize) -> &'static str {
    if index > 0 { "," } else { "" }
}

fn push_map<'a>(out: &mut String, prefix: &str, pairs: impl Iterator<Item = (&'a str, &'a str)>) {
    out.extend([prefix, "{"]);
    for (i, (name, value)) in pairs.enumerate() {
        push_field(out, comma(i), name);
        push_field(out, ":", value);
    }
    out.push('}');
}

fn push_alert(out: &mut String, alert: &AlertData) {
    push_field(out, r#"{"status":"#, status(alert.is_firing()));
    push_map(out, r#","labels":"#, alert.labels.iter());
    push_map(out, r#","annotations":"#, alert.annotations.iter());
    let (start, end) = (timestamp(Some(alert.starts_at_ms)), timestamp(alert.resolved_at_ms));
    _ = write!(out, r#","startsAt":"{start}","endsAt":"{end}""#);
    push_field(out, r#","generatorURL":"#, &alert.generator_url);
    _ = write!(out, r#","fingerprint":"{:016x}"}}"#, alert.fingerprint);
}

fn push_unclosed_data(out: &mut String, data: &Data) {
    let group = data.group();
    push_field(out, r#"{"receiver":"#, &group.quoted_receiver());
    push_field(out, r#","status":"#, status(data.is_firing()));
    out.push_str(r#","alerts":["#);
    for (i, alert) in data.alerts().iter().enumerate() {
        out.push_str(comma(i));
        push_alert(out, alert);
    }
    push_field(out, r#"],"notification_reason":"#, group.reason);
    push_map(out, r#","groupLabels":"#, group.group_labels.iter());
    push_map(out, r#","commonLabels":"#, data.common_labels().iter());
    push_map(out, r#","commonAnnotations":"#, data.common_annotations().iter());
    push_map(out, r#","routeLabels":"#, group.route_labels.iter());
    push_field(out, r#","externalURL":"#, &group.external_url);
}

/// Appends any value. Leaves the rest out once `out` is longer than [`MAX_TEXT_BYTES`].
pub(super) fn push_value(out: &mut String, value: &TemplateValue) {
    match &*value.plain() {
        _ if out.len() > MAX_TEXT_BYTES => {}
        TemplateValue::Text(text) => push_json_string(out, text),
        TemplateValue::Bool(b) => _ = write!(out, "{b}"),
        TemplateValue::Int(n) => _ = write!(out, "{n}"),
        TemplateValue::Uint(n) => _ = write!(out, "{n}"),
        TemplateValue::Float(v) if v.is_finite() => out.push_str(&format_json(*v).replace("e-0", "e-")),
        TemplateValue::Arguments(map) => {
            out.push('{');
            for (i, (key, value)) in map.iter().enumerate() {
                push_field(out, comma(i), key);
                out.push(':');
                push_value(out, value);
            }
            out.push('}');
        }
        _ if let Some(items) = value.as_list() => {
            out.push('[');
            for (i, item) in items.iter().enumerate() {
                out.push_str(comma(i));
                push_value(out, item);
            }
            out.push(']');
        }
        _ if let Some(Temporal::Time(time)) = Temporal::of(value) => {
            push_json_string(out, &format_time(time, "2006-01-02T15:04:05.999999999Z07:00"));
        }
        _ => match Object::of(value) {
            Some(Object::Data(data, _)) => {
                push_unclosed_data(out, data);
                out.push('}');
            }
            Some(Object::Alert(alert)) => push_alert(out, alert),
            Some(Object::Labels(labels)) => push_map(out, "", labels.iter()),
            Some(Object::Annotations(annotations)) => push_map(out, "", annotations.iter()),
            Some(Object::Pair(name, value)) => push_map(out, "", [("Name", &**name), ("Value", value)].into_iter()),
            _ => out.push_str("null"),
        },
    }
}
