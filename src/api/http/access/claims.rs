//! Reads the claims of a verified token.

use serde_json::Value;

/// The value of a claim, or the values of a list. A name that begins with `/` is a JSON pointer.
pub(super) fn values(claims: &Value, name: &str) -> Vec<String> {
    let found = if name.starts_with('/') { claims.pointer(name) } else { claims.get(name) };
    let all = found.map_or(&[][..], |value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice));
    let text = |value: &Value| match value {
        Value::String(text) if !text.is_empty() => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        _ => None,
    };
    all.iter().filter_map(text).collect()
}

/// Turns a claim that is a text into the list of its words.
pub(super) fn split(claims: &mut Value, name: &str) {
    let found = if name.starts_with('/') { claims.pointer_mut(name) } else { claims.get_mut(name) };
    if let Some(claim) = found
        && let Some(text) = claim.as_str()
    {
        *claim = Value::from_iter(text.split(' '));
    }
}
