//! Replacement templates: `$1`, `$name`, `${name}`, `$$`.
//!
//! *Invariants:* names are parsed greedily (`$1x` is the group `1x`). A missing or unmatched group expands to the empty
//! string. A `$` without a name is a literal.
//!
//! *Not here:* matching (`regexp`).

use super::class;

/// A replacement template, resolved against the capture groups of a pattern.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Template {
    parts: Vec<ReplacementPart>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum ReplacementPart {
    Text(String),
    Group(usize),
    /// All groups with one name. Expands to the first group that matched.
    Named(Vec<usize>),
}

impl Template {
    pub(super) fn new(mut text: &str, names: &[Option<Box<str>>]) -> Self {
        let mut parts = Vec::new();
        let mut literal = String::new();
        while let Some((before, after)) = text.split_once('$') {
            literal.push_str(before);
            text = after;
            if let Some(rest) = text.strip_prefix('$') {
                literal.push('$');
                text = rest;
                continue;
            }
            let Some((name, rest)) = reference(text) else {
                literal.push('$');
                continue;
            };
            text = rest;
            parts.push(ReplacementPart::Text(std::mem::take(&mut literal)));
            parts.push(match number(name) {
                Some(group) => ReplacementPart::Group(group),
                None => {
                    let has_name = |(_, n): &(usize, &Option<Box<str>>)| n.as_deref() == Some(name);
                    ReplacementPart::Named(names.iter().enumerate().filter(has_name).map(|(i, _)| i).collect())
                }
            });
        }
        literal.push_str(text);
        parts.push(ReplacementPart::Text(literal));
        parts.retain(|part| *part != ReplacementPart::Text(String::new()));
        Self { parts }
    }

    /// Expands the template, looking up captures with `group`. Fails with the result's length if it exceeds
    /// `max_bytes`.
    pub(super) fn expand<'v>(
        &'v self,
        group: impl Fn(usize) -> Option<&'v str>,
        max_bytes: usize,
    ) -> Result<String, usize> {
        let length = self.parts.iter().map(|part| part.text(&group).len()).sum();
        if length > max_bytes {
            return Err(length);
        }
        let mut out = String::with_capacity(length);
        self.parts.iter().for_each(|part| out.push_str(part.text(&group)));
        Ok(out)
    }
}

impl ReplacementPart {
    fn text<'v>(&'v self, group: &impl Fn(usize) -> Option<&'v str>) -> &'v str {
        let found = match self {
            Self::Text(text) => Some(&**text),
            Self::Group(n) => group(*n),
            Self::Named(groups) => groups.iter().find_map(|n| group(*n)),
        };
        found.unwrap_or("")
    }
}

/// Parses the name after a `$`, and returns it with the remaining text.
fn reference(text: &str) -> Option<(&str, &str)> {
    let inner = text.strip_prefix('{').unwrap_or(text);
    let end = inner.find(|c| !is_word(c)).unwrap_or(inner.len());
    if end == 0 {
        return None;
    }
    let (name, rest) = inner.split_at(end);
    let rest = if inner.len() < text.len() { rest.strip_prefix('}')? } else { rest };
    Some((name, rest))
}

/// Whether a character can be part of a name: `_`, or a letter or decimal digit of any script.
fn is_word(c: char) -> bool {
    if c.is_ascii() {
        return c == '_' || c.is_ascii_alphanumeric();
    }
    let is_in_class =
        |name| class::named(name).is_some_and(|class| class.iter().any(|r| r.start() <= c && c <= r.end()));
    is_in_class("L") || is_in_class("Nd")
}

/// Parses a numeric name as a group index.
fn number(name: &str) -> Option<usize> {
    let is_number = name.bytes().all(|b| b.is_ascii_digit()) && (name.len() == 1 || !name.starts_with('0'));
    is_number.then(|| name.parse().ok()).flatten()
}
