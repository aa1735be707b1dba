//! The classic syntax of matchers: a legacy name, an operator, and all the rest as the value, with optional quotes.
//!
//! *Not here:* choosing a syntax (`matcher`).

use super::condition::{BoundedList, Matcher, strip_operator};
use metrolith_model::labels::is_legacy_metric_name;

pub(super) fn parse_list(text: &str) -> Result<Vec<Matcher>, String> {
    let text = text.strip_prefix('{').unwrap_or(text);
    let text = text.strip_suffix('}').unwrap_or(text);
    let (mut list, mut start) = (BoundedList::default(), 0);
    let (mut is_quoted, mut is_escaped) = (false, false);
    for (at, c) in text.char_indices() {
        match c {
            ',' if is_quoted => {}
            ',' => {
                list.push(parse_one(&text[start..at])?)?;
                start = at + 1;
            }
            '"' if !is_escaped => is_quoted = !is_quoted,
            '\\' => is_escaped = !is_escaped,
            _ => is_escaped = false,
        }
    }
    let last = text[start..].trim();
    if !last.is_empty() {
        list.push(parse_one(last)?)?;
    }
    Ok(list.matchers)
}

pub(super) fn parse_one(text: &str) -> Result<Matcher, String> {
    let (name, rest) = text.split_at(text.find(['=', '!']).unwrap_or(0));
    let name = name.trim_ascii();
    let Some((op, value)) = strip_operator(rest).filter(|_| is_legacy_metric_name(name)) else {
        return Err(format!("bad matcher format: {text}"));
    };
    let value = value.trim_ascii();
    let value = unquote(value).ok_or_else(|| format!("matcher value contains unescaped double quote: {value}"))?;
    Matcher::new(name, op, &value)
}

/// Unknown escapes stay as they are, so that `\d` needs no second backslash.
fn unquote(text: &str) -> Option<String> {
    let is_quoted = text.starts_with('"');
    let (mut value, mut rest) = (String::new(), text[usize::from(is_quoted)..].chars());
    while let Some(c) = rest.next() {
        match c {
            '\\' => match rest.next() {
                Some('n') => value.push('\n'),
                Some(c @ ('"' | '\\')) => value.push(c),
                other => value.extend(std::iter::once('\\').chain(other)),
            },
            '"' => return (is_quoted && rest.next().is_none()).then_some(value),
            c => value.push(c),
        }
    }
    (!is_quoted).then_some(value)
}
