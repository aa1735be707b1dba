//! A fast path for lists of plain values (`a|b|c`).
//!
//! Dashboards send lists with thousands of values, so no syntax tree is built for them. A list may be enclosed in
//! groups, and its values may contain escaped metacharacters.

/// The empty pattern would match the empty value.
const MATCHES_NOTHING: &str = r"[^\s\S]";

/// The pattern that matches exactly `values`.
pub(super) fn text(values: &[&str]) -> String {
    let mut list = String::with_capacity(values.iter().map(|value| value.len() + 1).sum());
    for value in values {
        for c in value.chars() {
            if u8::try_from(c).is_ok_and(is_metacharacter) {
                list.push('\\');
            }
            list.push(c);
        }
        list.push('|');
    }
    if list.pop().is_some() { list } else { MATCHES_NOTHING.to_owned() }
}

/// The values of a list, sorted and deduplicated, or `None` if the pattern is not a list.
pub(super) fn values(pattern: &str) -> Option<Box<[Box<str>]>> {
    let list = without_groups(pattern);
    if !is_plain(list) {
        return None;
    }
    let mut values = Vec::with_capacity(1 + list.bytes().filter(|b| *b == b'|').count());
    let (mut rest, mut value) = (list, String::new());
    while let Some(at) = memchr::memchr2(b'\\', b'|', rest.as_bytes()) {
        value.push_str(&rest[..at]);
        let is_escape = rest[at..].starts_with('\\');
        if is_escape {
            value.push_str(&rest[at + 1..at + 2]);
        } else {
            values.push(Box::from(value.as_str()));
            value.clear();
        }
        rest = &rest[at + 1 + usize::from(is_escape)..];
    }
    value.push_str(rest);
    values.push(value.into_boxed_str());
    values.sort_unstable();
    values.dedup();
    Some(values.into_boxed_slice())
}

/// Whether a pattern is a list of plain values.
pub(super) fn is_list(pattern: &str) -> bool {
    is_plain(without_groups(pattern))
}

fn without_groups(pattern: &str) -> &str {
    let mut list = pattern;
    while let Some(inside) = list.strip_prefix('(').and_then(|list| list.strip_suffix(')')) {
        list = inside.strip_prefix("?:").unwrap_or(inside);
    }
    list
}

fn is_plain(list: &str) -> bool {
    let mut rest = list;
    while let Some(at) = rest.bytes().position(is_metacharacter) {
        let token_len = match rest.as_bytes()[at] {
            b'|' => 1,
            b'\\' if rest.as_bytes().get(at + 1).is_some_and(|c| c.is_ascii() && !c.is_ascii_alphanumeric()) => 2,
            _ => return false,
        };
        rest = &rest[at + token_len..];
    }
    true
}

fn is_metacharacter(byte: u8) -> bool {
    matches!(byte, b'\\' | b'.' | b'+' | b'*' | b'?' | b'(' | b')' | b'|' | b'[' | b'{' | b'^' | b'$')
}
